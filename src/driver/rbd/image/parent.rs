// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The parents of a clone: snapshots that have the data of objects which the clone does not have. Source: RBD format document, sections
//! 14.3 and 19.1.
//!
//! The whole chain is opened with the clone. Nobody tells a client that a parent has changed: parents are not watched. What a snapshot
//! reads as never changes, but its objects may: when a parent is flattened, it gets the objects that it had taken from its own parent, and
//! that one may be removed then. So an object that is missing is only taken for a hole after the headers were asked once more. The answer
//! is remembered for each object.
//!
//! What is remembered of a parent hides that it was flattened. Then its own parent's snapshot may be removed while that image is written to, and an
//! OSD answers a read at a removed snapshot with the newest data if the object was not written with any snapshot since. So the headers are
//! asked once in a while, too, as long as such data is read.

use std::ffi::CString;
use std::fmt::Display;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use super::belief::Belief;
use super::data::DataObjects;
use super::layer::{Layer, Layers};
use crate::backend::rados::{Cluster, PoolHandle};
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Lookup;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::header::{Snapshot, State};
use crate::driver::rbd::format::object_map::{ObjectMap, State as ObjectState};
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::format::striping::check_size;
use crate::driver::rbd::owner::snapshot_maps;
use crate::driver::rbd::refusal::{self, Access};
use crate::errno::{Errno, ToErrno};
use crate::host::Request;

/// The longest chain. Nobody has one, so it is taken for a circle.
const MOST: usize = 256;

/// A parent as an image names it, and how many bytes the image sees of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ParentLink {
    pub(crate) spec: ParentSpec,
    /// In bytes from the beginning of both.
    pub(crate) overlap: i64,
}

impl ParentLink {
    /// The link of an image, or of one of its snapshots; `None` if it has no parent.
    pub(crate) fn new(spec: Option<&ParentSpec>, overlap: Option<u64>) -> Option<Self> {
        let overlap = i64::try_from(overlap?).unwrap_or(i64::MAX);
        spec.filter(|_| overlap > 0).map(|spec| Self { spec: spec.clone(), overlap })
    }
}

/// A snapshot in the chain.
#[derive(Debug)]
pub(super) struct Parent {
    header: Header,
    pub(super) data: DataObjects,
    /// The snapshot's size in bytes.
    pub(super) size: i64,
    /// The next parent in the chain. If the last one has a link nothing is behind it any more.
    link: Option<ParentLink>,
    /// Whether the snapshot's image counts clones of it.
    has_clones: bool,
    /// Whether the cluster has an object map of the snapshot.
    has_map: bool,
    /// That map, or one of what was found out. Objects that are absent in it don't exist, unless the image has been flattened since. Others may.
    objects: RwLock<ObjectMap>,
}

/// The chain, the direct parent first.
#[derive(Debug)]
pub(crate) struct Parents {
    /// The direct parent, as the clone names it.
    spec: ParentSpec,
    chain: Vec<Parent>,
    /// Since when the headers say something else than when the chain was opened. So it has to be opened again, and what it lacks is no hole.
    outdated: OnceLock<Instant>,
    belief: Belief,
}

impl Parents {
    /// Opens the chain that begins with `first`. Blocks on the network.
    ///
    /// # Errors
    /// The first parent that can't be used, by its name.
    pub(crate) async fn open(
        rq: &Request,
        cluster: &Arc<Cluster>,
        first: &ParentLink,
        layers: &Layers,
    ) -> Result<Self, Error> {
        let parents = Self::open_again(rq, cluster, first, layers).await?;
        if parents.is_empty() {
            return Err(name_parent(rq, cluster, &first.spec, &Errno::ENOENT).await);
        }
        Ok(parents)
    }

    /// The same for an image that is open. The chain is empty if the image has been flattened, and its header doesn't say so yet.
    ///
    /// Who flattens an image first takes it off the clones of its parent. That may remove the parent's snapshot, and even the parent with all its
    /// data, which takes minutes. Only then does the image's header change. No snapshot is removed as long as it has a clone. So an image that
    /// names a snapshot which is gone has all its data.
    pub(super) async fn open_again(
        rq: &Request,
        cluster: &Arc<Cluster>,
        first: &ParentLink,
        layers: &Layers,
    ) -> Result<Self, Error> {
        let asked = Instant::now();
        let (mut chain, mut gone): (Vec<Parent>, Option<ParentSpec>) = (Vec::new(), None);
        loop {
            let next = chain.last().map_or(Some(first), |above| above.link.as_ref());
            let Some(link) = next.filter(|next| gone.as_ref() != Some(&next.spec)).cloned() else { break };
            if chain.len() >= MOST {
                return Err(Errno::from_code(libc::ELOOP).into());
            }
            let opened = match layers.of(&link.spec) {
                Ok(layer) => Parent::open(rq, cluster, &link.spec, layer).await,
                Err(errno) => Err(errno.into()),
            };
            match opened {
                Ok(parent) => chain.push(parent),
                Err(Error::NoSnapshot { .. }) => {
                    gone = Some(link.spec);
                    // The image above is opened again, as it may have got its data since.
                    chain.pop();
                }
                Err(source) => return Err(name_parent(rq, cluster, &link.spec, &source).await),
            }
        }
        Ok(Self { spec: first.spec.clone(), chain, outdated: OnceLock::new(), belief: Belief::new(asked) })
    }

    /// Whether the direct parent is gone.
    pub(super) fn is_empty(&self) -> bool {
        self.chain.is_empty()
    }

    /// The direct parent, as the clone names it.
    pub(crate) fn spec(&self) -> &ParentSpec {
        &self.spec
    }

    /// Sets how the parents are encrypted, the direct one first.
    pub(super) fn set_layers(&mut self, layers: &[(ParentSpec, Option<Arc<Layer>>)]) {
        for (parent, (_, layer)) in self.chain.iter_mut().zip(layers) {
            parent.data.layer.clone_from(layer);
        }
    }

    /// The parents as the images above them name them.
    pub(super) fn specs(&self) -> impl Iterator<Item = &ParentSpec> {
        // The last one may name a snapshot that is gone.
        let others = self.chain.iter().take(self.chain.len().saturating_sub(1));
        let others = others.filter_map(|parent| Some(&parent.link.as_ref()?.spec));
        std::iter::once(&self.spec).chain(others)
    }

    /// The parent with that number in the chain.
    pub(super) fn get(&self, number: usize) -> Option<&Parent> {
        self.chain.get(number)
    }

    /// How many bytes of an image, from its beginning, show the direct parent where it has no object. `link` is what its header says.
    pub(super) fn overlap(&self, link: &ParentLink, image: &DataObjects) -> i64 {
        self.chain.first().map_or(0, |parent| image.overlap(link.overlap, &parent.data, parent.size))
    }

    /// Whether the chain has to be opened again.
    pub(super) fn is_outdated(&self) -> bool {
        self.outdated.get().is_some()
    }

    /// For how long it has had to be.
    pub(super) fn outdated_for(&self) -> Duration {
        self.outdated.get().map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Whether the headers still say what they said when the chain was opened. Then every object that was missing until now is a hole.
    /// Otherwise the chain is outdated from now on.
    ///
    /// # Errors
    /// The cluster's.
    pub(super) async fn is_unchanged(&self, rq: &Request) -> Result<bool, Error> {
        if self.is_outdated() {
            return Ok(false);
        }
        self.belief.ask(async || self.ask(rq).await).await
    }

    /// Asks the headers for [`Parents::is_unchanged`].
    async fn ask(&self, rq: &Request) -> Result<bool, Error> {
        for parent in &self.chain {
            match parent.read_state(rq).await {
                Ok((state, snapshot)) if parent.is_as_before(&state, &snapshot) => {}
                Err(error) if error.errno() != Errno::ENOENT => return Err(error),
                _ => {
                    self.outdated.get_or_init(Instant::now);
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// The same for data that was read until now. The headers are only asked if that was some time ago.
    ///
    /// # Errors
    /// The cluster's.
    pub(super) async fn is_settled(&self, rq: &Request) -> Result<bool, Error> {
        if !self.is_outdated() {
            self.belief.renew(rq, async || self.ask(rq).await).await?;
        }
        Ok(!self.is_outdated())
    }
}

impl Parent {
    async fn open(
        rq: &Request,
        cluster: &Arc<Cluster>,
        spec: &ParentSpec,
        layer: Option<Arc<Layer>>,
    ) -> Result<Self, Error> {
        let header = Header::of_parent(cluster, spec)?;
        let namespace = header.pool.namespace();
        let identity = header.lookup(rq).identity(&header.kind, &header.object).await?;
        let data_pool = match identity.data_pool {
            Some(id) => PoolHandle::open_by_id(cluster, id)?.in_namespace(namespace)?,
            None => header.pool.in_namespace(namespace)?,
        };
        let pool = data_pool.at_snapshot(spec.snapshot)?;
        let data = DataObjects { identity, pool, snapshot: Some(spec.snapshot), layer };
        let objects = RwLock::default();
        let mut parent =
            Self { header, data, size: 0, link: None, has_clones: false, has_map: false, objects };
        let (state, snapshot) = parent.read_state(rq).await?;
        refusal::check_open(Access::Read, state.features, state.incompatible)?;
        parent.size = check_size(snapshot.info.size)?;
        parent.link = link_of(&state, &snapshot);
        parent.has_clones = snapshot.info.child_count > 0;
        let count = parent.data.identity.layout.object_count(snapshot.info.size);
        let map = snapshot_maps::of_snapshot(&parent.header, rq, &snapshot).await?;
        let map = map.filter(|map| map.len() >= count);
        parent.has_map = map.is_some();
        parent.objects = RwLock::new(map.unwrap_or_else(|| {
            // Of more objects than a map can have nothing is remembered.
            let mut everything = ObjectMap::default();
            if everything.resize(count, ObjectState::Exists) {
                everything
            } else {
                ObjectMap::default()
            }
        }));
        Ok(parent)
    }

    /// What the header says, and its snapshot that is the parent.
    async fn read_state(&self, rq: &Request) -> Result<(State, Snapshot), Error> {
        let (state, snapshots) = self.header.state(rq, &self.data.identity, true).await?;
        let found = snapshots.into_iter().find(|snapshot| Some(snapshot.info.id) == self.data.snapshot);
        // It may be in the trash: it is removed when its last clone goes.
        let found = found.ok_or_else(|| Error::NoSnapshot {
            image: self.header.text(),
            snapshot: self.data.snapshot.unwrap_or(0).to_string(),
        })?;
        Ok((state, found))
    }

    /// Whether the header still says what it said when the chain was opened. Who flattens the last clone of a snapshot in the trash takes it off
    /// the count, removes the snapshot's data, and only then changes the clone's header.
    fn is_as_before(&self, state: &State, snapshot: &Snapshot) -> bool {
        link_of(state, snapshot) == self.link && (snapshot.info.child_count > 0 || !self.has_clones)
    }

    /// How many bytes of the next parent show in this one.
    pub(super) fn overlap(&self, next: &Self) -> i64 {
        self.link.as_ref().map_or(0, |link| self.data.overlap(link.overlap, &next.data, next.size))
    }

    /// Whether an object is known not to exist.
    pub(super) fn is_absent(&self, object: u64) -> bool {
        let objects = self.objects.read().unwrap_or_else(PoisonError::into_inner);
        objects.state(object) == Some(ObjectState::Absent)
    }

    /// Looks at the snapshot's object map, if the cluster has one.
    pub(super) fn with_map<T>(&self, look: impl FnOnce(&ObjectMap) -> T) -> Option<T> {
        self.has_map.then(|| look(&self.objects.read().unwrap_or_else(PoisonError::into_inner)))
    }

    /// Remembers that an object does not exist.
    pub(super) fn note_absent(&self, object: u64) {
        self.objects.write().unwrap_or_else(PoisonError::into_inner).set(object, ObjectState::Absent);
    }
}

/// The parent of a snapshot.
fn link_of(state: &State, snapshot: &Snapshot) -> Option<ParentLink> {
    ParentLink::new(state.parent.as_ref(), snapshot.parent_overlap)
}

/// The error for a parent that can't be used, with the name by which its user knows it.
pub(super) async fn name_parent<E: ToErrno + Display>(
    rq: &Request,
    cluster: &Arc<Cluster>,
    spec: &ParentSpec,
    source: &E,
) -> Error {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut name = format!("with the id '{}'", text(&spec.image_id));
    let namespace = CString::new(spec.namespace.clone()).unwrap_or_default();
    let pool = PoolHandle::open_by_id(cluster, spec.pool).and_then(|pool| pool.in_namespace(&namespace));
    if let Ok(pool) = pool {
        if let Ok(found) = (Lookup { rq, pool: &pool }).name_of(&spec.image_id).await {
            name = format!("'{}'", text(&found));
        }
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
