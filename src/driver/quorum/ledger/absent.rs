// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The ranges that a removed child will lack when it is added again.

use super::event::ChildId;
use super::ranges::Ranges;
use super::written::Written;
use crate::range::ByteRange;

/// The record of a removed child.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Absent {
    pub(super) id: ChildId,
    /// What the child lacked at its removal, and what has changed since other than by a write.
    pub(super) lacked: Ranges,
    /// The writes since its removal, also those that have failed.
    pub(super) since: Written,
}

impl Absent {
    pub(super) fn new(id: ChildId, lacked: Ranges) -> Self {
        Self { id, lacked, since: Written::new() }
    }

    #[inline]
    pub(super) fn note_write(&mut self, range: ByteRange) {
        self.since.add(range);
    }

    pub(super) fn note_change(&mut self, range: ByteRange) {
        self.lacked.add(range);
    }

    /// The ranges in which the child's data is outdated.
    pub(super) fn lacks(&self) -> Ranges {
        self.lacked.iter().chain(self.since.ranges()).collect()
    }
}
