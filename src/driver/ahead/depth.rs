// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Whether the guest keeps the servers busy by itself. A fetch would then only add a copy. No I/O.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// A read is deep if so many bytes of other reads are in flight.
const DEEP: usize = 1 << 20;
/// For how long that counts, in nanoseconds: reads that were sent together also complete together.
const MEMORY: u64 = 100_000_000;

/// The reads of a node. Times are those of [`clock::coarse`](crate::host::clock::coarse).
#[derive(Debug, Default)]
pub(super) struct Depth {
    bytes: AtomicUsize,
    deep_until: AtomicU64,
}

impl Depth {
    /// A read begins. One large read alone says nothing about the next ones.
    pub(super) fn begin(&self, bytes: usize, now: u64) {
        if self.bytes.fetch_add(bytes, Ordering::Relaxed) >= DEEP {
            self.deep_until.store(now.saturating_add(MEMORY), Ordering::Relaxed);
        }
    }

    pub(super) fn end(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(super) fn is_deep(&self, now: u64) -> bool {
        now < self.deep_until.load(Ordering::Relaxed)
    }
}
