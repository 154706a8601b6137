// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A thread pool for blocking library calls, which must not stop the event loop and with it the monitor.
//!
//! All nodes share the pool. Each call gets a thread at once, so a server that hangs delays no call to
//! another server. Callers limit their calls. Threads start on demand, and exit when they are idle.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::mutex::{Condvar, Mutex};
use super::request::Request;
use super::{thread, unwind};
use crate::errno::Errno;

/// The most calls of [`try_blocking`] in the process, including those that have passed their deadline.
const MAX_OPTIONAL: usize = 32;
/// How long an idle thread waits for a job before it exits.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// A queued blocking call.
type Job = Box<dyn FnOnce() + Send>;

/// The idle threads, and the jobs that some of them are about to take.
struct Pool {
    jobs: VecDeque<Job>,
    idle: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool { jobs: VecDeque::new(), idle: 0 });
static WORK: Condvar = Condvar::new();

/// Starts `call` on a pool thread at once, and returns a future of its value.
///
/// If the system has no thread to spare, the caller runs `call` and blocks its event loop, as QEMU's C
/// drivers do. So `call` may wait for an event loop only through [`block_on`](super::block_on).
///
/// # Errors
/// `EIO` if `call` panicked; `ENOMEM`.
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
        let started = start(Box::new(move || {
            if let Ok(value) = unwind::catch(call) {
                *result.lock() = Some(value);
            }
            drop(signal);
        }));
        started.unwrap_or_else(|job| job());
        Ok(())
    });
    async move {
        done.await?;
        let value = value.lock().take();
        value.ok_or(Errno::EIO)
    }
}

/// As [`spawn_blocking`], for a call that may never return, and that the request can do without. The caller
/// never runs `call`. After `timeout` the request continues, and the value is dropped whenever `call`
/// returns.
///
/// # Errors
/// `ETIMEDOUT`; `EAGAIN` without a thread, or with [`MAX_OPTIONAL`] calls in progress; `EIO` if `call`
/// panicked; those of [`Request::sleep_with_alarm`].
pub fn try_blocking<T, F>(
    request: &Request,
    timeout: Duration,
    call: F,
) -> impl Future<Output = Result<T, Errno>> + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    static IN_PROGRESS: AtomicUsize = AtomicUsize::new(0);
    let (send, value) = mpsc::sync_channel(1);
    let (woken, alarm) = request.sleep_with_alarm(timeout);
    let job = move || {
        let result = unwind::catch(call).map_err(|_| Errno::EIO);
        IN_PROGRESS.fetch_sub(1, Ordering::Relaxed);
        drop(send.send(result));
        drop(alarm);
    };
    let is_started =
        IN_PROGRESS.fetch_add(1, Ordering::Relaxed) < MAX_OPTIONAL && start(Box::new(job)).is_ok();
    if !is_started {
        IN_PROGRESS.fetch_sub(1, Ordering::Relaxed);
    }
    async move {
        woken.await?;
        let missing = if is_started { Errno::ETIMEDOUT } else { Errno::EAGAIN };
        value.try_recv().unwrap_or(Err(missing))
    }
}

/// Gives a job to an idle thread, or to a new one. The error is the job, if there is no thread for it.
fn start(job: Job) -> Result<(), Job> {
    let mut pool = POOL.lock();
    if pool.idle <= pool.jobs.len() && thread::spawn("qbr-blocking", work).is_err() {
        return Err(job);
    }
    pool.jobs.push_back(job);
    drop(pool);
    WORK.notify_one();
    Ok(())
}

/// The main loop of a pool thread.
fn work() {
    let mut pool = POOL.lock();
    loop {
        if let Some(job) = pool.jobs.pop_front() {
            drop(pool);
            job();
            pool = POOL.lock();
            continue;
        }
        pool.idle = pool.idle.saturating_add(1);
        let (guard, timeout) = WORK.wait_timeout(pool, KEEP_ALIVE);
        pool = guard;
        pool.idle = pool.idle.saturating_sub(1);
        if timeout.timed_out() && pool.jobs.is_empty() {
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
    fn optional_calls_that_hang_time_out_and_take_a_limited_number_of_threads() {
        let _ticker = crate::host::Ticker::start(|_| KEEP_ALIVE).unwrap();
        let disk = Arc::new(std::sync::RwLock::new(()));
        let read = |timeout| {
            let disk = Arc::clone(&disk);
            block_on(async |rq| try_blocking(rq, timeout, move || drop(disk.read())).await).unwrap()
        };
        let hang = disk.write().unwrap();
        for _ in 0..MAX_OPTIONAL {
            assert_eq!(read(Duration::ZERO), Err(Errno::ETIMEDOUT));
        }
        assert_eq!(read(Duration::from_secs(600)), Err(Errno::EAGAIN));
        assert_eq!(block_on(async |rq| spawn_blocking(rq, || 42).await), Ok(Ok(42)));
        drop(hang);
        while read(Duration::from_secs(60)) != Ok(()) {
            std::thread::yield_now();
        }
    }

    #[test]
    fn many_calls_that_wait_for_one_another_all_get_a_thread() {
        let all = Arc::new(std::sync::Barrier::new(64));
        let callers: Vec<_> = (0..64)
            .map(|n| {
                let all = Arc::clone(&all);
                let call = move || (all.wait(), n).1;
                std::thread::spawn(move || block_on(async |rq| spawn_blocking(rq, call).await))
            })
            .collect();
        for (n, caller) in callers.into_iter().enumerate() {
            assert_eq!(caller.join().unwrap(), Ok(Ok(n)));
        }
    }
}
