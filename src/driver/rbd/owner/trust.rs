// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! For how long the owner of the lock may write without asking whether it still is the owner. No I/O.
//!
//! A client whose lock is broken is blocklisted, so its writes fail. But the entry expires, and a client that
//! was frozen, suspended or cut off meanwhile has noticed nothing. So the lock counts only for a part of an
//! entry's life after the cluster has last confirmed the lock or the watch.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::host::clock;

/// The life of an entry that `rbd lock rm` or librbd makes by default, in seconds.
const USUAL_ENTRY: u32 = 3600;
/// The shortest trust in seconds, which has to outlast a round trip.
const SHORTEST: u32 = 5;
/// The deadline of a client that has not acquired the lock, or has begun to release it.
const NOT_HELD: u64 = u64::MAX;

/// The deadline, by [`clock::since_boot`].
#[derive(Debug)]
pub(crate) struct Trust(AtomicU64);

/// The deadline for a confirmation at the time `at`. `entry` is `rbd_blocklist_expire_seconds`.
pub(super) fn deadline(at: u64, entry: u32) -> u64 {
    let entry = if entry == 0 { USUAL_ENTRY } else { entry.min(USUAL_ENTRY) };
    at.saturating_add(u64::from((entry / 2).max(SHORTEST)).saturating_mul(1_000_000_000))
}

impl Trust {
    pub(super) fn new() -> Self {
        Self(AtomicU64::new(NOT_HELD))
    }

    /// Whether the lock needs no confirmation. Cheap enough for each write.
    pub(crate) fn is_valid(&self) -> bool {
        clock::since_boot() < self.0.load(Ordering::Acquire)
    }

    /// Records that the cluster has named this client as the owner.
    pub(super) fn begin(&self, deadline: u64) {
        self.0.store(deadline, Ordering::Release);
    }

    /// Moves the deadline of a lock that is held, unless it has passed: a new watch proves nothing.
    pub(crate) fn set(&self, deadline: u64) {
        let moved = |old| (old != NOT_HELD && clock::since_boot() < old).then_some(deadline);
        self.0.fetch_update(Ordering::AcqRel, Ordering::Acquire, moved).unwrap_or_default();
    }

    /// Whether this client has acquired the lock, and has not begun to release it.
    pub(super) fn is_held(&self) -> bool {
        self.0.load(Ordering::Acquire) != NOT_HELD
    }

    /// Records that this client gives the lock up. Returns whether it was held.
    pub(super) fn end(&self) -> bool {
        self.0.swap(NOT_HELD, Ordering::AcqRel) != NOT_HELD
    }
}
