// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The registry of the process's connections: their user counts, and the clients that wait to be ended.

use std::sync::{Arc, MutexGuard};
use std::time::Instant;

use once_cell::sync::OnceCell;

use super::server::Server;
use super::volume::{Volume, VolumeSpec};
use crate::host::{Condvar, Mutex};

/// A connection and its user count.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) spec: VolumeSpec,
    pub(super) volume: Arc<OnceCell<Volume>>,
    /// The number of nodes and files that use the connection.
    pub(super) users: usize,
    /// Servers that did not answer, and whose nodes use this connection instead.
    pub(super) stands_in_for: Vec<Server>,
    /// When the last user left.
    pub(super) idle_since: Instant,
}

impl Entry {
    /// Whether the connection is established and in use, and its volume has the name in `spec`.
    pub(super) fn has_volume_of(&self, spec: &VolumeSpec) -> bool {
        let is_live = self.users > 0 && self.volume.get().is_some() && !self.spec.servers.is_empty();
        is_live && self.spec.volume == spec.volume
    }
}

/// All connections of the process.
#[derive(Debug)]
pub(super) struct Registry {
    pub(super) entries: Vec<Entry>,
    /// Clients that could not connect, each with the time from which a reaper may end it.
    pub(super) ending: Vec<(Instant, Volume)>,
    /// How many clients the reapers have taken that may still have background work to finish.
    pub(super) settling: usize,
    /// How many reapers are in `glfs_fini`.
    pub(super) in_fini: usize,
    /// Whether the process is exiting. No `glfs_fini` begins then.
    pub(super) is_exiting: bool,
    pub(super) reapers: usize,
    pub(super) idle_reapers: usize,
}

static REGISTRY: Mutex<Registry> = Mutex::new(Registry {
    entries: Vec::new(),
    ending: Vec::new(),
    settling: 0,
    in_fini: 0,
    is_exiting: false,
    reapers: 0,
    idle_reapers: 0,
});
/// Signalled when a connection becomes idle, a client is queued to be ended, or a reaper has made progress.
pub(super) static CHANGED: Condvar = Condvar::new();

/// Locks the registry. Ignores poisoning of the mutex.
pub(super) fn registry() -> MutexGuard<'static, Registry> {
    REGISTRY.lock()
}

impl Registry {
    /// Counts a new user of a connection that matches `spec`, and adds an entry if there is none. Also
    /// returns whether the connection was idle.
    pub(super) fn share(&mut self, spec: &VolumeSpec) -> (Arc<OnceCell<Volume>>, bool) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.spec == *spec) {
            let was_idle = entry.users == 0;
            entry.users = entry.users.saturating_add(1);
            return (Arc::clone(&entry.volume), was_idle);
        }
        let volume = Arc::new(OnceCell::new());
        self.entries.push(Entry {
            spec: spec.clone(),
            volume: Arc::clone(&volume),
            users: 1,
            stands_in_for: Vec::new(),
            idle_since: Instant::now(),
        });
        (volume, false)
    }
}
