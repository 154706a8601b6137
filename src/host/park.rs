// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The park/wake state of one request, in one atomic word; model-checked with loom.
//!
//! A request has one owner (the coroutine or thread that polls it) and any number of operations in flight,
//! which complete on other threads. The word holds the number of operations in flight and three flags. A
//! completion does one compare-and-swap, and accesses the request afterwards only if it has to wake the
//! owner. Hence:
//!
//! - Exactly one wake-up per park: only the completion that clears `PARKED` wakes the owner.
//! - No use after return: the owner returns only when no operation is in flight. A parked coroutine sleeps
//!   until its wake-up, so the waking completion may still read the request. A thread checks the word before
//!   it sleeps, and may have returned already. So the completion clones the thread's handle before the
//!   compare-and-swap.

#[cfg(loom)]
use loom::sync::atomic::{AtomicUsize, Ordering};
#[cfg(not(loom))]
use std::sync::atomic::{AtomicUsize, Ordering};

/// An operation has completed since the owner's last poll began.
const NOTIFIED: usize = 1;
/// The owner sleeps, or is about to, and must be woken.
const PARKED: usize = 2;
/// The owner wants to be woken only when no operation is in flight.
const WAITS_FOR_ALL: usize = 4;
/// One operation in flight. The count is in the bits above the flags.
const IN_FLIGHT: usize = 8;

/// The state of one request.
#[derive(Debug)]
pub(crate) struct Park {
    word: AtomicUsize,
}

impl Park {
    /// A request with nothing in flight.
    pub(crate) fn new() -> Self {
        Self { word: AtomicUsize::new(0) }
    }

    /// The owner calls this before it submits an operation.
    pub(crate) fn begin_operation(&self) {
        self.word.fetch_add(IN_FLIGHT, Ordering::Relaxed);
    }

    /// Records a completion, on any thread. Calls `wake` if the owner is parked, unless it waits for all
    /// operations and some are still in flight. The caller must not access the request afterwards.
    pub(crate) fn complete_operation(&self, wake: impl FnOnce()) {
        let mut word = self.word.load(Ordering::Relaxed);
        let mut stays_parked;
        loop {
            let completed = word.wrapping_sub(IN_FLIGHT) | NOTIFIED;
            stays_parked = word & WAITS_FOR_ALL != 0 && completed >= IN_FLIGHT;
            let next = if stays_parked { completed } else { completed & !(PARKED | WAITS_FOR_ALL) };
            // Release publishes the result; Acquire makes the parked task's identity visible to `wake`.
            match self.word.compare_exchange_weak(word, next, Ordering::AcqRel, Ordering::Relaxed) {
                Ok(_) => break,
                Err(now) => word = now,
            }
        }
        if word & PARKED != 0 && !stays_parked {
            wake();
        }
    }

    /// The owner calls this before each poll. Only later completions make [`Park::try_park`] fail.
    pub(crate) fn begin_poll(&self) {
        self.word.fetch_and(!NOTIFIED, Ordering::Acquire);
    }

    /// Marks the owner as parked. Returns false if an operation has completed since [`Park::begin_poll`]; the
    /// owner then polls again.
    pub(crate) fn try_park(&self) -> bool {
        self.try_set(PARKED, |word| word & NOTIFIED == 0)
    }

    /// Marks the owner as parked until all operations have completed. Returns false if none is in flight.
    pub(crate) fn try_park_for_all(&self) -> bool {
        self.try_set(PARKED | WAITS_FOR_ALL, |word| word >= IN_FLIGHT)
    }

    /// Sets `flags` atomically if `allowed` accepts the current word.
    fn try_set(&self, flags: usize, allowed: impl Fn(usize) -> bool) -> bool {
        let mut word = self.word.load(Ordering::Acquire);
        loop {
            if !allowed(word) {
                return false;
            }
            match self.word.compare_exchange_weak(word, word | flags, Ordering::Release, Ordering::Acquire) {
                Ok(_) => return true,
                Err(now) => word = now,
            }
        }
    }

    /// Whether the wake-up for the last successful [`Park::try_park`] is still to come. For the owner only.
    pub(crate) fn is_parked(&self) -> bool {
        self.word.load(Ordering::Acquire) & PARKED != 0
    }

    /// Whether operations are in flight. For the owner only.
    pub(crate) fn in_flight(&self) -> bool {
        self.word.load(Ordering::Acquire) >= IN_FLIGHT
    }
}

#[cfg(all(test, loom))]
mod models {
    use super::*;
    use loom::sync::Arc;
    use loom::sync::atomic::AtomicBool;
    use loom::thread;

    /// A request whose owner, a thread, parks until every operation has completed, counting the wake-ups it
    /// was sent.
    struct Model {
        park: Park,
        done: [AtomicBool; 2],
        wakes: AtomicUsize,
        parks: AtomicUsize,
        owner: thread::Thread,
        /// The owner has returned, and the request is gone.
        gone: AtomicBool,
    }

    impl Model {
        fn operation(&self, index: usize) {
            self.done[index].store(true, Ordering::Relaxed);
            let owner = self.owner();
            self.park.complete_operation(|| {
                self.wakes.fetch_add(1, Ordering::Relaxed);
                owner.unpark();
            });
        }

        /// The handle that wakes the owner.
        fn owner(&self) -> thread::Thread {
            assert!(!self.gone.load(Ordering::Acquire));
            self.owner.clone()
        }

        fn wait(&self, waits_for_all: bool) {
            let parked = if waits_for_all { self.park.try_park_for_all() } else { self.park.try_park() };
            if parked {
                self.parks.fetch_add(1, Ordering::Relaxed);
                while self.park.is_parked() {
                    thread::park();
                }
            }
        }
    }

    fn run(operations: usize, before_submit_returns: bool) {
        run_as(operations, before_submit_returns, false);
    }

    /// An owner that waits for all operations sleeps at most once.
    fn run_as(operations: usize, before_submit_returns: bool, waits_for_all: bool) {
        let mut builder = loom::model::Builder::new();
        // All interleavings with up to three preemptions; without a bound it takes hours.
        builder.preemption_bound = Some(3);
        builder.check(move || {
            let model = Arc::new(Model {
                park: Park::new(),
                done: [AtomicBool::new(false), AtomicBool::new(false)],
                wakes: AtomicUsize::new(0),
                parks: AtomicUsize::new(0),
                owner: thread::current(),
                gone: AtomicBool::new(false),
            });
            let mut threads = Vec::new();
            for index in 0..operations {
                model.park.begin_operation();
                if before_submit_returns && index == 0 {
                    model.operation(index);
                    continue;
                }
                let model = Arc::clone(&model);
                threads.push(thread::spawn(move || model.operation(index)));
            }
            loop {
                model.park.begin_poll();
                if (0..operations).all(|i| model.done[i].load(Ordering::Relaxed)) {
                    break;
                }
                model.wait(waits_for_all);
            }
            while model.park.in_flight() {
                model.park.begin_poll();
                if model.park.in_flight() {
                    model.wait(waits_for_all);
                }
            }
            model.gone.store(true, Ordering::Release);
            for thread in threads {
                thread.join().unwrap();
            }
            let parks = model.parks.load(Ordering::Relaxed);
            assert_eq!(model.wakes.load(Ordering::Relaxed), parks);
            assert!(!waits_for_all || parks <= 1);
        });
    }

    #[test]
    fn one_operation_on_another_thread_wakes_once_per_park() {
        run(1, false);
    }

    #[test]
    fn an_operation_that_completes_before_submit_returns_needs_no_park() {
        run(1, true);
    }

    #[test]
    fn two_operations_on_two_threads_lose_no_wake() {
        run(2, false);
    }

    #[test]
    fn one_operation_inside_submit_and_one_on_a_thread_lose_no_wake() {
        run(2, true);
    }

    #[test]
    fn an_owner_that_waits_for_all_of_two_operations_is_woken_once() {
        run_as(2, false, true);
    }

    #[test]
    fn an_owner_that_waits_for_an_operation_inside_submit_and_another_is_woken_once() {
        run_as(2, true, true);
    }
}
