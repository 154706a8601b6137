// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Runs one operation on several children concurrently. Each child has a slot, with a private buffer and the result.
//!
//! The last child's operation runs in the request's coroutine, the others in new coroutines. If an operation completes without
//! yielding, the next operation reuses its coroutine. The request is woken once, when all operations have completed.

use std::cell::UnsafeCell;
use std::future::poll_fn;
use std::mem::{self, ManuallyDrop};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicI64, AtomicPtr, Ordering};
use std::task::Poll;

use super::child::Child;
use super::event::QuorumEvent;
use super::operation_count::OperationCount;
use crate::errno::Errno;
use crate::host::memory::Memory;
use crate::host::pool::Pooled;
use crate::host::request::Request;
use crate::iov::GuestIov;
use crate::range::ByteRange;
use crate::sys::host::{
    qbr_host_child_run, qbr_host_child_start, QEMUIOVector, QbrChildIo, QbrChildOp, QBR_CHILD_DISCARD,
    QBR_CHILD_FLUSH, QBR_CHILD_READ, QBR_CHILD_WRITE, QBR_CHILD_WRITE_ZEROES,
};

/// The operation to run on the children.
#[derive(Debug, Clone, Copy)]
pub enum Op<'rq> {
    /// Read into the slot's memory.
    Read,
    /// Write guest memory, with request flags.
    Write(&'rq GuestIov<'rq>, u32),
    /// Write what another slot has read.
    Copy {
        /// The index of the source slot.
        from: usize,
    },
    /// Write zeroes, with request flags.
    WriteZeroes(u32),
    /// Discard.
    Discard,
    /// Make what was written durable.
    Flush,
}

/// One operation, to be run on several children.
#[derive(Debug, Clone, Copy)]
pub struct Job<'rq> {
    /// What to do.
    pub op: Op<'rq>,
    /// The range on each child.
    pub range: ByteRange,
    /// If set, each failure of a child is reported at once.
    pub event: Option<QuorumEvent>,
}

/// How a child takes part in a [`Job`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The child's slot keeps its last result.
    Skipped,
    /// The operation fails with this error, without reaching the child.
    Refused(Errno),
    /// The child runs the operation.
    Chosen,
}

/// One child's operation.
#[derive(Debug, Default)]
#[repr(C)]
struct Slot {
    /// The descriptor for C. It is the first field, so its address is the slot's. Written only while no operation is in flight.
    io: UnsafeCell<QbrChildIo>,
    result: AtomicI64,
    /// Valid while the operation is in flight.
    group: AtomicPtr<Group>,
    /// The next slot in the queue of operations that have not started.
    next: AtomicPtr<Slot>,
}

/// The state that the operations of one [`ChildOperations::run`] share.
#[derive(Debug)]
struct Group {
    pending: OperationCount,
    /// Valid while operations are in flight: `host::block_on` waits for them.
    request: AtomicPtr<Request>,
    /// The event to send if a child fails. Written only while no operation is in flight.
    event: UnsafeCell<Option<QuorumEvent>>,
    /// The head of the queue of operations to be started.
    queued: AtomicPtr<Slot>,
    /// The slot whose operation was started last, while `start` is running. If a completion finds its own slot here, its
    /// coroutine has not yielded.
    starting: AtomicPtr<Slot>,
}

/// Buffers and state for one operation on each child. A pool reuses them.
#[derive(Debug, Default)]
pub struct ChildOperations(Option<Box<Inner>>);

/// The heap allocation that operations in flight point to.
///
/// # Invariants
/// While operations are in flight, [`ChildOperations::run`] borrows this value or has leaked it. So it neither moves nor is
/// freed.
#[derive(Debug)]
struct Inner {
    group: Group,
    slots: Vec<Slot>,
    memory: Memory,
    /// The size of each slot's buffer in bytes.
    capacity: usize,
}

// SAFETY: the pointers in the slots are only dereferenced while operations are in flight.
unsafe impl Send for ChildOperations {}
// SAFETY: a shared reference only reads the atomic results and the buffers, and no operation writes to the buffers meanwhile.
unsafe impl Sync for ChildOperations {}

impl ChildOperations {
    /// Runs a job on the children, and waits for all of them. `target` is called once with each child's index.
    ///
    /// # Errors
    /// `EINVAL` if there are more children than slots, or the range exceeds a slot's buffer. [`ChildOperations::result`] has the
    /// results of the children.
    pub async fn run(
        &mut self,
        rq: &Request,
        children: &[Child],
        job: Job<'_>,
        target: impl Fn(usize) -> Target,
    ) -> Result<(), Errno> {
        let Job { op, range, event } = job;
        // The slots must stay untouched until all operations have completed, even if this future is dropped.
        let guard = LeakOnDrop(self);
        let Some(inner) = guard.0 .0.as_deref() else { return Err(Errno::EINVAL) };
        let private = matches!(op, Op::Read | Op::Copy { .. });
        if children.len() > inner.slots.len() || (private && range.len() > inner.capacity) {
            guard.disarm();
            return Err(Errno::EINVAL);
        }
        // SAFETY: no operation is in flight, so this function has exclusive access.
        unsafe { inner.group.event.get().write(event) }
        if let Some((last, queued)) = inner.queue(children, job, target) {
            inner.group.request.store(ptr::from_ref(rq).cast_mut(), Ordering::Relaxed);
            inner.group.pending.begin(queued);
            inner.group.start();
            inner.group.run_here(last);
            inner.group.all_ended(rq).await;
        }
        guard.disarm();
        Ok(())
    }

    /// The result of a slot's last operation.
    ///
    /// # Errors
    /// The child's error.
    pub fn result(&self, slot: usize) -> Result<i64, Errno> {
        let slot = self.0.as_ref().and_then(|inner| inner.slots.get(slot));
        Errno::check(slot.map_or(0, |slot| slot.result.load(Ordering::Relaxed)))
    }

    /// The first `bytes` bytes of a slot's buffer; empty if the buffer is shorter.
    #[must_use]
    pub fn bytes(&self, slot: usize, bytes: usize) -> &[u8] {
        let Some(inner) = &self.0 else { return &[] };
        if slot >= inner.slots.len() || bytes > inner.capacity {
            return &[];
        }
        let start = inner.memory.base().as_ptr().wrapping_add(slot.saturating_mul(inner.capacity));
        // Neither the guest nor a child can write here: the memory is private, and no operation is in flight during this borrow.
        #[expect(clippy::disallowed_methods, reason = "private memory")]
        // SAFETY: within the mapping of `count * capacity` bytes, which was initialised by the system; see above.
        unsafe {
            std::slice::from_raw_parts(start, bytes)
        }
    }

    /// Copies `bytes` bytes at offset `at` from one slot's buffer to the same offset in another slot's buffer.
    pub fn copy(&mut self, from: usize, to: usize, at: usize, bytes: usize) {
        let Some(inner) = &mut self.0 else { return };
        let fits = at.checked_add(bytes).is_some_and(|end| end <= inner.capacity);
        if from == to || from.max(to) >= inner.slots.len() || !fits {
            return;
        }
        let place = |slot: usize| {
            inner.memory.base().as_ptr().wrapping_add(slot.saturating_mul(inner.capacity).saturating_add(at))
        };
        // SAFETY: both ranges are within the mapping, and in different slots. The mutable borrow excludes all other access.
        unsafe { place(to).copy_from_nonoverlapping(place(from), bytes) }
    }
}

impl Pooled for ChildOperations {
    fn new(count: usize, capacity: usize) -> Result<Self, Errno> {
        let mut slots = Vec::new();
        slots.try_reserve_exact(count).map_err(|_| Errno::ENOMEM)?;
        let memory = Memory::new(count.checked_mul(capacity).ok_or(Errno::ENOMEM)?)?;
        let group = Group {
            pending: OperationCount::new(),
            request: AtomicPtr::default(),
            event: UnsafeCell::new(None),
            queued: AtomicPtr::default(),
            starting: AtomicPtr::default(),
        };
        slots.resize_with(count, Slot::default);
        Ok(Self(Some(Box::new(Inner { group, slots, memory, capacity }))))
    }

    fn count(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.slots.len())
    }

    fn footprint(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.memory.bytes())
    }
}

impl Inner {
    /// Fills in the descriptors of the chosen slots, and queues all but the last one. Returns that slot and the length of the queue.
    /// No operation may be in flight.
    fn queue(
        &self,
        children: &[Child],
        job: Job<'_>,
        target: impl Fn(usize) -> Target,
    ) -> Option<(&Slot, usize)> {
        let (mut last, mut link, mut queued) = (None, &self.group.queued, 0_usize);
        for (index, (slot, child)) in self.slots.iter().zip(children).enumerate() {
            let refusal = match target(index) {
                Target::Skipped => continue,
                Target::Refused(errno) => Some(errno),
                Target::Chosen => None,
            };
            let from = if let Op::Copy { from } = job.op { from } else { index };
            let buffer = self.memory.base().as_ptr().wrapping_add(from.saturating_mul(self.capacity));
            // SAFETY: no operation is in flight, so this function has exclusive access to the descriptor.
            unsafe { slot.io.get().write(describe(job.op, *child, job.range, buffer.cast())) }
            if let Some(errno) = refusal {
                self.group.end(slot, errno.to_ret().into());
                continue;
            }
            slot.group.store(ptr::from_ref(&self.group).cast_mut(), Ordering::Relaxed);
            if let Some(previous) = last.replace(slot) {
                link.store(ptr::from_ref(previous).cast_mut(), Ordering::Relaxed);
                (link, queued) = (&previous.next, queued.saturating_add(1));
            }
        }
        link.store(ptr::null_mut(), Ordering::Release);
        last.map(|last| (last, queued))
    }
}

impl Group {
    /// Starts the queued operations. Each gets a new coroutine, unless it reuses the coroutine of the previous operation.
    fn start(&self) {
        while let Some(slot) = self.next_slot() {
            self.starting.store(slot, Ordering::Relaxed);
            // SAFETY: the slot is valid and unchanged until `completed` is called, or is leaked (`LeakOnDrop`).
            unsafe { qbr_host_child_start(slot.cast()) }
        }
        self.starting.store(ptr::null_mut(), Ordering::Relaxed);
    }

    /// Runs a slot's operation in the calling coroutine.
    fn run_here(&self, slot: &Slot) {
        // SAFETY: the slot is valid and unchanged until the call returns.
        let result = unsafe { qbr_host_child_run(slot.io.get()) };
        self.end(slot, result);
    }

    /// Pops the next slot from the queue. Each slot is popped once, by `start` or by `completed`.
    fn next_slot(&self) -> Option<*mut Slot> {
        let mut slot = self.queued.load(Ordering::Acquire);
        loop {
            if slot.is_null() {
                return None;
            }
            // SAFETY: a queued slot is valid until its operation has completed.
            let next = unsafe { (*slot).next.load(Ordering::Relaxed) };
            match self.queued.compare_exchange(slot, next, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return Some(slot),
                Err(now) => slot = now,
            }
        }
    }

    /// Stores the result of a slot's operation, and reports a failure.
    fn end(&self, slot: &Slot, result: i64) {
        slot.result.store(result, Ordering::Relaxed);
        let Err(errno) = Errno::check(result) else { return };
        // SAFETY: written before the first operation began.
        let event = unsafe { *self.event.get() };
        // SAFETY: written before the operation began; C has only read it.
        let child = unsafe { (*slot.io.get()).child };
        if let (Some(event), Some(child)) = (event, NonNull::new(child)) {
            // SAFETY: a child stays attached while it has an operation in flight.
            event.bad(unsafe { Child::from_raw(child) }, Some(errno));
        }
    }

    /// Waits until all started operations have completed.
    async fn all_ended(&self, rq: &Request) {
        // Children that answer at once, from a cache for example, are done by now.
        if self.pending.only_starter_left() {
            return;
        }
        rq.begin_operation();
        if self.pending.end() {
            rq.complete_operation();
        }
        poll_fn(|_| if self.pending.all_ended() { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

/// Leaks the slots if the future is dropped early: the children may still access them.
struct LeakOnDrop<'a>(&'a mut ChildOperations);

impl LeakOnDrop<'_> {
    /// Prevents the leak. Call it when no operation is in flight.
    fn disarm(self) {
        let _nothing_to_leak = ManuallyDrop::new(self);
    }
}

impl Drop for LeakOnDrop<'_> {
    fn drop(&mut self) {
        let _leaked = ManuallyDrop::new(mem::take(self.0));
    }
}

/// Builds the C descriptor of an operation.
fn describe(op: Op<'_>, child: Child, range: ByteRange, buffer: *mut std::ffi::c_void) -> QbrChildIo {
    let (op, flags, qiov): (QbrChildOp, u32, *mut QEMUIOVector) = match op {
        Op::Read => (QBR_CHILD_READ, 0, ptr::null_mut()),
        Op::Write(iov, flags) => (QBR_CHILD_WRITE, flags, iov.as_raw()),
        Op::Copy { .. } => (QBR_CHILD_WRITE, 0, ptr::null_mut()),
        Op::WriteZeroes(flags) => (QBR_CHILD_WRITE_ZEROES, flags, ptr::null_mut()),
        Op::Discard => (QBR_CHILD_DISCARD, 0, ptr::null_mut()),
        Op::Flush => (QBR_CHILD_FLUSH, 0, ptr::null_mut()),
    };
    QbrChildIo {
        op,
        flags,
        child: child.as_raw(),
        offset: range.offset(),
        bytes: range.bytes(),
        qiov,
        buffer,
        done: Some(completed),
        ..QbrChildIo::default()
    }
}

/// The completion callback of a child's operation. Runs in the operation's coroutine, and returns the next operation for that
/// coroutine, or NULL.
unsafe extern "C" fn completed(io: *mut QbrChildIo, result: i64) -> *mut QbrChildIo {
    let raw: *mut Slot = io.cast();
    // SAFETY: `start` passed the address of a slot, which is valid until this callback has run; `io` is the slot's first field.
    let slot = unsafe { &*raw };
    // SAFETY: the pointer is valid until this operation decrements the count below.
    let group = unsafe { &*slot.group.load(Ordering::Relaxed) };
    group.end(slot, result);
    let request = group.request.load(Ordering::Relaxed);
    let mut next = ptr::null_mut();
    if group.starting.load(Ordering::Relaxed) == raw {
        // The operation has not yielded, so `start` is still waiting for it. This coroutine can run the next operation, which
        // saves creating another.
        if let Some(slot) = group.next_slot() {
            group.starting.store(slot, Ordering::Relaxed);
            next = slot;
        }
    }
    // Unless this was the last operation, the slot and the request may be freed after the decrement.
    if group.pending.end() {
        // SAFETY: the request still counts the group as one operation in flight, so `block_on` keeps the request alive.
        unsafe { (*request).complete_operation() }
    }
    next.cast()
}
