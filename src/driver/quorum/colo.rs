// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A quorum on the primary of COLO: its first child is the guest's disk, and the others lead to the disks of
//! secondaries.
//!
//! QEMU's replication core calls every quorum node at a start, a checkpoint and a stop. So checkpoints are
//! safe without a replication node between the quorum and its NBD child. The caller holds the big QEMU lock.

use std::sync::atomic::{AtomicBool, Ordering};

use super::error::Error;
use super::ledger::Event;
use super::mirror::{Mirror, Replica};
use super::roster::Role;

/// The state of COLO on a node.
#[derive(Debug, Default)]
pub(super) struct Colo {
    /// Whether COLO runs, with this node on the primary.
    is_replicating: AtomicBool,
    /// Whether a secondary was removed since the start.
    has_lost_secondary: AtomicBool,
}

impl Colo {
    /// Starts the replication of a primary. A node with superblocks, or with a threshold above 1, is only a
    /// mirrored disk, and ignores the start.
    pub(super) fn start(&self, mirror: &Mirror) -> Result<(), Error> {
        if mirror.options().threshold > 1 || mirror.has_superblocks() {
            return Ok(());
        }
        let whole = mirror.bs().whole();
        for replica in mirror.replicas().iter().skip(1).filter(|replica| !replica.is_secondary()) {
            // It may be a member, and a secondary is never identified.
            if !replica.works() && mirror.role(replica.id) != Role::Plain {
                return Err(Error::StartWithUnreadChild(replica.label()));
            }
            // A replication node refuses all writes until its first start, at which the disks must be equal.
            if replica.child.is_replication() {
                mirror.apply(Event::Trusted { child: replica.id, range: whole });
            }
            if mirror.ledger().lacks(replica.id, whole) {
                return Err(Error::StartWithMissedWrites(replica.label()));
            }
            replica.become_secondary();
            mirror.apply(Event::Recovered { child: replica.id, began: mirror.now() });
        }
        if let Some(replica) = failed_secondary(mirror) {
            return Err(Error::StartWithMissedWrites(replica.label()));
        }
        self.has_lost_secondary.store(false, Ordering::Relaxed);
        self.is_replicating.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that a checkpoint may be made.
    // DIVERGES: a quorum refuses checkpoints while a secondary lacks a write; the C driver knows nothing of
    // checkpoints. Test: `quorum_refuses_checkpoints_after_the_secondary_has_missed_a_write`.
    pub(super) fn check(&self, mirror: &Mirror) -> Result<(), Error> {
        if !self.is_replicating.load(Ordering::Relaxed) {
            return Ok(());
        }
        if self.has_lost_secondary.load(Ordering::Relaxed) {
            return Err(Error::CheckpointWithMissedWrites(
                "its child was removed from the quorum".to_owned(),
            ));
        }
        let Some(replica) = failed_secondary(mirror) else { return Ok(()) };
        let reason = mirror.error(replica.id).map(|errno| format!(": {errno}")).unwrap_or_default();
        Err(Error::CheckpointWithMissedWrites(format!("{}{reason}", replica.label())))
    }

    /// Stops the replication. The secondaries keep their role until they are removed, as they may fail over
    /// from now on.
    pub(super) fn stop(&self) {
        self.is_replicating.store(false, Ordering::Relaxed);
    }

    /// A child that is added while COLO runs is a secondary.
    pub(super) fn note_addition(&self, replica: &Replica) {
        if self.is_replicating.load(Ordering::Relaxed) {
            replica.become_secondary();
        }
    }

    pub(super) fn note_removal(&self, replica: &Replica) {
        self.has_lost_secondary.fetch_or(replica.is_secondary(), Ordering::Relaxed);
    }
}

/// A secondary that has failed, or lacks data.
fn failed_secondary(mirror: &Mirror) -> Option<&Replica> {
    let (whole, ledger) = (mirror.bs().whole(), mirror.ledger());
    let has_failed = |replica: &Replica| !ledger.works(replica.id) || ledger.lacks(replica.id, whole);
    mirror.replicas().iter().find(|replica| replica.is_secondary() && has_failed(replica))
}
