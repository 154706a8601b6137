// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The read path through the image and its parents: data, block status, and what is known of missing objects.
//!
//! This layer reads the parents' headers, but never the image's own. A read returns [`Sources`], which the
//! refresh layer validates.
//!
//! The content of a snapshot is constant, but its objects are not. A copyup or a flatten creates objects, and
//! a deep copy writes older versions first.
//!
//! | cached | valid | enforced by |
//! | --- | --- | --- |
//! | bytes of an object: read-ahead, parent cache | always, as only *final* objects are fetched: no deep copy can change them | `Source::final_object`, the only source of a cache key |
//! | that a parent lacks an object: its map, or a hole that a read has found | as long as the same parents are open: they have the data of any object that is created later | `Parents` owns both, and is replaced as a whole |
//! | the map of the open snapshot | in the same way, and until another client notifies a change | `Chain::set_ancestry` and `Refresh::lock_changed` drop it |
//! | a hole in the map of another owner | for a second, and only for a backup or `qemu-img` that has begun before the map was loaded | `Chain::set_copied` |
//! | that an object of a clone was missing | never: it is a hint, and the object is still read | `ExistenceCache` |

mod caches;
mod existence;
mod extent;
mod migration;
mod parent;
mod read;
mod refused;
mod revalidation;
mod status;
mod unlocked_map;
mod walk;

pub(crate) use caches::ReadAhead;
pub(crate) use migration::MigrationTarget;
pub(crate) use parent::{Parent, ParentLink, Parents, parent_error};
pub(crate) use read::{read_luks_header, read_raw, read_start};
pub(crate) use revalidation::{PATIENCE, Revalidation, if_answered};
pub use status::BlockStatus;
pub(crate) use walk::{Ancestry, Walk};

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use super::state::{ImageState, WriteContext};
use crate::driver::rbd::cluster::run;
use crate::driver::rbd::cluster::window::ret_of;
use crate::driver::rbd::config::Config;
use crate::driver::rbd::data::ChainCrypto;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::migration::Source as MigrationSource;
use crate::driver::rbd::format::object_map::{ObjectMap, State as ObjectState};
use crate::driver::rbd::format::striping::ObjectRange;
use crate::host::{Buffer, Mutex, Pool, Request, spawn_blocking};
use crate::invariant::OrBroken;
use crate::iov::{ReadMemory, Span};
use crate::range::{ByteRange, Exact};
use caches::{ReadCaches, Scan, Source, View};
use existence::ExistenceCache;
use read::{Context, Existence, Outcome, OwnObjects, Reader};
use refused::Refused;
use unlocked_map::UnlockedMap;
use walk::Part;

/// An open image with its parents.
#[derive(Debug)]
pub(super) struct Chain {
    state: Arc<ImageState>,
    /// An outdated chain stays here until the new one is open.
    parents: Mutex<Option<Arc<Parents>>>,
    /// See [`Ancestry::overlap`]. It changes under the mutex of `parents`.
    overlap: AtomicI64,
    /// Lets an image without parents read without the mutex. An overlap of 0 is no proof: an empty source of
    /// a migration may have snapshots.
    has_parents: AtomicBool,
    crypto: Arc<ChainCrypto>,
    refused: Arc<Refused>,
    existence: ExistenceCache,
    unlocked_map: UnlockedMap,
    /// See [`Chain::set_copied`].
    is_copied: AtomicBool,
    caches: ReadCaches,
    scan: Scan,
    /// Bounce buffers of reads. A request takes them last: while it has one it only waits for the cluster.
    buffers: Pool<Buffer>,
}

/// What the result of a read relies on in the image's own header.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// An object of the image was missing. That is only a hole if the image, or the snapshot, has not been
    /// removed.
    pub(super) has_unconfirmed_hole: bool,
    /// The ancestry, if a parent was read. A flatten may have removed that parent.
    pub(super) ancestry: Option<Ancestry>,
}

/// The status of the beginning of a range by the image's own object map; `None` without a map.
type OwnMap<'a> = &'a dyn Fn(ByteRange) -> Option<BlockStatus>;

/// What one read knows and learns of the image's own objects.
struct Own<'a> {
    chain: &'a Chain,
    /// The map of the open snapshot, if it is loaded.
    snapshot_map: Option<&'a ObjectMap>,
    may_predict: bool,
    has_unconfirmed_hole: bool,
}

impl OwnObjects for Own<'_> {
    fn existence(&self, object: u64) -> Existence {
        if self.snapshot_map.is_some_and(|map| map.state(object) == Some(ObjectState::Absent))
            || self.chain.is_absent_by_own_map(object)
        {
            Existence::Absent
        } else if self.may_predict && self.chain.is_probably_missing(object) {
            Existence::Unlikely
        } else {
            Existence::Possible
        }
    }

    fn found(&mut self, object: u64, exists: bool) {
        self.chain.set_exists(object, exists);
        self.has_unconfirmed_hole |= !exists && !self.chain.is_hole(object);
    }
}

impl Chain {
    pub(super) fn new(state: Arc<ImageState>, ancestry: Ancestry, crypto: Arc<ChainCrypto>) -> Self {
        Self {
            caches: ReadCaches::new(state.header().text()),
            state,
            has_parents: AtomicBool::new(ancestry.parents.is_some()),
            parents: Mutex::new(ancestry.parents),
            overlap: AtomicI64::new(ancestry.overlap),
            crypto,
            refused: Arc::default(),
            existence: ExistenceCache::default(),
            unlocked_map: UnlockedMap::default(),
            is_copied: AtomicBool::new(false),
            scan: Scan::default(),
            buffers: Pool::default(),
        }
    }

    pub(super) fn crypto(&self) -> &Arc<ChainCrypto> {
        &self.crypto
    }

    /// The parents and the overlap as they are now.
    pub(super) fn ancestry(&self) -> Ancestry {
        let parents = self.parents.lock();
        Ancestry { overlap: self.overlap.load(Ordering::Acquire), parents: parents.clone() }
    }

    /// Replaces the parents and the overlap. The caller has the exclusive guard.
    pub(super) fn set_ancestry(&self, ancestry: Ancestry) {
        if !ancestry.is_same(&self.ancestry()) {
            self.unlocked_map.clear();
        }
        let mut parents = self.parents.lock();
        self.overlap.store(ancestry.overlap, Ordering::Release);
        self.has_parents.store(ancestry.parents.is_some(), Ordering::Release);
        *parents = ancestry.parents;
    }

    /// Opens the chain that begins with a link of this image, on another thread: opening a pool blocks.
    ///
    /// # Errors
    /// As [`Parents::open`].
    pub(super) async fn open_parents(&self, rq: &Request, link: ParentLink) -> Result<Parents, Error> {
        let (state, crypto, refused) =
            (Arc::clone(&self.state), Arc::clone(&self.crypto), Arc::clone(&self.refused));
        let open = move || {
            refused.open(&link.spec, |opens| {
                run(async |rq| Parents::open(rq, state.header(), state.data(), &link, &crypto, opens).await)
            })
        };
        spawn_blocking(rq, open).await?
    }

    /// Opens the source of this image's migration at each of its snapshots, on another thread.
    ///
    /// # Errors
    /// As [`Parents::open_snapshots`].
    pub(super) async fn open_snapshots(
        &self,
        rq: &Request,
        source: Arc<MigrationSource>,
    ) -> Result<Vec<Arc<Parents>>, Error> {
        let (state, crypto, refused) =
            (Arc::clone(&self.state), Arc::clone(&self.crypto), Arc::clone(&self.refused));
        let Some(oldest) = source.snapshots.first().map(|(id, _)| source.spec(Some(*id))) else {
            return Ok(Vec::new());
        };
        let open = move || {
            refused.open(&oldest, |opens| {
                run(async |rq| {
                    Parents::open_snapshots(rq, state.header(), state.data(), &source, &crypto, opens).await
                })
            })
        };
        spawn_blocking(rq, open).await?
    }

    /// The overlap in bytes; 0 without a parent.
    pub(super) fn overlap(&self) -> u64 {
        u64::try_from(self.overlap.load(Ordering::Acquire)).unwrap_or(0)
    }

    /// Lowers the overlap to `size` bytes, as `set_size` does in the header. The caller has the exclusive
    /// guard.
    pub(super) fn limit_overlap(&self, size: i64) {
        self.overlap.fetch_min(size, Ordering::AcqRel);
    }

    /// The size of the source in bytes, if the image needs the source of a migration; else 0.
    pub(super) fn source_size(&self) -> u64 {
        self.ancestry().migration().map_or(0, |target| target.source().overlap)
    }

    /// Raises the overlap of a migration's target that has grown to `size` bytes, as a refresh would. The
    /// caller has the exclusive guard.
    pub(super) fn restore_migration_overlap(&self, size: i64) {
        self.overlap
            .fetch_max(size.min(i64::try_from(self.source_size()).unwrap_or(i64::MAX)), Ordering::AcqRel);
    }

    /// Whether the parent shows in an object while the image lacks it.
    pub(super) fn has_parent_data(&self, object: u64) -> bool {
        let overlap = self.overlap();
        overlap > 0 && self.state.layout().object_length(object, overlap) > 0
    }

    /// Whether an object with parent data is likely to be missing. Only a hint.
    pub(super) fn is_probably_missing(&self, object: u64) -> bool {
        self.has_parent_data(object) && self.existence.is_probably_missing(object)
    }

    /// Whether an object with parent data existed when it was last accessed. Only a hint.
    pub(super) fn has_existed(&self, object: u64) -> bool {
        self.existence.has_existed(object)
    }

    /// Records for these hints whether an object exists.
    pub(super) fn set_exists(&self, object: u64, exists: bool) {
        if self.has_parent_data(object) {
            self.existence.set(object, exists, || self.state.layout().object_count(self.overlap()));
        }
    }

    /// Reads a range of the image.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(super) async fn read(
        &self,
        rq: &Request,
        range: ByteRange,
        memory: ReadMemory<'_>,
        config: &Config,
    ) -> Result<Sources, Error> {
        let ancestry =
            if self.has_parents.load(Ordering::Acquire) { self.ancestry() } else { Ancestry::default() };
        // After the ancestry: an older map is only right with the parents of its time.
        let map = self.state.data().snapshot.and_then(|_| self.unlocked_map.last());
        let mut own =
            Own { chain: self, snapshot_map: map.as_deref(), may_predict: true, has_unconfirmed_hole: false };
        let (data, part) = (self.state.data(), Part { depth: 0, range, at: 0 });
        let tenure = if config.reads_own_data_ahead { self.state.tenure() } else { None };
        let view = View { state: &self.state, config, tenure, is_scan: self.scan.read(range) };
        // Nearly every read is one operation that brings all bytes. So a reader is only set up after that
        // first round.
        let is_plain = |first: &ObjectRange| {
            first.is_all_of(range)
                && data.crypto.is_none()
                && own.existence(first.object) == Existence::Possible
                && ancestry.migration().is_none()
        };
        let mut first = None;
        if let Some((object, span)) =
            data.layout().objects(range).next().filter(is_plain).zip(memory.span(0, range.len()))
        {
            let source = Source::new(&ancestry.walk(data), 0, view);
            let ret = match source.is_cached(object.length) {
                true => self.caches.read(rq, source, &object, span, true).await,
                false => ret_of(data.read(rq, source.mode(object.length), &object, span).await),
            };
            if ret == range.bytes() {
                own.found(object.object, true);
                return Ok(Sources::default());
            }
            first = Some((object, ret));
        }
        let context = Context { view, caches: &self.caches, is_guests: true };
        let outcome = loop {
            let mut reader = Reader::new(ancestry.walk(data), memory, own, Some(context));
            match first.take() {
                Some((object, ret)) => reader.push_result(part, object, ret)?,
                None => reader.push(part),
            }
            reader.run(rq, &self.buffers).await?;
            let outcome;
            (outcome, own) = reader.finish();
            if !outcome.is_mispredicted {
                break outcome;
            }
            own.may_predict = false;
        };
        let has_read_parent = self.validate_parents(rq, &ancestry, &outcome, map.is_some()).await?;
        Ok(Sources {
            has_unconfirmed_hole: own.has_unconfirmed_hole,
            ancestry: has_read_parent.then_some(ancestry),
        })
    }

    /// Reads what the parents show in ranges of the image, one range behind the other in `memory`, and the
    /// last range first. Returns the holes, whose memory stays untouched. With `is_raw` nothing is decrypted.
    /// For an image that is open for writing.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(super) async fn read_parents(
        &self,
        rq: &Request,
        ancestry: &Ancestry,
        ranges: impl Iterator<Item = ByteRange>,
        memory: Span<'_>,
        is_raw: bool,
    ) -> Result<Vec<Range<usize>>, Error> {
        let config = self.state.config();
        let view = View { state: &self.state, config: &config, tenure: None, is_scan: false };
        let context = Context { view, caches: &self.caches, is_guests: false };
        let walk = ancestry.walk(self.state.data());
        let mut reader = Reader::new(
            if is_raw { walk.raw() } else { walk },
            ReadMemory::Buffer(memory),
            (),
            Some(context),
        );
        reader.collect_holes();
        let mut at: usize = 0;
        for range in ranges {
            reader.push_missing(Part { depth: 0, range, at });
            at = at.plus(range.len());
        }
        reader.run(rq, &self.buffers).await?;
        let (outcome, ()) = reader.finish();
        self.validate_parents(rq, ancestry, &outcome, false).await?;
        Ok(outcome.holes.or_broken()?)
    }

    pub(super) fn read_ahead(&self) -> &Arc<ReadAhead> {
        self.caches.read_ahead()
    }

    /// Checks what a read has got from the parents, by the rules of [`parent`]. Returns whether it has got
    /// anything. With `has_old_map` the read has gone by a snapshot's map, which hides a later flatten as a
    /// parent's map does.
    async fn validate_parents(
        &self,
        rq: &Request,
        ancestry: &Ancestry,
        outcome: &Outcome,
        has_old_map: bool,
    ) -> Result<bool, Error> {
        let Some(parents) = &ancestry.parents else { return Ok(false) };
        // Rare branches are on the heap, which keeps the future of a read small.
        if !outcome.missing.is_empty() {
            Box::pin(confirm_holes(rq, parents, &outcome.missing)).await?;
        } else if outcome.deepest == 0 {
            return Ok(false);
        } else if outcome.deepest == 1
            && !has_old_map
            && self.state.is_watched()
            && ancestry.migration().is_none()
        {
            // The direct parent stays until the image is flattened, of which the watch tells.
            parents.check_not_outdated()?;
        } else {
            Box::pin(parents.revalidate_if_due(rq)).await?;
        }
        Ok(true)
    }

    /// What the beginning of a range holds: data where the image or a parent has an object, else zeroes. As
    /// with QEMU's driver, everything is data in an image without a valid object map.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(super) async fn block_status(
        &self,
        rq: &Request,
        want_zero: bool,
        range: ByteRange,
    ) -> Result<(BlockStatus, Sources), Error> {
        if unlocked_map::lacks_valid_map(&self.state) {
            return Ok((BlockStatus { bytes: range.bytes(), zero: false }, Sources::default()));
        }
        // Before any map: an older map is only right with the parents of its time.
        let (ancestry, layout) = (self.ancestry(), self.state.layout());
        let by_map = |map: &ObjectMap, part| status::by_map(layout, map, part);
        let find = async |own: OwnMap<'_>| self.find_status(rq, &ancestry, want_zero, range, own).await;
        if self.state.is_lock_owner() {
            let own = |part| {
                self.with_own_map(|context| context.valid_map().map(|map| by_map(&map.states(), part)))?
            };
            return find(&own).await;
        }
        let mut guess = None;
        if let Some(recent) = self.unlocked_map.recent() {
            let found = find(&|part| Some(by_map(&recent.map, part))).await?;
            // Only zeroes need a current map.
            if !found.0.zero || self.is_copied.load(Ordering::Acquire) {
                return Ok(found);
            }
            // A stat costs less than the map of an owner.
            if recent.is_locked && range.bytes().unsigned_abs() < layout.object_size() {
                return find(&|_| None).await;
            }
            guess = Some((recent.map, found));
        }
        let wanted =
            guess.as_ref().map(|(map, found)| (map, layout.objects_of_sets(range.truncate(found.0.bytes))));
        match (self.unlocked_map.current(rq, &self.state, wanted).await?, guess) {
            (Some(map), Some((recent, found))) if Arc::ptr_eq(&map, &recent) => Ok(found),
            (map, _) => find(&|part| map.as_ref().map(|map| by_map(map, part))).await,
        }
    }

    /// As [`Chain::block_status`], with a given map of the image itself.
    async fn find_status(
        &self,
        rq: &Request,
        ancestry: &Ancestry,
        want_zero: bool,
        range: ByteRange,
        own: OwnMap<'_>,
    ) -> Result<(BlockStatus, Sources), Error> {
        let layout = self.state.layout();
        let (mut sources, mut parent_lacks_object) = (Sources::default(), false);
        let mut find = async |range: ByteRange| {
            let mut walk = ancestry.walk(self.state.data());
            walk.push(Part { depth: 0, range, at: 0 });
            let mut found = BlockStatus { bytes: range.bytes(), zero: false };
            while let Some(part) = walk.pop() {
                let data = walk.data(part.depth);
                let known = match walk.parent(part.depth) {
                    Some(parent) => parent.with_map(|map| status::by_map(data.layout(), map, part.range)),
                    None => own(part.range),
                };
                let missing = |object| match part.depth {
                    0 => sources.has_unconfirmed_hole |= !self.is_hole(object),
                    _ => parent_lacks_object = true,
                };
                found = match known {
                    Some(known) => known,
                    None if part.depth == 0 && !want_zero => {
                        BlockStatus { bytes: part.range.bytes(), zero: false }
                    }
                    None => status::by_stat(rq, data, part.range, missing)
                        .await
                        .map_err(|errno| walk.failed(errno))?,
                };
                if found.zero {
                    walk.descend(Part { range: part.range.truncate(found.bytes), ..part });
                }
            }
            Ok::<_, Error>(found)
        };
        let needs_stats = match own(range.truncate(1)) {
            Some(first) => {
                first.zero && ancestry.parents.as_ref().is_some_and(|parents| !parents.have_maps())
            }
            None => want_zero,
        };
        let found =
            if needs_stats { status::by_pieces(layout, range, find).await? } else { find(range).await? };
        if let Some(parents) = ancestry.parents.as_ref().filter(|_| found.zero && parent_lacks_object) {
            parents.revalidate_briefly(rq).await?;
        }
        if !found.zero {
            self.scan.begin(range.truncate(found.bytes), layout.object_size());
        }
        Ok((found, sources))
    }

    /// Whether the map that this client has as the lock's owner lacks an object.
    fn is_absent_by_own_map(&self, object: u64) -> bool {
        self.with_own_map(|context| context.is_absent(object)) == Some(true) && self.trusts_lock()
    }

    /// Whether the owner of the lock may use its object map instead of a round trip.
    fn trusts_lock(&self) -> bool {
        let owner = self.state.owner();
        // A client that is cut off does not learn that its lock was broken. One that has written trusts its
        // map all the same, as librbd does. Before that, librbd would have no lock, and would wait.
        let needs_lease = !self.state.has_changed() && owner.policy().writes();
        !needs_lease || self.state.tenure().is_some_and(|tenure| self.read_ahead().is_leased(owner, tenure))
    }

    /// False if the header shows that the image has no valid object map.
    pub(super) fn may_have_valid_map(&self) -> bool {
        !unlocked_map::lacks_valid_map(&self.state)
    }

    /// Cancels the operations that belong to no request, and blocks until they have ended. No request may be
    /// in flight.
    pub(super) fn cancel(&self) {
        self.read_ahead().cancel(&self.state.header().pool);
    }

    /// Looks at the write context for its object map; `None` unless this client owns the lock before and
    /// after.
    fn with_own_map<T>(&self, look: impl FnOnce(&WriteContext) -> T) -> Option<T> {
        let found = self.state.is_lock_owner().then(|| self.state.context().peek(look)).flatten();
        found.filter(|_| self.state.is_lock_owner())
    }

    /// A current object map for a client that does not own the lock; `None` if there is none.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(super) async fn load_unlocked_map(&self, rq: &Request) -> Result<Option<Arc<ObjectMap>>, Error> {
        self.unlocked_map.current(rq, &self.state, None).await
    }

    /// Says whether the node's only user is a copy that has just begun, and that doesn't write to the node. A
    /// copy promises no later state than that of its beginning, so a map that is loaded from now on is new
    /// enough for its holes. Otherwise each hole would take an operation while another client has the lock.
    pub(super) fn set_copied(&self, is_copied: bool) {
        if is_copied && self.state.data().snapshot.is_none() {
            self.unlocked_map.clear();
        }
        self.is_copied.store(is_copied, Ordering::Release);
    }

    /// Drops the map that was loaded without the lock, as another client may have changed it.
    pub(super) fn drop_unlocked_map(&self) {
        self.unlocked_map.clear();
    }

    /// Whether a missing object is known to be a hole, and not missing because the image or the snapshot was
    /// removed.
    fn is_hole(&self, object: u64) -> bool {
        self.state.check_not_removed().is_ok()
            && match self.state.data().snapshot {
                None => self.state.learns_of_changes(),
                Some(_) => self.unlocked_map.snapshot_lacks(object),
            }
    }
}

/// Checks that objects which parents lack, each with its depth, are holes. Remembers the holes if that is
/// certain.
async fn confirm_holes(rq: &Request, parents: &Parents, missing: &[(usize, u64)]) -> Result<(), Error> {
    let missing = || missing.iter().filter_map(|(depth, object)| Some((parents.get(*depth)?, *object)));
    if missing().any(|(parent, _)| parent.has_map()) {
        // The map lists the object, so the parent was probably removed.
        parents.revalidate(rq).await?;
    } else if !parents.revalidate_briefly(rq).await? {
        return Ok(());
    }
    missing().for_each(|(parent, object)| parent.set_absent(object));
    Ok(())
}
