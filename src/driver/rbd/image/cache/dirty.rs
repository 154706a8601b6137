// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The dirty bytes of the write-back cache, by object. No I/O.
//!
//! An object has bytes that wait, and may have bytes in flight; at most one operation writes an object back
//! at a time. The bytes of a failed operation wait again, as a generation below the bytes that were written
//! since. Generations are merged if there is memory, and an operation writes all of them, the oldest first.
//! So newer bytes always win, and no byte is dropped before it is durable.
//!
//! An object whose last operation has failed is written after the other objects, and never together with
//! them. So they don't wait for its timeout.
//!
//! A flush waits for its operations. *Detached* operations begin as soon as there are enough bytes, and no
//! request waits for them.

use std::cell::Cell;
use std::collections::HashMap;
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::objects::{BufferPool, Extents};
use crate::errno::Errno;
use crate::host::{Completion, Mutex, Promise, ReadShare, Request, Signal, trim_heap};
use crate::range::{as_len, as_u64};

/// An object with this many waiting bytes is written back without a flush.
const MANY: usize = 1 << 20;

/// An object with this many extents is written back before it gets more: an operation has 65,535 steps at
/// most.
const MAX_EXTENTS: usize = 16 << 10;

/// The most bytes in detached operations. librados has a copy of all of them.
pub(super) const MAX_DETACHED_BYTES: usize = 32 << 20;
/// The most detached operations.
pub(super) const MAX_DETACHED_OPS: usize = 256;

/// A cache without a write for this long is idle.
pub(super) const IDLE: Duration = Duration::from_secs(1);

/// Requests stop waiting for room when the worker has not begun to make any for this long.
const STALL: Duration = Duration::from_secs(1);

/// Generations of extents of one object, the oldest first.
pub(super) type Generations = Vec<Arc<Extents>>;

/// A part of a request that is contiguous in an object.
#[derive(Debug, Clone, Copy)]
pub(super) struct Piece {
    pub(super) object: u64,
    /// The offset in the object.
    pub(super) offset: u64,
    /// The offset in the request.
    pub(super) at: usize,
    pub(super) length: u64,
}

/// All dirty objects of an image.
#[derive(Debug, Default)]
pub(super) struct DirtyObjects {
    state: Mutex<State>,
    /// How many bytes are dirty; a byte counts once for each generation. Changed under the mutex.
    bytes: AtomicUsize,
    /// Buffers for the next writes. Together with the dirty bytes they stay within `limit`.
    pool: BufferPool,
    /// How many bytes may be dirty, as the last write has said.
    limit: AtomicUsize,
    /// How often [`DirtyObjects::put_failed`] has succeeded.
    failed_write_arounds: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    objects: HashMap<u64, Object>,
    /// The number of the last write.
    last: u64,
    /// When the worker first found nothing dirty after the last write.
    clean_since: Option<Instant>,
    /// The most bytes that were dirty since memory was last freed.
    peak: usize,
    /// Requests that wait for room, each with the value of `rounds` when it came.
    waiting: Vec<(u64, Promise)>,
    /// How often the worker has begun to write everything back.
    rounds: u64,
    /// When the worker last began to write objects back.
    making_room_since: Option<Instant>,
    /// Requests have waited for room [`STALL`] or more after that, and the worker has not ended a round
    /// since.
    is_stalled: bool,
    /// How many objects are being written.
    sent: usize,
}

#[derive(Debug, Default)]
struct Object {
    /// The bytes that wait.
    generations: Generations,
    /// The number of the oldest write among them.
    oldest: u64,
    sent: Option<Sent>,
    /// The last operation has failed.
    has_failed: bool,
}

/// Bytes that are being written.
#[derive(Debug)]
struct Sent {
    generations: Generations,
    /// The number of the oldest write among them.
    oldest: u64,
    /// The share of the guard that a detached operation holds.
    share: Option<ReadShare>,
    /// Requests that wait for the end of the operation.
    waiting: Vec<Signal>,
}

/// What there is to do for some objects.
#[derive(Debug)]
pub(super) enum Next {
    /// Nothing: their bytes are durable.
    Nothing,
    /// Wait for an operation that writes some of them, and ask again.
    Wait(Completion),
    /// Write these objects, with [`DirtyObjects::take_waiting`], and ask again.
    Write(Vec<u64>),
}

/// The bytes of an object, for the task that writes them. Unless that task marks them as durable, they wait
/// again when this is dropped.
#[derive(Debug)]
pub(super) struct Sending {
    dirty: Arc<DirtyObjects>,
    object: u64,
    generations: Generations,
    /// `None`: it was not tried.
    is_durable: Cell<Option<bool>>,
}

impl Sending {
    pub(super) fn object(&self) -> u64 {
        self.object
    }

    pub(super) fn generations(&self) -> &[Arc<Extents>] {
        &self.generations
    }

    /// Records the outcome of the operation. It takes effect when this is dropped.
    pub(super) fn set_durable(&self, is_durable: bool) {
        self.is_durable.set(Some(is_durable));
    }

    /// Whether the bytes are durable; `None` if the operation was not tried.
    pub(super) fn is_durable(&self) -> Option<bool> {
        self.is_durable.get()
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.generations.clear();
        self.dirty.end(self.object, self.is_durable.get());
    }
}

/// What [`DirtyObjects::take`] has done with a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Taken {
    /// The bytes are dirty.
    Yes,
    /// The bytes are dirty, and there is enough to begin a write-back.
    YesAndEnough,
    /// There is no room.
    No,
}

impl State {
    fn has_failed(&self) -> bool {
        self.objects.values().any(|object| object.has_failed)
    }

    /// Any detached operation in flight.
    fn detached(&mut self) -> Option<&mut Sent> {
        self.objects.values_mut().filter_map(|object| object.sent.as_mut()).find(|sent| sent.share.is_some())
    }
}

/// How many dirty bytes are enough to begin a write-back. An early start shortens the next flush, but too
/// early a start merges too little.
fn enough_of(limit: usize) -> usize {
    limit / 8
}

fn bytes_of(generations: &[Arc<Extents>]) -> usize {
    generations.iter().map(|extents| extents.bytes()).fold(0, usize::saturating_add)
}

impl Object {
    /// Whether bytes wait, and may be written now.
    fn is_ready(&self) -> bool {
        self.sent.is_none() && !self.has_failed && bytes_of(&self.generations) > 0
    }

    /// Whether bytes of the writes up to number `last` wait. Newer bytes are not written while older ones of
    /// their object are in flight.
    fn waits(&self, last: u64) -> bool {
        self.sent.is_none() && bytes_of(&self.generations) > 0 && self.oldest <= last
    }

    /// Whether enough bytes wait to write them without a flush.
    fn has_many(&self) -> bool {
        self.is_ready() && (bytes_of(&self.generations) >= MANY || self.is_full())
    }

    /// Whether there are as many extents as one operation should write.
    fn is_full(&self) -> bool {
        let sent = self.sent.iter().flat_map(|sent| &sent.generations);
        sent.chain(&self.generations).map(|extents| extents.count()).sum::<usize>() >= MAX_EXTENTS
    }

    /// Takes the bytes that wait, to be written.
    fn send(&mut self, dirty: &Arc<DirtyObjects>, number: u64, share: Option<ReadShare>) -> Sending {
        let generations = mem::take(&mut self.generations);
        let sending = Sending {
            dirty: Arc::clone(dirty),
            object: number,
            generations: generations.clone(),
            is_durable: Cell::new(None),
        };
        self.sent = Some(Sent { generations, oldest: self.oldest, share, waiting: Vec::new() });
        sending
    }

    /// The generation for new bytes.
    fn newest(&mut self) -> Result<&mut Extents, Errno> {
        if self.generations.last_mut().and_then(Arc::get_mut).is_none() {
            self.generations.try_reserve(1).map_err(|_| Errno::ENOMEM)?;
            self.generations.push(Arc::default());
        }
        self.generations.last_mut().and_then(Arc::get_mut).ok_or(Errno::ENOMEM)
    }

    /// Merges all generations into one, as far as there is memory.
    fn merge(&mut self) {
        while let [.., older, newer] = self.generations.as_mut_slice() {
            if Arc::get_mut(older).is_none_or(|older| older.put_all(newer).is_err()) {
                return;
            }
            self.generations.pop();
        }
    }
}

impl DirtyObjects {
    /// How many bytes are dirty.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// Whether an object is dirty.
    pub(super) fn has(&self, object: u64) -> bool {
        self.bytes() > 0 && self.state.lock().objects.contains_key(&object)
    }

    /// The first of these objects that is dirty.
    pub(super) fn first_of(&self, mut objects: Range<u64>) -> Option<u64> {
        let dirty = &self.state.lock().objects;
        if objects.end.saturating_sub(objects.start) <= as_u64(dirty.len()) {
            return objects.find(|object| dirty.contains_key(object));
        }
        dirty.keys().copied().filter(|object| objects.contains(object)).min()
    }

    /// Copies a write, unless more than `limit` bytes would be dirty then. An empty cache takes any write.
    /// `copy(from, to)` fills `to` with the bytes of the write from byte `from` on.
    ///
    /// # Errors
    /// `ENOMEM`, or that of `copy`; then a part of the bytes may have been taken.
    pub(super) fn take(
        &self,
        limit: usize,
        pieces: impl Iterator<Item = Piece> + Clone,
        copy: impl Fn(usize, &mut [u8]) -> Result<(), Errno>,
    ) -> Result<Taken, Errno> {
        let mut state = self.state.lock();
        let before = self.bytes();
        let length = pieces.clone().map(|piece| as_len(piece.length)).fold(0, usize::saturating_add);
        if before > 0 && before.saturating_add(length) > limit {
            return Ok(Taken::No);
        }
        self.limit.store(limit, Ordering::Relaxed);
        state.last = state.last.saturating_add(1);
        state.clean_since = None;
        let number = state.last;
        let mut is_enough = false;
        for piece in pieces {
            state.objects.try_reserve(1).map_err(|_| Errno::ENOMEM)?;
            let object = state.objects.entry(piece.object).or_default();
            if object.is_full() {
                return Ok(Taken::No);
            }
            if object.generations.is_empty() {
                object.oldest = number;
            }
            let extents = object.newest()?;
            let had = extents.bytes();
            extents.put_with(&self.pool, piece.offset, as_len(piece.length), |to| copy(piece.at, to))?;
            let has = extents.bytes();
            self.bytes.fetch_add(has.saturating_sub(had), Ordering::AcqRel);
            is_enough |= object.has_many();
        }
        state.peak = state.peak.max(self.bytes());
        let enough = enough_of(limit);
        is_enough |= before < enough && self.bytes() >= enough;
        drop(state);
        self.trim_pool(limit);
        Ok(if is_enough { Taken::YesAndEnough } else { Taken::Yes })
    }

    /// Takes the bytes of a write-around that has failed, whatever the limit is. `copy` is that of
    /// [`Extents::put`].
    ///
    /// # Errors
    /// `ENOMEM`, or that of `copy`.
    pub(super) fn put_failed(
        &self,
        range: &ObjectRange,
        copy: impl FnOnce(&mut [u8]) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let mut state = self.state.lock();
        state.objects.try_reserve(1).map_err(|_| Errno::ENOMEM)?;
        let object = state.objects.entry(range.object).or_default();
        // The write is older than any flush that may be running.
        (object.oldest, object.has_failed) = (0, true);
        let extents = object.newest()?;
        let had = extents.bytes();
        extents.put(range.offset, as_len(range.length), copy)?;
        self.bytes.fetch_add(extents.bytes().saturating_sub(had), Ordering::AcqRel);
        self.failed_write_arounds.fetch_add(1, Ordering::AcqRel);
        drop(state);
        Ok(())
    }

    /// How many write-arounds have become dirty bytes.
    pub(super) fn failed_write_arounds(&self) -> usize {
        self.failed_write_arounds.load(Ordering::Acquire)
    }

    /// Frees unused buffers until they and the dirty bytes together are within `limit` bytes.
    pub(super) fn trim_pool(&self, limit: usize) {
        self.pool.trim(limit.saturating_sub(self.bytes()));
    }

    /// Whether the last operation of any object has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.state.lock().has_failed()
    }

    /// Whether bytes wait for an operation that writes older bytes of their object.
    pub(super) fn has_blocked(&self) -> bool {
        let is_blocked = |object: &Object| object.sent.is_some() && !object.generations.is_empty();
        self.bytes() > 0 && self.state.lock().objects.values().any(is_blocked)
    }

    /// Whether the worker is known to make no room; see [`DirtyObjects::tick`].
    pub(super) fn is_stalled(&self) -> bool {
        self.state.lock().is_stalled
    }

    /// The worker begins to write objects back.
    pub(super) fn record_progress(&self) {
        self.state.lock().making_room_since = Some(Instant::now());
    }

    /// The worker has tried every dirty object.
    pub(super) fn end_stall(&self) {
        self.state.lock().is_stalled = false;
    }

    /// Begins a stall and wakes the requests that wait for room, unless the worker began to write objects
    /// back less than [`STALL`] before `now`. The worker may be waiting for a pool, an OSD or another client
    /// that these requests don't need.
    pub(super) fn tick(&self, now: Instant) {
        let mut state = self.state.lock();
        let is_late =
            state.making_room_since.is_none_or(|since| now.saturating_duration_since(since) >= STALL);
        if !is_late || state.waiting.is_empty() {
            return;
        }
        state.is_stalled = true;
        let for_room = mem::take(&mut state.waiting);
        drop(state);
        for_room.into_iter().for_each(|(_, request)| request.complete(0));
    }

    /// Completes with 0 when there may be more room, an object has failed or a stall begins, and with
    /// `-errno` if nothing can be written.
    pub(super) fn wait_for_room(&self, rq: &Request) -> Completion {
        rq.submit(|token| {
            let mut state = self.state.lock();
            if self.bytes() > 0 && !state.has_failed() {
                let rounds = state.rounds;
                state.waiting.push((rounds, token.promise()));
                return Ok(());
            }
            drop(state);
            token.promise().complete(0);
            Ok(())
        })
    }

    /// The worker begins to write everything back.
    pub(super) fn begin_round(&self) {
        let mut state = self.state.lock();
        state.rounds = state.rounds.saturating_add(1);
    }

    /// Fails the requests that have waited for room since before the last round. Later ones have requested
    /// another round.
    pub(super) fn refuse_waiting(&self, errno: Errno) {
        let mut state = self.state.lock();
        let rounds = state.rounds;
        let all = mem::take(&mut state.waiting).into_iter();
        let (refused, others): (Vec<_>, Vec<_>) = all.partition(|(before, _)| *before < rounds);
        state.waiting = others;
        drop(state);
        refused.into_iter().for_each(|(_, request)| request.complete(errno.to_ret().into()));
    }

    /// The number of the last write so far.
    pub(super) fn last(&self) -> u64 {
        self.state.lock().last
    }

    /// The objects that are dirty now, in ascending order; behind them those whose last operation has failed,
    /// in the same order.
    pub(super) fn objects(&self) -> Vec<u64> {
        let state = self.state.lock();
        let (mut objects, mut failed) = (Vec::with_capacity(state.objects.len()), Vec::new());
        for (number, object) in &state.objects {
            if object.has_failed { &mut failed } else { &mut objects }.push(*number);
        }
        drop(state);
        objects.sort_unstable();
        failed.sort_unstable();
        objects.append(&mut failed);
        objects
    }

    /// What to do until the writes of `objects` up to number `last` are durable. The objects to write are in
    /// ascending order, and have either all failed before, or none. A request is only told to wait when it
    /// has nothing to write, or two requests could wait for each other.
    pub(super) fn next(&self, rq: &Request, objects: &[u64], last: u64) -> Next {
        let mut state = self.state.lock();
        // An object may have failed since the caller has put them in order.
        for has_failed in [false, true] {
            let is_next = |object: &Object| object.waits(last) && object.has_failed == has_failed;
            let mut waiting: Vec<u64> = objects
                .iter()
                .copied()
                .filter(|number| state.objects.get(number).is_some_and(is_next))
                .collect();
            if !waiting.is_empty() {
                waiting.sort_unstable();
                return Next::Write(waiting);
            }
        }
        let is_sent = |number: &&u64| {
            let sent = state.objects.get(number).and_then(|object| object.sent.as_ref());
            sent.is_some_and(|sent| sent.oldest <= last)
        };
        let number = objects.iter().find(is_sent);
        let object = number.and_then(|number| state.objects.get_mut(number));
        let Some(sent) = object.and_then(|object| object.sent.as_mut()) else { return Next::Nothing };
        Next::Wait(rq.submit(|token| {
            sent.waiting.push(token.signal());
            Ok(())
        }))
    }

    /// Takes the bytes of `objects` to write them, in that order. Skips an object that another request has
    /// taken meanwhile.
    pub(super) fn take_waiting(self: &Arc<Self>, objects: &[u64], last: u64) -> Vec<Sending> {
        let mut state = self.state.lock();
        let take = |number: &u64| {
            let object = state.objects.get_mut(number).filter(|object| object.waits(last))?;
            Some(object.send(self, *number, None))
        };
        let sending: Vec<Sending> = objects.iter().filter_map(take).collect();
        state.sent = state.sent.saturating_add(sending.len());
        drop(state);
        sending
    }

    /// The objects that should be written now: those with many bytes, and all if there are enough bytes in
    /// all.
    pub(super) fn due(&self) -> Vec<u64> {
        let is_enough = self.bytes() >= enough_of(self.limit.load(Ordering::Relaxed));
        let is_due = |object: &Object| object.has_many() || is_enough && object.is_ready();
        self.state
            .lock()
            .objects
            .iter()
            .filter(|(_, object)| is_due(object))
            .map(|(number, _)| *number)
            .collect()
    }

    /// Those of `objects` that may be written now, up to [`MAX_DETACHED_BYTES`]. Leaves out an object that is
    /// in flight or has failed.
    pub(super) fn ready(&self, objects: &[u64]) -> Vec<u64> {
        let (state, mut ready, mut bytes) = (self.state.lock(), Vec::new(), 0_usize);
        for number in objects {
            let Some(object) = state.objects.get(number).filter(|object| object.is_ready()) else { continue };
            bytes = bytes.saturating_add(bytes_of(&object.generations));
            if bytes > MAX_DETACHED_BYTES {
                break;
            }
            ready.push(*number);
        }
        ready
    }

    /// Takes the dirty bytes of `objects` for detached operations; the result is sorted by object. Skips an
    /// object that is in flight, has failed, or has only writes newer than write number `last`. Stops at
    /// [`MAX_DETACHED_BYTES`] or [`MAX_DETACHED_OPS`]. `share` gives a share of the caller's guard for each
    /// object.
    pub(super) fn take_detached(
        self: &Arc<Self>,
        objects: &[u64],
        last: u64,
        share: impl Fn() -> ReadShare,
    ) -> Vec<Sending> {
        let mut state = self.state.lock();
        let detached = state.objects.values().filter_map(|object| object.sent.as_ref());
        let detached = detached.filter(|sent| sent.share.is_some()).map(|sent| bytes_of(&sent.generations));
        let (mut count, mut bytes) = detached.fold((0_usize, 0_usize), |(count, bytes), more| {
            (count.saturating_add(1), bytes.saturating_add(more))
        });
        let mut sending = Vec::new();
        for number in objects {
            if bytes >= MAX_DETACHED_BYTES || count >= MAX_DETACHED_OPS {
                break;
            }
            let Some(object) = state.objects.get_mut(number) else { continue };
            if object.is_ready() && object.oldest <= last {
                count = count.saturating_add(1);
                bytes = bytes.saturating_add(bytes_of(&object.generations));
                sending.push(object.send(self, *number, Some(share())));
            }
        }
        state.sent = state.sent.saturating_add(sending.len());
        drop(state);
        sending.sort_unstable_by_key(Sending::object);
        sending
    }

    /// Whether a detached operation is in flight.
    pub(super) fn has_detached(&self) -> bool {
        self.state.lock().detached().is_some()
    }

    /// Waits until no detached operation is in flight. No new one may begin meanwhile.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(super) async fn wait_for_detached(&self, rq: &Request) -> Result<(), Errno> {
        let next_end = || {
            let mut state = self.state.lock();
            let sent = state.detached()?;
            Some(rq.submit(|token| {
                sent.waiting.push(token.signal());
                Ok(())
            }))
        };
        while let Some(ended) = next_end() {
            ended.await?;
        }
        Ok(())
    }

    /// Ends the operation on an object. `is_durable` is `None` if the operation was not tried.
    fn end(&self, number: u64, is_durable: Option<bool>) {
        let mut state = self.state.lock();
        let Some(object) = state.objects.get_mut(&number) else { return };
        let Some(Sent { mut generations, oldest, share, waiting }) = object.sent.take() else { return };
        object.has_failed = is_durable.map_or(object.has_failed, |is_durable| !is_durable);
        let before = bytes_of(&generations).saturating_add(bytes_of(&object.generations));
        if is_durable != Some(true) {
            generations.append(&mut object.generations);
            object.generations = mem::take(&mut generations);
            object.oldest = oldest;
            object.merge();
        }
        let (left, has_failed) = (bytes_of(&object.generations), object.has_failed);
        self.bytes.fetch_add(left, Ordering::AcqRel);
        self.bytes.fetch_sub(before, Ordering::AcqRel);
        if object.generations.is_empty() {
            state.objects.remove(&number);
        }
        state.sent = state.sent.saturating_sub(1);
        let limit = self.limit.load(Ordering::Relaxed);
        // All waiting requests try again, so there should be room for several. With few operations in flight
        // they are woken anyway, to request more write-back: one of those operations may never end.
        let has_room = self.bytes() <= limit.saturating_sub(limit / 8);
        let is_answered = has_failed || has_room || state.sent <= MAX_DETACHED_OPS / 2;
        let for_room = if is_answered { mem::take(&mut state.waiting) } else { Vec::new() };
        // A task that sees the end of the operation must be able to take the exclusive guard.
        drop(share);
        drop(state);
        drop(waiting);
        let buffers = generations.into_iter().filter_map(Arc::into_inner).flat_map(Extents::into_buffers);
        self.pool.keep(buffers, self.limit.load(Ordering::Relaxed).saturating_sub(self.bytes()));
        for_room.into_iter().for_each(|(_, request)| request.complete(0));
    }

    /// Drops what lies past the end of an image that has shrunk. `length` gives the new maximum length of an
    /// object, and `sector` is the size of an encrypted sector. No operation is in flight.
    pub(super) fn cut(&self, sector: usize, length: impl Fn(u64) -> u64) {
        let mut state = self.state.lock();
        state.objects.retain(|number, object| {
            let before = bytes_of(&object.generations);
            for extents in object.generations.iter_mut().map(Arc::make_mut) {
                extents.cut(length(*number), sector);
            }
            let left = bytes_of(&object.generations);
            self.bytes.fetch_sub(before.saturating_sub(left), Ordering::AcqRel);
            left > 0 || object.sent.is_some()
        });
        let for_room = mem::take(&mut state.waiting);
        drop(state);
        for_room.into_iter().for_each(|(_, request)| request.complete(0));
    }

    /// Frees memory if there was no write since a call [`IDLE`] or more before `now`; else false. Nothing is
    /// dirty.
    pub(super) fn release_if_idle(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        if now.saturating_duration_since(*state.clean_since.get_or_insert(now)) < IDLE {
            return false;
        }
        let peak = mem::take(&mut state.peak);
        drop(state);
        self.pool.trim(0);
        if peak >= MANY {
            trim_heap();
        }
        true
    }

    /// Drops all dirty bytes.
    pub(super) fn forget(&self) {
        let objects = {
            let mut state = self.state.lock();
            self.bytes.store(0, Ordering::Release);
            state.sent = 0;
            mem::take(&mut state.objects)
        };
        drop(objects);
    }

    /// Calls `found` with each dirty extent in a piece of a request, and with its offset in the request. The
    /// newest extents come last.
    ///
    /// # Errors
    /// Those of `found`.
    pub(super) fn read(
        &self,
        piece: Piece,
        mut found: impl FnMut(usize, &[u8]) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let state = self.state.lock();
        let Some(object) = state.objects.get(&piece.object) else { return Ok(()) };
        let generations = object.sent.iter().flat_map(|sent| &sent.generations).chain(&object.generations);
        for (start, bytes) in generations.flat_map(|extents| extents.read(piece.offset, piece.length)) {
            found(piece.at.saturating_add(as_len(start.saturating_sub(piece.offset))), bytes)?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use super::*;
    use crate::host::{RwLock, block_on};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::thread;

    const SIZE: usize = 64;
    type Bytes = [u8; SIZE];

    fn fill(byte: u8) -> impl Fn(usize, &mut [u8]) -> Result<(), Errno> {
        move |_, to| {
            to.fill(byte);
            Ok(())
        }
    }

    fn write(dirty: &DirtyObjects, limit: usize, offset: usize, length: usize, byte: u8) -> Taken {
        let (offset, length) = (offset.try_into().unwrap(), length.try_into().unwrap());
        let piece = Piece { object: 0, offset, at: 0, length };
        dirty.take(limit, [piece].into_iter(), fill(byte)).unwrap()
    }

    fn begin(dirty: &Arc<DirtyObjects>, last: u64) -> Option<Sending> {
        dirty.take_waiting(&[0], last).pop()
    }

    #[test]
    fn objects_that_are_ready_have_not_failed_and_have_a_limit() {
        let dirty = Arc::<DirtyObjects>::default();
        for object in 0..4 {
            let piece =
                Piece { object, offset: 0, at: 0, length: (MAX_DETACHED_BYTES / 2).try_into().unwrap() };
            dirty.take(usize::MAX, [piece].into_iter(), fill(0)).unwrap();
        }
        begin(&dirty, u64::MAX).unwrap().set_durable(false);
        assert_eq!(dirty.ready(&[0, 1, 2, 3]), [1, 2]);
    }

    fn put(target: &mut Bytes, at: usize, bytes: &[u8]) {
        target[at..at + bytes.len()].copy_from_slice(bytes);
    }

    #[derive(Debug, Clone)]
    enum Step {
        Write(usize, usize),
        Begin,
        /// Whether the operation is done, and whether the cluster says so.
        End(bool, bool),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0..SIZE - 16, 1..16_usize).prop_map(|(offset, length)| Step::Write(offset, length)),
            Just(Step::Begin),
            (any::<bool>(), any::<bool>()).prop_map(|(done, told)| Step::End(done || told, told)),
        ]
    }

    proptest! {
           #[test]
           fn what_was_written_last_is_read_and_becomes_durable(steps in vec(step(), 1..60)) {
               let dirty = Arc::<DirtyObjects>::default();
               let (mut cluster, mut expected): (Bytes, Bytes) = ([0; SIZE], [0; SIZE]);
               let mut sending: Option<Sending> = None;
               let all =
                   steps.into_iter().chain([Step::End(true, false), Step::Begin, Step::End(true, true)]);
               for (number, step) in all.enumerate() {
                   match step {
                       Step::Write(offset, length) => {
                           let byte = u8::try_from(number + 1).unwrap();
                           prop_assert_ne!(write(&dirty, usize::MAX, offset, length, byte), Taken::No);
                           expected[offset..offset + length].fill(byte);
                       }
                       Step::Begin if sending.is_none() => sending = begin(&dirty, u64::MAX),
                       Step::Begin => {}
                       Step::End(is_done, is_answered) => {
                           let Some(sending) = sending.take() else { continue };
                           let all = sending.generations().iter().flat_map(|extents| extents.iter());
                           for (offset, bytes) in all.filter(|_| is_done) {
                               put(&mut cluster, offset.try_into().unwrap(), bytes);
                           }
                           if is_answered {
                               sending.set_durable(true);
                           }
                       }
                   }
                   let mut read = cluster;
                   let all = Piece { object: 0, offset: 0, at: 0, length: SIZE.try_into().unwrap() };
                   dirty.read(all, |at, bytes| {
    put(&mut read, at, bytes);
    Ok(())
    }).unwrap();
                   prop_assert_eq!(read, expected);
               }
               prop_assert_eq!(cluster, expected);
               prop_assert_eq!((dirty.bytes(), dirty.objects()), (0, vec![]));
           }
       }

    #[test]
    fn write_without_room_is_not_taken_unless_it_is_alone() {
        let dirty = Arc::<DirtyObjects>::default();
        assert_ne!(write(&dirty, 10, 0, 20, 1), Taken::No);
        assert_eq!(write(&dirty, 10, 30, 1, 1), Taken::No);
        begin(&dirty, u64::MAX).unwrap().set_durable(true);
        assert_ne!(write(&dirty, 10, 30, 1, 1), Taken::No);
    }

    #[test]
    fn request_with_something_to_write_is_not_told_to_wait() {
        let dirty = Arc::<DirtyObjects>::default();
        write(&dirty, 100, 0, 1, 1);
        let other = begin(&dirty, u64::MAX).unwrap();
        let piece = Piece { object: 1, offset: 0, at: 0, length: 1 };
        dirty.take(100, [piece].into_iter(), fill(1)).unwrap();
        block_on(async |rq| {
            assert_eq!(objects_of(dirty.next(rq, &[0, 1], u64::MAX)), [1]);
            let own = dirty.take_waiting(&[0, 1], u64::MAX);
            assert_eq!(own.iter().map(Sending::object).collect::<Vec<_>>(), [1]);
            own.iter().for_each(|one| one.set_durable(true));
            drop(own);
            let Next::Wait(ended) = dirty.next(rq, &[0, 1], u64::MAX) else { panic!("nothing to wait for") };
            other.set_durable(true);
            drop(other);
            ended.await.unwrap();
            assert!(matches!(dirty.next(rq, &[0, 1], u64::MAX), Next::Nothing));
        })
        .unwrap();
    }

    fn objects_of(next: Next) -> Vec<u64> {
        let Next::Write(objects) = next else { panic!("nothing to write") };
        objects
    }

    #[test]
    fn objects_that_have_failed_are_written_last_and_apart_from_the_others() {
        let dirty = Arc::<DirtyObjects>::default();
        let pieces = (0..5).map(|object| Piece { object, offset: 0, at: 0, length: 1 });
        dirty.take(100, pieces, fill(1)).unwrap();
        block_on(async |rq| {
            dirty.take_waiting(&[1, 3], u64::MAX).iter().for_each(|one| one.set_durable(false));
            // Nobody has tried this one.
            drop(dirty.take_waiting(&[2], u64::MAX));
            let objects = dirty.objects();
            assert_eq!(objects, [0, 2, 4, 1, 3]);
            assert_eq!(objects_of(dirty.next(rq, &objects, u64::MAX)), [0, 2, 4]);
            let _others = dirty.take_waiting(&[0, 2, 4], u64::MAX);
            assert_eq!(objects_of(dirty.next(rq, &objects, u64::MAX)), [1, 3]);
        })
        .unwrap();
    }

    #[test]
    fn request_that_begins_to_wait_during_a_round_is_not_refused_after_it() {
        let dirty = Arc::<DirtyObjects>::default();
        write(&dirty, 1, 0, 1, 1);
        let told = block_on(async |rq| {
            let early = dirty.wait_for_room(rq);
            dirty.begin_round();
            let late = dirty.wait_for_room(rq);
            dirty.refuse_waiting(Errno::EBUSY);
            begin(&dirty, u64::MAX).unwrap().set_durable(true);
            (early.await, late.await)
        });
        assert_eq!(told, Ok((Ok(Errno::EBUSY.to_ret().into()), Ok(0))));
    }

    #[test]
    fn bytes_that_fail_again_and_again_take_no_more_room() {
        let dirty = Arc::<DirtyObjects>::default();
        for byte in 0..10 {
            write(&dirty, 100, 0, 20, byte);
            let sending = begin(&dirty, u64::MAX).unwrap();
            assert_eq!(sending.generations().len(), 1);
            write(&dirty, 100, 10, 20, byte);
            drop(sending);
            assert_eq!(dirty.bytes(), 30);
        }
    }

    #[test]
    fn newer_writes_need_not_be_durable() {
        let dirty = Arc::<DirtyObjects>::default();
        write(&dirty, 100, 0, 1, 1);
        let last = dirty.last();
        begin(&dirty, last).unwrap().set_durable(true);
        write(&dirty, 100, 0, 1, 2);
        assert!(begin(&dirty, last).is_none() && dirty.has(0));
    }

    #[test]
    fn only_objects_with_many_bytes_that_have_not_failed_are_written_detached() {
        let dirty = Arc::<DirtyObjects>::default();
        let lengths = [MANY, 1, MANY, MANY];
        for (object, length) in (0..).zip(lengths) {
            let piece = Piece { object, offset: 0, at: 0, length: length.try_into().unwrap() };
            dirty.take(usize::MAX, [piece].into_iter(), fill(0)).unwrap();
        }
        let context = RwLock::new(());
        let take = || {
            let wanted: Vec<_> = dirty.due().into_iter().filter(|object| *object != 3).collect();
            dirty.take_detached(&wanted, u64::MAX, || context.try_read().unwrap().share())
        };
        let first = take();
        assert_eq!(first.iter().map(Sending::object).collect::<Vec<_>>(), [0, 2]);
        assert!(take().is_empty() && dirty.has_detached() && context.try_write().is_none());
        first[0].set_durable(false);
        drop(first);
        assert!(!dirty.has_detached() && context.try_write().is_some());
        assert_eq!(take().iter().map(Sending::object).collect::<Vec<_>>(), [2]);
    }

    #[test]
    fn object_with_too_many_extents_for_one_operation_takes_no_more_before_it_is_written() {
        let dirty = Arc::<DirtyObjects>::default();
        for number in 0..MAX_EXTENTS {
            assert_ne!(write(&dirty, usize::MAX, 2 * number, 1, 1), Taken::No);
        }
        assert_eq!(write(&dirty, usize::MAX, 0, 1, 1), Taken::No);
        let context = RwLock::new(());
        let sending = dirty.take_detached(&dirty.due(), u64::MAX, || context.try_read().unwrap().share());
        assert_eq!((sending.len(), write(&dirty, usize::MAX, 0, 1, 1)), (1, Taken::No));
        sending[0].set_durable(true);
        drop(sending);
        assert_ne!(write(&dirty, usize::MAX, 0, 1, 1), Taken::No);
    }

    #[test]
    fn who_waits_for_bytes_that_are_written_detached_can_take_the_context_then() {
        let dirty = Arc::<DirtyObjects>::default();
        let context = RwLock::new(());
        write(&dirty, usize::MAX, 0, MANY, 1);
        let sending = dirty
            .take_detached(&dirty.due(), u64::MAX, || context.try_read().unwrap().share())
            .pop()
            .unwrap();
        let waited = block_on(async |rq| {
            let Next::Wait(ended) = dirty.next(rq, &[0], u64::MAX) else { panic!("nothing to wait for") };
            let library = thread::spawn(move || {
                sending.set_durable(true);
                drop(sending);
            });
            let waited =
                (ended.await.is_ok(), context.try_write().is_some(), dirty.wait_for_detached(rq).await);
            library.join().unwrap();
            waited
        });
        assert_eq!((waited, dirty.bytes()), (Ok((true, true, Ok(()))), 0));
    }

    #[test]
    fn object_that_fails_during_a_flush_is_written_after_those_behind_it() {
        let dirty = Arc::<DirtyObjects>::default();
        let pieces = (0..3).map(|object| Piece { object, offset: 0, at: 0, length: 1 });
        dirty.take(100, pieces, fill(1)).unwrap();
        let objects = dirty.objects();
        begin(&dirty, u64::MAX).unwrap().set_durable(false);
        assert_eq!(block_on(async |rq| objects_of(dirty.next(rq, &objects, u64::MAX))), Ok(vec![1, 2]));
    }

    #[test]
    fn memory_is_not_given_back_between_writes_that_follow_one_another() {
        let (dirty, now) = (Arc::<DirtyObjects>::default(), Instant::now());
        assert!(!dirty.release_if_idle(now) && !dirty.release_if_idle(now + IDLE / 2));
        write(&dirty, 100, 0, 1, 1);
        begin(&dirty, u64::MAX).unwrap().set_durable(true);
        assert!(!dirty.release_if_idle(now + IDLE));
        assert!(dirty.release_if_idle(now + 2 * IDLE));
    }
}
