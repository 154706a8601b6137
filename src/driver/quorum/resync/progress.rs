// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! How far the resync of one child has got. The ledger decides what is copied; this decides only in which
//! order.

use std::time::Duration;

use super::survey::Survey;
use crate::driver::quorum::ledger::Ranges;
use crate::range::ByteRange;

/// The target is flushed after this many bytes, or after this time. A target that loses its cache loses no
/// more progress than that.
const FLUSH_BYTES: i64 = 16 << 20;
const FLUSH_DELAY: Duration = Duration::from_secs(1);

/// The first and the longest delay before sectors are tried again that could not be copied. Each failed read
/// costs its source time, and a remote source its unflushed writes.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The progress of one child.
#[derive(Debug, Default, Clone)]
pub(super) struct Progress {
    /// The offset at which the resync continues.
    pub(super) cursor: i64,
    /// The holes behind the cursor.
    pub(super) survey: Survey,
    /// Whether the child has refused to write zeroes quickly.
    pub(super) has_slow_zeroes: bool,
    /// Whether a round has found the child failed since its last turn.
    pub(super) has_failed: bool,
    /// How many bytes all resyncs have written to the child.
    pub(super) copied: i64,
    /// The bytes copied, and the pauses between rounds, since the resync last flushed the child.
    unflushed: (i64, Duration),
    /// The ranges that no batch takes: `suspects`, and the sectors that sources could not read or did not
    /// agree on.
    pub(super) stalled: Ranges,
    /// The ranges in which a source may have a bad sector. They are copied one at a time, and halved after
    /// each failure.
    pub(super) suspects: Vec<ByteRange>,
    /// The ranges in which the child itself may have a bad sector, and whether that is certain.
    pub(super) unreadable: Vec<(ByteRange, bool)>,
    /// The time until `stalled` is tried again, and the whole delay.
    retry: (Duration, Duration),
    /// Whether a warning has named a sector that can't be copied.
    pub(super) is_stall_reported: bool,
    /// The number of turns in a row that have found too few sources working.
    pub(super) starved_turns: u32,
}

impl Progress {
    /// Counts the pause before a round.
    pub(super) fn note_pause(&mut self, pause: Duration) {
        self.unflushed.1 = self.unflushed.1.saturating_add(pause);
        self.retry.0 = self.retry.0.saturating_sub(pause);
        if self.retry.0.is_zero() && self.suspects.is_empty() {
            self.stalled = Ranges::default();
        }
    }

    pub(super) fn note_copy(&mut self, bytes: i64) {
        self.copied = self.copied.saturating_add(bytes);
        self.starved_turns = 0;
        self.unflushed.0 = self.unflushed.0.saturating_add(bytes);
    }

    pub(super) fn is_flush_due(&self) -> bool {
        self.unflushed.0 >= FLUSH_BYTES || self.unflushed.1 >= FLUSH_DELAY
    }

    pub(super) fn note_flush(&mut self) {
        self.unflushed = (0, Duration::ZERO);
    }

    /// Leaves a range alone for a while. The delay doubles with each retry.
    pub(super) fn stall(&mut self, range: ByteRange) {
        if self.retry.0.is_zero() {
            let delay = self.retry.1.saturating_mul(2).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
            self.retry = (delay, delay);
        }
        self.stalled.add(range);
    }

    /// Forgets the stalls, so the next round tries all ranges.
    pub(super) fn forget_stalls(&mut self) {
        (self.stalled, self.suspects, self.retry, self.is_stall_reported) = Default::default();
    }

    /// Whether bad sectors are being searched for, which makes a child fail again and again.
    pub(super) fn is_searching(&self) -> bool {
        !self.suspects.is_empty() || !self.unreadable.is_empty()
    }
}
