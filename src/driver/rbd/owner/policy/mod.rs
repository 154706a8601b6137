// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The policy of the exclusive lock: when this client takes the lock, keeps it and gives it up, and who runs
//! an operation. No I/O. `tests/qemu/rbd/lock_table.md` has the measured results.
//!
//! A client takes the lock only for a [`Motive`], and keeps it until a [`Release`]. A node with a writer
//! takes it back when it is free. [`Policy`] connects four machines:
//!
//! | machine | says |
//! | --- | --- |
//! | [`motive`] | what a client that wants the lock does about another holder |
//! | [`permission`] | whether QEMU lets anything write, and would survive a refusal |
//! | [`migration`] | whether this process may run the VM |
//! | [`admission`] | whether other writers let this one write; [`writers`] has its events |

mod admission;
mod migration;
mod motive;
mod others;
mod permission;
mod writers;

pub(crate) use admission::Occasion;
pub(super) use admission::{Answer, Roll, Verdict};
pub(super) use motive::{Holder, Step};
pub(crate) use motive::{Motive, Release};

use std::mem;
use std::time::{Duration, Instant};

use super::lock::State;
use crate::driver::rbd::error::Rival;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::refusal::{Access, Users, Writing};
use admission::{Admission, Event};
use migration::Migration;
use others::Others;
use permission::Permission;

/// The time between two attempts of block status to acquire the lock, as in librbd.
const STATUS_RETRY: Duration = Duration::from_secs(5);

/// What the policy depends on, and doesn't decide. `Owner::policy` brings it up to date.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) state: State,
    /// The instance id of this client.
    pub(super) instance: u64,
    /// The map option `exclusive` is set.
    pub(super) is_exclusive: bool,
    /// The image is shared on purpose: it has no lock, or the map option `rw` without `exclusive`.
    pub(super) is_shared: bool,
    /// The node stays down for writes.
    pub(super) is_down: bool,
    /// The image has a journal that this client has not replayed since it acquired the lock.
    pub(super) needs_replay: bool,
    /// The client is not blocklisted, has a watch, and knows the header.
    pub(super) is_current: bool,
}

/// The backup that has the node as its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Backup {
    #[default]
    None,
    /// Its first permission is prepared, and may be refused.
    Starting,
    Running,
}

/// The decisions about the lock of an open image, and all that they remember.
#[derive(Debug, Default)]
pub(crate) struct Policy {
    facts: Facts,
    pub(super) is_read_only: bool,
    /// The node could be opened for writing: see [`Policy::set_lockable`].
    is_lockable: bool,
    /// Why this client has last taken the lock, or tried to. `None` once it gives the lock up by itself. The
    /// motive outlasts a release on request.
    motive: Option<Motive>,
    /// The node has begun a write or a discard.
    has_written: bool,
    /// See [`Policy::begin_for_writer`].
    begun: Option<Motive>,
    /// The client that this one has last promised the lock to.
    promised_to: Option<u64>,
    /// When block status has last tried to acquire the lock.
    status_attempt: Option<Instant>,
    permission: Permission,
    /// See [`Users::is_base`].
    is_base: bool,
    /// See [`Users::has_guest`]. At the end of a mirror job, the guest lacks its permission for a moment.
    is_below_guest: bool,
    /// See [`Users::wants_write`].
    is_below_writer: bool,
    /// The image has been shared on purpose since a writer was admitted.
    was_shared: bool,
    /// The writer has come to a base, and not at the end of a migration.
    may_be_commit: bool,
    /// The last writer that QEMU has committed.
    last_writer: Writing,
    backup: Backup,
    /// Only that backup has asked for the admission, and nothing has been written since.
    is_asked_by_backup: bool,
    migration: Migration,
    admission: Admission,
    /// The writer that was last admitted, unless another one has replaced it.
    admitted: Writing,
    /// A guest, or a writer that shares nothing, has ever been admitted. It may still rely on the image.
    was_admitted: bool,
    /// See [`Users::has_guest`]; as of the writer's arrival.
    has_guest: bool,
    /// The writer has never been admitted, and [remembers](Users::remembers) nothing. So its refusal says
    /// nothing about the next writer.
    is_stranger: bool,
    /// Why the node is refused.
    refusal: Option<Rival>,
    /// The last roll call that has found a rival has found a node of this process.
    has_local_rival: bool,
    others: Others,
}

/// Taking the lock.
impl Policy {
    /// Brings the facts up to date.
    pub(super) fn update(&mut self, facts: Facts) {
        if facts.state == State::Locked && self.is_admitted() && self.writes() {
            self.migration.target = None;
        }
        self.was_shared |= facts.is_shared && self.admitted != Writing::None;
        self.facts = facts;
    }

    /// Records why this client has acquired the lock.
    pub(crate) fn want(&mut self, motive: Motive) {
        self.motive = Some(motive);
    }

    /// Records whether a reader may take the lock. It may not for a snapshot, without the permission to
    /// watch, or if this client could not write to the image: other clients may have a use for that lock.
    pub(crate) fn set_lockable(&mut self, is_lockable: bool) {
        self.is_lockable = is_lockable;
    }

    /// Records a write or a discard. Needs no [`Facts`].
    pub(super) fn begin_write(&mut self) {
        (self.has_written, self.is_asked_by_backup) = (true, false);
        self.migration.run();
        // A write replaces any other motive.
        self.motive = self.motive.and(Some(Motive::Write));
    }

    /// Whether a write past the end is that of a tool, and so has [`Motive::Growth`]. A running guest, the
    /// target of a migration and a node that has written use the image as their disk.
    pub(crate) fn is_tool(&self, is_vm_running: bool) -> bool {
        !is_vm_running && !self.has_written && !self.has_been_inactive()
    }

    /// Whether a read has to replay the journal, and so to acquire the lock. As with librbd, a read-only node
    /// does so too: an image has old data in the middle of a replay.
    pub(crate) fn replays_for_reads(&self) -> bool {
        (!self.is_read_only || self.is_lockable) && !self.is_inactive()
    }

    /// Whether the node has a writer, and so wants the lock without a request. With `exclusive` it claims the
    /// lock instead.
    pub(crate) fn wants_for_writer(&self) -> bool {
        self.writes() && !self.facts.is_exclusive && self.facts.state != State::Disabled
    }

    /// The motive with which the node's writer has begun to want the lock, if a job has to act on that. The
    /// setting and the feature may come and go at any time.
    pub(crate) fn begin_for_writer(&mut self) -> Option<Motive> {
        let motive = if self.facts.is_exclusive { Motive::Claim } else { Motive::Use };
        let due = (self.writes() && self.facts.state != State::Disabled).then_some(motive);
        let is_new = mem::replace(&mut self.begun, due) != due;
        if due != Some(Motive::Claim) {
            // A client that comes meanwhile is earlier, too.
            self.others.earlier = None;
            return due.filter(|_| is_new && self.facts.state != State::Locked);
        }
        self.begin_change();
        due.filter(|_| is_new).inspect(|claim| self.want(*claim))
    }

    /// Whether block status tries the lock. As in librbd it does so if the image has a valid map for fast
    /// diffs; also on a read-only node. With `exclusive` only the claim takes the lock, and with a journal
    /// only the replay.
    pub(crate) fn want_for_status(&mut self, features: Features, has_map: bool) -> bool {
        let Facts { is_current, needs_replay, is_exclusive, .. } = self.facts;
        let is_due = has_map
            && features.contains(Features::FAST_DIFF)
            && self.is_lockable
            && is_current
            && !needs_replay
            && !is_exclusive
            && self.status_attempt.is_none_or(|last| last.elapsed() >= STATUS_RETRY)
            && self.want_if_free();
        self.status_attempt = is_due.then(Instant::now).or(self.status_attempt);
        is_due
    }

    /// Records [`Motive::Use`], unless this client has the lock, is acquiring it, or may not have it.
    pub(crate) fn want_if_free(&mut self) -> bool {
        let is_due = self.may_lock();
        if is_due {
            self.want(Motive::Use);
        }
        is_due
    }

    /// Whether this client still wants the lock, and doesn't have it.
    pub(crate) fn misses(&self) -> bool {
        self.motive.is_some() && self.may_lock()
    }

    fn may_lock(&self) -> bool {
        self.facts.state == State::Unlocked && !self.is_inactive() && self.admission != Admission::Refused
    }

    /// Whether the node takes the lock back when it is free.
    pub(crate) fn takes_back(&self) -> bool {
        self.writes() && self.admission != Admission::Refused
    }

    /// Whether the node takes a free lock again that it has lent. A commit may write to a former writer that
    /// is a base now, and only the lock would show a successor.
    pub(crate) fn ends_loan(&self) -> bool {
        self.takes_back() || self.is_former_writers_base()
    }

    /// Whether the node's own guest has had the image as its disk, and now has it as a base.
    pub(crate) fn is_former_writers_base(&self) -> bool {
        self.is_base && self.has_been_writer()
    }

    /// Whether the node looks for a dead owner now and then. A writer that shares may miss the lock for good.
    pub(crate) fn watches_owner(&self) -> bool {
        self.takes_back() && self.misses() && self.is_alone()
    }

    /// Whether a silent owner counts as dead: it is the target of a migration, and the VM continues here.
    // DIVERGES: librbd waits 30 s for a killed target that has written.
    // Test: `rbd_source_that_resumes_does_not_wait_for_the_watch_of_its_target`.
    pub(super) fn is_failed_target(&self, client: u64) -> bool {
        self.migration.target == Some(client) && self.wants_for_writer() && self.takes_back()
    }
}

/// Keeping the lock, and giving it up.
impl Policy {
    /// Whether this client withholds the lock from later clients, so that the image has one writer.
    pub(crate) fn withholds_lock(&self) -> bool {
        self.facts.is_exclusive && self.has_writer() && self.motive.is_some()
    }

    /// Decides on a request for the lock by the client with this instance id.
    pub(crate) fn promise(&mut self, client: u64) -> bool {
        let is_granted = !self.withholds_lock_from(Some(client));
        if is_granted {
            self.promised_to = Some(client);
            self.others.hear_writer();
            self.others.has_borrower = true;
        }
        is_granted
    }

    fn withholds_lock_from(&self, client: Option<u64>) -> bool {
        let is_later = |earlier: &Vec<u64>| earlier.iter().all(|id| Some(*id) != client);
        self.withholds_lock() && self.others.earlier.as_ref().is_some_and(is_later)
    }

    /// Whether a release is still due, now that writes are blocked.
    pub(crate) fn releases(&self, reason: Release) -> bool {
        match reason {
            Release::Requested => !self.withholds_lock_from(self.promised_to),
            Release::Stale => self.facts.state.is_stale(),
            Release::Leaving => true,
        }
    }

    /// Stops wanting the lock.
    pub(crate) fn give_up(&mut self) {
        self.motive = None;
    }
}

/// Who runs an operation, such as a snapshot or a resize. A rollback is never forwarded.
impl Policy {
    /// Whether this client asks the lock's owner to run an operation, instead of requesting the lock. An
    /// owner without the key would count the LUKS header as data, and cut the disk short.
    pub(crate) fn forwards(&self, operation: &Operation, has_key: bool) -> bool {
        let needs_key = has_key && matches!(operation, Operation::Resize { .. });
        !self.is_read_only && !needs_key
    }

    /// Whether this client runs operations for other clients. As with librbd, a read-only node does so too.
    pub(crate) fn is_serving(&self) -> bool {
        self.facts.state == State::Locked && self.motive.is_some()
    }

    /// Whether this client declines an operation if the image is encrypted and the node has no key. The
    /// requester, who may have the key, then requests the lock and does the work.
    pub(crate) fn declines_without_key(&self, operation: &Operation) -> bool {
        let needs_key =
            matches!(operation, Operation::Flatten | Operation::Resize { .. } | Operation::Migrate);
        // A writer without the key uses the raw image as its disk. A client that has not written since it
        // took the lock counts as a reader.
        let is_writer = self.has_written && self.motive != Some(Motive::Use);
        // A lock that is kept goes to no requester.
        needs_key && !is_writer && !self.withholds_lock()
    }
}

/// What QEMU does with the node.
impl Policy {
    /// Records that the image is that of a new node.
    pub(crate) fn arrive(&mut self) {
        self.apply(Event::Withdraw);
    }

    /// Records the access of an open or a reopen. As with QEMU's driver, a reader keeps the lock.
    pub(crate) fn set_access(&mut self, access: Access) {
        (self.is_read_only, self.begun) = (access == Access::Read, None);
    }

    /// Gives the lock up for another process.
    pub(crate) fn inactivate(&mut self) {
        let had_lock = self.facts.state == State::Locked && self.motive.is_some();
        self.migration.inactivate(had_lock, !self.permission.has_had_writer());
        self.begun = None;
        self.others.inactivate();
        self.give_up();
    }

    /// Records that the node is active. True if it takes its lock back, as its VM continues here. With librbd
    /// the lock would have protected the disk from a rollback all along.
    pub(crate) fn activate(&mut self) -> bool {
        let Some(had_lock) = self.migration.activate() else { return false };
        if had_lock {
            self.want(Motive::Use);
        }
        if self.has_writer() {
            self.get_writer();
            self.migration.complete();
        }
        had_lock
    }

    /// Records that the VM runs.
    pub(crate) fn run(&mut self) {
        self.migration.run();
        // A base gets no writer at its activation.
        if self.is_base {
            self.migration.complete();
        }
    }

    /// Whether another process may run the VM now.
    pub(crate) fn is_inactive(&self) -> bool {
        self.migration.is_inactive()
    }

    /// Whether the node takes part in a migration, or has done so.
    pub(crate) fn has_been_inactive(&self) -> bool {
        self.migration.has_been_inactive()
    }

    /// Takes over the history of the node, whose image was opened again on a new connection.
    pub(crate) fn take_over(&mut self, old: &Self) {
        (self.has_written, self.permission, self.is_base) = (old.has_written, old.permission, old.is_base);
        (self.migration, self.admission, self.admitted) = (old.migration, old.admission, old.admitted);
        (self.has_guest, self.is_stranger) = (old.has_guest, old.is_stranger);
        (self.is_below_guest, self.last_writer) = (old.is_below_guest, old.last_writer);
        (self.backup, self.is_asked_by_backup) = (old.backup, old.is_asked_by_backup);
        (self.has_local_rival, self.was_admitted) = (old.has_local_rival, old.was_admitted);
        self.is_below_writer = old.is_below_writer;
        self.refusal.clone_from(&old.refusal);
        self.lose_watch();
    }

    /// Whether a backup is getting the node as its target, and fails if it is refused. A commit counts as
    /// one: it may write nothing before the guest gets the node, and another VM may have the same base.
    fn starts_backup(&self, users: Users) -> bool {
        let is_new_writer = self.permission.committed == Writing::None && users.writing != Writing::None;
        // A format that stays writable gets its permission back after a migration.
        let is_resuming = users.is_format && (users.is_resuming || self.migration.is_activating());
        let is_commit = self.is_base && users.is_base && is_new_writer && !is_resuming;
        is_commit && self.admission != Admission::Refused
            || users.is_loose_backup && self.backup != Backup::Running
    }

    /// Has a backup that starts judged like a write. The target may have had an idle export all along.
    pub(crate) fn prepare_backup(&mut self, users: Users) {
        if !self.starts_backup(users) {
            return;
        }
        self.backup = Backup::Starting;
        if self.admission == Admission::Idle {
            self.apply(Event::Ask);
            self.is_asked_by_backup = users.is_loose_backup;
        }
    }

    /// Whether the prepared permission is the first one of a backup.
    pub(crate) fn is_backup_starting(&self) -> bool {
        self.backup == Backup::Starting
    }

    /// A backup that has written nothing leaves an idle writer idle.
    fn end_backup(&mut self) {
        self.backup = Backup::None;
        if self.is_asked_by_backup {
            self.withdraw_writer();
        }
    }

    /// Whether a job or an export gets a node that its last writer has left, and so is judged anew.
    fn is_unrelated(&self, users: Users) -> bool {
        let is_new = !self.is_below_writer && !users.remembers && !users.is_resuming;
        let has_guest = self.is_below_guest || self.is_base || users.is_base;
        is_new && !has_guest && self.admission != Admission::Refused
    }

    /// Prepares the permission to write. True if a roll call may refuse it, and QEMU can handle that.
    pub(crate) fn prepare_writer(&mut self, users: Users) -> bool {
        let before = mem::replace(&mut self.permission.prepared, users.writing);
        if self.permission.committed == Writing::None && before != users.writing {
            self.begun = None;
        }
        self.is_stranger &= !users.remembers || users.writing == Writing::None;
        if users.writing <= before {
            return false;
        }
        if (before, users.writing) == (Writing::Shared, Writing::Device) && self.admitted != Writing::None {
            // The device has the same rivals as the export that it joins, so it shares that one's verdict.
            (self.admitted, self.was_admitted) = (self.admitted.max(Writing::Device), true);
            (self.has_guest, self.is_asked_by_backup) = (users.has_guest, false);
            return users.is_plugged && self.admission == Admission::Refused;
        }
        let is_plugged = users.is_plugged || self.starts_backup(users);
        if is_plugged || before == Writing::None && self.is_unrelated(users) {
            self.apply(Event::Withdraw);
        }
        (self.has_guest, self.may_be_commit) = (users.has_guest, users.is_base && !users.is_resuming);
        self.get_writer();
        if users.is_plugged {
            self.begin_change();
        }
        if before == Writing::None {
            self.is_stranger =
                !users.remembers && self.admission != Admission::Refused && !self.is_admitted();
        }
        let may_fail =
            is_plugged || self.migration.is_activating() || self.permission.is_first(self.has_written);
        may_fail && self.admission == Admission::Candidate && !self.facts.is_shared
    }

    /// Commits a change of the permissions.
    pub(crate) fn commit_writer(&mut self, users: Users) {
        self.prepare_writer(users);
        self.permission.commit();
        (self.is_base, self.is_below_guest) = (users.is_base, users.has_guest);
        self.is_below_writer = users.wants_write;
        if users.is_backup {
            self.backup = Backup::Running;
        } else {
            self.end_backup();
        }
        self.may_be_commit &= users.is_base;
        if self.has_writer() {
            self.last_writer = users.writing;
            self.migration.complete();
        } else if self.is_stranger && self.admission == Admission::Refused {
            self.apply(Event::Withdraw);
        }
    }

    /// Takes a prepared permission back.
    pub(crate) fn abort_writer(&mut self) {
        let prepared = self.permission.prepared;
        let is_new = self.permission.is_first(self.has_written) || prepared > self.admitted;
        self.permission.abort();
        let was_starting = self.is_backup_starting();
        if was_starting {
            self.end_backup();
        }
        if prepared <= self.permission.committed {
            return;
        }
        if !self.has_writer() && self.facts.state != State::Locked && !self.is_former_writers_base() {
            // A node that was refused must not take the lock when it becomes free.
            self.give_up();
        }
        if is_new || self.migration.is_activating() {
            self.withdraw_writer();
        }
        if was_starting && self.admission == Admission::Absent {
            self.restore_claim();
        }
    }

    fn has_writer(&self) -> bool {
        self.permission.prepared != Writing::None
    }

    /// Whether the node has a writer that refuses all others.
    fn is_alone(&self) -> bool {
        self.permission.prepared == Writing::Alone && !self.facts.is_shared
    }

    /// Whether QEMU has ever committed a permission to write.
    pub(crate) fn has_had_writer(&self) -> bool {
        self.permission.has_had_writer()
    }

    /// Whether a guest or a tool relies on being the image's writer, or has done so.
    pub(crate) fn has_been_writer(&self) -> bool {
        self.has_written || self.was_admitted || self.admitted != Writing::None
    }

    /// Whether the node is read-only, and has never been a writer. A reopen would let a former writer's guest
    /// continue.
    pub(crate) fn has_only_read(&self) -> bool {
        self.is_read_only && !self.has_been_writer()
    }

    /// Whether a write may come at any time.
    pub(crate) fn writes(&self) -> bool {
        self.has_writer() && !self.is_read_only && !self.is_inactive()
    }
}
