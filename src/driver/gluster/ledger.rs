// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides what a node does about its claim, its unflushed changes and their faults. No I/O.
//!
//! A change is durable only once the bricks have synced it, also with `O_DIRECT`. After
//! a [`Fault`] any other change may be gone, and so may the locks. The node then asks the bricks, and makes
//! no change until it is [`Phase::Ready`] again:
//!
//! | phase | the node | outcome | next phase |
//! | --- | --- | --- | --- |
//! | `Ready` | | `Fault::Length` | `Measure` |
//! | any but `Ended` | | another fault | `Drop` |
//! | `Drop` | makes the client drop the writes that it can't send | | `Lock` |
//! | `Lock` | reads its token, and takes its locks | the image is still its own | `Measure` |
//! | | | another writer has taken it | `Ended` |
//! | `Measure` | gives the file its length back | no copy needs a comparison | `Ready` |
//! | | | a change without a copy is at risk | `Ended` |
//! | | | a brick's fsync has failed, and other writers share the image | `Ended` |
//! | | | otherwise | `Compare` |
//! | `Compare` | reads its unflushed ranges back | they are equal | `Resend` |
//! | | | they differ, and it may send them | `Count` |
//! | | | they differ, and it may not | `Ended` |
//! | `Count` | asks whether another client has the image open | none has | `Resend` |
//! | `Resend` | writes the ranges again, and syncs | | `Ready` |
//! | the last three | | it learns that others share the image | `Measure` |
//!
//! After an error the phase stays, and the next request tries again. A node with `cache.no-flush` has no
//! copies, and ends if the client has dropped one of its writes.

use crate::errno::Errno;

/// So many bytes of unflushed changes start an fsync in the background, as a recovery has to read them all.
const SYNC_BYTES: u64 = 256 << 20;
/// Beyond so many bytes, only an fsync frees the copies. It limits the memory of the checksums.
const MAX_BYTES: u64 = 1 << 30;
/// The least that a change counts for, which limits the number of changes.
const CHANGE_BYTES: u64 = 4096;

/// After this many ticks at risk, the changes are synced. Linux writes dirty pages back after the same 30 s.
const RISK_TICKS: u32 = 60;
/// The locks are taken again this long after a brick's return, as the brick may not have had the file open.
const SECOND_RENEWAL_TICKS: u32 = 4;
/// A rebalance moves a file without its locks, and nothing reports that.
const RENEWAL_TICKS: u32 = 60;
/// The longest pause of the keeper after a failure.
const MAX_PAUSE_TICKS: u32 = 20;

/// What QEMU's permissions say about writing, and what a claim stands for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writing {
    /// The node doesn't write.
    #[default]
    None,
    /// Others may write too.
    Shared,
    /// Nobody else may write.
    Alone,
}

/// Why a claim has failed, from the least to the most serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// The read locks of the node's earlier connection. A recovery passes them at once.
    OldLocks,
    /// The bricks don't answer, or have a lock that no other writer accounts for. A recovery may have to
    /// wait.
    Outage,
    /// Another writer's lock or token.
    Writer,
}

/// A place in the order of the node's changes: the sum of their bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position(u64);

/// Why a successful fsync would not show that the changes are durable, from the least to the most serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// A change of a file with shards has failed. The client may have cached a length that the bricks lack.
    Length,
    /// A set of bricks has lost or regained its quorum. The image may be on other bricks.
    Quorum,
    /// The client has switched to a new graph, and has dropped the writes that it held back and couldn't
    /// send.
    Switch,
    /// The bricks may have lost power.
    Outage,
    /// An fsync or a close has failed.
    Sync,
}

/// See the table of the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Ready,
    Drop,
    Lock,
    Measure,
    Compare,
    Count,
    Resend,
    Ended,
}

/// The result of the step of a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// The bricks lack changes that the node may send.
    Missing,
    /// The bricks lack changes that it may not send.
    Lost,
}

/// The ledger at the beginning of a call. A fault since then makes the call's success worthless.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mark {
    epoch: u64,
    phase: Phase,
    /// The last change that had ended.
    pub(super) position: Position,
}

/// What has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// QEMU checks these permissions.
    Checks(Writing),
    /// QEMU has set them.
    Sets(Writing),
    /// QEMU keeps the permissions from before its checks.
    Aborts,
    /// QEMU has inactivated the node: the next writer is no rival.
    Leaves,
    /// The node has got locks that nobody contradicts, or [presumes](Ledger::may_presume) them.
    Claimed(Mark, Writing),
    /// Another writer shares the image, or has done so since the claim.
    Company,
    /// The node has tried to store its token.
    Signed,
    /// The bricks have refused it for now, as when they are full.
    SignedInVain,
    /// The node is about to give its locks their lasting form for this claim, or to remove them.
    Holds(Writing),
    /// A recovery is about to take the locks again. A node that shares by now must not refuse a sharer.
    Relocks,
    /// The locks may be missing on some bricks, but not on a quorum.
    LocksUnsure,
    /// The node has taken its locks again.
    Renewed,
    /// Another writer has taken the image, or a reopen has lost writes.
    Ends(Errno),
    /// A change of so many bytes has ended.
    Changed(u64),
    /// The request of the last change succeeds without an fsync.
    Acknowledged,
    /// The file has at least this length, by a change that has succeeded.
    Grown(i64),
    /// The file is about to get this length.
    Truncates(i64),
    /// The client has sent the writes that it held back.
    Confirmed(Mark),
    /// An fsync has succeeded.
    Synced(Mark),
    Fault(Fault, Errno),
    /// The step of a phase has ended without an error.
    Stepped(Mark, Outcome),
    /// Half a second has passed. The flag says that a rebalance can move the file.
    Tick(bool),
    /// A step of the keeper has failed.
    KeeperFailed,
}

/// Who asks for the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Actor {
    Read,
    Change,
    Flush,
    /// The node's own thread.
    Keeper,
}

/// What has to happen next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(super) enum Step {
    /// The request may go on, or the keeper has nothing to do.
    Go,
    /// The node has ended.
    Fail(Errno),
    /// Take locks beyond those of the present claim.
    Claim(Writing),
    /// Store the token.
    Sign,
    /// Put the locks into their [form](Ledger::form).
    Hold,
    /// Take the locks again while requests go on.
    Renew,
    /// The step of that phase, with no change in flight.
    Recover(Phase),
}

/// Work in the background, while requests go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Chore {
    /// Wait for the writes that the client holds back, and replace their copies with checksums.
    Confirm,
    Sync,
    /// As `Sync`, after the client has sent all writes: on a full volume an fsync would drop them.
    SyncPatiently,
}

/// What a recovery does with the copy of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    /// The fault can't have lost it.
    Skip,
    /// The bricks have to have it. Other bytes may be those of another writer.
    Verify,
    /// It may replace what the bricks have.
    Restore,
}

/// The node's right to write.
#[derive(Debug, Clone, Copy, Default)]
struct Claim {
    /// QEMU's permissions.
    granted: Writing,
    /// The same, or more while QEMU checks new ones.
    wanted: Writing,
    /// What the locks stand for.
    held: Writing,
    /// Whether the node has had a claim since it was activated.
    has_past: bool,
    is_signed: bool,
    /// Whether renewals have to store the token, or the predecessor would never see this writer.
    owes_token: bool,
    /// Whether the locks have their lasting form.
    is_settled: bool,
    /// See [`Event::Company`].
    has_company: bool,
    /// The last change that the present claim gives no right to restore.
    since: Position,
    /// How often the locks are still to be taken again.
    renewals: u8,
}

/// Counts of ticks.
#[derive(Debug, Clone, Copy, Default)]
struct Timers {
    at_risk: u32,
    until_renewal: u32,
    /// Until the keeper tries again, and the pause after its next failure.
    pause: u32,
    next_pause: u32,
    is_confirmation_due: bool,
}

/// All that a node's decisions depend on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ledger {
    /// False for a node that never calls fsync, and so has no copies.
    keeps: bool,
    phase: Phase,
    /// The most serious fault since the node was last ready, and the error of the last one.
    fault: Fault,
    errno: Errno,
    /// Whether a lost connection explains these faults.
    was_disconnected: bool,
    /// The number of faults.
    epoch: u64,
    claim: Claim,
    timers: Timers,
    /// The last change that has ended.
    changed: Position,
    /// The last change whose request has succeeded without an fsync.
    acknowledged: Position,
    /// The last change that has certainly left the client.
    confirmed: Position,
    /// The last change that is durable.
    synced: Position,
    /// The last change from before a reopen, which has no copy.
    inherited: Position,
    /// See [`Event::Grown`].
    length: i64,
    /// The same, also after the end of the claim.
    written_length: i64,
}

impl Ledger {
    pub(super) fn new(keeps: bool) -> Self {
        Self {
            keeps,
            phase: Phase::Ready,
            fault: Fault::Length,
            errno: Errno::EIO,
            was_disconnected: false,
            epoch: 0,
            claim: Claim::default(),
            timers: Timers::default(),
            changed: Position(0),
            acknowledged: Position(0),
            confirmed: Position(0),
            synced: Position(0),
            inherited: Position(0),
            length: 0,
            written_length: 0,
        }
    }

    /// The ledger of the node that a reopen puts in place of this one. It has the claim if it `is_writable`.
    pub(super) fn reopened(self, keeps: bool, is_writable: bool) -> Self {
        let claim = Claim { is_settled: false, ..self.claim };
        let mut new = Self { keeps, claim, inherited: self.acknowledged, ..self };
        if self.phase != Phase::Ended {
            if !is_writable {
                let claim = Claim { has_company: claim.has_company, ..Claim::default() };
                return Self { claim, ..Self::new(keeps) };
            }
            if self.phase != Phase::Ready {
                new.apply(Event::Fault(self.fault.max(Fault::Outage), self.errno));
            }
        }
        new
    }

    pub(super) fn apply(&mut self, event: Event) {
        let Self { claim, timers, .. } = self;
        match event {
            Event::Checks(writing) => claim.wanted = claim.wanted.max(writing),
            Event::Sets(writing) => {
                (claim.granted, claim.wanted) = (writing, writing);
                claim.has_past |= claim.held.min(writing) != Writing::None;
            }
            Event::Aborts => claim.wanted = claim.granted,
            Event::Leaves => claim.has_past = false,
            Event::Claimed(mark, writing) => self.claimed(mark, writing),
            Event::Company => {
                let is_news = !std::mem::replace(&mut claim.has_company, true);
                if is_news && matches!(self.phase, Phase::Compare | Phase::Count | Phase::Resend) {
                    (self.phase, self.epoch) = (Phase::Measure, self.epoch.saturating_add(1));
                }
            }
            Event::Signed => (claim.is_signed, claim.owes_token) = (true, false),
            Event::SignedInVain => {
                (claim.is_signed, claim.owes_token) = (true, true);
                timers.until_renewal = timers.until_renewal.min(SECOND_RENEWAL_TICKS);
            }
            Event::Holds(writing) => self.holds(writing),
            Event::Relocks if claim.wanted == Writing::Shared => claim.held = claim.held.min(claim.wanted),
            Event::Relocks => {}
            Event::LocksUnsure => {
                claim.renewals = 2;
                (timers.until_renewal, timers.pause, timers.next_pause) = (0, 0, 0);
            }
            Event::Renewed => {
                claim.renewals = claim.renewals.saturating_sub(1);
                let is_soon = claim.renewals > 0 || claim.owes_token;
                timers.until_renewal = if is_soon { SECOND_RENEWAL_TICKS } else { RENEWAL_TICKS };
            }
            Event::Ends(errno) => self.end(errno),
            Event::Changed(bytes) => self.changed.0 = self.changed.0.saturating_add(bytes.max(CHANGE_BYTES)),
            Event::Acknowledged => self.acknowledged = self.changed,
            Event::Grown(length) => {
                (self.length, self.written_length) =
                    (self.length.max(length), self.written_length.max(length));
            }
            Event::Truncates(length) => {
                (self.length, self.written_length) =
                    (self.length.min(length), self.written_length.min(length));
            }
            Event::Confirmed(mark) => {
                timers.is_confirmation_due = false;
                if self.is_current(mark) && mark.phase == Phase::Ready {
                    self.confirmed = self.confirmed.max(mark.position);
                }
            }
            Event::Synced(mark) => {
                if self.would_count(mark) {
                    (self.synced, self.timers.at_risk) = (self.synced.max(mark.position), 0);
                }
            }
            Event::Fault(fault, errno) => self.fault(fault, errno),
            Event::Stepped(mark, outcome) => self.stepped(mark, outcome),
            Event::Tick(may_move) => self.tick(may_move),
            Event::KeeperFailed => {
                timers.pause = timers.next_pause.max(1);
                timers.next_pause = timers.pause.saturating_mul(2).min(MAX_PAUSE_TICKS);
            }
        }
    }

    fn claimed(&mut self, mark: Mark, held: Writing) {
        let has_nothing_to_recover = self.claim.held == Writing::None && self.changed == self.synced;
        if has_nothing_to_recover && self.is_current(mark) && self.phase != Phase::Ended {
            self.phase = Phase::Ready;
        }
        if self.phase == Phase::Lock {
            // A step in flight has signed and locked for the narrower claim.
            self.epoch = self.epoch.saturating_add(1);
        }
        let Claim { granted, wanted, since, has_company, renewals, .. } = self.claim;
        // A recovery may still restore what it could before.
        let may_restore = self.claim.held != Writing::None && !has_company;
        let since = if may_restore { since.max(self.confirmed) } else { self.changed };
        let wanted = wanted.max(held);
        self.claim = Claim { granted, wanted, held, since, renewals, has_past: true, ..Claim::default() };
        // Only a renewal makes the node count on a brick that has returned.
        let until_renewal = if renewals > 0 { self.timers.until_renewal } else { RENEWAL_TICKS };
        self.timers = Timers { until_renewal, ..Timers::default() };
    }

    fn holds(&mut self, held: Writing) {
        (self.claim.held, self.claim.is_settled) = (held, true);
        if held == Writing::None && self.phase != Phase::Ended {
            // The next writer answers for the image, also for what a node without fsyncs has left.
            (self.synced, self.length) = (self.changed, 0);
        }
    }

    // DIVERGES: a failed fsync ends no node whose changes can be found or sent again. The C driver ends the
    // node in any case. Test: `a_node_without_unflushed_changes_survives_a_failed_flush`.
    fn fault(&mut self, fault: Fault, errno: Errno) {
        if self.phase == Phase::Ended {
            return;
        }
        if fault == Fault::Sync && !self.keeps && self.is_at_risk() {
            return self.end(errno);
        }
        self.epoch = self.epoch.saturating_add(1);
        let is_of_connection = match fault {
            Fault::Length => false,
            Fault::Sync => [libc::ENOTCONN, libc::EBADFD, libc::EBADF].contains(&errno.code()),
            Fault::Quorum | Fault::Switch | Fault::Outage => true,
        };
        self.was_disconnected = is_of_connection || self.was_disconnected && self.phase != Phase::Ready;
        self.fault = match (self.phase, self.fault, fault) {
            (Phase::Ready, _, _) | (_, Fault::Length, _) => fault,
            (_, earlier, Fault::Length) => earlier,
            (_, Fault::Switch, Fault::Switch) => Fault::Switch,
            // The bricks that were missing may be back, and may be those of the image.
            _ => fault.max(Fault::Outage),
        };
        self.phase = if self.fault == Fault::Length { Phase::Measure } else { Phase::Drop };
        self.errno = errno;
        if fault != Fault::Sync {
            (self.timers.pause, self.timers.next_pause) = (0, 0);
        }
    }

    fn stepped(&mut self, mark: Mark, outcome: Outcome) {
        // The client has no write left, whatever has happened meanwhile. Its fsync may have been the fault.
        let is_valid = mark.phase == Phase::Drop || self.is_current(mark);
        if !is_valid || mark.phase != self.phase {
            return;
        }
        let needs_comparison = self.fault != Fault::Length && self.keeps && self.is_at_risk();
        self.phase = match (self.phase, outcome) {
            (Phase::Drop, _) => Phase::Lock,
            (Phase::Lock, _) => Phase::Measure,
            (Phase::Measure, _) if !needs_comparison => Phase::Ready,
            (Phase::Measure, _) if self.inherited > self.synced => Phase::Ended,
            // The brick's cache may have bytes that it will never write. Only a write would mend that.
            (Phase::Measure, _) if self.has_company() && !self.was_disconnected => Phase::Ended,
            (Phase::Measure, _) => Phase::Compare,
            (Phase::Compare, Outcome::Done) | (Phase::Count, _) => Phase::Resend,
            (Phase::Compare, Outcome::Missing) => Phase::Count,
            (Phase::Compare, Outcome::Lost) | (Phase::Ended, _) => Phase::Ended,
            (Phase::Resend | Phase::Ready, _) => Phase::Ready,
        };
        if mark.phase == Phase::Lock {
            (self.claim.is_signed, self.claim.is_settled, self.claim.renewals) = (true, true, 1);
            self.timers.until_renewal = SECOND_RENEWAL_TICKS;
        }
    }

    fn end(&mut self, errno: Errno) {
        if self.phase != Phase::Ended {
            (self.phase, self.errno, self.epoch) = (Phase::Ended, errno, self.epoch.saturating_add(1));
        }
    }

    fn tick(&mut self, may_move: bool) {
        let is_at_risk = self.is_at_risk();
        let Self { claim, timers, .. } = self;
        timers.at_risk = if is_at_risk { timers.at_risk.saturating_add(1) } else { 0 };
        timers.pause = timers.pause.saturating_sub(1);
        timers.until_renewal = timers.until_renewal.saturating_sub(1);
        timers.is_confirmation_due = true;
        if (may_move || claim.owes_token) && timers.until_renewal == 0 {
            claim.renewals = claim.renewals.max(1);
        }
    }

    /// What `actor` has to do next.
    #[inline]
    pub(super) fn step(&self, actor: Actor) -> Step {
        let needed = self.claim.granted.max(Writing::Shared);
        match (actor, self.phase) {
            (Actor::Keeper, _) => self.keeper_step(),
            (_, Phase::Ended) => Step::Fail(self.errno),
            (Actor::Read, _) if self.claim.held == Writing::None => Step::Go,
            // QEMU has asked before. But a program that calls the C ABI need not set permissions.
            (Actor::Change, _) if self.claim.held < needed => Step::Claim(needed),
            (Actor::Change, Phase::Ready) if !self.claim.is_signed => Step::Sign,
            (_, Phase::Ready) => Step::Go,
            (_, phase) => Step::Recover(phase),
        }
    }

    fn keeper_step(&self) -> Step {
        let Claim { held, is_signed, renewals, .. } = self.claim;
        match (self.phase, self.form()) {
            _ if held == Writing::None => Step::Go,
            (_, Some(Writing::None)) => Step::Hold,
            (Phase::Drop, _) => Step::Recover(Phase::Drop),
            // Only a request replaces data. A successor with QEMU's driver may have written it, and left.
            (Phase::Count, _) => Step::Go,
            _ if self.timers.pause > 0 => Step::Go,
            (Phase::Ready, _) if !is_signed => Step::Sign,
            (Phase::Ready, Some(_)) => Step::Hold,
            (Phase::Ready, None) if renewals > 0 && self.timers.until_renewal == 0 => Step::Renew,
            (Phase::Ready, None) => Step::Go,
            (phase, _) => Step::Recover(phase),
        }
    }

    /// What the locks have to stand for from now on, unless they have that form.
    pub(super) fn form(&self) -> Option<Writing> {
        let Claim { held, wanted, is_settled, .. } = self.claim;
        let lasting = held.min(wanted).max(Writing::Shared);
        // Changes at risk keep the claim, as a recovery may have to send them again.
        let is_done = wanted == Writing::None && !(self.keeps && self.is_at_risk());
        match self.phase {
            _ if held == Writing::None => None,
            phase if phase == Phase::Ended || is_done => Some(Writing::None),
            Phase::Ready if !is_settled || lasting < held => Some(lasting),
            // In a recovery, only the token says whether the node may take locks.
            _ => None,
        }
    }

    /// The step for QEMU's check of new permissions. QEMU relies on it that the present ones pass, and aborts
    /// if a mirror job can't give them back at its end. A node that has ended writes nothing, so all pass.
    pub(super) fn check(&self, writing: Writing) -> Step {
        let is_new = writing > self.claim.granted.max(self.claim.held);
        if is_new && self.phase != Phase::Ended { Step::Claim(writing) } else { Step::Go }
    }

    /// Whether the node has a claim, and hasn't recovered since a fault.
    pub(super) fn is_claim_in_doubt(&self) -> bool {
        self.claim.held != Writing::None && !matches!(self.phase, Phase::Ready | Phase::Ended)
    }

    /// Whether the bricks have just granted the claim, and the keeper has yet to settle it.
    pub(super) fn is_claim_new(&self) -> bool {
        self.phase == Phase::Ready && !self.claim.is_settled
    }

    /// Whether a claim that has failed counts as one whose locks an outage has ended. QEMU aborts if a guest
    /// can't get its image back, at the end of a job or from a snapshot that has failed. A `cont` survives
    /// the refusal of its activation, but qcow2 doesn't survive a read that fails in it.
    pub(super) fn may_presume(&self, writing: Writing, obstacle: Obstacle) -> bool {
        let worst = if self.claim.has_past { Obstacle::Outage } else { Obstacle::OldLocks };
        obstacle <= worst && !(self.claim.has_company && writing == Writing::Alone)
    }

    /// The work for the background. `is_memory_due` says that the copies have grown by much.
    #[inline]
    pub(super) fn chore(&self, is_memory_due: bool) -> Option<Chore> {
        let Self { claim, timers, .. } = self;
        if self.phase != Phase::Ready || !self.keeps || !self.is_at_risk() {
            None
        } else if timers.at_risk >= RISK_TICKS || claim.wanted == Writing::None {
            Some(Chore::SyncPatiently)
        } else if self.unsynced_bytes() >= SYNC_BYTES {
            Some(Chore::Sync)
        } else if claim.since > self.synced.max(self.confirmed) {
            // The claim gives no right to restore these changes.
            Some(Chore::SyncPatiently)
        } else if claim.held == Writing::Alone {
            // Unlike a checksum, an fsync keeps the node able to survive a power cut.
            (is_memory_due || self.confirmed > self.synced).then_some(Chore::Sync)
        } else {
            let is_due = is_memory_due || timers.is_confirmation_due;
            (is_due && self.acknowledged > self.confirmed).then_some(Chore::Confirm)
        }
    }

    /// The work that frees the copies for a change that finds no room.
    pub(super) fn chore_for_room(&self) -> Chore {
        if self.unsynced_bytes() < MAX_BYTES { Chore::Confirm } else { Chore::Sync }
    }

    /// What a recovery does with the change that has ended at `position`.
    ///
    /// A node that shares the image can't tell a loss from a later write of a client that takes no locks. So
    /// it restores only what its own client may have dropped, and would otherwise have sent late.
    pub(super) fn treatment(&self, position: Position) -> Treatment {
        let Claim { held, has_company, since, .. } = self.claim;
        let (is_of_claim, is_confirmed) = (position > since, position <= self.confirmed);
        if is_of_claim && (held == Writing::Alone || !has_company && !is_confirmed) {
            Treatment::Restore
        } else if is_confirmed && self.fault == Fault::Switch {
            Treatment::Skip
        } else {
            Treatment::Verify
        }
    }

    #[inline]
    pub(super) fn mark(&self) -> Mark {
        Mark { epoch: self.epoch, phase: self.phase, position: self.changed }
    }

    /// Whether there was no fault since `mark`.
    #[inline]
    pub(super) fn is_current(&self, mark: Mark) -> bool {
        self.epoch == mark.epoch
    }

    /// Whether an fsync that began at `mark`, and has succeeded, has made the changes before it durable.
    pub(super) fn would_count(&self, mark: Mark) -> bool {
        self.is_current(mark)
            && match mark.phase {
                Phase::Ready | Phase::Resend => true,
                // No brick has come back in place of another, so the fsync has reached those with the data.
                Phase::Drop => self.fault == Fault::Quorum,
                Phase::Measure => self.fault == Fault::Length,
                Phase::Lock | Phase::Compare | Phase::Count | Phase::Ended => false,
            }
    }

    /// Whether an acknowledged change is not durable yet.
    #[inline]
    pub(super) fn is_at_risk(&self) -> bool {
        self.acknowledged > self.synced
    }

    /// Whether the node has to call fsync for any change, also for one that has failed.
    pub(super) fn needs_sync(&self) -> bool {
        self.keeps && self.changed > self.synced
    }

    /// Whether the client may hold writes back that it has to drop, also of a change that hasn't ended.
    pub(super) fn has_to_drop(&self) -> bool {
        self.phase == Phase::Drop
    }

    /// Whether a write may ask for its own sync. Any failure of it then counts as that of an fsync, so the
    /// changes at risk would have to be sent again, which a full volume or a sharer prevents.
    pub(super) fn may_sync_in_write(&self) -> bool {
        self.keeps && self.claim.held == Writing::Alone && !self.is_at_risk()
    }

    fn unsynced_bytes(&self) -> u64 {
        self.acknowledged.0.saturating_sub(self.synced.0)
    }

    /// Why acknowledged changes may be lost if the node closes now.
    pub(super) fn loss(&self) -> Option<Errno> {
        let is_in_doubt = self.phase == Phase::Ended || self.keeps && self.phase != Phase::Ready;
        (is_in_doubt && self.is_at_risk()).then_some(self.errno)
    }

    /// Whether a power cut may have lost changes that the node can't look for.
    pub(super) fn is_blind(&self) -> bool {
        !self.keeps && self.is_at_risk() && self.phase == Phase::Drop && self.fault == Fault::Outage
    }

    #[inline]
    pub(super) fn keeps(&self) -> bool {
        self.keeps
    }

    /// Whether another writer may change a range between a read and a write of this node.
    pub(super) fn has_company(&self) -> bool {
        self.claim.has_company && self.claim.held != Writing::Alone
    }

    /// Whether nobody else has written since the last fault or change of the permissions, or can write now.
    #[inline]
    pub(super) fn is_alone(&self) -> bool {
        self.phase == Phase::Ready && self.claim.held.min(self.claim.granted) == Writing::Alone
    }

    #[inline]
    pub(super) fn faults(&self) -> u64 {
        self.epoch
    }

    /// Whether the faults since the node was last ready may have ended its locks.
    pub(super) fn was_disconnected(&self) -> bool {
        self.was_disconnected
    }

    pub(super) fn has_ended(&self) -> bool {
        self.phase == Phase::Ended
    }

    pub(super) fn owes_token(&self) -> bool {
        self.claim.owes_token
    }

    pub(super) fn held(&self) -> Writing {
        self.claim.held
    }

    pub(super) fn synced(&self) -> Position {
        self.synced
    }

    pub(super) fn confirmed(&self) -> Position {
        self.confirmed
    }

    /// The least length that the file has to have.
    pub(super) fn length(&self) -> i64 {
        self.length
    }

    /// The length that the node's changes have given the file. Another writer may have cut it since.
    pub(super) fn written_length(&self) -> i64 {
        self.written_length
    }
}

#[cfg(test)]
#[path = "ledger_tests.rs"]
mod tests;
