// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The worker thread of an image. Source: RBD format document, sections 11.7 and 12.6.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use super::background::Background;
use super::claim;
use crate::backend::rados::Ack;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::notify::{Message, encode_response};
use crate::driver::rbd::image::Image;
use crate::driver::rbd::image::cache::WriteBack;
use crate::driver::rbd::jobs::{Closing, Job, POLL, RETRY, Round};
use crate::driver::rbd::owner::fence::Standing;
use crate::driver::rbd::owner::lock::GRACE;
use crate::driver::rbd::owner::policy::Release;
use crate::errno::ToErrno;
use crate::host::{Request, block_on, trim_heap, unwind};

/// The pause before a release of the lock looks again whether a replay has ended.
const REPLAY_POLL: Duration = Duration::from_millis(20);
/// When a writer looks whether the client that has requested the lock has left it free.
const LOAN: Duration = Duration::from_secs(5);
/// How long writes wait after a stop. The process has ended by then, and no guest has seen an error.
const STOPPED: Duration = Duration::from_secs(5);

/// Runs the jobs of an image, one after the other.
pub(super) struct Worker {
    image: Arc<Image>,
    background: Arc<Background>,
}

impl Worker {
    pub(super) fn new(image: Arc<Image>) -> Self {
        Self { background: Background::of(&image), image }
    }

    /// The life of the thread. `watch_thread` disconnects when the image's other thread has ended. The exit
    /// of the process waits for `running`.
    pub(super) fn run(self, watch_thread: &Receiver<()>, running: Sender<()>) {
        let (mut closing, mut running) = (None, Some(running));
        self.image.state.owner().jobs.add_after(Job::Poll, POLL);
        loop {
            let mut round = self.image.state.owner().jobs.take();
            if round.stop {
                // A panic has been printed.
                return drop(block_on(async |rq| self.stop(rq, watch_thread, running).await));
            }
            closing = closing.or_else(|| round.close.take());
            // A panic has been printed, and any other failure shows at the next write.
            drop(block_on(async |rq| self.run_round(rq, round, closing.is_some()).await));
            if let Some(closing) = closing.take_if(|closing| self.may_end(closing)) {
                // Also after a panic.
                self.image.state.owner().fence.leave();
                // Without a watch a background job could write with an old snapshot context.
                let gate = block_on(async |rq| self.image.state.block_background(rq).await);
                self.end_threads(watch_thread);
                drop(gate);
                drop(unwind::catch(|| self.image.remove_queued_orphans()));
                self.cancel_operations();
                // A job closes its target right after the burst.
                let needs_trim = self.image.state.requests().needs_trim();
                drop(self);
                drop(closing);
                if needs_trim {
                    trim_heap();
                }
                return;
            }
            if closing.is_some() {
                // The exit does not wait for a lock that can't be released.
                running = None;
            }
        }
    }

    /// Ends the watch, and waits for the image's other threads.
    fn end_threads(&self, watch_thread: &Receiver<()>) {
        self.image.state.owner().watcher.close();
        watch_thread.recv().unwrap_or_default();
        self.image.state.owner().requests.wait_for_threads();
        self.background.wait();
    }

    /// Cancels the operations that belong to no request.
    fn cancel_operations(&self) {
        self.image.state.header().pool.cancel_questions();
        self.image.chain.cancel();
    }

    /// Does what a close does in the cluster, while the guest may still send requests. The connection stays.
    async fn stop(
        &self,
        rq: &Request,
        watch_thread: &Receiver<()>,
        running: Option<Sender<()>>,
    ) -> Result<(), Error> {
        let Image { state, lock, .. } = &*self.image;
        self.background.wait_for(Job::NotifyAcquired);
        state.owner().requests.wait_for_operations();
        let _gate = state.block_background(rq).await;
        let mut guard = state.context().block_writes(rq).await?;
        if lock.write_back(rq, &mut guard).await.is_ok() && lock.unlock(rq, &mut guard).await {
            state.owner().notify_lock(rq, Message::ReleasedLock).await;
        }
        self.end_threads(watch_thread);
        self.cancel_operations();
        drop(running);
        Ok(rq.sleep(STOPPED).await?)
    }

    /// A job that fails must not keep the others from running.
    async fn run_round(&self, rq: &Request, mut round: Round, is_closing: bool) {
        if round.has(Job::NotifyAcquired) {
            self.background.start(rq, &self.image, Job::NotifyAcquired).await;
        }
        if is_closing || round.inactivate.is_some() || round.has(Job::Release) || round.has(Job::ReleaseStale)
        {
            // The next owner would doubt its lock after a late `AcquiredLock`.
            self.background.wait_for(Job::NotifyAcquired);
        }
        if let Some(done) = round.inactivate.take() {
            self.inactivate(rq, done).await;
        }
        if is_closing {
            self.write_back_for_close(rq).await;
            // The release would end the proof that the lock was never broken.
            while self.image.testify(rq).await == Standing::Unknown && rq.sleep(RETRY).await.is_ok() {}
            self.image.state.owner().fence.leave();
            self.image
                .state
                .header()
                .ignore("the release of the lock", self.image.lock.release(rq, Release::Leaving).await);
            return;
        }
        if !round.quiesce.is_empty() {
            self.quiesce(rq, std::mem::take(&mut round.quiesce)).await;
        }
        let (image, queue) = (&self.image, &self.image.state.owner().jobs);
        let (mut refreshed, mut claimed) = (round.refreshed.take(), round.claimed.take());
        for job in round.jobs() {
            let result = match job {
                Job::NotifyAcquired => continue,
                Job::ReleaseStale if round.has(Job::Release) => continue,
                Job::Release if image.operations.replay().needs_lock() => {
                    queue.add_after(job, REPLAY_POLL);
                    continue;
                }
                Job::Release => image.lock.release(rq, Release::Requested).await,
                Job::ReleaseStale => image.lock.release_stale(rq).await,
                Job::Claim => {
                    self.claim(rq, claimed.take()).await;
                    continue;
                }
                Job::MakeRoom if WriteBack::make_room(&image.cache, rq).await => continue,
                Job::WriteBackIfIdle if !image.cache.have_writes_paused() => continue,
                Job::MakeRoom | Job::WriteBack | Job::WriteBackIfIdle => self.write_back(rq).await,
                Job::RenewTrust => image.lock.renew_trust(rq, Instant::now()).await,
                Job::Refresh => {
                    let result = image.refresh.block_and_refresh(rq).await;
                    // The main loop may have stopped waiting.
                    drop(refreshed.take().map(|done| done.send(result)));
                    claim::poll(image);
                    continue;
                }
                Job::AcquireOptional => claim::acquire_optional(rq, image).await,
                Job::Poll => {
                    self.poll();
                    continue;
                }
                Job::Arrive
                | Job::Testify
                | Job::ReadPoolSettings
                | Job::StoreTimestamps
                | Job::CommitJournal
                | Job::TrimJournal
                | Job::CopyOnRead
                | Job::Unmark
                | Job::RemoveOrphans => {
                    self.background.start(rq, image, job).await;
                    continue;
                }
            };
            if job == Job::Release && matches!(result, Err(Error::Blocklisted(_))) {
                // The request has arrived, so the entry is gone. Another client must not wait for `cont`, and
                // a write-back recovers.
                queue.add(Job::WriteBack);
            }
            match job {
                Job::Release | Job::ReleaseStale if result.is_err() => queue.retry(job),
                Job::Release => claim::take_back(image, LOAN),
                Job::ReleaseStale => claim::take_back(image, GRACE),
                _ => {}
            }
            image.state.header().ignore(format_args!("the job {job:?}"), result);
        }
    }

    /// Passes the result to the main loop. If that has stopped waiting, the log gets a failure.
    async fn claim(&self, rq: &Request, done: Option<Sender<Result<(), Error>>>) {
        let result = self.image.lock.claim(rq).await;
        if matches!(&result, Err(Error::Errno(errno)) if errno.code() == libc::ETIMEDOUT) {
            // An idle VM would stay without the lock, and lock nobody out.
            self.image.state.owner().jobs.add_after(Job::Claim, RETRY);
        }
        let unheard = match done {
            Some(done) => done.send(result).err().map(|unsent| unsent.0),
            None => Some(result),
        };
        if let Some(Err(error)) = unheard {
            self.image.lock.report(&error);
        }
    }

    fn poll(&self) {
        let (state, queue) = (&self.image.state, &self.image.state.owner().jobs);
        queue.add_after(Job::Poll, POLL);
        self.image.chain.read_ahead().free_unused();
        if state.requests().is_trim_due() {
            trim_heap();
        }
        claim::poll(&self.image);
        if state.settings().poll() {
            queue.add(Job::ReadPoolSettings);
        }
        if state.requests().timestamps().poll(&state.config(), Instant::now()) {
            queue.add(Job::StoreTimestamps);
        }
        if !self.image.objects.sender().refused().is_empty() {
            queue.add(Job::Unmark);
        }
        if state
            .try_shared()
            .is_some_and(|guard| guard.journal.as_ref().is_some_and(|journal| journal.is_commit_due()))
        {
            queue.add(Job::CommitJournal);
        }
    }

    async fn write_back(&self, rq: &Request) -> Result<(), Error> {
        if !self.image.cache.begin_round() {
            return Ok(());
        }
        let result = self.image.run_write_back(rq, &WriteBack::unawaited(&self.image.cache)).await;
        if result.is_ok() {
            self.image.cache.reset_report();
        }
        self.image.cache.end_round(result.as_ref().copied().map_err(ToErrno::errno));
        result
    }

    /// Makes acknowledged writes durable before the image is closed. What can't be written is lost.
    async fn write_back_for_close(&self, rq: &Request) {
        let cache = &self.image.cache;
        // A failed attempt leaves out the newer bytes of objects that had a detached operation, so that case
        // gets a second one.
        for _ in 0..=usize::from(WriteBack::has_detached(cache)) {
            let result = self.image.make_durable(rq).await;
            // Only a lack of memory fails the wait, and the connection must outlive the operations.
            while WriteBack::wait_for_detached(cache, rq).await.is_err() {
                thread::yield_now();
            }
            if result.is_ok() {
                return;
            }
        }
        cache.abandon(rq).await;
    }

    /// Acknowledges Quiesce when no write is cached or in flight, and blocks writes until the snapshot is
    /// made.
    // DIVERGES: Quiesce blocks writes; librbd acknowledges it at once.
    // Test: `rbd_write_after_quiesce_waits_for_unquiesce_and_keeps_the_snapshot`.
    async fn quiesce(&self, rq: &Request, mut acks: Vec<Ack>) {
        let Image { state, lock, objects, .. } = &*self.image;
        let block = async {
            let mut guard = state.context().block_writes(rq).await?;
            lock.write_back(rq, &mut guard).await?;
            objects.sender().wait_for_timed_out(rq).await?;
            Ok::<_, Error>(guard)
        };
        let guard = block.await;
        let result = guard.as_ref().map_or_else(|error| error.errno().to_ret(), |_| 0);
        while !acks.is_empty() {
            acks.into_iter().for_each(|ack| ack.send(encode_response(result)));
            acks = if guard.is_ok() { state.owner().jobs.wait_for_unquiesce() } else { Vec::new() };
        }
        // librbd notifies HeaderUpdate only after Unquiesce.
        state.require_refresh();
    }

    /// Writes the cache back and releases the lock, for a migration. The main loop waits until `done` is
    /// dropped. So this function drops `done` before it notifies other clients, and before it waits for a
    /// request in flight, which may need the main loop.
    async fn inactivate(&self, rq: &Request, done: Sender<()>) {
        let Image { state, lock, cache, .. } = &*self.image;
        // An operation for another client ends at its next step, and must not keep the guard from this job.
        state.owner().requests.wait_for_operations();
        let _gate = state.block_background(rq).await;
        let is_settled = cache.wait_for_early_changes(rq, None).await.is_ok()
            && cache.check_not_lost().is_ok()
            && WriteBack::wait_for_detached(cache, rq).await.is_ok();
        if !is_settled {
            return;
        }
        let Some(mut guard) = state.context().try_block_writes() else {
            // A request is in flight, and may need the main loop to complete.
            drop(done);
            state.header().ignore("the release of the lock", lock.release(rq, Release::Leaving).await);
            return;
        };
        let was_held = lock.write_back(rq, &mut guard).await.is_ok() && lock.unlock(rq, &mut guard).await;
        drop((guard, done));
        if was_held {
            state.owner().notify_lock(rq, Message::ReleasedLock).await;
        }
    }

    /// Whether an image that is being closed can go. Nobody would answer requests for a stale lock then. That
    /// does no harm if the connection ends, too: the next owner blocklists a client that is gone. But with a
    /// shared connection the worker continues until the lock is released.
    fn may_end(&self, closing: &mut Closing) -> bool {
        let is_stale = self.image.state.owner().lock.state().is_stale() && self.image.is_usable();
        if is_stale && closing.connection.is_shared() {
            closing.done = None;
            return false;
        }
        true
    }
}
