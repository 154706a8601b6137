// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Work before a signal ends a process that does not handle the signal: QEMU during its start, `qemu-img` and `qemu-io`.

use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::ptr;
use std::sync::atomic::{AtomicI32, AtomicPtr, AtomicU32, Ordering};

use super::{thread, unwind};

/// The signals with which QEMU shuts down.
const SIGNALS: [c_int; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGHUP];

/// The id of the process that has the thread. A forked child has none.
static PROCESS: AtomicU32 = AtomicU32::new(0);
/// Wakes the thread. Set before a handler is installed, and never freed.
static ARRIVED: AtomicPtr<libc::sem_t> = AtomicPtr::new(ptr::null_mut());
static SIGNAL: AtomicI32 = AtomicI32::new(0);

/// Has a thread run `work` before one of [`SIGNALS`] ends the process, which continues meanwhile. The same signal ends it at once the second
/// time. A handler of the program is left alone, and replaces this one. Only the first call counts, and none without a thread. Main loop: QEMU
/// installs its handlers there.
pub fn before_termination(work: fn()) {
    if PROCESS.load(Ordering::Acquire) != 0 || !SIGNALS.into_iter().any(is_default) {
        return;
    }
    let arrived = Box::leak(Box::new(MaybeUninit::<libc::sem_t>::uninit())).as_mut_ptr();
    // SAFETY: the memory is that of a semaphore, and lives as long as the process. The call can't fail with these values.
    unsafe { libc::sem_init(arrived, 0, 0) };
    ARRIVED.store(arrived, Ordering::Release);
    if thread::spawn("qbr-signal", move || wait_and_end(work)).is_err() {
        return;
    }
    PROCESS.store(std::process::id(), Ordering::Release);
    let mut action = default_action();
    action.sa_sigaction = handle as extern "C" fn(c_int) as libc::sighandler_t;
    action.sa_flags = libc::SA_RESTART | libc::SA_RESETHAND;
    for signal in SIGNALS.into_iter().filter(|signal| is_default(*signal)) {
        // SAFETY: the action is valid, and its handler only makes calls that a handler may make.
        unsafe { libc::sigaction(signal, &raw const action, ptr::null_mut()) };
    }
}

fn default_action() -> libc::sigaction {
    // SAFETY: all zeroes are `SIG_DFL`, an empty mask, and no flags.
    unsafe { MaybeUninit::zeroed().assume_init() }
}

fn is_default(signal: c_int) -> bool {
    let mut action = default_action();
    // SAFETY: the place is a local variable, and without a new action nothing changes.
    let ret = unsafe { libc::sigaction(signal, ptr::null(), &raw mut action) };
    ret == 0 && action.sa_sigaction == libc::SIG_DFL
}

extern "C" fn handle(signal: c_int) {
    if PROCESS.load(Ordering::Acquire) != std::process::id() {
        // SAFETY: the call has no precondition. `SA_RESETHAND` has restored the default action.
        unsafe { libc::raise(signal) };
        return;
    }
    SIGNAL.store(signal, Ordering::Release);
    // SAFETY: `before_termination` has initialised the semaphore.
    unsafe { libc::sem_post(ARRIVED.load(Ordering::Acquire)) };
}

/// The life of the thread.
fn wait_and_end(work: fn()) {
    // SAFETY: `before_termination` has initialised the semaphore.
    while unsafe { libc::sem_wait(ARRIVED.load(Ordering::Acquire)) } != 0 {}
    // A panic has printed its message.
    drop(unwind::catch(work));
    let (signal, action) = (SIGNAL.load(Ordering::Acquire), default_action());
    // QEMU may have installed its handler meanwhile, but the work can't be undone.
    // SAFETY: the action is valid.
    unsafe { libc::sigaction(signal, &raw const action, ptr::null_mut()) };
    // SAFETY: the mask is valid, and empty.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const action.sa_mask, ptr::null_mut()) };
    // SAFETY: the call has no precondition.
    unsafe { libc::raise(signal) };
    // The first process of a container ignores the signal.
    // SAFETY: the call has no precondition.
    unsafe { libc::_exit(signal.saturating_add(128)) }
}
