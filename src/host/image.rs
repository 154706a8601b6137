// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Host services for drivers of images in a storage cluster: image information, snapshot lists, and secrets.

use std::ffi::{CStr, CString};
use std::ptr::{self, NonNull};

use super::error::HostError;
use super::qemu::take_string;
use crate::errno::Errno;
use crate::sys::host as raw;
use crate::sys::host::{BlockDriverInfo, ImageInfoSpecific, QEMUSnapshotInfo};

/// The value of the secret object `id`, in base64.
///
/// # Errors
/// QEMU's own, if there is no such object.
pub fn secret_base64(id: &CStr) -> Result<CString, HostError> {
    let mut error = ptr::null_mut();
    // SAFETY: the string lives until the call returns.
    let text = unsafe { raw::qbr_host_secret_base64(id.as_ptr(), &raw mut error) };
    // SAFETY: the service passes the ownership of any error to its caller.
    let error = unsafe { HostError::from_raw(error) };
    // SAFETY: the service returns NULL, or a string that its caller owns.
    unsafe { take_string(text) }.ok_or(error)
}

/// Sets the cluster size in `info`: the unit in which the image is allocated.
///
/// # Safety
/// `info` is valid, and nobody else uses it during the call.
pub unsafe fn set_cluster_size(info: NonNull<BlockDriverInfo>, bytes: u32) {
    // SAFETY: the caller's promise.
    unsafe { raw::qbr_host_info_set_cluster_size(info.as_ptr(), bytes) }
}

/// The encryption formats of an rbd image that QEMU can report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RbdEncryption {
    /// LUKS, version 1.
    Luks,
    /// LUKS, version 2.
    Luks2,
}

/// Allocates the `ImageInfoSpecific` of an rbd image. The driver's caller frees it.
#[must_use]
pub fn rbd_info(encryption: Option<RbdEncryption>) -> *mut ImageInfoSpecific {
    let encryption = match encryption {
        None => raw::QBR_RBD_PLAIN,
        Some(RbdEncryption::Luks) => raw::QBR_RBD_LUKS,
        Some(RbdEncryption::Luks2) => raw::QBR_RBD_LUKS2,
    };
    // SAFETY: the service accepts each of these values.
    unsafe { raw::qbr_host_rbd_info(encryption) }
}

/// The name of a snapshot that is to be created.
///
/// # Safety
/// `info` stays valid and unchanged for `'a`.
#[must_use]
pub unsafe fn snapshot_name<'a>(info: NonNull<QEMUSnapshotInfo>) -> &'a CStr {
    // SAFETY: the caller's promise.
    let name = unsafe { raw::qbr_host_snapshot_name(info.as_ptr()) };
    // SAFETY: the service returns a string that is valid as long as `info`.
    unsafe { CStr::from_ptr(name) }
}

/// Allocates a snapshot table from names and image sizes; NULL if the list is empty. The driver's caller
/// frees the table.
///
/// # Errors
/// `ENOMEM`.
pub fn snapshot_table(snapshots: &[(&CStr, u64)]) -> Result<*mut QEMUSnapshotInfo, Errno> {
    if snapshots.is_empty() {
        return Ok(ptr::null_mut());
    }
    // SAFETY: the service accepts any count.
    let table = unsafe { raw::qbr_host_snapshots_new(snapshots.len()) };
    if table.is_null() {
        return Err(Errno::ENOMEM);
    }
    for (index, (name, size)) in snapshots.iter().enumerate() {
        // SAFETY: the table has as many entries as the list; the name lives until the call returns.
        unsafe { raw::qbr_host_snapshots_set(table, index, name.as_ptr(), *size) }
    }
    Ok(table)
}
