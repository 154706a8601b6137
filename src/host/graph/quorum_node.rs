// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The ways in which QEMU reaches a quorum node besides its `BlockDriver` callbacks.

use crate::host::qemu::Bs;
use crate::sys::host as raw;

/// A quorum node's registration with QEMU's replication core. Created and dropped in the main loop.
#[derive(Debug)]
pub struct QuorumNode(*mut raw::QbrQuorumNode);

// SAFETY: the pointer is only passed to services, on the threads that they allow.
unsafe impl Send for QuorumNode {}
// SAFETY: as above.
unsafe impl Sync for QuorumNode {}

impl QuorumNode {
    /// Registers a node that is being opened. Drop the result before the node's close ends.
    #[must_use]
    pub fn register(bs: Bs) -> Self {
        // SAFETY: valid by the constructor's contract of `Bs`.
        Self(unsafe { raw::qbr_host_quorum_register(bs.as_raw()) })
    }
}

impl Drop for QuorumNode {
    fn drop(&mut self) {
        // SAFETY: the service has returned the pointer, which is not used again.
        unsafe { raw::qbr_host_quorum_unregister(self.0) }
    }
}
