// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the notifications of other clients mean for an image. Runs on threads of the library: it records,
//! queues a job, and returns. Source: RBD format document, section 11.3.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::{claim, maintenance};
use crate::backend::rados::{Ack, Watcher};
use crate::driver::rbd::error::is_object_or_pool_gone;
use crate::driver::rbd::format::notify::{Message, Notification, encode_response};
use crate::driver::rbd::image::Image;
use crate::driver::rbd::jobs::Job;
use crate::driver::rbd::owner::lock::{Event, GRACE, State as Lock};
use crate::driver::rbd::refusal::Access;
use crate::errno::Errno;
use crate::host::block_on;

/// The longest request that this client serves, in bytes. It keeps the arguments of all requests that run.
const MAX_REQUEST: usize = 1 << 20;

/// Receives the notifications of an image, as long as that is open.
pub(super) struct Notifications(Weak<Image>);

impl Notifications {
    pub(super) fn of(image: &Arc<Image>) -> Arc<dyn Watcher> {
        Arc::new(Self(Arc::downgrade(image)))
    }

    /// The life of the thread that registers lost watches again.
    pub(super) fn keep_registered(image: &Arc<Image>) {
        let owner = image.state.owner();
        let renewed = |watch| {
            owner.header.stats.event("the watch is registered again");
            // Notifications may have been missed. The worker refreshes, as a query of the size does not.
            image.refresh.schedule();
            owner.watcher.mark_restored(&owner.header);
            if block_on(async |rq| owner.renew_cookie(rq, watch).await).is_err() {
                owner.transition(Event::Doubt);
            }
            claim::take_back(image, GRACE);
        };
        let failed = |errno: Errno| {
            if is_object_or_pool_gone(owner.header.check(errno)) {
                image.state.set_removed(errno);
            }
        };
        owner.watcher.keep_registered(&owner.header, &Self::of(image), renewed, failed);
    }
}

impl Watcher for Notifications {
    fn notified(&self, client: u64, message: &[u8], ack: Ack) {
        let Some(image) = self.0.upgrade() else { return };
        let (Image { state, refresh, .. }, was_active) = (&*image, &image.node.was_active);
        let owner = state.owner();
        // A message that can't be decoded may have been about a change.
        let message =
            match Notification::decode(message).unwrap_or(Notification::Message(Message::HeaderUpdate)) {
                Notification::Message(message) => message,
                // Only the owner of the lock answers a request.
                _ if owner.lock.state() != Lock::Locked => return,
                Notification::Request(id, operation) if message.len() <= MAX_REQUEST => {
                    return answer(ack, maintenance::accept(Arc::clone(&image), id, operation));
                }
                Notification::Malformed => return answer(ack, Err(Errno::EINVAL)),
                // The requester acquires the lock then, and does the work itself.
                _ => return answer(ack, Err(Errno::ENOTSUP)),
            };
        match message {
            Message::HeaderUpdate if refresh.is_own_update(client) => {}
            Message::HeaderUpdate => {
                was_active.store(false, Ordering::Release);
                refresh.schedule();
            }
            Message::RequestLock(from) => {
                if owner.client() == Some(from) || !owner.lock.state().answers_requests() {
                    return;
                }
                if !owner.policy().promise(client) {
                    state.stats().event(format_args!("client.{client} requests the lock, and is refused"));
                    return answer(ack, Err(Errno::EROFS));
                }
                state.stats().event(format_args!("client.{client} requests the lock"));
                owner.jobs.add(Job::Release);
                answer(ack, Ok(()));
            }
            // This includes a message of an earlier watch: no other node has this image open on this
            // connection.
            Message::AcquiredLock(from) if owner.header.is_own(from.instance) => {}
            Message::AcquiredLock(_) => {
                refresh.lock_changed();
                was_active.store(false, Ordering::Release);
                // If this client owns the lock, one of the two is wrong, or the message is old.
                owner.transition(Event::Contest);
            }
            Message::ReleasedLock(from) if owner.client() == Some(from) => {}
            Message::ReleasedLock(_) => {
                refresh.lock_changed();
                image.operations.replay().end_waiver();
                // Further clients may be waiting for the lock.
                claim::take_back(&image, GRACE);
            }
            Message::Quiesce(request) => {
                // With an exclusive lock only its owner makes a snapshot, and the release of the lock writes
                // the cache back.
                let may_write = state.access() == Access::Write && owner.lock.state() == Lock::Disabled;
                if may_write && !owner.header.is_own(client) {
                    owner.jobs.quiesce(request, ack);
                }
            }
            Message::Unquiesce(request) => owner.jobs.unquiesce(request),
            Message::RollCall(_) if owner.header.is_own(client) => {}
            Message::RollCall(call) => {
                ack.send(owner.answer_roll_call(client, call, || !image.cache.is_clean()));
            }
            Message::AsyncComplete { request, result } => owner.complete_forwarded(request, result),
            Message::AsyncProgress { .. } => {}
        }
    }

    fn broken(&self, errno: Errno) {
        let Some(image) = self.0.upgrade() else { return };
        let owner = image.state.owner();
        owner.header.stats.event(format_args!("the watch is lost: {errno}"));
        owner.trust.follow(None);
        owner.policy().lose_watch();
        owner.watcher.lose(&owner.header);
        image.refresh.invalidate();
        owner.header.check(errno);
    }
}

fn answer(ack: Ack, result: Result<(), Errno>) {
    ack.send(encode_response(result.map_or_else(Errno::to_ret, |()| 0)));
}
