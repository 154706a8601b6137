// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Asking the other clients of an image to pause their writes for a snapshot. Source: RBD format document,
//! section 11.7.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::Owner;
use super::lock::State;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::notify::{Message, Reply, RequestId, decode_response};
use crate::errno::Errno;
use crate::host::Request;

/// How long the other clients have to acknowledge, in milliseconds; as in librbd.
const TIMEOUT: u64 = 5000;

impl Owner {
    /// The id for a new request of this client.
    pub(crate) fn new_request(&self) -> RequestId {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let client = self.header.client(self.watcher.handle().unwrap_or(0));
        RequestId { client, number: LAST.fetch_add(1, Ordering::Relaxed).wrapping_add(1) }
    }

    /// Notifies Quiesce, and waits until all watchers have acknowledged it. [`Owner::notify_unquiesce`] has
    /// to follow, also after an error.
    ///
    /// # Errors
    /// The answer of a client that refuses; `ETIMEDOUT` if a client does not answer; as
    /// [`Owner::doubt_watchers`] and [`Owner::pause`].
    pub(crate) async fn notify_quiesce(&self, rq: &Request, request: RequestId) -> Result<(), Error> {
        if self.lock.state() == State::Disabled {
            // librbd's writes that wait for space would land in the snapshot, whether or not it has a watch.
            let (waits_for_space, begun) = (!self.settings.config().aborts_on_full, Instant::now());
            while let Some(pause) = self.doubt_watchers(rq, Instant::now(), None, waits_for_space).await? {
                self.pause(rq, pause, begun).await?;
            }
        }
        // With the default, the watch of a dead client expires before the last attempt.
        for _ in 0..self.settings.config().quiesce_notification_attempts {
            let answers = self.header.notify(rq, &Message::Quiesce(request), TIMEOUT).await;
            let reply = Reply::decode(answers.bytes())?;
            for (_, payload) in &reply.acks {
                match Errno::check(decode_response(payload)?.unwrap_or(0).into()) {
                    Err(errno) if errno != Errno::ENOTSUP => return Err(errno.into()),
                    _ => {}
                }
            }
            if reply.timeouts.is_empty() {
                return Ok(());
            }
        }
        Err(Errno::from_code(libc::ETIMEDOUT).into())
    }

    /// Notifies Unquiesce, so that the other clients resume writing. A client that misses the notification
    /// resumes after a timeout.
    pub(crate) async fn notify_unquiesce(&self, rq: &Request, request: RequestId) {
        drop(self.header.notify(rq, &Message::Unquiesce(request), TIMEOUT).await);
    }
}
