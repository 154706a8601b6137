// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Starts the drivers' own threads, with all signals blocked.

use std::ffi::{c_int, c_void, CString};
use std::mem::MaybeUninit;
use std::ptr;
use std::thread::Builder;

use super::unwind;
use crate::errno::Errno;

/// Bytes, as for a thread of the standard library.
const STACK_SIZE: usize = 2 << 20;

/// Starts a detached thread with all signals blocked, as QEMU handles the signals. An exit handler may call
/// this.
///
/// # Errors
/// The system's error if the thread can't be created (`EAGAIN`).
pub fn spawn(name: &str, main: impl FnOnce() + Send + 'static) -> Result<(), Errno> {
    // SAFETY: `main` borrows nothing.
    unsafe { start(name, libc::PTHREAD_CREATE_DETACHED, Box::new(main)) }.map(drop)
}

/// Runs `work` on `count` threads in parallel, including the calling thread, and waits for all of them. Uses
/// fewer threads if the system can't create more.
pub fn run_parallel(name: &str, count: usize, work: impl Fn() + Sync) {
    std::thread::scope(|scope| {
        for _ in 1..count {
            if without_signals(|| Builder::new().name(name.to_owned()).spawn_scoped(scope, &work)).is_err() {
                break;
            }
        }
        work();
    });
}

/// Runs `work` on a new thread, and waits for it. `None` if the thread can't be created, or has panicked. An
/// exit handler may call this.
pub(super) fn run_on_new<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> Option<T> {
    let mut result = None;
    // SAFETY: the thread is joined below, before its borrows end.
    let thread =
        unsafe { start(name, libc::PTHREAD_CREATE_JOINABLE, Box::new(|| result = Some(work()))) }.ok()?;
    // SAFETY: the thread is joinable, and nobody else joins it.
    unsafe { libc::pthread_join(thread, ptr::null_mut()) };
    result
}

/// Creates a thread without the standard library, whose `spawn` panics in Rust 1.85 once `exit` has destroyed
/// the caller's thread-local variables. Linux keeps the first 15 bytes of `name`.
///
/// # Safety
/// What `main` borrows must outlive the thread.
unsafe fn start(
    name: &str,
    detach_state: c_int,
    main: Box<dyn FnOnce() + Send + '_>,
) -> Result<libc::pthread_t, Errno> {
    type Start<'a> = (CString, Box<dyn FnOnce() + Send + 'a>);

    extern "C" fn run(argument: *mut c_void) -> *mut c_void {
        // SAFETY: `start` has handed the box over to this thread.
        let (name, main) = *unsafe { Box::from_raw(argument.cast::<Start<'_>>()) };
        // SAFETY: the call copies the string.
        unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) };
        // A panic has printed its message, and there is no caller to report it to.
        drop(unwind::catch(main));
        ptr::null_mut()
    }

    let argument = Box::into_raw(Box::<Start<'_>>::new((CString::new(name).unwrap_or_default(), main)));
    let (mut thread, mut attributes) = (0, MaybeUninit::uninit());
    let attributes = attributes.as_mut_ptr();
    // SAFETY: the call initialises the attributes.
    unsafe { libc::pthread_attr_init(attributes) };
    // SAFETY: they are initialised.
    unsafe { libc::pthread_attr_setstacksize(attributes, STACK_SIZE) };
    // SAFETY: as above.
    unsafe { libc::pthread_attr_setdetachstate(attributes, detach_state) };
    // SAFETY: as above. The caller vouches for what `main` borrows.
    let code = without_signals(|| unsafe {
        libc::pthread_create(&raw mut thread, attributes, run, argument.cast())
    });
    // SAFETY: this is the last use of the attributes.
    unsafe { libc::pthread_attr_destroy(attributes) };
    if code != 0 {
        // SAFETY: no thread has taken the box.
        drop(unsafe { Box::from_raw(argument) });
        return Err(Errno::from_code(code));
    }
    Ok(thread)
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
        Builder::new().name(name.to_owned()).spawn_scoped(scope, idle).is_ok()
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
    use std::sync::{mpsc, Barrier};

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
