// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The operations that have failed on a node's children.
//!
//! An operation reports its failure when it completes, and not when its request ends: the request may wait
//! for other children for a long time, while other requests find the failed child working again.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::child::Child;
use crate::errno::Errno;
use crate::host::Mutex;
use crate::range::ByteRange;

/// The kind of an operation that has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailedOp {
    /// A read.
    Read,
    /// A write of data or zeroes.
    Change,
    /// A change of the length.
    Resize,
    /// A flush.
    Flush,
    /// A query of the block status.
    BlockStatus,
}

/// An operation that has reached a child, and has failed.
#[derive(Debug, Clone, Copy)]
pub struct Failure {
    /// The child.
    pub child: Child,
    /// The kind of operation.
    pub op: FailedOp,
    /// Its range.
    pub range: ByteRange,
    /// The request flags of a change.
    pub flags: u32,
    /// The child's error.
    pub errno: Errno,
}

/// A queue of failures. Any thread.
#[derive(Debug, Default)]
pub struct Failures {
    queue: Mutex<Vec<Failure>>,
    /// The number of failures that are queued or being handled.
    pending: AtomicUsize,
}

impl Failures {
    /// Reports a failure.
    #[cold]
    pub fn push(&self, failure: Failure) {
        self.pending.fetch_add(1, Ordering::AcqRel);
        self.queue.lock().push(failure);
    }

    /// Whether a failure has not been handled. After a return of false, the caller sees all that the handlers
    /// have done.
    #[inline]
    #[must_use]
    pub fn are_pending(&self) -> bool {
        self.pending.load(Ordering::Acquire) > 0
    }

    /// Takes the queued failures, and has them handled.
    pub fn take(&self, handle: impl FnOnce(&[Failure])) {
        let failures = std::mem::take(&mut *self.queue.lock());
        handle(&failures);
        self.pending.fetch_sub(failures.len(), Ordering::AcqRel);
    }
}
