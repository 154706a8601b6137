// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Finds out whether discards free anything. A block device reports no holes, so each `fstrim` would write
//! zeroes over all its free space, and would fill a thin volume.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use crate::range::ByteRange;

/// Discards write that many bytes of zeroes before a member has to report a hole.
const TRIAL_BYTES: i64 = 32 << 20;

/// Any thread.
#[derive(Debug, Default)]
pub(super) struct Thinness {
    has_seen_hole: AtomicBool,
    trial_bytes: AtomicI64,
}

impl Thinness {
    /// Whether a discard may write zeroes.
    pub(super) fn is_possible(&self) -> bool {
        self.has_seen_hole.load(Ordering::Relaxed) || self.trial_bytes.load(Ordering::Relaxed) < TRIAL_BYTES
    }

    /// Records the zeroes of a discard. Returns whether the members should be asked for the hole.
    pub(super) fn count_zeroes(&self, range: ByteRange) -> bool {
        let is_trial = !self.has_seen_hole.load(Ordering::Relaxed);
        if is_trial {
            self.trial_bytes.fetch_add(range.bytes(), Ordering::Relaxed);
        }
        is_trial
    }

    pub(super) fn note_hole(&self) {
        self.has_seen_hole.store(true, Ordering::Relaxed);
    }
}
