// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The parents of a clone: snapshots that have the data of the objects that the clone lacks. Source: RBD
//! format document, sections 14.3 and 19.1.
//!
//! The open of a clone opens all its parents. The driver does not watch them. The content of a snapshot never
//! changes, but its objects may: a flatten of a parent gives it the objects of the grandparent, which may be
//! removed afterwards. Two rules follow:
//!
//! - An object that a parent lacks is a hole only if the parents' headers are unchanged afterwards. The
//!   parent remembers such a hole.
//! - A remembered hole hides a later flatten, and an OSD may answer a read of a removed snapshot with newer
//!   data. So reads of a grandparent check the headers again after a deadline.
//!
//! A request skips an unreachable header, unless it has found an object missing that a map lists. The flatten
//! shows in the headers of both images, so one that answers is enough.
//!
//! An operator may delete a pool after the flatten of its last clone. So a deleted pool makes the chain
//! outdated, and a request fails only if the headers still name that pool.
//!
//! The source of a live migration takes the place of its target's parent, and may be an image's head instead
//! of a snapshot. The source counts as changed once the target does not need it any more.

use std::collections::HashMap;
use std::ffi::CString;
use std::fmt::Display;
use std::iter;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use super::migration::MigrationTarget;
use super::revalidation::{PATIENCE, Revalidation, if_answered};
use crate::backend::rados::{Cluster, PoolHandle};
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::cluster::lookup::Lookup;
use crate::driver::rbd::data::{ChainCrypto, DataObjects};
use crate::driver::rbd::error::{Error, is_object_or_pool_gone};
use crate::driver::rbd::format::FormatError;
use crate::driver::rbd::format::allowance::Allowance;
use crate::driver::rbd::format::calls::NO_SNAPSHOT;
use crate::driver::rbd::format::header::{Snapshot, State};
use crate::driver::rbd::format::migration::Source;
use crate::driver::rbd::format::object_map::{MAX_OBJECTS, ObjectMap, State as ObjectState};
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::format::striping::check_size;
use crate::driver::rbd::owner::snapshot_maps;
use crate::driver::rbd::refusal::{self, Access};
use crate::driver::rbd::restart::Restart;
use crate::errno::{Errno, ToErrno};
use crate::host::Request;
use crate::invariant::OrBroken;
use crate::range::as_u64;

/// The most parents of an image.
const MAX_PARENTS: usize = 256;
/// How often the open of a chain opens a parent at most. It opens a parent again whose own parent has gone
/// meanwhile.
const MAX_OPENS: usize = 4 * MAX_PARENTS;
/// How many object maps of a migration's source are loaded side by side. Each reply may be large.
const MAPS_AT_A_TIME: usize = 8;

/// What a header says of the direct parent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ParentLink {
    pub(crate) spec: ParentSpec,
    /// How many bytes of the image, from its beginning, show the parent; above 0 unless that is the source of
    /// a migration.
    pub(crate) overlap: i64,
    /// The record of the migration, if the parent is its source.
    pub(crate) migration: Option<Arc<Source>>,
}

impl ParentLink {
    /// The link of a clone, or of one of its snapshots; `None` if it shows no parent.
    pub(crate) fn new(spec: Option<&ParentSpec>, overlap: Option<u64>) -> Option<Self> {
        let overlap = i64::try_from(overlap?).unwrap_or(i64::MAX);
        spec.filter(|_| overlap > 0).map(|spec| Self { spec: spec.clone(), overlap, migration: None })
    }

    /// The link of any image, or of one of its snapshots; `None` if it shows no parent.
    pub(crate) fn of(header: &State, snapshot: Option<&Snapshot>) -> Option<Self> {
        let Some(source) = header.migration_source() else {
            let overlap = snapshot.map_or(header.parent_overlap, |snapshot| snapshot.parent_overlap);
            return Self::new(header.parent.as_ref(), overlap);
        };
        let original = snapshot.and_then(|snapshot| source.original_of(snapshot.info.id));
        let size = snapshot.map_or(header.size.unsigned_abs(), |snapshot| snapshot.info.size);
        Some(Self::to_source(
            source,
            original,
            if original.is_some() { size } else { size.min(source.overlap) },
        ))
    }

    /// The link to the source of a migration at one of its snapshots; without an id, as it is now.
    fn to_source(source: &Arc<Source>, snapshot: Option<u64>, overlap: u64) -> Self {
        let overlap = i64::try_from(overlap).unwrap_or(i64::MAX);
        Self { spec: source.spec(snapshot), overlap, migration: Some(Arc::clone(source)) }
    }

    /// How many bytes of the link another client can choose.
    fn footprint(&self) -> usize {
        let names = self.spec.namespace.len().saturating_add(self.spec.image_id.len());
        let record =
            |source: &Arc<Source>| source.name.len().saturating_add(size_of_val(source.snapshots.as_slice()));
        names.saturating_add(self.migration.as_ref().map_or(0, record))
    }

    /// The overlap of `child`, cut at the end of its parent.
    fn overlap_with(&self, child: &DataObjects, parent: &Parent) -> i64 {
        self.overlap.min(parent.size.saturating_sub(child.shift_to(&parent.data)))
    }
}

/// One snapshot in the chain, or the source of a migration.
#[derive(Debug)]
pub(crate) struct Parent {
    header: Arc<Header>,
    data: DataObjects,
    /// The raw size of the snapshot in bytes.
    size: i64,
    /// The link to the next parent. In the last parent it names a snapshot that is gone.
    link: Option<ParentLink>,
    /// See [`ChainCrypto::of`].
    generation: usize,
    /// The child, if this is the source of its migration.
    target: Option<Arc<MigrationTarget>>,
    /// Whether the header counted clones of the snapshot at the open.
    had_clones: bool,
    /// Whether `objects` is the snapshot's object map.
    has_map: bool,
    /// The object map, or else the holes that reads have found.
    objects: RwLock<ObjectMap>,
}

/// What the header of a parent says, for one or several of its snapshots.
struct ParentImage {
    header: Arc<Header>,
    /// The objects as they are now.
    data: DataObjects,
    state: State,
    /// At least the snapshots that were asked for and exist, by id.
    snapshots: HashMap<u64, Snapshot>,
    /// See [`ChainCrypto::of`].
    generation: usize,
}

/// All parents of an image, the direct one first.
#[derive(Debug)]
pub(crate) struct Parents {
    /// The direct parent, as the image names it.
    spec: ParentSpec,
    /// The chains of [`Parents::open_snapshots`] share all but their first parent.
    chain: Vec<Arc<Parent>>,
    /// Set when a check has found a header changed. The chain has to be opened again then.
    outdated: OnceLock<()>,
    revalidation: Revalidation,
}

impl Parents {
    /// Opens the chain that begins with `first`, for the image with `header` and `data`. Blocks on the
    /// network.
    ///
    /// The chain ends at a snapshot that is gone, and may be empty. A flatten first detaches an image from
    /// its parent, which may remove the parent's snapshot and take minutes; only then it changes the image's
    /// header. No snapshot is removed while it has a clone, so an image that names a removed snapshot has all
    /// its data.
    ///
    /// `opens` counts the parents that were tried, also after an error.
    ///
    /// # Errors
    /// [`Error::Parent`] for the first parent that can't be used.
    pub(crate) async fn open(
        rq: &Request,
        header: &Header,
        data: &DataObjects,
        first: &ParentLink,
        crypto: &ChainCrypto,
        opens: &mut usize,
    ) -> Result<Self, Error> {
        let (cluster, revalidation) = (header.pool.cluster(), Revalidation::new(Instant::now()));
        let (mut chain, mut gone): (Vec<Parent>, Option<ParentSpec>) = (Vec::new(), None);
        let (mut room, mut allowance) = (MAX_OBJECTS, Allowance::new("records of the parents"));
        loop {
            let next = chain.last().map_or(Some(first), |child| child.link.as_ref());
            let Some(link) = next.filter(|next| gone.as_ref() != Some(&next.spec)).cloned() else { break };
            let links = iter::once(first).chain(chain.iter().filter_map(|child| child.link.as_ref()));
            let child = chain
                .last()
                .map_or((header, data, 0), |child| (&child.header, &child.data, child.generation));
            *opens = opens.saturating_add(1);
            let open = async {
                if links.take(chain.len()).any(|earlier| earlier.spec == link.spec) {
                    return Err(Error::ParentLoop);
                }
                if chain.len() >= MAX_PARENTS || *opens > MAX_OPENS {
                    return Err(Error::TooManyParents(MAX_PARENTS));
                }
                allowance.take(1, link.footprint())?;
                Parent::open(rq, child, &link, crypto, &mut room).await
            };
            match open.await {
                Ok(parent) => chain.push(parent),
                // The child is opened again, now without a source. The caller does so for the image itself.
                Err(Error::Restart(Restart::ParentMoved)) => drop(chain.pop().ok_or(Errno::ENOENT)?),
                Err(Error::NoSnapshot { .. }) if link.migration.is_none() => {
                    gone = Some(link.spec);
                    // The child is opened again, as its object map may be from before its flatten.
                    chain.pop();
                }
                Err(source) => return Err(parent_error(rq, cluster, &link.spec, &source).await),
            }
        }
        let chain = chain.into_iter().map(Arc::new).collect();
        Ok(Self { spec: first.spec.clone(), chain, outdated: OnceLock::new(), revalidation })
    }

    /// Opens the source of the migration of the image with `header` and `data` at each of the source's
    /// snapshots, the oldest first. The source and its parents are opened once for all of them. Blocks on the
    /// network. `opens` is as in [`Parents::open`].
    ///
    /// # Errors
    /// [`Restart::ParentMoved`] if the image does not need its source any more; [`Error::Parent`]; too many
    /// parents in all.
    pub(crate) async fn open_snapshots(
        rq: &Request,
        header: &Header,
        data: &DataObjects,
        source: &Arc<Source>,
        crypto: &ChainCrypto,
        opens: &mut usize,
    ) -> Result<Vec<Arc<Self>>, Error> {
        let (cluster, target) =
            (header.pool.cluster(), Arc::new(MigrationTarget::new(header, data, source)?));
        let opened = Self::read_snapshots(rq, cluster, &target, crypto, opens).await;
        // The object maps of a source that is being removed say that its objects are holes.
        if !target.needs_source(rq).await? {
            return Err(Restart::ParentMoved.into());
        }
        match opened {
            Ok(_) | Err(Error::Parent { .. }) => opened,
            Err(error) => Err(parent_error(rq, cluster, &source.spec(None), &error).await),
        }
    }

    async fn read_snapshots(
        rq: &Request,
        cluster: &Arc<Cluster>,
        target: &Arc<MigrationTarget>,
        crypto: &ChainCrypto,
        opens: &mut usize,
    ) -> Result<Vec<Arc<Self>>, Error> {
        let (source, begun) = (target.source(), Instant::now());
        let is_wanted = |id| source.snapshots.binary_search_by_key(&id, |(id, _)| *id).is_ok();
        let image = ParentImage::read(rq, Header::of_source(cluster, source)?, is_wanted, 0, crypto).await?;
        if image.state.migration_source().is_some() {
            return Err(FormatError::Inconsistent(
                "a source of a migration that is the target of another one",
            )
            .into());
        }
        // All snapshots of an image have one parent. It is opened before their maps are read, which are
        // complete if it is gone.
        let shared = match image
            .snapshots
            .values()
            .find_map(|snapshot| ParentLink::of(&image.state, Some(snapshot)))
        {
            Some(link) => Self::open(rq, &image.header, &image.data, &link, crypto, opens).await?.chain,
            None => Vec::new(),
        };
        let room = MAX_OBJECTS.checked_div(as_u64(source.snapshots.len())).unwrap_or(0);
        let (mut all, mut allowance) = (Vec::new(), Allowance::new("parents of all snapshots of the source"));
        for some in source.snapshots.chunks(MAPS_AT_A_TIME) {
            *opens = opens.saturating_add(some.len());
            let open = async |rq: &Request, (id, _): &(u64, u64)| image.at(rq, *id, &mut { room }).await;
            for first in rq.join_all(some.iter(), open).await {
                let first = Parent { target: Some(Arc::clone(target)), ..first? };
                let (spec, link) = (source.spec(first.data.snapshot), first.link.as_ref());
                let rest = if link.is_some() { shared.as_slice() } else { &[] };
                let names = spec.namespace.len().saturating_add(spec.image_id.len());
                allowance.take(
                    rest.len().saturating_add(1),
                    names.saturating_add(link.map_or(0, ParentLink::footprint)),
                )?;
                let chain = iter::once(Arc::new(first)).chain(rest.iter().cloned()).collect();
                all.push(Arc::new(Self {
                    spec,
                    chain,
                    outdated: OnceLock::new(),
                    revalidation: Revalidation::new(begun),
                }));
            }
        }
        Ok(all)
    }

    /// Whether the direct parent is gone.
    pub(crate) fn is_empty(&self) -> bool {
        self.chain.is_empty()
    }

    /// The direct parent, as the image names it.
    pub(crate) fn spec(&self) -> &ParentSpec {
        &self.spec
    }

    /// The parents that are no source of a migration: the depth of each, and how its child names it.
    pub(crate) fn clone_parents(&self) -> impl Iterator<Item = (usize, &ParentSpec)> {
        let specs = iter::once(&self.spec)
            .chain(self.chain.iter().filter_map(|child| Some(&child.link.as_ref()?.spec)));
        (1..)
            .zip(specs)
            .zip(&self.chain)
            .filter(|(_, parent)| parent.target.is_none())
            .map(|(found, _)| found)
    }

    /// Gives the parents their ciphers.
    ///
    /// # Errors
    /// `EIO` if the chain shares a parent, which one from [`Parents::open`] never does; as
    /// [`ChainCrypto::of`].
    pub(crate) fn set_crypto(&mut self, crypto: &ChainCrypto) -> Result<(), Error> {
        for parent in &mut self.chain {
            let parent = Arc::get_mut(parent).or_broken()?;
            parent.data.crypto = crypto.of(parent.generation)?;
        }
        Ok(())
    }

    /// The parent at a depth; the direct one has depth 1.
    pub(crate) fn get(&self, depth: usize) -> Option<&Parent> {
        self.chain.get(depth.checked_sub(1)?).map(Arc::as_ref)
    }

    /// The overlap in bytes of an image whose header has `link`.
    pub(crate) fn overlap(&self, link: &ParentLink, image: &DataObjects) -> i64 {
        self.chain.first().map_or(0, |parent| link.overlap_with(image, parent))
    }

    /// Whether each parent has an object map.
    pub(super) fn have_maps(&self) -> bool {
        self.chain.iter().all(|parent| parent.has_map)
    }

    /// Whether a check has found a header changed.
    pub(crate) fn is_outdated(&self) -> bool {
        self.outdated.get().is_some()
    }

    /// Looks for the pools of all parents in the client's OSD map. Does not block.
    ///
    /// # Errors
    /// `ENODEV` if one of them was deleted.
    pub(crate) fn check_pools(&self) -> Result<(), Errno> {
        let mut pools = self.chain.iter().flat_map(|parent| [&*parent.header.pool, &parent.data.pool]);
        pools.try_for_each(PoolHandle::check_not_deleted)
    }

    /// The error of a request that has met `errno` in the image or in these parents. If the pool of a parent
    /// was deleted, this marks the chain as outdated, and returns [`Restart::ParentMoved`].
    pub(super) fn failed(&self, errno: Errno) -> Error {
        if errno != Errno::ENODEV || self.check_pools().is_ok() {
            return errno.into();
        }
        self.outdated.get_or_init(|| ());
        Restart::ParentMoved.into()
    }

    /// # Errors
    /// [`Restart::ParentMoved`] if a check has found a header changed.
    pub(super) fn check_not_outdated(&self) -> Result<(), Error> {
        self.outdated.get().map_or(Ok(()), |_| Err(Restart::ParentMoved.into()))
    }

    /// Checks that the headers are as they were at the open. Then each object that a parent has lacked so far
    /// is a hole.
    ///
    /// # Errors
    /// [`Restart::ParentMoved`] if they aren't; the librados error.
    pub(crate) async fn revalidate(&self, rq: &Request) -> Result<(), Error> {
        self.revalidate_within(rq, None).await.map(drop)
    }

    /// As [`Parents::revalidate`], but waits only briefly for each header. Returns whether all headers have
    /// answered.
    pub(super) async fn revalidate_briefly(&self, rq: &Request) -> Result<bool, Error> {
        self.revalidate_within(rq, Some(PATIENCE)).await
    }

    async fn revalidate_within(&self, rq: &Request, patience: Option<Duration>) -> Result<bool, Error> {
        self.check_not_outdated()?;
        let is_complete = self.revalidation.check(async || self.compare_headers(rq, patience).await).await?;
        self.check_not_outdated().map(|()| is_complete)
    }

    /// Whether [`Parents::revalidate_if_due`] would read the headers now.
    pub(super) fn is_revalidation_due(&self) -> bool {
        !self.revalidation.is_valid(false)
    }

    /// As [`Parents::revalidate_briefly`], but only after the deadline.
    pub(super) async fn revalidate_if_due(&self, rq: &Request) -> Result<(), Error> {
        self.check_not_outdated()?;
        self.revalidation.check_if_due(rq, async || self.compare_headers(rq, Some(PATIENCE)).await).await?;
        self.check_not_outdated()
    }

    /// Reads the headers, and marks the chain as outdated if one has changed or is gone. Returns whether the
    /// result is certain, which it may not be with a `patience`.
    async fn compare_headers(&self, rq: &Request, patience: Option<Duration>) -> Result<bool, Error> {
        let compare = async |rq: &Request, parent: &Arc<Parent>| parent.is_unchanged(rq, patience).await;
        let mut is_certain = true;
        // The parents of one that has changed may be anything.
        for is_unchanged in rq.join_all(self.chain.iter(), compare).await {
            match is_unchanged? {
                Some(true) => {}
                Some(false) => {
                    self.outdated.get_or_init(|| ());
                    return Ok(true);
                }
                None => is_certain = false,
            }
        }
        Ok(is_certain)
    }
}

impl ParentImage {
    /// Reads a header, with the snapshots whose ids `is_wanted` accepts. They may be in the trash.
    async fn read(
        rq: &Request,
        header: Header,
        is_wanted: impl Fn(u64) -> bool,
        generation: usize,
        crypto: &ChainCrypto,
    ) -> Result<Self, Error> {
        let (namespace, crypto) = (header.pool.namespace(), crypto.of(generation)?);
        let identity = header.lookup(rq).identity(&header.kind, &header.object).await?;
        let pool = match identity.data_pool {
            Some(id) => PoolHandle::open_by_id(header.pool.cluster(), id)?.in_namespace(namespace)?,
            None => header.pool.in_namespace(namespace)?,
        };
        let (state, snapshots) = header.state_with(rq, &identity, is_wanted).await?;
        let snapshots = snapshots.into_iter().map(|snapshot| (snapshot.info.id, snapshot)).collect();
        let data = DataObjects { identity, pool, snapshot: None, crypto };
        Ok(Self { header: Arc::new(header), data, state, snapshots, generation })
    }

    /// The image at the snapshot `id`, or as it is now, with its object map. `room` is as in
    /// [`Parent::open`].
    async fn at(&self, rq: &Request, id: u64, room: &mut u64) -> Result<Parent, Error> {
        let (Self { header, data, state, .. }, snapshot) = (self, self.snapshots.get(&id));
        if snapshot.is_none() && id != NO_SNAPSHOT {
            return Err(Error::NoSnapshot { image: header.text(), snapshot: id.to_string() });
        }
        refusal::check_open(Access::Read, state)?;
        let size = snapshot.map_or(Ok(state.size), |snapshot| check_size(snapshot.info.size))?;
        let count = data.layout().object_count(size.unsigned_abs());
        // A parent without room has no map and remembers no holes, which only costs round trips.
        let map = match snapshot {
            _ if count > *room => None,
            Some(snapshot) => snapshot_maps::of_parent(header, rq, snapshot).await?,
            None => snapshot_maps::of_head(header, rq, state).await?,
        };
        let (before, holes) = (*room, if count <= *room { count } else { 0 });
        *room = before.saturating_sub(map.as_ref().map_or(0, ObjectMap::len).max(holes));
        let map = map.filter(|map| (count..=before).contains(&map.len()));
        let unknown = || {
            let mut unknown = ObjectMap::default();
            let _fits = unknown.resize(holes, ObjectState::Exists);
            unknown
        };
        Ok(Parent {
            header: Arc::clone(header),
            data: DataObjects { snapshot: snapshot.and(Some(id)), ..data.at_snapshot(id)? },
            size,
            link: ParentLink::of(state, snapshot),
            generation: self.generation,
            target: None,
            had_clones: snapshot.is_some_and(|snapshot| snapshot.info.child_count > 0),
            has_map: map.is_some(),
            objects: RwLock::new(map.unwrap_or_else(unknown)),
        })
    }
}

impl Parent {
    /// Opens the parent that `link` names. `child` is the header, the objects and the generation of the image
    /// with that link. `room` is how many objects the maps of the chain may still have.
    ///
    /// # Errors
    /// [`Restart::ParentMoved`] for a source that its target does not need any more; why the parent can't be
    /// used.
    async fn open(
        rq: &Request,
        (header, data, generation): (&Header, &DataObjects, usize),
        link: &ParentLink,
        crypto: &ChainCrypto,
        room: &mut u64,
    ) -> Result<Self, Error> {
        let (cluster, id) = (header.pool.cluster(), link.spec.snapshot);
        let mut read = async |header, generation| {
            ParentImage::read(rq, header, |other| other == id, generation, crypto)
                .await?
                .at(rq, id, room)
                .await
        };
        let Some(source) = &link.migration else {
            return read(Header::of_parent(cluster, &link.spec)?, generation.saturating_add(1)).await;
        };
        let target = MigrationTarget::new(header, data, source)?;
        let opened = async { read(Header::of_source(cluster, source)?, generation).await }.await;
        // The object map of a source that is being removed says that its objects are holes.
        if !target.needs_source(rq).await? {
            return Err(Restart::ParentMoved.into());
        }
        Ok(Self { target: Some(Arc::new(target)), ..opened? })
    }

    /// Whether the header is as it was at the open, and a source is still needed; `None` if a header has not
    /// answered within `patience`.
    async fn is_unchanged(&self, rq: &Request, patience: Option<Duration>) -> Result<Option<bool>, Error> {
        let handle = |pool: &PoolHandle| patience.map_or_else(|| pool.clone(), |time| pool.impatient(time));
        let answer = |result: Result<bool, Error>| {
            let result = result.map_err(|error| self.header.check_error(error));
            if patience.is_some() { if_answered(result) } else { result.map(Some) }
        };
        let is_needed = match &self.target {
            Some(target) => {
                answer(target.needs_source_by(Lookup { rq, pool: &handle(target.header_pool()) }).await)?
            }
            None => Some(true),
        };
        if is_needed == Some(false) {
            return Ok(is_needed);
        }
        let is_same = answer(self.has_same_header(Lookup { rq, pool: &handle(&self.header.pool) }).await)?;
        Ok(if is_same == Some(true) { is_needed } else { is_same })
    }

    /// Whether the header is as it was at the open. The count of clones matters, too: a flatten of the last
    /// clone lowers it and removes a snapshot in the trash before it changes the clone's header.
    async fn has_same_header(&self, lookup: Lookup<'_>) -> Result<bool, Error> {
        let header = &self.header.object;
        let compare = async {
            let ((parent, overlap), has_clones) = match (&self.header.kind, self.data.snapshot) {
                (Kind::Format1 { .. }, _) => return Ok(true),
                (_, None) => (lookup.parent(header).await?, false),
                (_, Some(id)) => {
                    let (parent, snapshot) = lookup.parent_and_snapshot(header, id).await?;
                    ((parent, snapshot.parent_overlap), snapshot.info.child_count > 0)
                }
            };
            // The open has cut the overlap at the size, too.
            let overlap = overlap.map(|overlap| overlap.min(self.size.unsigned_abs()));
            // The next parent in the chain answers for a link to the source of a migration.
            let has_link = self.link.as_ref().is_some_and(|link| link.migration.is_some())
                || ParentLink::new(parent.as_ref(), overlap) == self.link;
            Ok::<_, Error>(has_link && (has_clones || !self.had_clones))
        };
        match compare.await {
            Err(error) if is_object_or_pool_gone(error.errno()) => Ok(false),
            compared => compared,
        }
    }

    /// The child as the target of a migration, if this is its source.
    pub(super) fn target(&self) -> Option<&MigrationTarget> {
        self.target.as_deref()
    }

    pub(crate) fn header(&self) -> &Header {
        &self.header
    }

    pub(crate) fn data(&self) -> &DataObjects {
        &self.data
    }

    /// The raw size of the snapshot in bytes.
    pub(crate) fn size(&self) -> i64 {
        self.size
    }

    /// How many bytes of this parent show the next one.
    pub(crate) fn overlap(&self, next: &Self) -> i64 {
        self.link.as_ref().map_or(0, |link| link.overlap_with(&self.data, next))
    }

    /// Whether an object is known not to exist.
    pub(crate) fn is_absent(&self, object: u64) -> bool {
        let objects = self.objects.read().unwrap_or_else(PoisonError::into_inner);
        objects.state(object) == Some(ObjectState::Absent)
    }

    /// Remembers a hole that [`Parents::revalidate`] has confirmed.
    pub(super) fn set_absent(&self, object: u64) {
        self.objects.write().unwrap_or_else(PoisonError::into_inner).set(object, ObjectState::Absent);
    }

    /// Whether the parent has an object map.
    pub(super) fn has_map(&self) -> bool {
        self.has_map
    }

    /// Looks at the snapshot's object map; `None` without one.
    pub(super) fn with_map<T>(&self, look: impl FnOnce(&ObjectMap) -> T) -> Option<T> {
        self.has_map.then(|| look(&self.objects.read().unwrap_or_else(PoisonError::into_inner)))
    }
}

/// The error for a parent that can't be used, with the name by which its user knows it.
pub(crate) async fn parent_error<E: ToErrno + Display>(
    rq: &Request,
    cluster: &Arc<Cluster>,
    spec: &ParentSpec,
    source: &E,
) -> Error {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut name = format!("with the id '{}'", text(&spec.image_id));
    let namespace = CString::new(spec.namespace.clone()).unwrap_or_default();
    let pool = PoolHandle::open_by_id(cluster, spec.pool).and_then(|pool| pool.in_namespace(&namespace));
    if let Ok(pool) = pool
        && let Ok(found) = (Lookup { rq, pool: &pool }).name_of(&spec.image_id).await
    {
        name = format!("'{}'", text(&found));
    }
    let place = if spec.namespace.is_empty() {
        String::new()
    } else {
        format!(", namespace '{}'", text(&spec.namespace))
    };
    Error::Parent {
        parent: format!("{name} (pool {}{place}, snapshot {})", spec.pool, spec.snapshot),
        reason: source.to_string(),
        errno: source.errno(),
    }
}
