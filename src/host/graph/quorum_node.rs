// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The ways in which QEMU reaches a quorum node besides its `BlockDriver` callbacks.

use std::time::Duration;

use crate::host::qemu::Bs;
use crate::sys::host as raw;

/// A quorum node's registration with QEMU's replication core, and its timers. Created and dropped in the main loop.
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

    /// Has the main loop call `qbr_quorum_watch` once, after `delay` at the latest. Any thread.
    pub fn schedule_watch(&self, delay: Duration) {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_schedule_watch(self.0, milliseconds(delay)) }
    }

    /// Whether a drain of this node has begun and not ended. Any thread.
    #[must_use]
    pub fn is_quiesced(&self) -> bool {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_is_quiesced(self.0) }
    }

    /// Extends the protection that the calling request has beyond its end. Only in a request.
    pub fn hold(&self) -> NodeHold {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_hold(self.0) }
        NodeHold(self.0)
    }
}

/// Rounds up to whole milliseconds.
fn milliseconds(delay: Duration) -> u32 {
    u32::try_from(delay.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)
}

/// Counts as a request in flight: drains, changes of the block graph and the node's close wait until this is dropped. Drop it in
/// the main loop.
#[derive(Debug)]
#[must_use = "the drop ends the protection"]
pub struct NodeHold(*mut raw::QbrQuorumNode);

// SAFETY: the pointer is only passed to a service.
unsafe impl Send for NodeHold {}

impl Drop for NodeHold {
    fn drop(&mut self) {
        // SAFETY: the node is still registered, as its close waits for this call.
        unsafe { raw::qbr_host_quorum_release(self.0) }
    }
}

impl Drop for QuorumNode {
    fn drop(&mut self) {
        // SAFETY: the service has returned the pointer, which is not used again.
        unsafe { raw::qbr_host_quorum_unregister(self.0) }
    }
}
