// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Asking the owner of the lock to run an operation. Source: RBD format document, section 11.5.
//!
//! A VM keeps its lock that way, and the lock is what protects its disk from a rollback.

use std::time::{Duration, Instant};

use super::Owner;
use super::acquire::client_of;
use super::lock::State;
use crate::driver::rbd::cluster::share;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::notify::{ClientId, Reply, RequestId, decode_response, encode_operation};
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::jobs::RETRY;
use crate::errno::Errno;
use crate::host::Request;

/// How long the other clients have to acknowledge a request, in milliseconds.
const TIMEOUT: u64 = 5000;
/// The pause before a running request is sent again, which finds out whether the owner has died.
const REPEAT: Duration = Duration::from_secs(10);

impl Owner {
    /// Has the owner of the lock run an operation, and waits as long as the owner may be alive. Returns false
    /// if this client has to run the operation itself.
    ///
    /// # Errors
    /// The owner's result; `EBUSY` for a lock that a user has set; as [`Owner::doubt_watchers`] and
    /// [`Owner::pause`].
    pub(crate) async fn forward(&self, rq: &Request, operation: &Operation) -> Result<bool, Error> {
        let request = self.new_request();
        let Some(message) = encode_operation(request, operation) else { return Ok(false) };
        self.forwarded.lock().insert(request, None);
        let result = self.send_until_complete(rq, request, &message).await;
        self.forwarded.lock().remove(&request);
        result
    }

    /// Records the result that an owner has notified. Any thread; does not block.
    pub(crate) fn complete_forwarded(&self, request: RequestId, result: i32) {
        let is_own = self.forwarded.lock().get_mut(&request).map(|slot| *slot = Some(result)).is_some();
        if is_own {
            self.watcher.count_lock_notification();
        }
    }

    async fn send_until_complete(
        &self,
        rq: &Request,
        request: RequestId,
        message: &[u8],
    ) -> Result<bool, Error> {
        let mut last_seen_alive = Instant::now();
        loop {
            let seen = self.watcher.lock_notifications();
            let owner = self.owner_to_ask(rq).await?;
            let result = self.forwarded.lock().get_mut(&request).and_then(Option::take);
            let result = match (result, owner) {
                (Some(0), _) => return Ok(true),
                (Some(result), _) => Some(result),
                (None, None) => return Ok(false),
                (None, Some(owner)) => {
                    let requested = Instant::now();
                    let answers =
                        self.header.pool.notify(rq, &self.header.object, message.to_vec(), TIMEOUT).await;
                    let reply = Reply::decode(answers.bytes())?;
                    match reply.owner_answer().map(decode_response).transpose()?.flatten() {
                        None if !reply.was_watching(owner) => {
                            let waits_for_space = !self.settings.config().aborts_on_full;
                            match self.doubt_watchers(rq, requested, Some(owner), waits_for_space).await? {
                                Some(pause) => self.pause(rq, pause, last_seen_alive).await?,
                                None => return Ok(false),
                            }
                            continue;
                        }
                        answer => answer,
                    }
                }
            };
            match result.map(|result| (result, Errno::from_code(result.saturating_neg()))) {
                // The operation has begun.
                Some((0, _)) => self.wait_for_result(rq, request).await?,
                Some((_, errno)) if errno == Errno::ENOTSUP => return Ok(false),
                Some((_, errno)) if ![libc::ERESTART, libc::ETIMEDOUT].contains(&errno.code()) => {
                    return Err(errno.into());
                }
                _ => self.watcher.wait_for_lock_notification(rq, seen, RETRY).await?,
            }
            last_seen_alive = Instant::now();
        }
    }

    /// Waits for the result of a request, at most for [`REPEAT`]. A release of the lock doesn't end the wait:
    /// the operation may have succeeded, and a second run would fail.
    async fn wait_for_result(&self, rq: &Request, request: RequestId) -> Result<(), Errno> {
        let begun = Instant::now();
        loop {
            let seen = self.watcher.lock_notifications();
            if self.forwarded.lock().get(&request).is_some_and(Option::is_none) {
                self.watcher
                    .wait_for_lock_notification(rq, seen, REPEAT.saturating_sub(begun.elapsed()))
                    .await?;
            }
            if self.watcher.lock_notifications() == seen {
                return Ok(());
            }
        }
    }

    /// The owner of the lock, if it is another process, and this client can receive its result.
    async fn owner_to_ask(&self, rq: &Request) -> Result<Option<ClientId>, Error> {
        if self.lock.state() != State::Unlocked || self.watcher.working_handle().is_none() {
            return Ok(None);
        }
        let info = self.header.lock_info(rq).await?;
        let Some(owner) = info.auto_owner().map(client_of) else {
            return if info.lockers.is_empty() { Ok(None) } else { Err(self.held_by_user(&info)) };
        };
        // A node of this process may need the main loop, which the caller blocks.
        Ok((!share::is_of_this_process(owner.instance)).then_some(owner))
    }
}
