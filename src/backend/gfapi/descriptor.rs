// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Synchronous calls on any descriptor of an open file.

use std::mem::MaybeUninit;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Arc, OnceLock};

use super::connection::Connection;
use super::error::Error;
use super::state::State;
use crate::host::run_parallel;
use crate::sys::gfapi::{glfs_close, glfs_fd, glfs_fstat};

/// Opens the file of `state` once more; `None` if its path leads to another file, or to none. Blocks.
pub(super) fn open_again(
    connection: &Connection,
    state: &Arc<State>,
    flags: i32,
) -> Option<NonNull<glfs_fd>> {
    let fd = connection.volume().and_then(|volume| volume.open(&state.path, flags)).ok()?;
    // SAFETY: `fd` was just opened.
    if unsafe { fstat(connection, fd) }.is_ok_and(|stat| stat.st_ino == state.number.load(Ordering::Relaxed))
    {
        return Some(fd);
    }
    // SAFETY: `fd` is not used again. An error is recorded in the state.
    drop(unsafe { close(connection, state, [fd].into_iter()) });
    None
}

/// The attributes of a file. Blocks.
///
/// # Safety
/// `fd` is a valid descriptor of `connection`.
pub(super) unsafe fn fstat(connection: &Connection, fd: NonNull<glfs_fd>) -> Result<libc::stat, Error> {
    let mut stat = MaybeUninit::<libc::stat>::zeroed();
    // SAFETY: the caller's promise; `stat` is a writable struct stat.
    connection.volume()?.call("glfs_fstat", || unsafe { glfs_fstat(fd.as_ptr(), stat.as_mut_ptr()) })?;
    // SAFETY: zeroed is a valid struct stat, and the call filled it.
    Ok(unsafe { stat.assume_init() })
}

/// Closes all descriptors, even if one close fails. Returns the first error. Blocks.
///
/// Each close can take a round trip, so they are concurrent.
///
/// # Safety
/// The descriptors are valid, and are not used again.
pub(super) unsafe fn close(
    connection: &Connection,
    state: &Arc<State>,
    descriptors: impl Iterator<Item = NonNull<glfs_fd>>,
) -> Result<(), Error> {
    // A close is a sync call (see `state.rs`): its error may report lost writes.
    let id = ptr::from_ref(&connection).addr();
    State::begin_sync(state, id, false);
    // SAFETY: the caller's promise.
    let result = unsafe { close_unrecorded(connection, descriptors) };
    State::end_sync(id, result.as_ref().err().map(|error| error.errno));
    result
}

/// As [`close`], for descriptors whose errors say nothing about the file's writes.
///
/// # Safety
/// As for [`close`].
pub(super) unsafe fn close_unrecorded(
    connection: &Connection,
    descriptors: impl Iterator<Item = NonNull<glfs_fd>>,
) -> Result<(), Error> {
    let volume = connection.volume()?;
    let open: Vec<_> = descriptors.map(|fd| AtomicPtr::new(fd.as_ptr())).collect();
    let failure = OnceLock::new();
    run_parallel("qbr-gluster-close", open.len(), || {
        let taken = open.iter().filter_map(|fd| NonNull::new(fd.swap(ptr::null_mut(), Ordering::Relaxed)));
        for fd in taken {
            // SAFETY: the caller's promise, and only this thread has taken the descriptor.
            if let Err(error) = volume.call("glfs_close", || unsafe { glfs_close(fd.as_ptr()) }) {
                failure.get_or_init(|| error);
            }
        }
    });
    failure.into_inner().map_or(Ok(()), Err)
}
