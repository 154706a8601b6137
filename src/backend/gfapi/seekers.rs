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

/// The duplicates of a file's descriptor. A file that is never searched has none, as each close can take a
/// round trip. Any thread.
///
/// # Invariants
/// All descriptors are valid until [`Seekers::into_descriptors`].
#[derive(Debug, Default)]
pub(super) struct Seekers {
    idle: Mutex<Vec<NonNull<glfs_fd>>>,
}

impl Seekers {
    /// Runs `search` with a valid duplicate of `fd` whose position nobody else moves meanwhile.
    ///
    /// # Safety
    /// `fd` is a valid descriptor of `volume`.
    pub(super) unsafe fn with<T>(
        &self,
        volume: &Volume,
        fd: NonNull<glfs_fd>,
        search: impl FnOnce(NonNull<glfs_fd>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let idle = self.idle.lock().pop();
        // SAFETY: the caller's promise.
        let duplicate = || volume.descriptor("glfs_dup", || unsafe { glfs_dup(fd.as_ptr()) });
        let fd = idle.map_or_else(duplicate, Ok)?;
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
