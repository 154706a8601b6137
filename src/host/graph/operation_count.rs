// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A countdown latch for a group of operations that the request counts as one. The last operation to complete
//! wakes the request. Model-checked with loom, together with `Park`.

#[cfg(loom)]
use loom::sync::atomic::{AtomicUsize, Ordering};
#[cfg(not(loom))]
use std::sync::atomic::{AtomicUsize, Ordering};

/// Set in the count while the starter sleeps, and [`OperationCount::interrupt`] may wake it.
const INTERRUPTIBLE: usize = 1 << (usize::BITS - 1);

/// The number of pending operations, plus one for the *starter*: the coroutine that starts them.
#[derive(Debug)]
pub(crate) struct OperationCount {
    remaining: AtomicUsize,
}

impl OperationCount {
    /// A count of zero.
    pub(crate) fn new() -> Self {
        Self { remaining: AtomicUsize::new(0) }
    }

    /// The starter calls this before it starts `operations`. It releases its own count with
    /// [`OperationCount::end`] before it sleeps.
    pub(crate) fn begin(&self, operations: usize) {
        self.remaining.store(operations.saturating_add(1), Ordering::Relaxed);
    }

    /// Whether all operations have completed while the starter still holds its count. Then no operation wakes
    /// the request.
    pub(crate) fn only_starter_left(&self) -> bool {
        self.remaining.load(Ordering::Acquire) == 1
    }

    /// Releases the count of an operation or of the starter. Returns true to the last caller, which has to
    /// wake the request. Any other caller must not access the group afterwards.
    pub(crate) fn end(&self) -> bool {
        self.remaining.fetch_sub(1, Ordering::AcqRel) & !INTERRUPTIBLE == 1
    }

    /// Like [`OperationCount::end`] for the starter, which [`OperationCount::interrupt`] may wake from now
    /// on.
    pub(crate) fn end_interruptibly(&self) -> bool {
        self.remaining.fetch_add(INTERRUPTIBLE - 1, Ordering::SeqCst) == 1
    }

    /// Gives a sleeping starter its count back while operations are pending. Returns true if it did; the
    /// caller then has to wake the request. Any thread, at any time.
    pub(crate) fn interrupt(&self) -> bool {
        let resume = |word: usize| (word > INTERRUPTIBLE).then(|| (word & !INTERRUPTIBLE).saturating_add(1));
        self.remaining.try_update(Ordering::SeqCst, Ordering::SeqCst, resume).is_ok()
    }

    /// Whether all operations have completed. The starter calls this after it has released its count.
    pub(crate) fn all_ended(&self) -> bool {
        self.remaining.load(Ordering::Acquire) & !INTERRUPTIBLE == 0
    }
}

#[cfg(all(test, loom))]
mod models {
    use super::*;
    // Only `tests/loom` builds the models, and there `park` is a sibling of this file.
    use super::super::park::Park;
    use loom::sync::Arc;
    use loom::sync::atomic::AtomicBool;
    use loom::thread;

    /// A request whose owner starts two operations and sleeps until both have ended.
    struct Model {
        park: Park,
        count: OperationCount,
        done: [AtomicBool; 2],
        wakes: AtomicUsize,
        owner: thread::Thread,
    }

    impl Model {
        fn complete(&self) {
            self.park.complete_operation(|| {
                self.wakes.fetch_add(1, Ordering::Relaxed);
                self.owner.unpark();
            });
        }

        fn operation(&self, index: usize) {
            self.done[index].store(true, Ordering::Relaxed);
            if self.count.end() {
                self.complete();
            }
        }
    }

    fn run(inside_start: usize) {
        let mut builder = loom::model::Builder::new();
        builder.preemption_bound = Some(3);
        builder.check(move || {
            let model = Arc::new(Model {
                park: Park::new(),
                count: OperationCount::new(),
                done: [AtomicBool::new(false), AtomicBool::new(false)],
                wakes: AtomicUsize::new(0),
                owner: thread::current(),
            });
            let mut parks = 0;
            model.count.begin(2);
            let mut threads = Vec::new();
            for index in 0..2 {
                if index < inside_start {
                    model.operation(index);
                    continue;
                }
                let model = Arc::clone(&model);
                threads.push(thread::spawn(move || model.operation(index)));
            }
            if !model.count.only_starter_left() {
                model.park.begin_operation();
                if model.count.end() {
                    model.complete();
                }
                loop {
                    model.park.begin_poll();
                    if model.count.all_ended() {
                        break;
                    }
                    if model.park.try_park() {
                        parks += 1;
                        while model.park.is_parked() {
                            thread::park();
                        }
                    }
                }
            }
            assert!(model.done.iter().all(|done| done.load(Ordering::Relaxed)));
            while model.park.in_flight() {
                model.park.begin_poll();
                if model.park.in_flight() && model.park.try_park() {
                    parks += 1;
                    while model.park.is_parked() {
                        thread::park();
                    }
                }
            }
            for thread in threads {
                thread.join().unwrap();
            }
            assert!(parks <= 1);
            assert_eq!(model.wakes.load(Ordering::Relaxed), parks);
        });
    }

    #[test]
    fn interrupt_and_last_operation_wake_the_starter_once_for_each_sleep() {
        loom::model(|| {
            let count = Arc::new(OperationCount::new());
            count.begin(1);
            let (for_operation, for_timer) = (Arc::clone(&count), Arc::clone(&count));
            let operation = thread::spawn(move || for_operation.end());
            let timer = thread::spawn(move || for_timer.interrupt());
            let wakes = [count.end_interruptibly(), operation.join().unwrap(), timer.join().unwrap()];
            assert_eq!(wakes.iter().filter(|has_woken| **has_woken).count(), 1);
            assert!(if wakes[2] { count.only_starter_left() } else { count.all_ended() });
        });
    }

    #[test]
    fn two_operations_on_two_threads_wake_the_starter_once() {
        run(0);
    }

    #[test]
    fn one_operation_inside_start_and_one_on_a_thread_wake_the_starter_once() {
        run(1);
    }

    #[test]
    fn two_operations_inside_start_need_no_wake() {
        run(2);
    }
}
