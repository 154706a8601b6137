// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Notifying the watchers of an object.
//!
//! The library can't cancel a notification, and a [severed](super::Cluster::sever) client gets no answer. So
//! the notification owns its buffer, and its request can leave it behind.

use std::ffi::{CStr, c_int};
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::time::Duration;

use super::notifiers::Notifier;
use super::op::Output;
use super::pool::PoolHandle;
use crate::host::{Mutex, Request, spawn_thread};
use crate::sys::rados::rados_aio_notify;

/// The replies of the watchers to a notification, in the encoding of the notify protocol.
#[derive(Debug)]
pub struct Answers(Option<Box<Output>>);

impl Answers {
    /// The encoded replies; empty if there were none.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |output| output.bytes())
    }
}

/// What a request shares with the library's callback.
#[derive(Debug, Default)]
struct Notification {
    reply: Option<Box<Output>>,
    /// Keeps the connection after the request has left.
    kept: Option<PoolHandle>,
}

/// Runs on a thread of the library, on which the connection must not end.
fn end(notifier: &Notifier, notification: &Mutex<Notification>, reply: Box<Output>) {
    let kept = {
        let mut state = notification.lock();
        state.reply = Some(reply);
        state.kept.take()
    };
    notifier.wake();
    if let Some(pool) = kept.map(ManuallyDrop::new) {
        spawn_thread("qbr-blocking", move || drop(ManuallyDrop::into_inner(pool))).unwrap_or_default();
    }
}

impl PoolHandle {
    /// Notifies all watchers of the object, and waits for their acknowledgements or for the timeout. Returns
    /// the replies that have arrived, even if some watchers timed out.
    pub async fn notify(&self, rq: &Request, object: &CStr, message: Vec<u8>, timeout_ms: u64) -> Answers {
        // A notification that is left behind keeps its connection from ending.
        while self.cluster().is_suspended() && rq.sleep(Duration::from_secs(1)).await.is_ok() {}
        let has_failed = self.cluster().failing_pools.lock().contains(&self.id());
        if has_failed && self.check_no_eio_flag(rq, object).await.is_err() {
            return Answers(None);
        }
        let length = c_int::try_from(message.len()).unwrap_or(c_int::MAX);
        let notifier = self.cluster().notifiers.add();
        let notification = Arc::new(Mutex::new(Notification::default()));
        // The signal comes first: either the submission fails for a severed client, or the signal is found.
        let woken = rq.submit(|token| {
            *notifier.0.lock() = Some(token.signal());
            let (mut reply, shared) = (Output::new(Vec::new()), Arc::clone(&notification));
            let (data, data_length) = (&raw mut reply.data, &raw mut reply.length);
            let waiting = Arc::clone(&notifier);
            let ended = move |_| end(&waiting, &shared, reply);
            // A notification waits for other clients, so it is not among the pending operations.
            let submitted = self.submit_with_callback(object, None, None, ended, move |io, object, done| {
                let message = message.as_ptr().cast();
                // SAFETY: the handle is valid, the library copies name and message, and the callback owns
                // `reply`.
                unsafe { rados_aio_notify(io, object, done, message, length, timeout_ms, data, data_length) }
            });
            submitted.inspect_err(|_| notifier.wake())
        });
        let is_submitted = woken.await.is_ok();
        let mut state = notification.lock();
        if is_submitted && state.reply.is_none() {
            state.kept = Some(self.clone());
        }
        Answers(state.reply.take())
    }
}
