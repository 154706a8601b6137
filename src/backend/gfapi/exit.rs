// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The exit handler, which waits for the background work of Gluster's client.
//!
//! The client keeps working after `glfs_close`. A second after the last write, or even later, it writes the
//! size of a file on a dispersed volume, and clears the marks for healing on every volume with copies. If the
//! process exits first, all clients may see an image that is too short. `glfs_fini` waits for this work, but
//! then takes another 5 to 10 seconds that an exiting process doesn't need.
//!
//! `glfs_fini` unloads the translators, and can crash a process that exits at the same time. So the handler
//! waits for the calls of `glfs_fini` that have begun, and prevents further calls.

use std::sync::Arc;
use std::time::Instant;

use super::registry::{CHANGED, registry};
use super::volume::DISPERSED_TIMEOUT;
use crate::host::{ExitHandler, Registration, at_exit, qemu};

/// Registers the exit handler. Called after `glfs_init`: this handler must run before the library's own
/// handlers take the library down.
pub(super) fn wait_at_exit() {
    at_exit::<Clients>();
}

struct Clients;

impl ExitHandler for Clients {
    fn registration() -> &'static Registration {
        static REGISTRATION: Registration = Registration::new();
        &REGISTRATION
    }

    fn run() {
        wait();
    }
}

/// Waits until every client has finished its background work, or until the time limit.
fn wait() {
    let begun = Instant::now();
    registry().is_exiting = true;
    let volumes: Vec<_> = registry().entries.iter().map(|entry| Arc::clone(&entry.volume)).collect();
    let mut is_done = true;
    for volume in &volumes {
        is_done &= volume.get().is_none_or(|volume| volume.settle(begun));
    }
    // Also wait for the clients that a reaper has already taken out of the registry.
    let left = DISPERSED_TIMEOUT.saturating_sub(begun.elapsed());
    let (registry, _) = CHANGED
        .wait_timeout_while(registry(), left, |registry| registry.settling > 0 || registry.in_fini > 0);
    is_done &= registry.settling == 0;
    drop(registry);
    if !is_done {
        qemu::report_error(&format!(
            "gluster: the client has not finished within {} s: a brick doesn't answer, or files are being \
             healed or deleted. The last changes of images that were closed may be missing, or need healing",
            begun.elapsed().as_secs()
        ));
    }
}
