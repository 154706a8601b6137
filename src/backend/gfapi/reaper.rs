// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reaper threads, which end connections in the background.
//!
//! `glfs_fini` always takes 5 to 10 seconds, so closing a node never calls it. A reaper thread ends a
//! connection that stays idle. An exit waits only for a `glfs_fini` that has begun (see `exit.rs`).

use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use once_cell::sync::OnceCell;

use super::registry::{CHANGED, Registry, registry};
use super::volume::Volume;
use crate::host::{run_at_idle_priority, spawn_thread};

/// How long an idle connection waits for its next user.
// DIVERGES: the C driver ends the connection when its last node closes, so every command waits 5 to 10
// seconds for `glfs_fini`. Test: `close_does_not_wait_for_the_end_of_the_connection`.
const LINGER: Duration = Duration::from_secs(10);
/// The delay before a client that could not connect is ended. A command that failed to connect exits earlier,
/// and so doesn't wait for `glfs_fini`.
const FAILED_LINGER: Duration = Duration::from_secs(1);
/// The maximum number of connections that are ended concurrently.
const MAX_REAPERS: usize = 8;
/// With more idle connections than this, the oldest is ended at once: a program that goes through many
/// volumes must not accumulate clients.
const MAX_IDLE: usize = 16;
/// The name of the threads that end connections.
const THREAD: &str = "qbr-gluster-end";

impl Registry {
    /// Removes and returns a client that is due to be ended. If none is due, the error has the next deadline,
    /// if any.
    fn next_to_end(&mut self) -> Result<Volume, Option<Instant>> {
        let now = Instant::now();
        if let Some(index) = self.ending.iter().position(|(due, _)| *due <= now) {
            return Ok(self.ending.swap_remove(index).1);
        }
        let idle = || self.entries.iter().filter(|entry| entry.users == 0);
        let oldest = idle().map(|entry| entry.idle_since).min().filter(|_| idle().count() > MAX_IDLE);
        let mut due: Option<Instant> = self.ending.iter().map(|(due, _)| *due).min();
        let mut index = 0;
        while let Some(entry) = self.entries.get(index) {
            if entry.users > 0 {
                index = index.saturating_add(1);
                continue;
            }
            let deadline = if entry.spec.servers.is_empty() || oldest == Some(entry.idle_since) {
                now
            } else {
                entry.idle_since.checked_add(LINGER).unwrap_or(now)
            };
            if deadline > now {
                due = Some(due.map_or(deadline, |due| due.min(deadline)));
                index = index.saturating_add(1);
                continue;
            }
            // Without users the registry holds the only reference.
            let entry = self.entries.swap_remove(index);
            if let Some(volume) = Arc::into_inner(entry.volume).and_then(OnceCell::into_inner) {
                return Ok(volume);
            }
        }
        Err(due)
    }
}

/// Queues a client that could not connect, for a reaper to end after [`FAILED_LINGER`].
pub(super) fn end(volume: Volume) {
    let mut registry = registry();
    let now = Instant::now();
    registry.ending.push((now.checked_add(FAILED_LINGER).unwrap_or(now), volume));
    need_reaper(registry);
}

/// Blocks while the reapers are more than [`MAX_IDLE`] connections behind, for about as long as one
/// `glfs_fini` takes. The C driver waits that long in each close, and after each failure to connect.
pub(super) fn wait_for_backlog(registry: MutexGuard<'static, Registry>) {
    let is_behind = |registry: &mut Registry| {
        let idle = registry.entries.iter().filter(|entry| entry.users == 0).count();
        idle.max(registry.ending.len()) > MAX_IDLE
    };
    drop(CHANGED.wait_timeout_while(registry, LINGER, is_behind));
}

/// Wakes the idle reaper, or starts a reaper if none is idle and fewer than [`MAX_REAPERS`] run.
pub(super) fn need_reaper(mut registry: MutexGuard<'static, Registry>) {
    if registry.idle_reapers == 0 && registry.reapers < MAX_REAPERS {
        // If the thread can't start, the connection lives until a later call starts a reaper. That costs
        // memory, not data.
        if spawn_thread(THREAD, reap).is_ok() {
            registry.reapers = registry.reapers.saturating_add(1);
        }
    }
    drop(registry);
    CHANGED.notify_all();
}

/// As [`need_reaper`], but starts a reaper only if a connection is idle or queued to be ended.
fn need_reaper_for_the_rest(registry: MutexGuard<'static, Registry>) {
    if registry.ending.is_empty() && registry.entries.iter().all(|entry| entry.users > 0) {
        drop(registry);
        CHANGED.notify_all();
    } else {
        need_reaper(registry);
    }
}

/// The body of a reaper thread. It returns after ending one connection, or when it has no deadline to wait
/// for.
fn reap() {
    let mut guard = registry();
    while !guard.is_exiting {
        match guard.next_to_end() {
            Ok(volume) => {
                guard.settling = guard.settling.saturating_add(1);
                // Other connections, including those that become due later, must not wait for this reaper.
                need_reaper_for_the_rest(guard);
                // `glfs_fini` would wait for the client's background work too, but the exit handler should
                // wait only for this part.
                volume.settle(Instant::now());
                let mut guard = registry();
                guard.settling = guard.settling.saturating_sub(1);
                CHANGED.notify_all();
                if guard.is_exiting {
                    return;
                }
                guard.in_fini = guard.in_fini.saturating_add(1);
                drop(guard);
                // `glfs_fini` does not wait for all of the library's network threads. If one of them is
                // preempted just before it ends, it finds its memory freed, and the process crashes. So
                // `glfs_fini` runs at idle priority, on a separate thread. The reaper keeps its own priority:
                // it takes the registry's mutex again, for which the main loop may wait, and the reapers that
                // it starts inherit its priority.
                let mut volume = Some(volume);
                run_at_idle_priority(THREAD, || {
                    if let Some(volume) = volume.take() {
                        volume.fini();
                    }
                });
                let mut guard = registry();
                guard.in_fini = guard.in_fini.saturating_sub(1);
                guard.reapers = guard.reapers.saturating_sub(1);
                need_reaper_for_the_rest(guard);
                return;
            }
            Err(Some(due)) if guard.idle_reapers == 0 => {
                guard.idle_reapers = 1;
                let timeout = due.saturating_duration_since(Instant::now());
                let (next, _) = CHANGED.wait_timeout(guard, timeout);
                guard = next;
                guard.idle_reapers = 0;
            }
            Err(_) => {
                guard.reapers = guard.reapers.saturating_sub(1);
                return;
            }
        }
    }
}
