// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Cancelling a read that no request waits for.

use std::ffi::c_void;
use std::ptr::NonNull;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::pool::PoolHandle;
use crate::host::Mutex;
use crate::sys::rados::{rados_aio_cancel, rados_completion_t};

/// The pause before operations are cancelled again, as some may have been waiting for their submission.
const CANCEL_PAUSE: Duration = Duration::from_millis(1);

/// Cancels the one read that is submitted with it. Clones refer to the same read.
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
    /// Has the read end with `ECANCELED`, on a thread of the library. `pool` is any handle of the read's connection. Does nothing if the read
    /// has ended, or still waits for its submission.
    pub fn cancel(&self, pool: &PoolHandle) {
        if let Some(completion) = &*self.0.lock() {
            // SAFETY: the handle is valid, and so is the completion while the mutex is held (type invariant).
            unsafe { rados_aio_cancel(pool.as_raw(), completion.0.as_ptr()) };
        }
    }

    /// Cancels operations, and blocks until `in_flight` lists none. `pool` is any handle of their connection.
    pub fn cancel_all(pool: &PoolHandle, in_flight: impl Fn() -> Vec<Self>) {
        while let Some(cancellers) = Some(in_flight()).filter(|cancellers| !cancellers.is_empty()) {
            cancellers.iter().for_each(|canceller| canceller.cancel(pool));
            #[expect(clippy::disallowed_methods, reason = "the submit queue tells nobody of a submission")]
            thread::sleep(CANCEL_PAUSE);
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
