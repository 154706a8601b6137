// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The policy of the exclusive lock: when this client takes the lock, keeps it and gives it up, and who runs
//! an operation. No I/O. `tests/qemu/rbd/lock_table.md` has the measured results.
//!
//! A client takes the lock only for a [`Motive`], and [`Motive::step`] says what it does about another
//! holder. It keeps the lock until a [`Release`]. A node with a writer takes it back when it is free.
//!
//! Each request has its own motive, so one command may have several. `qemu-img snapshot` first reads the
//! image to probe its format: with a journal, it has the lock before its rollback. A tool whose growth was
//! refused still writes its tables, and requests the lock for that write.

use std::mem;
use std::time::{Duration, Instant};

use super::lock::State;
use crate::driver::rbd::error::{Error, Rival};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::notify::ClientId;
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::refusal::{Access, Writing};

/// The time between two attempts of block status to acquire the lock, as in librbd.
const STATUS_RETRY: Duration = Duration::from_secs(5);

/// Why this client wants the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Motive {
    /// The node has a writer, has become active again, or is asked for block status. The lock protects the
    /// image from a rollback, lets reads use the read-ahead and the object map, and makes the next owner
    /// blocklist this client.
    // DIVERGES: block status breaks no lock. librbd blocklists a VM that is only frozen, for a reader.
    // Test: `rbd_status_leaves_the_lock_to_an_owner_without_a_watch`.
    Use,
    /// A rollback, which would destroy the disk of a live owner.
    Rollback,
    /// A tool's first write, if it is past the end. Only a format such as qcow2 writes there, and its tables
    /// allow one user: the owner has cached them, also as a backing node.
    Growth,
    /// A write, a discard, or an operation that no other client runs for this one.
    Write,
    /// The replay of a journal, which precedes each read and write.
    Replay,
    /// The map option `exclusive`: the node has a writer. No request waits.
    Claim,
}

/// Who has a lock that is not free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Holder {
    /// A user, with `rbd lock add`.
    User,
    /// A client that answers.
    Live,
    /// A client that has a watch and doesn't answer: it is frozen, or was killed in the last 30 s.
    Silent,
    /// A client without a watch, although the pool has space for one.
    Dead,
}

/// What this client does about a [`Holder`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Continue without the lock.
    Skip,
    /// Fail the request.
    Fail,
    /// Look again later.
    Wait,
    /// Ask the holder to release the lock, and wait.
    Request,
    /// Blocklist the holder, and break its lock.
    Break,
}

impl Motive {
    /// The table of acquisitions. Each motive takes a free lock.
    pub(super) fn step(self, holder: Holder) -> Step {
        use Step::{Break, Fail, Request, Skip, Wait};
        let [user, live, silent, dead] = match self {
            Self::Use => [Skip, Skip, Skip, Skip],
            Self::Rollback => [Fail, Fail, Fail, Break],
            Self::Growth => [Wait, Fail, Wait, Break],
            Self::Write | Self::Replay => [Wait, Request, Request, Break],
            Self::Claim => [Fail, Request, Request, Break],
        };
        match holder {
            Holder::User => user,
            Holder::Live => live,
            Holder::Silent => silent,
            Holder::Dead => dead,
        }
    }

    /// Whether the motive waits while a full pool hides who is alive. Otherwise the attempt fails.
    pub(super) fn waits_for_space(self, aborts_on_full: bool) -> bool {
        // No request waits for a claim.
        self == Self::Claim
            || !aborts_on_full && matches!(self.step(Holder::Silent), Step::Wait | Step::Request)
    }

    /// Whether the client can do without the lock.
    pub(crate) fn is_optional(self) -> bool {
        self.step(Holder::Live) == Step::Skip
    }

    /// Whether the motive acquires the lock before a replay: it is the replay's own, or must not request the
    /// lock from a live owner, as the replay would.
    pub(crate) fn precedes_replay(self) -> bool {
        self == Self::Replay || self.step(Holder::Live) == Step::Fail
    }
}

/// Why this client gives the lock up. It writes its cache back first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Release {
    /// Another client has requested the lock, or this client can't replay the journal.
    Requested,
    /// The cluster may list this client as the owner, although the client doesn't use the lock.
    Stale,
    /// The node is inactivated or closed, or the process exits.
    Leaving,
}

/// A client's answer to a roll call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The client has no writer.
    Reader,
    /// It has a writer that tolerates others.
    Writer,
    /// It has a writer that tolerates no other.
    Alone,
    /// It has a writer, and keeps the lock.
    Keeper,
    /// The client is not this driver, or does not know.
    Unknown,
}

/// Whether the node may change data, as far as other writers are concerned.
#[derive(Debug, Clone, Default)]
enum Admission {
    /// No guest has run on the node, here or on the source of a migration.
    NoWriter,
    /// The node has a new writer, and no roll call has decided yet.
    Due,
    #[default]
    Granted,
    /// Another client was there first. That is final: what the node's writer knows of the disk is outdated.
    Refused(Rival),
}

/// Where the node is in a live migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Activity {
    /// The node has been active since its open.
    #[default]
    Opened,
    /// Another process may run the VM. With `had_lock` the node has released the lock for that process.
    Inactive { had_lock: bool },
    /// The node is active again, and has yet to complete a roll call.
    Activating,
    /// The node has been inactive.
    Activated,
}

/// What the policy depends on, and doesn't decide. `Owner::policy` brings it up to date.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) state: State,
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
    activity: Activity,
    /// QEMU's permission to write: as it is prepared, and as it is committed.
    writing: Writing,
    committed: Writing,
    /// The most that QEMU has ever committed. It takes the permission away, and gives it back where a failure
    /// aborts the process: at the end of a block job, and after a failed migration.
    strongest: Writing,
    /// See [`Policy::begin_for_writer`].
    begun: Option<Motive>,
    admission: Admission,
    /// See [`Policy::lapse`].
    has_lapsed: bool,
    /// Who made a roll call while this node was the source of a migration; until it has the lock back.
    target: Option<u64>,
    /// See [`Policy::await_answers`].
    awaited: Option<Vec<ClientId>>,
    /// A present owner of the lock has taken it after a newcomer's first roll call.
    has_found_no_owner: bool,
    /// The clients that were there before this one began to keep the lock, and may write. `None` before the
    /// roll call.
    pub(super) earlier: Option<Vec<ClientId>>,
    /// The client that this one has last promised the lock to.
    promised_to: Option<u64>,
    /// When block status has last tried to acquire the lock.
    status_attempt: Option<Instant>,
}

/// Taking the lock.
impl Policy {
    /// Brings the facts up to date.
    pub(super) fn update(&mut self, facts: Facts) {
        if facts.is_shared && !self.is_admitted() {
            self.admission = Admission::Granted;
        }
        let is_back = facts.state == State::Locked && self.is_admitted() && !self.is_inactive();
        (self.facts, self.target) = (facts, self.target.filter(|_| !is_back));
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
        self.has_written = true;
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
            self.earlier = None;
            return due.filter(|_| is_new && (self.facts.state != State::Locked || !self.is_admitted()));
        }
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

    /// Records [`Motive::Use`], unless this client has the lock, is acquiring it, or is inactive.
    pub(crate) fn want_if_free(&mut self) -> bool {
        let is_due = self.facts.state == State::Unlocked && !self.is_inactive();
        if is_due {
            self.want(Motive::Use);
        }
        is_due
    }

    /// Whether this client still wants the lock, and doesn't have it.
    pub(crate) fn misses(&self) -> bool {
        self.motive.is_some() && self.facts.state == State::Unlocked && !self.is_inactive()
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
        }
        is_granted
    }

    fn withholds_lock_from(&self, client: Option<u64>) -> bool {
        let is_later = |earlier: &Vec<ClientId>| earlier.iter().all(|id| Some(id.instance) != client);
        self.withholds_lock() && self.earlier.as_ref().is_some_and(is_later)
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
    /// Records the access of an open or a reopen. As with QEMU's driver, a reader keeps the lock.
    pub(crate) fn set_access(&mut self, access: Access) {
        (self.is_read_only, self.begun) = (access == Access::Read, None);
    }

    /// Gives the lock up for another process.
    pub(crate) fn inactivate(&mut self) {
        let had_lock = self.facts.state == State::Locked && self.motive.is_some();
        (self.activity, self.begun) = (Activity::Inactive { had_lock }, None);
        if matches!(self.admission, Admission::NoWriter) {
            self.admission = Admission::Granted;
        }
        self.give_up();
    }

    /// Records that the node is active. True if it takes its lock back, as its VM continues here. With librbd
    /// the lock would have protected the disk from a rollback all along.
    pub(crate) fn activate(&mut self) -> bool {
        let Activity::Inactive { had_lock } = self.activity else { return false };
        self.activity = Activity::Activating;
        self.motive = had_lock.then_some(Motive::Use).or(self.motive);
        had_lock
    }

    /// Whether the node makes a roll call although nobody can refuse it: that names it to its source.
    pub(super) fn is_activating(&self) -> bool {
        self.activity == Activity::Activating
    }

    /// Whether a silent owner counts as dead: it is the target of a migration, and the VM continues here.
    // DIVERGES: librbd waits 30 s for a killed target that has written.
    // Test: `rbd_source_that_resumes_does_not_wait_for_the_watch_of_its_target`.
    pub(super) fn is_failed_target(&self, client: ClientId) -> bool {
        self.target == Some(client.instance) && self.wants_for_writer() && self.takes_back()
    }

    /// Whether another process may run the VM now.
    pub(crate) fn is_inactive(&self) -> bool {
        matches!(self.activity, Activity::Inactive { .. })
    }

    /// Whether the node takes part in a migration, or has done so.
    pub(crate) fn has_been_inactive(&self) -> bool {
        self.activity != Activity::Opened
    }

    /// Takes over the history of the node, whose image was opened again on a new connection.
    pub(crate) fn take_over(&mut self, old: &Self) {
        (self.has_written, self.activity) = (old.has_written, old.activity);
        (self.writing, self.committed, self.strongest) = (old.writing, old.committed, old.strongest);
        (self.admission, self.awaited) = (old.admission.clone(), old.awaited.clone());
        self.lapse(None);
    }

    /// Prepares the permission to write. True if a roll call has to precede the answer to QEMU; with
    /// `exclusive` the claim makes it. A writer that shares is refused only when it changes data: a tool may
    /// leave its work to the owner.
    ///
    /// With `-drive` a node shares until it gets its device. A migrated guest is never refused, nor is one
    /// that a block job moves to this node: QEMU would abort.
    pub(crate) fn prepare_writer(&mut self, writing: Writing) -> bool {
        let before = mem::replace(&mut self.writing, writing).max(self.strongest);
        let is_new = match (before, self.committed, writing) {
            _ if self.has_been_inactive() => false,
            (Writing::None, ..) => true,
            _ if self.facts.is_exclusive => false,
            // A writer that was overtaken stays refused: after a mirror job it looks like a new export.
            (_, Writing::None, Writing::Shared) => {
                matches!(self.admission, Admission::Refused(_)) && !self.has_lapsed
            }
            _ => writing > before && self.committed == self.strongest && !self.has_written,
        };
        self.begun.take_if(|_| self.committed == Writing::None);
        if is_new {
            self.reset_admission();
        }
        is_new && writing == Writing::Alone && !self.facts.is_shared && !self.facts.is_exclusive
    }

    /// Commits a change of the permissions.
    pub(crate) fn commit_writer(&mut self, writing: Writing) {
        (self.writing, self.committed, self.strongest) = (writing, writing, self.strongest.max(writing));
    }

    /// Takes a prepared permission back.
    pub(crate) fn abort_writer(&mut self) {
        if mem::replace(&mut self.writing, self.committed) == Writing::None || self.has_writer() {
            return;
        }
        if self.facts.state != State::Locked {
            // A node that was refused must not take the lock when it becomes free.
            self.give_up();
        }
        if !self.has_had_writer() {
            self.arrive();
        }
    }

    fn has_writer(&self) -> bool {
        self.writing != Writing::None
    }

    /// Whether a refusal of the permission to write would abort QEMU.
    pub(crate) fn has_had_writer(&self) -> bool {
        self.strongest != Writing::None
    }

    /// Whether a write may come at any time.
    pub(crate) fn writes(&self) -> bool {
        self.has_writer() && !self.is_read_only && !self.is_inactive()
    }
}

/// A second writer is refused unless both share the image, as with QEMU's locks on files. The map option
/// `exclusive` also keeps out the later clients with librbd, and takes nothing from an earlier one.
impl Policy {
    /// Forgets all roll calls and refusals. The node is new, unless it takes part in a migration.
    pub(crate) fn arrive(&mut self) {
        (self.earlier, self.promised_to, self.has_found_no_owner) = (None, None, false);
        self.admission = if self.has_been_inactive() { Admission::Granted } else { Admission::NoWriter };
    }

    /// Asks for a new decision: the writer is new, or QEMU has got its refusal, so that it never came.
    pub(crate) fn reset_admission(&mut self) {
        (self.admission, self.awaited) = (Admission::Due, None);
    }

    /// Asks for a new decision, as a later writer may have started without seeing this one. With `exclusive`
    /// that writer keeps the lock.
    fn lapse(&mut self, awaited: Option<Vec<ClientId>>) {
        if self.is_admitted() && (self.has_had_writer() || self.is_activating()) && !self.facts.is_exclusive {
            (self.admission, self.awaited, self.has_lapsed) = (Admission::Due, awaited, true);
        } else if self.has_lapsed && awaited.is_none() {
            self.awaited = None;
        }
    }

    /// Records that the watch is lost. A later writer blocklists only the owner of the lock.
    pub(crate) fn lose_watch(&mut self) {
        if self.facts.state != State::Locked {
            self.lapse(None);
        }
    }

    /// Whether the node was admitted once, and awaits a new decision.
    pub(super) fn is_returning(&self) -> bool {
        self.has_lapsed && !self.is_admitted()
    }

    /// Whether the node may change data. Needs no [`Facts`] to be true.
    pub(super) fn is_admitted(&self) -> bool {
        matches!(self.admission, Admission::NoWriter | Admission::Granted)
    }

    /// As [`Policy::is_admitted`], but a refusal of the node's writer is an error.
    pub(crate) fn check_admission(&self) -> Result<bool, Error> {
        match &self.admission {
            Admission::Refused(rival) => Err(rival.clone().into()),
            _ => Ok(self.is_admitted()),
        }
    }

    pub(super) fn is_newcomer(&self) -> bool {
        self.facts.is_exclusive && !matches!(self.admission, Admission::Granted)
    }

    /// Whether a roll call may refuse the node. A newcomer owns the lock if it has replayed a journal.
    pub(super) fn is_judged(&self) -> bool {
        self.is_newcomer() && self.facts.state != State::Locked
            || !self.facts.is_exclusive && !self.is_admitted()
    }

    /// Whether another client with this role refuses the node.
    pub(super) fn is_refused_by(&self, client: &ClientId, role: Role, is_owner: bool) -> bool {
        // A later writer is refused itself, unless this client was silent or a newcomer in its roll call.
        let has_client = |awaited: &Vec<ClientId>| awaited.iter().any(|id| id.instance == client.instance);
        let counts = is_owner || self.facts.is_exclusive || self.awaited.as_ref().is_none_or(has_client);
        match role {
            Role::Reader => false,
            // The devices of a target share their disks until the VM runs.
            Role::Writer if self.target == Some(client.instance) && !self.facts.is_exclusive => false,
            Role::Writer => counts && (self.facts.is_exclusive || self.writing == Writing::Alone),
            Role::Alone | Role::Keeper => counts,
            // librbd may be a backup. It may also have taken the lock while this client waited for space, as
            // `rbd snap purge` does.
            Role::Unknown => self.facts.is_exclusive && is_owner && !self.has_found_no_owner,
        }
    }

    /// Records the owner and the silent clients of a roll call, unless an earlier one was made.
    pub(super) fn await_answers(&mut self, clients: impl Iterator<Item = ClientId>) {
        self.awaited.get_or_insert_with(|| clients.collect());
    }

    /// Records that a roll call has found no other writer with the lock.
    pub(super) fn find_no_owner(&mut self) {
        self.has_found_no_owner = self.withholds_lock();
    }

    /// Records the clients that a complete roll call has found. They get the lock whenever they ask.
    pub(super) fn admit(&mut self, earlier: Vec<ClientId>) {
        if matches!(self.admission, Admission::Due) {
            self.admission = Admission::Granted;
        }
        if self.is_activating() {
            self.activity = Activity::Activated;
        }
        self.earlier = self.withholds_lock().then_some(earlier);
    }

    /// Records a refusal if it is that of the node's writer, and returns it.
    pub(super) fn refuse(&mut self, rival: Rival) -> Error {
        if matches!(self.admission, Admission::Due) || self.withholds_lock() {
            self.admission = Admission::Refused(rival.clone());
        }
        rival.into()
    }

    /// Whether the node looks for a dead owner now and then. A writer that shares may miss the lock for good.
    pub(crate) fn watches_owner(&self) -> bool {
        self.takes_back() && self.misses() && self.writing == Writing::Alone && !self.facts.is_shared
    }

    /// Whether the node takes the lock back when it is free.
    pub(crate) fn takes_back(&self) -> bool {
        self.writes() && !matches!(self.admission, Admission::Refused(_))
    }

    /// The node's answer to the roll call of another client.
    pub(crate) fn answer_roll_call(&mut self, client: u64) -> Role {
        if self.activity == (Activity::Inactive { had_lock: true }) {
            self.target.get_or_insert(client);
        }
        if !self.has_writer() || self.is_inactive() {
            self.lapse(None);
        } else if self.writing == Writing::Alone && self.facts.state != State::Locked && !self.is_activating()
        {
            // The caller waits only for the owner's answer. If this one comes too late, it takes the lock.
            self.lapse(Some(Vec::new()));
        }
        if self.is_inactive() && !self.facts.is_exclusive {
            // Its VM may continue at any time, and must not notice another client's setting.
            Role::Unknown
        } else if !self.takes_back() || self.facts.is_down || self.is_newcomer() {
            Role::Reader
        } else if self.withholds_lock() {
            Role::Keeper
        } else if self.writing == Writing::Alone && !self.facts.is_shared {
            Role::Alone
        } else {
            Role::Writer
        }
    }
}
