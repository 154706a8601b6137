// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The exclusive lock for a node that only reads. No I/O.
//!
//! The lock lets reads use the read-ahead and the object map. It has a price: the next writer blocklists an
//! owner that is frozen, and waits for the watch of an owner that was killed. So a reader takes only a free
//! lock, and keeps it only while it saves round trips.
//!
//! Block status is the exception. librbd keeps a lock that block status has taken, which protects a running
//! copy from a rollback.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::host::Mutex;

/// The lock is released after a period in which it has saved fewer than [`USEFUL`] round trips.
const PERIOD: Duration = Duration::from_secs(2);
const USEFUL: u64 = 4;
/// About the operations of an acquisition and a release. After a lock that has saved fewer round trips, reads
/// do without one for [`PAUSE`].
const COST: u64 = 16;
const PAUSE: Duration = Duration::from_secs(60);

/// Decides when reads try to acquire the lock, and when they release it.
#[derive(Debug)]
pub(crate) struct ReadLock {
    /// Only reads want the lock: this client has changed nothing since it tried to acquire it.
    is_active: AtomicBool,
    /// Block status or a flush wants the lock, and this client has written nothing since.
    is_kept: AtomicBool,
    /// The round trips that the lock has saved since reads tried to acquire it.
    saved: AtomicU64,
    times: Mutex<Times>,
}

#[derive(Debug)]
struct Times {
    /// From when on reads may try the lock. `None` once they have, until a client releases it.
    next_try: Option<Instant>,
    /// When the current period began, and the round trips that were saved before.
    period: (Instant, u64),
}

impl Default for ReadLock {
    fn default() -> Self {
        let now = Instant::now();
        let times = Mutex::new(Times { next_try: Some(now), period: (now, 0) });
        let (is_active, is_kept, saved) = Default::default();
        Self { is_active, is_kept, saved, times }
    }
}

impl ReadLock {
    /// Whether only reads want the lock.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Begins a try, if one is due and `is_worth_it`. The client does not own the lock.
    pub(super) fn begin(&self, now: Instant, is_worth_it: impl FnOnce() -> bool) -> bool {
        let mut times = self.times.lock();
        if times.next_try.is_none_or(|next| next > now) || !is_worth_it() {
            return false;
        }
        *times = Times { next_try: None, period: (now, 0) };
        self.saved.store(0, Ordering::Relaxed);
        self.is_active.store(true, Ordering::Relaxed);
        true
    }

    /// Keeps the lock until another client asks for it, although this client has not written.
    pub(crate) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
        self.is_active.store(false, Ordering::Relaxed);
    }

    /// Whether [`ReadLock::keep`] was called since the last write.
    pub(crate) fn is_kept(&self) -> bool {
        self.is_kept.load(Ordering::Relaxed)
    }

    /// Records that this client changes the image, and so keeps the lock.
    pub(crate) fn end(&self) {
        // The loads keep the cache line shared among the threads of a busy disk.
        if self.is_active() || self.is_kept() {
            self.is_active.store(false, Ordering::Relaxed);
            self.is_kept.store(false, Ordering::Relaxed);
        }
    }

    /// Records that the lock may be free after `delay`.
    pub(crate) fn try_again_after(&self, delay: Duration) {
        self.times.lock().next_try = Instant::now().checked_add(delay);
    }

    /// Records that the lock has saved a round trip.
    pub(crate) fn count_saved(&self) {
        if self.is_active() {
            self.saved.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Whether the lock has to be released, as it no longer pays. Call this about once a second while the
    /// client owns the lock.
    pub(crate) fn has_stopped_paying(&self, now: Instant) -> bool {
        let (mut times, saved) = (self.times.lock(), self.saved.load(Ordering::Relaxed));
        let (begun, saved_before) = times.period;
        if !self.is_active() || now.saturating_duration_since(begun) < PERIOD {
            return false;
        }
        times.period = (now, saved);
        if saved.saturating_sub(saved_before) >= USEFUL {
            return false;
        }
        times.next_try = now.checked_add(if saved >= COST { Duration::ZERO } else { PAUSE });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A lock that reads have just acquired, and that has saved so many round trips.
    fn acquired(saved: u64) -> (ReadLock, Instant) {
        let (lock, now) = (ReadLock::default(), Instant::now());
        assert!(lock.begin(now, || true));
        (0..saved).for_each(|_| lock.count_saved());
        (lock, now)
    }

    #[test]
    fn lock_that_has_paid_is_released_after_an_idle_period_and_may_be_tried_again_at_once() {
        let (lock, begun) = acquired(COST);
        assert!(!lock.has_stopped_paying(begun + PERIOD));
        assert!(lock.has_stopped_paying(begun + 2 * PERIOD));
        assert!(lock.begin(begun + 2 * PERIOD, || true));
    }

    #[test]
    fn lock_that_has_not_paid_is_not_tried_again_for_a_while() {
        let (lock, begun) = acquired(0);
        assert!(lock.has_stopped_paying(begun + PERIOD));
        assert!(!lock.begin(begun + PAUSE, || true));
        assert!(lock.begin(begun + PERIOD + PAUSE, || true));
    }

    #[test]
    fn lock_of_a_writer_is_kept() {
        let (lock, begun) = acquired(0);
        lock.end();
        assert!(!lock.has_stopped_paying(begun + PAUSE));
    }
}
