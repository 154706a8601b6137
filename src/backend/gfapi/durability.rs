// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which changes of an open file are durable, and what a failed fsync, a failed close or a lost connection
//! means for the others.
//!
//! Only a successful fsync makes a change durable. `O_DIRECT` doesn't: a brick that loses power forgets the
//! blocks that it has just allocated, and the cache of its disk. `O_SYNC` and `O_DSYNC` don't either: Gluster
//! applies them to the first shard of a file only.
//!
//! So any change that was not synced may be gone after a failure. If the change is still in flight, its
//! request fails, and the caller can repeat it. If the driver has acknowledged the change, the file is *in
//! doubt*: no fsync counts until the driver has sent its copy of the change again. Where the driver can't do
//! that, data is lost for good.

use once_cell::sync::OnceCell;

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

/// What the driver can do for the acknowledged changes of a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Care {
    /// It keeps no copies, and doesn't look for outages.
    #[default]
    None,
    /// After an outage it can only compare its copies with the bricks.
    Compare,
    /// It can tell whether anybody else has written, and so may send its copies again.
    Resend,
}

/// Whether a file is in doubt. Two values are equal if no doubt has arisen or ended between them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standing {
    /// How many doubts have arisen.
    doubts: u64,
    /// Whether changes that were not durable may be gone.
    pub is_doubted: bool,
    /// The error of an fsync or a close that has failed during this doubt.
    pub failed_sync: Option<Errno>,
}

impl Standing {
    fn doubt(&mut self) {
        (self.doubts, self.is_doubted) = (self.doubts.saturating_add(1), true);
    }
}

#[derive(Debug, Default)]
struct Counts {
    care: Care,
    standing: Standing,
    /// The client's count of outages at the last look.
    outages: Option<u64>,
    /// The last acknowledged change of which the driver has no copy that it could send.
    unkept: Sequence,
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

    fn keeps_all(&self) -> bool {
        self.care != Care::None && self.unkept <= self.synced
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
    pub(super) fn set_care(&self, care: Care) {
        self.counts.lock().care = care;
    }

    pub(super) fn care(&self) -> Care {
        self.counts.lock().care
    }

    /// Whether the driver has a copy of each change that is at risk.
    pub(super) fn keeps_all(&self) -> bool {
        self.counts.lock().keeps_all()
    }

    /// Records that the driver must not send its present copies again.
    pub(super) fn outdate_copies(&self) {
        let mut counts = self.counts.lock();
        counts.unkept = counts.acknowledged;
    }

    pub(super) fn standing(&self) -> Standing {
        self.counts.lock().standing
    }

    /// Takes the client's count of outages, and returns the standing.
    pub(super) fn observe(&self, outages: u64) -> Standing {
        let mut counts = self.counts.lock();
        if counts.outages.is_some_and(|seen| outages > seen) {
            counts.standing.doubt();
        }
        counts.outages = counts.outages.max(Some(outages));
        counts.standing
    }

    /// Begins a change, before the client gets any part of it.
    pub(super) fn begin(&self) -> Change {
        Change { failures: self.counts.lock().failures }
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
        counts.unkept = counts.acknowledged;
    }

    /// Records that the client has completed a change which is acknowledged only after an fsync.
    pub(super) fn complete(&self) -> Sequence {
        self.counts.lock().complete()
    }

    /// The last change that an fsync covers if it begins now.
    pub(super) fn completed(&self) -> Sequence {
        self.counts.lock().completed
    }

    /// Records that the changes up to `sequence` are durable, which ends a doubt. Returns false instead if
    /// the standing has changed since `standing`, when the work for that result began.
    pub(super) fn mark_synced(&self, sequence: Sequence, standing: Standing) -> bool {
        let mut counts = self.counts.lock();
        let is_valid = counts.standing == standing;
        if is_valid {
            counts.synced = counts.synced.max(sequence);
            counts.standing = Standing { doubts: standing.doubts, ..Standing::default() };
        }
        is_valid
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
    // DIVERGES: a failed fsync ends a node only if acknowledged changes were not durable yet. The C driver
    // ends the node in any case. Test: `a_node_without_unflushed_changes_survives_a_failed_flush`.
    pub(super) fn fail(&self, errno: Errno) {
        let mut counts = self.counts.lock();
        if !counts.is_at_risk() {
            counts.fail(errno);
        } else if counts.care == Care::Resend && counts.keeps_all() {
            counts.fail(errno);
            counts.standing.doubt();
            counts.standing.failed_sync = Some(errno);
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
        counts.care == Care::None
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
