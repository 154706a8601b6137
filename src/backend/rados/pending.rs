// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The operations of a client that no server has answered yet. Only messages about requests that wait for long need them.

use std::ffi::{CStr, CString};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::host::{InFlight, InFlightEntry};
use crate::sys::rados::{rados_aio_is_complete, rados_completion_t};

/// How many bytes of an object's name are kept.
const NAME_SIZE: usize = 64;

/// What an operation does to its object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// It only reads.
    Read,
    /// It changes the object.
    Change,
}

/// One operation.
///
/// # Invariants
/// `completion` is NULL, or valid as long as this is in the table.
#[derive(Debug)]
pub(super) struct Record {
    /// Ends with a NUL.
    name: [u8; NAME_SIZE],
    effect: Effect,
    completion: rados_completion_t,
}

// SAFETY: a completion may be used on any thread.
unsafe impl Send for Record {}

/// Keeps an operation in the table.
pub(super) type Entry = InFlightEntry<Record, Arc<InFlight<Record>>>;

/// The table.
#[derive(Debug, Default)]
pub(super) struct PendingOperations(Arc<InFlight<Record>>);

/// An operation without an answer.
#[derive(Debug)]
pub struct Unanswered {
    /// The name of its object.
    pub object: CString,
    /// What it does.
    pub effect: Effect,
    /// How long ago a search first saw it.
    pub age: Duration,
}

impl PendingOperations {
    /// Adds an operation. It counts as unanswered until `completion` is complete; with NULL, until the entry is dropped.
    ///
    /// # Safety
    /// `completion` is NULL, or stays valid until the entry is dropped.
    pub(super) unsafe fn add(&self, object: &CStr, effect: Effect, completion: rados_completion_t) -> Entry {
        let (mut name, object) = ([0; NAME_SIZE], object.to_bytes());
        let object = object.get(..NAME_SIZE - 1).unwrap_or(object);
        name.get_mut(..object.len()).unwrap_or_default().copy_from_slice(object);
        // INVARIANT: the caller's promise.
        InFlight::add(Arc::clone(&self.0), Record { name, effect, completion })
    }

    /// See [`Cluster::oldest_unanswered`](super::Cluster::oldest_unanswered).
    pub(super) fn oldest(&self, now: Instant, is_wanted: impl Fn(&CStr) -> bool) -> Option<Unanswered> {
        let select = |record: &Record| {
            let object = CStr::from_bytes_until_nul(&record.name).ok().filter(|name| is_wanted(name))?;
            // SAFETY: the record is in the table, so a completion is valid (type invariant).
            let is_complete =
                !record.completion.is_null() && unsafe { rados_aio_is_complete(record.completion) } != 0;
            (!is_complete).then(|| (object.to_owned(), record.effect))
        };
        self.0.oldest(now, select).map(|((object, effect), age)| Unanswered { object, effect, age })
    }
}
