// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! For how long the owner of the lock may write without asking whether it still is the owner. No I/O.
//!
//! A client whose lock is broken is blocklisted, so its writes fail. But the entry expires, and a client that
//! was frozen, suspended or cut off meanwhile has noticed nothing. So the lock counts only for a part of an
//! entry's life after the cluster has last confirmed the lock or the watch.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::host::clock;

/// The life of an entry that `rbd lock rm` or librbd makes by default, in seconds.
const USUAL_ENTRY: u32 = 3600;
/// The shortest trust in seconds, which has to outlast the pause between two pings of a watch.
const SHORTEST: u32 = 15;
/// The deadline of a client that has not acquired the lock, or has begun to release it.
const NOT_HELD: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct Trust {
    /// By [`clock::since_boot`].
    deadline: AtomicU64,
    /// The watch was lost since the lock was confirmed.
    is_doubted: AtomicBool,
    /// The last deadline, while a release has no answer; else [`NOT_HELD`].
    releasing: AtomicU64,
}

/// For how long a writer without a lock relies on its watch to announce snapshots. Another client's snapshot
/// waits until a silent watch has expired, which takes 30 s.
#[derive(Debug)]
pub(crate) struct News {
    /// By [`clock::since_boot`]; [`NOT_HELD`] if the image has a lock, or the watch is known to be lost.
    by_watch: AtomicU64,
    /// The same by the last read of the header that a doubt has required.
    by_refresh: AtomicU64,
}

impl News {
    /// In nanoseconds.
    const LIFE: u64 = 20_000_000_000;

    pub(super) fn new() -> Self {
        Self { by_watch: AtomicU64::new(NOT_HELD), by_refresh: AtomicU64::new(0) }
    }

    /// Whether the header has to be read before a change. Cheap enough for each write.
    pub(crate) fn is_overdue(&self) -> bool {
        let deadline = self.by_watch.load(Ordering::Acquire);
        deadline != NOT_HELD && clock::since_boot() >= deadline.max(self.by_refresh.load(Ordering::Acquire))
    }

    /// Follows the watch, which the cluster has last `confirmed` at that time.
    pub(super) fn follow(&self, confirmed: Option<u64>) {
        self.by_watch
            .store(confirmed.map_or(NOT_HELD, |at| at.saturating_add(Self::LIFE)), Ordering::Release);
    }

    /// Records that a refresh has been required.
    pub(crate) fn expect(&self) {
        self.by_refresh.store(clock::since_boot().saturating_add(Self::LIFE), Ordering::Release);
    }
}

/// The deadline for a confirmation at the time `at`. `entry` is `rbd_blocklist_expire_seconds`. The usual 10
/// minutes leave TCP its 15 to give up on what it has been sending, well within an entry's life.
pub(super) fn deadline(at: u64, entry: u32) -> u64 {
    after(at, life(entry) / 6)
}

/// When another client's entry of the time `at` expires; at the earliest with the shortest trust.
pub(super) fn end_of_entry(at: u64, entry: u32) -> u64 {
    after(at, life(entry))
}

fn life(entry: u32) -> u32 {
    if entry == 0 { USUAL_ENTRY } else { entry.min(USUAL_ENTRY) }
}

fn after(at: u64, seconds: u32) -> u64 {
    at.saturating_add(u64::from(seconds.max(SHORTEST)).saturating_mul(1_000_000_000))
}

impl Trust {
    pub(super) fn new() -> Self {
        Self {
            deadline: AtomicU64::new(NOT_HELD),
            is_doubted: AtomicBool::new(false),
            releasing: AtomicU64::new(NOT_HELD),
        }
    }

    /// Whether a change may begin without a confirmation of the lock. Cheap enough for each write.
    pub(crate) fn is_valid(&self) -> bool {
        !self.is_held() || !self.is_doubted.load(Ordering::Acquire) && !self.is_over()
    }

    /// Whether even a change that has begun must not reach an OSD any more.
    pub(crate) fn is_over(&self) -> bool {
        clock::since_boot() >= self.deadline.load(Ordering::Acquire)
    }

    /// As [`Trust::is_over`], also for a lock that is being released.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.is_over() || clock::since_boot() >= self.releasing.load(Ordering::Acquire)
    }

    /// Gives the lock up, and runs `release`, which gets whether the lock was held.
    pub(super) async fn release<T>(&self, release: impl AsyncFnOnce(bool) -> T) -> T {
        self.releasing.store(self.deadline.load(Ordering::Acquire), Ordering::Release);
        let result = release(self.end()).await;
        self.releasing.store(NOT_HELD, Ordering::Release);
        result
    }

    /// Records that the cluster has named this client as the owner.
    pub(super) fn begin(&self, deadline: u64) {
        self.deadline.store(deadline, Ordering::Release);
        self.is_doubted.store(false, Ordering::Release);
    }

    /// Follows the watch, which is lost without a `deadline`. A new watch proves nothing.
    pub(crate) fn follow(&self, deadline: Option<u64>) {
        self.is_doubted.fetch_or(deadline.is_none(), Ordering::AcqRel);
        let moved = |old| deadline.filter(|_| old != NOT_HELD && self.is_valid());
        self.deadline.try_update(Ordering::AcqRel, Ordering::Acquire, moved).unwrap_or_default();
    }

    /// Whether this client has acquired the lock, and has not begun to release it.
    pub(crate) fn is_held(&self) -> bool {
        self.deadline.load(Ordering::Acquire) != NOT_HELD
    }

    /// Records that this client gives the lock up. Returns whether it was held.
    pub(super) fn end(&self) -> bool {
        self.deadline.swap(NOT_HELD, Ordering::AcqRel) != NOT_HELD
    }
}
