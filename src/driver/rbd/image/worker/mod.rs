// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The life of an open image: its threads, and what QEMU's main loop does with it.
//!
//! An image has two threads as long as it is open. `qbr-rbd-watch` registers a lost watch again.
//! `qbr-rbd-image` is the worker: it runs the jobs that wait for requests in flight, or for the cluster. The
//! threads are separate because the watch has to be registered again even while the worker waits for a write
//! that no OSD answers. A request of another client has a thread `qbr-rbd-request` while it is served, and a
//! background job has a thread `qbr-rbd-job`, as has the probe of an activation. No guest request depends on
//! these two.
//!
//! All images share `qbr-timer`, which runs the watchdogs. No guest request depends on any of these threads
//! either:
//!
//! | thread | runs | if it can't start |
//! | --- | --- | --- |
//! | `qbr-rbd-request` | a request of another client | the requester does the work; if that needs the key, it gets `EAGAIN` |
//! | `qbr-rbd-lookup` | asks a monitor for the OSDs of slow objects, or for the other monitors; asks for the lock of a suspended connection. No close waits for it | the OSDs are not named; the connection is not suspended |
//! | `qbr-rbd-job` | a background job: a new writer's look at the other clients, the notification of an acquired lock, copy-on-read, timestamps, the journal's commit and trim, the pool's settings, the removal of a parent's snapshot from the trash; the probe of the header at an activation | copy-on-read and timestamps wait; the worker runs the other jobs, and refreshes without a probe |
//! | `qbr-rbd-discard` | acknowledged discards | the discard is acknowledged when it has ended |
//! | `qbr-blocking` | a library call that blocks; an access to the parent cache | the caller makes the call; the cluster serves the read |

mod background;
mod claim;
mod exit;
mod jobs;
mod length;
mod maintenance;
mod switchover;
mod wait;
mod watchdog;
mod watcher;

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, channel, sync_channel};
use std::time::Instant;

use super::Image;
use crate::driver::rbd::cluster::run;
use crate::driver::rbd::cluster::share::Connection;
use crate::driver::rbd::error::{Error, is_full};
use crate::driver::rbd::jobs::{Closing, Job, RETRY};
use crate::driver::rbd::owner::fence::Standing;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::refusal::{self, Access, Users, Writing};
use crate::errno::{Errno, ToErrno};
use crate::host::qemu::Bs;
use crate::host::{Request, Ticker, spawn_thread};
use jobs::Worker;
use wait::{ACTIVATIONS, TIMEOUT};
use watchdog::Watchdog;
use watcher::Notifications;

impl Image {
    /// Starts the threads of an image. From here on it has to be closed with [`Image::close`].
    ///
    /// # Errors
    /// The system's if it has no threads.
    pub(crate) fn start(self) -> Result<Arc<Self>, Errno> {
        let image = Arc::new(self);
        let (ended, watch_thread) = channel::<()>();
        let mut watchdog = Watchdog::new(Arc::clone(&image), ended.clone());
        let ticker = Ticker::start(move |now| watchdog.tick(now))?;
        let watching = Arc::clone(&image);
        spawn_thread("qbr-rbd-watch", move || {
            Notifications::keep_registered(&watching);
            // The worker has to drop the last reference.
            drop((ticker, watching));
            drop(ended);
        })?;
        let (worker, running) = (Worker::new(Arc::clone(&image)), exit::add(image.state.owner()));
        let started = spawn_thread("qbr-rbd-image", move || worker.run(&watch_thread, running));
        started.inspect_err(|_| image.state.owner().watcher.close())?;
        Ok(image)
    }

    /// Registers the first watch. Blocks on the network.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) fn watch(self: &Arc<Self>) -> Result<(), Errno> {
        self.state.owner().watcher.register(self.state.header(), &Notifications::of(self))
    }

    /// Has the exit of the process release the locks and end the threads of the images that are still open.
    /// Main loop.
    pub(crate) fn prepare_exit() {
        exit::prepare();
    }

    /// Makes this the image of a node, which a migration inactivates or activates with the others. Main loop.
    pub(crate) fn prepare_migration(self: &Arc<Self>) {
        let siblings = switchover::siblings(self);
        let sibling = siblings.iter().find(|node| node.state.owner().is_in_process_of(self.state.owner()));
        let owner = self.state.owner();
        owner.fence.join(Arc::downgrade(owner), sibling.map(|node| &node.state.owner().fence));
        switchover::add(self);
    }

    /// Reads the header again, whether or not a change was notified. Blocks on the network.
    ///
    /// # Errors
    /// The librados error; a feature or a parent that can't be used.
    pub(crate) fn refresh(&self) -> Result<(), Error> {
        run(async |rq| self.refresh.refresh(rq, &mut *self.state.context().block_writes(rq).await?).await)
    }

    /// Changes the access, once acknowledged writes are durable. As with QEMU's driver, a reader keeps the
    /// lock, and the header is not needed before the next write. After an error the access is unchanged.
    ///
    /// # Errors
    /// The librados error of a write-back, or of the watch of a reader that had none.
    pub(crate) fn change_access(self: &Arc<Self>, access: Access) -> Result<(), Error> {
        let failed = |what| {
            move |error: Error| match error {
                Error::Errno(errno) => Error::Open { image: self.state.header().text(), what, errno },
                other => other,
            }
        };
        run(async |rq| self.make_durable(rq).await).map_err(failed("writing what was acknowledged"))?;
        if access == Access::Write && self.state.access() == Access::Read {
            self.state.context().peek(|context| refusal::check_writable(context.features)).transpose()?;
            self.watch().map_err(|errno| failed("watching it")(errno.into()))?;
            // A writer has to understand more features than a reader. The access comes first, as the refresh
            // goes by it.
            self.state.set_access(access);
            self.operations.replay().end_waiver();
            self.state.require_refresh();
            self.state.owner().jobs.add(Job::Refresh);
        }
        self.state.stats().event(format_args!("the node is reopened, with the access {access:?}"));
        self.state.set_access(access);
        Ok(())
    }

    /// The raw size that QEMU has to be told, if the image was resized through another node.
    // DIVERGES: with the C driver, a qcow2 image that has grown through the other node reads zeroes.
    // Test: `rbd_guest_that_moves_to_a_second_node_keeps_its_length`.
    pub(crate) fn take_size_over(&self) -> Option<i64> {
        length::take_over(self)
    }

    /// The raw size in bytes, for QEMU. The header may not show yet what a sibling has set.
    pub(crate) fn report_size(&self) -> i64 {
        length::report(self)
    }

    /// See [`Rbd::check_perm`](crate::driver::rbd::Rbd::check_perm).
    pub(crate) fn check_perm(&self, users: Users) -> Result<(), Error> {
        if users.writing == Writing::None {
            return Ok(());
        }
        self.state.owner().fence.prepare_users(users);
        claim::prepare(self, users)
    }

    /// See [`Rbd::set_perm`](crate::driver::rbd::Rbd::set_perm).
    pub(crate) fn set_perm(&self, users: Users) {
        self.state.owner().fence.set_users(users);
        self.state.owner().policy().commit_writer(users);
        self.chain.set_copied(users.is_copied && users.writing == Writing::None);
        // A device may be without its permission for a moment, which must not end its claim.
        if users.writing != Writing::None {
            claim::poll(self);
        }
    }

    /// See [`Rbd::abort_perm_update`](crate::driver::rbd::Rbd::abort_perm_update).
    pub(crate) fn abort_perm_update(&self) {
        self.state.owner().policy().abort_writer();
    }

    /// Releases the lock before a migration ends: the next process must find it free, even if this one is
    /// killed the moment after. Once all acknowledged writes are durable this blocks for [`TIMEOUT`] at most.
    /// Exports of inactive nodes may have requests in flight, which QEMU drains only afterwards; then the
    /// worker releases the lock when they have completed.
    ///
    /// # Errors
    /// `EIO` if acknowledged bytes can't be written. `ETIMEDOUT` if an OSD may still execute a write that has
    /// timed out, and the image has no lock for which the next process would have to wait; or if the lock may
    /// long be broken. As [`Image::check_not_fenced`].
    // DIVERGES: a write that has timed out must not be done after the next owner's. The C driver knows of
    // none. Test: `rbd_node_without_a_lock_stays_active_while_a_write_may_still_be_done`.
    pub(crate) fn inactivate(&self, node: Bs) -> Result<(), Error> {
        // QEMU has not flushed the node with `cache.no-flush`, nor for `blockdev-set-active`.
        if !self.cache.is_clean() || self.check_not_fenced().is_err() {
            let _drained = node.drain();
            // A failure is reported below.
            drop(run(async |rq| self.make_durable(rq).await.and(self.recover_writer(rq).await)));
        }
        self.check_may_leave().inspect_err(|_| switchover::wait_for_earlier_releases())?;
        let owner = self.state.owner();
        self.state.stats().event("the node is inactivated");
        self.node.was_active.store(true, Ordering::Release);
        self.begin_inactive();
        let (done, released) = channel();
        owner.jobs.inactivate(done);
        if self.cache.is_clean() && !self.state.timed_out().has_any() {
            switchover::wait_for_release(self, released);
        } else {
            // The result depends on the worker, so the node gets the full timeout.
            released.recv_timeout(TIMEOUT).unwrap_or_default();
            switchover::wait_for_earlier_releases();
        }
        // The release may be the first sign of a broken lock, also for a node that has not waited for its
        // own.
        self.check_settled().and_then(|()| switchover::check_left(self)).inspect_err(|_| self.activate())
    }

    /// Checks that the node's VM may continue in another process.
    fn check_may_leave(&self) -> Result<(), Error> {
        let checked = self.check_not_fenced().and_then(|()| match self.state.owner().fence.inherited() {
            Standing::Good => Ok(()),
            _ => Err(Errno::ETIMEDOUT.into()),
        });
        if checked.is_err() {
            self.state.stats().error(&format!(
                "rbd image '{}' stays active, as another client may have taken over: its VM can't be saved \
                 or migrated",
                self.state.header().text()
            ));
        }
        checked
    }

    /// Precedes each change. QEMU doesn't tell the driver if it fails an inactivation after the driver's
    /// part, as it does for an export that writes.
    pub(crate) fn notice_activity(&self, node: Bs) {
        if self.state.owner().is_inactive() && !node.is_inactive() {
            self.activate();
        }
    }

    /// See [`Policy::activate`](crate::driver::rbd::owner::policy::Policy::activate).
    fn activate(&self) {
        self.operations.replay().set_waived(false);
        if self.state.owner().policy().activate() {
            self.state.owner().jobs.add(Job::AcquireOptional);
        }
        claim::poll(self);
    }

    /// Checks that no write of this client can reach the cluster after those of the next process.
    fn check_settled(&self) -> Result<(), Error> {
        let owner = self.state.owner();
        if !self.cache.is_clean() {
            self.cache.report("can't be written now, so the node stays active");
            return Err(Errno::EIO.into());
        }
        if owner.trust.is_unconfirmed() {
            self.state.stats().error(&format!(
                "rbd image '{}' stays active: the cluster has long not confirmed its lock",
                owner.header.text()
            ));
            return Err(Errno::ETIMEDOUT.into());
        }
        if owner.lock.state() != Lock::Disabled || !self.state.timed_out().has_any() {
            return Ok(());
        }
        self.state.stats().error(&format!(
            "rbd image '{}' stays active: writes that have timed out may still be done",
            owner.header.text()
        ));
        Err(Errno::from_code(libc::ETIMEDOUT).into())
    }

    /// Refreshes before the node becomes active. Blocks, because a request that reaches a node which is not
    /// active yet aborts QEMU.
    ///
    /// QEMU asks for the length right afterwards, and takes everything behind it for zeroes. So this waits
    /// for the header as long as the length is in doubt: a change was announced, or there is no watch.
    /// Otherwise the refresh only guards against a lost notification, and the node becomes active after a
    /// second without it. Writes then wait for the header, as in any other outage, unless
    /// [`Image::can_resume`].
    ///
    /// A node that was active before always becomes active again, unless another client has changed the image
    /// since. After a failed migration QEMU starts the virtual machine whatever this returns.
    ///
    /// # Errors
    /// Why the header can't be read. The node stays inactive until another attempt succeeds.
    // DIVERGES: after an activation writes wait for the header. The previous process may have changed it. The
    // C driver doesn't read the header at an activation.
    // Test: `rbd_node_becomes_active_without_its_header_if_no_change_was_announced`.
    pub(crate) fn invalidate_cache(&self) -> Result<(), Error> {
        self.state.stats().event("the node is activated");
        if !self.can_resume() {
            claim::call_early(self);
        }
        self.activate();
        // A notification may arrive during the probe.
        if self.can_resume() && self.is_header_away() && self.can_resume() {
            return Ok(());
        }
        let is_length_known = switchover::is_length_known(self);
        self.refresh.doubt_header();
        if is_length_known {
            self.state.owner().jobs.add(Job::Refresh);
            return Ok(());
        }
        let Err(error) = self.wait_for_length() else { return Ok(()) };
        let image = self.state.header().text();
        if !self.node.was_active.load(Ordering::Acquire) {
            self.begin_inactive();
            return Err(match error {
                Error::Errno(errno) => Error::Open { image, what: "reading its header again", errno },
                other => other,
            });
        }
        self.state.stats().warning(&format!(
            "rbd image '{image}' is active again, but its header can't be read now; nothing is written \
             before it is"
        ));
        Ok(())
    }

    /// Whether the node knows as much as if it had stayed active: it has watched the header all the time, and
    /// has no lock to acquire.
    fn can_resume(&self) -> bool {
        self.node.was_active.load(Ordering::Acquire)
            && self.refresh.is_current()
            && self.state.owner().lock.state() == Lock::Disabled
    }

    /// Whether a read of the header gets no answer in time. Unlike a refresh, this probe blocks no writes. A
    /// late answer schedules the refresh.
    fn is_header_away(&self) -> bool {
        // Without a buffer a send fails unless the answer is received.
        let (refresh, (done, answered)) = (Arc::clone(&self.refresh), sync_channel(0));
        let probe = move || {
            let is_back = run(async |rq| refresh.read_header(rq).await).is_ok();
            // The image may be closed right after the answer.
            let weak = Arc::downgrade(&refresh);
            drop(refresh);
            if done.send(()).is_err() && is_back {
                weak.upgrade().inspect(|refresh| refresh.schedule());
            }
        };
        spawn_thread("qbr-rbd-job", probe).is_ok()
            && ACTIVATIONS.recv(&answered) == Err(RecvTimeoutError::Timeout)
    }

    /// Has the worker refresh, and blocks until it has, or until the length is known otherwise.
    fn wait_for_length(&self) -> Result<(), Error> {
        let start_refresh = || {
            let (done, refreshed) = channel();
            self.state.owner().jobs.refresh(done);
            refreshed
        };
        let (begun, mut refreshed) = (Instant::now(), start_refresh());
        loop {
            let has_timed_out = match ACTIVATIONS.recv(&refreshed) {
                // `rados_osd_op_timeout` must not leave the VM paused.
                Ok(Err(error)) if error.errno() == Errno::from_code(libc::ETIMEDOUT) => true,
                Ok(result) => return result,
                Err(RecvTimeoutError::Disconnected) => return Err(Errno::EIO.into()),
                Err(RecvTimeoutError::Timeout) => false,
            };
            // The length of a snapshot never changes.
            if self.node.was_active.load(Ordering::Acquire)
                || self.refresh.is_current()
                || self.state.data().snapshot.is_some()
            {
                return Ok(());
            }
            // An export may read an inactive node. The worker could be waiting for that request, which needs
            // this thread to complete.
            if begun.elapsed() >= TIMEOUT && self.state.requests().oldest(Instant::now()).is_some() {
                return Err(Errno::from_code(libc::ETIMEDOUT).into());
            }
            if has_timed_out {
                run(async |rq| Ok(rq.sleep(RETRY).await?))?;
                refreshed = start_refresh();
            }
        }
    }

    /// Flushes, and waits for space also with `abort_on_full`: nobody could repeat the flush of a close, or
    /// hears that it has failed.
    async fn flush_when_there_is_space(&self, rq: &Request) -> Result<(), Error> {
        let mut is_reported = false;
        loop {
            match self.flush(rq).await {
                Err(error)
                    if is_full(error.errno())
                        && self.cache.is_dirty()
                        && self.state.config().aborts_on_full => {}
                flushed => return flushed,
            }
            if !mem::replace(&mut is_reported, true) {
                self.state.stats().warning(&format!(
                    "rbd image '{}' is closed when its pool has space for {} bytes of acknowledged writes",
                    self.state.header().text(),
                    self.cache.bytes()
                ));
            }
            rq.sleep(RETRY).await?;
            while self.state.header().space.is_any_full() {
                rq.sleep(RETRY).await?;
            }
        }
    }

    /// Releases the lock, and ends the watch, and the connection unless it is shared. Once all acknowledged
    /// writes are durable this blocks for [`TIMEOUT`] at most: the main loop must continue while the cluster
    /// is unreachable. The exit of the process waits for the rest.
    pub(crate) fn close(self: Arc<Self>, connection: Connection) {
        switchover::remove(&self);
        self.state.owner().fence.begin_close();
        // This has no timeout, as in the C driver: the process may end the moment after. The worker retries
        // and reports a failure.
        drop(run(async |rq| self.flush_when_there_is_space(rq).await));
        if !exit::begin_close(self.state.owner()) {
            #[expect(clippy::mem_forget, reason = "the exit may have destroyed the library")]
            return mem::forget((self, connection));
        }
        let (name, stats, (done, closed)) =
            (self.state.header().text(), self.state.stats().clone(), channel());
        self.set_perm(Users::default());
        self.state.owner().policy().give_up();
        self.state.owner().jobs.close(Closing { connection, done: Some(done) });
        // The worker has to drop the last reference: ending a connection blocks as long as the cluster is
        // unreachable.
        drop(self);
        if closed.recv_timeout(TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            stats.warning(&format!(
                "rbd image '{name}' is being closed in the background, as its cluster does not answer"
            ));
        }
    }
}
