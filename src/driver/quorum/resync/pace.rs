// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! How much a round of the resync copies, and when the next one runs.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use super::survey::Budget;

/// The pause after the first round without progress; it doubles with each further one.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
/// The longest pause, and so the time in which a child's return is noticed.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Beside a busy guest, a pause is this many times as long as the round before it. So the guest has the
/// children to itself for five sixths of the time.
const GUEST_FACTOR: u32 = 5;
/// The most bytes of a batch, while the guest is idle and while it is busy.
const BATCH_BYTES: i64 = 8 << 20;
const BATCH_BYTES_BESIDE_GUEST: i64 = 2 << 20;
/// A batch may have that many times as many bytes of holes, unless the operator has fixed the speed.
const HOLE_FACTOR: i64 = 64;
/// The lowest speed that can be set, in bytes per second. It is also the smallest batch.
pub(super) const MIN_SPEED: u64 = 64 << 10;

/// The schedule of a node's resync. Only one round is scheduled or running at a time.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Whether the guest has read or written since the last round ended.
    is_guest_busy: AtomicBool,
    /// The rounds without progress since the last one with progress.
    failures: AtomicU32,
    /// The bytes per second that the operator wants copied, whatever the guest does; 0 to yield to the guest.
    speed: AtomicU64,
}

impl Pace {
    pub(super) fn set_speed(&self, speed: u64) {
        self.speed.store(speed, Ordering::Relaxed);
    }

    /// The budget of a new batch.
    pub(super) fn budget(&self) -> Budget {
        let hole_factor = if self.speed.load(Ordering::Relaxed) == 0 { HOLE_FACTOR } else { 1 };
        Budget { bytes: self.batch_bytes(), hole_factor }
    }

    /// The most bytes of one batch. With a speed, that is the work of an eighth of a second.
    fn batch_bytes(&self) -> i64 {
        match self.speed.load(Ordering::Relaxed) {
            0 if self.is_guest_busy() => BATCH_BYTES_BESIDE_GUEST,
            0 => BATCH_BYTES,
            speed => {
                i64::try_from((speed / 8).next_multiple_of(MIN_SPEED)).unwrap_or(i64::MAX).min(BATCH_BYTES)
            }
        }
    }

    /// Whether a round may copy more than one batch to a child.
    pub(super) fn may_hurry(&self) -> bool {
        !self.is_guest_busy() && self.speed.load(Ordering::Relaxed) == 0
    }

    /// Ends the rounds.
    pub(super) fn stop(&self) {
        self.failures.store(0, Ordering::Relaxed);
    }

    /// Ends a round that has worked for `took`, and has `copied` that many bytes. Returns the pause before
    /// the next.
    pub(super) fn pause(&self, copied: i64, took: Duration) -> Duration {
        let is_guest_busy = self.is_guest_busy.swap(false, Ordering::Relaxed);
        let micros = u64::try_from(copied)
            .unwrap_or(0)
            .saturating_mul(1_000_000)
            .checked_div(self.speed.load(Ordering::Relaxed));
        let for_guest = match micros {
            Some(micros) => Duration::from_micros(micros).saturating_sub(took),
            None if is_guest_busy => took.saturating_mul(GUEST_FACTOR).min(MAX_PAUSE),
            None => Duration::ZERO,
        };
        let failures = if copied > 0 { 0 } else { self.failures.load(Ordering::Relaxed).saturating_add(1) };
        self.failures.store(failures, Ordering::Relaxed);
        let backoff = |earlier| MIN_BACKOFF.saturating_mul(2_u32.saturating_pow(earlier)).min(MAX_PAUSE);
        failures.checked_sub(1).map_or(Duration::ZERO, backoff).max(for_guest)
    }

    /// Records a read or a write of the guest.
    #[inline]
    pub(super) fn note_guest(&self) {
        // Only the first request writes to the cache line.
        if !self.is_guest_busy() {
            self.is_guest_busy.store(true, Ordering::Relaxed);
        }
    }

    #[inline]
    fn is_guest_busy(&self) -> bool {
        self.is_guest_busy.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_without_progress_up_to_a_second() {
        let pace = Pace::default();
        let pauses: Vec<u128> = (0..50).map(|_| pace.pause(0, Duration::ZERO).as_millis()).collect();
        assert_eq!(pauses[..8], [20, 40, 80, 160, 320, 640, 1000, 1000]);
        assert_eq!(pauses.last(), Some(&1000));
        assert_eq!(pace.pause(1, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn pause_leaves_a_busy_guest_most_of_the_time() {
        let (pace, took) = (Pace::default(), Duration::from_millis(10));
        pace.note_guest();
        assert_eq!(pace.pause(1, took), Duration::from_millis(50));
        assert_eq!(pace.pause(1, took), Duration::ZERO);
    }

    #[test]
    fn pause_keeps_a_speed_whatever_the_guest_does() {
        let pace = Pace::default();
        pace.set_speed(8 << 20);
        pace.note_guest();
        assert_eq!(pace.pause(pace.batch_bytes(), Duration::from_millis(25)), Duration::from_millis(100));
        assert_eq!(pace.pause(pace.batch_bytes(), Duration::from_secs(1)), Duration::ZERO);
    }
}
