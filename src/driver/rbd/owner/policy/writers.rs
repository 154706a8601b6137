// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The other writers of the image: when this node makes a roll call, what it answers to theirs, and what both
//! mean for its [admission](super::admission) and its cache. No I/O.
//!
//! - A writer is judged when its device gets the disk, and at each activation. An export or a tool is
//!   judged at its first write; until then it refuses nobody, and breaks no lock. The start of a backup or
//!   of a commit counts as a write to its target.
//! - A writer that was admitted stays so, unless a successor was admitted without seeing it.
//! - A device and an export that share one node count as one writer.
//! - A node that was refused writes nothing, and takes no lock.
//! - While another writer has the image, nothing is cached.
//!
//! The map option `exclusive` also keeps out the later clients with librbd, and takes nothing from an earlier
//! one.

use std::mem;
use std::time::{Duration, Instant};

use super::Policy;
use super::admission::{Admission, Answer, Caller, Event, Roll, Verdict, decide};
use super::motive::{Holder, Motive};
use crate::driver::rbd::error::{Error, Rival};
use crate::driver::rbd::format::roll_call::{Card, Role};
use crate::driver::rbd::owner::lock::State;
use crate::driver::rbd::refusal::Writing;

/// The time between two roll calls of a node that would cache if it were alone. Nobody notifies a close.
const COMPANY_CHECK: Duration = Duration::from_secs(10);
/// The same while a client is silent.
const SILENCE_CHECK: Duration = Duration::from_secs(5);
/// For how long a roll call can admit a later writer. Nobody notifies that the image has become a VM's base.
const UNUSED_ROLL: Duration = Duration::from_secs(30);

/// The events of the admission.
impl Policy {
    pub(super) fn apply(&mut self, event: Event) {
        self.admission = self.admission.after(event);
        self.is_asked_by_backup &= !matches!(event, Event::Ask | Event::Offer | Event::Withdraw);
        if matches!(self.admission, Admission::Absent | Admission::Idle) {
            (self.admitted, self.refusal) = (Writing::None, None);
        }
    }

    /// The node has got a writer, a stricter one, or its writer back.
    pub(super) fn get_writer(&mut self) {
        let writing = self.permission.prepared;
        // Nobody can have refused the source of a shared image, so it writes even if the header is away.
        // And the writer that was admitted may have moved to another node of this process.
        let may_be_replaced = self.migration.is_activating() || self.others.has_local_writer;
        let is_judged_again = may_be_replaced && !self.facts.is_shared;
        let is_resumed = self.migration.is_activating() && self.facts.is_shared && writing <= self.admitted;
        // A guest that waits for the owner keeps its place when a job gives it its permission back.
        let waiting = if self.admission == Admission::Waiting { self.last_writer } else { Writing::None };
        // An export that has written stays admitted when a job gives it its permission back.
        let is_back = self.is_below_writer && self.admitted >= writing && !self.migration.is_activating();
        if writing == Writing::Shared && !self.facts.is_exclusive && !is_resumed && !is_back {
            self.apply(Event::Offer);
        } else if writing > self.admitted.max(waiting) || is_judged_again {
            self.apply(Event::Ask);
        } else if !self.migration.is_activating() && self.admission == Admission::Admitted {
            return;
        }
        self.others.require_call();
    }

    /// The writer that was prepared has not come.
    pub(super) fn withdraw_writer(&mut self) {
        let admitted = self.admitted;
        self.apply(Event::Withdraw);
        (self.others.earlier, self.others.has_found_no_owner) = (None, false);
        if self.has_writer() {
            self.get_writer();
        }
        // The source of a migration may be activated again.
        self.admitted = if self.migration.is_activating() { admitted } else { Writing::None };
    }

    /// A commit has not started, so the base still stands for its guest.
    pub(super) fn restore_claim(&mut self) {
        if self.was_admitted && self.is_base_of_sole_writer() {
            (self.admission, self.admitted) = (Admission::Admitted, Writing::Alone);
            self.miss();
        }
    }

    fn is_base_of_sole_writer(&self) -> bool {
        self.is_base && !self.has_writer() && self.last_writer == Writing::Alone && !self.facts.is_shared
    }

    /// Records that the node is about to change data, or to claim the lock.
    pub(crate) fn begin_change(&mut self) {
        self.is_asked_by_backup = false;
        if self.admission == Admission::Idle {
            self.apply(Event::Ask);
        }
    }

    /// Records that the watch is lost, so that roll calls may have been missed.
    pub(crate) fn lose_watch(&mut self) {
        self.others.hear_rival(0);
        self.miss();
        if self.permission.has_had_writer() {
            self.others.hear_writer();
            self.others.require_call();
        }
    }

    /// A rival may have been admitted without this node's answer. That can't happen to the owner of the lock:
    /// a roll call waits for its answer, or breaks its lock.
    fn miss(&mut self) {
        let answers = self.writes() || !self.is_inactive() && self.lasting_claim().is_some();
        let is_protected = self.facts.state == State::Locked && answers;
        let may_lapse = self.admitted != Writing::None && !self.facts.is_shared;
        if may_lapse && (!is_protected || self.migration.is_standby()) {
            self.apply(Event::Miss);
            self.others.require_call();
        }
    }

    /// Precedes a request for the lock. True if a roll call has to come first: the owner may be a successor
    /// whose own call this node has missed.
    pub(crate) fn doubt_owner(&mut self, owner: u64) -> bool {
        let is_new = self.others.judged_owner.replace(owner) != Some(owner);
        if is_new && self.admission == Admission::Admitted && self.is_alone() {
            self.miss();
            return self.admission == Admission::Lapsed;
        }
        false
    }

    /// Whether the node may change data. Needs no [`Facts`](super::Facts).
    pub(crate) fn is_admitted(&self) -> bool {
        self.admission.allows_writes()
    }

    /// Whether a writer of another process has replaced one that was admitted.
    pub(crate) fn is_ousted(&self) -> bool {
        self.admission == Admission::Refused && self.admitted != Writing::None && !self.has_local_rival
    }

    /// Whether writes wait for a roll call.
    pub(crate) fn is_pending(&self) -> bool {
        self.admission.is_pending()
    }

    /// Whether another client may refuse the node's next write.
    pub(crate) fn is_in_doubt(&self) -> bool {
        !self.is_admitted() && !self.facts.is_shared
    }

    /// Whether only the lock of a dead owner keeps the node from its admission.
    pub(crate) fn awaits_dead_owner(&self) -> bool {
        self.admission == Admission::Waiting && self.others.has_dead_owner
    }

    /// Who has refused the node's writer, unless it has asked again since.
    pub(crate) fn last_rival(&self) -> Option<Rival> {
        let of_export = || self.others.last_rival.clone().filter(|_| self.admission == Admission::Idle);
        self.refusal.clone().or_else(of_export)
    }

    /// As [`Policy::is_admitted`], but a lasting refusal is an error.
    pub(crate) fn check_admission(&self) -> Result<bool, Error> {
        self.refusal.clone().map_or(Ok(self.is_admitted()), |rival| Err(rival.into()))
    }

    /// Records a refusal, and returns it. An export has cached nothing of the disk before its first write, so
    /// it is judged again at its next one.
    pub(crate) fn refuse(&mut self, rival: Rival) -> Error {
        // A new backup has yet to get its permission.
        let is_export = [self.permission.prepared, self.permission.committed] == [Writing::Shared; 2]
            && !self.facts.is_exclusive;
        let is_lasting = !is_export || self.admitted != Writing::None;
        self.apply(if is_lasting { Event::Refuse } else { Event::Offer });
        if self.admission == Admission::Refused {
            self.refusal.get_or_insert_with(|| rival.clone());
        }
        // A target that refuses its source has run the VM.
        (self.others.last_rival, self.migration.target) = (Some(rival.clone()), None);
        if !self.is_former_writers_base() {
            self.give_up();
        }
        rival.into()
    }

    /// Whether a write may be acknowledged before it is durable. Another writer would read old data, or have
    /// its newer data overwritten. A device that shares its disk may get a neighbour with librbd unnoticed.
    // DIVERGES: nothing is cached beside another writer. librbd sends each write at once, and doesn't wait
    // for it. Test: `rbd_writer_caches_nothing_while_another_one_has_the_image`.
    pub(crate) fn may_cache(&self) -> bool {
        let is_alone = match self.permission.prepared {
            Writing::None => true,
            // It refuses the other writers, but for librbd and those with which it was admitted.
            _ if self.is_alone() && !self.was_shared => {
                !self.others.has_local_writer && !self.others.has_borrower
            }
            _ => !self.others.has_writer,
        };
        is_alone && !self.is_shared_on_purpose()
    }

    fn is_shared_on_purpose(&self) -> bool {
        let has_option = self.facts.is_shared && self.facts.state != State::Disabled;
        self.permission.prepared == Writing::Device
            || self.permission.prepared == Writing::Alone && has_option
    }
}

/// This node's roll calls.
impl Policy {
    /// Whether a job has to be started for a roll call. `is_cached` is the node's cache mode.
    pub(crate) fn schedule_call(&mut self, is_cached: bool) -> bool {
        let would_cache = is_cached && self.admission == Admission::Admitted && !self.is_shared_on_purpose();
        let renews = self.renews_claim();
        let repeats = self.others.has_silent && self.is_admitted();
        let is_due = match self.others.scheduled {
            None => self.others.is_call_due || renews,
            Some(last) if repeats => last.elapsed() >= SILENCE_CHECK,
            Some(last) => (renews || would_cache && !self.may_cache()) && last.elapsed() >= COMPANY_CHECK,
        };
        if !is_due || !(self.takes_back() || renews) {
            return false;
        }
        (self.others.is_call_due, self.others.scheduled) = (true, Some(Instant::now()));
        true
    }

    /// Whether a job has to be started for the roll call of an activation. QEMU says only later who writes.
    pub(crate) fn schedule_early_call(&mut self) -> bool {
        let is_due = !self.is_read_only && !mem::replace(&mut self.others.has_called_early, true);
        self.others.is_call_due |= is_due;
        is_due
    }

    /// Whether the node has a reason for a roll call in the background.
    pub(crate) fn calls_roll(&self) -> bool {
        self.takes_back() || self.renews_claim() || self.is_early() && self.others.is_call_due
    }

    /// Whether the node is a base whose [lasting claim](Policy::lasting_claim) has lapsed or was not heard by
    /// all, or whose guest was still waiting for its predecessor.
    fn renews_claim(&self) -> bool {
        let is_active = !self.is_inactive() && !self.is_early() && !self.facts.is_down;
        let is_unheard = self.others.has_silent && self.lasting_claim().is_some();
        let is_due = is_unheard || matches!(self.admission, Admission::Lapsed | Admission::Waiting);
        self.is_base && is_due && is_active
    }

    fn is_early(&self) -> bool {
        self.others.has_called_early
            && !self.writes()
            && (self.is_inactive() || self.migration.is_activating())
    }

    /// Whether a roll call is needed if no other client has the lock.
    pub(crate) fn needs_call(&self) -> bool {
        self.admission.is_pending()
            || self.others.is_call_due
            || self.facts.is_exclusive && self.others.earlier.is_none()
    }

    /// Whether the node has all that a roll call could tell it: it keeps the lock.
    pub(crate) fn is_settled(&self) -> bool {
        self.facts.is_exclusive && self.others.earlier.is_some() && self.is_admitted()
    }

    /// Whether a roll call has to precede an acquisition of the lock.
    pub(crate) fn is_judged_before(&self, motive: Motive) -> bool {
        self.is_newcomer()
            || self.admission == Admission::Lapsed
            || self.admission.is_pending() && matches!(motive, Motive::Write | Motive::Growth)
    }

    /// With `exclusive` a reader is judged, too: it would take the lock to replay a journal.
    fn is_newcomer(&self) -> bool {
        let is_new = matches!(self.admission, Admission::Absent | Admission::Candidate | Admission::Waiting);
        self.facts.is_exclusive && is_new && !self.has_been_inactive()
    }

    /// The role that the node has once it is admitted.
    fn claim(&self) -> Role {
        match () {
            () if self.is_early() => Role::Alone,
            () if !self.writes() => {
                self.lasting_claim().filter(|_| self.is_base && !self.is_inactive()).unwrap_or(Role::Reader)
            }
            () if self.withholds_lock() => Role::Keeper,
            () if self.is_alone() => Role::Alone,
            () => Role::Writer,
        }
    }

    /// The claim of a backup that is waiting for its start.
    pub(crate) fn backup_claim(&self) -> Option<Role> {
        self.is_backup_starting().then(|| self.claim())
    }

    /// Begins a roll call: the node's card, and a roll without answers. If a `backup` has stopped waiting,
    /// the call keeps its claim, and so can admit its next attempt.
    pub(crate) fn begin_call(&self, backup: Option<Role>) -> (Card, Roll) {
        let is_activating = self.is_early() || self.migration.is_activating();
        let claim = backup.filter(|_| !self.writes()).unwrap_or_else(|| self.claim());
        let roll = Roll { claim, heard: self.others.heard, ..Roll::default() };
        (Card { is_activating, ..Card::of(roll.claim) }, roll)
    }

    /// Whether the node refuses others while its own claim is open, and is no veteran that yields.
    fn is_unsure(&self) -> bool {
        self.admission == Admission::Lapsed && !self.migration.is_standby()
            || self.admission == Admission::Waiting && self.admitted == Writing::None
    }

    fn caller(&self, is_for_write: bool) -> Caller {
        let (is_newcomer, is_pending) = (self.is_newcomer(), self.admission.is_pending());
        let is_judged = if is_newcomer {
            // A newcomer owns the lock after a replay, or from a former guest. That keeps out no base.
            self.facts.state != State::Locked || (self.is_base || self.was_admitted) && is_pending
        } else {
            // A rollback has no permission to write: QEMU detaches the format for it.
            is_pending && !self.is_early() && !self.facts.is_shared
        };
        Caller {
            instance: self.facts.instance,
            heard: self.others.heard,
            is_judged,
            is_alone: self.is_alone() || self.is_base_of_sole_writer(),
            is_veteran: self.admitted != Writing::None,
            is_commit: self.may_be_commit && self.has_writer() && self.admission != Admission::Lapsed,
            is_running: self.admission == Admission::Waiting
                || self.has_been_inactive() && self.is_below_guest && self.has_had_writer(),
            is_target: self.migration.is_standby(),
            is_unsure: self.is_unsure(),
            has_guest: self.has_guest,
            is_exclusive: self.facts.is_exclusive && !self.is_early(),
            is_newcomer,
            has_found_no_owner: self.others.has_found_no_owner,
            // A VM that restarts after its host was cut off may only read for a long time. The old VM has to
            // be blocklisted all the same before its host returns.
            breaks: self.wants_for_writer()
                && (self.is_alone() || (is_for_write || self.is_backup_starting()) && is_judged)
                || self.is_base_of_sole_writer() && self.admission == Admission::Waiting && is_judged,
            awaits_caches: is_pending && self.facts.state == State::Disabled,
            target: self.migration.target,
            companions: self.others.companions.clone(),
        }
    }

    /// Admits the node by the roll call that it has made before its writer asked, if that still holds.
    pub(crate) fn admit_by_unused_roll(&mut self) -> bool {
        if self.admission != Admission::Candidate || !self.writes() {
            return false;
        }
        let Some((roll, made)) = self.others.unused.take() else { return false };
        let is_admitted = roll.heard == self.others.heard
            && made.elapsed() < UNUSED_ROLL
            && self.is_covered_by(&roll)
            && decide(&self.caller(false), &roll) == Verdict::Admit;
        if is_admitted {
            self.pass(&roll);
        }
        is_admitted
    }

    /// Whether the other clients have heard a claim that is as strict as the node's present one.
    fn is_covered_by(&self, roll: &Roll) -> bool {
        matches!(roll.claim, Role::Alone | Role::Keeper) || [roll.claim, Role::Reader].contains(&self.claim())
    }

    /// Judges a roll call, and applies the verdict. A refusal is left to [`Policy::refuse`].
    pub(crate) fn conclude(&mut self, roll: &Roll, is_for_write: bool) -> Verdict {
        if !self.is_covered_by(roll) {
            return Verdict::Repeat(Duration::ZERO);
        }
        self.note_writers(roll);
        self.others.has_dead_owner = matches!(roll.owner, Some((_, Holder::Dead)));
        let verdict = decide(&self.caller(is_for_write), roll);
        match verdict {
            Verdict::Admit if self.admission == Admission::Idle || self.is_early() => {
                (self.others.unused, self.others.is_call_due) = (Some((roll.clone(), Instant::now())), false);
            }
            Verdict::Admit => {
                let is_unused = self.admission == Admission::Absent || self.is_base && !self.has_writer();
                if is_unused && !self.facts.is_exclusive {
                    // A backup has stopped waiting for this result, and may try again.
                    self.others.unused = Some((roll.clone(), Instant::now()));
                }
                self.pass(roll);
            }
            Verdict::Wait(_) | Verdict::Verify | Verdict::Break => {
                let is_owner_away = roll.owner.is_some_and(|(_, holder)| holder != Holder::Live);
                self.others.has_found_no_owner |= !is_owner_away && self.withholds_lock();
                self.apply(Event::Wait);
            }
            Verdict::Refuse(ref rival) => self.has_local_rival = rival.is_local,
            Verdict::Repeat(_) => {}
        }
        verdict
    }

    /// A client with librbd doesn't say whether it writes. With a lock it does so as the owner. A silent
    /// client may be a frozen writer, which doesn't call again when it continues.
    fn note_writers(&mut self, roll: &Roll) {
        let may_write = |client| {
            self.facts.state == State::Disabled || roll.is_owner(client) || self.promised_to == Some(client)
        };
        let writes = |answer: &&Answer| match answer.card.role {
            Role::Reader | Role::Inactive => false,
            Role::Unknown => may_write(answer.client),
            Role::Idle | Role::Writer | Role::Alone | Role::Base | Role::Keeper => true,
        };
        let writers = || roll.answers.iter().filter(writes);
        let has_writer = writers().next().is_some() || !roll.silent.is_empty();
        let has_local_writer = writers().any(|answer| answer.is_local);
        let mut present = writers().map(|answer| answer.client).chain(roll.silent.iter().copied());
        let has_borrower = present.any(|client| self.promised_to == Some(client));
        let is_outdated = roll.heard != self.others.heard;
        self.others.has_writer = has_writer || is_outdated && self.others.has_writer;
        self.others.has_borrower = has_borrower || is_outdated && self.others.has_borrower;
        self.others.has_silent = !roll.silent.is_empty();
        self.others.has_local_writer = has_local_writer || is_outdated && self.others.has_local_writer;
    }

    fn pass(&mut self, roll: &Roll) {
        let present = || roll.answers.iter().filter(|answer| answer.card.role != Role::Reader);
        if self.facts.is_shared {
            self.others
                .add_companions(present().map(|answer| answer.client).chain(roll.silent.iter().copied()));
        }
        // They get the lock whenever they ask.
        let earlier = present().map(|answer| answer.client).chain(roll.silent.iter().copied());
        if self.withholds_lock() {
            self.others.earlier = Some(earlier.collect());
            let writes =
                |it: &&Answer| matches!(it.card.role, Role::Writer | Role::Keeper) && !it.card.yields;
            let was_running = matches!(self.admission, Admission::Admitted | Admission::Lapsed);
            let silent = roll.silent.iter().copied().filter(|_| was_running);
            self.others.sharers = present().filter(writes).map(|it| it.client).chain(silent).collect();
        }
        // A write may have made the call before a job was started for it.
        self.others.scheduled.get_or_insert_with(Instant::now);
        self.others.is_call_due = false;
        if self.admission.is_pending() {
            // A keeper has refused all others, so it is not judged again when a stricter writer comes.
            self.admitted = match self.permission.prepared {
                _ if self.facts.is_exclusive => Writing::Alone,
                Writing::None if self.is_base => self.last_writer,
                // The node keeps its precedence, but a guest is judged again: the call has claimed nothing.
                Writing::None if self.is_inactive() => self.admitted,
                Writing::None => self.admitted.min(Writing::Shared),
                writing => writing,
            };
            self.was_admitted |= self.admitted > Writing::Shared;
            self.is_stranger = false;
            self.apply(Event::Pass);
        }
    }
}

/// The roll calls of other clients.
impl Policy {
    /// Records the roll call of another client, and returns this node's answer.
    pub(crate) fn answer_roll_call(&mut self, call: &Answer) -> Card {
        let answer = self.card(call.client);
        if matches!(call.card.role, Role::Reader | Role::Inactive | Role::Idle) {
            return answer;
        }
        // Beside a writer that shares, a neighbour may be activated, too.
        let was_alone = self.admitted == Writing::Alone && !self.facts.is_shared;
        let is_target = match call.card.role {
            Role::Unknown => was_alone,
            _ => call.card.is_activating && (was_alone || !self.others.has_writer),
        };
        if is_target {
            self.migration.hear_activation(call.client);
        }
        self.others.hear_writer();
        self.others.has_local_writer |= call.is_local;
        if call.card.role != Role::Writer || self.claim() != Role::Writer {
            self.others.hear_rival(call.client);
            self.miss();
        }
        answer
    }

    /// Whether an export that has not written gives the lock to the caller. A VM needs it from its start.
    pub(crate) fn gives_way_to(&self, call: &Card) -> bool {
        self.admission == Admission::Idle && self.facts.state == State::Locked && call.role == Role::Alone
    }

    /// Whether a keeper may have shared the disk with a client before it began to keep the lock. That client
    /// may get the setting later, and is judged again as soon as it hears the keeper.
    fn has_shared_with(&self, client: u64) -> bool {
        let has_shared = match self.others.earlier {
            Some(_) => self.others.sharers.contains(&client),
            None => self.admission != Admission::Waiting,
        };
        has_shared && self.withholds_lock() && !self.is_alone()
    }

    /// The role of a node whose guest was admitted, and still relies on the image without a permission to
    /// write: the image is its base now, or a mirror job is ending.
    fn lasting_claim(&self) -> Option<Role> {
        let was_alone = self.last_writer == Writing::Alone && !self.facts.is_shared;
        match () {
            () if self.admitted == Writing::None => None,
            () if self.is_base => (was_alone && self.admission == Admission::Admitted).then_some(Role::Alone),
            // A node stays `Activating` if its guest is refused.
            () if !self.is_below_guest || self.is_read_only || self.migration.is_activating() => None,
            () => Some(if was_alone { Role::Alone } else { Role::Writer }),
        }
    }

    fn card(&self, caller: u64) -> Card {
        let is_companion = self.others.companions.contains(&caller) && !self.withholds_lock();
        let role = match self.admission {
            _ if self.is_inactive() => Role::Inactive,
            _ if self.facts.is_down => Role::Reader,
            // Also as a base: its successor has to be able to migrate.
            Admission::Refused => Role::Reader,
            _ if !self.writes()
                && !is_companion
                && let Some(role) = self.lasting_claim() =>
            {
                role
            }
            // No writer can change a base that is a snapshot.
            _ if !self.writes() && self.is_base && self.is_lockable => return Card::of(Role::Base),
            _ if !self.writes() => Role::Reader,
            Admission::Absent | Admission::Idle | Admission::Candidate => Role::Idle,
            _ if is_companion => Role::Idle,
            _ if self.has_shared_with(caller) => Role::Writer,
            Admission::Waiting | Admission::Admitted | Admission::Lapsed => self.claim(),
        };
        Card {
            yields: match role {
                Role::Inactive => !self.has_had_writer() || self.is_base,
                _ => self.admission == Admission::Waiting || self.migration.is_standby(),
            },
            is_unsure: self.is_unsure(),
            ..Card::of(role)
        }
    }
}
