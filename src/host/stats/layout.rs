// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The bytes that a node shares with `qemu-block-rs top`: 64-bit words in the host's byte order. Times are
//! `CLOCK_MONOTONIC` in nanoseconds.
//!
//! `scripts/build/stats-layout.py` generates the layout for the command and for the C tests from this file.
//! The command reads only this [`VERSION`], and VMs run for months. So a new version hides their disks until
//! they are restarted or migrated.

use std::fmt::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::range::as_len;

/// The first eight bytes.
pub(super) const MAGIC: u64 = u64::from_ne_bytes(*b"QBRSTATS");
pub(super) const VERSION: u64 = 2;
/// In bytes.
pub(super) const SIZE: usize = 106_888;

/// How many kinds of requests, of waits and of counts there are.
pub(super) const KINDS: usize = 5;
pub(super) const WAITS: usize = 6;
const COUNTS: usize = 8;
/// Bucket `n` of a histogram counts latencies below `32 << n` microseconds; the last one counts all others.
pub(super) const BUCKETS: usize = 22;
/// How many children of a quorum are shown.
pub const CHILDREN: usize = 16;
/// How many slow operations are shown, and how many fast ones.
pub const SLOW_OPERATIONS: usize = 32;
pub(super) const SLOTS: usize = 256;
pub(super) const SNAPSHOTS: usize = 12;
pub(super) const EVENTS: usize = 256;
/// A *tick* is the time shifted right by so many bits.
pub(super) const TICK_BITS: u32 = 30;
/// The most bytes of a [`Text`].
const MAX_TEXT: usize = 256;

/// A number. No word orders other memory: the reader is another process, and takes any value.
#[derive(Debug)]
#[repr(transparent)]
pub(super) struct Word(pub(super) AtomicU64);

impl Word {
    #[inline]
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Returns the value before.
    #[inline]
    pub(super) fn add(&self, value: u64) -> u64 {
        self.0.fetch_add(value, Ordering::Relaxed)
    }

    /// Sets the word to `new` if it is `old`, and returns whether it was.
    #[inline]
    pub(super) fn replace(&self, old: u64, new: u64) -> bool {
        self.0.compare_exchange(old, new, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

/// UTF-8 in `N` words, cut off or padded with NULs.
#[derive(Debug)]
#[repr(transparent)]
pub(super) struct Text<const N: usize>([Word; N]);

/// Formatted text on the stack.
pub(super) struct Line {
    bytes: [u8; MAX_TEXT],
    length: usize,
}

impl Line {
    pub(super) fn new(text: impl fmt::Display) -> Self {
        let mut line = Self { bytes: [0; MAX_TEXT], length: 0 };
        write!(line, "{text}").unwrap_or_default();
        line
    }

    fn words(&self) -> impl Iterator<Item = u64> + '_ {
        self.bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes)
    }
}

impl Write for Line {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let free = self.bytes.iter_mut().skip(self.length);
        free.zip(text.bytes()).for_each(|(place, byte)| *place = byte);
        self.length = self.length.saturating_add(text.len());
        Ok(())
    }
}

impl<const N: usize> Text<N> {
    pub(super) fn set(&self, line: &Line) {
        self.0.iter().zip(line.words()).for_each(|(word, value)| word.set(value));
    }

    pub(super) fn is(&self, line: &Line) -> bool {
        self.0.iter().zip(line.words()).all(|(word, value)| word.get() == value)
    }

    pub(super) fn get(&self) -> String {
        let bytes = self.0.iter().flat_map(|word| word.get().to_ne_bytes());
        String::from_utf8_lossy(&bytes.take_while(|byte| *byte != 0).collect::<Vec<_>>()).into_owned()
    }
}

/// All that a node shares. Zeroes are a valid value.
#[derive(Debug)]
#[repr(C)]
pub(super) struct Layout {
    /// Set last, so a reader ignores a node that is being set up.
    pub(super) magic: Word,
    pub(super) version: Word,
    pub(super) opened: Word,
    pub(super) driver: Text<2>,
    pub(super) node: Text<4>,
    /// The image in its driver's spelling.
    pub(super) image: Text<32>,
    pub(super) state: Text<8>,
    /// This and the next three are [`Gauge`](super::Gauge)s.
    pub(super) dirty_bytes: Word,
    pub(super) checkpoint: Word,
    pub(super) degraded: Word,
    pub(super) closed: Word,
    /// How many requests of each kind have begun.
    pub(super) begun: [Word; KINDS],
    /// Requests in flight: the time of the beginning times 8, plus the current [`Wait`](super::Wait) plus 1
    /// if there is one. 0 is a free slot.
    pub(super) in_flight: [Word; SLOTS],
    pub(super) totals: Counters,
    /// The totals at the beginning of a tick, at the index of the tick modulo [`SNAPSHOTS`]. A tick in
    /// which no request has ended has none. So one look tells what has happened in the last ten seconds, and
    /// no thread is needed for that.
    pub(super) snapshots: [Snapshot; SNAPSHOTS],
    pub(super) children: [ChildRow; CHILDREN],
    pub(super) slow: [SlowRow; SLOW_OPERATIONS],
    /// How many events there were. Each is at the index of its number modulo [`EVENTS`].
    pub(super) recorded: Word,
    pub(super) events: [EventRow; EVENTS],
    /// For each kind of request, the errno of the last one; 0 if it has succeeded. Zero writes count as
    /// writes.
    pub(super) failed: [Word; KINDS],
    /// For each slot of `in_flight`, since when the request has been ready to continue, and has waited for
    /// its event loop; or 0.
    pub(super) woken: [Word; SLOTS],
    /// At the index of the tick modulo [`SNAPSHOTS`].
    pub(super) delays: [Delays; SNAPSHOTS],
    /// This and the next one are [`Gauge`](super::Gauge)s.
    pub(super) blocklisted: Word,
    pub(super) timer_due: Word,
    /// Operations that were fast at the time of the slow ones.
    pub(super) fast: [SlowRow; SLOW_OPERATIONS],
}

impl Layout {
    /// The delays of the tick that has the time `now`. Two callers in the first moment of a tick may lose a
    /// delay.
    #[cold]
    pub(super) fn delays_at(&self, now: u64) -> Option<&Delays> {
        let tick = now >> TICK_BITS;
        let delays = self.delays.get(as_len(tick) % SNAPSHOTS)?;
        if delays.tick.get() < tick {
            delays.process.set(0);
            delays.event_loop.set(0);
            delays.tick.set(tick);
        }
        Some(delays)
    }
}

/// The nanoseconds that were lost on this host, in delays that have ended in one tick.
#[derive(Debug)]
#[repr(C)]
pub(super) struct Delays {
    pub(super) tick: Word,
    /// By how much the node's timer was late, as the whole process did not run.
    pub(super) process: Word,
    /// For how long requests have waited for their event loop.
    pub(super) event_loop: Word,
}

/// Numbers that only grow.
#[derive(Debug)]
#[repr(C)]
pub(super) struct Counters {
    /// By [`RequestKind`](super::RequestKind).
    pub(super) requests: [RequestCounters; KINDS],
    /// Nanoseconds of the requests that have ended, by [`Wait`](super::Wait).
    pub(super) waits: [Word; WAITS],
    /// By [`Count`](super::Count).
    pub(super) counts: [Word; COUNTS],
    pub(super) children: [ChildCounters; CHILDREN],
}

impl Counters {
    fn words(&self) -> impl Iterator<Item = &Word> {
        let requests = self
            .requests
            .iter()
            .flat_map(|one| [&one.errors, &one.bytes, &one.time].into_iter().chain(&one.buckets));
        let children = self.children.iter().flat_map(|one| [&one.begun, &one.ended, &one.time]);
        requests.chain(&self.waits).chain(&self.counts).chain(children)
    }

    pub(super) fn copy_from(&self, other: &Self) {
        self.words().zip(other.words()).for_each(|(to, from)| to.set(from.get()));
    }
}

/// The requests of one kind that have ended.
#[derive(Debug)]
#[repr(C)]
pub(super) struct RequestCounters {
    pub(super) errors: Word,
    /// Of the requests that have succeeded.
    pub(super) bytes: Word,
    pub(super) time: Word,
    pub(super) buckets: [Word; BUCKETS],
}

/// The operations on a child of a quorum.
#[derive(Debug)]
#[repr(C)]
pub(super) struct ChildCounters {
    pub(super) begun: Word,
    pub(super) ended: Word,
    /// Of those that have ended.
    pub(super) time: Word,
}

#[derive(Debug)]
#[repr(C)]
pub(super) struct Snapshot {
    pub(super) tick: Word,
    pub(super) totals: Counters,
}

/// A child of a quorum; none if `state` is empty.
#[derive(Debug)]
#[repr(C)]
pub(super) struct ChildRow {
    pub(super) node: Text<5>,
    pub(super) state: Text<2>,
    pub(super) missing_bytes: Word,
}

/// A [`SlowOperation`](super::SlowOperation); none if `seen` is 0.
#[derive(Debug)]
#[repr(C)]
pub(super) struct SlowRow {
    pub(super) seen: Word,
    pub(super) latency: Word,
    pub(super) kind: Text<2>,
    pub(super) object: Text<8>,
    pub(super) group: Text<3>,
    /// Numbers with commas between them, as are `suspects`.
    pub(super) osds: Text<8>,
    pub(super) suspects: Text<8>,
}

#[derive(Debug)]
#[repr(C)]
pub(super) struct EventRow {
    /// Of the last repetition.
    pub(super) time: Word,
    pub(super) count: Word,
    pub(super) text: Text<30>,
}

const _: () = assert!(size_of::<Layout>() == SIZE);
