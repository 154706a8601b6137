// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Calls of the library that wait for a monitor.
//!
//! These calls block as long as the monitors are unreachable, and can't be cancelled. So each one runs on a
//! thread of its own, which holds nothing but the connection, and for which no request and no close waits.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use crate::backend::rados::Cluster;
use crate::errno::Errno;
use crate::host::{Condvar, ExitHandler, Mutex, Registration, at_exit, spawn_thread, unwind};

/// How long the exit of the process waits for the threads. A thread that gets its answer may end the
/// connection, which should not overlap the exit.
const EXIT_TIMEOUT: Duration = Duration::from_millis(250);

/// How many threads run.
static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// Starts `call` on a new thread. Does not block.
///
/// # Errors
/// The system's if it has no thread.
pub(crate) fn start(call: impl FnOnce() + Send + 'static) -> Result<(), Errno> {
    let mut running = RUNNING.lock();
    spawn_thread("qbr-rbd-lookup", move || {
        // A panic has printed its message.
        let _printed = unwind::catch(call);
        let mut running = RUNNING.lock();
        *running = running.saturating_sub(1);
        ENDED.notify_all();
    })?;
    *running = running.saturating_add(1);
    at_exit::<Calls>();
    Ok(())
}

/// Fetches the newest OSD map. Blocks for `timeout` at most; then the call continues in the background.
///
/// # Errors
/// `ETIMEDOUT`; the library's; as [`start`].
pub(super) fn update_osd_map(cluster: &Arc<Cluster>, timeout: Duration) -> Result<(), Errno> {
    let (cluster, (send, updated)) = (Arc::clone(cluster), channel());
    start(move || {
        let result = cluster.update_osd_map();
        // After the answer, the close of the last image has to end the connection.
        drop(cluster);
        send.send(result).unwrap_or_default();
    })?;
    updated.recv_timeout(timeout).unwrap_or(Err(Errno::ETIMEDOUT))
}

struct Calls;

impl ExitHandler for Calls {
    fn registration() -> &'static Registration {
        static REGISTRATION: Registration = Registration::new();
        &REGISTRATION
    }

    fn run() {
        drop(ENDED.wait_timeout_while(RUNNING.lock(), EXIT_TIMEOUT, |running| *running > 0));
    }
}
