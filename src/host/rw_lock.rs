// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A reader-writer lock for requests, as QEMU's `CoRwlock` is for coroutines: a request that waits lets its
//! coroutine sleep.
//!
//! A guard may be held across an await, so a request keeps its read lock until its operations have completed.
//! An uncontended read lock costs two atomic operations. A waiting writer has priority over later readers.

use std::cell::UnsafeCell;
use std::collections::VecDeque;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use super::mutex::Mutex;
use super::reader_count::ReaderCount;
use super::request::Request;
use super::token::Signal;
use crate::errno::Errno;

/// The requests that wait for the lock. Dropping a signal wakes its request.
#[derive(Debug, Default)]
struct Waiters {
    /// The writer that has closed the lock and waits for the readers to leave.
    next_writer: Option<Signal>,
    /// Further writers, in FIFO order.
    writers: VecDeque<Signal>,
    /// Readers that found the lock closed.
    readers: Vec<Signal>,
}

/// The lock without its value: the reader count and the waiters.
#[derive(Debug)]
struct RawLock {
    readers: ReaderCount,
    waiting: Mutex<Waiters>,
}

impl RawLock {
    /// Releases a read lock. The last reader wakes the waiting writer.
    fn leave(&self) {
        if self.readers.leave() {
            let mut waiting = self.waiting.lock();
            // This was the last reader. But the lock may have been opened since, and closed by another writer
            // that waits for other readers.
            let writer = if self.readers.is_closed_and_empty() { waiting.next_writer.take() } else { None };
            drop(waiting);
            drop(writer);
        }
    }
}

/// The lock and its value.
pub struct RwLock<T> {
    raw: Arc<RawLock>,
    value: UnsafeCell<T>,
}

// SAFETY: the value moves with the lock.
unsafe impl<T: Send> Send for RwLock<T> {}
// SAFETY: references to the value are given out as by a reader-writer lock, see `ReadGuard` and `WriteGuard`.
unsafe impl<T: Send + Sync> Sync for RwLock<T> {}

impl<T> fmt::Debug for RwLock<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RwLock").field("readers", &self.raw.readers).finish_non_exhaustive()
    }
}

impl<T> RwLock<T> {
    /// A lock that nobody holds.
    pub fn new(value: T) -> Self {
        let raw = RawLock { readers: ReaderCount::new(), waiting: Mutex::new(Waiters::default()) };
        Self { raw: Arc::new(raw), value: UnsafeCell::new(value) }
    }

    /// Takes the lock for reading. Waits while a writer holds the lock or waits for it.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn read(&self, rq: &Request) -> Result<ReadGuard<'_, T>, Errno> {
        loop {
            if let Some(guard) = self.try_read() {
                return Ok(guard);
            }
            let opened = rq.submit(|token| {
                let mut waiting = self.raw.waiting.lock();
                let signal = token.signal();
                if self.raw.readers.is_closed() {
                    waiting.readers.push(signal);
                } else {
                    drop(waiting);
                    drop(signal);
                }
                Ok(())
            });
            opened.await?;
        }
    }

    /// Takes the lock for reading; `None` if a writer holds the lock or waits for it.
    pub fn try_read(&self) -> Option<ReadGuard<'_, T>> {
        if self.raw.readers.enter() {
            return Some(ReadGuard(self));
        }
        self.raw.leave();
        None
    }

    /// Takes the lock for writing.
    ///
    /// Outside of coroutines the thread blocks. So a caller in the main loop must be sure that no request of
    /// that loop holds the lock.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn write(&self, rq: &Request) -> Result<WriteGuard<'_, T>, Errno> {
        let acquired = rq.submit(|token| {
            let mut waiting = self.raw.waiting.lock();
            let signal = token.signal();
            if self.raw.readers.is_closed() {
                waiting.writers.push_back(signal);
            } else if self.raw.readers.close() {
                drop(waiting);
                drop(signal);
            } else {
                waiting.next_writer = Some(signal);
            }
            Ok(())
        });
        acquired.await?;
        Ok(WriteGuard(self))
    }

    /// Takes the lock for writing, if nobody holds it or waits for it.
    pub fn try_write(&self) -> Option<WriteGuard<'_, T>> {
        // Under the mutex, so that no other writer closes the lock at the same time.
        let waiting = self.raw.waiting.lock();
        let acquired = self.raw.readers.try_close().then(|| WriteGuard(self));
        drop(waiting);
        acquired
    }

    /// Releases the write lock: hands it to the next writer, or else admits the readers.
    fn open(&self) {
        let mut waiting = self.raw.waiting.lock();
        if let Some(next) = waiting.writers.pop_front() {
            // A reader that was not admitted may still be counted, but none holds the lock.
            drop(waiting);
            drop(next);
            return;
        }
        self.raw.readers.open();
        let readers = std::mem::take(&mut waiting.readers);
        drop(waiting);
        drop(readers);
    }
}

/// Holds a read lock until it is dropped.
#[derive(Debug)]
pub struct ReadGuard<'a, T>(&'a RwLock<T>);

impl<T> Deref for ReadGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        // SAFETY: this reader was admitted, and is counted until the guard is dropped; no writer has the lock
        // meanwhile.
        unsafe { &*self.0.value.get() }
    }
}

impl<T> Drop for ReadGuard<'_, T> {
    fn drop(&mut self) {
        self.0.raw.leave();
    }
}

impl<T> ReadGuard<'_, T> {
    /// Takes another read lock without waiting. The lock stays held until both the guard and the share are
    /// dropped.
    #[must_use]
    pub fn share(&self) -> ReadShare {
        // Ignore whether the lock is closed: a writer is still waiting for this guard, so it will wait for
        // the share, too.
        self.0.raw.readers.enter();
        ReadShare(Arc::clone(&self.0.raw))
    }
}

/// A read lock without access to the value. It may outlive the lock.
#[derive(Debug)]
pub struct ReadShare(Arc<RawLock>);

impl Drop for ReadShare {
    fn drop(&mut self) {
        self.0.leave();
    }
}

/// Holds the write lock until it is dropped.
#[derive(Debug)]
pub struct WriteGuard<'a, T>(&'a RwLock<T>);

impl<T> Deref for WriteGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        // SAFETY: the lock is closed and had no readers; it opens when the guard is dropped.
        unsafe { &*self.0.value.get() }
    }
}

impl<T> DerefMut for WriteGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        // SAFETY: as above.
        unsafe { &mut *self.0.value.get() }
    }
}

impl<T> Drop for WriteGuard<'_, T> {
    fn drop(&mut self) {
        self.0.open();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writer_waits_for_a_share_of_a_read_lock_which_may_outlive_the_lock() {
        let lock = RwLock::new(0);
        let share = lock.try_read().unwrap().share();
        assert!(lock.try_write().is_none());
        drop(share);
        assert!(lock.try_write().is_some());
        let share = lock.try_read().unwrap().share();
        drop(lock);
        drop(share);
    }
}
