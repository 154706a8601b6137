// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The state of the calls and writes of an open file, and the list of all open files.
//!
//! The client acknowledges writes before they are on the bricks. It reports a lost write only once, in the
//! result of the next *sync call*: an fsync, a write with `O_DSYNC` or a close of the file. That call may
//! belong to another node, or to an earlier flush of the same node that has not resumed yet. So a flush must
//! not succeed while an earlier sync call of the same image is in flight.

use std::ffi::{CStr, CString};
use std::fmt::Debug;
use std::iter;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, Weak, mpsc};

use super::calls::Calls;
use super::held_back::{HeldBack, Mark};
use crate::errno::Errno;
use crate::host::{Mutex, RwLock, Signal};

/// The sync calls of an image that have failed since a file was opened, through any descriptor of its client.
/// With each of them the client may have dropped writes that it had acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SyncFailures {
    count: u64,
    /// The error of the last one.
    code: i32,
}

impl SyncFailures {
    /// The error of the last failure, if there has been one since `earlier`.
    #[inline]
    #[must_use]
    pub fn since(self, earlier: Self) -> Option<Errno> {
        (self.count > earlier.count).then(|| Errno::from_code(self.code))
    }
}

/// What the watchdog does with a file.
pub(super) trait Unblock: Send + Sync {
    /// Makes the client retry the writes that it has acknowledged and holds back. Blocks, and may hang too.
    fn retry_writes(&self);
}

/// The state of one open file.
#[derive(Debug)]
pub(super) struct State {
    pub(super) calls: Calls,
    /// The writes that the client may still hold back.
    pub(super) held_back: HeldBack,
    /// How many calls have begun that change the file.
    changes: AtomicU64,
    /// The [`Connection::name`](super::Connection::name) of the file's connection.
    pub(super) connection: usize,
    /// The path by which the file was opened.
    pub(super) path: CString,
    /// The inode number; 0 until the first `File::length`.
    pub(super) number: AtomicU64,
    /// See [`SyncFailures`].
    failures: AtomicU64,
    last_failure: AtomicI32,
    /// Held during a transfer while the volume changes.
    pub(super) turn: RwLock<()>,
    /// Whether a thread is in [`Unblock::retry_writes`].
    pub(super) is_retried: AtomicBool,
    /// Whether a thread refreshes the size on disk.
    pub(super) is_refreshed: AtomicBool,
}

/// An entry of the list of open files. A thread that upgrades the `Weak` may end up with the last reference,
/// and so close the file.
type Open = (Arc<State>, Weak<dyn Unblock>);

/// A sync call in flight. Its result may report lost writes.
#[derive(Debug)]
struct SyncCall {
    /// Identifies the call: an address that the caller owns until the call ends.
    id: usize,
    /// The sequence number of the call.
    number: u64,
    is_write: bool,
    state: Arc<State>,
}

/// A value that wakes a waiting request or thread when it is dropped.
pub(super) trait Wake: Debug + Send {}
impl Wake for Signal {}
impl Wake for mpsc::Sender<()> {}

/// Waits for the sync calls of the same image whose sequence numbers are below `number`.
#[derive(Debug)]
struct Waiter {
    state: Arc<State>,
    number: u64,
    #[expect(dead_code, reason = "it works when it is dropped")]
    wake: Box<dyn Wake>,
}

/// All open files of the process.
#[derive(Debug)]
struct Files {
    open: Vec<Open>,
    /// The sum of [`State::changes`] over all files that were closed.
    changes_of_closed: u64,
    syncs: Vec<SyncCall>,
    /// The sequence number of the next sync call.
    next_number: u64,
    waiters: Vec<Waiter>,
}

static FILES: Mutex<Files> = Mutex::new(Files {
    open: Vec::new(),
    changes_of_closed: 0,
    syncs: Vec::new(),
    next_number: 0,
    waiters: Vec::new(),
});

fn files() -> MutexGuard<'static, Files> {
    FILES.lock()
}

/// A copy of the list of open files.
pub(super) fn open_files() -> Vec<Open> {
    files().open.clone()
}

impl Files {
    /// Whether a sync call of the same image as `state`, with a sequence number below `number`, is in flight.
    fn has_sync_before(&self, state: &State, number: u64) -> bool {
        self.syncs.iter().any(|sync| sync.number < number && sync.state.is_same_file(state))
    }
}

impl State {
    /// The state of a file that was just opened through `connection`.
    pub(super) fn new(connection: usize, path: &CStr) -> Self {
        Self {
            calls: Calls::default(),
            held_back: HeldBack::new(),
            changes: AtomicU64::new(0),
            connection,
            path: path.to_owned(),
            number: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            last_failure: AtomicI32::new(0),
            turn: RwLock::new(()),
            is_retried: AtomicBool::new(false),
            is_refreshed: AtomicBool::new(false),
        }
    }

    /// Adds the file to the list of open files.
    pub(super) fn list(this: &Arc<Self>, file: Weak<dyn Unblock>) {
        files().open.push((Arc::clone(this), file));
    }

    /// Removes the file from the list of open files.
    pub(super) fn unlist(&self) {
        let mut files = files();
        files.open.retain(|(state, _)| !std::ptr::eq(&raw const **state, self));
        files.changes_of_closed = files.changes_of_closed.wrapping_add(self.changes.load(Ordering::Acquire));
    }

    /// Counts a call that changes the file, before the call begins. A write is counted again once it is in
    /// `held_back`.
    pub(super) fn count_change(&self) {
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Whether a call has begun that changes the file.
    pub(super) fn has_changes(&self) -> bool {
        self.changes.load(Ordering::Acquire) > 0
    }

    /// A counter that grows with every change by any node of the same image. It may also grow when any file
    /// is closed.
    pub(super) fn changes_by_all(&self) -> u64 {
        let files = files();
        let own = files.changes_of_closed.wrapping_add(self.changes.load(Ordering::Acquire));
        self.others(&files.open)
            .fold(own, |sum, other| sum.wrapping_add(other.changes.load(Ordering::Acquire)))
    }

    /// Registers a sync call before it begins. `id` is an address that the caller owns until the call ends.
    pub(super) fn begin_sync(this: &Arc<Self>, id: usize, is_write: bool) {
        let mut files = files();
        let number = files.next_number;
        files.next_number = number.saturating_add(1);
        files.syncs.push(SyncCall { id, number, is_write, state: Arc::clone(this) });
    }

    /// Records the result of the sync call `id`; an unknown `id` is ignored. An error applies to all open
    /// files of the same image. Any thread; never blocks for long.
    pub(super) fn end_sync(id: usize, error: Option<Errno>) {
        let mut files = files();
        let Some(index) = files.syncs.iter().position(|sync| sync.id == id) else { return };
        let sync = files.syncs.swap_remove(index);
        if let Some(errno) = error {
            sync.state.fail_all(&files, errno);
        }
        let waiters = std::mem::take(&mut files.waiters);
        let (waiting, done): (Vec<_>, Vec<_>) =
            waiters.into_iter().partition(|waiter| files.has_sync_before(&waiter.state, waiter.number));
        files.waiters = waiting;
        drop(files);
        // Drop the waiters outside the mutex, because waking runs the host's code.
        drop(done);
    }

    /// Records a failed sync call for all open files of the image.
    fn fail_all(&self, files: &Files, errno: Errno) {
        for state in iter::once(self).chain(self.others(&files.open)) {
            state.last_failure.store(errno.code(), Ordering::Relaxed);
            state.failures.fetch_add(1, Ordering::Release);
        }
    }

    #[inline]
    pub(super) fn sync_failures(&self) -> SyncFailures {
        let count = self.failures.load(Ordering::Acquire);
        SyncFailures { count, code: self.last_failure.load(Ordering::Relaxed) }
    }

    /// Whether an fsync or a close of the same image is in flight.
    pub(super) fn is_sync_in_flight(&self) -> bool {
        files().syncs.iter().any(|sync| !sync.is_write && sync.state.is_same_file(self))
    }

    /// Drops `wake` once the sync calls of the same image that are in flight now have ended; at once if there
    /// are none.
    pub(super) fn wake_after_syncs(this: &Arc<Self>, wake: impl Wake + 'static) {
        let mut files = files();
        let number = files.next_number;
        if files.has_sync_before(this, number) {
            files.waiters.push(Waiter { state: Arc::clone(this), number, wake: Box::new(wake) });
        } else {
            drop(files);
            drop(wake);
        }
    }

    /// Blocks until the sync calls of the same image that are in flight now have ended.
    pub(super) fn wait_for_syncs(this: &Arc<Self>) {
        let (wake, woken) = mpsc::channel();
        Self::wake_after_syncs(this, wake);
        // Nothing is ever sent: the loop ends when the sender is dropped.
        for () in woken {}
    }

    /// Whether both are the same file of the same client.
    pub(super) fn is_same_file(&self, other: &Self) -> bool {
        let number = |state: &Self| state.number.load(Ordering::Relaxed);
        self.connection == other.connection
            && (self.path == other.path || (number(self) != 0 && number(self) == number(other)))
    }

    /// The first byte from `offset` on that the client may still hold back, for any node of the same image.
    pub(super) fn first_held_back(&self, offset: i64) -> Option<i64> {
        let files = files();
        let states = iter::once(self).chain(self.others(&files.open));
        states.filter_map(|state| state.held_back.first_from(offset)).min()
    }

    /// Records that the writes before `mark` have reached the bricks, for all nodes of the same image.
    pub(super) fn clear_held_back(&self, mark: Mark) {
        iter::once(self)
            .chain(self.others(&files().open))
            .for_each(|state| state.held_back.clear_before(mark));
    }

    /// The states of the other open files of the same image.
    fn others<'a>(&'a self, files: &'a [Open]) -> impl Iterator<Item = &'a Self> {
        let states = files.iter().map(|(other, _)| &**other);
        states.filter(|other| self.is_same_file(other) && !std::ptr::eq(*other, self))
    }
}
