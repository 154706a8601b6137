// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Runs a driver's future: polls it, and lets the coroutine or the thread sleep while it is pending.
//!
//! There is no executor and no allocation: the future and its [`Request`] live on the caller's stack.
//! Operations wake their request directly, so no `Waker` is involved.

use std::ffi::c_void;
use std::future::poll_fn;
use std::pin::pin;
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicPtr, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread::{self, Thread};

use super::park::Park;
use super::stats::{Meter, Wait, Waiting};
use super::unwind::{self, Panicked};
use crate::sys::host::{
    QbrTask, qbr_host_co_self, qbr_host_co_wake, qbr_host_co_yield, qbr_host_in_coroutine,
};

/// One call from QEMU, to which operations in flight belong.
///
/// # Invariants
/// A request neither moves nor is dropped while an operation is in flight. Only [`block_on`] creates
/// requests, and only [`Request::join_all`] creates sub-requests.
#[derive(Debug)]
pub struct Request {
    park: Park,
    /// Whether the next park lasts until all operations have completed. Only the owner accesses this.
    waits_for_all: AtomicBool,
    owner: Owner,
    /// NULL, or a meter that outlives the request.
    meter: AtomicPtr<Meter<'static>>,
}

/// What a completion has to wake.
#[derive(Debug)]
enum Owner {
    /// A coroutine. It writes both fields before it parks; the completion that clears the parked state reads
    /// them.
    Coroutine { co: AtomicPtr<c_void>, ctx: AtomicPtr<c_void> },
    /// A thread outside of coroutines, as in open and close. The thread blocks, as in the C drivers'
    /// synchronous calls.
    Thread(Thread),
    /// The parent of this sub-request. An operation of a sub-request counts as in flight for both requests.
    Parent(AtomicPtr<Request>),
}

impl Request {
    /// A request of the calling coroutine or thread.
    fn new() -> Self {
        // SAFETY: no precondition.
        let in_coroutine = unsafe { qbr_host_in_coroutine() };
        let owner = if in_coroutine {
            Owner::Coroutine { co: AtomicPtr::new(ptr::null_mut()), ctx: AtomicPtr::new(ptr::null_mut()) }
        } else {
            Owner::Thread(thread::current())
        };
        Self { park: Park::new(), waits_for_all: AtomicBool::new(false), owner, meter: AtomicPtr::default() }
    }

    /// Creates a sub-request.
    pub(super) fn sub_request(&self) -> Self {
        let parent = Owner::Parent(AtomicPtr::new(ptr::from_ref(self).cast_mut()));
        let meter = AtomicPtr::new(self.meter.load(Ordering::Relaxed));
        Self { park: Park::new(), waits_for_all: AtomicBool::new(false), owner: parent, meter }
    }

    /// Counts the time until the result is dropped as a wait in the node's statistics, if this is a guest's
    /// request.
    pub fn wait_for(&self, wait: Wait) -> Waiting<'_> {
        Waiting::begin(self.meter(), wait)
    }

    fn meter(&self) -> Option<&Meter<'_>> {
        // SAFETY: `block_on_measured` borrows the meter for longer than the request and its sub-requests
        // exist.
        unsafe { self.meter.load(Ordering::Relaxed).as_ref() }
    }

    /// The parent, if this is a sub-request.
    fn parent(&self) -> Option<&Self> {
        let Owner::Parent(parent) = &self.owner else { return None };
        // SAFETY: `join_all` keeps the parent alive until all its sub-requests have ended.
        Some(unsafe { &*parent.load(Ordering::Relaxed) })
    }

    /// Counts an operation that is about to be submitted.
    pub(super) fn begin_operation(&self) {
        if let Some(parent) = self.parent() {
            parent.begin_operation();
        }
        self.park.begin_operation();
    }

    /// Records that an operation has completed. Any thread. The request may have been dropped when this
    /// returns.
    pub(super) fn complete_operation(&self) {
        match &self.owner {
            Owner::Coroutine { co, ctx } => self.park.complete_operation(|| {
                self.meter().inspect(|meter| meter.wake());
                let task = QbrTask { co: co.load(Ordering::Relaxed), ctx: ctx.load(Ordering::Relaxed) };
                // SAFETY: the coroutine wrote both fields before it parked, and stays suspended until this
                // call wakes it.
                unsafe { qbr_host_co_wake(task) }
            }),
            Owner::Thread(thread) => {
                // Clone the handle first: the owner may see the completion and drop the request before
                // `unpark` is called.
                let thread = thread.clone();
                self.park.complete_operation(move || thread.unpark());
            }
            Owner::Parent(parent) => {
                let parent = parent.load(Ordering::Relaxed);
                self.park.complete_operation(|| ());
                // SAFETY: the parent is alive, as it still counts this operation as in flight.
                unsafe { (*parent).complete_operation() }
            }
        }
    }

    /// Whether the request runs in a coroutine, so that other coroutines run while it sleeps.
    #[must_use]
    pub fn is_coroutine(&self) -> bool {
        self.parent().map_or(matches!(self.owner, Owner::Coroutine { .. }), Self::is_coroutine)
    }

    /// Whether the request has an operation in flight.
    #[must_use]
    pub fn in_flight(&self) -> bool {
        self.park.in_flight()
    }

    /// Waits until every operation of the request has completed, with one wake-up for all of them.
    pub async fn wait_all(&self) {
        poll_fn(|_| {
            if !self.park.in_flight() {
                return Poll::Ready(());
            }
            self.waits_for_all.store(true, Ordering::Relaxed);
            Poll::Pending
        })
        .await;
    }

    /// Marks the owner as parked. Returns false if the owner should poll again instead of sleeping.
    fn try_park(&self) -> bool {
        if self.waits_for_all.swap(false, Ordering::Relaxed) {
            self.park.try_park_for_all()
        } else {
            self.park.try_park()
        }
    }

    /// Sleeps until an operation has completed since the last `begin_poll`. If the future is in
    /// [`Request::wait_all`], sleeps until all have completed.
    fn wait(&self) {
        match &self.owner {
            Owner::Coroutine { co, ctx } => {
                // The coroutine may have moved to another event loop since the last park.
                // SAFETY: `new` found the caller in a coroutine, and a request stays in its coroutine.
                let task = unsafe { qbr_host_co_self() };
                co.store(task.co, Ordering::Relaxed);
                ctx.store(task.ctx, Ordering::Relaxed);
                if self.try_park() {
                    // Yield at least once: the wake-up may be scheduled already, and only a yield consumes
                    // it. After a spurious entry the coroutine yields again.
                    loop {
                        // SAFETY: this is a coroutine, and the completion that clears the parked state wakes
                        // it.
                        unsafe { qbr_host_co_yield() }
                        if !self.park.is_parked() {
                            break;
                        }
                    }
                    self.meter().inspect(|meter| meter.resume());
                }
            }
            Owner::Thread(_) => {
                if self.try_park() {
                    while self.park.is_parked() {
                        thread::park();
                    }
                }
            }
            // The parent request sleeps instead.
            Owner::Parent(_) => {}
        }
    }
}

/// Runs `start`'s future to its end and returns its value.
///
/// In a coroutine the coroutine is suspended while the future is pending; elsewhere the thread blocks.
/// Returns only when every operation that the future submitted has called back, so what a request borrows may
/// be lent to the library.
///
/// # Errors
/// [`Panicked`] if the future panicked.
pub fn block_on<T>(start: impl AsyncFnOnce(&Request) -> T) -> Result<T, Panicked> {
    block_on_measured(None, start)
}

/// As [`block_on`], for a request whose waits `meter` counts.
///
/// # Errors
/// [`Panicked`] if the future panicked.
pub fn block_on_measured<T>(
    meter: Option<&Meter<'_>>,
    start: impl AsyncFnOnce(&Request) -> T,
) -> Result<T, Panicked> {
    let request = Request::new();
    request.meter.store(meter.map_or(ptr::null(), ptr::from_ref).cast_mut().cast(), Ordering::Relaxed);
    let mut future = pin!(start(&request));
    let mut context = Context::from_waker(Waker::noop());
    let result = loop {
        request.park.begin_poll();
        // Catch the panic here and not further out, so that no other coroutine runs while this thread
        // unwinds.
        match unwind::catch(|| future.as_mut().poll(&mut context)) {
            Ok(Poll::Ready(value)) => break Ok(value),
            Ok(Poll::Pending) => request.wait(),
            Err(panicked) => break Err(panicked),
        }
    };
    // Wait for operations that the future has left in flight, as after a panic.
    while request.park.in_flight() {
        request.park.begin_poll();
        if request.park.in_flight() {
            request.wait();
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sub_request_of_any_depth_runs_where_its_request_runs() {
        let owner = Owner::Coroutine { co: AtomicPtr::default(), ctx: AtomicPtr::default() };
        for (request, is_coroutine) in [(Request { owner, ..Request::new() }, true), (Request::new(), false)]
        {
            let child = request.sub_request();
            let grandchild = child.sub_request();
            assert_eq!([&request, &child, &grandchild].map(Request::is_coroutine), [is_coroutine; 3]);
        }
    }
}
