// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the cache holds, and which writes it admits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::dirty::{DirtyObjects, IDLE, Piece, Taken};
use super::discards::Discards;
use super::hole::KnownHole;
use super::overlay::Overlay;
use super::pause::Pauses;
use super::write_around::WriteArounds;
use crate::backend::rados::Payload;
use crate::driver::rbd::config::CacheConfig;
use crate::driver::rbd::error::{Error, is_full};
use crate::driver::rbd::format::striping::{Layout, ObjectRange};
use crate::driver::rbd::image::objects::{Change, Needs, Objects};
use crate::driver::rbd::image::state::{ImageState, SharedGuard};
use crate::driver::rbd::jobs::{Job, RETRY};
use crate::errno::Errno;
use crate::host::stats::Wait;
use crate::host::{Mutex, Request, qemu};
use crate::iov::{GuestIov, Span};
use crate::range::{ByteRange, as_len};

/// A write of this many bytes is large: it is written around the cache, or else only copied while the cluster
/// has little to do, or if a write-through would take two round trips.
pub(super) const LARGE: usize = 1 << 20;
/// The pause before the worker tries a full pool again. With a journal each attempt leaves a tag. A flush
/// tries at once.
const FULL_RETRY: Duration = Duration::from_secs(30);

/// What the cache has done with a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The write may be acknowledged.
    Accepted,
    /// Nothing. The caller drops its guard, calls [`Cache::wait_for_room`], and tries again.
    NoRoom,
    /// Nothing. The caller writes through.
    WriteThrough,
}

/// The acknowledged writes of an image that are not durable yet.
#[derive(Debug)]
pub(crate) struct Cache {
    state: Arc<ImageState>,
    objects: Arc<Objects>,
    settings: CacheConfig,
    /// The node has `cache.direct=off`, or is that of `qemu-img convert`.
    is_enabled: AtomicBool,
    /// A write may be cached although no flush has shown that the node's user flushes.
    needs_no_flush: AtomicBool,
    has_seen_flush: AtomicBool,
    /// The timer of [`Job::WriteBack`] is set.
    is_timer_set: AtomicBool,
    /// The worker's last round has failed, so only the timer of [`Job::WriteBack`] begins another one.
    is_backing_off: AtomicBool,
    /// [`Job::MakeRoom`] is queued.
    is_room_requested: AtomicBool,
    /// The user has been told what becomes of the acknowledged bytes.
    is_reported: AtomicBool,
    /// Held while a write takes room, which dirty bytes and write-arounds share.
    room: Mutex<()>,
    dirty: Arc<DirtyObjects>,
    arounds: Arc<WriteArounds>,
    discards: Arc<Discards>,
    pauses: Pauses,
    hole: KnownHole,
}

impl Cache {
    /// An empty cache that is not enabled.
    pub(crate) fn new(state: Arc<ImageState>, objects: Arc<Objects>) -> Self {
        let settings =
            if qemu::is_convert() { state.config().cache.for_convert() } else { state.config().cache };
        Self {
            state,
            objects,
            settings,
            is_enabled: AtomicBool::new(false),
            needs_no_flush: AtomicBool::new(false),
            has_seen_flush: AtomicBool::new(!settings.writethrough_until_flush),
            is_timer_set: AtomicBool::new(false),
            is_backing_off: AtomicBool::new(false),
            is_room_requested: AtomicBool::new(false),
            is_reported: AtomicBool::new(false),
            room: Mutex::new(()),
            dirty: Arc::default(),
            arounds: Arc::default(),
            discards: Arc::default(),
            pauses: Pauses::default(),
            hole: KnownHole::default(),
        }
    }

    pub(super) fn state(&self) -> &ImageState {
        &self.state
    }

    pub(super) fn objects(&self) -> &Objects {
        &self.objects
    }

    pub(super) fn dirty(&self) -> &Arc<DirtyObjects> {
        &self.dirty
    }

    /// Chooses whether writes may be acknowledged before they are durable. Nothing is dirty, and no write is
    /// in flight.
    pub(crate) fn set_enabled(&self, is_enabled: bool, needs_no_flush: bool) {
        self.needs_no_flush.store(needs_no_flush, Ordering::Relaxed);
        self.is_enabled.store(is_enabled, Ordering::Relaxed);
    }

    /// Records that the node's user flushes.
    pub(crate) fn saw_flush(&self) {
        self.has_seen_flush.store(true, Ordering::Relaxed);
        self.pauses.saw_flush(&self.dirty);
    }

    /// Whether writes may be acknowledged before they are durable.
    pub(crate) fn is_active(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
            && (self.has_seen_flush.load(Ordering::Relaxed) || self.needs_no_flush.load(Ordering::Relaxed))
            && self.settings.max_dirty > 0
    }

    /// Decides how a write within the image is acknowledged, and takes it unless it is written through. The
    /// cache is active. Does not wait.
    pub(crate) fn write(&self, guard: &SharedGuard<'_>, iov: &GuestIov<'_>, range: ByteRange) -> Admission {
        if self.write_around(guard, iov, range).is_some() {
            return Admission::Accepted;
        }
        let is_idle = || self.bytes().saturating_add(range.len()) <= self.settings.max_dirty / 4;
        // A part of a sector can't be encrypted without the rest.
        let is_worth_it = || is_idle() || self.is_copied_anyway(guard, range) || self.is_late(guard, range);
        let may_copy = (range.len() < LARGE || is_worth_it())
            && self.state.data().is_aligned(range)
            && !self.arounds.overlaps(self.state.layout().objects(range));
        if may_copy { self.copy(guard, iov, range) } else { Admission::WriteThrough }
    }

    /// Whether a write fits into the cache, and as a write-through would first wait for the object map, or
    /// for a write-back. QEMU passes on writes of up to 2 GiB.
    fn is_late(&self, guard: &SharedGuard<'_>, range: ByteRange) -> bool {
        let is_late = |object| guard.needs_pre_update(object) || self.dirty.has(object);
        range.len() <= self.settings.max_dirty
            && self.state.layout().objects(range).any(|range| is_late(range.object))
    }

    /// Takes a discard that may be acknowledged. False if the caller has to run the discard. The cache is
    /// active, and has no bytes of the range. Does not wait.
    // DIVERGES: a discard that fails after its acknowledgement is logged. With librbd the next flush fails.
    // Test: `rbd_early_discard_that_fails_is_logged_and_fails_no_flush`.
    pub(crate) fn discard(&self, range: ByteRange) -> bool {
        // A failure abandons a journal. And an OSD could execute a discard that has timed out at any time.
        let may_be_early = |guard: &SharedGuard<'_>| {
            !self.objects.object_needs(guard, 0).journal
                && self.state.data().pool.cluster().op_timeout().is_none()
        };
        let guard = self.state.try_shared().filter(may_be_early);
        guard.is_some_and(|guard| self.discards.queue(&self.state, &self.objects, &guard, range))
    }

    /// Returns when the acknowledged discards of a range have ended; without a range, all.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) async fn complete_discards(
        &self,
        rq: &Request,
        range: Option<ByteRange>,
    ) -> Result<(), Errno> {
        if !self.discards.is_empty() {
            Box::pin(self.discards.complete(rq, range)).await?;
        }
        Ok(())
    }

    /// Whether a write-through would copy the bytes, too.
    fn is_copied_anyway(&self, guard: &SharedGuard<'_>, range: ByteRange) -> bool {
        self.state
            .layout()
            .objects(range)
            .next()
            .is_some_and(|first| self.objects.needs(guard, &first).journal)
    }

    /// Submits a large write that is a single operation, and doesn't wait for it. `None` if the write doesn't
    /// qualify.
    fn write_around(&self, guard: &SharedGuard<'_>, iov: &GuestIov<'_>, range: ByteRange) -> Option<()> {
        let data = self.state.data();
        // Writes of whole objects can't be merged, so they count as large.
        if range.len() < LARGE && range.len() != as_len(data.layout().object_size()) {
            return None;
        }
        let (target, span) = self.as_one_operation(iov, range)?;
        // An OSD could execute a write that has timed out after the write-back of newer bytes.
        let may_fail = self.objects.needs(guard, &target) != Needs::NOTHING
            || data.pool.cluster().op_timeout().is_some();
        if may_fail || self.dirty.has(target.object) {
            return None;
        }
        let write = {
            let _room = self.room.lock();
            // There stays room for any write that is not large.
            let limit = self.settings.max_dirty.saturating_sub(self.dirty.bytes().max(LARGE));
            let write = self.arounds.begin(limit, &target)?;
            self.dirty.trim_pool(self.settings.max_dirty.saturating_sub(self.arounds.bytes()));
            write
        };
        // An earlier write-around of these bytes may have failed just now.
        if self.dirty.has(target.object) {
            return None;
        }
        let payload = Arc::new(Payload::new(span)?);
        let (share, kept, dirty) = (guard.share(), Arc::clone(&payload), Arc::clone(&self.dirty));
        let ended = move |result: Result<(), Errno>| {
            // No newer write of these bytes was admitted meanwhile.
            if let Some(errno) =
                result.err().filter(|_| dirty.put_failed(&target, |to| kept.copy_to(to)).is_err())
            {
                write.lose(errno);
            }
            // A request that waits for this write must be able to take the exclusive guard then.
            drop(share);
            drop(write);
        };
        self.objects
            .change_detached(guard, target, Change::Write(span), Some(payload), ended)
            .ok()?
            .then_some(())?;
        // The bytes are dirty after a failure.
        self.set_timer();
        Some(())
    }

    /// The object and the memory of a write that librados can take straight from the guest, in one operation.
    fn as_one_operation<'a>(
        &self,
        iov: &'a GuestIov<'_>,
        range: ByteRange,
    ) -> Option<(ObjectRange, Span<'a>)> {
        let data = self.state.data();
        let target = data
            .layout()
            .objects(range)
            .next()
            .filter(|first| first.is_all_of(range) && data.crypto.is_none())?;
        Some((target, iov.span(0, range.len())?))
    }

    /// Makes the bytes of a write dirty, if there is room.
    fn copy(&self, guard: &SharedGuard<'_>, iov: &GuestIov<'_>, range: ByteRange) -> Admission {
        // A quarter of the cache, in whole MiB, is reserved for write-arounds.
        let reserved = (self.settings.max_dirty / 4) >> 20 << 20;
        // Such a write takes the place of a write-around.
        let is_late = range.len() >= LARGE && self.is_late(guard, range);
        let room = self.room.lock();
        let around = self.arounds.bytes();
        let limit =
            self.settings.max_dirty.saturating_sub(if is_late { around } else { around.max(reserved) });
        let taken =
            self.dirty.take(limit, pieces(self.state.layout(), range), |from, to| iov.copy_to(from, to));
        drop(room);
        // After an error a part of the bytes may be dirty. The write-through writes that part back first.
        let Ok(taken) = taken else { return Admission::WriteThrough };
        // After a failure or in a stall nobody knows when there is room. A write-through only waits for its
        // own objects.
        let has_failed = taken == Taken::No && self.dirty.has_failed();
        if taken != Taken::Yes && !has_failed {
            self.request_room();
        }
        self.set_timer();
        self.watch_for_pause();
        match taken {
            Taken::Yes | Taken::YesAndEnough => Admission::Accepted,
            // The end of a write-around wakes no request that waits for room.
            Taken::No if has_failed || around > reserved || self.dirty.is_stalled() => {
                Admission::WriteThrough
            }
            // Such a write can go out at once, and needs no copy.
            Taken::No
                if !self.is_copied_anyway(guard, range)
                    && self.as_one_operation(iov, range).is_some()
                    && !self.overlaps(range)
                    && !is_late =>
            {
                Admission::WriteThrough
            }
            Taken::No => Admission::NoRoom,
        }
    }

    /// Waits until there may be room. The caller has no guard.
    ///
    /// # Errors
    /// Why the worker can't write anything back.
    pub(crate) async fn wait_for_room(&self, rq: &Request) -> Result<(), Errno> {
        let _waiting = rq.wait_for(Wait::FullCache);
        let room = self.dirty.wait_for_room(rq);
        self.request_room();
        Errno::check(room.await?).map(drop)
    }

    fn request_room(&self) {
        if !self.is_room_requested.swap(true, Ordering::Relaxed) {
            self.state.owner().jobs.add(Job::MakeRoom);
        }
    }

    /// The worker begins [`Job::MakeRoom`]: writes from here on request it again.
    pub(super) fn begin_making_room(&self) {
        self.is_room_requested.store(false, Ordering::Relaxed);
    }

    /// For the watchdog. While the worker makes no room, writes that find none are written through. Any
    /// thread; does not block.
    pub(crate) fn tick(&self, now: Instant) {
        self.dirty.tick(now);
    }

    fn set_timer(&self) {
        if !self.is_timer_set.load(Ordering::Relaxed) && !self.is_timer_set.swap(true, Ordering::Relaxed) {
            self.state.owner().jobs.add_after(Job::WriteBack, self.settings.max_age);
        }
    }

    fn watch_for_pause(&self) {
        if self.settings.writes_back_when_idle() {
            self.pauses.watch(&self.dirty, &self.state.owner().jobs);
        }
    }

    /// For [`Job::WriteBackIfIdle`]: whether there are dirty bytes, and the writes have paused.
    pub(crate) fn have_writes_paused(&self) -> bool {
        let has_paused = self.pauses.expire(&self.dirty);
        if !self.is_dirty() || self.is_backing_off.load(Ordering::Relaxed) {
            return false;
        }
        if !has_paused {
            self.watch_for_pause();
        }
        has_paused
    }

    /// The worker begins to write everything back. If nothing is dirty this returns false, and frees the
    /// memory of an idle cache.
    pub(crate) fn begin_round(&self) -> bool {
        self.begin_making_room();
        self.is_timer_set.store(false, Ordering::Relaxed);
        // This takes a mutex that every write takes. So a write whose bytes are not seen below finds the
        // timer unset.
        self.dirty.begin_round();
        if self.is_dirty() {
            self.dirty.record_progress();
            return true;
        }
        self.dirty.end_stall();
        self.is_backing_off.store(false, Ordering::Relaxed);
        if !self.dirty.release_if_idle(Instant::now()) {
            let jobs = &self.state.owner().jobs;
            jobs.add_after(Job::WriteBack, IDLE);
            // A write may have set the same timer just now, and its delay counts.
            if self.is_timer_set.load(Ordering::Relaxed) {
                jobs.add_after(Job::WriteBack, self.settings.max_age);
            }
        }
        false
    }

    /// The worker has ended a round. After an error the requests that have waited for room fail.
    pub(crate) fn end_round(&self, result: Result<(), Errno>) {
        self.dirty.end_stall();
        self.is_backing_off.store(result.is_err(), Ordering::Relaxed);
        if let Err(errno) = result {
            self.dirty.refuse_waiting(errno);
        }
        match result {
            _ if self.state.header().check_not_blocklisted().is_err() => {}
            Ok(()) => self.set_timer(),
            Err(errno) => {
                let pause = if is_full(errno) { FULL_RETRY } else { RETRY };
                self.is_timer_set.store(true, Ordering::Relaxed);
                self.state.owner().jobs.add_after(Job::WriteBack, pause.max(self.settings.max_age));
            }
        }
    }

    /// Whether there are dirty bytes. Write-arounds don't count.
    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty.bytes() > 0
    }

    /// How many write-arounds have become dirty bytes.
    pub(crate) fn failed_write_arounds(&self) -> usize {
        self.dirty.failed_write_arounds()
    }

    /// Whether all acknowledged changes are durable.
    pub(crate) fn is_clean(&self) -> bool {
        // In this order, as the bytes of a failed write-around become dirty.
        !self.arounds.is_unsettled() && !self.is_dirty() && self.discards.is_empty()
    }

    /// The dirty bytes and those of write-arounds in flight.
    pub(crate) fn bytes(&self) -> usize {
        self.dirty.bytes().saturating_add(self.arounds.bytes())
    }

    /// Whether a write-through of a range could overtake acknowledged bytes.
    pub(crate) fn overlaps(&self, range: ByteRange) -> bool {
        let ranges = || self.state.layout().objects(range);
        // In the order of `is_clean`.
        self.arounds.overlaps(ranges())
            || self.is_dirty() && ranges().any(|range| self.dirty.has(range.object))
    }

    /// The part of a range that lies in the first object set with acknowledged bytes that may not be durable;
    /// `None` without such bytes.
    pub(crate) fn first_cached_set(&self, range: ByteRange) -> Option<ByteRange> {
        let layout = self.state.layout();
        let objects = layout.objects_of_sets(range);
        // In the order of `is_clean`.
        let first = self.arounds.first_of(&objects).into_iter().chain(self.dirty.first_of(objects)).min()?;
        let set = layout.set_of(first);
        Some(ByteRange::between(set.offset().max(range.offset()), set.end().min(range.end())))
    }

    /// See [`KnownHole::skip`].
    pub(crate) fn skip_hole(&self, range: ByteRange) -> ByteRange {
        self.hole.skip(&self.state, &self.objects, range, |range| self.first_cached_set(range))
    }

    /// Records that a write has ended, with any result, and whether or not it was cached.
    pub(crate) fn wrote(&self, range: ByteRange) {
        self.hole.fill(range);
    }

    /// Waits for the discards of a range, and for the write-arounds to its objects; without a range, for all.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) async fn wait_for_early_changes(
        &self,
        rq: &Request,
        range: Option<ByteRange>,
    ) -> Result<(), Errno> {
        self.complete_discards(rq, range).await?;
        self.arounds.wait(rq, |object| self.touches(range, object)).await
    }

    /// Whether a range has bytes in an object. `None` stands for the whole image.
    pub(super) fn touches(&self, range: Option<ByteRange>, object: u64) -> bool {
        let before = |end: i64| self.state.layout().object_length(object, u64::try_from(end).unwrap_or(0));
        range.is_none_or(|range| before(range.end()) > before(range.offset()))
    }

    /// The cache's part of a read. The caller gets it before it asks the cluster, whose answer may lack bytes
    /// that are written back meanwhile.
    ///
    /// # Errors
    /// That of a lost write-around in the range; `ENOMEM`.
    pub(crate) async fn read(&self, rq: &Request, range: ByteRange) -> Result<Overlay, Errno> {
        if self.arounds.bytes() > 0 || !self.discards.is_empty() {
            self.wait_for_early_changes(rq, Some(range)).await?;
        }
        self.arounds.check(|| self.state.layout().objects(range))?;
        let mut overlay = Overlay::default();
        if self.is_dirty() {
            for piece in pieces(self.state.layout(), range) {
                self.dirty.read(piece, |at, bytes| overlay.push(at, bytes))?;
            }
        }
        Ok(overlay)
    }

    /// Drops the dirty bytes past the end of an image that has shrunk to `size` bytes. The caller has the
    /// exclusive guard.
    pub(crate) fn truncate(&self, size: u64) {
        let data = self.state.data();
        self.dirty.cut(as_len(data.sector_size()), |object| data.layout().object_length(object, size));
    }

    /// Fails if a write-around was lost, and tells the user once.
    ///
    /// # Errors
    /// That of the first lost write.
    pub(crate) fn check_not_lost(&self) -> Result<(), Error> {
        let Some(loss) = self.arounds.loss() else { return Ok(()) };
        let errno = self.state.header().check(loss.errno);
        if loss.is_new {
            self.state.stats().loss(&format!(
                "rbd image '{}': {} bytes of acknowledged writes are lost, as the cluster has refused them: \
                 {errno}",
                self.state.header().text(),
                loss.bytes
            ));
        }
        Err(errno.into())
    }

    /// Tells the user what becomes of the acknowledged bytes, once until [`Cache::reset_report`].
    pub(crate) fn report(&self, what: &str) {
        let bytes = self.bytes();
        if bytes > 0 && !self.is_reported.swap(true, Ordering::Relaxed) {
            let name = self.state.header().text();
            self.state
                .stats()
                .error(&format!("rbd image '{name}': {bytes} bytes of acknowledged writes {what}"));
        }
    }

    /// Allows another report, as a write-back of everything has succeeded.
    pub(crate) fn reset_report(&self) {
        self.is_reported.store(false, Ordering::Relaxed);
    }

    /// Gives up what can't be written before the image is closed. No write-back is in flight.
    pub(crate) async fn abandon(&self, rq: &Request) {
        let (name, bytes) = (self.state.header().text(), self.bytes());
        if bytes > 0 {
            self.state.stats().loss(&format!(
                "rbd image '{name}': {bytes} bytes of acknowledged writes are lost, as the image is closed \
                 and they can't be written"
            ));
        }
        // Only a lack of memory fails the wait, and the connection must outlive the operations.
        while self.wait_for_early_changes(rq, None).await.is_err() {
            std::thread::yield_now();
        }
        self.dirty.forget();
        self.arounds.forget_loss();
    }
}

/// The pieces of a request that are contiguous in an object.
fn pieces(layout: Layout, range: ByteRange) -> impl Iterator<Item = Piece> + Clone {
    layout.objects(range).flat_map(|range| {
        let mut next = range.offset;
        range.pieces().map(move |piece| {
            let offset = next;
            next = next.saturating_add(piece.length);
            Piece { object: range.object, offset, at: as_len(piece.at), length: piece.length }
        })
    })
}
