// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Keeps two sessions from writing at the same time.
//!
//! A session begins a write only if it has recently seen its own claim. A new session first claims the
//! members, and then waits until the lease of the old session has expired, and until the old host's kernel
//! has stopped sending that session's writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::driver::quorum::mirror::SEND_TIMEOUT;
use crate::host::clock;

/// How long a lease lasts, in nanoseconds. The heartbeats renew it every second.
const TERM: u64 = 2_000_000_000;

/// How long a new session waits: the term, the time for which a write is sent again, and a second for the
/// writes in flight.
pub(super) const TAKEOVER: Duration =
    Duration::from_nanos(TERM).saturating_add(SEND_TIMEOUT).saturating_add(Duration::from_secs(1));

/// When the lease of a session expires, by [`clock::since_boot`]: another host may take the set while this
/// one is suspended. Any thread.
#[derive(Debug, Default)]
pub(super) struct Lease(AtomicU64);

impl Lease {
    /// Records that the session still had its claim at that time.
    pub(super) fn renew(&self, time: u64) {
        self.0.fetch_max(time.saturating_add(TERM), Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn has_expired(&self) -> bool {
        clock::since_boot() > self.0.load(Ordering::Relaxed)
    }
}
