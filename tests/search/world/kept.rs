// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The writes that a node keeps for its members, and what they promise while QEMU lives.

use super::{Fate, OldRule, Operation, Request, SECTORS, Version, World, range, require};
use crate::driver::quorum::ledger::{Event, Flush, Ranges};

pub const NEEDS_NO_COMMAND: &str =
    "when the servers of a set have returned, each acknowledged write is read and flushed without a command";

/// The steps of the driver.
impl World<'_> {
    pub(super) fn keep(&mut self, sector: usize, version: Version) {
        if self.setup.has_superblocks && self.setup.old_rule != Some(OldRule::WritesAreNotKept) {
            self.outside.kept[sector] = Some(version);
        }
    }

    pub(super) fn begin_flush(&mut self) -> Flush {
        if self.setup.has_superblocks {
            self.ledger.begin_flush_of_members(self.setup.whole())
        } else {
            self.ledger.begin_flush(self.setup.whole())
        }
    }

    /// Ends a flush that is acknowledged.
    pub(super) fn forget_kept(&mut self, covers: [Version; SECTORS]) {
        for (kept, covered) in self.outside.kept.iter_mut().zip(covers) {
            kept.take_if(|version| *version <= covered);
        }
    }

    /// Whether no flush and no write is in flight, as the driver's locks ensure while it sends writes again.
    fn is_alone(&self) -> bool {
        !self
            .outside
            .operations
            .iter()
            .any(|other| matches!(other, Operation::Flush { .. } | Operation::Write { .. }))
    }

    /// The version to send again.
    pub(super) fn begin_resend(&mut self, sector: usize) -> Option<Version> {
        require(self.is_alone() && self.ledger.is_missed(range(sector)))?;
        self.outside.kept[sector].filter(|_| self.mark(sector))
    }

    pub(super) fn end_resends(&mut self) -> Option<()> {
        require(self.is_alone() && self.setup.old_rule != Some(OldRule::WritesAreNotKept))?;
        let kept: Ranges =
            (0..SECTORS).filter(|sector| self.outside.kept[*sector].is_some()).map(range).collect();
        self.ledger.apply(Event::Resent { kept: &kept, whole: self.setup.whole() });
        Some(())
    }

    /// What precedes a flush or a read.
    pub(super) fn resend(&mut self) {
        if self.setup.has_superblocks && self.ledger.needs_kept_writes(self.setup.whole()) {
            for sector in 0..self.setup.sectors {
                self.run(Request::Resend { sector }, Fate::default());
            }
            self.end_resends();
        }
    }
}

/// The property.
impl World<'_> {
    /// Whether the guest's next requests succeed once all members work, before any round of the resync.
    pub fn needs_no_command(mut self) -> bool {
        let has_all = self.children().len() == self.setup.children;
        if !self.setup.has_superblocks || self.is_down() || !has_all || self.has_operator() {
            return true;
        }
        while !self.outside.operations.is_empty() {
            let operation = self.outside.operations.remove(0);
            let rest = self.step(operation, Fate::default()).flatten();
            self.outside.operations.extend(rest);
        }
        self.bring_back();
        self.resend();
        let is_read = (0..self.setup.sectors).all(|sector| {
            self.read(sector).is_some_and(|data| data >= self.outside.promises[sector].acknowledged)
        });
        // A flush waits for the resync if no member is complete.
        for _ in 0..2 {
            if self
                .children()
                .into_iter()
                .all(|child| self.ledger.lacks(super::id(child), self.setup.whole()))
            {
                self.children().into_iter().for_each(|child| self.resync(child));
            }
        }
        self.run(Request::Flush, Fate::default());
        let promises = &self.outside.promises[..self.setup.sectors];
        is_read && promises.iter().all(|promise| promise.flushed == promise.acknowledged) && self.keeps_data()
    }
}
