// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Whether the guest reads so quickly that an operation on the exclusive lock is worthwhile. A confirmation
//! of the lock is only valid for a moment, so it is of no use to a guest that pauses between its reads. No
//! I/O.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// A longer time without a read is a pause, in nanoseconds: less than half of the shortest lease.
const PAUSE: u64 = 20_000_000;
/// So many reads without a pause pay for one operation.
const READS: u32 = 4;

/// The pace of a node's reads. Times are those of [`clock::coarse`](crate::host::clock::coarse).
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// When a read has last begun or ended.
    last: AtomicU64,
    /// The reads since the last pause that have not paid for an operation.
    reads: AtomicU32,
}

impl Pace {
    /// A read begins.
    pub(super) fn begin(&self, now: u64) {
        let has_paused = now.saturating_sub(self.last.load(Ordering::Relaxed)) > PAUSE;
        let before = if has_paused { 0 } else { self.reads.load(Ordering::Relaxed) };
        self.reads.store(before.saturating_add(1), Ordering::Relaxed);
        self.end(now);
    }

    /// A read has ended. The time that the cluster has taken is no pause.
    pub(super) fn end(&self, now: u64) {
        self.last.store(now, Ordering::Relaxed);
    }

    /// Whether the last reads pay for an operation. If so, they don't pay for another one.
    pub(super) fn pay(&self) -> bool {
        let spend = |reads| (reads >= READS).then_some(0);
        self.reads.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok()
    }
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use super::*;

    /// How many operations 100 reads pay for, each with this latency and this pause behind it.
    fn paid(latency: u64, pause: u64) -> usize {
        let pace = Pace::default();
        let read = |number: &u64| {
            pace.begin(number * (latency + pause));
            let is_paid = pace.pay();
            pace.end(number * (latency + pause) + latency);
            is_paid
        };
        (1..=100).filter(read).count()
    }

    #[test]
    fn reads_with_pauses_pay_for_nothing() {
        assert_eq!(paid(1000, PAUSE + 1), 0);
    }

    #[test]
    fn every_fourth_read_without_a_pause_pays_however_slow_the_cluster_is() {
        assert_eq!([paid(1000, 0), paid(10 * PAUSE, PAUSE)], [25, 25]);
    }
}
