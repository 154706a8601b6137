// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the search does to the ledger's private state. This is a module of the ledger, in the search's
//! package only.

use super::dated::{Dated, Period};
use super::written::Log;
use super::{ChildId, Flush, Ledger, Ranges, Stamp};
use crate::range::ByteRange;

/// How many of the `marks` are below `value`. That keeps the result of each comparison of a value with a
/// mark.
fn rank<T: Ord>(marks: &[T], value: &T) -> u64 {
    marks.iter().filter(|mark| *mark < value).count() as u64
}

fn sorted<T: Ord>(values: impl Iterator<Item = T>) -> Vec<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.dedup();
    values
}

impl Ledger {
    /// Makes the number of states finite. The ledger compares its times only with those of operations in
    /// flight, so all that matters of a time is how many of these lie before it.
    pub(crate) fn renumber(&mut self, stamps: Vec<&mut Stamp>, flushes: Vec<&mut Flush>) {
        // With a shorter lifetime, so that the ledger's own stamps fit in.
        let mut stamps: Vec<&mut Stamp> = stamps;
        let periods = sorted(flushes.iter().map(|flush| flush.period));
        let period = |old: &Period| Period(rank(&periods, old));
        for flush in flushes {
            flush.period = period(&flush.period);
            stamps.push(&mut flush.began);
        }
        let marks = sorted(stamps.iter().map(|stamp| **stamp));
        let dated = |old: &mut Dated| {
            if old.0.iter().any(|(own, _)| *own != period(own)) {
                for (own, ranges) in std::mem::take(&mut old.0) {
                    ranges.iter().for_each(|range| old.add(period(&own), range));
                }
            }
        };
        stamps.extend([&mut self.lost_at, &mut self.readmitted_at]);
        for account in &mut self.accounts {
            stamps.extend([&mut account.lost_at, &mut account.revised_at]);
            stamps.extend(account.failure.as_mut().map(|(_, at)| at));
            account.copied_in = account.copied_in.as_ref().map(period);
            dated(&mut account.unflushed);
        }
        stamps.into_iter().for_each(|stamp| *stamp = Stamp(rank(&marks, stamp)));
        dated(&mut self.unsettled);
        // The log lists a range once for each write.
        let mut writes = Dated::default();
        self.log.entries().for_each(|(own, range)| writes.add(period(&own), range));
        self.log.clear();
        (self.log.recent.0, self.log.earlier.0) = Default::default();
        for (own, ranges) in &writes.0 {
            ranges.iter().for_each(|range| Log::add(&mut self.log, *own, range));
        }
        for absent in &mut self.absent {
            absent.lacked = absent.lacks();
            absent.since.clear();
        }
        (self.now, self.period) = (Stamp(marks.len() as u64), Period(periods.len() as u64));
    }

    /// Lets all children work, and none be known to have all flushed data.
    pub(crate) fn forget_failures(&mut self) {
        self.accounts
            .iter_mut()
            .for_each(|account| (account.failure, account.has_flushed_data) = (None, false));
    }

    /// Gives each child another number.
    pub(crate) fn rename(&mut self, new: impl Fn(ChildId) -> ChildId) {
        self.accounts.iter_mut().for_each(|account| account.id = new(account.id));
        self.absent.iter_mut().for_each(|absent| absent.id = new(absent.id));
    }

    /// An old rule: a copy counts as an unflushed write of all children.
    pub(crate) fn charge_all(&mut self, range: ByteRange) {
        let period = self.period;
        self.accounts.iter_mut().for_each(|account| account.unflushed.add(period, range));
    }

    /// An old rule: the last source of a range keeps it when it loses its cache.
    pub(crate) fn spare_last_source(&mut self, child: ChildId, range: ByteRange) {
        let alone = self.lacked_by(Ranges::from_iter([range]), |other| other.id != child);
        self.change(child, |account| alone.iter().for_each(|range| account.unflushed.remove(range)));
    }

    /// An old rule: a write that has failed leaves no trace.
    pub(crate) fn forget_failed_writes(&mut self) {
        self.note_settled(ByteRange::ALL);
        self.end_event();
    }
}
