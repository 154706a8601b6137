// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Wrappers of the host services for nodes, reopens and messages. Other services are wrapped in the modules
//! of their topics.

use std::ffi::{CStr, CString, c_char, c_void};
use std::ptr::{self, NonNull};
use std::sync::atomic::AtomicU64;

use super::text::c_message;
use crate::errno::Errno;
use crate::range::ByteRange;
use crate::sys::host as raw;
use crate::sys::host::{BDRVReopenState, BlockDriverState, QbrFlags, QbrLimits};

/// Copies and frees a string that a service has returned; `None` for NULL.
///
/// # Safety
/// `text` is NULL, or a string that the caller owns.
pub(super) unsafe fn take_string(text: *mut c_char) -> Option<CString> {
    if text.is_null() {
        return None;
    }
    // SAFETY: the caller promises a string.
    let copy = unsafe { CStr::from_ptr(text) }.to_owned();
    // The string may be a secret.
    // SAFETY: the caller owns the string, which has the length of the copy.
    unsafe { libc::explicit_bzero(text.cast(), copy.as_bytes().len()) }
    // SAFETY: the caller owns the string, which is not used again.
    unsafe { raw::qbr_host_free(text.cast()) }
    Some(copy)
}

/// The request flags (`BDRV_REQ_*`) that a node supports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Flags {
    /// For writes.
    pub write: u32,
    /// For write-zeroes.
    pub zero: u32,
    /// For truncates.
    pub truncate: u32,
}

/// A node, as an opaque handle.
#[derive(Debug, Clone, Copy)]
pub struct Bs(NonNull<BlockDriverState>);

impl Bs {
    /// Wraps what a callback received.
    ///
    /// # Safety
    /// `bs` stays valid as long as the wrapper is used.
    #[must_use]
    pub unsafe fn from_raw(bs: NonNull<BlockDriverState>) -> Self {
        Self(bs)
    }

    /// The handle for C.
    #[must_use]
    pub fn as_raw(self) -> *mut BlockDriverState {
        self.0.as_ptr()
    }

    /// The address of the pointer to the driver's state.
    #[must_use]
    pub fn state(self) -> *mut *mut c_void {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_state(self.0.as_ptr()) }
    }

    /// The node's name for messages.
    #[must_use]
    pub fn name(self) -> String {
        // SAFETY: valid by the constructor's contract.
        let name = unsafe { raw::qbr_host_bs_name(self.0.as_ptr()) };
        if name.is_null() {
            return String::new();
        }
        // SAFETY: the service returns a NUL-terminated string that is valid until the next graph change.
        unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned()
    }

    /// The node's length in bytes, as the block layer has cached it: a multiple of 512. Does no I/O.
    #[must_use]
    pub fn known_length(self) -> i64 {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_length(self.0.as_ptr()) }
    }

    /// The range from 0 to [`Bs::known_length`].
    #[must_use]
    pub fn whole(self) -> ByteRange {
        ByteRange::ALL.truncate(self.known_length())
    }

    /// The alignment of the node's requests, in bytes.
    #[must_use]
    pub fn alignment(self) -> u32 {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_alignment(self.0.as_ptr()) }
    }

    /// Whether the node is inactive: another process may own the image, so the node must not write.
    #[must_use]
    pub fn is_inactive(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_is_inactive(self.0.as_ptr()) }
    }

    /// Whether the node is open for writing, and active.
    #[must_use]
    pub fn is_writable(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_is_writable(self.as_raw()) }
    }

    /// Whether a drain of the node, or of a node above it, waits for the node's requests. Only in a request.
    #[must_use]
    pub fn is_draining(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_is_draining(self.0.as_ptr()) }
    }

    /// Whether the node, or a node above it, is the source of a backup. Only in a request.
    #[must_use]
    pub fn is_in_backup(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_is_in_backup(self.0.as_ptr()) }
    }

    /// Whether the node is the target of a backup that may stay thin. Only in a request of the node.
    #[must_use]
    pub fn is_thin_backup_target(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_is_thin_backup_target(self.0.as_ptr()) }
    }

    /// Whether the node is part of an overlay's backing chain. Only while QEMU sets the node's permissions.
    #[must_use]
    pub fn is_backing(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_is_backing(self.0.as_ptr()) }
    }

    /// Replaces the length in bytes that QEMU remembers. Only while QEMU checks the node's permissions.
    pub fn set_length(self, length: i64) {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_set_length(self.0.as_ptr(), length) }
    }

    /// The permissions `shared`, but with that to write as the node's users share it, without any filters.
    /// Only while QEMU checks or sets the node's permissions.
    #[must_use]
    pub fn shared_by_users(self, shared: u64) -> u64 {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_shared_by_users(self.0.as_ptr(), shared) }
    }

    /// The guest's devices above the node. Only while QEMU checks or sets the node's permissions.
    #[must_use]
    pub fn devices(self) -> Devices {
        // SAFETY: valid by the constructor's contract.
        let flags = unsafe { raw::qbr_host_bs_devices(self.0.as_ptr()) };
        Devices {
            writes: flags & raw::QBR_DEVICE_WRITES != 0,
            is_alone: flags & raw::QBR_DEVICE_IS_ALONE != 0,
            is_new: flags & raw::QBR_DEVICE_IS_NEW != 0,
            has_overlay: flags & raw::QBR_DEVICE_HAS_OVERLAY != 0,
            has_format: flags & raw::QBR_DEVICE_HAS_FORMAT != 0,
            is_format: flags & raw::QBR_USER_IS_FORMAT != 0,
            is_backup: flags & raw::QBR_USER_IS_BACKUP != 0,
            is_loose_backup: flags & raw::QBR_USER_IS_LOOSE_BACKUP != 0,
            is_only_backup: flags & raw::QBR_USER_IS_ONLY_BACKUP != 0,
            wants_write: flags & raw::QBR_USER_WANTS_WRITE != 0,
        }
    }

    /// Drains the node: waits for the requests of all its parents, and blocks new requests until the result
    /// is dropped. Main loop, outside of coroutines.
    pub fn drain(self) -> DrainedSection {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_bs_drained_begin(self.as_raw()) }
        DrainedSection(self)
    }

    /// Sets the node's request limits in the block layer.
    pub fn set_limits(self, limits: &QbrLimits) {
        // SAFETY: valid by the constructor's contract; the service copies the limits.
        unsafe { raw::qbr_host_bs_set_limits(self.0.as_ptr(), ptr::from_ref(limits)) }
    }

    /// Tells the block layer that the node decrypts its image. Main loop.
    pub fn set_encrypted(self) {
        // SAFETY: the node is valid (type invariant).
        unsafe { raw::qbr_host_bs_set_encrypted(self.0.as_ptr()) }
    }

    /// Tells the block layer which request flags the node supports.
    pub fn set_flags(self, flags: Flags) {
        let flags = QbrFlags { write: flags.write, zero: flags.zero, truncate: flags.truncate };
        // SAFETY: valid by the constructor's contract; the service copies the flags.
        unsafe { raw::qbr_host_bs_set_flags(self.0.as_ptr(), &raw const flags) }
    }

    /// Makes the node read-only if its user allowed that.
    ///
    /// # Errors
    /// The block layer's own, when `auto-read-only` is off.
    pub fn apply_auto_read_only(self, reason: &str) -> Result<(), Errno> {
        let reason = c_message(reason);
        // SAFETY: valid by the constructor's contract; a NULL error pointer is allowed.
        let ret =
            unsafe { raw::qbr_host_apply_auto_read_only(self.0.as_ptr(), reason.as_ptr(), ptr::null_mut()) };
        if ret < 0 {
            return Err(Errno::from_code(ret.saturating_neg()));
        }
        Ok(())
    }
}

/// A drained section of a node. The drop ends the section.
#[derive(Debug)]
#[must_use = "requests come again when it is dropped"]
pub struct DrainedSection(Bs);

impl Drop for DrainedSection {
    fn drop(&mut self) {
        // SAFETY: `Bs::drain` has started the section, and the service has kept the node alive since.
        unsafe { raw::qbr_host_bs_drained_end(self.0.as_raw()) }
    }
}

/// A reopen in progress, as an opaque handle.
#[derive(Debug, Clone, Copy)]
pub struct Reopen(NonNull<BDRVReopenState>);

impl Reopen {
    /// Wraps what a callback received.
    ///
    /// # Safety
    /// `state` stays valid as long as the wrapper is used.
    #[must_use]
    pub unsafe fn from_raw(state: NonNull<BDRVReopenState>) -> Self {
        Self(state)
    }

    /// The address of the pointer to the driver's state for this reopen.
    #[must_use]
    pub fn state(self) -> *mut *mut c_void {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_reopen_state(self.0.as_ptr()) }
    }

    /// The node that is being reopened.
    #[must_use]
    pub fn bs(self) -> Option<NonNull<BlockDriverState>> {
        // SAFETY: valid by the constructor's contract.
        NonNull::new(unsafe { raw::qbr_host_reopen_bs(self.0.as_ptr()) })
    }

    /// The new open flags.
    #[must_use]
    pub fn flags(self) -> i32 {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_reopen_flags(self.0.as_ptr()) }
    }

    /// The options of the reopen. Those that the driver leaves in the dictionary must not have changed.
    #[must_use]
    pub fn options(self) -> Option<NonNull<raw::QDict>> {
        // SAFETY: the reopen is valid (type invariant).
        NonNull::new(unsafe { raw::qbr_host_reopen_options(self.0.as_ptr()) })
    }
}

/// Prints a line and ends the process with status 1.
pub fn exit_with(line: &str) -> ! {
    let line = c_message(line);
    // SAFETY: the string lives as long as the process.
    unsafe { raw::qbr_host_exit_with(line.as_ptr()) }
}

/// What the devices of a guest, and other users, do with a node; see [`Bs::devices`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Devices {
    /// A device writes to the node, or will once the node is active.
    pub writes: bool,
    /// It tolerates no other writer, even if it has to while its VM is the target of a migration.
    pub is_alone: bool,
    /// It is asking for its first permission to write.
    pub is_new: bool,
    /// A device writes to an overlay of the node.
    pub has_overlay: bool,
    /// A device that has its permission writes to a format, such as qcow2, whose file is the node.
    pub has_format: bool,
    /// A format with tables writes to the node; with or without a device.
    pub is_format: bool,
    /// A backup writes to the node, also through a format.
    pub is_backup: bool,
    /// The filter of that backup has no parent, as at the start of the job and at its end.
    pub is_loose_backup: bool,
    /// A backup reads the node, and no device or export is above it.
    pub is_only_backup: bool,
    /// A backend above the node wants to write, also while a job withholds its permission.
    pub wants_write: bool,
}

impl Devices {
    /// Whether a guest relies on the node as its backing file. The filter of a backup has its target below
    /// it, too.
    #[must_use]
    pub fn is_base(self) -> bool {
        self.has_overlay && !self.is_backup
    }
}

/// The VM, the process and the host, for a message on another host. Any thread.
#[must_use]
pub fn process_name() -> String {
    let mut name = [0_u8; 200];
    // SAFETY: the service writes at most that many bytes.
    unsafe { raw::qbr_host_process_name(name.as_mut_ptr().cast(), name.len()) };
    CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy().into_owned()
}

/// Whether the process has a VM that runs, and that a blocked main loop would hold up. Outside of the main
/// loop the answer may be out of date.
#[must_use]
pub fn is_vm_running() -> bool {
    // SAFETY: the service has no precondition.
    unsafe { raw::qbr_host_vm_is_running() }
}

/// The count of the bytes that all drivers of the process have read ahead.
#[must_use]
pub fn read_ahead_bytes() -> &'static AtomicU64 {
    // SAFETY: the service has no preconditions.
    let count = unsafe { raw::qbr_host_read_ahead_bytes() };
    // SAFETY: the count is aligned, lives as long as the process, and is only accessed through this function.
    unsafe { AtomicU64::from_ptr(count) }
}

/// Whether the program is `qemu-img`, whose exit status covers all its writes.
#[must_use]
pub fn is_qemu_img() -> bool {
    // SAFETY: the service has no precondition.
    unsafe { raw::qbr_host_is_qemu_img() }
}

/// Whether the process is `qemu-img convert`, which acknowledges its writes only by its exit status.
#[must_use]
pub fn is_convert() -> bool {
    // qemu-img changes the array of its arguments, but not their text.
    let has_command = |line: Vec<u8>| line.split(|byte| *byte == 0).nth(1) == Some(b"convert");
    is_qemu_img() && std::fs::read("/proc/self/cmdline").is_ok_and(has_command)
}

/// Whether the process has a VM that has yet to run, and that doesn't wait for a migration.
#[must_use]
pub fn is_vm_in_prelaunch() -> bool {
    // SAFETY: the service has no precondition.
    unsafe { raw::qbr_host_vm_is_in_prelaunch() }
}

/// Whether the process has stopped its VM for the end of a migration, for which it inactivates all nodes.
/// Main loop.
#[must_use]
pub fn is_migration_ending() -> bool {
    // SAFETY: the service has no precondition.
    unsafe { raw::qbr_host_migration_is_ending() }
}

/// Closes the nodes that the program would close in an exit handler of its own, after the libraries are
/// destroyed. Only for an exit handler.
pub fn close_nodes_for_exit() {
    // SAFETY: the service does what the program's handler would do later, on the same thread.
    unsafe { raw::qbr_host_close_nodes_for_exit() }
}

/// Turns a later exit of the process with status 0 into one with status 1. Any thread.
pub fn fail_exit_status() {
    // SAFETY: the service has no precondition.
    unsafe { raw::qbr_host_fail_exit_status() }
}

/// Prints an error where QEMU prints its errors.
pub fn report_error(message: &str) {
    let message = c_message(message);
    // SAFETY: the string lives until the call returns.
    unsafe { raw::qbr_host_error_report(message.as_ptr()) }
}

/// Prints a warning where QEMU prints its warnings.
pub fn report_warning(message: &str) {
    let message = c_message(message);
    // SAFETY: the string lives until the call returns.
    unsafe { raw::qbr_host_warn_report(message.as_ptr()) }
}

/// Prints a line of information where QEMU prints its warnings.
pub fn report_info(message: &str) {
    let message = c_message(message);
    // SAFETY: the string lives until the call returns.
    unsafe { raw::qbr_host_info_report(message.as_ptr()) }
}
