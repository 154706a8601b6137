// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The exit handler, which waits for the background work of Gluster's client.
//!
//! The client keeps working after `glfs_close`. A second after the last write, or even later, it writes the size of a file on a
//! dispersed volume, and clears the marks for healing on every volume with copies. If the process exits first, all clients may see an
//! image that is too short. `glfs_fini` waits for this work, but then takes another 5 to 10 seconds that an exiting process doesn't
//! need.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Instant;

use super::registry::{registry, CHANGED};
use super::volume::{settle_deadline, SETTLE_TIMEOUT};
use crate::host::{qemu, unwind};

/// The id of the process that registered the handler; 0 for none. A forked child must not wait: it has none of the library's threads.
static PROCESS: AtomicU32 = AtomicU32::new(0);

/// Registers the exit handler, once per process. Called before the first change through a connection, when the connection is up: exit
/// handlers run in reverse order, and this handler must run before the library's own handlers take the library down.
pub(super) fn wait_at_exit() {
    let process = std::process::id();
    if PROCESS.swap(process, Ordering::Relaxed) != process {
        // SAFETY: the handler can be called at any time, and lives as long as the process. `atexit` fails only if memory is short.
        unsafe { libc::atexit(at_exit) };
    }
}

/// The exit handler. Runs on the thread that called `exit`, while all other threads still run.
extern "C" fn at_exit() {
    if PROCESS.load(Ordering::Relaxed) != std::process::id() {
        return;
    }
    // A panic has printed its message, and there is no caller to report it to.
    drop(unwind::catch(wait));
}

/// Waits until every client has finished its background work, or until the deadline.
fn wait() {
    let deadline = settle_deadline();
    let volumes: Vec<_> = registry().entries.iter().map(|entry| Arc::clone(&entry.volume)).collect();
    let mut is_done = true;
    for volume in &volumes {
        is_done &= volume.get().is_none_or(|volume| volume.settle(deadline));
    }
    // Also wait for the clients that a reaper has already taken out of the registry.
    let left = deadline.saturating_duration_since(Instant::now());
    let (registry, _) = CHANGED
        .wait_timeout_while(registry(), left, |registry| registry.settling > 0)
        .unwrap_or_else(PoisonError::into_inner);
    is_done &= registry.settling == 0;
    drop(registry);
    if !is_done {
        qemu::report_error(&format!(
            "gluster: the client has not finished within {} s: a brick doesn't answer, or files are being healed or deleted. The last \
             changes of images that were closed may be missing, or need healing",
            SETTLE_TIMEOUT.as_secs()
        ));
    }
}
