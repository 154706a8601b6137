// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Timeouts that the nodes of a process share.
//!
//! QEMU inactivates and activates its nodes one after the other while the VM is stopped. With a timeout for
//! each node, an outage would add to the downtime of a migration once for each disk.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::host::Mutex;

/// The timeout after another wait has expired. It is enough for a node whose pool answers.
const SHORT: Duration = Duration::from_millis(100);
/// How long after an expired wait the timeout is [`SHORT`].
const WINDOW: Duration = Duration::from_secs(1);

/// How long the main loop waits for the worker. After that the worker continues in the background.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
/// How long an activation waits for a header that has not changed as far as this client knows.
pub(super) const ACTIVATION_WAIT: Duration = Duration::from_secs(1);

/// The wait for the release of the lock at an inactivation.
pub(super) static INACTIVATIONS: SharedTimeout = SharedTimeout::new(TIMEOUT);
/// The wait for the header at an activation.
pub(super) static ACTIVATIONS: SharedTimeout = SharedTimeout::new(ACTIVATION_WAIT);

/// A timeout for work that may continue in the background.
pub(super) struct SharedTimeout {
    full: Duration,
    /// When a wait has last expired.
    expired: Mutex<Option<Instant>>,
}

impl SharedTimeout {
    pub(super) const fn new(full: Duration) -> Self {
        Self { full, expired: Mutex::new(None) }
    }

    /// Waits for a message: for the full timeout, or briefly if another wait has just expired.
    ///
    /// # Errors
    /// As [`Receiver::recv_timeout`].
    pub(super) fn recv<T>(&self, receiver: &Receiver<T>) -> Result<T, RecvTimeoutError> {
        self.recv_for(receiver, self.full)
    }

    /// As [`SharedTimeout::recv`], with another `full` timeout.
    ///
    /// # Errors
    /// As [`Receiver::recv_timeout`].
    pub(super) fn recv_for<T>(&self, receiver: &Receiver<T>, full: Duration) -> Result<T, RecvTimeoutError> {
        let expired = || self.expired.lock();
        let is_short = expired().is_some_and(|at| at.elapsed() < WINDOW);
        let result = receiver.recv_timeout(if is_short { SHORT } else { full });
        if matches!(result, Err(RecvTimeoutError::Timeout)) {
            *expired() = Some(Instant::now());
        }
        result
    }
}
