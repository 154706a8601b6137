// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Writes whose payload is still available after a failure. The C API copies the bytes of a write, and drops
//! the copy with the operation; the C++ API shares it.

use std::ffi::CStr;
use std::ptr::NonNull;
use std::sync::Arc;

use super::pending::Effect;
use super::pool::PoolHandle;
use super::write_op::AllocHint;
use crate::errno::Errno;
use crate::invariant::check_within;
use crate::iov::Span;
use crate::sys::rados::{
    qbr_payload, qbr_payload_copy, qbr_payload_free, qbr_payload_new, qbr_payload_submit,
};

/// A copy of some bytes, in the library's memory.
///
/// # Invariants
/// `raw` is valid until drop, and has `length` bytes.
#[derive(Debug)]
pub struct Payload {
    raw: NonNull<qbr_payload>,
    length: usize,
}

// SAFETY: the bytes never change, and the library counts its references to them atomically (buffer.h).
unsafe impl Send for Payload {}
// SAFETY: as above.
unsafe impl Sync for Payload {}

impl Payload {
    /// Copies the bytes. `None` if librados lacks the C++ API, or memory is short.
    #[must_use]
    pub fn new(from: Span<'_>) -> Option<Self> {
        // SAFETY: the span is valid during the call.
        let raw = unsafe { qbr_payload_new(from.as_ptr().cast_const().cast(), from.length()) };
        // INVARIANT: the function has copied that many bytes.
        NonNull::new(raw).map(|raw| Self { raw, length: from.length() })
    }

    /// Fills `to` with the first bytes of the payload.
    ///
    /// # Errors
    /// `EIO` if the payload is shorter; then nothing is copied.
    #[track_caller]
    pub fn copy_to(&self, to: &mut [u8]) -> Result<(), Errno> {
        check_within(0, to.len(), self.length)?;
        if !to.is_empty() {
            // SAFETY: the payload is valid, and both sides have that many bytes.
            unsafe { qbr_payload_copy(self.raw.as_ptr(), 0, to.as_mut_ptr().cast(), to.len()) }
        }
        Ok(())
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        // SAFETY: the payload is valid (type invariant); an operation has a reference of its own to the
        // bytes.
        unsafe { qbr_payload_free(self.raw.as_ptr()) }
    }
}

impl PoolHandle {
    /// As [`PoolHandle::change_detached`], for a write of a payload at `offset`, after an allocation hint.
    ///
    /// # Errors
    /// The library's.
    pub fn write_detached(
        &self,
        object: &CStr,
        payload: Arc<Payload>,
        offset: u64,
        hint: Option<AllocHint>,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) -> Result<(), Errno> {
        let (has_hint, (size, flags)) =
            (hint.is_some().into(), hint.map_or((0, 0), |hint| (hint.size, hint.flags())));
        self.submit_detached(object, Effect::Change, None, ended, move |io, object, completion| {
            // The closure has to own the payload, and not only its pointer.
            let payload = payload;
            // SAFETY: handle and payload are valid, and the library copies the name.
            unsafe {
                qbr_payload_submit(
                    payload.raw.as_ptr(),
                    io,
                    completion,
                    object,
                    offset,
                    has_hint,
                    size,
                    flags,
                )
            }
        })
    }
}
