// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Optional reads. A request waits only briefly for one; then the read is left to the connection.

use std::ffi::{CStr, CString};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use super::cancel::Canceller;
use crate::errno::Errno;
use crate::host::Mutex;

/// One such read.
#[derive(Debug)]
pub(super) struct Question {
    /// The id of the pool, and the name of the object.
    about: (i64, CString),
    pub(super) canceller: Canceller,
    ended: OnceLock<(Instant, Result<(), Errno>)>,
}

impl Question {
    pub(super) fn new(pool: i64, object: &CStr) -> Self {
        Self { about: (pool, object.to_owned()), canceller: Canceller::default(), ended: OnceLock::new() }
    }

    /// Records the end of the read.
    pub(super) fn end(&self, result: Result<(), Errno>) {
        self.ended.get_or_init(|| (Instant::now(), result));
    }

    /// When the read has ended, and its result; `None` while it is in flight.
    pub(super) fn ended(&self) -> Option<(Instant, Result<(), Errno>)> {
        self.ended.get().copied()
    }
}

/// The questions of a connection that no request waits for.
#[derive(Debug, Default)]
pub(super) struct Questions(Mutex<Vec<Arc<Question>>>);

impl Questions {
    /// Keeps a question until it has ended.
    pub(super) fn leave(&self, question: Arc<Question>) {
        let mut left = self.0.lock();
        left.retain(|question| question.ended().is_none());
        left.push(question);
    }

    /// Whether a question about an object is still in flight.
    pub(super) fn is_open(&self, pool: i64, object: &CStr) -> bool {
        let is_it = |question: &Arc<Question>| {
            (question.about.0, question.about.1.as_c_str()) == (pool, object) && question.ended().is_none()
        };
        self.0.lock().iter().any(is_it)
    }

    /// The cancellers of the questions in flight.
    pub(super) fn in_flight(&self) -> Vec<Canceller> {
        let left = self.0.lock();
        left.iter()
            .filter(|question| question.ended().is_none())
            .map(|question| question.canceller.clone())
            .collect()
    }
}
