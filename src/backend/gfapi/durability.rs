// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which changes of an open file are durable, and what a failed fsync, a failed close or a lost connection
//! means for the others.
//!
//! Only a successful fsync makes a change durable. `O_DIRECT` doesn't: a brick that loses power forgets the
//! blocks that it has just allocated, and the cache of its disk. `O_SYNC` and `O_DSYNC` don't either: Gluster
//! applies them to the first shard of a file only.
//!
//! So any change that was not synced may be gone after a failure. An outage counts as a failed fsync, as the
//! client can't tell a power cut from a network failure. If the change is still in flight, its request fails,
//! and the caller can repeat it. If the driver has acknowledged the change, it is lost for good, unless the
//! driver may send it again. The file is then *in doubt*: no fsync counts until the driver has done that.

use std::sync::Arc;

use once_cell::sync::OnceCell;

use super::sessions::Sessions;
use crate::errno::Errno;
use crate::host::Mutex;

/// A request in flight that changes the file: a write, a write of zeroes, a discard or a resize.
#[derive(Debug)]
#[must_use]
pub struct Change {
    /// [`Counts::failures`] when the request began.
    failures: u64,
}

/// The sequence number of a change, from 1, in the order in which the client has completed the changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sequence(u64);

/// Why a successful fsync doesn't show that the acknowledged changes are durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// The client has switched to a new graph. That drops the writes which it holds back and can't send.
    Switch,
    /// An outage, or a failed fsync or close.
    Failure(Errno),
}

/// What is known of a file's changes at one time.
#[derive(Debug, Clone, Copy, Default)]
pub struct Standing {
    /// How many doubts have arisen or ended.
    epoch: u64,
    /// The present doubt.
    pub doubt: Option<Doubt>,
    /// Whether a set of bricks lacks its quorum.
    pub is_set_down: bool,
    /// Identifies the present connections, if they have changed since the last successful fsync.
    pub new_connections: Option<u64>,
}

impl Standing {
    /// Whether no doubt has arisen or ended since `earlier`.
    #[must_use]
    pub fn continues(self, earlier: Self) -> bool {
        self.epoch == earlier.epoch
    }
}

/// What an fsync covers if it begins now.
#[derive(Debug)]
pub(super) struct Covered {
    changes: Sequence,
    epoch: u64,
    sessions: Option<Arc<Sessions>>,
}

/// The client's connections, for a file that looks for outages.
#[derive(Debug)]
struct Connections {
    /// Before the first change that is at risk.
    basis: Arc<Sessions>,
    /// At the last look.
    seen: Arc<Sessions>,
}

#[derive(Debug, Default)]
struct Counts {
    connections: Option<Connections>,
    doubt: Option<Doubt>,
    /// See [`Standing`].
    epoch: u64,
    /// Whether the driver may send the changes again that it acknowledges from now on.
    is_resendable: bool,
    /// The last acknowledged change that the driver may not send again.
    outdated: Sequence,
    /// The last change that the client has completed.
    completed: Sequence,
    /// The last change that was acknowledged before it was durable.
    acknowledged: Sequence,
    /// The last change that was complete when a successful fsync began.
    synced: Sequence,
    /// How many failures the file has survived.
    failures: u64,
    /// The error of the last such failure.
    last_failure: Option<Errno>,
    /// The value of `synced` when a lost connection last met changes that were not durable.
    interrupted: Option<Sequence>,
}

impl Counts {
    fn check(&self, change: &Change) -> Result<(), Errno> {
        self.last_failure.filter(|_| self.failures != change.failures).map_or(Ok(()), Err)
    }

    fn fail(&mut self, errno: Errno) {
        self.failures = self.failures.saturating_add(1);
        self.last_failure = Some(errno);
    }

    fn complete(&mut self) -> Sequence {
        self.completed = Sequence(self.completed.0.saturating_add(1));
        self.completed
    }

    fn is_at_risk(&self) -> bool {
        self.acknowledged > self.synced
    }

    fn may_resend(&self) -> bool {
        self.is_resendable && self.outdated <= self.synced
    }

    fn set_doubt(&mut self, doubt: Option<Doubt>) {
        (self.doubt, self.epoch) = (doubt, self.epoch.saturating_add(1));
    }

    fn standing(&self) -> Standing {
        let connections = self.connections.as_ref();
        Standing {
            epoch: self.epoch,
            doubt: self.doubt,
            is_set_down: connections.is_some_and(|both| both.seen.is_set_down),
            new_connections: connections
                .and_then(|Connections { basis, seen }| (seen.number != basis.number).then_some(seen.number)),
        }
    }
}

/// The durability of one open file's changes. Any thread; no method waits for the network.
#[derive(Debug, Default)]
pub(super) struct Durability {
    counts: Mutex<Counts>,
    /// Why acknowledged changes may be lost. Every request reads it, so the mutex doesn't guard it.
    lost: OnceCell<Errno>,
}

impl Durability {
    /// Says whether the driver may send the changes again that it acknowledges from now on.
    pub(super) fn set_resendable(&self, is_resendable: bool) {
        let mut counts = self.counts.lock();
        if !counts.is_resendable {
            counts.outdated = counts.acknowledged;
        }
        counts.is_resendable = is_resendable;
    }

    /// Whether the driver may send all changes again that are at risk.
    pub(super) fn may_resend(&self) -> bool {
        self.counts.lock().may_resend()
    }

    /// Records that the driver may not send the changes again that it has acknowledged so far.
    pub(super) fn outdate(&self) {
        let mut counts = self.counts.lock();
        counts.outdated = counts.acknowledged;
    }

    pub(super) fn standing(&self) -> Standing {
        self.counts.lock().standing()
    }

    /// Takes a look at the client's connections, and returns the standing.
    pub(super) fn observe(&self, now: Arc<Sessions>) -> Standing {
        let mut counts = self.counts.lock();
        let mut basis = match &counts.connections {
            Some(both) if both.seen.number >= now.number => return counts.standing(),
            Some(both) => Arc::clone(&both.basis),
            None => Arc::clone(&now),
        };
        if !now.has_graph_of(&basis) {
            let doubt = counts.doubt.or(Some(Doubt::Switch));
            counts.set_doubt(doubt);
            basis = Arc::clone(&now);
        } else if now.follows_outage(&basis) {
            self.record_failure(&mut counts, Errno::from_code(libc::ENOTCONN));
            basis = Arc::clone(&now);
        }
        counts.connections = Some(Connections { basis, seen: now });
        counts.standing()
    }

    /// Ends the doubt of `standing`, unless another one has arisen.
    pub(super) fn end_doubt(&self, standing: Standing) {
        let mut counts = self.counts.lock();
        if counts.epoch == standing.epoch {
            counts.set_doubt(None);
        }
    }

    /// Begins a change, before the client gets any part of it; `None` if the file is in doubt.
    pub(super) fn begin(&self) -> Option<Change> {
        let counts = self.counts.lock();
        counts.doubt.is_none().then_some(Change { failures: counts.failures })
    }

    /// Fails if the client may have dropped the change: there was a failure since the change began.
    pub(super) fn check(&self, change: &Change) -> Result<(), Errno> {
        self.counts.lock().check(change)
    }

    /// Records that the client has completed a change which is acknowledged without an fsync. Fails as
    /// [`Durability::check`] does.
    pub(super) fn acknowledge(&self, change: &Change) -> Result<(), Errno> {
        let mut counts = self.counts.lock();
        counts.check(change)?;
        counts.acknowledged = counts.complete();
        drop(counts);
        Ok(())
    }

    /// Records that changes were acknowledged through another descriptor, and are not durable yet.
    pub(super) fn inherit(&self) {
        let mut counts = self.counts.lock();
        counts.acknowledged = counts.complete();
        counts.outdated = counts.acknowledged;
    }

    /// Records that the client has completed a change which is acknowledged only after an fsync.
    pub(super) fn complete(&self) -> Sequence {
        self.counts.lock().complete()
    }

    /// What an fsync covers if it begins now.
    pub(super) fn covered(&self) -> Covered {
        let counts = self.counts.lock();
        let sessions = counts.connections.as_ref().map(|both| Arc::clone(&both.seen));
        Covered { changes: counts.completed, epoch: counts.epoch, sessions }
    }

    /// Records that an fsync has succeeded. It counts only if the file has been in no doubt meanwhile, apart
    /// from that of `resent`, after which the driver has sent its changes again. Returns whether it counts.
    pub(super) fn mark_synced(&self, covered: Covered, resent: Option<Standing>) -> bool {
        let mut counts = self.counts.lock();
        let is_settled = resent.map_or(counts.doubt.is_none(), |resent| resent.epoch == counts.epoch);
        if !is_settled || covered.epoch != counts.epoch {
            return false;
        }
        if resent.is_some() {
            counts.set_doubt(None);
        }
        counts.synced = counts.synced.max(covered.changes);
        if let (Some(both), Some(sessions)) = (&mut counts.connections, covered.sessions)
            && sessions.number > both.basis.number
        {
            both.basis = sessions;
        }
        drop(counts);
        true
    }

    /// Whether a successful fsync has covered the change `sequence`.
    pub(super) fn is_synced(&self, sequence: Sequence) -> bool {
        self.counts.lock().synced >= sequence
    }

    /// Whether an acknowledged change is not durable yet.
    pub(super) fn is_at_risk(&self) -> bool {
        self.counts.lock().is_at_risk()
    }

    /// Records that an fsync or a close of the same image has failed, through any descriptor of the client.
    pub(super) fn fail(&self, errno: Errno) {
        self.record_failure(&mut self.counts.lock(), errno);
    }

    // DIVERGES: a failed fsync ends a node only if acknowledged changes were not durable yet. The C driver
    // ends the node in any case. Test: `a_node_without_unflushed_changes_survives_a_failed_flush`.
    fn record_failure(&self, counts: &mut Counts, errno: Errno) {
        if !counts.is_at_risk() {
            counts.fail(errno);
        } else if counts.may_resend() {
            counts.fail(errno);
            counts.set_doubt(Some(Doubt::Failure(errno)));
        } else {
            self.lose(errno);
        }
    }

    /// Records that a call of the same image has found its connection lost. The changes in flight fail.
    /// Returns true if nobody would notice the loss of an acknowledged change, once between two successful
    /// fsyncs.
    pub(super) fn interrupt(&self, errno: Errno) -> bool {
        let mut counts = self.counts.lock();
        counts.fail(errno);
        let synced = Some(counts.synced);
        counts.connections.is_none()
            && counts.is_at_risk()
            && std::mem::replace(&mut counts.interrupted, synced) != synced
    }

    /// The error because of which acknowledged changes may be lost, if any.
    pub(super) fn lost(&self) -> Option<Errno> {
        self.lost.get().copied()
    }

    /// Records that acknowledged changes may be lost. Only the first reason counts.
    pub(super) fn lose(&self, errno: Errno) {
        self.lost.get_or_init(|| errno);
    }
}
