// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Starts the drivers' own threads, with all signals blocked.

use std::mem::MaybeUninit;
use std::panic::resume_unwind;
use std::ptr;
use std::thread::Builder;

use crate::errno::Errno;

/// Starts a detached thread with all signals blocked, as QEMU handles the signals. An exit handler may call
/// this.
///
/// # Errors
/// The system's error if the thread can't be created (`EAGAIN`).
pub fn spawn(name: &str, main: impl FnOnce() + Send + 'static) -> Result<(), Errno> {
    let started = without_signals(|| named(name).spawn(main));
    started.map(drop).map_err(|error| Errno::from_code(error.raw_os_error().unwrap_or(libc::EAGAIN)))
}

/// Runs `work` on `count` threads in parallel, including the calling thread, and waits for all of them. Uses
/// fewer threads if the system can't create more.
pub fn run_parallel(name: &str, count: usize, work: impl Fn() + Sync) {
    std::thread::scope(|scope| {
        for _ in 1..count {
            if without_signals(|| named(name).spawn_scoped(scope, &work)).is_err() {
                break;
            }
        }
        work();
    });
}

/// Runs two calls in parallel, or one after the other if the system can't create a thread.
pub fn run_both<A, B: Send>(name: &str, first: impl FnOnce() -> A, second: impl Fn() -> B + Sync) -> (A, B) {
    std::thread::scope(|scope| {
        let thread = without_signals(|| named(name).spawn_scoped(scope, &second));
        let first = first();
        let joined = thread.map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
        (first, joined.unwrap_or_else(|_| second()))
    })
}

/// Runs `work` on a new thread, and waits for it. `None` if the thread can't be created, or has panicked. An
/// exit handler may call this.
pub(super) fn run_on_new<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> Option<T> {
    std::thread::scope(|scope| without_signals(|| named(name).spawn_scoped(scope, work)).ok()?.join().ok())
}

/// Linux keeps the first 15 bytes of `name`.
fn named(name: &str) -> Builder {
    Builder::new().name(name.to_owned())
}

/// Calls `start` with all signals blocked. A thread that `start` creates inherits the signal mask.
fn without_signals<T>(start: impl FnOnce() -> T) -> T {
    let mut all = MaybeUninit::<libc::sigset_t>::uninit();
    let mut old = MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: sigfillset() initialises the set.
    unsafe { libc::sigfillset(all.as_mut_ptr()) };
    // SAFETY: `all` was initialised above, and the call initialises `old`. A new thread inherits the mask.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), old.as_mut_ptr()) };
    let started = start();
    // SAFETY: the first pthread_sigmask() initialised `old`.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, old.as_ptr(), ptr::null_mut()) };
    started
}

/// Runs `work` on a new thread with idle priority, and waits for it. The caller's own priority stays
/// unchanged, as it could not be raised again. If no thread can be created, the caller runs `work` at its
/// normal priority.
///
/// Call this only on the drivers' own threads: the new thread inherits the signal mask.
pub fn run_at_idle_priority(name: &str, mut work: impl FnMut() + Send) {
    let started = std::thread::scope(|scope| {
        let idle = || {
            set_idle_priority();
            work();
        };
        named(name).spawn_scoped(scope, idle).is_ok()
    });
    if !started {
        work();
    }
}

/// Moves the calling thread to `SCHED_IDLE`. A failure is ignored.
fn set_idle_priority() {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: 0 means the calling thread, and `parameters` is a local variable. QEMU's sandbox allows no
    // other way to lower the priority.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const parameters) };
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};

    use super::*;

    #[test]
    fn thread_has_its_name_as_far_as_linux_keeps_it() {
        let (send, name) = mpsc::channel();
        let main = move || send.send(std::fs::read_to_string("/proc/thread-self/comm")).unwrap();
        spawn("longer-than-the-limit", main).unwrap();
        assert_eq!(name.recv().unwrap().unwrap(), "longer-than-the\n");
    }

    #[test]
    fn panic_on_a_new_thread_gives_no_result() {
        assert_eq!(run_on_new("test", || 7), Some(7));
        assert_eq!(run_on_new("test", || panic!("on purpose")), None::<()>);
    }

    #[test]
    fn run_parallel_has_that_many_threads_and_waits_for_them() {
        let all = Barrier::new(5);
        run_parallel("test", 5, || {
            all.wait();
        });
    }
}
