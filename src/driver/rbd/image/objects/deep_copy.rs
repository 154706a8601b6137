// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Deep copy: an object of a migration's target gets every version that the source has of its bytes. Source:
//! RBD format document, section 22.1.
//!
//! The versions are written the oldest first, each with the snapshot context of its time. An OSD refuses a
//! step that is older than the object's last change. So a deep copy can be repeated, can follow an
//! interrupted one of librbd, and never overwrites a guest's write.
//!
//! Afterwards the source is a parent like any other: where it only shows its own parent, the object is still
//! missing, and needs a copyup.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::change::{Change, Condition, Mutation};
use super::new_object::trim_zeroes;
use super::sender::Sender;
use crate::driver::rbd::cluster::window::WINDOW;
use crate::driver::rbd::error::{Error, unless_gone};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::migration::Source;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::chain::{Ancestry, Chain, MigrationTarget, Parent, Parents};
use crate::driver::rbd::image::state::{ImageState, WhenFull, WriteContext};
use crate::driver::rbd::owner::snapshot_maps;
use crate::driver::rbd::restart::{Changed, Restart};
use crate::errno::Errno;
use crate::host::{Buffer, RangeLock, Request, RwLock};
use crate::range::{ByteRange, as_len};

/// The deep copies of an image.
#[derive(Debug)]
pub(crate) struct DeepCopy {
    state: Arc<ImageState>,
    chain: Arc<Chain>,
    sender: Arc<Sender>,
    /// The objects that are being copied.
    locks: RangeLock,
    /// The source at each of its snapshots, the oldest first; opened by the first deep copy.
    snapshots: RwLock<Option<Vec<Arc<Parents>>>>,
}

/// The bytes of one object of the target at one snapshot of the source, or in the source as it is now.
struct Version {
    /// The source, with the bytes that the target has of it.
    ancestry: Ancestry,
    /// The target's snapshot; `None` for the source as it is now.
    snapshot: Option<u64>,
    /// The target's snapshot before; 0 for the first version.
    seq: u64,
    /// See [`Origin::inherited`].
    inherited: u64,
    /// Whether the target's object has to exist.
    exists: bool,
    /// Whether the target's object has to differ from the version before.
    differs: bool,
    /// The bytes as they are to be stored, if they had to be read to find out `exists`. One version has them
    /// at most.
    content: Option<Vec<u8>>,
}

/// What a version keeps of its [`Origin`], which may name thousands of objects.
struct Found {
    has_objects: bool,
    inherited: u64,
    /// The version before has the same origin.
    is_same: bool,
}

/// Where the bytes of a version come from. Equal origins give equal bytes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Origin {
    /// Number and version of the source's objects that exist.
    objects: Vec<(u64, u64)>,
    /// How many bytes of the target's object may come from the source's parent.
    inherited: u64,
}

impl DeepCopy {
    pub(super) fn new(state: Arc<ImageState>, chain: Arc<Chain>, sender: Arc<Sender>) -> Self {
        Self { state, chain, sender, locks: RangeLock::default(), snapshots: RwLock::new(None) }
    }

    /// Whether an object may need a deep copy before it is changed.
    pub(super) fn is_due(&self, context: &WriteContext, object: u64) -> bool {
        context.is_migrating
            && self.chain.ancestry().migration().is_none_or(|target| !target.is_copied(object))
    }

    /// Completes the deep copy of an object, if one is due.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn complete(
        &self,
        rq: &Request,
        context: &WriteContext,
        object: u64,
    ) -> Result<(), Error> {
        if !self.is_due(context, object) {
            return Ok(());
        }
        let ancestry = self.chain.ancestry();
        let (source, target) =
            ancestry.parents.as_ref().zip(ancestry.migration()).ok_or(Restart::ParentMoved)?;
        let _range_guard = self.locks.lock(rq, object..object.saturating_add(1)).await?;
        if target.is_copied(object) {
            return Ok(());
        }
        match Box::pin(self.copy(rq, context, source, target, object)).await {
            Err(Error::Restart(Restart::ParentMoved)) => {
                *self.snapshots.write(rq).await? = None;
                // Only a change of the image's own chain has that reopened.
                source.revalidate(rq).await.and(Err(Changed::Parents.into()))
            }
            copied => copied.map(|()| target.set_copied(object)),
        }
    }

    /// The size of the source's largest version, in bytes.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn largest_size(&self, rq: &Request, record: &Arc<Source>) -> Result<u64, Error> {
        let snapshots = self.snapshots(rq, record).await?;
        let sizes = snapshots.iter().filter_map(|parents| Some(parents.get(1)?.size().unsigned_abs()));
        Ok(sizes.fold(record.overlap, u64::max))
    }

    /// Whether deep copies read data of the source's parent. `head` is the source as it is now.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn reads_parent(
        &self,
        rq: &Request,
        head: &Arc<Parents>,
        record: &Arc<Source>,
    ) -> Result<bool, Error> {
        let snapshots = self.snapshots(rq, record).await?;
        let has_parent = snapshots.iter().chain([head]).any(|parents| parents.get(2).is_some());
        let has_other_layout =
            head.get(1).is_some_and(|source| source.data().layout() != self.state.layout());
        Ok(has_parent && (has_other_layout || self.lacks_parent(record, &snapshots)))
    }

    async fn copy(
        &self,
        rq: &Request,
        context: &WriteContext,
        source: &Arc<Parents>,
        target: &MigrationTarget,
        object: u64,
    ) -> Result<(), Error> {
        if !context.is_absent(object) && target.check_copied(rq, object).await? {
            return Ok(());
        }
        let versions = self.versions(rq, source, target.source(), object).await?;
        if !versions.iter().any(|version| version.exists) {
            return Ok(());
        }
        // A source that is being removed lacks objects.
        source.revalidate(rq).await?;
        context.pool(WhenFull::Wait).check_space()?;
        self.update_maps(rq, context, target.source(), &versions, object).await?;
        let is_cut_off =
            object >= self.state.object_count() && versions.last().is_some_and(|head| head.exists);
        let (mut old, range) = (Vec::new(), ObjectRange::of(object, 0, self.state.layout().object_size()));
        for mut version in versions.into_iter().filter(|version| version.differs) {
            let new = match version.content.take() {
                None if version.exists => self.read(rq, &version, object).await?,
                content => content.unwrap_or_default(),
            };
            let change =
                if version.exists { Change::Version { old: &old, new: &new } } else { Change::Remove };
            let older = context.snap_context.ids().iter().copied().filter(|id| *id <= version.seq);
            let pool = self.state.data().pool.with_snapshots(version.seq, &older.collect::<Vec<_>>())?;
            let mutation =
                Mutation { range, condition: Condition::OlderThan(version.seq), change: Some(change) };
            match self.sender.send(rq, context, &pool, mutation).await? {
                // Another deep copy has made this step.
                Err(errno) if errno == Errno::ERANGE || errno == Errno::ENOENT && !version.exists => {}
                result => result?,
            }
            old = new;
        }
        if is_cut_off {
            // Only a snapshot from before a shrink has the last version.
            let mutation = Mutation { range, condition: Condition::None, change: Some(Change::Remove) };
            unless_gone(self.sender.send(rq, context, context.pool(WhenFull::Try), mutation).await?)?;
        }
        Ok(())
    }

    /// The source at each of its snapshots, the oldest first.
    async fn snapshots(&self, rq: &Request, record: &Arc<Source>) -> Result<Vec<Arc<Parents>>, Error> {
        let mut snapshots = self.snapshots.write(rq).await?;
        if let Some(snapshots) = &*snapshots {
            return Ok(snapshots.clone());
        }
        Ok(snapshots.insert(self.chain.open_snapshots(rq, Arc::clone(record)).await?).clone())
    }

    /// The versions of an object, the oldest first.
    async fn versions(
        &self,
        rq: &Request,
        head: &Arc<Parents>,
        record: &Arc<Source>,
        object: u64,
    ) -> Result<Vec<Version>, Error> {
        // All of the source that the image or a later snapshot shows. A copyup would give what is left out
        // here to the older snapshots, too.
        let later = self.later_snapshots(record).into_iter().map(|(_, size)| size);
        let head_size = later.fold(self.state.header_size().unsigned_abs(), u64::max);
        let snapshots = self.snapshots(rq, record).await?;
        let lacks_parent = self.lacks_parent(record, &snapshots);
        let snapshots = snapshots.into_iter().zip(&record.snapshots);
        let snapshots = snapshots.map(|(parents, (_, id))| (parents, Some(*id), u64::MAX));
        let mut sources = Vec::new();
        for (parents, snapshot, limit) in snapshots.chain([(Arc::clone(head), None, head_size)]) {
            let source = parents.get(1).ok_or(Restart::ParentMoved)?;
            // The last sector of an encrypted image is whole in its object, also past the end.
            let size =
                source.size().unsigned_abs().min(limit).next_multiple_of(self.state.data().sector_size());
            let overlap = i64::try_from(size).unwrap_or(i64::MAX);
            sources.push((Ancestry { overlap, parents: Some(parents) }, snapshot));
        }
        let found = self.origins(rq, sources.iter().map(|(ancestry, _)| ancestry), object).await?;
        // A flatten skips an object that exists. So, as after a copyup, one version with the object means
        // that none needs the parent there.
        let copies_parent = lacks_parent || found.iter().any(|found| found.has_objects);
        let (mut versions, mut has_content) = (Vec::<Version>::new(), false);
        for ((ancestry, snapshot), Found { has_objects, inherited, is_same }) in
            sources.into_iter().zip(found)
        {
            let before = versions.last();
            let existed = before.is_some_and(|before| before.exists);
            let mut version = Version {
                ancestry,
                snapshot,
                seq: before.and_then(|before| before.snapshot).unwrap_or(0),
                inherited,
                exists: if is_same { existed } else { has_objects },
                differs: false,
                content: None,
            };
            if !is_same && copies_parent && !has_objects && inherited > 0 {
                let content = self.read(rq, &version, object).await?;
                version.exists = !content.is_empty();
                version.content = (version.exists && !has_content).then_some(content);
                has_content |= version.exists;
            }
            version.differs = !is_same && (version.exists || existed);
            versions.push(version);
        }
        Ok(versions)
    }

    /// Compares the origins of an object in the versions of the source, the oldest first. About a window of
    /// operations is in flight.
    async fn origins(
        &self,
        rq: &Request,
        versions: impl Iterator<Item = &Ancestry>,
        object: u64,
    ) -> Result<Vec<Found>, Error> {
        let versions = versions.map(|ancestry| {
            let parents = ancestry.parents.as_ref()?;
            Some((parents.get(1)?, parents.get(2), ancestry.overlap.unsigned_abs()))
        });
        let versions: Vec<_> = versions.collect::<Option<_>>().ok_or(Restart::ParentMoved)?;
        let largest = versions.iter().max_by_key(|(_, _, size)| *size);
        let most = largest.map_or(0, |(source, _, size)| self.objects_of(source, *size, object).len());
        let (mut found, mut before) = (Vec::new(), None);
        for some in versions.chunks(WINDOW.checked_div(most).unwrap_or(WINDOW).max(1)) {
            let ask = async |rq: &Request, (source, parent, size)| {
                self.origin(rq, source, parent, size, object).await
            };
            for origin in rq.join_all(some.iter().copied(), ask).await {
                let origin = origin?;
                let is_same = before.as_ref() == Some(&origin);
                found.push(Found {
                    has_objects: !origin.objects.is_empty(),
                    inherited: origin.inherited,
                    is_same,
                });
                before = Some(origin);
            }
        }
        Ok(found)
    }

    /// Whether the target will show less of the source's parent than the source does. `snapshots` are those
    /// of [`DeepCopy::snapshots`].
    // DIVERGES: snapshots that `rbd migration prepare` has detached from their parent get its data; with
    // librbd they lose it. Test: `source_is_a_clone`.
    fn lacks_parent(&self, record: &Source, snapshots: &[Arc<Parents>]) -> bool {
        let own = self.state.snapshots();
        let detached: BTreeSet<u64> =
            own.iter().filter(|own| own.parent_overlap.is_none()).map(|own| own.info.id).collect();
        let is_detached = |(parents, (_, id)): (&Arc<Parents>, &(u64, u64))| {
            let shown =
                parents.get(1).zip(parents.get(2)).map_or(0, |(source, parent)| source.overlap(parent));
            shown > 0 && detached.contains(id)
        };
        record.flatten || snapshots.iter().zip(&record.snapshots).any(is_detached)
    }

    /// Id and size of the target's snapshots that the source lacks, the oldest first.
    fn later_snapshots(&self, record: &Source) -> Vec<(u64, u64)> {
        let snapshots = self.state.snapshots();
        let later = snapshots.iter().filter(|snapshot| record.original_of(snapshot.info.id).is_none());
        later.map(|snapshot| (snapshot.info.id, snapshot.info.size)).collect()
    }

    /// The ranges of the image that an object has below `size`.
    fn ranges(&self, object: u64, size: u64) -> impl Iterator<Item = ByteRange> + use<> {
        let layout = self.state.layout();
        layout.image_ranges(object, 0, layout.object_length(object, size))
    }

    /// The source's objects that have bytes of an object of the target, below `size`.
    fn objects_of(&self, source: &Parent, size: u64, object: u64) -> BTreeSet<u64> {
        let ranges = self.ranges(object, size).flat_map(|range| source.data().layout().objects(range));
        ranges.map(|range| range.object).collect()
    }

    /// Asks for the source's objects that have bytes of an object of the target, below `size`.
    async fn origin(
        &self,
        rq: &Request,
        source: &Parent,
        parent: Option<&Parent>,
        size: u64,
        object: u64,
    ) -> Result<Origin, Errno> {
        let (data, numbers) = (source.data(), self.objects_of(source, size, object));
        let possible: Vec<u64> =
            numbers.iter().copied().filter(|number| !source.is_absent(*number)).collect();
        let mut origin = Origin::default();
        for some in possible.chunks(WINDOW) {
            let found = rq.join_all(some.iter(), async |rq, number| data.version(rq, *number).await).await;
            for (number, version) in some.iter().zip(found) {
                origin.objects.extend(version?.map(|version| (*number, version)));
            }
        }
        if let Some(parent) = parent.filter(|_| origin.objects.len() < numbers.len()) {
            origin.inherited =
                self.state.layout().object_length(object, size.min(source.overlap(parent).unsigned_abs()));
        }
        Ok(origin)
    }

    /// The bytes of a version as they are to be stored, without the zeroes at their end.
    async fn read(&self, rq: &Request, version: &Version, object: u64) -> Result<Vec<u8>, Error> {
        let (data, size) = (self.state.data(), version.ancestry.overlap.unsigned_abs());
        // Source and target have one key, and old snapshots may be from before the encryption. A parent may
        // have another key.
        let is_raw = version.inherited == 0 || data.is_header(object);
        let length = as_len(data.layout().object_length(object, size));
        let mut buffer = Buffer::with_length(length)?;
        let lent = buffer.lend();
        let holes = match lent.span(0, length) {
            Ok(span) => {
                self.chain.read_parents(rq, &version.ancestry, self.ranges(object, size), span, is_raw).await
            }
            Err(errno) => Err(errno.into()),
        };
        lent.returned(rq).await;
        for hole in holes? {
            buffer.bytes_mut(hole.start, hole.len())?.fill(0);
        }
        let mut content = Vec::new();
        let bytes = trim_zeroes(buffer.bytes(0, length)?);
        content.try_reserve_exact(bytes.len()).map_err(|_| Errno::ENOMEM)?;
        content.extend_from_slice(bytes);
        if !is_raw {
            data.encrypt(object, 0, &mut content)?;
        }
        Ok(content)
    }

    /// Marks an object in the maps of the image and of its snapshots, before the deep copy creates it there.
    async fn update_maps(
        &self,
        rq: &Request,
        context: &WriteContext,
        record: &Source,
        versions: &[Version],
        object: u64,
    ) -> Result<(), Error> {
        if !context.features.contains(Features::OBJECT_MAP) {
            return Ok(());
        }
        let fits = |(_, size): &(u64, u64)| object < self.state.layout().object_count(*size);
        let later: Vec<u64> =
            self.later_snapshots(record).into_iter().filter(fits).map(|(id, _)| id).collect();
        let (mut snapshots, mut differs) = (Vec::new(), false);
        for version in versions {
            // The changes of a snapshot that was removed from the target count for the next one.
            differs |= version.differs;
            let ids: Vec<u64> = version.snapshot.map_or_else(|| later.clone(), |id| vec![id]);
            for id in ids.into_iter().filter(|id| context.snap_context.has(*id)) {
                snapshots.extend(version.exists.then_some((id, differs)));
                differs = false;
            }
        }
        let (owner, fast_diff) = (self.state.owner(), context.features.contains(Features::FAST_DIFF));
        let is_in_head =
            object < self.state.object_count() && versions.last().is_some_and(|head| head.exists);
        if let Some(map) = context.map.as_ref().filter(|_| is_in_head) {
            map.pre_update_copyup(owner, rq, object, fast_diff && !differs, true).await?;
        }
        snapshot_maps::before_copyup(&owner.header, rq, &snapshots, object, fast_diff).await
    }
}
