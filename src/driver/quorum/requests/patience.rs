// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Limits the time of all discards within one drain, which blocks the monitor. qcow2 sends one discard for
//! each fragment that it frees. No I/O.

use std::time::{Duration, Instant};

use crate::host::Mutex;

/// How long QEMU waits for work that the node may leave undone. It also limits each discard outside of
/// drains: a member may write zeroes slowly, and the node can't see a drain in the VM of a served set.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);

/// When the first discard of this drain began. Any thread.
#[derive(Debug, Default)]
pub(super) struct Patience(Mutex<Option<Instant>>);

impl Patience {
    /// Whether a discard within a drain may take another step.
    pub(super) fn lasts(&self, now: Instant) -> bool {
        now.duration_since(*self.0.lock().get_or_insert(now)) < PATIENCE
    }

    /// Records that no drain is going on.
    pub(super) fn renew(&self) {
        *self.0.lock() = None;
    }
}
