// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Measures one request: its latency, and what it has waited for. Allocates nothing, and takes no lock.

use std::sync::atomic::AtomicU64;

use super::layout::{BUCKETS, Layout, SLOTS, SNAPSHOTS, TICK_BITS, WAITS, Word};
use crate::errno::Errno;
use crate::host::clock;
use crate::range::as_len;

/// A wait for the event loop counts from so many nanoseconds on. Any busy loop causes shorter ones.
const LATE: u64 = 50_000_000;

/// The requests that are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// A read.
    Read,
    /// A write of data.
    Write,
    /// A flush.
    Flush,
    /// A write of zeroes.
    Zero,
    /// A discard.
    Discard,
}

impl RequestKind {
    /// The kind for a message.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Flush => "flush",
            Self::Zero => "zero write",
            Self::Discard => "discard",
        }
    }
}

/// What a request waits for, other than its own operations in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// A limit of IOPS or bandwidth.
    Qos,
    /// The exclusive lock, a refresh, a replay, or maintenance that blocks writes.
    Lock,
    /// An update of the object map.
    ObjectMap,
    /// Data of a parent, or of the source of a migration.
    Copyup,
    /// An append to the journal.
    Journal,
    /// Room in the cache.
    FullCache,
}

/// A request in flight. Only its own coroutine uses this, and whoever wakes the coroutine.
#[derive(Debug)]
pub struct Meter<'a> {
    layout: &'a Layout,
    kind: RequestKind,
    bytes: u64,
    begun: u64,
    /// `None` if an older request has the slot, which is the one that a reader looks for.
    slot: Option<&'a Word>,
    /// The slot's word of [`Layout::woken`].
    woken: Option<&'a Word>,
    /// How many waits are open. They nest, and those of sub-requests overlap; the first one gets the time.
    depth: Word,
    /// The first open wait, and since when it is open.
    wait: Word,
    since: Word,
    waited: [Word; WAITS],
}

/// A wait of a request, which ends when this is dropped.
#[derive(Debug)]
#[must_use = "the drop ends the wait"]
pub struct Waiting<'a>(Option<&'a Meter<'a>>);

impl<'a> Meter<'a> {
    #[inline]
    pub(super) fn begin(layout: &'a Layout, kind: RequestKind, bytes: u64) -> Self {
        let (begun, zero) = (clock::now(), || Word(AtomicU64::new(0)));
        let number = layout.begun.get(kind as usize).map_or(0, |count| count.add(1));
        // The kinds use different slots, also if their numbers are alike.
        let index = as_len(number).wrapping_add((kind as usize).wrapping_mul(51)) % SLOTS;
        let slot = layout.in_flight.get(index).filter(|slot| slot.replace(0, begun << 3));
        let woken = slot.and(layout.woken.get(index));
        let waited = std::array::from_fn(|_| zero());
        Self { layout, kind, bytes, begun, slot, woken, depth: zero(), wait: zero(), since: zero(), waited }
    }

    /// Records that the request can continue as soon as its event loop runs it. Any thread, while the
    /// request's coroutine sleeps.
    #[inline]
    pub(in crate::host) fn wake(&self) {
        self.woken.inspect(|woken| woken.set(clock::coarse()));
    }

    /// Records that the request continues.
    #[inline]
    pub(in crate::host) fn resume(&self) {
        let Some(woken) = self.woken.filter(|woken| woken.get() != 0) else { return };
        let now = clock::coarse();
        let delay = now.saturating_sub(woken.get());
        woken.set(0);
        if delay >= LATE {
            self.layout.delays_at(now).map(|delays| delays.event_loop.add(delay));
        }
    }

    /// Counts the request. After `ENOTSUP` it doesn't count, as the block layer sends other requests in its
    /// place.
    #[inline]
    pub(super) fn end(&self, result: Result<(), Errno>) {
        let (totals, kind, now) = (&self.layout.totals, self.kind as usize, clock::now());
        self.slot.inspect(|slot| slot.set(0));
        if result == Err(Errno::ENOTSUP) {
            self.layout.begun.get(kind).map(|count| count.add(u64::MAX));
            return;
        }
        self.snapshot_if_due(now);
        self.set_failed(result.err().map_or(0, |errno| errno.code().unsigned_abs().into()));
        let (Some(counters), latency) = (totals.requests.get(kind), now.saturating_sub(self.begun)) else {
            return;
        };
        match result {
            Ok(()) => counters.bytes.add(self.bytes),
            Err(_) => counters.errors.add(1),
        };
        counters.time.add(latency);
        counters.buckets.get(bucket(latency)).map(|bucket| bucket.add(1));
        if self.since.get() != 0 {
            for (total, own) in totals.waits.iter().zip(&self.waited) {
                total.add(own.get());
            }
        }
    }

    #[inline]
    fn set_failed(&self, errno: u64) {
        // A guest may never write zeroes again, so any write ends that failure.
        let kind = if self.kind == RequestKind::Zero { RequestKind::Write } else { self.kind };
        if let Some(failed) = self.layout.failed.get(kind as usize).filter(|failed| failed.get() != errno) {
            failed.set(errno);
        }
    }

    /// The first request that ends in a tick keeps the totals.
    #[inline]
    fn snapshot_if_due(&self, now: u64) {
        let tick = now >> TICK_BITS;
        let Some(snapshot) = self.layout.snapshots.get(as_len(tick) % SNAPSHOTS) else { return };
        let old = snapshot.tick.get();
        // A reader ignores the snapshot until it is complete.
        if old < tick && snapshot.tick.replace(old, u64::MAX) {
            snapshot.totals.copy_from(&self.layout.totals);
            snapshot.tick.set(tick);
        }
    }
}

impl<'a> Waiting<'a> {
    pub(in crate::host) fn begin(meter: Option<&'a Meter<'a>>, wait: Wait) -> Self {
        if let Some(meter) = meter.filter(|meter| meter.depth.add(1) == 0) {
            meter.wait.set(wait as u64);
            meter.since.set(clock::now());
            meter.slot.inspect(|slot| slot.set((meter.begun << 3) | (wait as u64).wrapping_add(1)));
        }
        Self(meter)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(meter) = self.0.filter(|meter| meter.depth.add(u64::MAX) == 1) {
            let time = clock::now().saturating_sub(meter.since.get());
            meter.waited.get(as_len(meter.wait.get())).map(|waited| waited.add(time));
            meter.slot.inspect(|slot| slot.set(meter.begun << 3));
        }
    }
}

/// The bucket of a latency in nanoseconds.
#[inline]
fn bucket(latency: u64) -> usize {
    let bits = u64::BITS.saturating_sub((latency / 32_000).leading_zeros());
    as_len(bits.into()).min(BUCKETS - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_double_from_32_microseconds_on() {
        let latencies = [0, 31_999, 32_000, 63_999, 64_000, (32_000 << 20) - 1, 32_000 << 20, u64::MAX];
        assert_eq!(latencies.map(bucket), [0, 0, 1, 1, 2, 20, 21, 21]);
    }
}
