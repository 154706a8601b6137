// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The disk usage of an image as it was last measured. No I/O.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A query has the usage measured again if the last attempt began longer ago than this.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The answer to QEMU's queries, which must not wait for the cluster.
#[derive(Debug)]
pub(super) struct Usage(Mutex<Measurement>);

#[derive(Debug)]
struct Measurement {
    /// `None` without a valid object map.
    bytes: Option<i64>,
    requested: Instant,
}

impl Usage {
    /// Nothing is known; the caller measures next.
    pub(super) fn new() -> Self {
        Self(Mutex::new(Measurement { bytes: None, requested: Instant::now() }))
    }

    fn lock(&self) -> MutexGuard<'_, Measurement> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last result, in bytes.
    pub(super) fn get(&self) -> Option<i64> {
        self.lock().bytes
    }

    pub(super) fn set(&self, bytes: Option<i64>) {
        self.lock().bytes = bytes;
    }

    /// Whether the caller has to request a measurement; true at most once in [`MAX_AGE`].
    pub(super) fn take_due(&self) -> bool {
        let mut last = self.lock();
        let is_due = last.requested.elapsed() >= MAX_AGE;
        if is_due {
            last.requested = Instant::now();
        }
        is_due
    }
}
