// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The ways in which QEMU reaches a quorum node besides its `BlockDriver` callbacks.

use std::ffi::c_void;
use std::ptr::{self, NonNull};
use std::time::Duration;

use crate::errno::Errno;
use crate::host::error::HostError;
use crate::host::qemu::Bs;
use crate::host::request::{Request, block_on};
use crate::host::text::c_text;
use crate::host::unwind::Panicked;
use crate::sys::host as raw;

/// A quorum node's registration with QEMU's replication core and object model, and its timers. Created and
/// dropped in the main loop.
#[derive(Debug)]
pub struct QuorumNode(*mut raw::QbrQuorumNode, Bs);

// SAFETY: the pointers are only passed to services, on the threads that they allow.
unsafe impl Send for QuorumNode {}
// SAFETY: as above.
unsafe impl Sync for QuorumNode {}

impl QuorumNode {
    /// Registers a node that is being opened. Drop the result before the node's close ends.
    #[must_use]
    pub fn register(bs: Bs) -> Self {
        // SAFETY: valid by the constructor's contract of `Bs`.
        Self(unsafe { raw::qbr_host_quorum_register(bs.as_raw()) }, bs)
    }

    /// The node.
    #[inline]
    #[must_use]
    pub fn bs(&self) -> Bs {
        self.1
    }

    /// Has the main loop call `qbr_quorum_watch` once, after `delay` at the latest. Any thread.
    pub fn schedule_watch(&self, delay: Duration) {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_schedule_watch(self.0, milliseconds(delay)) }
    }

    /// Has the main loop begin a round of the resync after `delay`, or later if the node is drained then. Any
    /// thread.
    pub fn schedule_resync(&self, delay: Duration) {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_schedule_resync(self.0, milliseconds(delay)) }
    }

    /// Has the main loop begin a periodic probe after `delay`, or later if the node is drained then. Any
    /// thread.
    pub fn schedule_probe(&self, delay: Duration) {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_schedule_probe(self.0, milliseconds(delay)) }
    }

    /// Starts a probe, also during a drain, and doesn't wait for it. Only in a request that holds no mutex.
    pub fn start_probe(&self) {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_start_probe(self.0) }
    }

    /// Starts a flush of the node, and doesn't wait for it. Only in a request that holds no mutex, as the
    /// flush runs until it has to wait.
    pub fn start_flush(&self) {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_start_flush(self.0) }
    }

    /// Makes migrations fail unless their target has this driver. Once, in the open.
    pub fn guard_migrations(&self) {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_guard_migrations(self.0) }
    }

    /// Adds the child with this `name`, which could not be opened, when its server answers. In the open.
    pub fn await_child(&self, name: &str) {
        let name = c_text(name);
        // SAFETY: the node is registered, and the string lives until the call returns.
        unsafe { raw::qbr_host_quorum_await_child(self.0, name.as_ptr()) }
    }

    /// Ends the wait for all such children. Main loop.
    pub fn forget_children(&self) {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_forget_children(self.0) }
    }

    /// Has the block layer ask for the node's permissions on its children again. Only in the open, and in
    /// `qbr_quorum_co_prepare_resync`.
    ///
    /// # Errors
    /// The block layer's, if a child can't grant them.
    pub fn refresh_permissions(&self) -> Result<(), HostError> {
        let mut error = ptr::null_mut();
        // SAFETY: the node is registered; `error` is a local variable.
        let ret = unsafe { raw::qbr_host_quorum_refresh_perms(self.0, &raw mut error) };
        // SAFETY: the service passes the ownership of any error to its caller.
        let error = unsafe { HostError::from_raw(error) };
        if ret < 0 { Err(error) } else { Ok(()) }
    }

    /// Runs `work` as a request of the node, and drains the node. Main loop, outside of coroutines; not in
    /// the open. A panic is resumed here.
    pub fn run<T>(&self, work: impl AsyncFnOnce(&Request) -> T) -> T {
        self.run_as_request(false, work)
    }

    /// Like [`QuorumNode::run`], in the node's open, and without the drain.
    pub fn run_in_open<T>(&self, work: impl AsyncFnOnce(&Request) -> T) -> T {
        self.run_as_request(true, work)
    }

    fn run_as_request<T>(&self, is_in_open: bool, work: impl AsyncFnOnce(&Request) -> T) -> T {
        unsafe extern "C" fn enter(opaque: *mut c_void) {
            // SAFETY: the address of `task` below, whose thread waits until this function has returned.
            unsafe { (*opaque.cast::<&mut dyn FnMut()>())() }
        }
        let (mut work, mut result) = (Some(work), None);
        let mut task: &mut dyn FnMut() = &mut || result = work.take().map(block_on);
        // SAFETY: the node is registered, and `task` lives until the call returns.
        unsafe { raw::qbr_host_quorum_run(self.0, is_in_open, Some(enter), (&raw mut task).cast()) }
        result.and_then(Result::ok).unwrap_or_else(|| std::panic::resume_unwind(Box::new(Panicked)))
    }

    /// Whether a drain of this node has begun and not ended. Any thread.
    #[must_use]
    pub fn is_quiesced(&self) -> bool {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_is_quiesced(self.0) }
    }

    /// Like [`QuorumNode::is_quiesced`], for this node or any node above it. Only in a request.
    #[must_use]
    pub fn is_below_drain(&self) -> bool {
        // SAFETY: the node is registered.
        unsafe { raw::qbr_host_quorum_is_below_drain(self.0) }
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

/// Counts as a request in flight: drains, changes of the block graph and the node's close wait until this is
/// dropped. Drop it in the main loop.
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

/// What the monitor shows of one child.
#[derive(Debug)]
pub struct ChildReport {
    /// The child's name, such as "children.0".
    pub name: String,
    /// The name of the child's node.
    pub node: String,
    /// The UUID of the member.
    pub member: Option<String>,
    /// One word, such as "in-sync".
    pub state: &'static str,
    /// How many bytes the child lacks.
    pub missing_bytes: i64,
    /// How many bytes resyncs have written to the child.
    pub copied_bytes: i64,
    /// Why the child has failed.
    pub error: Option<Errno>,
}

impl ChildReport {
    /// Appends the report to the answer of a query.
    ///
    /// # Safety
    /// `list` is what the running `qbr_quorum_query` has received.
    pub unsafe fn append_to(&self, list: NonNull<c_void>) {
        let (name, node, state) = (c_text(&self.name), c_text(&self.node), c_text(self.state));
        let member = self.member.as_deref().map(c_text);
        let report = raw::QbrChildReport {
            name: name.as_ptr(),
            node: node.as_ptr(),
            member: member.as_ref().map_or(ptr::null(), |member| member.as_ptr()),
            state: state.as_ptr(),
            missing_bytes: self.missing_bytes,
            copied_bytes: self.copied_bytes,
            error: self.error.map_or(0, Errno::to_ret),
        };
        // SAFETY: the caller's promise; the strings live until the call returns.
        unsafe { raw::qbr_host_quorum_report_child(list.as_ptr(), &raw const report) }
    }
}

/// What the monitor shows of a scrub.
#[derive(Debug)]
pub struct ScrubReport {
    /// One word, such as "finished".
    pub state: &'static str,
    /// How far the scrub has got.
    pub offset: i64,
    /// The length of the node.
    pub length: i64,
    /// The bytes of the sectors in which children differ.
    pub differing_bytes: i64,
    /// Those of them in which the minority was overwritten.
    pub repaired_bytes: i64,
    /// Those of them that have no majority.
    pub undecided_bytes: i64,
    /// The bytes that could not be compared on all children.
    pub unchecked_bytes: i64,
}

impl ScrubReport {
    /// Makes the report the answer of a query.
    ///
    /// # Safety
    /// `answer` is what the running `qbr_quorum_query_scrub` has received.
    pub unsafe fn store_in(&self, answer: NonNull<c_void>) {
        let state = c_text(self.state);
        let report = raw::QbrScrubReport {
            state: state.as_ptr(),
            offset: self.offset,
            length: self.length,
            differing_bytes: self.differing_bytes,
            repaired_bytes: self.repaired_bytes,
            undecided_bytes: self.undecided_bytes,
            unchecked_bytes: self.unchecked_bytes,
        };
        // SAFETY: the caller's promise; the string lives until the call returns.
        unsafe { raw::qbr_host_quorum_report_scrub(answer.as_ptr(), &raw const report) }
    }
}
