// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads of data that need more than the library's plain call: from a replica, without the holes, or for no
//! request.

use std::ffi::CStr;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::cancel::Canceller;
use super::holes::Holes;
use super::io::Operation;
use super::op::{ReadOp, Replica};
use super::pending::Effect;
use super::pool::PoolHandle;
use crate::errno::Errno;
use crate::host::{Buffer, Request};
use crate::iov::Span;
use crate::sys::rados::{
    qbr_sparse_read, qbr_sparse_read_copy, qbr_sparse_read_free, qbr_sparse_read_new, qbr_sparse_read_submit,
};

/// How data is read. The default is a plain read from the primary OSD.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadMode {
    /// Which OSD gets the read.
    pub replica: Replica,
    /// Whether holes stay on the OSD, if librados and the OSD's store can do that, and reads of this handle
    /// have found holes lately. The memory gets zeroes for them; but a hole at the end of the range may count
    /// as the end of the object.
    pub is_sparse: bool,
    /// Whether to avoid the library's plain call. That call is cheaper, but fails with `ERANGE` if the
    /// connection is encrypted, and the length of the reply is no multiple of 16.
    pub is_compound: bool,
}

/// What a sparse read has received.
///
/// # Invariants
/// The pointer is valid until drop.
struct SparseRead {
    raw: NonNull<qbr_sparse_read>,
    length: usize,
    holes: Arc<Holes>,
}

// SAFETY: it is plain memory.
unsafe impl Send for SparseRead {}

impl SparseRead {
    /// `None` if the read is not to be sparse, or librados has no sparse reads.
    fn new(mode: ReadMode, length: usize, holes: &Arc<Holes>) -> Option<Self> {
        // SAFETY: no precondition.
        let raw =
            NonNull::new((mode.is_sparse && holes.should_look()).then(|| unsafe { qbr_sparse_read_new() })?)?;
        holes.begin(length);
        Some(Self { raw, length, holes: Arc::clone(holes) })
    }

    /// Copies the result of a read from `offset` on that has succeeded. Returns the number of bytes.
    fn copy(&self, offset: u64, to: Span<'_>) -> Result<usize, Errno> {
        let (mut received, length) = (0, to.length());
        // SAFETY: all pointers are valid, and the function keeps to the length.
        let ret = unsafe {
            qbr_sparse_read_copy(self.raw.as_ptr(), offset, to.as_ptr().cast(), length, &raw mut received)
        };
        self.holes.record(length, received);
        usize::try_from(Errno::check(ret)?).map_err(|_| Errno::EIO)
    }
}

impl Drop for SparseRead {
    fn drop(&mut self) {
        self.holes.end(self.length);
        // SAFETY: the pointer is valid (type invariant). The callback owns `self`, so the library has
        // finished with it.
        unsafe { qbr_sparse_read_free(self.raw.as_ptr()) }
    }
}

impl PoolHandle {
    /// As [`PoolHandle::read`], in any mode. Allocates unless the mode is the default.
    pub fn read_with(
        &self,
        rq: &Request,
        mode: ReadMode,
        object: &CStr,
        to: Span<'_>,
        offset: u64,
    ) -> Operation {
        let sparse = SparseRead::new(mode, to.length(), &self.holes);
        if sparse.is_none() && mode.replica == Replica::Primary && !mode.is_compound || to.length() == 0 {
            return self.read(rq, object, to, offset);
        }
        let result = rq.submit(|token| {
            let promise = token.promise();
            let ended = move |result: Result<usize, Errno>| {
                promise.complete(result.map_or_else(
                    |errno| errno.to_ret().into(),
                    |count| i64::try_from(count).unwrap_or(i64::MAX),
                ));
            };
            // SAFETY: a span stays valid until the promise is completed.
            unsafe { self.submit_read(mode.replica, sparse, object, (to, offset), None, ended) }
        });
        Operation::of(self, result)
    }

    /// Reads `length` bytes from `offset` on into a buffer, for no request. Unless this fails, `ended` is
    /// called once, on any thread, with the buffer and the number of bytes. The caller keeps the connection
    /// until then.
    ///
    /// # Errors
    /// The library's; `EINVAL` if `length` is 0 or exceeds the buffer.
    pub fn read_detached(
        &self,
        mode: ReadMode,
        object: &CStr,
        (offset, length): (u64, usize),
        mut buffer: Buffer,
        canceller: &Canceller,
        ended: impl FnOnce(Result<(Buffer, usize), Errno>) + Send + 'static,
    ) -> Result<(), Errno> {
        // SAFETY: the closure below owns the buffer, and hands it on only when the read has ended.
        let to = unsafe { buffer.detached_span(length) }.filter(|_| length > 0).ok_or(Errno::EINVAL)?;
        let ended = move |result: Result<usize, Errno>| {
            ended(
                result.and_then(|count| if count <= length { Ok((buffer, count)) } else { Err(Errno::EIO) }),
            );
        };
        let sparse = SparseRead::new(mode, length, &self.holes);
        // SAFETY: as above.
        unsafe { self.submit_read(mode.replica, sparse, object, (to, offset), Some(canceller), ended) }
    }

    /// Submits a read that calls `ended` with the number of bytes. After an error `ended` is dropped without
    /// a call.
    ///
    /// # Safety
    /// `to` stays valid until `ended` is called or dropped.
    unsafe fn submit_read(
        &self,
        replica: Replica,
        sparse: Option<SparseRead>,
        object: &CStr,
        (to, offset): (Span<'_>, u64),
        canceller: Option<&Canceller>,
        ended: impl FnOnce(Result<usize, Errno>) + Send + 'static,
    ) -> Result<(), Errno> {
        if let Some(sparse) = sparse {
            // SAFETY: the caller's promise.
            let (read, to) = (sparse.raw.as_ptr(), unsafe { to.detach() });
            let (length, flags) = (to.span().length(), replica.flags());
            let ended =
                move |result: Result<(), Errno>| ended(result.and_then(|()| sparse.copy(offset, to.span())));
            // SAFETY: the handle is valid, the name is copied, and `ended` keeps the read until the library
            // has called back.
            let call = move |io, object, completion| unsafe {
                qbr_sparse_read_submit(read, io, completion, object, offset, length, flags)
            };
            return self.submit_detached(object, Effect::Read, canceller, ended, call);
        }
        // Only a compound operation takes flags, and it stores the number of bytes instead of returning it.
        let count = Arc::new(AtomicUsize::new(0));
        // SAFETY: the caller's promise; `ended` keeps the count.
        let op = unsafe { ReadOp::of_span(replica, to, offset, &count) }?;
        let ended = move |result: Result<(), Errno>| ended(result.map(|()| count.load(Ordering::Acquire)));
        self.submit_detached(object, Effect::Read, canceller, ended, op.into_call())
    }
}
