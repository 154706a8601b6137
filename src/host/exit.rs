// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Exit handlers, in which a driver waits for work that has outlived its nodes.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::{thread, unwind};

/// A handler has begun to run.
static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// What a driver does when the process exits.
pub trait ExitHandler {
    /// The handler's own registration.
    fn registration() -> &'static Registration;

    /// Runs on the thread that called `exit`, while all other threads still run. Its thread-local variables
    /// are destroyed by then.
    fn run();
}

/// The id of the process that has registered a handler; 0 for none. A forked child must not run the handler:
/// it has none of the threads.
#[derive(Debug, Default)]
pub struct Registration(AtomicU32);

impl Registration {
    /// Not registered yet.
    #[must_use]
    pub const fn new() -> Self {
        Self(AtomicU32::new(0))
    }
}

/// Registers a handler, once per process. Handlers run in reverse order, so one that needs a library is
/// registered when the library is up.
pub fn at_exit<H: ExitHandler>() {
    extern "C" fn call<H: ExitHandler>() {
        if H::registration().0.load(Ordering::Relaxed) == std::process::id() {
            IS_EXITING.store(true, Ordering::Relaxed);
            // A panic has printed its message, and there is no caller to report it to.
            drop(unwind::catch(H::run));
        }
    }
    let process = std::process::id();
    if H::registration().0.swap(process, Ordering::Relaxed) != process {
        // SAFETY: the handler can be called at any time, and lives as long as the process. `atexit` fails
        // only if memory is short.
        unsafe { libc::atexit(call::<H>) };
    }
}

/// Makes a library call that uses thread-local variables. `exit` destroys those of its thread first, so from
/// then on the call gets a new thread. `None` if there is no thread for it.
pub fn with_thread_locals<T: Send>(call: impl FnOnce() -> T + Send) -> Option<T> {
    if IS_EXITING.load(Ordering::Relaxed) { thread::run_on_new("qbr-exit", call) } else { Some(call()) }
}
