// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Cancelling a read that no request waits for.

use std::ffi::c_void;
use std::ptr::NonNull;
use std::sync::Arc;

use crate::host::Mutex;
use crate::sys::rados::rados_completion_t;

/// Names the one read that is submitted with it, for [`PoolHandle::cancel`](super::PoolHandle::cancel).
/// Clones refer to the same read.
#[derive(Debug, Clone, Default)]
pub struct Canceller(Arc<Mutex<Option<Completion>>>);

/// The library's completion of the read.
///
/// # Invariants
/// The pointer is valid as long as it is in a [`Canceller`].
#[derive(Debug)]
struct Completion(NonNull<c_void>);

// SAFETY: a completion may be used on any thread.
unsafe impl Send for Completion {}

impl Canceller {
    /// Calls `call` with the completion, if the read is in flight. The completion is valid during the call.
    pub(super) fn with_completion(&self, call: impl FnOnce(rados_completion_t)) {
        if let Some(completion) = &*self.0.lock() {
            call(completion.0.as_ptr());
        }
    }

    /// Sets the completion of the read.
    ///
    /// # Safety
    /// `completion` stays valid until [`Canceller::clear`] has returned.
    pub(super) unsafe fn set(&self, completion: rados_completion_t) {
        // INVARIANT: the caller's promise.
        *self.0.lock() = NonNull::new(completion).map(Completion);
    }

    /// Forgets the completion, which is about to be released.
    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }
}
