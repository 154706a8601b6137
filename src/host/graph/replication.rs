// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the replication driver needs besides children: QEMU's replication core, jobs, and the disks of a
//! secondary.

use std::ptr::{self, NonNull};

use super::child::Child;
use crate::errno::Errno;
use crate::host::error::HostError;
use crate::host::qemu::Bs;
use crate::host::text::c_text;
use crate::sys::host as raw;
use crate::sys::host::{BlockJob, QbrBlocker, ReplicationState};

pub use crate::sys::host::QbrDisks as Disks;

/// A node's entry in QEMU's list of replications. The drop removes the entry. Main loop only.
#[derive(Debug)]
pub struct Registration(NonNull<ReplicationState>);

// SAFETY: the pointer is only passed to QEMU, in the main loop, where nodes are opened and closed.
unsafe impl Send for Registration {}

impl Drop for Registration {
    fn drop(&mut self) {
        // SAFETY: QEMU's replication core returned the pointer, which is not used again.
        unsafe { raw::qbr_host_replication_remove(self.0.as_ptr()) }
    }
}

/// A running block job, as an opaque handle. Valid until its completion callback has run. Main loop only.
#[derive(Debug, Clone, Copy)]
pub struct Job(NonNull<BlockJob>);

// SAFETY: the pointer is only passed to QEMU, in the main loop, where all job functions run.
unsafe impl Send for Job {}

impl Job {
    /// Cancels the job. Its completion callback runs during this call. With `force` the job doesn't complete
    /// even if it could.
    pub fn cancel(self, bs: Bs, force: bool) {
        // SAFETY: the job is valid, as its completion callback has not run yet.
        unsafe { raw::qbr_host_job_cancel(bs.as_raw(), self.0.as_ptr(), force) }
    }

    /// Makes a checkpoint of a backup.
    ///
    /// # Errors
    /// The block layer's.
    pub fn checkpoint(self) -> Result<(), HostError> {
        ok_or_error(|errp| {
            // SAFETY: the job is valid, as its completion callback has not run yet.
            unsafe { raw::qbr_host_backup_checkpoint(self.0.as_ptr(), errp) }
        })
    }
}

/// An op blocker: QEMU refuses operations on a node until [`Blocker::unblock`]. Main loop only.
#[derive(Debug)]
pub struct Blocker(NonNull<QbrBlocker>);

// SAFETY: the pointer is only passed to the host, in the main loop.
unsafe impl Send for Blocker {}

impl Blocker {
    /// Removes the blocker.
    pub fn unblock(self) {
        // SAFETY: the service returned the pointer, which is not used again.
        unsafe { raw::qbr_host_top_unblock(self.0.as_ptr()) }
    }
}

/// Calls a service that returns at least 0, or sets an error.
fn ok_or_error(service: impl FnOnce(*mut *mut raw::Error) -> i32) -> Result<(), HostError> {
    let mut error = ptr::null_mut();
    let ret = service(&raw mut error);
    // SAFETY: the service passes the ownership of any error to its caller.
    let error = unsafe { HostError::from_raw(error) };
    if ret < 0 {
        return Err(error);
    }
    Ok(())
}

/// Calls a service that starts a job, or sets an error.
fn job_or_error(service: impl FnOnce(*mut *mut raw::Error) -> *mut BlockJob) -> Result<Job, HostError> {
    let mut error = ptr::null_mut();
    let job = service(&raw mut error);
    // SAFETY: the service passes the ownership of any error to its caller.
    let error = unsafe { HostError::from_raw(error) };
    NonNull::new(job).map(Job).ok_or(error)
}

/// Services for a replication node. They run in the main loop, outside of coroutines, unless they say
/// otherwise.
impl Bs {
    /// Adds the node to QEMU's list of replications.
    #[must_use]
    pub fn register_replication(self) -> Option<Registration> {
        // SAFETY: valid by the constructor's contract.
        NonNull::new(unsafe { raw::qbr_host_replication_new(self.as_raw()) }).map(Registration)
    }

    /// Collects the properties of a secondary's active, hidden and secondary disk.
    #[must_use]
    pub fn examine_disks(self) -> Disks {
        let mut disks = Disks::default();
        // SAFETY: valid by the constructor's contract; `disks` is a local variable.
        unsafe { raw::qbr_host_disks_examine(self.as_raw(), &raw mut disks) }
        disks
    }

    /// Reopens the hidden disk, the secondary disk or both as writable or read-only.
    ///
    /// # Errors
    /// The block layer's; nothing is changed then.
    pub fn reopen_disks(self, hidden: bool, secondary: bool, writable: bool) -> Result<(), HostError> {
        if !hidden && !secondary {
            return Ok(());
        }
        ok_or_error(|errp| {
            // SAFETY: valid by the constructor's contract.
            unsafe { raw::qbr_host_disks_reopen(self.as_raw(), hidden, secondary, writable, errp) }
        })
    }

    /// Attaches the hidden and the secondary disk.
    ///
    /// # Errors
    /// The block layer's; none is attached then.
    pub fn attach_disks(self) -> Result<(Child, Child), HostError> {
        let (mut hidden, mut secondary) = (ptr::null_mut(), ptr::null_mut());
        ok_or_error(|errp| {
            // SAFETY: valid by the constructor's contract; the out-parameters are local variables.
            unsafe { raw::qbr_host_disks_attach(self.as_raw(), &raw mut hidden, &raw mut secondary, errp) }
        })?;
        let (Some(hidden), Some(secondary)) = (NonNull::new(hidden), NonNull::new(secondary)) else {
            return Err(HostError::none());
        };
        // SAFETY: the service has attached the child.
        let hidden = unsafe { Child::from_raw(hidden) };
        // SAFETY: as above.
        let secondary = unsafe { Child::from_raw(secondary) };
        Ok((hidden, secondary))
    }

    /// Whether `hidden` is still the backing file of the active disk.
    #[must_use]
    pub fn is_hidden_disk(self, hidden: Child) -> bool {
        // SAFETY: valid by the constructors' contracts.
        unsafe { raw::qbr_host_disk_is_behind(self.as_raw(), hidden.as_raw()) }
    }

    /// Flushes the children of a filter. In a coroutine, which may sleep.
    ///
    /// # Errors
    /// The error of the first child that fails; `ENOMEDIUM` if a node below the filtered child has lost its
    /// image.
    pub fn flush_filter(self) -> Result<(), Errno> {
        // SAFETY: valid by the constructor's contract.
        let ret = unsafe { raw::qbr_host_filter_flush(self.as_raw()) };
        Errno::check(i64::from(ret)).map(drop)
    }

    /// Detaches disks that [`Bs::attach_disks`] attached, and that no request uses any more.
    pub fn detach_disks(self, disks: &[Child]) {
        // SAFETY: requests use these disks only after a failed failover. Then the disks stay attached until
        // close, when no request is in flight. The caller doesn't hold the graph lock.
        unsafe { self.close_children(disks) }
    }

    /// Blocks operations on the node that `top_id` names; `None` if it isn't a root node above this node.
    #[must_use]
    pub fn block_top(self, top_id: &str) -> Option<Blocker> {
        let top_id = c_text(top_id);
        // SAFETY: valid by the constructor's contract; the name lives until the call returns.
        NonNull::new(unsafe { raw::qbr_host_top_block(self.as_raw(), top_id.as_ptr()) }).map(Blocker)
    }

    /// Starts a backup job, which copies old data from `secondary` to `hidden` before it is overwritten.
    ///
    /// # Errors
    /// The block layer's.
    pub fn start_backup(self, secondary: Child, hidden: Child) -> Result<Job, HostError> {
        job_or_error(|errp| {
            // SAFETY: valid by the constructors' contracts.
            unsafe { raw::qbr_host_backup_start(self.as_raw(), secondary.as_raw(), hidden.as_raw(), errp) }
        })
    }

    /// Starts a commit job, which merges `active` and the disks between it and `secondary` into `secondary`.
    ///
    /// # Errors
    /// The block layer's.
    pub fn start_commit(self, active: Child, secondary: Child) -> Result<Job, HostError> {
        job_or_error(|errp| {
            // SAFETY: valid by the constructors' contracts.
            unsafe { raw::qbr_host_commit_start(self.as_raw(), active.as_raw(), secondary.as_raw(), errp) }
        })
    }
}

impl Child {
    /// Empties the child, so that all reads go to its backing file. Main loop.
    ///
    /// # Errors
    /// The block layer's errno and message; `ENOMEDIUM` without a message if there is no medium.
    pub fn make_empty(self) -> Result<(), (Errno, HostError)> {
        let mut ret = 0;
        let result = ok_or_error(|errp| {
            // SAFETY: valid by the constructor's contract.
            ret = unsafe { raw::qbr_host_child_make_empty(self.as_raw(), errp) };
            ret
        });
        result.map_err(|error| (Errno::from_code(ret.saturating_neg()), error))
    }
}
