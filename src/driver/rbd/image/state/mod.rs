// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The lowest layer: what all others need to know of the open image. No I/O.
//!
//! In a full pool the writes in flight can't complete until discards have freed space. So a discard gets a
//! shared guard even while a task waits for the exclusive guard; new writes queue behind that task.

mod context;
mod timed_out;

pub(crate) use context::{ContextLock, ExclusiveGuard, Purpose, SharedGuard, WhenFull, WriteContext};
pub(crate) use timed_out::TimedOut;

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::config::{Config, Settings};
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::records::SnapshotKind;
use crate::driver::rbd::format::striping::Layout;
use crate::driver::rbd::owner::Owner;
use crate::driver::rbd::refusal::Access;
use crate::driver::rbd::requests::Requests;
use crate::driver::rbd::restart::Restart;
use crate::errno::Errno;
use crate::host::stats::{Count, Stats};
use crate::host::{Mutex, ReadGuard, Request, RwLock, WriteGuard};

/// The handles of an open image, and its header as it was last read; librbd's `ImageCtx`.
#[derive(Debug)]
pub(crate) struct ImageState {
    owner: Arc<Owner>,
    data: DataObjects,
    context: ContextLock,
    /// A background job shares this gate while it has a guard.
    background: RwLock<()>,
    requests: Requests,
    timed_out: Arc<TimedOut>,
    /// The raw size in bytes.
    size: AtomicI64,
    /// The raw size that a running shrink will leave; else `i64::MAX`.
    size_limit: AtomicI64,
    /// See [`ImageState::epoch`].
    epoch: AtomicU64,
    /// A request that changes the image has succeeded.
    has_changed: AtomicBool,
    /// How often a refresh was required. Locked while [`Reason::NeedsRefresh`] is set, or cleared without the
    /// exclusive guard.
    refreshes_required: Mutex<u64>,
    /// All snapshots of all kinds, the oldest first.
    snapshots: Mutex<Arc<Vec<Snapshot>>>,
    is_writable: AtomicBool,
    /// See [`ImageState::set_removed`].
    removed: OnceLock<Errno>,
}

impl ImageState {
    /// The state of an image whose header has just been read. `size` is raw, in bytes.
    pub(crate) fn new(
        owner: Owner,
        data: DataObjects,
        context: WriteContext,
        size: i64,
        snapshots: Vec<Snapshot>,
        access: Access,
    ) -> Self {
        owner.policy().set_access(access);
        Self {
            owner: Arc::new(owner),
            data,
            context: ContextLock::new(context),
            background: RwLock::new(()),
            requests: Requests::default(),
            timed_out: Arc::default(),
            size: AtomicI64::new(size),
            size_limit: AtomicI64::new(i64::MAX),
            epoch: AtomicU64::new(0),
            has_changed: AtomicBool::new(false),
            refreshes_required: Mutex::new(0),
            snapshots: Mutex::new(Arc::new(snapshots)),
            is_writable: AtomicBool::new(access == Access::Write),
            removed: OnceLock::new(),
        }
    }

    /// The watch, the state of the exclusive lock, and the worker's queue.
    pub(crate) fn owner(&self) -> &Arc<Owner> {
        &self.owner
    }

    pub(crate) fn header(&self) -> &Header {
        &self.owner.header
    }

    /// The statistics and the flight recorder of the node.
    pub(crate) fn stats(&self) -> &Stats {
        &self.owner.header.stats
    }

    /// Counts a request, or a step of one, that starts again, and records the cause.
    pub(crate) fn record_restart(&self, restart: Restart) {
        self.stats().add(Count::Restarts, 1);
        self.stats().event(format_args!("a request starts again, as {restart}"));
    }

    pub(crate) fn data(&self) -> &DataObjects {
        &self.data
    }

    pub(crate) fn layout(&self) -> Layout {
        self.data.layout()
    }

    pub(crate) fn context(&self) -> &ContextLock {
        &self.context
    }

    /// Takes a shared guard for a write, if a write may go out at once: the header is current, and this
    /// client owns the exclusive lock.
    pub(crate) fn try_shared(&self) -> Option<SharedGuard<'_>> {
        self.follow_news();
        self.context
            .try_shared()
            .filter(|_| self.header().readiness.is_ready() && self.owner.trust.is_valid())
    }

    /// Requires a refresh if this client has no lock, and may have missed a snapshot.
    // DIVERGES: without an exclusive lock, a write reads the header first if the watch has long been
    // unconfirmed. librbd's write changes a snapshot that was made meanwhile.
    // Test: `rbd_writer_without_a_lock_keeps_the_snapshot_that_was_made_while_it_was_cut_off`.
    pub(crate) fn follow_news(&self) {
        if self.owner.news.is_overdue() {
            self.require_refresh();
            self.owner.news.expect();
        }
    }

    /// As [`ImageState::try_shared`], for a background job. The pair has to be dropped as a whole, which
    /// releases the gate last.
    pub(crate) fn try_shared_in_background(&self) -> Option<(SharedGuard<'_>, ReadGuard<'_, ()>)> {
        let gate = self.background.try_read()?;
        Some((self.try_shared()?, gate))
    }

    /// As [`ImageState::try_shared_in_background`], for a job that changes only the object map: the journal
    /// may be waiting for its replay.
    pub(crate) fn try_map_in_background(&self) -> Option<(SharedGuard<'_>, ReadGuard<'_, ()>)> {
        let (gate, guard) = (self.background.try_read()?, self.context.try_shared()?);
        self.header()
            .readiness
            .is_ready_but_for_any([Reason::NeedsReplay].into_iter())
            .then_some((guard, gate))
            .filter(|_| self.owner.trust.is_valid())
    }

    /// Waits until no background job has a guard, and keeps these jobs from taking one. Unlike a request they
    /// need no event loop to finish.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) async fn block_background(&self, rq: &Request) -> Result<WriteGuard<'_, ()>, Errno> {
        self.background.write(rq).await
    }

    /// The raw size in bytes, up to which the image may be written. It doesn't shrink while the caller has a
    /// guard.
    pub(crate) fn size(&self) -> i64 {
        self.header_size().min(self.size_limit.load(Ordering::Acquire))
    }

    /// The raw size in bytes that the header has. It is larger than [`ImageState::size`] during a shrink.
    pub(crate) fn header_size(&self) -> i64 {
        self.size.load(Ordering::Acquire)
    }

    /// Keeps writes below `limit` bytes during a shrink; `None` ends that. The caller has the exclusive guard
    /// to set a limit.
    pub(crate) fn set_size_limit(&self, limit: Option<i64>) {
        self.size_limit.store(limit.unwrap_or(i64::MAX), Ordering::Release);
    }

    /// Counts the events that void what a long operation has done so far: a new ownership of the lock, a
    /// rollback, a new object map.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Records such an event. The caller has the exclusive guard.
    pub(crate) fn advance_epoch(&self) {
        self.epoch.fetch_add(1, Ordering::AcqRel);
    }

    /// Records that a request which needs this access has succeeded.
    pub(crate) fn record_success(&self, access: Access) {
        // The load keeps the cache line shared among the threads of a busy disk.
        if access == Access::Write && !self.has_changed() {
            self.has_changed.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a request that changes the image has succeeded.
    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed.load(Ordering::Relaxed)
    }

    /// How many objects the image can have at its size.
    pub(crate) fn object_count(&self) -> u64 {
        self.layout().object_count(self.header_size().unsigned_abs())
    }

    /// Sets the size, and returns the old one. The caller has the exclusive guard.
    pub(crate) fn set_size(&self, size: i64) -> i64 {
        self.size.swap(size, Ordering::AcqRel)
    }

    /// All snapshots of all kinds, the oldest first. They are constant while the caller has a guard.
    pub(crate) fn snapshots(&self) -> Arc<Vec<Snapshot>> {
        Arc::clone(&self.snapshots.lock())
    }

    /// Whether the image is mirrored by snapshots. Constant while the caller has a guard.
    pub(crate) fn has_mirror_snapshot(&self) -> bool {
        self.snapshots().iter().any(|snapshot| matches!(snapshot.info.kind, SnapshotKind::Mirror(_)))
    }

    /// Replaces the snapshots. The caller has the exclusive guard.
    pub(crate) fn set_snapshots(&self, snapshots: Vec<Snapshot>) {
        *self.snapshots.lock() = Arc::new(snapshots);
    }

    pub(crate) fn requests(&self) -> &Requests {
        &self.requests
    }

    pub(crate) fn timed_out(&self) -> &Arc<TimedOut> {
        &self.timed_out
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.owner.settings
    }

    /// Ceph's settings for the image as they are now. Cheap enough for each request.
    pub(crate) fn config(&self) -> Arc<Config> {
        self.settings().config()
    }

    pub(crate) fn access(&self) -> Access {
        if self.is_writable.load(Ordering::Acquire) { Access::Write } else { Access::Read }
    }

    pub(crate) fn set_access(&self, access: Access) {
        self.is_writable.store(access == Access::Write, Ordering::Release);
        self.owner.policy().set_access(access);
    }

    /// Has the header read again before the next write.
    pub(crate) fn require_refresh(&self) {
        let mut count = self.refreshes_required.lock();
        *count = count.wrapping_add(1);
        self.header().readiness.set(Reason::NeedsRefresh, true);
    }

    /// How often [`ImageState::require_refresh`] was called.
    pub(crate) fn refreshes_required(&self) -> u64 {
        *self.refreshes_required.lock()
    }

    /// Allows writes again, unless a refresh was required since [`ImageState::refreshes_required`] was
    /// `seen`.
    pub(crate) fn waive_refresh(&self, seen: u64) {
        let count = self.refreshes_required.lock();
        if *count == seen {
            self.header().readiness.set(Reason::NeedsRefresh, false);
        }
    }

    /// Whether the journal has to be replayed before the next request.
    pub(crate) fn needs_replay(&self) -> bool {
        self.header().readiness.has(Reason::NeedsReplay)
    }

    /// Whether no other client can own the exclusive lock: this client owns it and has a watch, or the image
    /// has no such lock.
    pub(crate) fn is_lock_owner(&self) -> bool {
        let readiness = &self.header().readiness;
        !readiness.has(Reason::NotLocked) && !readiness.has(Reason::WatchLost)
    }

    /// See [`Policy::is_serving`](crate::driver::rbd::owner::policy::Policy::is_serving).
    pub(crate) fn is_serving(&self) -> bool {
        self.owner.policy().is_serving()
    }

    /// See [`ManagedLock::tenure`](crate::driver::rbd::owner::lock::ManagedLock::tenure).
    pub(crate) fn tenure(&self) -> Option<u64> {
        self.owner.lock.tenure(&self.header().readiness)
    }

    /// Whether the watch works, so that other clients' notifications arrive.
    pub(crate) fn is_watched(&self) -> bool {
        self.owner.watcher.working_handle().is_some()
    }

    /// Whether this client learns without asking that the image was removed or flattened. A writer does at
    /// its next write, unless it was blocklisted.
    pub(crate) fn learns_of_changes(&self) -> bool {
        self.access() == Access::Write && !self.header().readiness.has(Reason::Blocklisted)
            || self.is_watched()
    }

    /// Records that the image or the snapshot is gone. `errno` is `ENOENT` if another client has removed it,
    /// which this logs once; or `ENODEV` if the header's pool was deleted, which the watchdog logs.
    pub(crate) fn set_removed(&self, errno: Errno) {
        if self.removed.set(errno).is_ok() && errno == Errno::ENOENT {
            let what =
                if self.data.snapshot.is_some() { "the snapshot that is read here" } else { "the image" };
            self.stats().error(&format!(
                "rbd image '{}': {what} was removed by another client, and can't be read any more",
                self.header().text()
            ));
        }
    }

    /// # Errors
    /// The errno of [`ImageState::set_removed`].
    pub(crate) fn check_not_removed(&self) -> Result<(), Errno> {
        self.removed.get().map_or(Ok(()), |errno| Err(*errno))
    }
}
