// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A pool of bounce buffers that requests reuse.
//!
//! New memory costs a page fault per 4 KiB, which would be most of the cost of reading several children. So
//! the pool keeps buffers, and frees only those that were unused for a second.
//!
//! All requests of a node together use at most [`LIMIT_PER_BUFFER`] times the number of buffers per request.
//! Further requests wait in FIFO order. A request that exceeds the limit by itself runs when no other request
//! uses the pool.

mod class;
mod state;

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use self::class::{capacity_of, class_of};
pub use self::state::Pooled;
use self::state::{State, Waiter};
use super::request::Request;
use super::thread::spawn as spawn_thread;
use crate::errno::Errno;
use crate::host::{Condvar, Mutex};

/// The pool's limit in bytes if each request takes one buffer. It allows 64 concurrent reads of 1 MiB.
const LIMIT_PER_BUFFER: usize = 64 << 20;
/// The interval at which the reclaim thread frees idle buffers.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// A node's buffers.
#[derive(Debug)]
pub struct Pool<T: Pooled>(Arc<Shared<T>>);

/// The state that the pool shares with its reclaim thread.
#[derive(Debug)]
struct Shared<T> {
    state: Mutex<State<T>>,
    /// Notified when the pool is dropped.
    closing: Condvar,
}

impl<T: Pooled> Default for Pool<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Pooled> Pool<T> {
    /// An empty pool.
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::new(Shared { state: Mutex::new(State::default()), closing: Condvar::new() }))
    }

    /// Acquires `count` buffers of capacity zero. Never waits.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub fn acquire_empty(&self, count: usize) -> Result<PoolGuard<'_, T>, Errno> {
        self.guard(count, 0, 0, self.0.pop(0, count))
    }

    /// Acquires `count` buffers of at least `bytes` bytes each. Returns `None` if the caller has to wait with
    /// [`Pool::acquire`]. This separate function saves the cost of a future when there is no need to wait.
    ///
    /// # Errors
    /// `ENOMEM`, and `EINVAL` for more than 2 GiB.
    pub fn try_acquire(&self, count: usize, bytes: usize) -> Result<Option<PoolGuard<'_, T>>, Errno> {
        let class = class_of(bytes)?;
        let need = count.saturating_mul(capacity_of(class));
        match self.0.try_admit(class, count, need, count.saturating_mul(LIMIT_PER_BUFFER)) {
            Some(buffers) => self.guard(count, class, need, buffers).map(Some),
            None => Ok(None),
        }
    }

    /// Like [`Pool::try_acquire`], but waits in FIFO order until the limit allows the buffers.
    ///
    /// # Errors
    /// `ENOMEM`, and `EINVAL` for more than 2 GiB.
    pub async fn acquire(&self, rq: &Request, count: usize, bytes: usize) -> Result<PoolGuard<'_, T>, Errno> {
        let class = class_of(bytes)?;
        let need = count.saturating_mul(capacity_of(class));
        self.wait_for(rq, need).await?;
        self.guard(count, class, need, self.0.pop(class, count))
    }

    /// Wraps `buffers` in a guard, or allocates new ones for `None`. The guard releases the `need` admitted
    /// bytes, also if the allocation fails.
    fn guard(
        &self,
        count: usize,
        class: usize,
        need: usize,
        buffers: Option<T>,
    ) -> Result<PoolGuard<'_, T>, Errno> {
        let is_new = buffers.is_none();
        let mut guard = PoolGuard { pool: self, class, need, buffers: buffers.unwrap_or_default() };
        if is_new {
            guard.buffers = T::new(count, capacity_of(class))?;
        }
        Ok(guard)
    }

    /// Waits until the limit allows `bytes` more bytes, and counts them as in use.
    async fn wait_for(&self, rq: &Request, bytes: usize) -> Result<(), Errno> {
        let admitted = rq.submit(|token| {
            let mut state = self.0.state.lock();
            let signal = token.signal();
            if state.admit(bytes) {
                drop(state);
                drop(signal);
            } else {
                state.waiting.push_back(Waiter::new(bytes, signal));
            }
            Ok(())
        });
        admitted.await.map(drop)
    }
}

impl<T: Pooled> Drop for Pool<T> {
    fn drop(&mut self) {
        self.0.state.lock().closed = true;
        self.0.closing.notify_all();
    }
}

impl<T: Pooled> Shared<T> {
    /// Sets the pool's limit, and admits a request for `need` bytes. Returns `None` if the request has to
    /// wait, and `Some(None)` if it is admitted but the class has no free buffers.
    fn try_admit(&self, class: usize, count: usize, need: usize, limit: usize) -> Option<Option<T>> {
        let mut state = self.state.lock();
        state.limit = limit;
        if !state.admit(need) {
            return None;
        }
        Some(Self::pop_from(state, class, count))
    }

    /// Pops free buffers of a class. If there are none, evicts other free buffers to make room for new ones.
    fn pop(&self, class: usize, count: usize) -> Option<T> {
        Self::pop_from(self.state.lock(), class, count)
    }

    /// Like [`Shared::pop`], for a caller that holds the mutex.
    fn pop_from(mut state: MutexGuard<'_, State<T>>, class: usize, count: usize) -> Option<T> {
        let buffers = state.pop_for(class, count);
        let evicted = if buffers.is_none() { state.evict() } else { Vec::new() };
        // Unmapping is slow, so release the mutex first.
        drop(state);
        drop(evicted);
        buffers
    }

    /// Returns a request's buffers to the pool, and wakes the waiting requests that fit now.
    fn release(self: &Arc<Self>, class: usize, need: usize, buffers: T) {
        let mut state = self.state.lock();
        state.in_use = state.in_use.saturating_sub(need);
        state.push(class, buffers);
        let needs_thread = !state.has_reclaim_thread && state.free_bytes > 0;
        state.has_reclaim_thread |= needs_thread;
        let admitted = if state.waiting.is_empty() { Vec::new() } else { state.admit_waiting() };
        drop(state);
        drop(admitted);
        if needs_thread {
            let shared = Arc::clone(self);
            // Without the thread the memory stays allocated until the pool is dropped, or a later release
            // starts the thread.
            if spawn_thread("qbr-pool", move || shared.reclaim()).is_err() {
                self.state.lock().has_reclaim_thread = false;
            }
        }
    }

    /// The main loop of the reclaim thread. Ends when the pool has no memory left, or is dropped.
    fn reclaim(&self) {
        let mut state = self.state.lock();
        while !state.closed && (state.free_bytes > 0 || state.in_use > 0) {
            let (guard, timeout) = self.closing.wait_timeout(state, RECLAIM_INTERVAL);
            state = guard;
            if timeout.timed_out() {
                let idle = state.take_idle();
                // Unmapping is slow, so release the mutex first.
                drop(state);
                drop(idle);
                state = self.state.lock();
            }
        }
        state.has_reclaim_thread = false;
    }
}

/// Buffers from a pool. The drop returns them to the pool.
#[derive(Debug)]
pub struct PoolGuard<'a, T: Pooled> {
    pool: &'a Pool<T>,
    class: usize,
    need: usize,
    buffers: T,
}

impl<T: Pooled> Deref for PoolGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.buffers
    }
}

impl<T: Pooled> DerefMut for PoolGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.buffers
    }
}

impl<T: Pooled> Drop for PoolGuard<'_, T> {
    fn drop(&mut self) {
        self.pool.0.release(self.class, self.need, std::mem::take(&mut self.buffers));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::block_on;
    use crate::host::graph::ChildOperations;
    use std::sync::mpsc;
    use std::thread;

    const MIB: usize = 1 << 20;

    async fn acquire<'a>(
        pool: &'a Pool<ChildOperations>,
        rq: &Request,
        count: usize,
        bytes: usize,
    ) -> PoolGuard<'a, ChildOperations> {
        match pool.try_acquire(count, bytes).unwrap() {
            Some(guard) => guard,
            None => pool.acquire(rq, count, bytes).await.unwrap(),
        }
    }

    fn free_bytes(pool: &Pool<ChildOperations>) -> usize {
        pool.0.state.lock().free_bytes
    }

    #[test]
    fn acquire_again_gets_the_same_memory() {
        let pool = Pool::<ChildOperations>::new();
        let address = |pool: &Pool<ChildOperations>| {
            block_on(async |rq| acquire(pool, rq, 3, 5000).await.bytes(0, 0, 1).unwrap().as_ptr().addr())
                .unwrap()
        };
        assert_eq!(address(&pool), address(&pool));
        assert_eq!(free_bytes(&pool), 3 * 8192);
    }

    #[test]
    fn acquire_for_another_number_of_children_than_before_gets_as_many_lanes() {
        let pool = Pool::<ChildOperations>::new();
        let count = |want| block_on(async |rq| acquire(&pool, rq, want, 4096).await.count()).unwrap();
        assert_eq!((count(2), count(3), count(2)), (2, 3, 2));
    }

    #[test]
    fn acquire_beyond_the_limit_waits_for_its_turn() {
        let pool = Pool::<ChildOperations>::new();
        let (send, receive) = mpsc::channel();
        thread::scope(|scope| {
            block_on(async |rq| {
                let first = acquire(&pool, rq, 1, LIMIT_PER_BUFFER).await;
                let waiter = scope.spawn(|| {
                    block_on(async |rq| {
                        let _second = acquire(&pool, rq, 1, 4096).await;
                        send.send(()).unwrap();
                    })
                });
                while pool.0.state.lock().waiting.is_empty() {
                    thread::yield_now();
                }
                assert!(receive.try_recv().is_err());
                drop(first);
                waiter.join().unwrap().unwrap();
            })
            .unwrap();
        });
        assert_eq!(receive.try_recv(), Ok(()));
        assert_eq!(pool.0.state.lock().in_use, 0);
    }

    #[test]
    fn acquire_of_more_than_the_limit_is_granted_alone() {
        let pool = Pool::<ChildOperations>::new();
        let footprint =
            block_on(async |rq| acquire(&pool, rq, 2, LIMIT_PER_BUFFER * 2).await.footprint()).unwrap();
        assert_eq!(footprint, LIMIT_PER_BUFFER * 4);
    }

    #[test]
    fn acquire_without_memory_never_waits() {
        let pool = Pool::<ChildOperations>::new();
        block_on(async |rq| {
            let _all = acquire(&pool, rq, 1, LIMIT_PER_BUFFER).await;
            assert_eq!(pool.acquire_empty(1).unwrap().footprint(), 0);
        })
        .unwrap();
    }

    #[test]
    fn acquire_of_another_size_gives_up_what_is_kept_beyond_the_limit() {
        let pool = Pool::<ChildOperations>::new();
        block_on(async |rq| {
            drop(acquire(&pool, rq, 1, LIMIT_PER_BUFFER).await);
            assert_eq!(free_bytes(&pool), LIMIT_PER_BUFFER);
            let _other = acquire(&pool, rq, 1, MIB).await;
            assert_eq!(free_bytes(&pool), 0);
        })
        .unwrap();
    }

    #[test]
    fn take_idle_takes_what_nobody_has_used_since_the_last_time() {
        let pool = Pool::<ChildOperations>::new();
        block_on(async |rq| {
            let both = (acquire(&pool, rq, 1, MIB).await, acquire(&pool, rq, 1, MIB).await);
            drop(both);
            assert_eq!(pool.0.state.lock().take_idle().len(), 0);
            drop(acquire(&pool, rq, 1, MIB).await);
            // One of the two was used; the other one was not.
            assert_eq!(pool.0.state.lock().take_idle().len(), 1);
            assert_eq!(free_bytes(&pool), MIB);
            assert_eq!(pool.0.state.lock().take_idle().len(), 1);
            assert_eq!(free_bytes(&pool), 0);
        })
        .unwrap();
    }

    #[test]
    fn drop_of_the_pool_ends_its_thread() {
        let pool = Pool::<ChildOperations>::new();
        block_on(async |rq| drop(acquire(&pool, rq, 1, MIB).await)).unwrap();
        let shared = Arc::downgrade(&pool.0);
        drop(pool);
        while shared.strong_count() > 0 {
            thread::yield_now();
        }
    }
}
