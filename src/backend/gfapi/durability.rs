// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which changes of an open file are durable, and what a failed fsync, a failed close or a lost connection
//! means for the others.
//!
//! Only a successful fsync makes a change durable. `O_DIRECT` doesn't: a brick that loses power forgets the
//! blocks that it has just allocated, and the cache of its disk. `O_SYNC` and `O_DSYNC` don't either: Gluster
//! applies them to the first shard of a file only.
//!
//! So any change that was not synced may be gone after a failure. If the driver has acknowledged such a
//! change, data is lost for good. If the change is still in flight, its request fails, and the caller can
//! repeat it.

use once_cell::sync::OnceCell;

use crate::errno::Errno;
use crate::host::Mutex;

/// A request in flight that changes the file: a write, a write of zeroes, a discard or a resize. Merged
/// requests each have a clone.
#[derive(Debug, Clone)]
#[must_use]
pub struct Change {
    /// [`Counts::failures`] when the request began.
    failures: u64,
}

/// The sequence number of a change, from 1, in the order in which the client has completed the changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sequence(u64);

#[derive(Debug, Default)]
struct Counts {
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
}

/// The durability of one open file's changes. Any thread; no method waits for the network.
#[derive(Debug, Default)]
pub(super) struct Durability {
    counts: Mutex<Counts>,
    /// Why acknowledged changes may be lost. Every request reads it, so the mutex doesn't guard it.
    lost: OnceCell<Errno>,
}

impl Durability {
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
    }

    /// Records that the client has completed a change which is acknowledged only after an fsync.
    pub(super) fn complete(&self) -> Sequence {
        self.counts.lock().complete()
    }

    /// The last change that an fsync covers if it begins now.
    pub(super) fn completed(&self) -> Sequence {
        self.counts.lock().completed
    }

    /// Records that an fsync has succeeded which covers the changes up to `sequence`.
    pub(super) fn mark_synced(&self, sequence: Sequence) {
        let mut counts = self.counts.lock();
        counts.synced = counts.synced.max(sequence);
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
        if counts.is_at_risk() {
            self.lose(errno);
        } else {
            counts.fail(errno);
        }
    }

    /// Records that a call of the same image has found its connection lost. The changes in flight fail.
    /// Returns true if acknowledged changes are not durable, once between two successful fsyncs.
    pub(super) fn interrupt(&self, errno: Errno) -> bool {
        let mut counts = self.counts.lock();
        counts.fail(errno);
        let synced = Some(counts.synced);
        counts.is_at_risk() && std::mem::replace(&mut counts.interrupted, synced) != synced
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
