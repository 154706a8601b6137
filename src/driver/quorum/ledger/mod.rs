// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides which child has the newest data of each byte. No I/O, no lock, no QEMU types.
//!
//! For each byte a child is in one of three states. A child that is `Durable` or `Unflushed` is a *source* of
//! the byte. Only sources decide a read, and only their data is copied. This table has all transitions.
//!
//! | state | event | next state |
//! | --- | --- | --- |
//! | any | a write succeeds, and the child has done it | `Unflushed` |
//! | any | a write succeeds, and the child has failed it, or may have lost its cache meanwhile | `Lacks` |
//! | `Unflushed` | the child completes a flush that began later | `Durable` |
//! | `Unflushed` | the child may have lost its cache: [`Event::Failed`], [`Event::TimedOut`] | `Lacks` |
//! | `Unflushed` | a flush of the node succeeds without the child, and another source exists | `Lacks` |
//! | `Lacks` | [`Event::Copied`], [`Event::Resent`] | `Unflushed` |
//! | `Lacks` | no plain child is a source any more, and the child is among those that come closest | `Durable` |
//! | source | the byte is unsettled, and another source is the first to complete a flush | `Lacks` |
//! | source | [`Event::Distrusted`], if another source exists; [`Event::Lacks`] | `Lacks` |
//! | `Lacks` | [`Event::Trusted`], [`Event::Replaced`], [`Event::Resized`] | `Durable` |
//! | any | [`Event::Assigned`], by what a superblock says | `Durable` or `Lacks` |
//!
//! A byte is *unsettled* after a failed write: each source has the old or the new data, and both are valid.
//! It is not copied until one source is left. A child that has failed the write may have a bad sector, so it
//! gives way to a working source that has done the write.
//!
//! A byte is *unreconciled* after [`Event::Crashed`]: each source has all flushed data, but they may differ
//! in writes that were not flushed, so each version is valid. The byte is neither returned nor copied until
//! the sources have voted on it, and the losers were rewritten or distrusted: [`Event::Reconciled`]. A write
//! ends that state too.
//!
//! A byte without a source is *unknown*: reads of the byte and all flushes fail, and no child is overwritten,
//! until the byte is written again.
//!
//! Plain children don't stay in that state. The children that had the byte's last write, and only *may* have
//! lost it, become sources again, and vote as with the C driver. If a loss would leave none of them with the
//! flushed data, all children become sources. So nothing is copied over a child that may be the last with the
//! newest data, or with the flushed data. [`Ledger::take_losses`] reports it.
//!
//! A plain child whose server can crash unnoticed may have lost whatever another child may have lost.
//!
//! Nothing proves that plain children were equal at the open, so only ranges that were written may be copied
//! between them. The ledger drops unflushed or failed writes that are too many to record exactly.
//!
//! For members the node *keeps* each write until a flush has succeeded, and such a flush needs a member that
//! lacks nothing. So the node itself writes unknown bytes again, and to the ledger these are ordinary writes.
//! A byte that is not kept has had no successful write since that flush, so each member that was complete
//! then can stand in if no source works: [`Event::Resent`].
//!
//! Apart from its data, a child has a link, which [`Health`] shows:
//!
//! | state | event | next state |
//! | --- | --- | --- |
//! | works, failed, excluded | [`Event::Failed`] | failed |
//! | works, failed | [`Event::Excluded`] | excluded |
//! | failed, excluded | [`Event::Recovered`], without a failure since the probe began | works |
//! | any | [`Event::TimedOut`] | silent |
//! | silent | [`Event::Answered`] for the last late operation | failed, or suspended after repeated timeouts |
//! | suspended | [`Event::Readmitted`]; another child fails or is removed, and the node may need this one | failed |
//!
//! The ledger relies on three things:
//!
//! - After a child has lost its cache, one of its operations fails before any succeeds, and the ledger gets
//!   that event first.
//! - No write overlaps a copy, from its read to [`Event::Copied`].
//! - A child that is silent or suspended gets no new operation.
//!
//! `tests/search` checks these rules against model disks.

mod absent;
mod account;
mod dated;
mod event;
mod ranges;
mod section;
mod written;

#[cfg(search)]
#[path = "../../../../tests/search/inside.rs"]
pub(crate) mod inside;

use absent::Absent;
use account::{Account, Doubts};
use dated::{Dated, Period};
use written::Log;

pub(crate) use account::Health;
pub(crate) use event::{ChildId, Event, Origin, Stamp};
pub(crate) use ranges::Ranges;
pub(crate) use section::{Rules, Section};
pub(crate) use written::EXACT_WRITES;

use crate::errno::Errno;
use crate::range::ByteRange;

/// Up to this many unreconciled ranges are recorded exactly. Beyond that the smallest gaps are compared once
/// more.
const UNRECONCILED_RANGES: usize = 1 << 16;

/// What it means that a child may have lost its cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Caches {
    /// The member lacks its unflushed writes, which the node has kept.
    Kept,
    /// The plain child lacks its unflushed writes, as long as another child has them.
    Doubted,
    /// Nothing, as no other child could stand in: the replication node of a primary answers no read.
    Trusted,
}

/// What plain children may have lost, although the node continues.
#[derive(Debug, Default, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Losses {
    /// The ranges that have lost their last source.
    pub(crate) ranges: Ranges,
    /// The children that may have lost more writes than the ledger has recorded.
    pub(crate) children: Vec<ChildId>,
}

/// What a node knows about its children.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Ledger {
    rules: Rules,
    caches: Caches,
    /// The children whose servers can lose their caches without any operation failing.
    hiding: Vec<ChildId>,
    losses: Losses,
    /// The children, in the order in which they vote.
    accounts: Vec<Account>,
    /// The children that were removed.
    absent: Vec<Absent>,
    /// The writes that are `Unflushed` on all children. It spares a healthy node the accounts, and is moved
    /// to them before any other change.
    log: Log,
    unsettled: Dated,
    /// `unsettled` takes precedence.
    unreconciled: Ranges,
    /// The child that wins ties in `unreconciled`.
    preferred: Option<ChildId>,
    /// No byte before this offset is lacked, unsettled or unreconciled.
    first: i64,
    period: Period,
    now: Stamp,
    /// The latest `lost_at` of all accounts.
    lost_at: Stamp,
    /// When a silent child last answered, a suspension ended, or a plain child became a source again.
    readmitted_at: Stamp,
}

/// A flush in flight.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Flush {
    began: Stamp,
    /// The flush covers this period and all earlier ones.
    period: Period,
    /// The sources of each range that was durable on none. One child of each set has to be flushed. A set may
    /// be left out if it contains another.
    needs: Vec<Vec<ChildId>>,
    /// The children that lacked data.
    incomplete: Vec<ChildId>,
}

impl Flush {
    /// Whether the child has all data of this flush durably.
    fn completes(&self, account: &Account, failed: &[ChildId]) -> bool {
        account.has_kept(self.began, failed)
            && !self.incomplete.contains(&account.id)
            && account.revised_at <= self.began
    }
}

/// Events.
impl Ledger {
    /// The ledger of a node without children.
    pub(crate) fn new(rules: Rules) -> Self {
        Self {
            rules,
            caches: Caches::Doubted,
            hiding: Vec::new(),
            losses: Losses::default(),
            accounts: Vec::new(),
            absent: Vec::new(),
            log: Log::new(),
            unsettled: Dated::default(),
            unreconciled: Ranges::default(),
            preferred: None,
            first: i64::MAX,
            period: Period::default(),
            now: Stamp::default(),
            lost_at: Stamp::default(),
            readmitted_at: Stamp::default(),
        }
    }

    /// Members stay members.
    pub(crate) fn set_caches(&mut self, caches: Caches) {
        self.caches = caches;
        if caches == Caches::Kept {
            self.accounts.iter_mut().for_each(|account| account.doubts = None);
        }
    }

    /// Sets the children whose servers can lose their caches without any operation failing.
    pub(crate) fn set_hiding(&mut self, children: Vec<ChildId>) {
        self.hiding = children;
    }

    /// The losses since the last call.
    pub(crate) fn take_losses(&mut self) -> Losses {
        std::mem::take(&mut self.losses)
    }

    /// The short way of [`Ledger::end_write`] for a write that all children have done. Returns false and
    /// records nothing if the write would change the answer to a question.
    #[inline]
    pub(crate) fn end_healthy_write(&mut self, range: ByteRange, began: Stamp) -> bool {
        let is_healthy = self.lost_at <= began && range.end() <= self.first;
        if is_healthy {
            self.absent.iter_mut().for_each(|absent| absent.note_write(range));
            self.log.add(self.period, range);
        }
        is_healthy
    }

    /// Records a write that all children but the `failed` ones have done. Returns whether the write has
    /// succeeded.
    // DIVERGES: what a child has where it has missed a change does not win a vote; the C driver counts such a
    // child like any other. Test: `child_that_has_missed_a_write_does_not_bring_the_old_data_back`.
    #[cold]
    pub(crate) fn end_write(&mut self, range: ByteRange, began: Stamp, failed: &[ChildId]) -> bool {
        self.absent.iter_mut().for_each(|absent| absent.note_write(range));
        self.move_log();
        let has_succeeded = self.are_enough(began, failed);
        if has_succeeded {
            self.note_settled(range);
            let mut is_doubted = false;
            for account in &mut self.accounts {
                if account.has_kept(began, failed) {
                    account.receive(self.period, range);
                } else if account.doubts.is_some() && !failed.contains(&account.id) {
                    account.receive(self.period, range);
                    account.doubt(&Ranges::from_iter([range]));
                    is_doubted = true;
                } else {
                    account.lack(range);
                }
            }
            if is_doubted {
                self.doubt_hiding(&Ranges::from_iter([range]));
            }
            self.restore_sources(Ranges::from_iter([range]), None);
        } else {
            self.unsettled.add(self.period, range);
            self.unreconciled.remove(range);
            // If no source has done the write, no child has to give way. So a long outage takes no memory for
            // `failed_writes`.
            let is_done_by_source =
                self.accounts.iter().any(|own| !failed.contains(&own.id) && !own.lacks.covers(range));
            for account in &mut self.accounts {
                if is_done_by_source && failed.contains(&account.id) {
                    account.failed_writes.add(range);
                } else {
                    account.failed_writes.remove(range);
                }
            }
        }
        self.end_event();
        has_succeeded
    }

    /// Begins a flush of all children of a node with the range `whole`.
    // DIVERGES: a flush needs children that have what was written; the C driver also counts children that
    // have missed the writes. Test: `flush_fails_if_only_a_child_that_has_missed_a_write_is_flushed`.
    #[inline]
    pub(crate) fn begin_flush(&mut self, whole: ByteRange) -> Flush {
        let mut flush = self.begin_child_flush();
        if self.first < whole.end() || self.accounts.iter().any(|account| !account.unflushed.is_empty()) {
            flush.needs = self.needs(whole);
            flush.incomplete = self.ids(|account| account.lacks.overlaps(whole));
        }
        flush
    }

    /// Like [`Ledger::begin_flush`], for members. The flush needs one that lacks nothing, as the superblocks
    /// can describe no other state.
    #[inline]
    pub(crate) fn begin_flush_of_members(&mut self, whole: ByteRange) -> Flush {
        let mut flush = self.begin_child_flush();
        if self.first < whole.end() {
            flush.needs = vec![self.ids(|account| !account.lacks.overlaps(whole))];
            flush.incomplete = self.ids(|account| account.lacks.overlaps(whole));
        }
        flush
    }

    /// The short way of [`Ledger::end_flush`] for a flush that all children have done. Returns false and
    /// records nothing unless the children were equal all the time.
    #[inline]
    pub(crate) fn end_healthy_flush(&mut self, flush: &Flush) -> bool {
        let is_healthy = self.lost_at <= flush.began && self.first == i64::MAX && flush.incomplete.is_empty();
        if is_healthy {
            self.log.forget(flush.period);
            for account in &mut self.accounts {
                account.note_flush(flush.period);
                account.has_flushed_data = true;
            }
        }
        is_healthy
    }

    /// Ends a flush that all children but the `failed` ones have done. Returns whether all earlier writes are
    /// durable.
    #[cold]
    pub(crate) fn end_flush(&mut self, flush: &Flush, failed: &[ChildId]) -> bool {
        self.move_log();
        for child in self.ids(|account| !failed.contains(&account.id)) {
            self.note_flush(child, flush);
        }
        let kept = self.ids(|account| account.has_kept(flush.began, failed));
        let is_doubted = |source: &ChildId| {
            self.account(*source).is_some_and(|own| own.doubts.is_some() && own.lost_at > flush.began)
        };
        // If all sources were doubted meanwhile, they are sources again, and their flush counts.
        let is_durable = flush.needs.iter().all(|sources| {
            sources.iter().any(|source| kept.contains(source))
                || (sources.iter().all(is_doubted) && sources.iter().any(|source| !failed.contains(source)))
        });
        let has_succeeded = is_durable && self.are_enough(flush.began, failed);
        if has_succeeded {
            for account in &mut self.accounts {
                account.has_flushed_data = flush.completes(account, failed);
            }
            // A child that has no space may keep its cache, or not.
            for child in failed {
                let unflushed = self.account(*child).map(|account| account.unflushed.until(flush.period));
                self.distrust(*child, &unflushed.unwrap_or_default(), |_| true);
                // Otherwise each flush would go through all writes since the child's last good flush.
                if self.account_mut(*child).is_some_and(Account::forget_lacked) {
                    self.revise(*child);
                }
            }
        }
        self.end_event();
        has_succeeded
    }

    /// The children that have the flushed data now, and would not have it after this flush.
    #[inline]
    pub(crate) fn left_behind(&self, flush: &Flush, failed: &[ChildId]) -> Vec<ChildId> {
        self.ids(|account| account.has_flushed_data && !flush.completes(account, failed))
    }

    /// Begins a flush of one child. [`Ledger::end_child_flush`] ends it.
    #[inline]
    pub(crate) fn begin_child_flush(&mut self) -> Flush {
        let period = self.period;
        self.period = period.next();
        Flush { began: self.now, period, needs: Vec::new(), incomplete: Vec::new() }
    }

    /// Records a successful flush of one child.
    pub(crate) fn end_child_flush(&mut self, child: ChildId, flush: &Flush) {
        self.move_log();
        self.note_flush(child, flush);
        self.end_event();
    }

    /// Records any other event.
    pub(crate) fn apply(&mut self, event: Event<'_>) {
        self.move_log();
        match event {
            Event::Failed { child, errno, has_lost_cache } => self.fail(child, Some(errno), has_lost_cache),
            Event::Excluded(child) => self.fail(child, None, false),
            Event::TimedOut { child, suspends } => {
                // If the child reconnects by itself, no operation fails to show that its host has crashed.
                self.fail(child, Some(Errno::ETIMEDOUT), true);
                self.change(child, |account| account.time_out(suspends));
            }
            Event::Answered(child) => {
                self.change(child, |account| account.late = account.late.saturating_sub(1));
                self.readmitted_at = self.tick();
            }
            Event::Readmitted(child) => {
                self.change(child, |account| account.is_suspended = false);
                self.readmitted_at = self.tick();
            }
            Event::Recovered { child, began } => self.change(child, |account| account.recover(began)),
            Event::Copied { child, range, began, answered, has_succeeded } => {
                if self.has_revised(answered, began) {
                    self.note_void_copy(child, range);
                } else if has_succeeded {
                    self.note_copy(child, range, began);
                }
            }
            Event::Added { child, origin, whole } => self.add(child, origin, whole),
            Event::Removed(child) => self.remove(child),
            Event::Restored { child, lacks } => self.absent.push(Absent::new(child, lacks.clone())),
            Event::Forgotten(child) => self.absent.retain(|absent| absent.id != child),
            Event::Replaced(child) => self.take_for_copy(child),
            Event::Resized { length, changed, failed } => self.resize(length, changed, failed),
            Event::Lacks { child, ranges } => {
                self.change(child, |account| ranges.iter().for_each(|range| account.forfeit(range)));
                self.revise(child);
                self.restore_sources(ranges.clone(), Some(child));
            }
            Event::Assigned { child, lacks, has_flushed_data } => {
                self.change(child, |account| account.assign(lacks.clone(), has_flushed_data));
                self.revise(child);
            }
            Event::Crashed { ranges, preferred, is_flush_due } => {
                (self.unreconciled, self.preferred) = (ranges.clone(), Some(preferred));
                for account in self.accounts.iter_mut().filter(|_| is_flush_due) {
                    ranges.iter().for_each(|range| account.unflushed.add(self.period, range));
                }
            }
            Event::Reconciled(range) => self.unreconciled.remove(range),
            Event::Trusted { child, range } => self.change(child, |account| account.lacks.remove(range)),
            Event::Distrusted { child, ranges, witnesses } => {
                self.distrust(child, ranges, |account| witnesses.contains(&account.id));
                self.change(child, |account| account.has_flushed_data = false);
            }
            Event::Resent { kept, whole } => self.return_to_flushed(Ranges::from_iter([whole]).without(kept)),
            Event::HandedOver => self.hand_over(),
        }
        self.end_event();
    }

    // DIVERGES: a child that may have lost its cache counts as having missed all writes since its last good
    // flush, if another child has them; the C driver goes on reading from it.
    // Test: `child_whose_flush_has_failed_is_not_read_where_it_may_have_lost_data`.
    fn fail(&mut self, child: ChildId, errno: Option<Errno>, has_lost_cache: bool) {
        if self.works(child)
            || self.accounts.iter().filter(|account| account.works()).count() < self.rules.threshold
        {
            self.end_suspensions();
        }
        let now = self.tick();
        self.change(child, |account| account.failure = Some((errno, now)));
        if !has_lost_cache || self.caches == Caches::Trusted {
            return;
        }
        self.lost_at = now;
        let Some((lost, has_forgotten)) = self.account_mut(child).map(|account| account.lose_cache(now))
        else {
            return;
        };
        self.losses.children.extend(has_forgotten.then_some(child));
        if !lost.is_empty() {
            self.revise(child);
            self.doubt_hiding(&lost);
            self.restore_sources(lost, None);
        }
    }

    /// Keeps a plain child that may have crashed unnoticed from overwriting `ranges` on a child that only may
    /// have lost them.
    fn doubt_hiding(&mut self, ranges: &Ranges) {
        for child in self.ids(|account| account.doubts.is_some() && self.hiding.contains(&account.id)) {
            self.change(child, |account| account.doubt(ranges));
            self.revise(child);
        }
    }

    /// Gives the parts of `ranges` that all plain children lack sources again, but not the `excluded` child.
    fn restore_sources(&mut self, ranges: Ranges, excluded: Option<ChildId>) {
        if self.caches == Caches::Kept || self.accounts.iter().all(|account| Some(account.id) == excluded) {
            return;
        }
        let unknown = self.lacked_by(ranges, |_| true);
        if unknown.is_empty() {
            return;
        }
        let mut for_all = unknown.clone();
        for Doubts { doubted, outdated, .. } in self.accounts.iter().flat_map(|account| &account.doubts) {
            for_all.subtract(&unknown.intersection(doubted).without(outdated));
        }
        for account in self.accounts.iter_mut().filter(|account| Some(account.id) != excluded) {
            let Some(Doubts { doubted, .. }) = &mut account.doubts else { continue };
            for range in unknown.intersection(doubted).iter().chain(for_all.iter()) {
                doubted.remove(range);
                account.lacks.remove(range);
            }
        }
        unknown.iter().for_each(|range| self.note_settled(range));
        self.losses.ranges.extend(unknown.iter());
        self.readmitted_at = self.tick();
    }

    /// Lets all suspended children take operations again, as the node may need them now.
    fn end_suspensions(&mut self) {
        if self.accounts.iter().any(|account| account.is_suspended) {
            self.accounts.iter_mut().for_each(|account| account.is_suspended = false);
            self.readmitted_at = self.tick();
        }
    }

    fn note_flush(&mut self, child: ChildId, flush: &Flush) {
        let Some(account) = self.account_mut(child).filter(|account| account.lost_at <= flush.began) else {
            return;
        };
        account.note_flush(flush.period);
        let unflushed = account.unflushed.all();
        let mut settled = self.unsettled.until(flush.period);
        settled.subtract(&unflushed);
        self.settle(child, settled);
    }

    /// Makes `child` the only source of those unsettled `ranges` that it may settle. Returns these ranges.
    // DIVERGES: a write that has failed is evened out; with the C driver the children differ for good.
    // Test: `failed_write_leaves_the_old_or_the_new_data_on_all_children`.
    fn settle(&mut self, child: ChildId, ranges: Ranges) -> Ranges {
        let settled = self.account(child).map(|account| self.may_settle(account, ranges)).unwrap_or_default();
        for range in settled.iter() {
            self.note_settled(range);
            self.accounts.iter_mut().filter(|other| other.id != child).for_each(|other| other.lack(range));
        }
        settled
    }

    fn note_settled(&mut self, range: ByteRange) {
        self.unsettled.remove(range);
        self.unreconciled.remove(range);
        self.accounts.iter_mut().for_each(|account| account.failed_writes.remove(range));
    }

    fn note_copy(&mut self, child: ChildId, range: ByteRange, began: Stamp) {
        let period = self.period;
        let Some(account) = self.account_mut(child).filter(|account| account.lost_at <= began) else {
            return;
        };
        let lacked: Ranges = account.lacks.within(range).collect();
        lacked.iter().for_each(|part| account.receive_copy(period, part));
    }

    /// Records a copy from a child that is no source any more. Its data may differ from that of the sources
    /// of now.
    fn note_void_copy(&mut self, child: ChildId, range: ByteRange) {
        let (period, changed) =
            (self.period, Ranges::from_iter([range]).without(&self.lacking(child, range)));
        self.change(child, |account| changed.iter().for_each(|part| account.receive_copy(period, part)));
        self.distrust(child, &changed, |_| true);
    }

    // DIVERGES: a child that is removed and added again lacks what it has missed; the C driver takes it for
    // up to date. Test: `child_that_is_added_again_gets_what_it_has_missed_before_and_meanwhile`.
    fn add(&mut self, child: ChildId, origin: Origin, whole: ByteRange) {
        let mut account = Account::new(child, origin == Origin::Open, self.caches != Caches::Kept);
        let returning = self.absent.iter().position(|absent| origin == Origin::Returned(absent.id));
        match (origin, returning) {
            (Origin::Open, _) => {}
            (_, Some(index)) => account.lacks = self.absent.remove(index).lacks().within(whole).collect(),
            (Origin::Copy | Origin::Blank | Origin::Returned(_), None) => account.lack(whole),
        }
        self.accounts.push(account);
        if origin == Origin::Copy {
            self.take_for_copy(child);
        }
    }

    /// Records that the child's image is a copy of the node. It is no more durable than the sources, and
    /// knows no more than they do.
    fn take_for_copy(&mut self, child: ChildId) {
        let unflushed: Ranges = self.accounts.iter().flat_map(|account| account.unflushed.iter()).collect();
        let (period, unknown) = (self.period, self.unknown(ByteRange::ALL));
        self.change(child, |account| {
            unflushed.iter().for_each(|range| account.receive(period, range));
            account.lacks = unknown;
            account.has_flushed_data = false;
        });
    }

    fn remove(&mut self, child: ChildId) {
        let Some(index) = self.accounts.iter().position(|account| account.id == child) else { return };
        let Account { mut lacks, unflushed, .. } = self.accounts.remove(index);
        // No flush reaches the child any more, so nothing shows that it keeps its cache.
        lacks.extend(unflushed.iter().chain(self.unsettled.iter()).chain(self.unreconciled.iter()));
        self.absent.push(Absent::new(child, lacks));
        self.end_suspensions();
    }

    fn resize(&mut self, length: i64, changed: ByteRange, failed: &[ChildId]) {
        self.absent.iter_mut().for_each(|absent| absent.note_change(changed));
        self.note_settled(changed);
        for account in &mut self.accounts {
            account.unflushed.remove(ByteRange::ALL.advance(length));
            if failed.contains(&account.id) {
                account.forfeit(changed);
            } else {
                account.lacks.remove(changed);
            }
        }
    }

    /// Makes `child` lack the parts of `ranges` of which a witness is a source.
    fn distrust(&mut self, child: ChildId, ranges: &Ranges, is_witness: impl Fn(&Account) -> bool) {
        let unwitnessed = self.lacked_by(ranges.clone(), |other| other.id != child && is_witness(other));
        let Some(account) = self.account_mut(child) else { return };
        let redundant = ranges.clone().without(&unwitnessed).without(&account.lacks);
        redundant.iter().for_each(|range| account.lack(range));
        if !redundant.is_empty() {
            self.revise(child);
        }
    }

    /// Makes a working member with the flushed data the only source of those `ranges` that all working
    /// members lack. No write to the ranges has succeeded since the last flush.
    fn return_to_flushed(&mut self, ranges: Ranges) {
        let Some(&child) = self.ids(|account| account.works() && account.has_flushed_data).first() else {
            return;
        };
        let (period, lacked) = (self.period, self.lacked_by(ranges, Account::works));
        for range in lacked.iter() {
            self.change(child, |account| account.receive_copy(period, range));
            self.note_settled(range);
            self.absent.iter_mut().for_each(|absent| absent.note_change(range));
        }
        for other in self.ids(|account| !account.works()) {
            self.distrust(other, &lacked, |_| true);
        }
    }

    fn hand_over(&mut self) {
        let period = self.period;
        for child in [self.ids(Account::works), self.ids(|_| true)].concat() {
            for range in self.settle(child, self.unsettled.all()).iter() {
                self.change(child, |account| account.receive(period, range));
            }
        }
        for child in self.ids(|account| account.copied_in.is_some()) {
            let unflushed = self.account(child).map(|account| account.unflushed.all());
            self.distrust(child, &unflushed.unwrap_or_default(), |_| true);
        }
    }

    fn move_log(&mut self) {
        if self.caches == Caches::Kept || self.log.is_exact() {
            for (period, range) in self.log.entries() {
                self.accounts.iter_mut().for_each(|account| account.unflushed.add(period, range));
            }
        } else {
            self.accounts.iter_mut().for_each(|account| account.forget_unflushed(self.period));
        }
        self.log.clear();
        if self.caches == Caches::Trusted {
            self.accounts.iter_mut().for_each(|account| account.unflushed = Dated::default());
        }
    }

    /// Limits the memory, and updates `first`.
    fn end_event(&mut self) {
        for account in self.accounts.iter_mut().filter(|account| account.unflushed.len() > EXACT_WRITES) {
            account.forget_unflushed(self.period);
        }
        if self.caches != Caches::Kept && self.unsettled.len() > EXACT_WRITES {
            self.note_settled(ByteRange::ALL);
        }
        while let Some(index) = self.accounts.iter().position(Account::has_too_many_ranges) {
            let mut account = self.accounts.remove(index);
            account.join_ranges(|gap| self.accounts.iter().any(|other| !other.lacks.overlaps(gap)));
            self.accounts.insert(index, account);
        }
        if self.unreconciled.len() > UNRECONCILED_RANGES {
            self.unreconciled.close_gaps(UNRECONCILED_RANGES, |_| true);
        }
        self.preferred = self.preferred.filter(|_| !self.unreconciled.is_empty());
        let lacked = self.accounts.iter().filter_map(|account| account.lacks.first_offset());
        self.first = lacked
            .chain(self.unsettled.first_offset())
            .chain(self.unreconciled.first_offset())
            .min()
            .unwrap_or(i64::MAX);
        debug_assert!(self.is_consistent());
    }

    /// The invariants that take no pass over the ranges.
    fn is_consistent(&self) -> bool {
        let is_sound = |own: &Account| {
            own.lost_at <= self.lost_at
                && own.revised_at <= self.now
                && own.copied_in.is_none_or(|period| period <= self.period)
                && (own.failed_writes.is_empty() || !self.unsettled.is_empty())
                && self.accounts.iter().filter(|other| other.id == own.id).count() == 1
        };
        self.lost_at <= self.now && self.accounts.iter().all(is_sound)
    }

    fn tick(&mut self) -> Stamp {
        self.now = self.now.next();
        self.now
    }

    fn revise(&mut self, child: ChildId) {
        let now = self.tick();
        self.change(child, |account| account.revised_at = now);
    }

    fn change(&mut self, child: ChildId, change: impl FnOnce(&mut Account)) {
        if let Some(account) = self.account_mut(child) {
            change(account);
        }
    }

    fn account_mut(&mut self, child: ChildId) -> Option<&mut Account> {
        self.accounts.iter_mut().find(|account| account.id == child)
    }
}

/// Questions.
impl Ledger {
    /// The time. Take it before a write, a read, a copy or a probe begins.
    pub(crate) fn now(&self) -> Stamp {
        self.now
    }

    /// Whether data that was read from these children after `began` may be old, as one of them has stopped
    /// being a source. Such data is neither returned nor copied.
    pub(crate) fn has_revised(&self, children: &[ChildId], began: Stamp) -> bool {
        children.iter().filter_map(|child| self.account(*child)).any(|account| account.revised_at > began)
    }

    /// Whether a silent child has answered after `began`, a suspension has ended, or a plain child has become
    /// a source again.
    pub(crate) fn has_readmitted(&self, began: Stamp) -> bool {
        self.readmitted_at > began
    }

    /// All children are sources of each byte before this offset, and have the same data.
    pub(crate) fn first_difference(&self) -> i64 {
        self.first
    }

    /// The state of a child of a node with the range `whole`.
    pub(crate) fn health(&self, child: ChildId, whole: ByteRange) -> Health {
        match self.link(child) {
            Health::InSync if self.lacks(child, whole) || self.needs_flush(child) => Health::Stale,
            health => health,
        }
    }

    /// The state that a child would have if its data were in sync. Unlike [`Ledger::health`], it is cheap
    /// enough for each request.
    pub(crate) fn link(&self, child: ChildId) -> Health {
        self.account(child).map_or(Health::Stale, Account::link)
    }

    /// Whether the child has not failed, and is neither silent nor suspended.
    pub(crate) fn works(&self, child: ChildId) -> bool {
        self.account(child).is_some_and(Account::works)
    }

    /// Why the child counts as failed.
    pub(crate) fn error(&self, child: ChildId) -> Option<Errno> {
        self.account(child)?.failure?.0
    }

    /// Whether the child lacks a part of the range.
    pub(crate) fn lacks(&self, child: ChildId, range: ByteRange) -> bool {
        self.account(child).is_some_and(|account| account.lacks.overlaps(range))
    }

    /// The parts of the range that a child lacks. It may be a removed child.
    pub(crate) fn lacking(&self, child: ChildId, range: ByteRange) -> Ranges {
        let present = self.account(child).map(|account| account.lacks.within(range).collect());
        let absent = || self.absent.iter().find(|absent| absent.id == child);
        present.or_else(|| absent().map(|absent| absent.lacks().within(range).collect())).unwrap_or_default()
    }

    /// How many bytes of the range a child lacks. It may be a removed child.
    pub(crate) fn lacking_bytes(&self, child: ChildId, range: ByteRange) -> i64 {
        let present = self.account(child).map(|account| account.lacks.bytes_within(range));
        present.unwrap_or_else(|| self.lacking(child, range).bytes_within(range))
    }

    /// Whether the child has unflushed copies, or its flush would settle a range.
    pub(crate) fn needs_flush(&self, child: ChildId) -> bool {
        let settles = |account: &Account| {
            self.unsettled
                .iter()
                .any(|range| !self.may_settle(account, Ranges::from_iter([range])).is_empty())
        };
        self.account(child).is_some_and(|account| account.copied_in.is_some() || settles(account))
    }

    /// The ranges whose sources have to be compared after a crash.
    pub(crate) fn unreconciled(&self) -> &Ranges {
        &self.unreconciled
    }

    /// The first section within the range that is unreconciled.
    pub(crate) fn first_unreconciled(&self, range: ByteRange) -> Option<Section> {
        self.unreconciled.within(range).flat_map(|part| self.sections(part)).find(Section::is_unreconciled)
    }

    /// Whether enough children work that their vote may decide an unreconciled section, without the sources
    /// that don't work.
    pub(crate) fn can_reconcile(&self) -> bool {
        let needed = if self.rules.is_fifo { 1 } else { self.rules.threshold };
        self.accounts.iter().filter(|account| account.works()).count() >= needed
    }

    /// Whether a write of the range could succeed, and would reach a child that lacks a part of it.
    pub(crate) fn is_missed(&self, range: ByteRange) -> bool {
        let mut working = self.accounts.iter().filter(|account| account.works());
        working.clone().count() >= self.rules.threshold && working.any(|own| own.lacks.overlaps(range))
    }

    /// Whether the kept writes are to be sent again before the range is read or flushed: they would make a
    /// working member complete, or none has all of the range. Any other member is left to the resync, which
    /// doesn't hold up the guest.
    pub(crate) fn needs_kept_writes(&self, range: ByteRange) -> bool {
        let mut working = self.accounts.iter().filter(|account| account.works());
        self.is_missed(range)
            && (working.clone().any(|own| own.has_flushed_data && own.lacks.overlaps(range))
                || working.all(|own| own.lacks.overlaps(range)))
    }

    /// The parts of the range that have no source.
    pub(crate) fn unknown(&self, range: ByteRange) -> Ranges {
        self.lacked_by(Ranges::from_iter([range]), |_| true)
    }

    /// The children that are known to have all that the last successful flush has covered.
    pub(crate) fn with_flushed_data(&self) -> Vec<ChildId> {
        self.ids(|account| account.has_flushed_data)
    }

    /// Whether the child is among [`Ledger::with_flushed_data`].
    pub(crate) fn has_flushed_data(&self, child: ChildId) -> bool {
        self.account(child).is_some_and(|account| account.has_flushed_data)
    }

    /// The units of `whole` in which a child is not `Durable`, or may differ from another source. It may be a
    /// removed child. `unit` is a power of two. The ranges may overlap.
    pub(crate) fn doubts(&self, child: ChildId, unit: i64, whole: ByteRange) -> Vec<ByteRange> {
        let Some(account) = self.account(child) else {
            return self.lacking(child, whole).widened(unit, whole).collect();
        };
        let logged = self.log.entries().map(|(_, range)| range);
        let volatile: Ranges = logged
            .chain(account.unflushed.iter())
            .chain(self.unsettled.iter())
            .map(|range| range.widen_to(unit))
            .collect();
        let differing = account.lacks.widened(unit, whole).chain(self.unreconciled.widened(unit, whole));
        volatile.within(whole).chain(differing).collect()
    }

    /// The children, in the order in which they vote.
    pub(crate) fn children(&self) -> Vec<ChildId> {
        self.ids(|_| true)
    }

    /// Splits a range into sections, in each of which the same children are sources.
    pub(crate) fn sections(&self, range: ByteRange) -> impl Iterator<Item = Section> + '_ {
        let mut rest = range;
        std::iter::from_fn(move || {
            let section = (!rest.is_empty()).then(|| self.first_section(rest))?;
            rest = rest.advance(section.range.bytes());
            Some(section)
        })
    }

    /// The first of [`Ledger::sections`].
    pub(crate) fn first_section(&self, range: ByteRange) -> Section {
        let (is_unsettled, end) = self.unsettled.at(range.offset());
        let (is_unreconciled, until) = self.unreconciled.at(range.offset());
        let (preferred, mut end) =
            (self.preferred.filter(|_| is_unreconciled && !is_unsettled), end.min(until));
        let mut sources = Vec::new();
        for account in &self.accounts {
            let (is_lacked, until) = account.lacks.at(range.offset());
            end = end.min(until);
            sources.extend((!is_lacked).then_some(account.id));
        }
        let range = ByteRange::between(range.offset(), range.end().min(end));
        Section { range, sources, is_unsettled, preferred, rules: self.rules }
    }

    /// The section of a range that lay before [`Ledger::first_difference`] when its read began.
    pub(crate) fn section_of_all(&self, range: ByteRange) -> Section {
        Section {
            range,
            sources: self.ids(|_| true),
            is_unsettled: false,
            preferred: None,
            rules: self.rules,
        }
    }

    /// The first section within the range that the child lacks, and that has a source.
    pub(crate) fn first_lacking(&self, child: ChildId, range: ByteRange) -> Option<Section> {
        let mut sections = self.account(child)?.lacks.within(range).flat_map(|part| self.sections(part));
        sections.find(|section| !section.sources.is_empty())
    }

    /// Whether enough sources of the section work for a copy.
    pub(crate) fn can_copy(&self, section: &Section) -> bool {
        let working = section.sources.iter().filter(|source| self.works(**source));
        section.is_definite() && working.count() >= section.sources_for_copy()
    }

    /// Whether requests to the range `whole` can continue with the `usable` children, so that the `late` ones
    /// may time out.
    pub(crate) fn can_do_without(&self, late: &[ChildId], usable: &[ChildId], whole: ByteRange) -> bool {
        let counts = |account: &Account| usable.contains(&account.id) && account.takes_operations();
        let usable = self.ids(counts);
        let fullest =
            self.accounts.iter().filter(|account| counts(account)).min_by_key(|account| account.lacks.len());
        let needs_late = |section: Section| {
            let has_source_in =
                |children: &[ChildId]| section.sources.iter().any(|source| children.contains(source));
            has_source_in(late) && !has_source_in(&usable)
        };
        // A member with the flushed data, and the kept writes, are the whole disk.
        let can_resend =
            self.caches == Caches::Kept && usable.iter().any(|child| self.has_flushed_data(*child));
        usable.len() >= self.rules.threshold
            && (can_resend
                || fullest.is_some_and(|account| {
                    !account.lacks.within(whole).flat_map(|range| self.sections(range)).any(needs_late)
                }))
    }

    /// The parts of the range for which no other child could stand in. A substitute works if the child does,
    /// and has flushed its copies.
    pub(crate) fn irreplaceable(&self, child: ChildId, range: ByteRange) -> Ranges {
        let Some(own) = self.account(child) else { return Ranges::default() };
        let mut alone = Ranges::from_iter([range]).without(&own.lacks);
        for other in self.accounts.iter().filter(|other| other.id != child && (other.works() || !own.works()))
        {
            let mut weaker = other
                .copied_in
                .map(|_| other.unflushed.all().without(&own.unflushed.all()))
                .unwrap_or_default();
            weaker.extend(other.lacks.iter());
            alone = alone.intersection(&weaker);
        }
        alone
    }

    /// Whether as many children as the threshold have done an operation, and among members one has certainly
    /// kept its cache since.
    fn are_enough(&self, began: Stamp, failed: &[ChildId]) -> bool {
        self.accounts.len().saturating_sub(failed.len()) >= self.rules.threshold
            && (self.caches != Caches::Kept
                || self.accounts.iter().any(|account| account.has_kept(began, failed)))
    }

    /// See [`Flush::needs`]. An unknown range has the empty set.
    #[cold]
    fn needs(&self, whole: ByteRange) -> Vec<Vec<ChildId>> {
        if self.has_unknown(whole) {
            return vec![Vec::new()];
        }
        let complete = self.ids(|account| !account.lacks.overlaps(whole));
        // Ranges pile up while flushes fail. But a complete child is in each set, so its ranges are enough.
        let shortest =
            complete.iter().filter_map(|child| self.account(*child)).min_by_key(|own| own.unflushed.len());
        let searched = shortest.map_or(self.accounts.as_slice(), std::slice::from_ref);
        let unflushed = searched.iter().flat_map(|account| account.unflushed.within(whole));
        let mut needs = Vec::new();
        for section in unflushed.flat_map(|range| self.sections(range)) {
            if !needs.contains(&section.sources) && self.is_volatile(&section) {
                // Every other set contains this one.
                if section.sources == complete {
                    return vec![complete];
                }
                needs.push(section.sources);
            }
        }
        needs.sort_unstable();
        needs
    }

    /// Whether [`Ledger::unknown`] has a range. Stops at the first.
    fn has_unknown(&self, whole: ByteRange) -> bool {
        let Some(fullest) = self.accounts.iter().min_by_key(|account| account.lacks.len()) else {
            return true;
        };
        fullest.lacks.within(whole).any(|range| {
            self.accounts.iter().all(|account| account.lacks.overlaps(range))
                && !self.unknown(range).is_empty()
        })
    }

    /// Whether the section has a byte that is durable on no source.
    fn is_volatile(&self, section: &Section) -> bool {
        let sources = section.sources.iter().filter_map(|child| self.account(*child));
        let volatile = sources.fold(Ranges::from_iter([section.range]), |common, account| {
            common.iter().flat_map(|range| account.unflushed.within(range)).collect()
        });
        !volatile.is_empty()
    }

    /// The parts of the unsettled `ranges` of which the child may become the only source.
    fn may_settle(&self, account: &Account, ranges: Ranges) -> Ranges {
        let working = self.accounts.iter().filter(|other| other.works());
        working.fold(ranges.without(&account.lacks), |ranges, other| {
            let failed = ranges.intersection(&account.failed_writes);
            ranges.without(&failed.without(&other.failed_writes).without(&other.lacks))
        })
    }

    /// The parts of `ranges` that all `chosen` children lack.
    fn lacked_by(&self, ranges: Ranges, chosen: impl Fn(&Account) -> bool) -> Ranges {
        let mut lacks: Vec<&Ranges> =
            self.accounts.iter().filter(|own| chosen(own)).map(|own| &own.lacks).collect();
        // The smallest set comes first, so one complete child ends the work.
        lacks.sort_unstable_by_key(|lacks| lacks.len());
        lacks.into_iter().fold(ranges, |common, lacks| common.intersection(lacks))
    }

    fn ids(&self, chosen: impl Fn(&Account) -> bool) -> Vec<ChildId> {
        self.accounts.iter().filter(|account| chosen(account)).map(|account| account.id).collect()
    }

    fn account(&self, child: ChildId) -> Option<&Account> {
        self.accounts.iter().find(|account| account.id == child)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_that_no_source_has_done_is_held_against_no_child() {
        let (range, children) = (ByteRange::ALL.truncate(512), [ChildId(0), ChildId(1), ChildId(2)]);
        let mut ledger = Ledger::new(Rules { threshold: 2, is_fifo: false });
        for (child, origin) in children.into_iter().zip([Origin::Open, Origin::Open, Origin::Blank]) {
            ledger.apply(Event::Added { child, origin, whole: range });
        }
        assert!(!ledger.end_write(range, ledger.now(), &[ChildId(0), ChildId(1)]));
        assert!(ledger.accounts.iter().all(|account| account.failed_writes.is_empty()));
    }
}
