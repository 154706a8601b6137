// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Write-arounds: writes that are acknowledged as soon as librados has copied them. No I/O.
//!
//! librados resends an operation until an OSD answers. If the answer is an error, the bytes become dirty.
//! Without memory for that they are lost: from then on there are no more write-arounds, every flush fails,
//! and so does every read of the lost bytes.
//!
//! A nearly full OSD may drop an operation, and execute it when librados resends it, after later ones. So no
//! other write of the same bytes is sent while a write-around is in flight.

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::dirty::{MAX_DETACHED_BYTES, MAX_DETACHED_OPS};
use crate::driver::rbd::format::striping::ObjectRange;
use crate::errno::Errno;
use crate::host::{Completion, Mutex, Request, Signal};
use crate::range::as_len;

/// The write-arounds of an image.
#[derive(Debug, Default)]
pub(super) struct WriteArounds {
    state: Mutex<State>,
    /// How many bytes are in flight. Changed under the mutex.
    bytes: AtomicUsize,
    /// Whether bytes are lost. Changed under the mutex.
    has_loss: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    in_flight: Vec<Write>,
    /// The lost writes. The capacity suffices for all writes in flight, so a library callback never
    /// allocates.
    lost: Vec<Write>,
    /// The number of the last write.
    last: u64,
    loss: Option<Loss>,
    /// Requests that wait for the end of a write.
    waiting: Vec<Signal>,
}

/// A write of a range of an object.
#[derive(Debug, Clone, Copy)]
struct Write {
    number: u64,
    object: u64,
    start: u64,
    end: u64,
}

impl Write {
    fn new(number: u64, range: &ObjectRange) -> Self {
        let end = range.offset.saturating_add(range.length);
        Self { number, object: range.object, start: range.offset, end }
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.object == other.object && self.start.max(other.start) < self.end.min(other.end)
    }
}

/// What was acknowledged and is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Loss {
    pub(super) bytes: usize,
    /// The first error.
    pub(super) errno: Errno,
    /// This is the first call of [`WriteArounds::loss`] that returns the loss.
    pub(super) is_new: bool,
}

/// A write that is in flight until this is dropped.
#[derive(Debug)]
pub(super) struct WriteAround {
    writes: Arc<WriteArounds>,
    write: Write,
    length: usize,
}

impl WriteAround {
    /// Records that the bytes are lost.
    pub(super) fn lose(&self, errno: Errno) {
        let mut state = self.writes.state.lock();
        let loss = state.loss.get_or_insert(Loss { bytes: 0, errno, is_new: true });
        loss.bytes = loss.bytes.saturating_add(self.length);
        state.lost.push(self.write);
        self.writes.has_loss.store(true, Ordering::Release);
    }
}

impl Drop for WriteAround {
    fn drop(&mut self) {
        let mut state = self.writes.state.lock();
        state.in_flight.retain(|write| write.number != self.write.number);
        self.writes.bytes.fetch_sub(self.length, Ordering::AcqRel);
        let waiting = mem::take(&mut state.waiting);
        drop(state);
        drop(waiting);
    }
}

impl WriteArounds {
    /// How many bytes are in flight.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// Whether writes are in flight, or bytes are lost.
    pub(super) fn is_unsettled(&self) -> bool {
        let state = self.state.lock();
        !state.in_flight.is_empty() || state.loss.is_some()
    }

    /// Begins a write, unless more than `limit` bytes would be in flight, a write in flight overlaps it, or
    /// bytes are lost. The limits of detached operations apply, too.
    pub(super) fn begin(self: &Arc<Self>, limit: usize, range: &ObjectRange) -> Option<WriteAround> {
        let (mut state, length) = (self.state.lock(), as_len(range.length));
        let write = Write::new(state.last.saturating_add(1), range);
        let is_refused = state.loss.is_some()
            || self.bytes().saturating_add(length) > limit.min(MAX_DETACHED_BYTES)
            || state.in_flight.len() >= MAX_DETACHED_OPS
            || state.in_flight.iter().any(|other| other.overlaps(&write));
        let count = state.in_flight.len().saturating_add(1);
        if is_refused || state.in_flight.try_reserve(1).is_err() || state.lost.try_reserve(count).is_err() {
            return None;
        }
        state.last = write.number;
        state.in_flight.push(write);
        self.bytes.fetch_add(length, Ordering::AcqRel);
        drop(state);
        Some(WriteAround { writes: Arc::clone(self), write, length })
    }

    /// Whether a write in flight has some of these bytes.
    pub(super) fn overlaps(&self, mut ranges: impl Iterator<Item = ObjectRange>) -> bool {
        if self.bytes() == 0 {
            return false;
        }
        let state = self.state.lock();
        let is_found = ranges.any(|range| {
            let range = Write::new(0, &range);
            state.in_flight.iter().any(|write| write.overlaps(&range))
        });
        drop(state);
        is_found
    }

    /// The first of these objects that has a write in flight.
    pub(super) fn first_of(&self, objects: &Range<u64>) -> Option<u64> {
        self.state
            .lock()
            .in_flight
            .iter()
            .map(|write| write.object)
            .filter(|object| objects.contains(object))
            .min()
    }

    /// Fails if bytes of these ranges are lost.
    ///
    /// # Errors
    /// That of the first lost write.
    pub(super) fn check<R: Iterator<Item = ObjectRange>>(
        &self,
        ranges: impl FnOnce() -> R,
    ) -> Result<(), Errno> {
        if !self.has_loss.load(Ordering::Acquire) {
            return Ok(());
        }
        let state = self.state.lock();
        let is_lost = ranges().any(|range| {
            let range = Write::new(0, &range);
            state.lost.iter().any(|write| write.overlaps(&range))
        });
        let loss = state.loss.filter(|_| is_lost);
        drop(state);
        loss.map_or(Ok(()), |loss| Err(loss.errno))
    }

    /// Waits for the writes that are in flight now, of the objects that `objects` selects.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(super) async fn wait(&self, rq: &Request, objects: impl Fn(u64) -> bool) -> Result<(), Errno> {
        if self.bytes() == 0 {
            return Ok(());
        }
        let last = self.state.lock().last;
        let is_awaited = |write: &Write| write.number <= last && objects(write.object);
        while let Some(ended) = self.next_end(rq, is_awaited) {
            ended.await?;
        }
        Ok(())
    }

    /// Completes at the end of the next write; `None` if no awaited write is in flight.
    fn next_end(&self, rq: &Request, is_awaited: impl Fn(&Write) -> bool) -> Option<Completion> {
        let mut state = self.state.lock();
        state.in_flight.iter().any(is_awaited).then(|| {
            rq.submit(|token| {
                state.waiting.push(token.signal());
                Ok(())
            })
        })
    }

    /// What is lost.
    pub(super) fn loss(&self) -> Option<Loss> {
        let mut state = self.state.lock();
        let loss = state.loss;
        if let Some(loss) = &mut state.loss {
            loss.is_new = false;
        }
        loss
    }

    /// Forgets what is lost, as the image is being closed.
    pub(super) fn forget_loss(&self) {
        let mut state = self.state.lock();
        state.loss = None;
        state.lost.clear();
        self.has_loss.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::block_on;
    use std::thread;

    const EIO: Errno = Errno::EIO;

    /// The first bytes of an object.
    fn range(object: u64, length: u64) -> ObjectRange {
        ObjectRange::of(object, 0, length)
    }

    fn begin(writes: &Arc<WriteArounds>, object: u64, offset: u64, length: u64) -> WriteAround {
        writes.begin(10, &ObjectRange::of(object, offset, length)).unwrap()
    }

    #[test]
    fn write_without_room_is_not_begun() {
        let writes = Arc::new(WriteArounds::default());
        let first = writes.begin(10, &range(0, 6)).unwrap();
        assert!(writes.begin(10, &range(1, 5)).is_none());
        let second = writes.begin(10, &range(1, 4)).unwrap();
        assert_eq!(writes.bytes(), 10);
        drop((first, second));
        assert_eq!(writes.bytes(), 0);
        assert!(writes.begin(10, &range(1, 10)).is_some());
    }

    #[test]
    fn only_objects_with_a_write_in_flight_are_found() {
        let writes = Arc::new(WriteArounds::default());
        let (first, second) = (begin(&writes, 1, 0, 1), begin(&writes, 1, 1, 1));
        drop(first);
        assert!(writes.overlaps([range(1, 10)].into_iter()) && !writes.overlaps([range(0, 10)].into_iter()));
        drop(second);
        assert!(!writes.overlaps([range(1, 10)].into_iter()));
    }

    #[test]
    fn who_waits_is_told_when_the_last_of_the_writes_has_ended() {
        let writes = Arc::new(WriteArounds::default());
        let other = writes.begin(10, &range(0, 1)).unwrap();
        let awaited = [begin(&writes, 1, 0, 1), begin(&writes, 1, 1, 1)];
        let waited = block_on(async |rq| {
            let library = thread::spawn(move || awaited.into_iter().for_each(drop));
            let waited = writes.wait(rq, |object| object == 1).await;
            library.join().unwrap();
            waited
        });
        assert_eq!(waited, Ok(Ok(())));
        assert!(writes.overlaps([range(0, 10)].into_iter()) && !writes.overlaps([range(1, 10)].into_iter()));
        drop(other);
    }

    #[test]
    fn bytes_in_flight_are_not_written_again() {
        let writes = Arc::new(WriteArounds::default());
        let first = begin(&writes, 0, 2, 3);
        for (offset, overlaps) in [(0, false), (1, true), (4, true), (5, false)] {
            let range = ObjectRange::of(0, offset, 2);
            assert_eq!(writes.overlaps([range].into_iter()), overlaps);
            assert_eq!(writes.begin(10, &range).is_none(), overlaps);
        }
        drop(first);
        assert!(!writes.overlaps([range(0, 10)].into_iter()));
    }

    #[test]
    fn loss_is_new_once_and_ends_write_arounds() {
        let writes = Arc::new(WriteArounds::default());
        let (first, second) = (begin(&writes, 0, 0, 2), begin(&writes, 0, 2, 3));
        first.lose(EIO);
        second.lose(Errno::EINVAL);
        drop((first, second));
        assert_eq!(writes.loss(), Some(Loss { bytes: 5, errno: EIO, is_new: true }));
        assert_eq!(writes.loss(), Some(Loss { bytes: 5, errno: EIO, is_new: false }));
        assert!(writes.begin(10, &range(0, 1)).is_none());
        assert_eq!(writes.check(|| [range(0, 1)].into_iter()), Err(EIO));
        assert_eq!(writes.check(|| [range(1, 9)].into_iter()), Ok(()));
        writes.forget_loss();
        assert_eq!(writes.check(|| [range(0, 1)].into_iter()), Ok(()));
        assert!(writes.begin(10, &range(0, 1)).is_some());
    }

    #[test]
    fn writes_in_flight_are_limited_in_a_large_cache_too() {
        for (length, count) in [(4 << 20, 8), (4096, 256)] {
            let writes = Arc::new(WriteArounds::default());
            let begun: Vec<_> =
                (0..1000).map(|object| writes.begin(usize::MAX, &range(object, length))).collect();
            assert_eq!(begun.iter().flatten().count(), count);
        }
    }
}
