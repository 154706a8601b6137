// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The exit handler, which waits for images that are being closed in the background.
//!
//! A process that exits before leaves its lock and its watch behind. The next client would wait for the watch to expire, and would need the
//! permission to blocklist.

use std::mem;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::time::{Duration, Instant};

use crate::host::{at_exit, qemu, ExitHandler, Mutex, Registration};

/// How long the exit waits for all images.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The name of each image, and a channel that disconnects when the image is closed.
static CLOSING: Mutex<Vec<(String, Receiver<()>)>> = Mutex::new(Vec::new());

/// Has the exit of the process wait until `closed` disconnects.
pub(super) fn wait_at_exit(image: String, closed: Receiver<()>) {
    let mut closing = CLOSING.lock();
    closing.retain(|(_, closed)| closed.try_recv() == Err(TryRecvError::Empty));
    closing.push((image, closed));
    at_exit::<Closes>();
}

struct Closes;

impl ExitHandler for Closes {
    fn registration() -> &'static Registration {
        static REGISTRATION: Registration = Registration::new();
        &REGISTRATION
    }

    // DIVERGES: the exit waits a minute at most for a cluster that does not answer.
    fn run() {
        let (begun, closing) = (Instant::now(), mem::take(&mut *CLOSING.lock()));
        for (image, closed) in closing {
            if closed.recv_timeout(TIMEOUT.saturating_sub(begun.elapsed())) == Err(RecvTimeoutError::Timeout)
            {
                qemu::report_warning(&format!(
                    "rbd image '{image}' is not closed after {} s; the next client may have to break its lock",
                    TIMEOUT.as_secs()
                ));
            }
        }
    }
}
