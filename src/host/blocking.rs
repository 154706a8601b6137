// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A thread pool for blocking library calls, which must not stop the event loop and with it the monitor.
//!
//! All nodes share the pool. Threads start on demand, and exit when they are idle.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::request::Request;
use super::{thread, unwind};
use crate::errno::Errno;

/// Further calls wait in the queue. The limit is independent of the number of CPUs, as the calls block on the network.
const MAX_THREADS: usize = 16;
/// How long an idle thread waits for a job before it exits.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// A queued blocking call.
type Job = Box<dyn FnOnce() + Send>;

/// The job queue and the thread counts.
#[derive(Default)]
struct Pool {
    jobs: VecDeque<Job>,
    idle: usize,
    threads: usize,
    /// The number of queued or running jobs of [`spawn_waiting`]. Each raises the thread limit by one.
    long_waits: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool { jobs: VecDeque::new(), idle: 0, threads: 0, long_waits: 0 });
static WORK: Condvar = Condvar::new();

/// Starts `call` on a pool thread at once, and returns a future of its value.
///
/// # Errors
/// `EIO` if `call` panicked. The error of the thread's creation, if the pool has no other thread.
pub fn spawn_blocking<T, F>(
    request: &Request,
    call: F,
) -> impl Future<Output = Result<T, Errno>> + use<'_, T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let value = Arc::new(Mutex::new(None));
    let result = Arc::clone(&value);
    let done = request.submit(move |token| {
        // The signal also completes the operation if the job is dropped without having run.
        let signal = token.signal();
        enqueue(Box::new(move || {
            if let Ok(value) = unwind::catch(call) {
                *result.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
            }
            drop(signal);
        }))
    });
    async move {
        done.await?;
        let value = value.lock().unwrap_or_else(PoisonError::into_inner).take();
        value.ok_or(Errno::EIO)
    }
}

/// Like [`spawn_blocking`], for a call that may wait for an event for a long time. Such a call doesn't count against the thread
/// limit, so it delays no other call. The caller has to limit the number of these calls.
///
/// # Errors
/// As for [`spawn_blocking`].
pub async fn spawn_waiting<T, F>(request: &Request, call: F) -> Result<T, Errno>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let wait = LongWaitGuard::new();
    spawn_blocking(request, move || {
        let _wait = wait;
        call()
    })
    .await
}

/// Counts a call of [`spawn_waiting`], from before it is queued until it has returned.
struct LongWaitGuard;

impl LongWaitGuard {
    fn new() -> Self {
        let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
        pool.long_waits = pool.long_waits.saturating_add(1);
        Self
    }
}

impl Drop for LongWaitGuard {
    fn drop(&mut self) {
        let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
        pool.long_waits = pool.long_waits.saturating_sub(1);
    }
}

/// Queues a job, and starts a thread if none is idle.
fn enqueue(job: Job) -> Result<(), Errno> {
    let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
    if pool.idle <= pool.jobs.len() && pool.threads < MAX_THREADS.saturating_add(pool.long_waits) {
        match thread::spawn("qbr-blocking", work) {
            Ok(()) => pool.threads = pool.threads.saturating_add(1),
            // An existing thread will run the job.
            Err(_) if pool.threads > 0 => {}
            Err(errno) => return Err(errno),
        }
    }
    pool.jobs.push_back(job);
    drop(pool);
    WORK.notify_one();
    Ok(())
}

/// The main loop of a pool thread.
fn work() {
    let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if let Some(job) = pool.jobs.pop_front() {
            drop(pool);
            job();
            pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
            continue;
        }
        pool.idle = pool.idle.saturating_add(1);
        let (guard, timeout) = WORK.wait_timeout(pool, KEEP_ALIVE).unwrap_or_else(PoisonError::into_inner);
        pool = guard;
        pool.idle = pool.idle.saturating_sub(1);
        if timeout.timed_out() && pool.jobs.is_empty() {
            pool.threads = pool.threads.saturating_sub(1);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::block_on;

    #[test]
    fn spawn_blocking_returns_the_value() {
        assert_eq!(block_on(async |rq| spawn_blocking(rq, || 42).await), Ok(Ok(42)));
    }

    #[test]
    fn calls_of_one_request_are_under_way_together() {
        let both = Arc::new(std::sync::Barrier::new(2));
        let meet = || {
            let both = Arc::clone(&both);
            move || both.wait().is_leader()
        };
        let met = block_on(async |rq| {
            let (one, other) = (spawn_blocking(rq, meet()), spawn_blocking(rq, meet()));
            (one.await, other.await)
        });
        assert!(matches!(met, Ok((Ok(true), Ok(false)) | (Ok(false), Ok(true)))));
    }

    #[test]
    fn spawn_blocking_of_a_panic_is_eio() {
        let result = block_on(async |rq| spawn_blocking(rq, || panic!("on purpose")).await);
        assert_eq!(result, Ok(Err::<(), _>(Errno::EIO)));
    }

    #[test]
    fn calls_do_not_wait_for_those_that_wait() {
        let released = Arc::new((Mutex::new(false), Condvar::new()));
        let is_released = || *released.0.lock().unwrap();
        let wait = |released: Arc<(Mutex<bool>, Condvar)>| {
            drop(released.1.wait_while(released.0.lock().unwrap(), |released| !*released).unwrap());
        };
        let waiting: Vec<_> = (0..MAX_THREADS * 2)
            .map(|_| {
                let released = Arc::clone(&released);
                std::thread::spawn(move || {
                    block_on(async |rq| spawn_waiting(rq, move || wait(released)).await)
                })
            })
            .collect();
        while POOL.lock().unwrap().long_waits < MAX_THREADS * 2 {
            std::thread::yield_now();
        }
        let called = block_on(async |rq| spawn_blocking(rq, || 42).await);
        assert_eq!((called, is_released()), (Ok(Ok(42)), false));
        *released.0.lock().unwrap() = true;
        released.1.notify_all();
        for waiter in waiting {
            assert_eq!(waiter.join().unwrap(), Ok(Ok(())));
        }
    }

    #[test]
    fn spawn_blocking_of_many_calls_runs_them_all() {
        let callers: Vec<_> = (0..64)
            .map(|n| std::thread::spawn(move || block_on(async |rq| spawn_blocking(rq, move || n).await)))
            .collect();
        for (n, caller) in callers.into_iter().enumerate() {
            assert_eq!(caller.join().unwrap(), Ok(Ok(n)));
        }
    }
}
