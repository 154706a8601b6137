// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What becomes of the calls and the writes of an open file, and the list of all open files.
//!
//! The client acknowledges writes before they are on the bricks. Of a lost one it tells once, in the answer to whoever syncs or closes
//! the file next: maybe another node, or an earlier flush of the same node, which has not run on yet. So nobody may say that all is
//! written while an answer to somebody else is missing.

use std::ffi::{CStr, CString};
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{mpsc, Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::calls::Calls;
use super::durability::Durability;
use super::unflushed::{Span, Unflushed};
use crate::errno::Errno;
use crate::host::Signal;

/// What helps the calls of a file that get no answer. Both block, and may get no answer either.
pub(super) trait Unblock: Send + Sync {
    /// Has the client try once more to write what it has acknowledged.
    fn retry_writes(&self);
    /// Has the client write that or forget it; then it is lost.
    fn give_up_writes(&self);
}

/// The state of one open file.
#[derive(Debug)]
pub(super) struct State {
    pub(super) calls: Calls,
    /// What the client may still hold back.
    pub(super) unflushed: Unflushed,
    /// How many calls have begun that change the file.
    changes: AtomicU64,
    /// Names the connection.
    connection: usize,
    /// The name that it was opened by.
    path: CString,
    /// Its number in the volume; 0 until its size is asked for.
    pub(super) number: AtomicU64,
    /// Which changes a failure loses.
    pub(super) durability: Durability,
    /// Whether a thread is in [`Unblock::retry_writes`].
    pub(super) is_retried: AtomicBool,
    /// Whether a thread refreshes the size on disk.
    pub(super) is_refreshed: AtomicBool,
    /// Whether a thread is in [`Unblock::give_up_writes`].
    pub(super) is_given_up: AtomicBool,
}

/// An open file. Whoever turns the `Weak` into an `Arc` may have to close it.
type Open = (Arc<State>, Weak<dyn Unblock>);

/// A call that the client may tell of lost writes: a sync or a close.
#[derive(Debug)]
struct Question {
    /// An address that is the caller's own as long as the call lasts.
    id: usize,
    /// Later ones have larger numbers.
    number: u64,
    state: Arc<State>,
}

/// What wakes somebody when it is dropped.
pub(super) trait Wake: Debug + Send {}
impl Wake for Signal {}
impl Wake for mpsc::Sender<()> {}

/// Somebody who waits for the answers to the questions before this number that others have asked about the same file.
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
    /// How many changes those had seen that are closed.
    changes_of_closed: u64,
    questions: Vec<Question>,
    /// How many there have been.
    asked: u64,
    waiters: Vec<Waiter>,
}

static FILES: Mutex<Files> = Mutex::new(Files {
    open: Vec::new(),
    changes_of_closed: 0,
    questions: Vec::new(),
    asked: 0,
    waiters: Vec::new(),
});

fn files() -> MutexGuard<'static, Files> {
    FILES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The open files by now.
pub(super) fn open_files() -> Vec<Open> {
    files().open.clone()
}

impl Files {
    /// Whether an answer about that file is missing, to a question before that number.
    fn is_asked(&self, state: &State, number: u64) -> bool {
        self.questions.iter().any(|question| question.number < number && question.state.is_same_file(state))
    }
}

impl State {
    /// For a file that was just opened through the connection of that name.
    pub(super) fn new(connection: usize, path: &CStr) -> Self {
        Self {
            calls: Calls::default(),
            unflushed: Unflushed::new(),
            changes: AtomicU64::new(0),
            connection,
            path: path.to_owned(),
            number: AtomicU64::new(0),
            durability: Durability::default(),
            is_retried: AtomicBool::new(false),
            is_refreshed: AtomicBool::new(false),
            is_given_up: AtomicBool::new(false),
        }
    }

    /// Adds it to the list.
    pub(super) fn list(this: &Arc<Self>, file: Weak<dyn Unblock>) {
        files().open.push((Arc::clone(this), file));
    }

    /// Takes it from the list.
    pub(super) fn unlist(&self) {
        let mut files = files();
        files.open.retain(|(state, _)| !std::ptr::eq(&raw const **state, self));
        files.changes_of_closed = files.changes_of_closed.wrapping_add(self.changes.load(Ordering::Acquire));
    }

    /// Says that a call begins that changes the file. A write has to be in `unflushed` before.
    pub(super) fn note_change(&self) {
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// A number that grows with each such call, whichever node of the same image makes it; maybe also when a file is closed.
    pub(super) fn changes_by_all(&self) -> u64 {
        let files = files();
        let own = files.changes_of_closed.wrapping_add(self.changes.load(Ordering::Acquire));
        self.others(&files.open)
            .fold(own, |sum, other| sum.wrapping_add(other.changes.load(Ordering::Acquire)))
    }

    /// Says that a call begins whose answer may tell of lost writes. `id` is an address of the caller's own.
    pub(super) fn ask(this: &Arc<Self>, id: usize) {
        let mut files = files();
        let number = files.asked;
        files.asked = number.saturating_add(1);
        files.questions.push(Question { id, number, state: Arc::clone(this) });
    }

    /// Says how such a call has ended. An error counts for all open files of the same image. Any thread; never blocks for long. An
    /// answer that nobody waits for is ignored.
    pub(super) fn answer(id: usize, error: Option<Errno>) {
        let mut files = files();
        let Some(index) = files.questions.iter().position(|question| question.id == id) else { return };
        let question = files.questions.swap_remove(index);
        if let Some(errno) = error {
            question.state.durability.fail(errno);
            for other in question.state.others(&files.open) {
                other.durability.fail(errno);
            }
        }
        let waiters = std::mem::take(&mut files.waiters);
        let (waiting, done): (Vec<_>, Vec<_>) =
            waiters.into_iter().partition(|waiter| files.is_asked(&waiter.state, waiter.number));
        files.waiters = waiting;
        drop(files);
        // Without the lock, as this runs the host's code.
        drop(done);
    }

    /// Whether an answer about the file is missing.
    pub(super) fn is_answer_missing(&self) -> bool {
        files().is_asked(self, u64::MAX)
    }

    /// Has somebody woken when all answers about the file have come that are missing now; at once if there are none.
    pub(super) fn when_answered(this: &Arc<Self>, wake: impl Wake + 'static) {
        let mut files = files();
        let number = files.asked;
        if files.is_asked(this, number) {
            files.waiters.push(Waiter { state: Arc::clone(this), number, wake: Box::new(wake) });
        } else {
            drop(files);
            drop(wake);
        }
    }

    /// Waits for the same. Blocks.
    pub(super) fn wait_for_answers(this: &Arc<Self>) {
        let (wake, woken) = mpsc::channel();
        Self::when_answered(this, wake);
        // Nobody sends anything: this ends when the sender is dropped.
        for () in woken {}
    }

    /// Whether both are the same file of the same client.
    pub(super) fn is_same_file(&self, other: &Self) -> bool {
        let number = |state: &Self| state.number.load(Ordering::Relaxed);
        self.connection == other.connection
            && (self.path == other.path || (number(self) != 0 && number(self) == number(other)))
    }

    /// Where the client may still hold back writes to the file, whoever has sent them.
    pub(super) fn unflushed_by_all(&self) -> Span {
        let own = self.unflushed.span();
        self.others(&files().open).fold(own, |span, other| span.join(other.unflushed.span()))
    }

    /// Whoever else has the same file open.
    fn others<'a>(&'a self, files: &'a [Open]) -> impl Iterator<Item = &'a Self> {
        let states = files.iter().map(|(other, _)| &**other);
        states.filter(|other| self.is_same_file(other) && !std::ptr::eq(*other, self))
    }
}
