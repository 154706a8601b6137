// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Connections shared between nodes. A connection stays idle after its last user, and the next node with the
//! same specification reuses it.

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use once_cell::sync::OnceCell;

use super::error::Error;
use super::exit::wait_at_exit;
use super::reaper::{end, need_reaper, wait_for_backlog};
use super::registry::{Entry, registry};
use super::server::{Family, Server};
use super::sessions::Sessions;
use super::state::open_files;
use super::volume::{Volume, VolumeSpec};
use crate::errno::Errno;
use crate::host::{Request, qemu, spawn_blocking, spawn_thread};

/// How long an open waits for its own servers, if other servers already provide a volume of the same name.
const OTHER_SERVERS_TIMEOUT: Duration = Duration::from_secs(5);

/// A counted reference to a live connection.
///
/// # Invariants
/// The cell is initialised. While the registry has an entry for the cell, the entry's `users` counts this
/// reference.
#[derive(Debug)]
pub struct Connection {
    volume: Arc<OnceCell<Volume>>,
    was_idle: bool,
}

impl Connection {
    /// Returns a connection to the volume of `spec`. `to_change` is the path of a file that the caller will
    /// write to, if any. Blocks on the network for a new connection.
    ///
    /// # Errors
    /// What libgfapi gives for a server that can't be reached (`ENOTCONN`, `ETIMEDOUT`, ...) or a volume that
    /// is not there.
    // DIVERGES: other servers are asked before a connection is shared. The C driver goes by the name of the
    // volume alone, so it confuses volumes of two clusters that have the same name.
    // Test: `volumes_of_two_clusters_with_the_same_name_are_kept_apart`.
    pub fn acquire(spec: &VolumeSpec, to_change: Option<&CStr>) -> Result<Self, Error> {
        let names_one_of = |servers: &[Server]| spec.servers.iter().any(|server| servers.contains(server));
        if let Some(same) = Self::in_use(spec, |entry| names_one_of(&entry.spec.servers)) {
            return Ok(same);
        }
        // A second writer of an open path suggests a copy on another cluster, as in a mirror or a quorum.
        if to_change.is_some_and(|path| is_open(spec, path)) {
            return Self::connect_in_time(spec);
        }
        let other = match Self::in_use(spec, |entry| names_one_of(&entry.stands_in_for)) {
            Some(other) => other,
            None => {
                let Some(other) = Self::in_use(spec, |_| true) else { return Self::connect(spec) };
                match Self::connect_in_time(spec) {
                    // Servers that answer, and lack the volume, are another cluster.
                    Err(error) if !error.is_unknown_volume() => {}
                    own => return own,
                }
                other.update(|entry| entry.stands_in_for.extend_from_slice(&spec.servers));
                other
            }
        };
        qemu::report_warning(&format!(
            "gluster: no connection to volume '{}' through {}; using the open connection to a volume of that \
             name",
            spec.volume.to_string_lossy(),
            spec.server_list(),
        ));
        Ok(other)
    }

    /// A reference to a connection that `is_suitable`, of those in use whose volume has the name in `spec`.
    fn in_use(spec: &VolumeSpec, is_suitable: impl Fn(&Entry) -> bool) -> Option<Self> {
        let mut registry = registry();
        let entry =
            registry.entries.iter_mut().find(|entry| entry.has_volume_of(spec) && is_suitable(entry))?;
        entry.users = entry.users.saturating_add(1);
        // INVARIANT: the reference was counted above, and `has_volume_of` has checked the cell.
        let connection = Self { volume: Arc::clone(&entry.volume), was_idle: false };
        drop(registry);
        Some(connection)
    }

    /// As [`Connection::connect`], but gives up after [`OTHER_SERVERS_TIMEOUT`]. A connection that is
    /// established later becomes idle.
    fn connect_in_time(spec: &VolumeSpec) -> Result<Self, Error> {
        let (send, connected) = mpsc::channel();
        let own = spec.clone();
        if spawn_thread("qbr-gluster-init", move || drop(send.send(Self::connect(&own)))).is_err() {
            return Self::connect(spec);
        }
        connected
            .recv_timeout(OTHER_SERVERS_TIMEOUT)
            .unwrap_or(Err(Error { op: "glfs_init", errno: Errno::ETIMEDOUT }))
    }

    /// Returns a connection that matches `spec` exactly, or makes a new one.
    fn connect(spec: &VolumeSpec) -> Result<Self, Error> {
        let connection = Self::share_or_init(spec)?;
        // The brick may have returned, and a client tries it only every three seconds. Writes would skip the
        // brick meanwhile, although a new client reaches it.
        if connection.was_idle && !connection.volume()?.has_all_bricks() {
            connection.settle();
            connection.retire();
            return Self::share_or_init(spec);
        }
        Ok(connection)
    }

    /// As [`Connection::connect`], in whatever state an idle connection is.
    fn share_or_init(spec: &VolumeSpec) -> Result<Self, Error> {
        let (volume, was_idle) = registry().share(spec);
        // If another node is connecting with the same specification, this call waits for that attempt.
        let connected = volume.get_or_try_init(|| new_client(spec));
        // INVARIANT: `share` has counted this reference. On success the cell is initialised; on failure
        // `leave` undoes the count.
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

    /// Stops the reuse of this connection: the next `acquire` makes a new one. Blocks while many connections
    /// wait for their end, as each has several threads.
    pub fn retire(&self) {
        // A specification without servers matches no node. A reaper removes the entry once it has no users.
        self.update(|entry| entry.spec.servers.clear());
        wait_for_backlog(registry());
    }

    /// Another counted reference to this connection.
    pub(super) fn share(&self) -> Self {
        self.update(|entry| entry.users = entry.users.saturating_add(1));
        // INVARIANT: the reference was counted above, and the cell of `self` is initialised.
        Self { volume: Arc::clone(&self.volume), was_idle: false }
    }

    /// Changes this connection's entry in the registry.
    fn update(&self, change: impl FnOnce(&mut Entry)) {
        let mut registry = registry();
        let entries = &mut registry.entries;
        if let Some(entry) = entries.iter_mut().find(|entry| Arc::ptr_eq(&entry.volume, &self.volume)) {
            change(entry);
        }
        drop(registry);
    }

    /// Records that a file may be changed through the connection, so that the process waits at exit for the
    /// client's background work.
    pub(super) fn mark_changed(&self) -> Result<(), Error> {
        self.volume().map(Volume::mark_changed)
    }

    /// The client's connections to its bricks. They hold for the calls that have ended.
    ///
    /// # Errors
    /// `ENOMEM`.
    #[inline]
    pub async fn sessions(&self, request: &Request) -> Result<Arc<Sessions>, Errno> {
        if let Some(sessions) = self.volume.get().and_then(Volume::try_sessions) {
            return Ok(sessions);
        }
        let connection = self.share();
        spawn_blocking(request, move || connection.wait_for_sessions()).await?
    }

    /// As [`Connection::sessions`], but blocks while the volume changes.
    ///
    /// # Errors
    /// None for a connection that is in use.
    pub fn wait_for_sessions(&self) -> Result<Arc<Sessions>, Errno> {
        self.volume.get().map(Volume::sessions).ok_or(Errno::EIO)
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

/// Connects a new client with the address family of the first server. If no server answers, and one of them
/// has the other family, tries that family too.
fn new_client(spec: &VolumeSpec) -> Result<Volume, Error> {
    let attempt = |family| {
        let volume = Volume::new(spec)?;
        let initialised = volume.init(spec, family);
        wait_at_exit();
        match initialised {
            Ok(()) => Ok(volume),
            Err(error) => {
                end(volume);
                Err(error)
            }
        }
    };
    let mut families = spec.servers.iter().map(Server::family);
    let first = families.next().unwrap_or(Family::Ipv4);
    attempt(first).or_else(|error| {
        let other = (error.errno.code() == libc::ENOTCONN).then(|| families.find(|family| *family != first));
        other.flatten().map_or(Err(error), attempt)
    })
}

/// Whether `path` is open on any volume that has the name in `spec`.
fn is_open(spec: &VolumeSpec, path: &CStr) -> bool {
    let parts = |path: &CStr| Path::new("/").join(OsStr::from_bytes(path.to_bytes()));
    let files = open_files();
    registry().entries.iter().filter(|entry| entry.has_volume_of(spec)).any(|entry| {
        let name = Arc::as_ptr(&entry.volume).addr();
        files.iter().any(|(state, _)| state.connection == name && parts(&state.path) == parts(path))
    })
}

/// Releases one reference to a connection.
fn leave(volume: Arc<OnceCell<Volume>>) {
    let mut registry = registry();
    let Some(index) = registry.entries.iter().position(|entry| Arc::ptr_eq(&entry.volume, &volume)) else {
        return;
    };
    // Drop the reference under the mutex: a reaper that finds an entry without users needs the only reference
    // to end the client.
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
