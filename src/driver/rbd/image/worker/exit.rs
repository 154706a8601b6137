// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The end of the process: it leaves no lock and no watch behind, and no thread that uses librados while the
//! exit destroys the library.
//!
//! After an error QEMU exits without closing its nodes. The next client would wait for the watch to expire,
//! and would need the permission to blocklist. So the exit handler stops the open images, and waits for those
//! that are being closed in the background.

use std::mem;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::wait::TIMEOUT;
use crate::driver::rbd::owner::Owner;
use crate::host::{ExitHandler, Mutex, Registration, at_exit, qemu};

/// How long the exit waits for the images that are being closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// An image whose threads run.
struct Running {
    name: String,
    /// `None` once the image is being closed.
    open: Option<Weak<Owner>>,
    /// Disconnects when the threads have ended.
    ended: Receiver<()>,
}

/// `None` once the process has begun to end.
static RUNNING: Mutex<Option<Vec<Running>>> = Mutex::new(Some(Vec::new()));

/// Has the end of the process stop an image, and wait until the result is dropped.
pub(super) fn add(owner: &Arc<Owner>) -> Sender<()> {
    let (running, ended) = channel();
    if let Some(images) = &mut *RUNNING.lock() {
        images.retain(|image| image.ended.try_recv() == Err(TryRecvError::Empty));
        images.push(Running { name: owner.header.text(), open: Some(Arc::downgrade(owner)), ended });
    } else {
        owner.jobs.stop();
    }
    running
}

/// Registers the exit handler. Exit handlers run in reverse order, so the library has to be up.
pub(super) fn prepare() {
    at_exit::<Images>();
}

/// Records that an image is being closed. False if the image is being stopped instead.
pub(super) fn begin_close(owner: &Arc<Owner>) -> bool {
    let Some(images) = &mut *RUNNING.lock() else { return false };
    for image in images {
        image.open.take_if(|open| open.as_ptr() == Arc::as_ptr(owner));
    }
    true
}

/// Whether the process has begun to end.
pub(super) fn has_begun() -> bool {
    RUNNING.lock().is_none()
}

// DIVERGES: the exit waits a minute at most for a cluster that does not answer. The C driver's close waits
// until the cluster answers.
// Test: `rbd_close_of_a_cluster_that_does_not_answer_takes_three_seconds_and_warns`.
// DIVERGES: an exit without a close releases the lock. The C driver leaves its lock and its watch.
// Test: `rbd_exit_without_a_close_leaves_no_lock_and_no_watch`.
fn stop_all() {
    let begun = Instant::now();
    let images = mem::take(&mut *RUNNING.lock()).unwrap_or_default();
    for owner in images.iter().filter_map(|image| image.open.as_ref()?.upgrade()) {
        owner.policy().give_up();
        owner.jobs.stop();
    }
    for Running { name, open, ended } in images {
        let timeout = if open.is_some() { TIMEOUT } else { CLOSE_TIMEOUT };
        if ended.recv_timeout(timeout.saturating_sub(begun.elapsed())) == Err(RecvTimeoutError::Timeout) {
            qemu::report_warning(&format!(
                "rbd image '{name}' is not closed after {} s; the next client may have to break its lock",
                timeout.as_secs()
            ));
        }
    }
}

struct Images;

impl ExitHandler for Images {
    fn registration() -> &'static Registration {
        static REGISTRATION: Registration = Registration::new();
        &REGISTRATION
    }

    fn run() {
        qemu::close_nodes_for_exit();
        stop_all();
    }
}
