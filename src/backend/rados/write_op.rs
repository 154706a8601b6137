// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Compound operations that change an object. The OSD executes their steps atomically.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::{self, NonNull};

use super::io::{Operation, Submit};
use super::pending::Effect;
use super::pool::PoolHandle;
use super::shape::Shape;
use crate::errno::Errno;
use crate::host::Request;
use crate::invariant::OrBroken;
use crate::iov::Span;
use crate::range::{Exact, as_len, as_u64};
use crate::sys::rados::{
    LIBRADOS_ALLOC_HINT_FLAG_COMPRESSIBLE, LIBRADOS_ALLOC_HINT_FLAG_INCOMPRESSIBLE,
    LIBRADOS_CREATE_EXCLUSIVE, LIBRADOS_CREATE_IDEMPOTENT, rados_aio_write_op_operate, rados_create_write_op,
    rados_release_write_op, rados_write_op_append, rados_write_op_assert_exists,
    rados_write_op_assert_version, rados_write_op_cmpext, rados_write_op_create, rados_write_op_exec,
    rados_write_op_remove, rados_write_op_set_alloc_hint2, rados_write_op_truncate, rados_write_op_write,
    rados_write_op_write_full, rados_write_op_zero,
};

/// Whether an OSD should try to compress data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// A pool in the mode `passive` compresses only such data.
    Compressible,
    /// A pool in the mode `aggressive` compresses all other data.
    Incompressible,
}

/// What an OSD should expect of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AllocHint {
    /// The size that the object will have, in bytes; 0 if that is unknown.
    pub size: u64,
    /// Whether its data can be compressed, if that is known.
    pub compression: Option<Compression>,
}

impl AllocHint {
    pub(super) fn flags(self) -> u32 {
        match self.compression {
            None => 0,
            Some(Compression::Compressible) => LIBRADOS_ALLOC_HINT_FLAG_COMPRESSIBLE,
            Some(Compression::Incompressible) => LIBRADOS_ALLOC_HINT_FLAG_INCOMPRESSIBLE,
        }
    }
}

/// A compound operation that changes one object. If its steps break the [rules](super::shape), it is not
/// sent, and fails with `EIO`.
#[derive(Debug)]
pub struct WriteOp {
    raw: NonNull<c_void>,
    shape: Shape,
}

impl WriteOp {
    /// An operation without steps.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub fn new() -> Result<Self, Errno> {
        // SAFETY: no precondition.
        let raw = unsafe { rados_create_write_op() };
        NonNull::new(raw).map(|raw| Self { raw, shape: Shape::default() }).ok_or(Errno::ENOMEM)
    }

    /// The operation with the zeroes that its shape needs.
    fn padded(self) -> Result<Self, Errno> {
        let gaps = self.shape.padding().or_broken()?.into_iter();
        Ok(gaps.fold(self, |op, gap| op.write(&vec![0; as_len(gap.end.minus(gap.start))], gap.start)))
    }

    /// The call that submits the operation.
    pub(super) fn into_call(self) -> impl Submit {
        let padded = self.padded();
        move |io, object, completion| match &padded {
            // SAFETY: handle and operation are valid, and the library copies the name.
            Ok(op) => unsafe {
                rados_aio_write_op_operate(op.raw.as_ptr(), io, completion, object, ptr::null_mut(), 0)
            },
            Err(errno) => errno.to_ret(),
        }
    }

    /// Creates the object, and makes the operation fail with `EEXIST` if the object exists.
    #[must_use]
    pub fn create_exclusive(mut self) -> Self {
        self.shape.create_exclusive();
        let exclusive = c_int::try_from(LIBRADOS_CREATE_EXCLUSIVE).unwrap_or(1);
        // SAFETY: the operation is ours; the third argument is not used by the library.
        unsafe { rados_write_op_create(self.raw.as_ptr(), exclusive, ptr::null()) }
        self
    }

    /// Makes the operation fail with `ENOENT` if the object doesn't exist.
    #[must_use]
    pub fn assert_exists(self) -> Self {
        // SAFETY: the operation is ours.
        unsafe { rados_write_op_assert_exists(self.raw.as_ptr()) }
        self
    }

    /// Makes the operation fail unless the object has `version`: `ERANGE` if the object is newer, `EOVERFLOW`
    /// if it is older or missing.
    #[must_use]
    pub fn assert_version(self, version: u64) -> Self {
        // SAFETY: the operation is ours.
        unsafe { rados_write_op_assert_version(self.raw.as_ptr(), version) }
        self
    }

    /// Adds a call of a method of an object class.
    #[must_use]
    pub fn exec(self, class: &CStr, method: &CStr, input: &[u8]) -> Self {
        // SAFETY: the operation is ours, and the library copies names and input; the result isn't asked for.
        unsafe {
            rados_write_op_exec(
                self.raw.as_ptr(),
                class.as_ptr(),
                method.as_ptr(),
                input.as_ptr().cast(),
                input.len(),
                ptr::null_mut(),
            );
        }
        self
    }

    /// Writes `bytes` at `offset`.
    #[must_use]
    pub fn write(mut self, bytes: &[u8], offset: u64) -> Self {
        self.shape.write(offset..offset.plus(as_u64(bytes.len())));
        // SAFETY: the operation is ours, and the library copies the bytes.
        unsafe { rados_write_op_write(self.raw.as_ptr(), bytes.as_ptr().cast(), bytes.len(), offset) }
        self
    }

    /// Fails the operation with `EILSEQ` unless the object has `bytes` at `offset`. Missing bytes count as
    /// zeroes.
    #[must_use]
    pub fn assert_bytes(self, bytes: &[u8], offset: u64) -> Self {
        let (op, place) = (self.raw.as_ptr(), bytes.as_ptr().cast());
        // SAFETY: the operation is ours, the library copies the bytes, and the place for a result may be
        // NULL.
        unsafe { rados_write_op_cmpext(op, place, bytes.len(), offset, ptr::null_mut()) }
        self
    }

    /// Appends a copy of `bytes` to the object, which is created if it is missing.
    #[must_use]
    pub fn append(mut self, bytes: &[u8]) -> Self {
        self.shape.set_length();
        // SAFETY: the operation is ours, and the library copies the bytes.
        unsafe { rados_write_op_append(self.raw.as_ptr(), bytes.as_ptr().cast(), bytes.len()) }
        self
    }

    /// Writes the bytes of a span at `offset`. They are copied now, not at submission.
    #[must_use]
    pub fn write_span(mut self, from: Span<'_>, offset: u64) -> Self {
        self.shape.write(offset..offset.plus(as_u64(from.length())));
        let place: *const c_char = from.as_ptr().cast_const().cast();
        // SAFETY: the operation is ours, the span is valid, and the library copies the bytes.
        unsafe { rados_write_op_write(self.raw.as_ptr(), place, from.length(), offset) }
        self
    }

    /// Makes a new object at least `length` bytes long, without a truncation. Call this after the last write.
    #[must_use]
    pub fn extend_to(self, length: u64) -> Self {
        if self.shape.end() >= length {
            return self;
        }
        self.write(&[0], length.minus(1))
    }

    /// Creates the object if it doesn't exist.
    #[must_use]
    pub fn create(self) -> Self {
        let idempotent = c_int::try_from(LIBRADOS_CREATE_IDEMPOTENT).unwrap_or(0);
        // SAFETY: the operation is ours; the third argument is not used by the library.
        unsafe { rados_write_op_create(self.raw.as_ptr(), idempotent, ptr::null()) }
        self
    }

    /// Gives the OSD a hint, which it keeps with the object. Creates the object if it doesn't exist.
    #[must_use]
    pub fn alloc_hint(self, hint: AllocHint) -> Self {
        // SAFETY: the operation is ours.
        unsafe { rados_write_op_set_alloc_hint2(self.raw.as_ptr(), hint.size, hint.size, hint.flags()) }
        self
    }

    /// Replaces the content of the object with `bytes`.
    #[must_use]
    pub fn write_full(mut self, bytes: &[u8]) -> Self {
        self.shape.set_length();
        // SAFETY: the operation is ours, and the library copies the bytes.
        unsafe { rados_write_op_write_full(self.raw.as_ptr(), bytes.as_ptr().cast(), bytes.len()) }
        self
    }

    /// Punches a hole. A hole that reaches the object's end shortens the object. A missing object stays
    /// missing.
    #[must_use]
    pub fn zero(mut self, offset: u64, length: u64) -> Self {
        self.shape.zero(offset..offset.plus(length));
        // SAFETY: the operation is ours.
        unsafe { rados_write_op_zero(self.raw.as_ptr(), offset, length) }
        self
    }

    /// Sets the length. A missing object stays missing.
    #[must_use]
    pub fn truncate(mut self, length: u64) -> Self {
        self.shape.set_length();
        // SAFETY: the operation is ours.
        unsafe { rados_write_op_truncate(self.raw.as_ptr(), length) }
        self
    }

    /// Removes the object, and makes the operation fail with `ENOENT` if the object doesn't exist.
    #[must_use]
    pub fn remove(mut self) -> Self {
        self.shape.set_length();
        // SAFETY: the operation is ours.
        unsafe { rados_write_op_remove(self.raw.as_ptr()) }
        self
    }
}

impl Drop for WriteOp {
    fn drop(&mut self) {
        // SAFETY: the operation is ours; a submission has moved out everything that the library still needs.
        unsafe { rados_release_write_op(self.raw.as_ptr()) }
    }
}

impl PoolHandle {
    /// Submits a compound write.
    pub fn change(&self, rq: &Request, object: &CStr, op: WriteOp) -> Operation {
        self.submit(rq, object, Effect::Change, op.into_call())
    }

    /// Submits a compound write that no request waits for. A thread of the library calls `ended` with the
    /// result, so `ended` must neither block nor drop a handle. If the submission fails, `ended` is dropped
    /// without a call.
    ///
    /// # Errors
    /// The library's.
    pub fn change_detached(
        &self,
        object: &CStr,
        op: WriteOp,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) -> Result<(), Errno> {
        self.submit_detached(object, Effect::Change, None, ended, op.into_call())
    }
}
