// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The threads of an open image, and what notifications have them do. Source: RBD format document, sections 11.3 and 12.6.
//!
//! An image has two threads as long as it is open. `qbr-rbd-watch` registers a lost watch again. `qbr-rbd-image` does the jobs of the
//! image: what waits for requests in flight, or for the cluster. They are two because the watch must be registered again also while a
//! write is in flight that no OSD answers. Library callbacks note what they hear, acknowledge it, and return.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{channel, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::session::GRACE;
use super::Image;
use crate::backend::rados::{Ack, Watcher};
use crate::driver::rbd::cluster::run;
use crate::driver::rbd::cluster::share::Connection;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::notify::{encode_response, Message};
use crate::driver::rbd::owner::jobs::{Closing, Jobs};
use crate::driver::rbd::owner::lock::{Event, State};
use crate::driver::rbd::refusal::Access;
use crate::errno::{Errno, ToErrno};
use crate::host::{block_on, qemu, spawn_thread, Request};

/// How long closing, and giving the lock back for a migration, wait for the cluster. After that the rest is done in the background.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Receives the notifications of an image, as long as that is open.
struct Notifications(Weak<Image>);

impl Watcher for Notifications {
    fn notified(&self, client: u64, message: &[u8], ack: Ack) {
        let Some(image) = self.0.upgrade() else { return };
        let owner = &image.owner;
        // A message that can't be read may have been about a change.
        match Message::decode(message).unwrap_or(Message::HeaderUpdate) {
            Message::HeaderUpdate => {
                if !image.is_announcing(client) {
                    image.was_active.store(false, Ordering::Release);
                    image.note_change();
                }
            }
            Message::RequestLock(from) => {
                if owner.client() != Some(from) && owner.lock.state().promises() {
                    owner.jobs.add(|jobs| jobs.release = true);
                    ack.send(encode_response(0));
                }
            }
            // Also a message from before the watch was registered again: no other node has this image open by this connection.
            Message::AcquiredLock(from) if owner.header.is_own(from.instance) => {}
            Message::ReleasedLock(from) if owner.client() == Some(from) => {}
            Message::AcquiredLock(_) => {
                image.forget_known_map();
                image.was_active.store(false, Ordering::Release);
                // If this client has the lock, one of the two is wrong; such news may be old.
                owner.note(Event::Claim);
            }
            Message::ReleasedLock(_) => {
                image.forget_known_map();
                if owner.lock.is_missed() {
                    owner.jobs.add(|jobs| jobs.reacquire = true);
                }
            }
            Message::Flatten(_) => ack.send(image.decline(Some("flatten"))),
            Message::Resize { .. } => ack.send(image.decline(Some("resize"))),
            Message::Maintenance(_) | Message::Other(_) => ack.send(image.decline(None)),
            Message::Quiesce(request) => {
                // With an exclusive lock only its owner makes a snapshot, and the release of the lock writes the cache back.
                let may_write = image.access() == Access::Write && owner.lock.state() == State::Disabled;
                if may_write && !owner.header.is_own(client) {
                    owner.jobs.quiesce(request, ack);
                }
            }
            Message::Unquiesce(request) => owner.jobs.unquiesce(request),
            Message::AsyncProgress { .. } | Message::AsyncComplete { .. } => {}
        }
    }

    fn broken(&self, errno: Errno) {
        let Some(image) = self.0.upgrade() else { return };
        image.owner.watcher.lose(image.header());
        image.need_refresh();
        image.forget_known_map();
        image.header().check(errno);
    }
}

impl Image {
    /// Starts the threads of an image. It has to be closed with [`Image::close`] from here on.
    ///
    /// # Errors
    /// The system's if it has no threads.
    pub(crate) fn start(self) -> Result<Arc<Self>, Errno> {
        let image = Arc::new(self);
        let (ended, watch_thread) = channel::<()>();
        let watching = Arc::clone(&image);
        spawn_thread("qbr-rbd-watch", move || {
            watching.keep_watching();
            // The image's other thread is the last one to have it.
            drop(watching);
            drop(ended);
        })?;
        let own = Arc::clone(&image);
        let started = spawn_thread("qbr-rbd-image", move || own.work(&watch_thread));
        started.inspect_err(|_| image.owner.watcher.close())?;
        Ok(image)
    }

    /// The answer to a request for maintenance, which only the owner of the lock gives. After `ENOTSUP` the requester takes the lock and does
    /// the work itself. `needs_key` names an operation that destroys data if a requester without the key does it to an encrypted image.
    // DIVERGES: an encrypted image is neither flattened nor resized for another client.
    fn decline(&self, needs_key: Option<&str>) -> Vec<u8> {
        if self.owner.lock.state() != State::Locked {
            return Vec::new();
        }
        let Some(operation) = needs_key.filter(|_| self.data.layer.is_some()) else {
            return encode_response(Errno::ENOTSUP.to_ret());
        };
        qemu::report_warning(&format!(
            "rbd image '{}' is encrypted and in use, so 'rbd {operation}' was refused; run it with the passphrase when the image is closed",
            self.header().text()
        ));
        encode_response(Errno::from_code(libc::EPERM).to_ret())
    }

    /// Registers the first watch. Blocks on the network.
    ///
    /// # Errors
    /// The cluster's.
    pub(crate) fn watch(self: &Arc<Self>) -> Result<(), Errno> {
        self.owner.watcher.register(self.header(), &self.notifications())
    }

    fn notifications(self: &Arc<Self>) -> Arc<dyn Watcher> {
        Arc::new(Notifications(Arc::downgrade(self)))
    }

    /// The life of the thread that registers lost watches again.
    fn keep_watching(self: &Arc<Self>) {
        let renewed = |watch| {
            // Notifications may have been missed. Who asks for the size needs that, too.
            self.note_change();
            self.owner.watcher.rely(self.header());
            if block_on(async |rq| self.owner.renew_cookie(rq, watch).await).is_err() {
                self.owner.note(Event::Doubt);
            }
        };
        let failed = |errno: Errno| {
            if self.header().check(errno) == Errno::ENOENT {
                self.note_removed();
            }
        };
        self.owner.watcher.keep_registered(self.header(), &self.notifications(), renewed, failed);
    }

    /// The life of the thread that does the image's jobs.
    fn work(self: Arc<Self>, watch_thread: &Receiver<()>) {
        let mut closing = None;
        loop {
            let mut jobs = self.owner.jobs.take();
            closing = closing.or_else(|| jobs.close.take());
            // A panic has been printed; what else goes wrong shows at the next write.
            drop(block_on(async |rq| self.do_jobs(rq, jobs, closing.is_some()).await));
            if let Some(closing) = closing.take_if(|closing| self.is_done(closing)) {
                self.owner.watcher.close();
                // The thread sends nothing, and drops its end last.
                watch_thread.recv().unwrap_or_default();
                drop(self);
                drop(closing);
                return;
            }
        }
    }

    /// Does jobs, one after the other. One that fails, for want of memory, must not keep the others from being done.
    async fn do_jobs(&self, rq: &Request, jobs: Jobs, is_closing: bool) {
        if jobs.announce_lock {
            self.owner.tell(rq, Message::AcquiredLock).await;
        }
        if let Some(answer) = jobs.inactivate {
            self.release_now(rq, &answer).await;
        }
        if is_closing {
            self.write_back_at_last(rq).await;
            drop(self.release(rq, Duration::ZERO).await);
            return;
        }
        if !jobs.quiesce.is_empty() {
            self.quiesce(rq, jobs.quiesce).await;
        }
        if jobs.release {
            if self.release(rq, GRACE).await.is_err() {
                self.owner.jobs.release_later();
            }
        } else if jobs.settle && self.settle(rq).await.is_err() {
            self.owner.jobs.settle_later();
        }
        if jobs.make_room {
            self.make_room(rq).await;
        }
        if jobs.write_back {
            self.write_back_due(rq).await;
        }
        if jobs.refresh && self.refresh(rq).await.is_ok() {
            self.owner.jobs.note_refreshed();
        }
        if jobs.measure {
            drop(self.measure(rq).await);
        }
        if jobs.reacquire {
            drop(self.reacquire(rq).await);
        }
    }

    /// Acknowledges Quiesce when no write is cached or in flight, and blocks writes until the snapshot is made.
    // DIVERGES: Quiesce blocks writes; librbd acknowledges it at once.
    async fn quiesce(&self, rq: &Request, mut acks: Vec<Ack>) {
        let blocked = async {
            let mut context = self.context.write(rq).await?;
            self.write_back_alone(rq, &mut context).await?;
            self.wait_for_timed_out(rq).await?;
            Ok::<_, Error>(context)
        };
        let blocked = blocked.await;
        let result = blocked.as_ref().map_or_else(|error| error.errno().to_ret(), |_| 0);
        while !acks.is_empty() {
            acks.into_iter().for_each(|ack| ack.send(encode_response(result)));
            acks = if blocked.is_ok() { self.owner.jobs.wait_for_unquiesce() } else { Vec::new() };
        }
        // librbd notifies HeaderUpdate only after Unquiesce.
        self.need_refresh();
    }

    /// Gives the lock back if no write is in flight, and says whether it did, before it tells the other clients.
    async fn release_now(&self, rq: &Request, answer: &Sender<bool>) {
        if self.finish_early(rq).await.is_err() || self.cache.dirty.wait_for_alone(rq).await.is_err() {
            answer.send(false).unwrap_or_default();
            return;
        }
        let Some(mut context) = self.context.try_write() else {
            // Who has not waited any more needs no answer.
            answer.send(false).unwrap_or_default();
            drop(self.release(rq, Duration::ZERO).await);
            return;
        };
        if self.write_back_alone(rq, &mut context).await.is_err() {
            answer.send(false).unwrap_or_default();
            return;
        }
        let was_held = self.give_back(rq, &mut context).await;
        drop(context);
        answer.send(true).unwrap_or_default();
        if was_held {
            self.owner.tell(rq, Message::ReleasedLock).await;
        }
    }

    /// Whether an image that is being closed can go. The cluster may still have a lock of this client, for which nobody would answer then.
    /// That does no harm if the connection goes, too: the next owner blocklists a client that is gone. But other images may use it.
    fn is_done(&self, closing: &mut Closing) -> bool {
        let is_free = !self.owner.lock.state().is_left_over() || !self.is_usable();
        if is_free || !closing.connection.is_shared() {
            return true;
        }
        closing.answer = None;
        false
    }

    /// Gives the lock back, as before a migration ends: the process that goes on with the image must find it free, even if this one is
    /// killed the moment after. Main loop; blocks for [`CLOSE_TIMEOUT`] at most. With requests in flight, which only exports of inactive
    /// nodes have here, the lock goes back when they have completed: QEMU drains the node afterwards, so to wait for them would be to wait
    /// for ever.
    ///
    /// # Errors
    /// `EIO` if acknowledged bytes can't be written. `ETIMEDOUT` if a write that has timed out may still be done, and there is no lock for
    /// which the next owner would have to wait.
    // DIVERGES: a write that has timed out must not be done after the next owner's. The C driver knows of none.
    pub(crate) fn inactivate(&self) -> Result<(), Error> {
        self.was_active.store(true, Ordering::Release);
        self.owner.lock.want(false);
        let (answer, released) = channel();
        self.owner.jobs.add(|jobs| jobs.inactivate = Some(answer));
        // Without an answer in time the thread goes on with it.
        released.recv_timeout(CLOSE_TIMEOUT).unwrap_or_default();
        if self.cache.is_dirty() || self.cache.early.is_unsettled() {
            self.report_dirty("can't be written now, so the node stays active");
            return Err(Errno::EIO.into());
        }
        let has_lock = self.owner.lock.state() != State::Disabled;
        if has_lock || self.timed_out.is_empty() {
            return Ok(());
        }
        qemu::report_error(&format!(
            "rbd image '{}' stays active: writes that have timed out may still be done",
            self.header().text()
        ));
        Err(Errno::from_code(libc::ETIMEDOUT).into())
    }

    /// Gives the lock back, ends the watch, and the connection if nobody else uses it. Blocks for [`CLOSE_TIMEOUT`] at most, once
    /// everything acknowledged is durable: with the cluster away the main loop must go on.
    pub(crate) fn close(self: Arc<Self>, connection: Connection) {
        // As long as it takes, as with the C driver: the process may end the moment after. What fails is tried once more, and then reported.
        drop(run(async |rq| self.write_back(rq).await));
        let name = self.header().text();
        let (answer, closed) = channel::<()>();
        self.owner.lock.want(false);
        self.owner.jobs.add(|jobs| jobs.close = Some(Closing { connection, answer: Some(answer) }));
        // The image's thread is the last one to have it: ending a connection takes as long as the cluster is away.
        drop(self);
        if closed.recv_timeout(CLOSE_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            qemu::report_warning(&format!(
                "rbd image '{name}' is being closed in the background, as its cluster does not answer"
            ));
        }
    }
}
