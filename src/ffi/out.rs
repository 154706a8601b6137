// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Writes the out-parameters of exports. A NULL pointer is skipped.

use std::ffi::c_int;

use crate::abi::{QBR_BLOCK_DATA, QBR_BLOCK_OFFSET_VALID, QBR_BLOCK_ZERO};
use crate::host::graph::Permissions;
use crate::sys::host::BlockDriverState;

/// Stores `value` in `*out`.
///
/// # Safety
/// `out` is NULL or valid for writes.
pub(super) unsafe fn set<T: Copy>(out: *mut T, value: T) {
    if !out.is_null() {
        // SAFETY: the caller's promise.
        unsafe { out.write(value) }
    }
}

/// Stores the result of `.bdrv_child_perm`.
///
/// # Safety
/// Each pointer is NULL or valid for writes.
pub(super) unsafe fn set_permissions(nperm: *mut u64, nshared: *mut u64, permissions: Permissions) {
    // SAFETY: the caller's promise.
    unsafe { set(nperm, permissions.wanted) }
    // SAFETY: as above.
    unsafe { set(nshared, permissions.shared) }
}

/// The out-parameters of `.bdrv_co_block_status`.
pub(super) struct BlockStatus {
    pub(super) pnum: *mut i64,
    pub(super) map: *mut i64,
    pub(super) file: *mut *mut BlockDriverState,
}

impl BlockStatus {
    /// Reports `bytes` bytes of data or zeroes that `bs` itself stores at `offset`. Returns the
    /// `BDRV_BLOCK_*` flags.
    ///
    /// # Safety
    /// Each field is NULL or valid for writes.
    pub(super) unsafe fn set(
        self,
        bs: *mut BlockDriverState,
        offset: i64,
        bytes: i64,
        is_zero: bool,
    ) -> c_int {
        // SAFETY: the caller's promise.
        unsafe { set(self.pnum, bytes) }
        // SAFETY: as above.
        unsafe { set(self.map, offset) }
        // SAFETY: as above.
        unsafe { set(self.file, bs) }
        QBR_BLOCK_OFFSET_VALID | if is_zero { QBR_BLOCK_ZERO } else { QBR_BLOCK_DATA }
    }
}
