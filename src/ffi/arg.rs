// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Checks and converts the arguments of exports.

use std::ffi::{CStr, c_char};
use std::ptr::NonNull;

use crate::errno::Errno;
use crate::host::qemu::Bs;
use crate::sys::host::BlockDriverState;

/// A pointer that must not be NULL.
pub(super) fn not_null<T>(ptr: *mut T) -> Result<NonNull<T>, Errno> {
    NonNull::new(ptr).ok_or(Errno::EINVAL)
}

/// A node that must not be NULL.
///
/// # Safety
/// `bs` is NULL, or a node that stays valid as long as the result is used.
#[inline]
pub(super) unsafe fn bs(bs: *mut BlockDriverState) -> Result<Bs, Errno> {
    let bs = not_null(bs)?;
    // SAFETY: the caller's promise.
    Ok(unsafe { Bs::from_raw(bs) })
}

/// A string that must not be NULL.
///
/// # Safety
/// `text` is NULL or a C string that is valid for `'a`.
pub(super) unsafe fn text<'a>(text: *const c_char) -> Result<&'a CStr, Errno> {
    if text.is_null() {
        return Err(Errno::EINVAL);
    }
    // SAFETY: the caller's promise.
    Ok(unsafe { CStr::from_ptr(text) })
}
