// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The one limit on the memory of all blocks that a process has read ahead.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::host::qemu;

/// In bytes.
const LIMIT: u64 = 64 << 20;

/// How many bytes are reserved.
#[derive(Debug, Clone, Copy)]
pub(super) struct Memory(pub(super) &'static AtomicU64);

/// A part of the limit, until this is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    memory: Memory,
    bytes: u64,
}

impl Memory {
    /// The memory that the nodes of all drivers share.
    pub(super) fn of_process() -> Self {
        Self(qemu::read_ahead_bytes())
    }

    /// `None` at the limit.
    pub(super) fn reserve(self, bytes: u64) -> Option<Reservation> {
        let add = |used: u64| used.checked_add(bytes).filter(|used| *used <= LIMIT);
        self.0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()
            .map(|_| Reservation { memory: self, bytes })
    }
}

impl Reservation {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
