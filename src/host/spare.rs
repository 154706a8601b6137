// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Tries whether the process can have more files and threads, for a library that aborts if it can't.
//!
//! Only a trial answers for all limits: those of the process, its user, its cgroup and the system.

use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, RwLock, mpsc};
use std::time::{Duration, Instant};

use super::thread;
use crate::errno::{Errno, ToErrno};

/// The longest wait for the end of the trial's threads. A debugger can delay it.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// What the process lacks, with the number that was needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    /// File descriptors.
    #[error("the process can't open {0} more files: {1}; raise its limit (ulimit -n; libvirt: max_files)")]
    Files(usize, Errno),
    /// Threads.
    #[error(
        "the process can't start {0} more threads: {1}; raise its limit (ulimit -u; libvirt: max_processes; \
         systemd: TasksMax)"
    )]
    Threads(usize, Errno),
}

impl ToErrno for Shortage {
    fn errno(&self) -> Errno {
        let (Self::Files(_, errno) | Self::Threads(_, errno)) = self;
        *errno
    }
}

/// Opens `count` files, and closes them again.
///
/// # Errors
/// [`Shortage::Files`].
pub fn check_files(count: usize) -> Result<(), Shortage> {
    let opened: Result<Vec<_>, _> = (0..count).map(|_| UnixDatagram::unbound()).collect();
    match opened.err().and_then(|error| error.raw_os_error()) {
        Some(code @ (libc::EMFILE | libc::ENFILE)) => Err(Shortage::Files(count, Errno::from_code(code))),
        // A security policy may forbid this kind of socket, which says nothing of the limit.
        _ => Ok(()),
    }
}

/// Starts `count` threads, and waits until they no longer count against a limit.
///
/// # Errors
/// [`Shortage::Threads`].
pub fn check_threads(count: usize) -> Result<(), Shortage> {
    let (gate, (send, ids)) = (Arc::new(RwLock::new(())), mpsc::channel());
    let closed = gate.write();
    let started = (0..count).try_for_each(|_| {
        let (gate, send) = (Arc::clone(&gate), send.clone());
        thread::spawn("qbr-trial", move || {
            drop(gate.read());
            // SAFETY: no precondition.
            send.send(unsafe { libc::gettid() }).unwrap_or_default();
        })
    });
    drop((closed, send));
    let begun = Instant::now();
    // `pthread_join` would return before the kernel has stopped counting the thread.
    for id in ids.iter().collect::<Vec<_>>() {
        while exists(id) && begun.elapsed() < END_TIMEOUT {
            std::thread::yield_now();
        }
    }
    started.map_err(|errno| Shortage::Threads(count, errno))
}

/// Whether this process has a thread with this id.
fn exists(id: libc::pid_t) -> bool {
    // SAFETY: the signal 0 is not sent.
    unsafe { libc::syscall(libc::SYS_tgkill, std::process::id(), id, 0) == 0 }
}
