// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! When the next round of a resync runs.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use crate::host::graph::QuorumNode;

/// The time from a failure to the first round. It also limits the rate of messages about a child that comes and goes.
const FIRST_DELAY: Duration = Duration::from_millis(100);
/// The pause after the first round without progress; it doubles with each further one.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
/// The longest pause, and so the time in which a child's return is noticed.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Beside a busy guest, a pause is this many times as long as the round before it. So the guest has the children to itself for five
/// sixths of the time.
const GUEST_FACTOR: u32 = 5;

/// The schedule of a node's resync. Only one round is scheduled or running at a time.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Whether a round is scheduled or running.
    is_active: AtomicBool,
    /// Whether the guest has read or written since the last round ended.
    is_guest_busy: AtomicBool,
    /// The rounds without progress since the last one with progress.
    failures: AtomicU32,
}

impl Pace {
    /// Schedules a round, unless one is scheduled or running. Any thread.
    pub(super) fn wake(&self, node: &QuorumNode) {
        if !self.is_active.swap(true, Ordering::SeqCst) {
            node.schedule_resync(FIRST_DELAY);
        }
    }

    /// Ends a round without scheduling another. The caller then has to look for work once more, which may have come meanwhile.
    pub(super) fn stop(&self) {
        self.failures.store(0, Ordering::Relaxed);
        self.is_active.swap(false, Ordering::SeqCst);
    }

    /// Ends a round that has worked for `took`, and schedules the next.
    pub(super) fn go_on(&self, node: &QuorumNode, has_progressed: bool, took: Duration) {
        node.schedule_resync(self.pause(has_progressed, took));
    }

    fn pause(&self, has_progressed: bool, took: Duration) -> Duration {
        let is_guest_busy = self.is_guest_busy.swap(false, Ordering::Relaxed);
        let for_guest = if is_guest_busy { took.saturating_mul(GUEST_FACTOR) } else { Duration::ZERO };
        let failures =
            if has_progressed { 0 } else { self.failures.load(Ordering::Relaxed).saturating_add(1) };
        self.failures.store(failures, Ordering::Relaxed);
        let backoff = |earlier| MIN_BACKOFF.saturating_mul(2_u32.saturating_pow(earlier));
        failures.checked_sub(1).map_or(Duration::ZERO, backoff).max(for_guest).min(MAX_PAUSE)
    }

    /// Records a read or a write of the guest.
    #[inline]
    pub(super) fn note_guest(&self) {
        // Only the first request writes to the cache line.
        if !self.is_guest_busy() {
            self.is_guest_busy.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the guest has read or written since the last round ended.
    #[inline]
    pub(super) fn is_guest_busy(&self) -> bool {
        self.is_guest_busy.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_without_progress_up_to_a_second() {
        let pace = Pace::default();
        let pauses: Vec<u128> = (0..50).map(|_| pace.pause(false, Duration::ZERO).as_millis()).collect();
        assert_eq!(pauses[..8], [20, 40, 80, 160, 320, 640, 1000, 1000]);
        assert_eq!(pauses.last(), Some(&1000));
        assert_eq!(pace.pause(true, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn pause_leaves_a_busy_guest_most_of_the_time() {
        let (pace, took) = (Pace::default(), Duration::from_millis(10));
        pace.note_guest();
        assert_eq!(pace.pause(true, took), Duration::from_millis(50));
        assert_eq!(pace.pause(true, took), Duration::ZERO);
    }
}
