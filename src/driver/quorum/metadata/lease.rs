// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Keeps two sessions from writing at the same time.
//!
//! A session begins a write only if it has recently seen its own claim. A new session first claims the
//! members, and then waits until the lease of the old session has expired.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::host::clock;

/// How long a lease lasts, in nanoseconds. The heartbeats renew it every second.
const TERM: u64 = 2_000_000_000;

/// How long a new session waits: the term, and a second for the writes in flight.
pub(super) const TAKEOVER: Duration = Duration::from_secs(3);

/// When the lease of a session expires, by [`clock::coarse`]. Any thread.
#[derive(Debug, Default)]
pub(super) struct Lease(AtomicU64);

impl Lease {
    /// Records that the session still had its claim at that time.
    pub(super) fn renew(&self, time: u64) {
        self.0.fetch_max(time.saturating_add(TERM), Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn has_expired(&self) -> bool {
        clock::coarse() > self.0.load(Ordering::Relaxed)
    }
}
