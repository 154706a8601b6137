// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The descriptors with which a file is searched for data and holes.
//!
//! `glfs_lseek` returns the position of its descriptor, which every other call on that descriptor may move.
//! So each search in flight has a duplicate of its own. On the bricks, all duplicates are one descriptor.

use std::ptr::NonNull;

use super::error::Error;
use super::volume::Volume;
use crate::host::Mutex;
use crate::sys::gfapi::{glfs_dup, glfs_fd};

/// The duplicates of one descriptor. Any thread.
///
/// # Invariants
/// All descriptors are valid until [`Seekers::into_descriptors`].
#[derive(Debug)]
pub(super) struct Seekers {
    first: NonNull<glfs_fd>,
    idle: Mutex<Vec<NonNull<glfs_fd>>>,
}

impl Seekers {
    /// # Safety
    /// `fd` is a valid descriptor of `volume`.
    pub(super) unsafe fn new(volume: &Volume, fd: NonNull<glfs_fd>) -> Result<Self, Error> {
        // SAFETY: the caller's promise.
        let first = unsafe { duplicate(volume, fd) }?;
        // INVARIANT: the descriptor is new, and nobody else has it.
        Ok(Self { first, idle: Mutex::new(vec![first]) })
    }

    /// Runs `search` with a valid descriptor whose position nobody else moves meanwhile.
    pub(super) fn with<T>(
        &self,
        volume: &Volume,
        search: impl FnOnce(NonNull<glfs_fd>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let idle = self.idle.lock().pop();
        // SAFETY: `first` is valid (type invariant).
        let fd = idle.map_or_else(|| unsafe { duplicate(volume, self.first) }, Ok)?;
        let result = search(fd);
        // It stays open as long as the file: a close makes the client drop the writes that it can't send.
        self.idle.lock().push(fd);
        result
    }

    /// The descriptors, which the caller closes.
    pub(super) fn into_descriptors(self) -> Vec<NonNull<glfs_fd>> {
        std::mem::take(&mut *self.idle.lock())
    }
}

/// # Safety
/// `fd` is a valid descriptor of `volume`.
unsafe fn duplicate(volume: &Volume, fd: NonNull<glfs_fd>) -> Result<NonNull<glfs_fd>, Error> {
    // SAFETY: the caller's promise.
    volume.descriptor("glfs_dup", || unsafe { glfs_dup(fd.as_ptr()) })
}
