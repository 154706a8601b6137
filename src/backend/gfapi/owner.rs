// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The owner of a descriptor's byte locks.

use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::sys::gfapi::{glfs_fd, glfs_fd_set_lkowner};

/// Tells the locks of one client apart. A close removes all locks of its descriptor's owner from the file.
/// Without an owner, the library would take that of the thread's previous call. So each descriptor gets one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Owner(u64);

impl Owner {
    pub(super) fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// # Safety
    /// `fd` is valid, and has no close and no call for locks in flight.
    pub(super) unsafe fn assign(self, fd: NonNull<glfs_fd>) {
        let mut bytes = self.0.to_le_bytes();
        // SAFETY: the caller's promise; the library copies the eight bytes. It fails only for other lengths.
        unsafe { glfs_fd_set_lkowner(fd.as_ptr(), bytes.as_mut_ptr().cast(), 8) };
    }
}
