// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The operations of a client that no server has answered yet, and the last ones that were slow: for messages
//! and statistics, and to cancel changes.

use std::collections::VecDeque;
use std::ffi::{CStr, CString};
use std::ops::Deref;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::space::{Place, Space};
use crate::host::{InFlight, InFlightEntry, Mutex, clock};
use crate::sys::rados::{rados_aio_is_complete, rados_completion_t};

/// How many bytes of an object's name are kept.
const NAME_SIZE: usize = 64;
/// An operation is slow from this latency on, in nanoseconds.
const SLOW: u64 = 200_000_000;
/// From this latency on an operation is kept after its end, as it may be slow in comparison with others.
const NOTABLE: u64 = 20_000_000;
/// How many of those operations are kept, and how many faster ones.
const KEPT: usize = 64;
/// How many faster operations are kept on one request.
const WANTED: usize = 16;

/// What an operation does to its object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// It only reads.
    Read,
    /// It changes the object.
    Change,
}

/// The handle of a change that [never waits](super::PoolHandle::never_waiting).
#[derive(Debug)]
pub(super) struct Cancellable {
    pub(super) space: Arc<Space>,
    /// The id of the pool.
    pub(super) pool: i64,
    pub(super) namespace: Arc<CStr>,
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
    cancellable: Option<Cancellable>,
    completion: rados_completion_t,
    /// By [`clock::coarse`].
    begun: u64,
}

// SAFETY: a completion may be used on any thread.
unsafe impl Send for Record {}

impl Record {
    fn object(&self) -> &CStr {
        CStr::from_bytes_until_nul(&self.name).unwrap_or_default()
    }

    /// The handle of a change that `space` may cancel.
    fn handle_in(&self, space: &Space) -> Option<&Cancellable> {
        self.cancellable.as_ref().filter(|handle| ptr::eq(&raw const *handle.space, space))
    }

    fn is_complete(&self) -> bool {
        // SAFETY: a record exists only in the table, so a completion is valid (type invariant).
        !self.completion.is_null() && unsafe { rados_aio_is_complete(self.completion) } != 0
    }

    fn slow(&self, seen: u64, is_answered: bool) -> Slow {
        Slow {
            name: self.name,
            effect: self.effect,
            seen,
            latency: seen.saturating_sub(self.begun),
            is_answered,
        }
    }
}

/// Keeps an operation in the table.
#[derive(Debug)]
pub(super) struct Entry {
    entry: InFlightEntry<Record, PendingOperations>,
    begun: u64,
}

impl Entry {
    /// Gives the operation its completion.
    ///
    /// # Safety
    /// `completion` stays valid until the entry is dropped.
    pub(super) unsafe fn set_completion(&self, completion: rados_completion_t) {
        // INVARIANT: the caller's promise.
        self.entry.update(|record| record.completion = completion);
    }

    /// Takes an operation out of the table that has ended at this time, by [`clock::coarse`]. Does not
    /// allocate.
    pub(super) fn end(self, ended: u64) {
        let (table, is_notable) = (&self.entry.table().0, ended.saturating_sub(self.begun) >= NOTABLE);
        let count_down = |wanted: usize| wanted.checked_sub(1);
        if is_notable || table.wanted.try_update(Ordering::Relaxed, Ordering::Relaxed, count_down).is_ok() {
            self.entry.update(|record| {
                let mut kept = if is_notable { &table.notable } else { &table.fast }.lock();
                if kept.len() == KEPT {
                    kept.pop_front();
                }
                kept.push_back(record.slow(ended, true));
            });
        }
    }
}

/// The table.
#[derive(Debug, Clone)]
pub(super) struct PendingOperations(Arc<Table>);

/// Lock order: first `in_flight`, then `notable` or `fast`.
#[derive(Debug)]
struct Table {
    in_flight: InFlight<Record>,
    notable: Mutex<VecDeque<Slow>>,
    fast: Mutex<VecDeque<Slow>>,
    /// How many more operations go to `fast`.
    wanted: AtomicUsize,
}

impl Default for PendingOperations {
    fn default() -> Self {
        Self(Arc::new(Table {
            in_flight: InFlight::default(),
            notable: Mutex::new(VecDeque::with_capacity(KEPT)),
            fast: Mutex::new(VecDeque::with_capacity(KEPT)),
            wanted: AtomicUsize::new(0),
        }))
    }
}

impl Deref for PendingOperations {
    type Target = InFlight<Record>;

    fn deref(&self) -> &Self::Target {
        &self.0.in_flight
    }
}

/// An operation that has taken 20 ms, or has waited for 200 ms; or a faster one for comparison.
#[derive(Debug, Clone, Copy)]
pub struct Slow {
    name: [u8; NAME_SIZE],
    /// What it does.
    pub effect: Effect,
    /// When it ended, or else the time of the search, by [`clock::coarse`].
    pub seen: u64,
    /// Up to that time, in nanoseconds.
    pub latency: u64,
    /// Whether it has ended.
    pub is_answered: bool,
}

impl Slow {
    /// The name of its object.
    #[must_use]
    pub fn object(&self) -> &CStr {
        CStr::from_bytes_until_nul(&self.name).unwrap_or_default()
    }
}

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
    /// Adds an operation. It counts as unanswered until `completion` is complete; with NULL, until the entry
    /// is dropped.
    ///
    /// # Safety
    /// `completion` is NULL, or stays valid until the entry is dropped.
    pub(super) unsafe fn add(
        &self,
        cancellable: impl FnOnce() -> Option<Cancellable>,
        object: &CStr,
        effect: Effect,
        completion: rados_completion_t,
    ) -> Entry {
        // An operation without an object goes to a monitor.
        let cancellable = (effect == Effect::Change && !object.is_empty()).then(cancellable).flatten();
        let (mut name, object) = ([0; NAME_SIZE], object.to_bytes());
        let object = object.get(..NAME_SIZE - 1).unwrap_or(object);
        name.get_mut(..object.len()).unwrap_or_default().copy_from_slice(object);
        let begun = clock::coarse();
        // INVARIANT: the caller's promise.
        Entry {
            entry: InFlight::add(self.clone(), Record { name, effect, cancellable, completion, begun }),
            begun,
        }
    }

    /// The object of a slow change that `space` may cancel, in a pool whose id `is_wanted` accepts.
    pub(super) fn slow_change(&self, space: &Space, is_wanted: impl Fn(i64) -> bool) -> Option<Place> {
        let (mut found, now) = (None, clock::coarse());
        self.0.in_flight.for_each(|record| {
            if found.is_none() && now.saturating_sub(record.begun) >= SLOW && !record.is_complete() {
                found = record.handle_in(space).filter(|handle| is_wanted(handle.pool)).map(|handle| Place {
                    pool: handle.pool,
                    namespace: Arc::clone(&handle.namespace),
                    object: record.object().to_owned(),
                });
            }
        });
        found
    }

    /// Whether any change is slow, and has no answer.
    pub(super) fn has_slow_change(&self) -> bool {
        let (mut is_found, now) = (false, clock::coarse());
        self.0.in_flight.for_each(|record| {
            let is_slow = record.effect == Effect::Change && now.saturating_sub(record.begun) >= SLOW;
            is_found |= is_slow && !record.is_complete();
        });
        is_found
    }

    /// Calls `cancel` with the completion of each change in a pool that `space` may cancel. The completion is
    /// valid during the call.
    pub(super) fn cancel(&self, space: &Space, pool: i64, cancel: impl Fn(rados_completion_t)) {
        self.cancel_if(|record| record.handle_in(space).is_some_and(|handle| handle.pool == pool), cancel);
    }

    /// As [`PendingOperations::cancel`], for each change of an object that `is_wanted` accepts.
    pub(super) fn cancel_changes(
        &self,
        is_wanted: impl Fn(&CStr) -> bool,
        cancel: impl Fn(rados_completion_t),
    ) {
        self.cancel_if(|record| record.effect == Effect::Change && is_wanted(record.object()), cancel);
    }

    /// As [`PendingOperations::cancel`], for each operation that `is_wanted` accepts.
    pub(super) fn cancel_if(&self, is_wanted: impl Fn(&Record) -> bool, cancel: impl Fn(rados_completion_t)) {
        self.0.in_flight.for_each(|record| {
            if is_wanted(record) && !record.completion.is_null() {
                cancel(record.completion);
            }
        });
    }

    /// See [`Cluster::take_slow`](super::Cluster::take_slow).
    pub(super) fn take_slow(&self, is_wanted: impl Fn(&CStr) -> bool) -> Vec<Slow> {
        let (mut slow, now) = (Vec::new(), clock::coarse());
        self.0.in_flight.for_each(|record| {
            if now.saturating_sub(record.begun) >= SLOW && is_wanted(record.object()) && !record.is_complete()
            {
                slow.push(record.slow(now, false));
            }
        });
        for kept in [&self.0.notable, &self.0.fast] {
            kept.lock().retain(|ended| {
                let is_taken = is_wanted(ended.object());
                slow.extend(is_taken.then_some(*ended));
                !is_taken
            });
        }
        slow
    }

    /// See [`Cluster::keep_fast`](super::Cluster::keep_fast).
    pub(super) fn keep_fast(&self) {
        self.0.wanted.store(WANTED, Ordering::Relaxed);
    }

    /// See [`Cluster::oldest_unanswered`](super::Cluster::oldest_unanswered).
    pub(super) fn oldest(&self, now: Instant, is_wanted: impl Fn(&CStr) -> bool) -> Option<Unanswered> {
        let select = |record: &Record| {
            (is_wanted(record.object()) && !record.is_complete())
                .then(|| (record.object().to_owned(), record.effect))
        };
        self.0.in_flight.oldest(now, select).map(|((object, effect), age)| Unanswered { object, effect, age })
    }
}
