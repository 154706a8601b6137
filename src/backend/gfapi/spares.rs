// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Further descriptors of an open file, for concurrent zerofills. Each has its own position on the bricks.

use std::ptr::NonNull;

use crate::host::Mutex;
use crate::sys::gfapi::glfs_fd;

/// The most spare descriptors of one file: the queue depth of a backup job.
const MAX_SPARES: usize = 64;

/// An open descriptor.
#[derive(Debug, Clone, Copy)]
pub(super) struct Descriptor(pub(super) NonNull<glfs_fd>);

// SAFETY: as for `File`.
unsafe impl Send for Descriptor {}

#[derive(Debug, Default)]
struct Pool {
    idle: Vec<Descriptor>,
    /// Descriptors that may belong to another file, or have failed for lack of a connection.
    rejected: Vec<Descriptor>,
    /// How many descriptors are in use or being opened.
    busy: usize,
}

/// The spare descriptors of one file. They are opened on demand, and closed with the file.
#[derive(Debug, Default)]
pub(super) struct Spares(Mutex<Pool>);

impl Spares {
    /// Takes an idle descriptor, or a place for a new one. `None` if all places are taken.
    pub(super) fn take(&self) -> Option<Spare<'_>> {
        let mut pool = self.0.lock();
        (pool.busy.saturating_add(pool.rejected.len()) < MAX_SPARES).then(|| {
            pool.busy = pool.busy.saturating_add(1);
            Spare { spares: self, descriptor: pool.idle.pop() }
        })
    }

    /// Keeps a descriptor that must not be used.
    pub(super) fn reject(&self, descriptor: Descriptor) {
        self.0.lock().rejected.push(descriptor);
    }

    /// Removes the descriptors that are not in use, for the caller to close.
    pub(super) fn remove_all(&self) -> Vec<Descriptor> {
        let pool = std::mem::take(&mut *self.0.lock());
        [pool.idle, pool.rejected].concat()
    }
}

/// The exclusive use of a spare descriptor, until it is dropped.
#[derive(Debug)]
pub(super) struct Spare<'a> {
    spares: &'a Spares,
    /// `None` until the descriptor has been opened.
    pub(super) descriptor: Option<Descriptor>,
}

impl Drop for Spare<'_> {
    fn drop(&mut self) {
        let mut pool = self.spares.0.lock();
        pool.busy = pool.busy.saturating_sub(1);
        pool.idle.extend(self.descriptor);
    }
}
