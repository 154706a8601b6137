// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Whether the exclusive lock pays for a node that only reads. No I/O.
//!
//! The lock lets reads use the read-ahead and the object map. It has a price: the next writer blocklists an
//! owner that is frozen, and waits for the watch of an owner that was killed. So a reader takes only a free
//! lock, and keeps it only while it saves round trips.

use std::time::{Duration, Instant};

/// The lock is released after a period in which it has saved fewer than [`USEFUL`] round trips.
const PERIOD: Duration = Duration::from_secs(2);
const USEFUL: u64 = 4;
/// About the operations of an acquisition and a release. After a lock that has saved fewer round trips, reads
/// do without one for [`PAUSE`].
const COST: u64 = 16;
const PAUSE: Duration = Duration::from_secs(60);

/// Compares the lock's cost with its savings. `saved` is the number of round trips that the lock has saved
/// since the open.
#[derive(Debug)]
pub(super) struct ReadLock {
    /// From when on reads may try the lock. `None` once they have, until a client releases it.
    next_try: Option<Instant>,
    /// The round trips that were saved before the last try.
    saved_before_try: u64,
    /// When the current period began, and the round trips that were saved before.
    period: (Instant, u64),
}

impl Default for ReadLock {
    fn default() -> Self {
        let now = Instant::now();
        Self { next_try: Some(now), saved_before_try: 0, period: (now, 0) }
    }
}

impl ReadLock {
    /// Begins a try, if one is due and `is_worth_it`. The client does not own the lock.
    pub(super) fn begin(&mut self, now: Instant, saved: u64, is_worth_it: impl FnOnce() -> bool) -> bool {
        if self.next_try.is_none_or(|next| next > now) || !is_worth_it() {
            return false;
        }
        *self = Self { next_try: None, saved_before_try: saved, period: (now, saved) };
        true
    }

    /// Records that the lock may be free after `delay`.
    pub(super) fn try_again_after(&mut self, delay: Duration) {
        self.next_try = Instant::now().checked_add(delay);
    }

    /// Whether the lock has to be released, as it no longer pays. Call this about once a second while the
    /// client owns the lock.
    pub(super) fn has_stopped_paying(&mut self, now: Instant, saved: u64) -> bool {
        let (begun, saved_before) = self.period;
        if now.saturating_duration_since(begun) < PERIOD {
            return false;
        }
        self.period = (now, saved);
        if saved.saturating_sub(saved_before) >= USEFUL {
            return false;
        }
        let has_paid = saved.saturating_sub(self.saved_before_try) >= COST;
        self.next_try = now.checked_add(if has_paid { Duration::ZERO } else { PAUSE });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A lock that reads have just acquired.
    fn acquired(saved: u64) -> (ReadLock, Instant) {
        let (mut lock, now) = (ReadLock::default(), Instant::now());
        assert!(lock.begin(now, saved, || true));
        (lock, now)
    }

    #[test]
    fn lock_that_has_paid_is_released_after_an_idle_period_and_may_be_tried_again_at_once() {
        let (mut lock, begun) = acquired(0);
        assert!(!lock.has_stopped_paying(begun + PERIOD, COST));
        assert!(lock.has_stopped_paying(begun + 2 * PERIOD, COST));
        assert!(lock.begin(begun + 2 * PERIOD, COST, || true));
    }

    #[test]
    fn lock_that_has_not_paid_is_not_tried_again_for_a_while() {
        let (mut lock, begun) = acquired(COST);
        assert!(lock.has_stopped_paying(begun + PERIOD, COST));
        assert!(!lock.begin(begun + PAUSE, COST, || true));
        assert!(lock.begin(begun + PERIOD + PAUSE, COST, || true));
    }
}
