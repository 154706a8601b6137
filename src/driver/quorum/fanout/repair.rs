// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Serialises repairs with overlapping writes.
//!
//! A repair writes the data of an earlier read. If the guest writes the range in between, the repair would
//! bring back old data on one child. So a read that a write overlaps starts no repair, and a write waits for
//! a repair that it overlaps.
//!
//! A resync consists of such repairs. Without `rewrite-corrupted`, writes are tracked only during a resync,
//! and otherwise only counted.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::errno::Errno;
use crate::host::{Mutex, Request, Signal};
use crate::range::ByteRange;

/// Set in [`Repairs::untracked`] while new writes are tracked.
const TRACKING: usize = 1 << (usize::BITS - 1);

/// The requests in flight of a node.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    requests: Mutex<Requests>,
    /// The number of writes in flight that are not in `requests`, and [`TRACKING`].
    untracked: AtomicUsize,
}

/// Keeps a write registered until it is dropped.
#[derive(Debug)]
#[expect(dead_code, reason = "the fields are guards")]
pub(crate) enum Writing<'a> {
    Counted(Counted<'a>),
    Tracked(Tracked<'a>),
}

/// Counts a write that is not tracked.
#[derive(Debug)]
pub(crate) struct Counted<'a>(&'a AtomicUsize);

impl Drop for Counted<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Release);
    }
}

#[derive(Debug, Default)]
struct Requests {
    active: Vec<Active>,
    last_id: u64,
}

/// A request in flight.
#[derive(Debug)]
struct Active {
    id: u64,
    range: ByteRange,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    /// A read, and whether a write has overlapped it.
    Read {
        overlapped: bool,
    },
    Write,
    /// A repair, and the writes that wait for it.
    Repair {
        waiting: Vec<Signal>,
    },
}

impl Repairs {
    /// Tracks all writes from now on. Returns whether the untracked ones have ended; no repair may begin
    /// before.
    pub(crate) fn start_tracking(&self) -> bool {
        self.untracked.fetch_or(TRACKING, Ordering::AcqRel) & !TRACKING == 0
    }

    /// Only counts writes from now on. No repair may be in flight or begin.
    pub(crate) fn stop_tracking(&self) {
        self.untracked.fetch_and(!TRACKING, Ordering::AcqRel);
    }

    /// Waits for overlapping repairs. No overlapping repair starts until the result is dropped.
    #[inline]
    pub(crate) async fn exclude(&self, rq: &Request, range: ByteRange) -> Result<Writing<'_>, Errno> {
        match self.try_count_write() {
            Some(counted) => Ok(Writing::Counted(counted)),
            None => self.begin_write(rq, range).await.map(Writing::Tracked),
        }
    }

    /// Registers a write, unless it has to go through [`Repairs::begin_write`].
    #[inline]
    fn try_count_write(&self) -> Option<Counted<'_>> {
        let count = |word: usize| (word & TRACKING == 0).then(|| word.saturating_add(1));
        self.untracked
            .try_update(Ordering::AcqRel, Ordering::Acquire, count)
            .ok()
            .map(|_| Counted(&self.untracked))
    }

    /// Registers a read.
    pub(crate) fn begin_read(&self, range: ByteRange) -> Tracked<'_> {
        let mut requests = self.requests.lock();
        let overlapped = requests.overlapping(range).any(|active| matches!(active.kind, Kind::Write));
        self.track(&mut requests, range, Kind::Read { overlapped })
    }

    /// Waits for overlapping repairs, and registers a write.
    ///
    /// # Errors
    /// `ENOMEM`.
    async fn begin_write(&self, rq: &Request, range: ByteRange) -> Result<Tracked<'_>, Errno> {
        loop {
            let mut tracked = None;
            let repaired = rq.submit(|token| {
                let mut requests = self.requests.lock();
                let signal = token.signal();
                if let Some(waiting) = requests.overlapping(range).find_map(Active::waiting) {
                    waiting.push(signal);
                    return Ok(());
                }
                for active in requests.overlapping(range) {
                    if let Kind::Read { overlapped } = &mut active.kind {
                        *overlapped = true;
                    }
                }
                tracked = Some(self.track(&mut requests, range, Kind::Write));
                drop(requests);
                drop(signal);
                Ok(())
            });
            repaired.await?;
            if let Some(tracked) = tracked {
                return Ok(tracked);
            }
        }
    }

    fn track(&self, requests: &mut Requests, range: ByteRange, kind: Kind) -> Tracked<'_> {
        requests.last_id = requests.last_id.wrapping_add(1);
        let id = requests.last_id;
        requests.active.push(Active { id, range, kind });
        Tracked { repairs: self, id }
    }
}

impl Requests {
    fn overlapping(&mut self, range: ByteRange) -> impl Iterator<Item = &mut Active> {
        self.active
            .iter_mut()
            .filter(move |active| active.range.offset() < range.end() && range.offset() < active.range.end())
    }
}

impl Active {
    /// The writes that wait for this request, if it is a repair.
    fn waiting(&mut self) -> Option<&mut Vec<Signal>> {
        match &mut self.kind {
            Kind::Repair { waiting } => Some(waiting),
            Kind::Read { .. } | Kind::Write => None,
        }
    }
}

/// Keeps a request registered until it is dropped.
#[derive(Debug)]
pub(crate) struct Tracked<'a> {
    repairs: &'a Repairs,
    id: u64,
}

impl Tracked<'_> {
    /// Turns a read into a repair. Returns false if a write has overlapped the read, as the repair could
    /// bring old data back.
    pub(crate) fn begin_repair(&self) -> bool {
        let mut requests = self.repairs.requests.lock();
        let Some(active) = requests.active.iter_mut().find(|active| active.id == self.id) else {
            return false;
        };
        let may = matches!(active.kind, Kind::Read { overlapped: false });
        if may {
            active.kind = Kind::Repair { waiting: Vec::new() };
        }
        may
    }
}

impl Drop for Tracked<'_> {
    fn drop(&mut self) {
        let mut requests = self.repairs.requests.lock();
        let index = requests.active.iter().position(|active| active.id == self.id);
        let ended = index.map(|index| requests.active.swap_remove(index));
        drop(requests);
        // If the request was a repair, this wakes the waiting writes.
        drop(ended);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::block_on;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    fn range(offset: i64, bytes: i64) -> ByteRange {
        ByteRange::new(offset, bytes).unwrap()
    }

    #[test]
    fn start_tracking_tells_when_the_counted_writes_have_ended() {
        let repairs = Repairs::default();
        let write = repairs.try_count_write().unwrap();
        assert!(!repairs.start_tracking() && repairs.try_count_write().is_none());
        drop(write);
        assert!(repairs.start_tracking());
        repairs.stop_tracking();
        assert!(repairs.try_count_write().is_some());
    }

    #[test]
    fn begin_repair_of_a_read_alone_is_allowed() {
        let repairs = Repairs::default();
        assert!(repairs.begin_read(range(0, 512)).begin_repair());
    }

    #[test]
    fn begin_repair_after_a_write_during_the_read_is_refused() {
        let repairs = Repairs::default();
        let read = repairs.begin_read(range(0, 512));
        block_on(async |rq| drop(repairs.begin_write(rq, range(511, 10)).await.unwrap())).unwrap();
        assert!(!read.begin_repair());
    }

    #[test]
    fn begin_repair_of_a_read_that_began_during_a_write_is_refused() {
        let repairs = Repairs::default();
        block_on(async |rq| {
            let write = repairs.begin_write(rq, range(0, 512)).await.unwrap();
            let read = repairs.begin_read(range(0, 4096));
            drop(write);
            assert!(!read.begin_repair());
        })
        .unwrap();
    }

    #[test]
    fn begin_repair_beside_a_write_elsewhere_is_allowed() {
        let repairs = Repairs::default();
        block_on(async |rq| {
            let _write = repairs.begin_write(rq, range(512, 512)).await.unwrap();
            assert!(repairs.begin_read(range(0, 512)).begin_repair());
        })
        .unwrap();
    }

    #[test]
    fn begin_write_waits_for_a_repair_that_it_overlaps() {
        let repairs = Repairs::default();
        let began = AtomicBool::new(false);
        thread::scope(|scope| {
            let repair = repairs.begin_read(range(0, 4096));
            assert!(repair.begin_repair());
            let writer = scope.spawn(|| {
                block_on(async |rq| {
                    let _write = repairs.begin_write(rq, range(1024, 512)).await.unwrap();
                    began.store(true, Ordering::Release);
                })
            });
            let is_waiting = || {
                repairs.requests.lock().active.iter_mut().any(|a| a.waiting().is_some_and(|w| !w.is_empty()))
            };
            while !is_waiting() {
                thread::yield_now();
            }
            assert!(!began.load(Ordering::Acquire));
            drop(repair);
            writer.join().unwrap().unwrap();
        });
        assert!(began.load(Ordering::Acquire));
        assert!(repairs.requests.lock().active.is_empty());
    }
}
