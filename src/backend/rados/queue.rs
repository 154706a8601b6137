// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A thread that submits the operations of one client, in their order.
//!
//! At `objecter_inflight_ops` or `objecter_inflight_op_bytes` librados blocks the thread that submits, which
//! must not be an event loop. A client without these limits has no queue, and submits in the caller's thread.

use std::sync::mpsc::{Sender, channel};

use crate::errno::Errno;
use crate::host::{spawn_thread, unwind};

/// A closure that calls the library.
struct Job(Box<dyn FnOnce()>);

// SAFETY: promised by the caller of `SubmitQueue::push`.
unsafe impl Send for Job {}

/// The sender of jobs to the submit thread. The thread exits when this is dropped.
#[derive(Debug)]
pub(super) struct SubmitQueue(Sender<Job>);

impl SubmitQueue {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system's if the thread can't start.
    pub(super) fn start() -> Result<Self, Errno> {
        let (queue, jobs) = channel::<Job>();
        spawn_thread("qbr-rbd-submit", move || {
            for Job(call) in jobs {
                // A panic has printed its message, and there is no caller to report it to.
                let _printed = unwind::catch(call);
            }
        })?;
        Ok(Self(queue))
    }

    /// Queues `call`, which the thread runs after all earlier jobs. Does not block.
    ///
    /// # Safety
    /// `call` may run on another thread, and what it points to stays valid until it has run.
    pub(super) unsafe fn push(&self, call: impl FnOnce() + 'static) {
        // `send` can't fail: the thread receives as long as a sender exists.
        drop(self.0.send(Job(Box::new(call))));
    }

    /// Blocks until the thread has made all calls that were pushed before.
    pub(super) fn flush(&self) {
        let (done, wait) = channel::<()>();
        // SAFETY: the call owns a sender, and points to nothing.
        unsafe { self.push(move || drop(done)) };
        wait.recv().unwrap_or_default();
    }
}
