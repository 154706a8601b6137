// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Compound operations that read an object, and other operations whose reply the library writes to a buffer.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::mem::ManuallyDrop;
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use super::cancel::Canceller;
use super::io::{Operation, Submit};
use super::pending::Effect;
use super::pool::PoolHandle;
use crate::errno::Errno;
use crate::host::{Mutex, Request};
use crate::iov::Span;
use crate::sys::rados::{
    LIBRADOS_OPERATION_BALANCE_READS, LIBRADOS_OPERATION_FULL_TRY, LIBRADOS_OPERATION_LOCALIZE_READS,
    LIBRADOS_OPERATION_ORDER_READS_WRITES, rados_aio_ioctx_selfmanaged_snap_create,
    rados_aio_ioctx_selfmanaged_snap_remove, rados_aio_read_op_operate, rados_buffer_free,
    rados_checksum_type_t_LIBRADOS_CHECKSUM_TYPE_XXHASH64, rados_create_read_op, rados_read_op_assert_exists,
    rados_read_op_checksum, rados_read_op_exec, rados_read_op_read, rados_release_read_op,
};

/// The output of one step of a [`ReadOp`], or of a notify.
#[derive(Debug)]
pub(super) struct Output {
    /// A buffer that the library allocates, and that `Drop` frees.
    pub(super) data: *mut c_char,
    pub(super) length: usize,
    result: c_int,
    /// Our own buffer, for a plain read.
    own: Vec<u8>,
}

// SAFETY: it is plain memory, which may be freed on any thread.
unsafe impl Send for Output {}

impl Output {
    /// An empty output. It is boxed because the library keeps its address.
    pub(super) fn new(own: Vec<u8>) -> Box<Self> {
        Box::new(Self { data: ptr::null_mut(), length: 0, result: 0, own })
    }

    /// The bytes that were received.
    pub(super) fn bytes(&self) -> &[u8] {
        if self.data.is_null() {
            return self.own.get(..self.length.min(self.own.len())).unwrap_or_default();
        }
        #[expect(clippy::disallowed_methods, reason = "private memory")]
        // SAFETY: the library has allocated `length` bytes at `data`, and no longer uses them.
        unsafe {
            std::slice::from_raw_parts(self.data.cast_const().cast(), self.length)
        }
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if !self.data.is_null() {
            // SAFETY: the library has allocated `data`, and left it to us to free.
            unsafe { rados_buffer_free(self.data) }
        }
    }
}

/// Which OSD gets a read. One that is not the primary passes the read on if its copy may be stale.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Replica {
    /// The primary OSD.
    #[default]
    Primary,
    /// One that is chosen at random.
    Any,
    /// The nearest one, by the client's `crush_location`.
    Nearest,
}

impl Replica {
    /// The flags of an operation that such an OSD may answer.
    pub(super) fn flags(self) -> c_int {
        let flags = match self {
            Self::Primary => 0,
            Self::Any => LIBRADOS_OPERATION_BALANCE_READS,
            Self::Nearest => LIBRADOS_OPERATION_LOCALIZE_READS,
        };
        c_int::try_from(flags).unwrap_or(0)
    }
}

/// A compound operation that reads from one object.
#[derive(Debug)]
pub struct ReadOp {
    raw: NonNull<c_void>,
    // Each output is boxed because the library keeps its address.
    #[expect(clippy::vec_box, reason = "the library keeps their addresses")]
    outputs: Vec<Box<Output>>,
    in_order: bool,
    replica: Replica,
}

impl ReadOp {
    /// An operation without steps.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub fn new() -> Result<Self, Errno> {
        // SAFETY: no precondition.
        let raw = unsafe { rados_create_read_op() };
        NonNull::new(raw)
            .map(|raw| Self { raw, outputs: Vec::new(), in_order: false, replica: Replica::Primary })
            .ok_or(Errno::ENOMEM)
    }

    /// An operation that reads into `to` at a replica, and stores the number of bytes in `count`.
    ///
    /// # Safety
    /// `to` and `count` stay valid until the operation has completed.
    pub(super) unsafe fn of_span(
        replica: Replica,
        to: Span<'_>,
        offset: u64,
        count: &AtomicUsize,
    ) -> Result<Self, Errno> {
        let mut op = Self::new()?;
        op.replica = replica;
        // SAFETY: the operation is ours, and the caller promises the rest.
        unsafe {
            rados_read_op_read(
                op.raw.as_ptr(),
                offset,
                to.length(),
                to.as_ptr().cast(),
                count.as_ptr(),
                ptr::null_mut(),
            )
        }
        Ok(op)
    }

    /// Orders the read after all changes of the object that this client has sent before, including those that
    /// have timed out. Otherwise an OSD may answer the read while a change waits for a missing replica or for
    /// a scrub. Not for reads of snapshots.
    #[must_use]
    pub fn in_order(mut self) -> Self {
        self.in_order = true;
        self
    }

    /// The flags of the operation.
    fn flags(&self) -> c_int {
        if !self.in_order {
            return self.replica.flags();
        }
        // In a full pool the library holds back reads that are ordered with writes, unless they have
        // FULL_TRY.
        c_int::try_from(LIBRADOS_OPERATION_ORDER_READS_WRITES | LIBRADOS_OPERATION_FULL_TRY).unwrap_or(0)
    }

    /// The call that submits the operation. The caller keeps the outputs until the operation has completed.
    pub(super) fn into_call(self) -> impl Submit {
        move |io, object, completion| {
            let flags = self.flags();
            // SAFETY: handle and operation are valid, the library copies the name, and the outputs outlive
            // the operation.
            unsafe { rados_aio_read_op_operate(self.raw.as_ptr(), io, completion, object, flags) }
        }
    }

    /// Makes the operation fail with `ENOENT` if the object doesn't exist.
    #[must_use]
    pub fn assert_exists(self) -> Self {
        // SAFETY: the operation is ours.
        unsafe { rados_read_op_assert_exists(self.raw.as_ptr()) }
        self
    }

    /// Adds a call of a method of an object class.
    #[must_use]
    pub fn exec(mut self, class: &CStr, method: &CStr, input: &[u8]) -> Self {
        let mut output = Output::new(Vec::new());
        // SAFETY: the operation is ours, the library copies names and input, and the boxed output lives until
        // the operation has completed, or is leaked.
        unsafe {
            rados_read_op_exec(
                self.raw.as_ptr(),
                class.as_ptr(),
                method.as_ptr(),
                input.as_ptr().cast(),
                input.len(),
                &raw mut output.data,
                &raw mut output.length,
                &raw mut output.result,
            );
        }
        self.outputs.push(output);
        self
    }

    /// Adds the XXH64 of the whole object, with the seed 0. The output has 12 bytes: the number of checksums,
    /// which is 0 for an empty object, and the checksum.
    #[must_use]
    pub fn checksum(mut self) -> Self {
        let (seed, mut output) = ([0_u8; 8], Output::new(vec![0; 12]));
        output.length = output.own.len();
        // SAFETY: as in `exec`.
        unsafe {
            rados_read_op_checksum(
                self.raw.as_ptr(),
                rados_checksum_type_t_LIBRADOS_CHECKSUM_TYPE_XXHASH64,
                seed.as_ptr().cast(),
                seed.len(),
                0,
                0,
                0,
                output.own.as_mut_ptr().cast(),
                output.length,
                &raw mut output.result,
            );
        }
        self.outputs.push(output);
        self
    }

    /// Adds a read of the object's first `max_bytes` bytes.
    #[must_use]
    pub fn read(self, max_bytes: usize) -> Self {
        self.read_from(0, max_bytes)
    }

    /// Adds a read of up to `max_bytes` bytes from `offset` on.
    #[must_use]
    pub fn read_from(mut self, offset: u64, max_bytes: usize) -> Self {
        let mut output = Output::new(vec![0; max_bytes]);
        let place: *mut c_char = output.own.as_mut_ptr().cast();
        // SAFETY: as in `exec`.
        unsafe {
            rados_read_op_read(
                self.raw.as_ptr(),
                offset,
                max_bytes,
                place,
                &raw mut output.length,
                &raw mut output.result,
            );
        }
        self.outputs.push(output);
        self
    }
}

impl Drop for ReadOp {
    fn drop(&mut self) {
        // SAFETY: the operation is ours; a submission has moved out everything that the library still needs.
        unsafe { rados_release_read_op(self.raw.as_ptr()) }
    }
}

/// The answers to a [`ReadOp`].
#[derive(Debug)]
pub struct Replies {
    #[expect(clippy::vec_box, reason = "the library kept their addresses")]
    outputs: Vec<Box<Output>>,
    version: u64,
}

impl Replies {
    /// The output of the step with the index `member`; empty if there is no such step.
    #[must_use]
    pub fn bytes(&self, member: usize) -> &[u8] {
        self.outputs.get(member).map_or(&[], |output| output.bytes())
    }

    /// The answer to the last member.
    #[must_use]
    pub fn last(&self) -> &[u8] {
        self.outputs.last().map_or(&[], |output| output.bytes())
    }

    /// The version of the object that was read; 0 from an [impatient](PoolHandle::impatient) handle.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }
}

/// An operation in flight, with the buffers that the library writes to. They must outlive the operation, even
/// if the future is dropped.
pub(super) struct Pending<T> {
    operation: Operation,
    /// Dropped only after the operation has completed; leaked if the future is dropped earlier.
    buffers: ManuallyDrop<T>,
}

impl<T> Pending<T> {
    /// Waits for completion. Returns the buffers, the operation, and the library's result.
    pub(super) async fn complete(mut self) -> (T, Operation, Result<i64, Errno>) {
        let completed = (&mut self.operation).await;
        // Nothing is in flight any more.
        let buffers = ManuallyDrop::into_inner(self.buffers);
        (buffers, self.operation, completed.and_then(Errno::check))
    }
}

impl PoolHandle {
    /// Submits an operation that writes to `buffers`, whose memory is on the heap.
    pub(super) fn submit_with<T>(
        &self,
        rq: &Request,
        object: &CStr,
        buffers: T,
        call: impl Submit,
    ) -> Pending<T> {
        Pending {
            operation: self.submit(rq, object, Effect::Read, call),
            buffers: ManuallyDrop::new(buffers),
        }
    }

    /// Runs a compound read. The whole operation fails with the error of its first step that fails.
    ///
    /// # Errors
    /// The server's: `ENOENT` without the object, `EOPNOTSUPP` for a method that the OSD doesn't have.
    pub async fn ask(&self, rq: &Request, object: &CStr, mut op: ReadOp) -> Result<Replies, Errno> {
        let outputs = std::mem::take(&mut op.outputs);
        let replies = if let Some(patience) = self.patience {
            // On the heap, which keeps the future of other reads small.
            Box::pin(self.ask_briefly(rq, object, Replies { outputs, version: 0 }, op, patience)).await?
        } else {
            let (outputs, operation, result) =
                self.submit_with(rq, object, outputs, op.into_call()).complete().await;
            result?;
            Replies { outputs, version: operation.version() }
        };
        for output in &replies.outputs {
            Errno::check(output.result.into())?;
        }
        Ok(replies)
    }

    /// See [`PoolHandle::impatient`]. The library writes to the outputs in `replies`.
    async fn ask_briefly(
        &self,
        rq: &Request,
        object: &CStr,
        replies: Replies,
        op: ReadOp,
        patience: Duration,
    ) -> Result<Replies, Errno> {
        let questions = &self.cluster().questions;
        if questions.is_open(self.id(), object) {
            return Err(Errno::ETIMEDOUT);
        }
        let (replies, (woken, alarm)) = (Arc::new(Mutex::new(Some(replies))), rq.sleep_with_alarm(patience));
        let question = self.submit_question(object, (Arc::clone(&replies), alarm), op.into_call());
        let (slept, question) = (woken.await, question?);
        let Some((_, result)) = question.ended() else {
            questions.leave(question);
            return slept.and(Err(Errno::ETIMEDOUT));
        };
        let replies = replies.lock().take();
        result.and(replies.ok_or(Errno::EIO))
    }

    /// As [`PoolHandle::ask`], for no request and without the replies; `ended` is as for
    /// [`PoolHandle::change_detached`].
    ///
    /// # Errors
    /// The library's.
    pub fn ask_detached(
        &self,
        object: &CStr,
        mut op: ReadOp,
        canceller: &Canceller,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) -> Result<(), Errno> {
        let outputs = std::mem::take(&mut op.outputs);
        let ended = move |result| {
            drop(outputs);
            ended(result);
        };
        self.submit_detached(object, Effect::Read, Some(canceller), ended, op.into_call())
    }

    /// Tests whether the object exists: 0 or `ENOENT`. The test is ordered after all changes of the object
    /// that this client has sent before.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub fn exists_in_order(&self, rq: &Request, object: &CStr) -> Result<Operation, Errno> {
        Ok(self.submit(rq, object, Effect::Read, ReadOp::new()?.in_order().assert_exists().into_call()))
    }

    /// As [`PoolHandle::exists`], from a replica.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub fn exists_at(&self, rq: &Request, replica: Replica, object: &CStr) -> Result<Operation, Errno> {
        if replica == Replica::Primary {
            return Ok(self.exists(rq, object));
        }
        let mut op = ReadOp::new()?.assert_exists();
        op.replica = replica;
        Ok(self.submit(rq, object, Effect::Read, op.into_call()))
    }

    /// Allocates the id of a new self-managed snapshot in this pool.
    ///
    /// # Errors
    /// The monitor's.
    pub async fn create_snapshot_id(&self, rq: &Request) -> Result<u64, Errno> {
        // Moving a vector does not move its heap memory, so the pointer stays valid.
        let mut id = vec![0];
        let place = id.as_mut_ptr();
        let pending = self.submit_with(rq, c"", id, move |io, _, completion| {
            // SAFETY: the handle is valid, and `id` outlives the operation.
            unsafe { rados_aio_ioctx_selfmanaged_snap_create(io, place, completion) };
            0
        });
        let (mut id, _, result) = pending.complete().await;
        result.and_then(|_| id.pop().ok_or(Errno::EIO))
    }

    /// Releases the id of a self-managed snapshot. The OSDs then delete the data that only this snapshot
    /// kept.
    ///
    /// # Errors
    /// The monitor's.
    pub async fn remove_snapshot_id(&self, rq: &Request, id: u64) -> Result<(), Errno> {
        let done = self.submit(rq, c"", Effect::Change, move |io, _, completion| {
            // SAFETY: the handle is valid.
            unsafe { rados_aio_ioctx_selfmanaged_snap_remove(io, id, completion) };
            0
        });
        Errno::check(done.await?).map(drop)
    }

    /// Fails if the pool may have the flag `eio`. librados then fails each operation at once, but crashes
    /// after it has refused a watch or a notification.
    ///
    /// # Errors
    /// `EIO`. Any other error is left to the caller's next operation.
    pub async fn check_no_eio_flag(&self, rq: &Request, object: &CStr) -> Result<(), Errno> {
        if self.exists(rq, object).await.and_then(Errno::check) == Err(Errno::EIO) {
            return Err(Errno::EIO);
        }
        self.cluster().failing_pools.lock().remove(&self.id());
        Ok(())
    }
}
