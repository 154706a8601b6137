// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Connections shared between nodes. A connection stays idle after its last user, and the next node with the same specification reuses
//! it.

use std::ffi::CStr;
use std::sync::Arc;
use std::time::Instant;

use once_cell::sync::OnceCell;

use super::error::Error;
use super::exit::wait_at_exit;
use super::reaper::{end, need_reaper, wait_for_backlog};
use super::registry::{registry, Entry};
use super::volume::{Volume, VolumeSpec};
use crate::errno::Errno;

/// A counted reference to a live connection.
///
/// # Invariants
/// The cell is initialised. While the registry has an entry for the cell, the entry's `users` counts this reference.
#[derive(Debug)]
pub struct Connection {
    volume: Arc<OnceCell<Volume>>,
    was_idle: bool,
}

impl Connection {
    /// Returns a live connection that matches `spec`, or makes a new one.
    ///
    /// Blocks on the network for a new connection.
    ///
    /// # Errors
    /// What libgfapi gives for a server that can't be reached (`ENOTCONN`, `ETIMEDOUT`, ...) or a volume that is not there.
    pub fn acquire(spec: &VolumeSpec) -> Result<Self, Error> {
        let (volume, was_idle) = registry().share(spec);
        // If another node is connecting with the same specification, this call waits for that attempt.
        let connected = volume.get_or_try_init(|| {
            let volume = Volume::new(spec)?;
            let initialised = volume.init(spec);
            wait_at_exit();
            match initialised {
                Ok(()) => Ok(volume),
                Err(error) => {
                    end(volume);
                    Err(error)
                }
            }
        });
        // INVARIANT: `share` has counted this reference. On success the cell is initialised; on failure `leave` undoes the count.
        match connected.map(drop) {
            Ok(()) => Ok(Self { volume, was_idle }),
            Err(error) => {
                leave(volume);
                wait_for_backlog(registry());
                Err(error)
            }
        }
    }

    /// Removes a file. Blocks on the network.
    ///
    /// # Errors
    /// The server's.
    pub fn unlink(&self, path: &CStr) -> Result<(), Error> {
        self.mark_changed()?;
        self.volume()?.unlink(path)
    }

    /// Waits until the client has finished the background work for changes of closed files (see `exit.rs`).
    /// Does nothing if the connection has other users, whose requests may never pause.
    pub fn settle(&self) {
        let is_alone = |entry: &Entry| Arc::ptr_eq(&entry.volume, &self.volume) && entry.users == 1;
        let is_alone = registry().entries.iter().any(is_alone);
        if let Some(volume) = self.volume.get().filter(|_| is_alone) {
            volume.settle(Instant::now());
        }
    }

    /// A number that no other connection has at the same time.
    pub(super) fn name(&self) -> usize {
        Arc::as_ptr(&self.volume).addr()
    }

    /// Whether the connection was idle when it was acquired, and so may be stale.
    #[must_use]
    pub fn was_idle(&self) -> bool {
        self.was_idle
    }

    /// Stops the reuse of this connection: the next `acquire` makes a new one. Blocks while many connections wait for their end, as each
    /// has several threads.
    pub fn retire(&self) {
        let mut registry = registry();
        if let Some(entry) =
            registry.entries.iter_mut().find(|entry| Arc::ptr_eq(&entry.volume, &self.volume))
        {
            // A specification without servers matches no node. A reaper removes the entry once it has no users.
            entry.spec.servers.clear();
        }
        wait_for_backlog(registry);
    }

    /// Another counted reference to this connection.
    pub(super) fn share(&self) -> Self {
        let mut registry = registry();
        if let Some(entry) =
            registry.entries.iter_mut().find(|entry| Arc::ptr_eq(&entry.volume, &self.volume))
        {
            entry.users = entry.users.saturating_add(1);
        }
        drop(registry);
        // INVARIANT: the reference was counted above, and the cell of `self` is initialised.
        Self { volume: Arc::clone(&self.volume), was_idle: false }
    }

    /// Records that a file may be changed through the connection, so that the process waits at exit for the client's background work.
    pub(super) fn mark_changed(&self) -> Result<(), Error> {
        self.volume().map(Volume::mark_changed)
    }

    /// The client.
    pub(super) fn volume(&self) -> Result<&Volume, Error> {
        self.volume.get().ok_or(Error { op: "glfs_init", errno: Errno::EIO })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        leave(std::mem::take(&mut self.volume));
    }
}

/// Releases one reference to a connection.
fn leave(volume: Arc<OnceCell<Volume>>) {
    let mut registry = registry();
    let Some(index) = registry.entries.iter().position(|entry| Arc::ptr_eq(&entry.volume, &volume)) else {
        return;
    };
    // Drop the reference under the mutex: a reaper that finds an entry without users needs the only reference to end the client.
    drop(volume);
    let Some(entry) = registry.entries.get_mut(index) else { return };
    entry.users = entry.users.saturating_sub(1);
    entry.idle_since = Instant::now();
    if entry.users > 0 {
        return;
    }
    if entry.volume.get().is_none() {
        // The client never connected.
        registry.entries.swap_remove(index);
        return;
    }
    need_reaper(registry);
}
