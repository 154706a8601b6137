// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The time after a crash: the reconciliation of the members, and what one more failure may cost.

use super::{
    CHILDREN, Fate, OldRule, Operation, Promise, READS_NEW_DATA, Request, Set, Version, World, has, id,
    range, require,
};
use crate::driver::quorum::ledger::{Event, Ranges};
use crate::driver::quorum::superblock::Membership;

pub const IS_AVAILABLE: &str =
    "after crashes of a healthy set the loss of any one of three members fails no request and no start";
pub const OUTVOTES: &str =
    "after crashes of a healthy set a corrupt sector of any one of three members is outvoted";

/// The steps of the driver.
impl World<'_> {
    pub(super) fn unreconciled(&self) -> impl Iterator<Item = usize> + use<> {
        let ranges = self.ledger.unreconciled().clone();
        (0..self.setup.sectors).filter(move |sector| ranges.overlaps(range(*sector)))
    }

    /// Reads the sources, and rewrites or distrusts those that differ from the winner.
    pub(super) fn vote(&mut self, sector: usize, fate: Fate) -> Option<Option<Operation>> {
        let section = self.ledger.first_unreconciled(range(sector))?;
        let sources: Set = section.sources.iter().map(|source| 1 << source.0).sum();
        if section.sources.len() < 2 {
            // The driver reads nothing here. After a restart the guest's read fails, and another disk may be
            // in the member's place.
            let disk = section.sources.first().map(|source| &self.outside.disks[source.0 as usize]);
            let data = disk.filter(|disk| !disk.has_restarted).map(|disk| disk.cache[sector]);
            return Some(Some(Operation::Voted { sector, data }));
        }
        let [of_read, of_write] = [false, true].map(|is_write| Fate {
            is_applied: false,
            ..if fate.is_applied == is_write { fate } else { Fate::default() }
        });
        let answered = self.reach(sources, None, false, of_read)?;
        let Some((data, _)) = self.elect(&section, answered).filter(|_| self.ledger.can_reconcile()) else {
            return Some(None);
        };
        let differs =
            |child: &usize| has(answered, *child) && self.outside.disks[*child].cache[sector] != data;
        let losers: Set = (0..CHILDREN).filter(differs).map(|child| 1 << child).sum();
        let rewritten = self.reach(losers, Some((sector, data)), false, of_write)?;
        for child in 0..CHILDREN {
            if has(rewritten, child) {
                self.outside.disks[child].durable[sector] = data;
            } else if has(losers | sources & !answered, child) {
                let (ranges, witnesses) = (&Ranges::from_iter([section.range]), &section.sources);
                self.ledger.apply(Event::Distrusted { child: id(child), ranges, witnesses });
            }
        }
        Some(Some(Operation::Voted { sector, data: Some(data) }))
    }

    /// The guest may read `data` from now on, so it has to stay. Only a complete member lets the superblocks
    /// say so.
    pub(super) fn end_vote(&mut self, sector: usize, data: Option<Version>) {
        if self.ask(|set, ledger| set.overrates(ledger, range(sector))) == Some(true) && !self.settle() {
            return;
        }
        self.ledger.apply(Event::Reconciled(range(sector)));
        let sources = self.ledger.first_section(range(sector)).sources;
        let is_kept = |data: &Version| {
            sources.iter().any(|source| self.outside.disks[source.0 as usize].cache[sector] == *data)
        };
        let Some(data) = data.filter(is_kept) else { return };
        self.check(READS_NEW_DATA, data >= self.outside.promises[sector].acknowledged);
        let flushed = self.outside.promises[sector].flushed;
        let newest = self.make_newest(sector, data);
        let is_recorded = self.ask(Membership::has_complete_member) == Some(true);
        self.outside.promises[sector] =
            Promise { flushed: if is_recorded { newest } else { flushed }, acknowledged: newest };
    }

    /// Gives a version the highest number, and returns that number.
    pub(super) fn make_newest(&mut self, sector: usize, data: Version) -> Version {
        let versions = self.outside.versions(sector);
        let newest = versions.iter().map(|version| **version).max().unwrap() + 1;
        // All data that is older than the last flush has the number 0, and need not be the same.
        versions
            .into_iter()
            .filter(|version| **version == data && data > 0)
            .for_each(|version| *version = newest);
        newest
    }

    pub(super) fn apply_old_rule_of_a_crash(&mut self) {
        let ranges = &self.ledger.unreconciled().clone();
        for range in ranges.iter().filter(|_| self.setup.old_rule == Some(OldRule::OnlyTheFirstMemberCounts))
        {
            for &child in &self.ledger.first_section(range).sources[1..] {
                self.ledger.apply(Event::Lacks { child, ranges });
            }
            self.ledger.apply(Event::Reconciled(range));
        }
    }

    pub(super) fn note_fault(&mut self) {
        if self.outside.set.is_some() && !self.is_down() && self.setup.children == CHILDREN {
            self.superblocks().has_had_fault = true;
        }
    }
}

/// The properties. Each tries one more failure, in every state of a resync.
impl World<'_> {
    /// Whether the node is 2 of 3 members, and nothing but QEMU, or all at once, has ever failed.
    fn is_healthy(&self) -> bool {
        (self.setup.children, self.setup.rules.threshold) == (3, 2)
            && self.outside.set.as_ref().is_some_and(|set| !set.has_had_fault)
            && self.outside.operations.is_empty()
    }

    pub fn is_available(&self) -> bool {
        !self.is_healthy() || (0..CHILDREN).all(|lost| self.does_without(lost).is_some())
    }

    fn does_without(&self, lost: usize) -> Option<()> {
        let mut world = self.clone();
        world.outside.disks[lost].is_dead = true;
        let others = 0b111 & !(1 << lost);
        let start = |mut world: Self| {
            world.open(others, None)?;
            world.serves()
        };
        start(world.clone())?;
        if !world.is_down() {
            world.serves()?;
            start(world)?;
        }
        Some(())
    }

    pub fn outvotes(&self) -> bool {
        let places =
            (0..CHILDREN).flat_map(|child| (0..self.setup.sectors).map(move |sector| (child, sector)));
        let mut places = places.filter(|_| self.is_healthy() && !self.is_down());
        places.all(|(child, sector)| {
            let mut world = self.clone();
            // Among three versions there is no majority.
            let [one, other] = [1, 2].map(|next| self.outside.disks[(child + next) % CHILDREN].cache[sector]);
            let disk = &mut world.outside.disks[child];
            (disk.cache[sector], disk.durable[sector]) = (0, 0);
            one != other || world.read(sector).is_some_and(|data| data > 0 && world.outside.broken.is_none())
        })
    }

    /// Reads each sector, writes one, and flushes.
    fn serves(&mut self) -> Option<()> {
        require(!self.is_down())?;
        for sector in 0..self.setup.sectors {
            require(self.read(sector)? >= self.outside.promises[sector].acknowledged)?;
        }
        let before = self.outside.promises[0].acknowledged;
        self.run(Request::Write { sector: 0 }, Fate::default())?;
        self.run(Request::Flush, Fate::default())?;
        require(self.outside.promises[0].flushed > before && self.outside.broken.is_none())
    }

    /// What a read of the guest returns.
    pub(super) fn read(&mut self, sector: usize) -> Option<Version> {
        if self.ledger.unreconciled().overlaps(range(sector)) {
            self.run(Request::Reconcile { sector }, Fate::default())?;
        }
        let (section, answered) = (
            self.ledger.first_section(range(sector)),
            self.reach(self.present(), None, false, Fate::default())?,
        );
        self.elect(&section, answered)
            .filter(|(_, verdict)| verdict[0] && !section.is_unreconciled())
            .map(|(data, _)| data)
    }
}
