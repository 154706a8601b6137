// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! State that changes only while QEMU holds back a node's requests, such as its list of children.

use std::cell::UnsafeCell;

/// A value that QEMU's graph lock protects, so requests read it without another lock.
///
/// QEMU holds the graph lock for reading during every request and query of a node, on any thread. QEMU 7.2
/// has no such lock, and drains the node before a change.
#[derive(Debug, Default)]
pub struct GraphLocked<T>(UnsafeCell<T>);

// SAFETY: shared access only reads, and the caller of `update` guarantees that there is no reader meanwhile.
unsafe impl<T: Send + Sync> Sync for GraphLocked<T> {}

impl<T> GraphLocked<T> {
    /// Wraps a value.
    pub fn new(value: T) -> Self {
        Self(UnsafeCell::new(value))
    }

    /// The value.
    pub fn get(&self) -> &T {
        // SAFETY: the reference lives within one callback, and the caller of `update` guarantees that no
        // other callback is active.
        unsafe { &*self.0.get() }
    }

    /// Changes the value.
    ///
    /// # Safety
    /// No other callback of the node is running or suspended. That holds in open and close, while QEMU holds
    /// the graph lock for writing, and while the node is drained. No reference from [`GraphLocked::get`] is
    /// used during or after `change`.
    pub unsafe fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        // SAFETY: the caller promises that nobody else has a reference.
        change(unsafe { &mut *self.0.get() })
    }
}
