// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a child that was removed will lack when it is added again.

use super::ranges::Ranges;
use super::written::Written;
use crate::range::ByteRange;

/// The record of a removed child.
#[derive(Debug)]
pub(super) struct Absent {
    /// Identifies the child's image; see `member::key_of`.
    pub(super) key: String,
    /// Whether another image was added in its place. Then the record is not stored at a close.
    pub(super) is_replaced: bool,
    /// What the child lacked at its removal, and what resizes have changed since.
    lacked: Ranges,
    /// The writes that only this child had at its removal.
    had_alone: Ranges,
    /// The writes since its removal.
    since: Written,
}

impl Absent {
    /// The record of a child that is being removed. `had_alone` takes precedence over `lacked`.
    pub(super) fn new(key: String, mut lacked: Ranges, had_alone: Ranges) -> Self {
        had_alone.within(ByteRange::ALL).for_each(|range| lacked.remove(range));
        Self { key, is_replaced: false, lacked, had_alone, since: Written::new() }
    }

    #[inline]
    pub(super) fn note_write(&mut self, range: ByteRange) {
        self.since.add(range);
    }

    pub(super) fn note_resize(&mut self, changed: ByteRange) {
        self.lacked.add(changed);
    }

    /// The ranges in which the child's data is outdated.
    pub(super) fn lacking(&self) -> Ranges {
        self.lacked.within(ByteRange::ALL).chain(self.since.ranges()).collect()
    }

    /// The ranges in which the child still has newer data than all others.
    pub(super) fn newer(&self) -> Ranges {
        let mut newer = self.had_alone.clone();
        self.lacking().within(ByteRange::ALL).for_each(|range| newer.remove(range));
        newer
    }

    /// The parts of `range` in which the child differs from the node.
    pub(super) fn differing(&self, range: ByteRange) -> Ranges {
        self.lacking().within(range).chain(self.had_alone.within(range)).collect()
    }
}
