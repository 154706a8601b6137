// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The state of a reader-writer lock in one atomic word: how many readers there are, and whether a writer has
//! closed it.
//! Model-checked with loom.
//!
//! A reader costs one atomic operation to enter and one to leave. A reader that finds the lock closed is
//! counted until it has left again. So a writer may wait for a reader that was never admitted.

#[cfg(loom)]
use loom::sync::atomic::{AtomicUsize, Ordering};
#[cfg(not(loom))]
use std::sync::atomic::{AtomicUsize, Ordering};

/// A writer has the lock, or waits for the readers to leave.
const CLOSED: usize = 1;
/// One reader. The count is in the bits above the flag.
const READER: usize = 2;

/// The number of readers, and the `CLOSED` flag.
#[derive(Debug)]
pub(crate) struct ReaderCount {
    word: AtomicUsize,
}

impl ReaderCount {
    /// Open, without readers.
    pub(crate) fn new() -> Self {
        Self { word: AtomicUsize::new(0) }
    }

    /// Adds a reader. False if the lock is closed: the caller then has to [`ReaderCount::leave`] at once.
    pub(crate) fn enter(&self) -> bool {
        self.word.fetch_add(READER, Ordering::Acquire) & CLOSED == 0
    }

    /// Removes a reader. True if the lock is closed and this was the last reader. The caller then has to wake
    /// the writer, but only if [`ReaderCount::is_closed_and_empty`] still holds once it has found the writer:
    /// other readers may have come and gone since.
    pub(crate) fn leave(&self) -> bool {
        self.word.fetch_sub(READER, Ordering::AcqRel) == READER | CLOSED
    }

    /// Closes the lock. True if there are no readers; else a later `leave` returns true.
    pub(crate) fn close(&self) -> bool {
        self.word.fetch_or(CLOSED, Ordering::AcqRel) < READER
    }

    /// Closes the lock if it is open and has no readers. A failure doesn't set the flag even briefly, as a
    /// leaving reader would then look for a writer to wake.
    pub(crate) fn try_close(&self) -> bool {
        self.word.compare_exchange(0, CLOSED, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }

    /// Opens the lock again. Only the writer that closed it may do so.
    pub(crate) fn open(&self) {
        self.word.fetch_and(!CLOSED, Ordering::Release);
    }

    /// Whether the lock is closed and no reader is counted, not even one that was not admitted.
    pub(crate) fn is_closed_and_empty(&self) -> bool {
        self.word.load(Ordering::Acquire) == CLOSED
    }

    /// Whether the lock is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.word.load(Ordering::Acquire) & CLOSED != 0
    }
}

#[cfg(all(test, loom))]
mod models {
    use super::*;
    use loom::cell::UnsafeCell;
    use loom::sync::atomic::AtomicBool;
    use loom::sync::{Arc, Mutex};
    use loom::thread;

    /// A lock with its value, and the waiting writer.
    struct Model {
        readers: ReaderCount,
        writer: Mutex<Option<Arc<AtomicBool>>>,
        value: UnsafeCell<usize>,
    }

    // SAFETY: the count is what is modelled; loom finds accesses that overlap.
    unsafe impl Sync for Model {}

    impl Model {
        fn read(&self) {
            if self.readers.enter() {
                // SAFETY: as above.
                self.value.with(|value| unsafe { assert!(*value <= 2) });
            }
            if self.readers.leave() {
                let mut writer = self.writer.lock().unwrap();
                if self.readers.is_closed_and_empty() {
                    if let Some(told) = writer.take() {
                        told.store(true, Ordering::Release);
                    }
                }
            }
        }

        fn write(&self) {
            let told = Arc::new(AtomicBool::new(false));
            let mut writer = self.writer.lock().unwrap();
            let empty = self.readers.close();
            if !empty {
                *writer = Some(Arc::clone(&told));
            }
            drop(writer);
            while !empty && !told.load(Ordering::Acquire) {
                thread::yield_now();
            }
            // SAFETY: as above.
            self.value.with_mut(|value| unsafe { *value += 1 });
            self.readers.open();
        }
    }

    /// Models two readers beside `close`; the lock must be open afterwards.
    fn beside_two_readers(close: fn(&Model)) {
        let mut builder = loom::model::Builder::new();
        // Four preemptions suffice to find a missing check after `leave`; without a bound the model takes
        // minutes.
        builder.preemption_bound = Some(5);
        builder.check(move || {
            let model = Arc::new(Model {
                readers: ReaderCount::new(),
                writer: Mutex::new(None),
                value: UnsafeCell::new(0),
            });
            let readers: Vec<_> = (0..2)
                .map(|_| {
                    let model = Arc::clone(&model);
                    thread::spawn(move || model.read())
                })
                .collect();
            close(&model);
            for reader in readers {
                reader.join().unwrap();
            }
            assert!(model.readers.enter());
        });
    }

    #[test]
    fn writer_is_alone_once_the_readers_have_left() {
        beside_two_readers(Model::write);
    }

    #[test]
    fn second_writer_is_alone() {
        beside_two_readers(|model| {
            model.write();
            model.write();
        });
    }

    #[test]
    fn writer_that_need_not_wait_is_alone() {
        beside_two_readers(|model| {
            if model.readers.try_close() {
                // SAFETY: as above.
                model.value.with_mut(|value| unsafe { *value += 1 });
                model.readers.open();
            } else {
                assert!(!model.readers.is_closed());
            }
        });
    }
}
