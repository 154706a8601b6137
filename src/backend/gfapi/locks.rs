// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Byte locks on a descriptor. They end with the descriptor, or with its connection to a brick.
//!
//! A file's locks are on the descriptor that it writes with. With a second open, the replicate translator
//! would lock the bricks anew for each update of a file's size.

use std::ffi::{c_int, c_short};
use std::ptr::NonNull;

use super::error::Error;
use super::owner::Owner;
use super::volume::Volume;
use crate::sys::gfapi::{glfs_fd, glfs_posix_lock};

/// The kinds of `fcntl(2)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lock {
    /// No lock.
    None,
    /// Conflicts with write locks.
    Read,
    /// Conflicts with all other locks.
    Write,
}

/// The number that the bricks report for a lock. On a mount it is the ID of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder(pub i32);

/// `client-hooks.c` sends no unlock of this holder to the bricks.
const ONLY_FOR_CLIENT: Holder = Holder(-1);
/// The length by which it reports [`Found::is_on_minority`].
const ON_MINORITY: i64 = -1;

/// Another owner's lock.
#[derive(Debug, Clone, Copy)]
pub struct Found {
    /// Who has it.
    pub holder: Holder,
    /// Whether it conflicts with read locks.
    pub is_write: bool,
    /// Whether at most half of the set's bricks show such a lock. Only our hooks can tell.
    pub is_on_minority: bool,
}

fn description(start: i64, bytes: i64, lock: Lock, holder: Holder) -> libc::flock {
    let kind = match lock {
        Lock::None => libc::F_UNLCK,
        Lock::Read => libc::F_RDLCK,
        Lock::Write => libc::F_WRLCK,
    };
    let l_type = c_short::try_from(kind).unwrap_or_default();
    libc::flock { l_type, l_whence: 0, l_start: start, l_len: bytes, l_pid: holder.0 }
}

/// Returns the description as the library leaves it.
///
/// # Safety
/// `fd` is a valid descriptor of `volume`.
unsafe fn call(
    volume: &Volume,
    fd: NonNull<glfs_fd>,
    command: c_int,
    mut lock: libc::flock,
) -> Result<libc::flock, Error> {
    // SAFETY: the caller's promise; `lock` is a writable struct flock.
    volume.call("glfs_posix_lock", || unsafe { glfs_posix_lock(fd.as_ptr(), command, &raw mut lock) })?;
    Ok(lock)
}

/// # Safety
/// `fd` is a valid descriptor of `volume`.
pub(super) unsafe fn set(
    volume: &Volume,
    fd: NonNull<glfs_fd>,
    byte: i64,
    lock: Lock,
    holder: Holder,
) -> Result<(), Error> {
    // SAFETY: the caller's promise.
    unsafe { call(volume, fd, libc::F_SETLK, description(byte, 1, lock, holder)) }.map(drop)
}

/// # Safety
/// `fd` is a valid descriptor of `volume`.
pub(super) unsafe fn get(
    volume: &Volume,
    fd: NonNull<glfs_fd>,
    byte: i64,
    asker: Holder,
) -> Result<Option<Found>, Error> {
    // SAFETY: the caller's promise.
    let found = unsafe { call(volume, fd, libc::F_GETLK, description(byte, 1, Lock::Write, asker)) }?;
    let kind = c_int::from(found.l_type);
    Ok((kind != libc::F_UNLCK).then_some(Found {
        holder: Holder(found.l_pid),
        is_write: kind == libc::F_WRLCK,
        is_on_minority: found.l_len == ON_MINORITY,
    }))
}

/// Unlocks the file in the name of an owner that has no locks. The bricks then keep the locks of `owner`, but
/// the client lists a descriptor's locks without their owners, and forgets them.
///
/// With locks in that list, the client leaves out a brick that has returned with an empty disk, also after
/// the heal. And a change of the volume breaks the descriptor if its locks can't be moved to the new graph.
///
/// # Safety
/// `fd` is a valid descriptor of `volume`, and has no close and no other call for locks in flight.
pub(super) unsafe fn hide(volume: &Volume, fd: NonNull<glfs_fd>, owner: Owner) -> Result<(), Error> {
    // SAFETY: the caller's promise.
    unsafe { Owner::new().assign(fd) };
    // SAFETY: as above.
    let unlocked = unsafe { call(volume, fd, libc::F_SETLK, description(0, 0, Lock::None, ONLY_FOR_CLIENT)) };
    // SAFETY: as above.
    unsafe { owner.assign(fd) };
    unlocked.map(drop)
}
