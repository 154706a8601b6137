// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a node knows about the health and the role of one child. The ranges that a child lacks are in `missed.rs`.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sha2::{Digest, Sha256};

use crate::errno::Errno;
use crate::host::graph::Child;

/// The longest file name that is used as a key. A migration takes names of bitmaps of up to 255 bytes.
const MAX_KEY: usize = 200;

/// Identifies a child's image across a removal or a close: its file name or URI, or the SHA-256 of a long one. Main loop.
pub(super) fn key_of(child: Child) -> String {
    let name = child.filename();
    if name.len() <= MAX_KEY {
        return name;
    }
    format!("{:x}", Sha256::digest(name))
}

/// The state of one child, from attach to detach. Any thread.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) child: Child,
    /// The [`key_of`] the child when it was attached.
    pub(super) key: String,
    history: Mutex<History>,
    /// Whether COLO has started with this child as a secondary's disk. It stays set after a stop.
    is_secondary: AtomicBool,
    /// The number of the child's operations that have timed out, and are still in flight.
    overdue: Arc<AtomicUsize>,
    /// The last answer of [`Child::is_remote`], which requests can't ask themselves.
    is_remote: AtomicBool,
    /// Whether the driver has ended the child's NBD connection.
    pub(super) is_yanked: AtomicBool,
}

/// A child's failures, and the progress of its resync.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The errno of the last failed change or flush; `None` if the resync has found the child working since.
    error: Option<Errno>,
    /// The number of failures so far.
    failures: u64,
    /// The offset at which the resync goes on.
    pub(super) cursor: i64,
    /// How many bytes all resyncs have written to the child.
    pub(super) copied: i64,
    /// Whether the resync has written to the child since it last flushed the child.
    pub(super) needs_flush: bool,
    /// Whether a warning has said that the child is not in sync.
    pub(super) is_reported: bool,
    /// Whether a warning has said that this resync finds no data to copy.
    pub(super) is_stall_reported: bool,
}

/// Identifies one failure of a child.
#[derive(Debug, Clone, Copy)]
pub(super) struct Failure(u64);

/// An operation that has timed out. Its child is silent until this is dropped, which must not happen before the operation ends.
#[derive(Debug)]
pub(super) struct Overdue(Arc<AtomicUsize>);

impl Drop for Overdue {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Release);
    }
}

impl Member {
    /// A child that works. Main loop.
    pub(super) fn new(child: Child) -> Self {
        Self {
            child,
            key: key_of(child),
            history: Mutex::default(),
            is_secondary: AtomicBool::new(false),
            overdue: Arc::default(),
            is_remote: AtomicBool::new(child.is_remote()),
            is_yanked: AtomicBool::new(false),
        }
    }

    /// How messages name the child.
    pub(super) fn label(&self) -> String {
        format!("{} (node '{}')", self.child.name(), self.child.node_name())
    }

    /// Why the child counts as failed; `None` if it works.
    pub(super) fn error(&self) -> Option<Errno> {
        self.history().error
    }

    /// Records that a change or a flush has failed, or with `None` that the child works again.
    pub(super) fn set_error(&self, error: Option<Errno>) {
        let mut history = self.history();
        (history.error, history.failures) = (error, history.failures.wrapping_add(1));
    }

    /// The failure that [`Member::error`] tells of.
    pub(super) fn failure(&self) -> Option<Failure> {
        let history = self.history();
        history.error.map(|_| Failure(history.failures))
    }

    /// Records that the child works again, unless it has failed again since `failure`.
    pub(super) fn recover(&self, failure: Option<Failure>) {
        let mut history = self.history();
        if failure.is_some_and(|failure| failure.0 == history.failures) {
            history.error = None;
        }
    }

    /// Locks the history. No other lock is taken meanwhile.
    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether COLO has started with this child as a secondary's disk.
    pub(super) fn is_secondary(&self) -> bool {
        self.is_secondary.load(Ordering::Acquire)
    }

    /// Makes the child a secondary's disk for as long as it is attached.
    pub(super) fn become_secondary(&self) {
        self.is_secondary.store(true, Ordering::Release);
    }

    /// Whether the child's data is on another host.
    pub(super) fn is_remote(&self) -> bool {
        self.is_remote.load(Ordering::Relaxed)
    }

    /// Updates [`Member::is_remote`], as a block job may have replaced the child's node. Main loop.
    pub(super) fn refresh_location(&self) {
        self.is_remote.store(self.child.is_remote(), Ordering::Relaxed);
    }

    /// Records that an operation has timed out.
    pub(super) fn time_out(&self) -> Overdue {
        self.overdue.fetch_add(1, Ordering::AcqRel);
        Overdue(Arc::clone(&self.overdue))
    }

    /// Whether an operation that has timed out is still in flight. A silent child gets no new operations, so a late write can't
    /// overwrite a newer one.
    #[inline]
    pub(super) fn is_silent(&self) -> bool {
        self.overdue.load(Ordering::Acquire) > 0
    }

    /// Whether the child has failed, or is silent.
    pub(super) fn is_faulty(&self) -> bool {
        self.is_silent() || self.error().is_some()
    }

    /// The error with which operations fail without reaching the child; `None` if they reach it.
    // DIVERGES: a secondary that has failed once gets no further request; the C driver goes on writing when the connection is back,
    // although the secondary may have failed over meanwhile.
    #[inline]
    pub(super) fn refusal(&self) -> Option<Errno> {
        if self.is_silent() {
            return Some(Errno::ETIMEDOUT);
        }
        self.is_secondary().then(|| self.error()).flatten()
    }
}
