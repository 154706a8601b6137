// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Notices that the writes have paused, so that dirty bytes needn't wait for their maximum age.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::dirty::DirtyObjects;
use crate::driver::rbd::jobs::{Job, JobQueue};
use crate::host::clock;

/// After this long without a write, no further one is likely to be merged. A flush that follows its write
/// comes earlier, and needs no other thread.
const PAUSE: Duration = Duration::from_millis(1);
/// For how many nanoseconds a pause starts no write-back after one has held up a flush. Such a guest flushes
/// soon anyway.
const IGNORED: u64 = 5_000_000_000;

/// The pauses of one cache.
#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// The number of the last write when the timer of [`Job::WriteBackIfIdle`] was set; 0 without a timer.
    watched_write: AtomicU64,
    /// From when on a pause starts a write-back, by [`clock::coarse`].
    watches_from: AtomicU64,
}

impl Pauses {
    /// Sets the timer, unless it is set or pauses are ignored.
    pub(super) fn watch(&self, dirty: &DirtyObjects, jobs: &JobQueue) {
        if self.watched_write.load(Ordering::Relaxed) == 0
            && clock::coarse() >= self.watches_from.load(Ordering::Relaxed)
        {
            self.watched_write.store(dirty.last(), Ordering::Relaxed);
            jobs.add_after(Job::WriteBackIfIdle, PAUSE);
        }
    }

    /// The timer has expired. Returns whether no write has come since it was set.
    pub(super) fn expire(&self, dirty: &DirtyObjects) -> bool {
        let watched = self.watched_write.swap(0, Ordering::Relaxed);
        // This takes a mutex that every write takes. So a write that is not seen here sets the timer itself.
        dirty.last() == watched
    }

    /// A flush begins.
    pub(super) fn saw_flush(&self, dirty: &DirtyObjects) {
        if dirty.has_blocked() {
            self.watches_from.store(clock::coarse().saturating_add(IGNORED), Ordering::Relaxed);
        }
    }
}
