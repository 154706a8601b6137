// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The state of an open replication node.

use std::sync::MutexGuard;

use super::machine::Mode;
use super::options::Options;
use super::status::SharedStatus;
use crate::host::graph::Child;
use crate::host::graph::replication::{Blocker, Job, Registration};
use crate::host::stats::Stats;
use crate::host::{Mutex, RwLock};

/// The resources of a started secondary. Only the main loop accesses them, with one exception: after a failed
/// failover requests use `secondary`, which then stays attached until close.
#[derive(Debug, Default)]
pub(super) struct Held {
    /// Whether the hidden and the secondary disk were read-only before the start.
    pub(super) was_read_only: (bool, bool),
    pub(super) hidden: Option<Child>,
    pub(super) secondary: Option<Child>,
    pub(super) blocker: Option<Blocker>,
    pub(super) backup: Option<Job>,
    pub(super) commit: Option<Job>,
}

/// An open node. Requests share it on any thread; all other callbacks run in the main loop.
#[derive(Debug)]
pub struct Replication {
    pub(super) options: Options,
    /// The filtered disk, which stays for the life of the node.
    pub(super) file: Child,
    registration: Mutex<Option<Registration>>,
    pub(super) status: SharedStatus,
    /// Serialises changes after a failed failover.
    pub(super) splitting: RwLock<()>,
    held: Mutex<Held>,
}

impl Replication {
    /// A node that is not started.
    #[must_use]
    pub fn new(options: Options, file: Child, stats: Stats) -> Self {
        let status = SharedStatus::new(options.mode(), stats);
        let splitting = RwLock::new(());
        Self { options, file, registration: Mutex::default(), status, splitting, held: Mutex::default() }
    }

    /// Stores the node's entry in QEMU's list of replications. `None` removes the entry.
    pub fn set_registration(&self, registration: Option<Registration>) {
        *lock(&self.registration) = registration;
    }

    /// The node's mode.
    #[inline]
    pub(super) fn mode(&self) -> Mode {
        self.options.mode()
    }

    /// Locks the resources of a started secondary.
    pub(super) fn held(&self) -> MutexGuard<'_, Held> {
        lock(&self.held)
    }
}

/// Locks a mutex, and ignores poisoning. The guards only cover short updates, so a panic leaves no
/// inconsistent state.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
