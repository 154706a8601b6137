// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A quorum on the primary of COLO: its first child is the guest's disk, and the others lead to the disks of secondaries.
//!
//! QEMU's replication core calls every quorum node at a start, a checkpoint and a stop. So checkpoints are safe without a
//! replication node between the quorum and its NBD child. The caller holds the big QEMU lock.

use std::sync::atomic::Ordering;

use super::error::Error;
use super::member::Member;
use super::state::Quorum;
use crate::host::qemu::Bs;

impl Quorum {
    /// Starts the replication of a primary. A node whose threshold is above 1 is only a mirrored disk, and ignores the start.
    ///
    /// # Errors
    /// If a secondary lacks writes.
    pub fn start_replication(&self, bs: Bs) -> Result<(), Error> {
        if self.options.threshold > 1 {
            return Ok(());
        }
        for member in self.members().iter().skip(1).filter(|member| !member.is_secondary()) {
            // A replication node refuses all writes until its first start, at which the disks must be equal.
            if member.child.is_replication() {
                self.missed.note(self.list(), bs.whole(), std::iter::once((member.child, true)));
            }
            if self.missed.lacks(member.child, bs.whole()) {
                return Err(Error::StartWithMissedWrites(member.label()));
            }
            member.set_error(None);
            member.become_secondary();
        }
        if let Some(member) = self.failed_secondary(bs) {
            return Err(Error::StartWithMissedWrites(member.label()));
        }
        self.has_lost_secondary.store(false, Ordering::Relaxed);
        self.is_replicating.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that a checkpoint may be made.
    ///
    /// # Errors
    /// If a secondary has missed a write or a flush since the start, or was removed.
    // DIVERGES: a quorum refuses checkpoints while a secondary lacks a write; the C driver knows nothing of checkpoints.
    pub fn check_replication(&self, bs: Bs) -> Result<(), Error> {
        if !self.is_replicating.load(Ordering::Relaxed) {
            return Ok(());
        }
        if self.has_lost_secondary.load(Ordering::Relaxed) {
            return Err(Error::CheckpointWithMissedWrites(
                "its child was removed from the quorum".to_owned(),
            ));
        }
        let Some(member) = self.failed_secondary(bs) else { return Ok(()) };
        let reason = member.error().map(|errno| format!(": {errno}")).unwrap_or_default();
        Err(Error::CheckpointWithMissedWrites(format!("{}{reason}", member.label())))
    }

    /// Stops the replication. The secondaries keep their role until they are removed, as they may fail over from now on.
    pub fn stop_replication(&self) {
        self.is_replicating.store(false, Ordering::Relaxed);
    }

    /// A secondary that has failed, or lacks data.
    fn failed_secondary(&self, bs: Bs) -> Option<&Member> {
        let has_failed =
            |member: &Member| member.error().is_some() || self.missed.lacks(member.child, bs.whole());
        self.members().iter().find(|member| member.is_secondary() && has_failed(member))
    }
}
