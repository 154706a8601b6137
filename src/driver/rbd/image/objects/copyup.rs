// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Copyup: an object that a clone lacks gets the data that the parent shows there. Source: RBD format
//! document, sections 15.3 and 15.4.
//!
//! The operation creates the object exclusively. It fails if another client, or an operation that has timed
//! out, has created the object meanwhile; then the change goes to the existing object.
//!
//! The requests of this client take turns at a missing object, so only the first one copies it.
//!
//! An image with snapshots needs two operations. The first creates the object with an empty snapshot context,
//! so that the snapshots have the data, too. The second makes the change. With one operation the snapshots
//! would have no object, and a flatten would lose their data.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::change::{Change, Condition, Mutation};
use super::deep_copy::DeepCopy;
use super::generations::Generations;
use super::new_object::{BLOCK, NewObject};
use super::sender::Sender;
use crate::backend::rados::PoolHandle;
use crate::driver::rbd::cluster::window::{WINDOW, join_each};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::object_map::State;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::chain::{Ancestry, Chain, read_raw};
use crate::driver::rbd::image::state::{ImageState, Purpose, WhenFull, WriteContext};
use crate::driver::rbd::owner::snapshot_maps;
use crate::driver::rbd::restart::{Changed, Restart};
use crate::errno::Errno;
use crate::host::stats::{Count, Wait};
use crate::host::{Buffer, Pool, RangeGuard, RangeLock, Request};
use crate::invariant::OrBroken;
use crate::range::{ByteRange, as_len, as_u64};

/// The most bytes of parent data that one request has in memory, unless a single object is larger.
const MAX_BYTES: u64 = 64 << 20;
/// How often a discard that waits for a copyup checks whether the pool is full.
const SPACE_CHECK: Duration = Duration::from_secs(1);

/// How a request has found an object missing.
#[derive(Debug)]
pub(super) struct Miss {
    /// The result of [`Copyup::generation`] before the request looked for the object.
    pub(super) generation: u64,
    /// The object was missing earlier, and the request has not asked for it.
    pub(super) is_guess: bool,
    pub(super) purpose: Purpose,
    pub(super) when_full: WhenFull,
    /// All that the present ancestry shows in the object, if the request has read it already.
    pub(super) parent_data: Option<NewObject>,
}

/// The copyups of an image.
#[derive(Debug)]
pub(crate) struct Copyup {
    state: Arc<ImageState>,
    chain: Arc<Chain>,
    sender: Arc<Sender>,
    deep_copy: DeepCopy,
    /// The objects that are being copied up.
    locks: RangeLock,
    generations: Generations,
    /// Buffers for parent data. A request takes them after the bounce buffer of its write, and before those
    /// of the chain.
    buffers: Pool<Buffer>,
}

impl Copyup {
    pub(super) fn new(state: Arc<ImageState>, chain: Arc<Chain>, sender: Arc<Sender>) -> Self {
        let (locks, generations, buffers) = Default::default();
        let deep_copy = DeepCopy::new(Arc::clone(&state), Arc::clone(&chain), Arc::clone(&sender));
        Self { state, chain, sender, deep_copy, locks, generations, buffers }
    }

    pub(crate) fn deep_copy(&self) -> &DeepCopy {
        &self.deep_copy
    }

    /// Completes the deep copies of objects side by side. That comes before every change of an object of a
    /// migration's target.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(super) async fn deep_copy_all(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: impl Iterator<Item = u64>,
    ) -> Result<(), Error> {
        let due = objects.filter(|object| self.deep_copy.is_due(context, *object));
        join_each(rq, self.concurrency(), due, async |rq, object| {
            let _waiting = rq.wait_for(Wait::Copyup);
            self.deep_copy.complete(rq, context, object).await
        })
        .await
    }

    /// The number of the newest copyup.
    pub(super) fn generation(&self) -> u64 {
        self.generations.newest()
    }

    /// How many objects one request copies up side by side. librados keeps their data until they are written.
    pub(crate) fn concurrency(&self) -> usize {
        as_len(MAX_BYTES.checked_div(self.state.layout().object_size()).unwrap_or(0)).clamp(1, WINDOW)
    }

    /// Changes an object with parent data that was missing a moment ago. Without a change the object only
    /// gets that data, unless it is all zeroes.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(super) async fn change(
        &self,
        rq: &Request,
        context: &WriteContext,
        range: &ObjectRange,
        change: Option<Change<'_>>,
        miss: Miss,
    ) -> Result<(), Error> {
        let (object, pool) = (range.object, context.pool(miss.when_full));
        // The copyup counts as in flight before the sender looks at the map.
        let _in_flight = context.map.as_ref().map(|map| map.begin_one(object));
        let change_existing = async || self.change_existing(rq, context, pool, range, change).await;
        let mut generation = miss.generation;
        let _turn = loop {
            if let Some(turn) = self.take_turn(rq, context, object, generation, miss.purpose).await? {
                break turn;
            }
            generation = self.generation();
            if change_existing().await? {
                self.chain.set_exists(object, true);
                return Ok(());
            }
            self.state.record_restart(Restart::Again(Changed::Copyup));
        };
        // What the change overwrites need not be copied, unless a snapshot has to keep it.
        let replaced =
            change.filter(|_| !context.has_snapshots()).map_or(0..0, |change| change.replaced(range));
        // A guess is checked while the parent is read. The stat is awaited also if that read fails.
        let stat = miss.is_guess.then(|| self.state.data().stat(rq, object));
        let content = match miss.parent_data {
            Some(content) => Ok(content),
            None => self.read_parent(rq, &self.chain.ancestry(), object, replaced).await,
        };
        if let Some(stat) = stat {
            let exists = stat.await.and_then(Errno::check) != Err(Errno::ENOENT);
            self.chain.set_exists(object, exists);
            if exists && change_existing().await? {
                self.set_copied(object);
                return Ok(());
            }
        }
        let content = content?;
        if change.is_none() && content.is_zero() {
            return Ok(());
        }
        let creating = context.pool(miss.when_full.with_data());
        creating.check_space()?;
        // The map is updated as late as possible, and only if there is space. If this client dies before the
        // object exists, `rbd flatten` of Ceph 16 trusts the map, and loses the parent's data.
        let is_clean =
            change.is_none() && context.has_snapshots() && context.features.contains(Features::FAST_DIFF);
        if let Some(map) = context.map.as_ref().filter(|_| context.needs_pre_update(object)) {
            let is_clean = is_clean && map.states().state(object) != Some(State::Pending);
            map.pre_update_copyup(self.state.owner(), rq, object, is_clean, miss.when_full == WhenFull::Wait)
                .await?;
        }
        let is_changed = if context.has_snapshots() && !content.is_zero() {
            self.create_for_snapshots(rq, context, miss.when_full, object, content).await?;
            false
        } else {
            self.create(rq, context, creating, *range, content, change).await?
        };
        if !is_changed && change.is_some() && !change_existing().await? {
            return Err(Errno::EIO.into());
        }
        self.state.stats().add(Count::Copyups, 1);
        self.set_copied(object);
        Ok(())
    }

    /// Waits for the earlier copyups of an object. `None` if the object may have been copied up after the
    /// copyup `generation`.
    ///
    /// # Errors
    /// `ETIMEDOUT` if the earlier copyups have failed for longer than `rados_osd_op_timeout`. For a discard
    /// also `ENOSPC`, as a copyup that waits for space would wait for this discard, and the librados error.
    async fn take_turn(
        &self,
        rq: &Request,
        context: &WriteContext,
        object: u64,
        generation: u64,
        purpose: Purpose,
    ) -> Result<Option<RangeGuard<'_>>, Errno> {
        let (mut waiting, began) = (pin!(self.locks.lock(rq, one(object))), Instant::now());
        let turn = loop {
            if purpose != Purpose::Discard {
                break waiting.await?;
            }
            context.pool(WhenFull::Fail).check_space()?;
            if let Some(turn) = rq.timeout(SPACE_CHECK, waiting.as_mut()).await? {
                break turn?;
            }
            self.sender.probe_space(rq, context, object).await?;
        };
        if !context.is_absent(object) && self.generations.is_newer(object, generation) {
            return Ok(None);
        }
        match self.state.data().pool.cluster().op_timeout() {
            Some(timeout) if !timeout.is_zero() && began.elapsed() >= timeout => Err(Errno::ETIMEDOUT),
            _ => Ok(Some(turn)),
        }
    }

    /// Gives an object its parent data if it is missing, so that neither the image nor its snapshots need the
    /// parent there.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn materialize(
        &self,
        rq: &Request,
        context: &WriteContext,
        object: u64,
    ) -> Result<(), Error> {
        self.deep_copy.complete(rq, context, object).await?;
        let generation = self.generation();
        if !self.chain.has_parent_data(object)
            || !context.is_absent(object) && self.state.data().exists(rq, object).await?
        {
            return Ok(());
        }
        let miss = Miss {
            generation,
            is_guess: false,
            purpose: Purpose::Write,
            when_full: WhenFull::Wait,
            parent_data: None,
        };
        self.change(rq, context, &self.whole(object), None, miss).await
    }

    /// As [`Copyup::materialize`], for several objects side by side.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn materialize_all(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: impl Iterator<Item = u64>,
    ) -> Result<(), Error> {
        join_each(rq, self.concurrency(), objects, async |rq, object| {
            self.materialize(rq, context, object).await
        })
        .await
    }

    /// Creates a missing object with its parent data, even if that is all zeroes. For an image without an
    /// object map. `generation` is as in [`Miss`]. The caller has to look for the object again.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(super) async fn create_missing(
        &self,
        rq: &Request,
        context: &WriteContext,
        object: u64,
        generation: u64,
    ) -> Result<(), Error> {
        let Some(_turn) = self.take_turn(rq, context, object, generation, Purpose::Write).await? else {
            return Ok(());
        };
        let content = self.read_parent(rq, &self.chain.ancestry(), object, 0..0).await?;
        self.create_for_snapshots(rq, context, WhenFull::Wait, object, content).await
    }

    /// After a rollback to a snapshot whose overlap is larger than the image's: gives the missing objects the
    /// parent data that only the snapshot shows. `ancestry` is the snapshot's, and `overlap` is what its
    /// header says, in bytes.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn restore_overlap(
        &self,
        rq: &Request,
        context: &WriteContext,
        ancestry: &Ancestry,
        overlap: u64,
    ) -> Result<(), Error> {
        let (layout, now) = (self.state.layout(), self.chain.overlap());
        let shows_less =
            |object: &u64| layout.object_length(*object, overlap) > layout.object_length(*object, now);
        let restore = async |rq: &Request, object: u64| {
            let content = self.read_parent(rq, ancestry, object, 0..0).await?;
            if !content.is_zero() {
                self.pre_update(rq, context, object).await?;
                self.create(rq, context, context.pool(WhenFull::Wait), self.whole(object), content, None)
                    .await?;
            }
            Ok(())
        };
        join_each(rq, self.concurrency(), (0..self.state.object_count()).filter(shows_less), restore).await
    }

    /// The ids of the snapshots that show the parent in an object, the oldest first.
    pub(super) fn snapshots_with_parent_data(&self, object: u64) -> Vec<u64> {
        let layout = self.state.layout();
        let shows =
            |snapshot: &&Snapshot| layout.object_length(object, snapshot.parent_overlap.unwrap_or(0)) > 0;
        self.state.snapshots().iter().filter(shows).map(|snapshot| snapshot.info.id).collect()
    }

    /// Creates an object with an empty snapshot context, so that all snapshots have its content, too.
    async fn create_for_snapshots(
        &self,
        rq: &Request,
        context: &WriteContext,
        when_full: WhenFull,
        object: u64,
        content: NewObject,
    ) -> Result<(), Error> {
        if context.features.contains(Features::OBJECT_MAP) {
            let fast_diff = context.features.contains(Features::FAST_DIFF);
            let ids = self.snapshots_with_parent_data(object).into_iter();
            let snapshots: Vec<_> = ids.enumerate().map(|(index, id)| (id, index == 0)).collect();
            snapshot_maps::before_copyup(self.state.header(), rq, &snapshots, object, fast_diff).await?;
        }
        let plain = &self.state.data().pool;
        let failing = (when_full != WhenFull::Wait).then(|| plain.never_waiting(&self.state.header().space));
        self.create(rq, context, failing.as_ref().unwrap_or(plain), self.whole(object), content, None)
            .await?;
        self.set_copied(object);
        Ok(())
    }

    /// Creates an object, and makes a change in the same operation. False if the object exists.
    async fn create(
        &self,
        rq: &Request,
        context: &WriteContext,
        pool: &PoolHandle,
        range: ObjectRange,
        content: NewObject,
        change: Option<Change<'_>>,
    ) -> Result<bool, Error> {
        let mutation = Mutation { range, condition: Condition::Create(content), change };
        Ok(unless(Errno::EEXIST, self.sender.send(rq, context, pool, mutation).await?)?)
    }

    /// Changes an object. False if the object is missing. Without a change this only asks.
    async fn change_existing(
        &self,
        rq: &Request,
        context: &WriteContext,
        pool: &PoolHandle,
        range: &ObjectRange,
        change: Option<Change<'_>>,
    ) -> Result<bool, Error> {
        let Some(condition) = change.map(|change| Condition::of(change, context, true)) else {
            return Ok(self.state.data().exists(rq, range.object).await?);
        };
        let mutation = Mutation { range: *range, condition, change };
        Ok(unless(Errno::ENOENT, self.sender.send(rq, context, pool, mutation).await?)?)
    }

    async fn pre_update(&self, rq: &Request, context: &WriteContext, object: u64) -> Result<(), Error> {
        match context.map.as_ref().filter(|_| context.needs_pre_update(object)) {
            Some(map) => map.pre_update(self.state.owner(), rq, one(object)).await,
            None => Ok(()),
        }
    }

    fn set_copied(&self, object: u64) {
        self.chain.set_exists(object, true);
        self.generations.advance(object);
    }

    fn whole(&self, object: u64) -> ObjectRange {
        ObjectRange::of(object, 0, self.state.layout().object_size())
    }

    /// Reads what the parents show in an object, and leaves out the bytes `replaced`. Needs no guard.
    ///
    /// # Errors
    /// The librados error; [`Restart::ParentMoved`].
    pub(super) async fn read_parent(
        &self,
        rq: &Request,
        ancestry: &Ancestry,
        object: u64,
        replaced: Range<usize>,
    ) -> Result<NewObject, Error> {
        if ancestry.parents.is_none() {
            return Err(Restart::ParentMoved.into());
        }
        let data = self.state.data();
        if data.is_header(object) {
            return self.read_shared_header(rq, ancestry, object, replaced).await;
        }
        let length =
            as_len(data.layout().object_length(object, u64::try_from(ancestry.overlap).unwrap_or(0)));
        let ranges = data.layout().image_ranges(object, 0, as_u64(length));
        let mut buffer = self.buffers.borrow(rq, length).await?;
        let lent = buffer.lend();
        let holes = match lent.span(0, length) {
            Ok(span) => self.chain.read_parents(rq, ancestry, ranges, span, false).await,
            Err(errno) => Err(errno.into()),
        };
        lent.returned(rq).await;
        let mut holes = holes?;
        holes.sort_unstable_by_key(|hole| hole.start);
        let (content, mut extents) = (NewObject::new(replaced.clone())?, between(&holes, length));
        // Each extent costs a write, and a striped parent may have a hole in every other stripe unit. A hole
        // before the replaced bytes stays, as the parent's data may end there.
        let mut zeroed = Ok(());
        extents.dedup_by(|next, last| {
            let gap = next.start.saturating_sub(last.end);
            let is_joined = gap < BLOCK && !replaced.contains(&next.start);
            if is_joined {
                zeroed = zeroed.and(buffer.bytes_mut(last.end, gap).map(|gap| gap.fill(0)));
                last.end = next.end;
            }
            is_joined
        });
        zeroed?;
        if data.crypto.is_none() {
            let add = |content: NewObject, extent: &Range<usize>| {
                content.add(buffer.bytes(extent.start, extent.len())?, extent.start)
            };
            return Ok(extents.iter().rev().try_fold(content, add)?);
        }
        // librbd decrypts a hole within an object to garbage, so holes are written as encrypted zeroes.
        let end = extents.last().map_or(0, |extent| extent.end);
        for hole in holes.iter().filter(|hole| hole.start < end) {
            buffer.bytes_mut(hole.start, hole.len())?.fill(0);
        }
        let plain = buffer.bytes(0, end)?;
        Ok(content.add_encrypted(plain, &data.encrypted(object, 0, plain)?.or_broken()?)?)
    }

    /// Reads an object of the LUKS header as the parent stores it. The content is empty if the image has a
    /// header of its own.
    async fn read_shared_header(
        &self,
        rq: &Request,
        ancestry: &Ancestry,
        object: u64,
        replaced: Range<usize>,
    ) -> Result<NewObject, Error> {
        let (data, mut header) = (self.state.data(), Vec::new());
        let parent = ancestry.parents.as_ref().and_then(|parents| parents.get(1)?.data().crypto.as_ref());
        if data.crypto.as_ref().zip(parent).is_some_and(|(own, parent)| Arc::ptr_eq(own, parent)) {
            let layout = data.layout();
            let ranges: Vec<ByteRange> = layout
                .image_ranges(object, 0, layout.object_length(object, ancestry.overlap.unsigned_abs()))
                .collect();
            for range in ranges {
                header.extend(read_raw(rq, ancestry.walk(data), 1, range).await?);
            }
        }
        Ok(NewObject::new(replaced)?.add(&header, 0)?)
    }
}

/// The range with one object.
pub(super) fn one(object: u64) -> Range<u64> {
    object..object.saturating_add(1)
}

/// False instead of the error `expected`, and true for success.
fn unless(expected: Errno, result: Result<(), Errno>) -> Result<bool, Errno> {
    match result {
        Err(errno) if errno == expected => Ok(false),
        result => result.map(|()| true),
    }
}

/// The ranges of `0..length` that lie between sorted holes.
fn between(holes: &[Range<usize>], length: usize) -> Vec<Range<usize>> {
    let starts = [0].into_iter().chain(holes.iter().map(|hole| hole.end));
    let ends = holes.iter().map(|hole| hole.start).chain([length]);
    starts.zip(ends).map(|(start, end)| start..end).filter(|range| !range.is_empty()).collect()
}
