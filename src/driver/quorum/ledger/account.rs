// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the ledger knows about one child.

use super::dated::{Dated, Period};
use super::event::{ChildId, Stamp};
use super::ranges::Ranges;
use crate::errno::Errno;
use crate::range::ByteRange;

/// Up to this many ranges that a child lacks are recorded exactly. Each takes at most about 40 bytes.
const EXACT_RANGES: usize = 1 << 20;

/// The state of a child. A quorum is *degraded* unless all children are in sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    /// It works, and lacks nothing.
    InSync,
    /// It works, and lacks data or needs a flush.
    Stale,
    /// It has failed an operation, and no probe has found it working since.
    Failed(Errno),
    /// The roster keeps it out of use.
    Excluded,
    /// It has an operation in flight that has timed out.
    Silent,
    /// It has timed out repeatedly, and gets no operations for a while.
    Suspended,
}

/// What decides whether a plain child becomes a source again when no source is left.
#[derive(Debug, Default, Clone, PartialEq, Eq, Hash)]
pub(super) struct Doubts {
    /// The ranges that the child lacks only because it may have lost its cache.
    pub(super) doubted: Ranges,
    /// The ranges that the child lacked before its unflushed writes. Without these writes it has not even the
    /// flushed data.
    pub(super) outdated: Ranges,
    /// The period in which unflushed writes were last dropped from the record.
    pub(super) forgot_in: Option<Period>,
}

/// One child. `lacks` takes precedence over `unflushed`, and a byte that is in neither is durable.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Account {
    pub(super) id: ChildId,
    pub(super) lacks: Ranges,
    /// The number of ranges above which some of `lacks` are joined.
    limit: usize,
    pub(super) unflushed: Dated,
    /// `None` for a member.
    pub(super) doubts: Option<Doubts>,
    /// The unsettled ranges whose last write the child has failed, and a source has done.
    pub(super) failed_writes: Ranges,
    /// The period of the last unflushed copy.
    pub(super) copied_in: Option<Period>,
    /// Whether the child was a source of everything in the last successful flush of the node.
    pub(super) has_flushed_data: bool,
    /// When the child may last have lost its cache.
    pub(super) lost_at: Stamp,
    /// When the child last stopped being a source of a range, other than by missing a write.
    pub(super) revised_at: Stamp,
    /// The last failure, or without an error the last exclusion, unless the child has recovered.
    pub(super) failure: Option<(Option<Errno>, Stamp)>,
    /// The number of operations that have timed out, and are still in flight.
    pub(super) late: u32,
    pub(super) is_suspended: bool,
}

impl Account {
    /// A child that works, and is durable everywhere.
    pub(super) fn new(id: ChildId, has_flushed_data: bool, is_plain: bool) -> Self {
        Self {
            id,
            lacks: Ranges::default(),
            limit: EXACT_RANGES,
            unflushed: Dated::default(),
            doubts: is_plain.then(Doubts::default),
            failed_writes: Ranges::default(),
            copied_in: None,
            has_flushed_data,
            lost_at: Stamp::default(),
            revised_at: Stamp::default(),
            failure: None,
            late: 0,
            is_suspended: false,
        }
    }

    /// The child's health, if it lacked nothing.
    pub(super) fn link(&self) -> Health {
        match self.failure {
            _ if self.late > 0 => Health::Silent,
            _ if self.is_suspended => Health::Suspended,
            Some((errno, _)) => errno.map_or(Health::Excluded, Health::Failed),
            None => Health::InSync,
        }
    }

    pub(super) fn works(&self) -> bool {
        self.link() == Health::InSync
    }

    pub(super) fn takes_operations(&self) -> bool {
        self.late == 0 && !self.is_suspended
    }

    /// Whether the child has done an operation that the `failed` children have not, and has kept its cache
    /// since the operation `began`.
    #[inline]
    pub(super) fn has_kept(&self, began: Stamp, failed: &[ChildId]) -> bool {
        self.lost_at <= began && !failed.contains(&self.id)
    }

    pub(super) fn time_out(&mut self, suspends: bool) {
        self.late = self.late.saturating_add(1);
        self.is_suspended |= suspends;
    }

    pub(super) fn recover(&mut self, began: Stamp) {
        self.failure = self.failure.filter(|(_, at)| *at > began);
    }

    /// The range stays in `unflushed`: a read that is in flight may still rely on the child's cache.
    pub(super) fn lack(&mut self, range: ByteRange) {
        self.lacks.add(range);
        self.doubts.iter_mut().for_each(|doubts| doubts.doubted.remove(range));
    }

    /// Like [`Account::lack`], for a child that may still have the range.
    pub(super) fn doubt(&mut self, ranges: &Ranges) {
        if let Some(doubts) = &mut self.doubts {
            doubts.doubted.extend(ranges.clone().without(&self.lacks).iter());
        }
        self.lacks.extend(ranges.iter());
    }

    /// Like [`Account::lack`], for a child whose data in the range may be anything, and not just older.
    pub(super) fn forfeit(&mut self, range: ByteRange) {
        self.lack(range);
        self.has_flushed_data = false;
    }

    pub(super) fn assign(&mut self, lacks: Ranges, has_flushed_data: bool) {
        (self.lacks, self.has_flushed_data) = (lacks, has_flushed_data);
        (self.unflushed, self.copied_in) = Default::default();
    }

    pub(super) fn receive(&mut self, period: Period, range: ByteRange) {
        if let Some(Doubts { doubted, outdated, .. }) = &mut self.doubts {
            doubted.remove(range);
            outdated.extend(self.lacks.within(range));
            if outdated.len() > EXACT_RANGES {
                outdated.close_gaps(EXACT_RANGES, |_| true);
            }
        }
        self.lacks.remove(range);
        self.unflushed.add(period, range);
    }

    pub(super) fn receive_copy(&mut self, period: Period, range: ByteRange) {
        self.receive(period, range);
        self.copied_in = Some(period);
    }

    /// Records a successful flush that covers `period`.
    #[inline]
    pub(super) fn note_flush(&mut self, period: Period) {
        self.unflushed.forget(period);
        self.copied_in = self.copied_in.filter(|copied_in| *copied_in > period);
        let Some(Doubts { doubted, outdated, forgot_in }) = &mut self.doubts else { return };
        *forgot_in = forgot_in.filter(|forgot_in| *forgot_in > period);
        if !outdated.is_empty() {
            let is_volatile = |range| doubted.within(range).chain(self.unflushed.within(range));
            *outdated = outdated.iter().flat_map(is_volatile).collect();
        }
    }

    /// Drops the unflushed writes of a plain child from the record.
    pub(super) fn forget_unflushed(&mut self, period: Period) {
        if let Some(doubts) = &mut self.doubts {
            (self.unflushed, doubts.forgot_in) = (Dated::default(), Some(period));
        }
    }

    /// Forgets the unflushed ranges that the child lacks. Returns whether there were any; no read in flight
    /// may rely on the child then.
    pub(super) fn forget_lacked(&mut self) -> bool {
        let lacked = self.unflushed.all().intersection(&self.lacks);
        lacked.iter().for_each(|range| self.unflushed.remove(range));
        !lacked.is_empty()
    }

    /// Returns what the child had to lose, and whether that was more than the record has.
    pub(super) fn lose_cache(&mut self, now: Stamp) -> (Ranges, bool) {
        let mut lost = std::mem::take(&mut self.unflushed).all();
        let forgetful =
            self.doubts.as_mut().and_then(|doubts| doubts.forgot_in.take().map(|_| &doubts.outdated));
        let has_forgotten = forgetful.inspect(|outdated| lost.extend(outdated.iter())).is_some();
        self.doubt(&lost);
        (self.lost_at, self.copied_in) = (now, None);
        (lost, has_forgotten)
    }

    pub(super) fn has_too_many_ranges(&self) -> bool {
        self.lacks.len() > self.limit
    }

    /// Makes the child lack the smallest gaps between its ranges too, of those that `have_other_source`.
    pub(super) fn join_ranges(&mut self, have_other_source: impl Fn(ByteRange) -> bool) {
        self.lacks.close_gaps(EXACT_RANGES, have_other_source);
        // The remaining gaps are the only record of which child has the newest data. Don't try again with the
        // very next change.
        self.limit = EXACT_RANGES.max(self.lacks.len().saturating_add(self.lacks.len() / 8));
    }
}
