// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Whether writes of an image may go out, in one atomic word.

use std::sync::atomic::{AtomicU32, Ordering};

/// A reason why no write may go out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum Reason {
    /// The cluster has blocklisted this client, which is final. Owner: the header handle.
    Blocklisted = 1,
    /// There is no working watch, so this client misses notifications. Owner: the image watcher.
    WatchLost = 2,
    /// The header has changed since it was read. Owner: `image::refresh`.
    NeedsRefresh = 4,
    /// The image has an exclusive lock, and this client does not hold it. Owner: the exclusive lock.
    NotLocked = 8,
    /// The image has a journal that may have entries which are not applied. Whoever abandons the journal or finds the feature sets this.
    /// Only the replay clears it, and a refresh that finds the feature gone.
    NeedsReplay = 16,
}

/// All reasons that hold now.
#[derive(Debug, Default)]
pub(crate) struct Readiness(AtomicU32);

impl Readiness {
    /// Whether no reason holds.
    pub(crate) fn is_ready(&self) -> bool {
        self.0.load(Ordering::Acquire) == 0
    }

    /// Whether no reason holds except `reason`.
    pub(crate) fn is_ready_but_for(&self, reason: Reason) -> bool {
        self.0.load(Ordering::Acquire) & !(reason as u32) == 0
    }

    /// Whether no reason holds except some of `reasons`.
    pub(crate) fn is_ready_but_for_any(&self, reasons: impl Iterator<Item = Reason>) -> bool {
        reasons.fold(self.0.load(Ordering::Acquire), |rest, reason| rest & !(reason as u32)) == 0
    }

    /// Whether a reason holds.
    pub(crate) fn has(&self, reason: Reason) -> bool {
        self.0.load(Ordering::Acquire) & reason as u32 != 0
    }

    /// Sets or clears a reason. Returns whether it held before.
    pub(crate) fn set(&self, reason: Reason, holds: bool) -> bool {
        let bit = reason as u32;
        let before = if holds {
            self.0.fetch_or(bit, Ordering::AcqRel)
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
}
