// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Passes QEMU's `Error` objects through Rust, and creates them from the drivers' errors.

use std::ffi::CStr;
use std::fmt;
use std::ptr::{self, NonNull};

use super::text::c_message;
use crate::sys::host as raw;
use crate::sys::host::Error;

/// An owned QEMU `Error` that a host service has set. Empty if the service failed without setting one.
pub struct HostError(Option<NonNull<Error>>);

// SAFETY: an error is plain memory that only its owner touches.
unsafe impl Send for HostError {}
// SAFETY: as above.
unsafe impl Sync for HostError {}

impl HostError {
    /// Takes ownership of the error that a service has stored in `*errp`.
    ///
    /// # Safety
    /// `error` is NULL, or the caller owns it.
    #[must_use]
    pub unsafe fn from_raw(error: *mut Error) -> Self {
        Self(NonNull::new(error))
    }

    /// A failure without an `Error` object.
    #[must_use]
    pub fn none() -> Self {
        Self(None)
    }

    /// Whether there is an `Error` object.
    #[must_use]
    pub fn is_some(&self) -> bool {
        self.0.is_some()
    }

    /// Moves the error to `*errp`. Returns false if there is no `Error` object.
    ///
    /// # Safety
    /// `errp` is NULL or points to an error pointer that is not set yet.
    pub unsafe fn propagate(mut self, errp: *mut *mut Error) -> bool {
        let Some(error) = self.0.take() else { return false };
        // SAFETY: the caller's promise; this value owned the error.
        unsafe { raw::qbr_host_error_propagate(errp, error.as_ptr()) }
        true
    }
}

impl Drop for HostError {
    fn drop(&mut self) {
        if let Some(error) = self.0.take() {
            // SAFETY: this value owns the error, which is not used again.
            unsafe { raw::qbr_host_error_free(error.as_ptr()) }
        }
    }
}

impl fmt::Display for HostError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // SAFETY: this value owns the error, so the pointer is valid.
        let text = self.0.map_or(ptr::null(), |error| unsafe { raw::qbr_host_error_message(error.as_ptr()) });
        if text.is_null() {
            return f.write_str("no reason given");
        }
        // SAFETY: the text is valid as long as the error.
        f.write_str(&unsafe { CStr::from_ptr(text) }.to_string_lossy())
    }
}

impl fmt::Debug for HostError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HostError({self})")
    }
}

/// Sets a callback's error. `errp` may be NULL.
///
/// # Safety
/// `errp` is NULL or points to an error pointer that is not set yet.
pub unsafe fn set_error(errp: *mut *mut Error, message: &str, hint: Option<&str>) {
    let message = c_message(message);
    let hint = hint.map(c_message);
    let hint = hint.as_ref().map_or(ptr::null(), |hint| hint.as_ptr());
    // SAFETY: the caller's promise; both strings live until the call returns.
    unsafe { raw::qbr_host_error_set(errp, message.as_ptr(), hint) }
}
