// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Whether writes of an image may be submitted, in one atomic word.

use std::sync::atomic::{AtomicU64, Ordering};

/// A reason why no write may go out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub(crate) enum Reason {
    /// The cluster has blocklisted this client, as far as it knows. Set by the header handle, cleared by
    /// `image::blocklist`.
    Blocklisted = 1,
    /// There is no working watch, so this client misses notifications. Owner: the image watcher.
    WatchLost = 2,
    /// The header has changed since it was read. Owner: `image::refresh`.
    NeedsRefresh = 4,
    /// The image has an exclusive lock, and this client does not hold it. Owner: the exclusive lock.
    NotLocked = 8,
    /// The image has a journal that may have entries which are not applied. Whoever abandons the journal or
    /// finds the feature sets this. Only the replay clears it, and a refresh that finds the feature gone.
    NeedsReplay = 16,
    /// Another client may have written since a blocklisting, or since the lock was broken. This is final, and
    /// comes with [`Reason::Blocklisted`].
    Down = 32,
}

/// The bits of the word that stand for reasons.
const REASONS: u64 = 0xff;

/// All reasons that hold now, and above them how often one was set.
#[derive(Debug, Default)]
pub(crate) struct Readiness(AtomicU64);

impl Readiness {
    fn reasons(&self) -> u64 {
        self.0.load(Ordering::Acquire) & REASONS
    }

    /// Identifies the time since a reason last held; `None` while one holds.
    pub(crate) fn period(&self) -> Option<u64> {
        Some(self.0.load(Ordering::Acquire)).filter(|word| word & REASONS == 0)
    }

    /// Whether no reason holds.
    pub(crate) fn is_ready(&self) -> bool {
        self.reasons() == 0
    }

    /// Whether no reason holds except `reason`.
    pub(crate) fn is_ready_but_for(&self, reason: Reason) -> bool {
        self.reasons() & !(reason as u64) == 0
    }

    /// Whether no reason holds except some of `reasons`.
    pub(crate) fn is_ready_but_for_any(&self, reasons: impl Iterator<Item = Reason>) -> bool {
        reasons.fold(self.reasons(), |rest, reason| rest & !(reason as u64)) == 0
    }

    /// Whether a reason holds.
    pub(crate) fn has(&self, reason: Reason) -> bool {
        self.reasons() & reason as u64 != 0
    }

    /// Sets or clears a reason. Returns whether it held before.
    pub(crate) fn set(&self, reason: Reason, holds: bool) -> bool {
        let bit = reason as u64;
        let before = if holds {
            let set = |word: u64| Some((word | bit).wrapping_add(REASONS + 1));
            self.0.try_update(Ordering::AcqRel, Ordering::Acquire, set).unwrap_or_else(|word| word)
        } else {
            self.0.fetch_and(!bit, Ordering::AcqRel)
        };
        before & bit != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_tells_what_held_before_and_leaves_the_others() {
        let readiness = Readiness::default();
        assert!(readiness.is_ready());
        assert!(!readiness.set(Reason::WatchLost, true));
        assert!(readiness.set(Reason::WatchLost, true));
        assert!(readiness.is_ready_but_for(Reason::WatchLost) && !readiness.is_ready());
        assert!(!readiness.set(Reason::NotLocked, true));
        assert!(readiness.set(Reason::WatchLost, false));
        assert!(readiness.has(Reason::NotLocked) && !readiness.has(Reason::WatchLost));
    }

    #[test]
    fn every_reason_ends_the_period() {
        let readiness = Readiness::default();
        let first = readiness.period().unwrap();
        readiness.set(Reason::NeedsRefresh, false);
        assert_eq!(readiness.period(), Some(first));
        readiness.set(Reason::NeedsRefresh, true);
        assert_eq!(readiness.period(), None);
        readiness.set(Reason::NeedsRefresh, false);
        assert!(readiness.period() > Some(first));
    }
}
