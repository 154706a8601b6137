// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Runs one operation on several children concurrently. Each child has a slot, with a private buffer and the
//! result.
//!
//! Each operation runs in a new coroutine. If one completes without yielding, the next operation reuses its
//! coroutine. The last operation may run in the request's own coroutine instead, which is cheaper, but can't
//! be abandoned. The request is woken once, when all operations have completed, unless a [`Watchlist`] wakes
//! it earlier.

use std::cell::UnsafeCell;
use std::mem::{self, ManuallyDrop};
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicPtr, AtomicU64, AtomicUsize, Ordering};

use super::child::Child;
use super::event::QuorumEvent;
use super::failures::{FailedOp, Failure, Failures};
use super::watchlist::{Latch, Watchlist};
use crate::errno::Errno;
use crate::host::arena::{Extent, Pin};
use crate::host::clock;
use crate::host::memory::Memory;
use crate::host::pool::Pooled;
use crate::host::request::Request;
use crate::host::stats::Stats;
use crate::invariant::{OrBroken, broken, check_within};
use crate::iov::GuestIov;
use crate::range::ByteRange;
use crate::sys::host::{
    QBR_CHILD_BLOCK_STATUS, QBR_CHILD_FLUSH, QBR_CHILD_READ, QBR_CHILD_WRITE, QBR_CHILD_WRITE_ZEROES,
    QEMUIOVector, QbrChildIo, QbrChildOp, qbr_host_child_run, qbr_host_child_start,
};

/// The result of an operation that has not completed.
const PENDING: i64 = i64::MIN;

/// The operation to run on the children.
#[derive(Debug, Clone, Copy)]
pub enum Op<'rq> {
    /// Read into the slot's memory.
    Read,
    /// Write guest memory, with request flags.
    Write(&'rq GuestIov<'rq>, u32),
    /// Write the beginning of an extent, with request flags.
    WriteExtent(&'rq Extent, u32),
    /// Write the content of one slot's buffer.
    Copy {
        /// The index of the source slot.
        from: usize,
        /// Request flags.
        flags: u32,
    },
    /// Write zeroes, with request flags.
    WriteZeroes(u32),
    /// Make what was written durable.
    Flush,
    /// Query the block status, with `BDRV_WANT_*` flags. The result is `BDRV_BLOCK_*`; see also
    /// [`ChildOperations::reach`].
    BlockStatus(u32),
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
    /// The child runs the operation. Has the child's row in the node's statistics.
    Chosen(usize),
}

/// One child's operation.
#[derive(Debug, Default)]
#[repr(C)]
struct Slot {
    /// The descriptor for C. It is the first field, so its address is the slot's. Written only while no
    /// operation is in flight.
    io: UnsafeCell<QbrChildIo>,
    result: AtomicI64,
    /// For how many bytes a block status holds.
    reach: AtomicI64,
    /// How long the last operation that reached the child took, in nanoseconds.
    latency: AtomicU64,
    /// See [`Target::Chosen`].
    row: AtomicUsize,
    /// Valid while the operation is in flight.
    group: AtomicPtr<Group>,
    /// The next slot in the queue of operations that have not started.
    next: AtomicPtr<Slot>,
}

/// The state that the operations of one [`ChildOperations::start`] share.
#[derive(Debug)]
struct Group {
    latch: Arc<Latch>,
    /// The event to send if a child fails. Written only while no operation is in flight.
    event: UnsafeCell<Option<QuorumEvent>>,
    /// Gets the operations that fail. Written only while no operation is in flight.
    failures: Option<Arc<Failures>>,
    /// Counts the operations. Written together with `failures`.
    stats: Stats,
    /// When the operations were started, by [`clock::now`].
    begun: AtomicU64,
    /// The head of the queue of operations to be started.
    queued: AtomicPtr<Slot>,
    /// The slot whose operation was started last, while `start` is running. If a completion finds its own
    /// slot here, its coroutine has not yielded.
    starting: AtomicPtr<Slot>,
}

/// Buffers and state for one operation on each child. A pool reuses them.
#[derive(Debug, Default)]
pub struct ChildOperations(Option<Box<Inner>>);

/// The heap allocation that operations in flight point to.
///
/// # Invariants
/// While operations are in flight, a [`Running`] borrows this value, an [`Abandoned`] owns it, or one of them
/// has leaked it. So it neither moves nor is freed.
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
// SAFETY: a shared reference only reads the atomic results and the buffers, and no operation writes to the
// buffers meanwhile.
unsafe impl Sync for ChildOperations {}

impl ChildOperations {
    /// Makes all later operations report to `failures` and `stats`. Only the first call counts, as a pool
    /// belongs to one node.
    #[inline]
    pub fn report_to(&mut self, failures: &Arc<Failures>, stats: &Stats) {
        if let Some(inner) = self.0.as_deref_mut().filter(|inner| inner.group.failures.is_none()) {
            inner.group.failures = Some(Arc::clone(failures));
            inner.group.stats = stats.clone();
        }
    }

    /// Starts a job on the children. `target` is called once with each child's index. With `runs_last_here`
    /// the last operation runs in the caller's coroutine, and has completed when this returns.
    ///
    /// # Errors
    /// `EINVAL` if there are more children than slots, or the range exceeds its memory.
    /// [`ChildOperations::result`] has the results of the children.
    #[inline]
    pub fn start<'a>(
        &'a mut self,
        rq: &'a Request,
        children: &[Child],
        job: Job<'a>,
        runs_last_here: bool,
        target: impl Fn(usize) -> Target,
    ) -> Result<Running<'a>, Errno> {
        let fits = |inner: &Inner| {
            let capacity = match job.op {
                Op::Read | Op::Copy { .. } => inner.capacity,
                Op::WriteExtent(extent, _) => extent.bytes(),
                _ => usize::MAX,
            };
            children.len() <= inner.slots.len() && job.range.len() <= capacity
        };
        if !self.0.as_deref().is_some_and(fits) {
            return Err(Errno::EINVAL);
        }
        let mut running = Running { operations: self, rq, job, stage: Stage::Ended };
        if let Some(inner) = running.operations.0.as_deref() {
            // SAFETY: no operation is in flight, so this function has exclusive access.
            unsafe { inner.group.event.get().write(job.event) }
            let (own, queued) = inner.queue(children, job, runs_last_here, target);
            inner.group.latch.request.store(ptr::from_ref(rq).cast_mut(), Ordering::Relaxed);
            inner.group.latch.pending.begin(queued);
            inner.group.begun.store(clock::now(), Ordering::Relaxed);
            running.stage = Stage::Awake;
            inner.group.start();
            if let Some(own) = own {
                inner.group.run_here(own);
            }
        }
        Ok(running)
    }

    /// The result of a slot's last operation.
    ///
    /// # Errors
    /// The child's error; `EIO` if there is no such slot.
    #[track_caller]
    pub fn result(&self, slot: usize) -> Result<i64, Errno> {
        let slot = self.0.as_ref().and_then(|inner| inner.slots.get(slot));
        Errno::check(slot.or_broken()?.result.load(Ordering::Relaxed))
    }

    /// For how many bytes the block status of a slot holds.
    #[must_use]
    pub fn reach(&self, slot: usize) -> i64 {
        let slot = self.0.as_ref().and_then(|inner| inner.slots.get(slot));
        slot.map_or(0, |slot| slot.reach.load(Ordering::Relaxed))
    }

    /// How long a slot's operation took, in nanoseconds; `None` if it has failed.
    #[inline]
    #[must_use]
    pub fn latency(&self, slot: usize) -> Option<u64> {
        let slot = self.0.as_ref()?.slots.get(slot)?;
        (slot.result.load(Ordering::Relaxed) >= 0).then(|| slot.latency.load(Ordering::Relaxed))
    }

    /// Copies guest memory to a slot's buffer.
    ///
    /// # Errors
    /// As for [`ChildOperations::bytes`].
    #[track_caller]
    pub fn fill(&mut self, slot: usize, iov: &GuestIov<'_>) -> Result<(), Errno> {
        let target = self.start_of(slot, 0, iov.bytes())?;
        // SAFETY: the bytes are within the slot's buffer. The mutable borrow excludes all other access.
        unsafe { iov.copy_out(0, target, iov.bytes()) }
    }

    /// Copies private memory to a slot's buffer.
    ///
    /// # Errors
    /// As for [`ChildOperations::bytes`].
    #[track_caller]
    pub fn store(&mut self, slot: usize, bytes: &[u8]) -> Result<(), Errno> {
        let target = self.start_of(slot, 0, bytes.len())?;
        // SAFETY: the bytes are within the slot's buffer. The mutable borrow excludes all other access.
        unsafe { target.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) }
        Ok(())
    }

    /// `length` bytes from offset `at` of a slot's buffer.
    ///
    /// # Errors
    /// `EIO` if there is no such slot, or its buffer is shorter.
    #[track_caller]
    pub fn bytes(&self, slot: usize, at: usize, length: usize) -> Result<&[u8], Errno> {
        let start = self.start_of(slot, at, length)?;
        // Neither the guest nor a child can write here: the memory is private, and no operation is in flight
        // during this borrow.
        #[expect(clippy::disallowed_methods, reason = "private memory")]
        // SAFETY: within the mapping of `count * capacity` bytes, which was initialised by the system; see
        // above.
        Ok(unsafe { std::slice::from_raw_parts(start, length) })
    }

    /// Copies `bytes` bytes at offset `at` from one slot's buffer to the same offset in another slot's
    /// buffer.
    ///
    /// # Errors
    /// As for [`ChildOperations::bytes`].
    #[track_caller]
    pub fn copy(&mut self, from: usize, to: usize, at: usize, bytes: usize) -> Result<(), Errno> {
        let (source, target) = (self.start_of(from, at, bytes)?, self.start_of(to, at, bytes)?);
        if from != to {
            // SAFETY: both ranges are within the mapping, and in different slots. The mutable borrow excludes
            // all other access.
            unsafe { target.copy_from_nonoverlapping(source, bytes) }
        }
        Ok(())
    }

    /// The first byte of a range that is within a slot's buffer.
    #[track_caller]
    fn start_of(&self, slot: usize, at: usize, length: usize) -> Result<*mut u8, Errno> {
        let inner = self.0.as_deref().filter(|inner| slot < inner.slots.len()).or_broken()?;
        check_within(at, length, inner.capacity).map(|()| inner.buffer(slot).wrapping_add(at))
    }
}

impl Pooled for ChildOperations {
    fn new(count: usize, capacity: usize) -> Result<Self, Errno> {
        let mut slots = Vec::new();
        slots.try_reserve_exact(count).map_err(|_| Errno::ENOMEM)?;
        let memory = Memory::new(count.checked_mul(capacity).ok_or(Errno::ENOMEM)?)?;
        let group = Group {
            latch: Latch::new(),
            event: UnsafeCell::new(None),
            failures: None,
            stats: Stats::default(),
            begun: AtomicU64::new(0),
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
    /// The start of a slot's buffer.
    fn buffer(&self, slot: usize) -> *mut u8 {
        self.memory.base().as_ptr().wrapping_add(slot.saturating_mul(self.capacity))
    }

    /// The result of a slot's operation; `None` while it is in flight. `EIO` if there is no such slot.
    fn outcome(&self, slot: usize) -> Option<Result<i64, Errno>> {
        let Some(slot) = self.slots.get(slot) else { return Some(Err(broken())) };
        let result = slot.result.load(Ordering::Acquire);
        (result != PENDING).then(|| Errno::check(result))
    }

    /// Fills in the descriptors of the chosen slots, and queues them. With `keeps_last` the last one is
    /// returned instead. Also returns the length of the queue. No operation may be in flight.
    fn queue(
        &self,
        children: &[Child],
        job: Job<'_>,
        keeps_last: bool,
        target: impl Fn(usize) -> Target,
    ) -> (Option<&Slot>, usize) {
        let (mut last, mut link, mut queued) = (None, &self.group.queued, 0_usize);
        for (index, (slot, child)) in self.slots.iter().zip(children).enumerate() {
            let refusal = match target(index) {
                Target::Skipped => continue,
                Target::Refused(errno) => Some(errno),
                Target::Chosen(row) => {
                    slot.row.store(row, Ordering::Relaxed);
                    self.group.stats.child_asked(row);
                    None
                }
            };
            let buffer = match job.op {
                Op::WriteExtent(extent, _) => extent.as_ptr(),
                Op::Copy { from, .. } => self.buffer(from),
                _ => self.buffer(index),
            };
            let io = describe(job.op, *child, job.range, buffer.cast(), slot.reach.as_ptr());
            // SAFETY: no operation is in flight, so this function has exclusive access to the descriptor.
            unsafe { slot.io.get().write(io) }
            if let Some(errno) = refusal {
                self.group.fail(slot, errno, false);
                continue;
            }
            slot.group.store(ptr::from_ref(&self.group).cast_mut(), Ordering::Relaxed);
            slot.result.store(PENDING, Ordering::Relaxed);
            if let Some(next) = if keeps_last { last.replace(slot) } else { Some(slot) } {
                link.store(ptr::from_ref(next).cast_mut(), Ordering::Relaxed);
                (link, queued) = (&next.next, queued.saturating_add(1));
            }
        }
        link.store(ptr::null_mut(), Ordering::Release);
        (last, queued)
    }
}

impl Group {
    /// Starts the queued operations. Each gets a new coroutine, unless it reuses the coroutine of the
    /// previous operation.
    fn start(&self) {
        while let Some(slot) = self.next_slot() {
            self.starting.store(slot, Ordering::Relaxed);
            // SAFETY: the slot is valid and unchanged until `completed` is called, or is leaked (invariant of
            // `Inner`).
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
    #[inline]
    fn end(&self, slot: &Slot, result: i64) {
        let latency = clock::now().saturating_sub(self.begun.load(Ordering::Relaxed));
        slot.latency.store(latency, Ordering::Relaxed);
        self.stats.child_answered(slot.row.load(Ordering::Relaxed), latency);
        match Errno::check(result) {
            Ok(_) => slot.result.store(result, Ordering::Release),
            Err(errno) => self.fail(slot, errno, true),
        }
    }

    /// Stores and reports the error of a slot's operation. One that `has_run` has reached the child.
    #[cold]
    fn fail(&self, slot: &Slot, errno: Errno, has_run: bool) {
        // SAFETY: written before the first operation began.
        let event = unsafe { *self.event.get() };
        // SAFETY: written before the operation began; C has only read it.
        let io = unsafe { &*slot.io.get() };
        // SAFETY: a child stays attached while it has an operation in flight.
        let child = NonNull::new(io.child).map(|child| unsafe { Child::from_raw(child) });
        if let (Some(failures), Some(child)) = (self.failures.as_ref().filter(|_| has_run), child) {
            let op = match io.op {
                QBR_CHILD_READ => FailedOp::Read,
                QBR_CHILD_FLUSH => FailedOp::Flush,
                QBR_CHILD_BLOCK_STATUS => FailedOp::BlockStatus,
                _ => FailedOp::Change,
            };
            let range = ByteRange::new(io.offset, io.bytes).unwrap_or(ByteRange::EMPTY);
            failures.push(Failure { child, op, range, flags: io.flags, errno });
        }
        slot.result.store(errno.to_ret().into(), Ordering::Release);
        if let (Some(event), Some(child)) = (event, child) {
            event.bad(child, Some(errno));
        }
    }
}

/// Where the request of a [`Running`] is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It holds the starter's count, so no operation wakes it.
    Awake,
    /// It has released the starter's count.
    Asleep,
    /// Its slots have no operation in flight.
    Ended,
}

/// A job whose operations may be in flight. If it is dropped early, as in a panic, the slots are leaked, and
/// `host::block_on` still waits for the operations.
#[derive(Debug)]
pub struct Running<'a> {
    operations: &'a mut ChildOperations,
    rq: &'a Request,
    job: Job<'a>,
    stage: Stage,
}

impl Running<'_> {
    /// Whether all operations have completed. Never waits.
    #[inline]
    pub fn has_ended(&mut self) -> bool {
        if self.latch().is_none_or(|latch| latch.pending.only_starter_left()) {
            self.stage = Stage::Ended;
        }
        self.stage == Stage::Ended
    }

    /// Waits until all operations have completed, or the `watchlist` wakes the request. Calls `asleep` once
    /// the latter is possible. The request must have no other operation in flight.
    #[inline]
    pub async fn wait(&mut self, watchlist: &Watchlist, asleep: impl FnOnce()) {
        let Some(inner) = self.operations.0.as_deref().filter(|_| self.stage == Stage::Awake) else { return };
        let latch = &inner.group.latch;
        watchlist.add(latch);
        self.rq.begin_operation();
        self.stage = Stage::Asleep;
        if latch.pending.end_interruptibly() {
            self.rq.complete_operation();
        } else {
            asleep();
        }
        self.rq.wait_all().await;
        self.stage = if latch.pending.all_ended() { Stage::Ended } else { Stage::Awake };
    }

    /// The result of a slot's operation; `None` while it is in flight.
    #[must_use]
    pub fn outcome(&self, slot: usize) -> Option<Result<i64, Errno>> {
        self.operations.0.as_deref()?.outcome(slot)
    }

    /// Ends the job without the operations in flight, whose result becomes `errno`. They keep their slots and
    /// buffers, and the caller's [`ChildOperations`] get new ones with the results and the data of the
    /// completed reads.
    ///
    /// Returns `None` and changes nothing if the operations use guest memory, or if memory is short.
    pub fn abandon(&mut self, errno: Errno) -> Option<Abandoned> {
        let old = self.operations.0.as_deref()?;
        if self.stage != Stage::Awake || matches!(self.job.op, Op::Write(..)) {
            return None;
        }
        let replacement = ChildOperations::new(old.slots.len(), old.capacity).ok()?;
        let new = replacement.0.as_deref()?;
        for (index, (from, to)) in old.slots.iter().zip(&new.slots).enumerate() {
            let outcome = old.outcome(index).unwrap_or(Err(errno));
            to.result.store(outcome.unwrap_or_else(|errno| errno.to_ret().into()), Ordering::Relaxed);
            if outcome.is_err() {
                continue;
            }
            to.latency.store(from.latency.load(Ordering::Relaxed), Ordering::Relaxed);
            to.reach.store(from.reach.load(Ordering::Relaxed), Ordering::Relaxed);
            if matches!(self.job.op, Op::Read) {
                // SAFETY: `start` has checked that the range fits in a buffer, and this slot's read has
                // completed.
                unsafe { new.buffer(index).copy_from_nonoverlapping(old.buffer(index), self.job.range.len()) }
            }
        }
        self.stage = Stage::Ended;
        // INVARIANT: the starter's count is never released, so no operation wakes the request, which may be
        // gone by then.
        Some(Abandoned(mem::replace(self.operations, replacement), self.pin()))
    }

    fn pin(&self) -> Option<Pin> {
        let Op::WriteExtent(extent, _) = self.job.op else { return None };
        Some(extent.pin())
    }

    fn latch(&self) -> Option<&Latch> {
        self.operations.0.as_deref().map(|inner| &*inner.group.latch)
    }

    /// Makes `host::block_on` wait for the operations in flight, and leaks their slots.
    #[cold]
    fn leak(&mut self) {
        if self.stage == Stage::Awake {
            self.rq.begin_operation();
            if self.latch().is_none_or(|latch| latch.pending.end()) {
                self.rq.complete_operation();
            }
        }
        let _leaked = ManuallyDrop::new((mem::take(self.operations), self.pin()));
    }
}

impl Drop for Running<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.stage != Stage::Ended {
            self.leak();
        }
    }
}

/// Operations that no request waits for. They use private memory only, which is leaked if this is dropped
/// before they end.
#[derive(Debug)]
pub struct Abandoned(ChildOperations, Option<Pin>);

impl Abandoned {
    /// Whether a slot's operation is still in flight.
    #[must_use]
    pub fn is_pending(&self, slot: usize) -> bool {
        self.0.0.as_deref().is_some_and(|inner| inner.outcome(slot).is_none())
    }

    /// Whether all operations have completed.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.0.as_deref().is_none_or(|inner| inner.group.latch.pending.only_starter_left())
    }
}

impl Drop for Abandoned {
    fn drop(&mut self) {
        if !self.has_ended() {
            let _leaked = ManuallyDrop::new((mem::take(&mut self.0), self.1.take()));
        }
    }
}

/// Builds the C descriptor of an operation.
fn describe(
    op: Op<'_>,
    child: Child,
    range: ByteRange,
    buffer: *mut std::ffi::c_void,
    pnum: *mut i64,
) -> QbrChildIo {
    let (op, flags, qiov): (QbrChildOp, u32, *mut QEMUIOVector) = match op {
        Op::Read => (QBR_CHILD_READ, 0, ptr::null_mut()),
        Op::Write(iov, flags) => (QBR_CHILD_WRITE, flags, iov.as_raw()),
        Op::WriteExtent(_, flags) | Op::Copy { flags, .. } => (QBR_CHILD_WRITE, flags, ptr::null_mut()),
        Op::WriteZeroes(flags) => (QBR_CHILD_WRITE_ZEROES, flags, ptr::null_mut()),
        Op::Flush => (QBR_CHILD_FLUSH, 0, ptr::null_mut()),
        Op::BlockStatus(mode) => (QBR_CHILD_BLOCK_STATUS, mode, ptr::null_mut()),
    };
    QbrChildIo {
        op,
        flags,
        child: child.as_raw(),
        offset: range.offset(),
        bytes: range.bytes(),
        qiov,
        buffer,
        pnum,
        done: Some(completed),
        ..QbrChildIo::default()
    }
}

/// The completion callback of a child's operation. Runs in the operation's coroutine, and returns the next
/// operation for that coroutine, or NULL.
unsafe extern "C" fn completed(io: *mut QbrChildIo, result: i64) -> *mut QbrChildIo {
    let raw: *mut Slot = io.cast();
    // SAFETY: `start` passed the address of a slot, which is valid until this callback has run; `io` is the
    // slot's first field.
    let slot = unsafe { &*raw };
    // SAFETY: the pointer is valid until this operation decrements the count below.
    let group = unsafe { &*slot.group.load(Ordering::Relaxed) };
    group.end(slot, result);
    let request = group.latch.request.load(Ordering::Relaxed);
    let mut next = ptr::null_mut();
    if group.starting.load(Ordering::Relaxed) == raw {
        // The operation has not yielded, so `start` is still waiting for it. This coroutine can run the next
        // operation, which saves creating another.
        if let Some(slot) = group.next_slot() {
            group.starting.store(slot, Ordering::Relaxed);
            next = slot;
        }
    }
    // Unless this was the last operation, the slot and the request may be freed after the decrement.
    if group.latch.pending.end() {
        // SAFETY: the request still counts the group as one operation in flight, so `block_on` keeps the
        // request alive.
        unsafe { (*request).complete_operation() }
    }
    next.cast()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::breaks;

    #[test]
    fn range_beyond_a_buffer_is_an_error() {
        let mut operations = ChildOperations::new(2, 4).unwrap();
        assert_eq!((operations.store(0, b"abcd"), operations.copy(0, 1, 2, 2)), (Ok(()), Ok(())));
        assert!(breaks(|| operations.store(1, b"vwxyz")));
        assert!(breaks(|| operations.copy(0, 1, 1, 4)));
        assert!(breaks(|| operations.bytes(0, 1, 4)));
        assert_eq!(operations.bytes(1, 1, 3), Ok(b"\0cd".as_slice()));
    }

    #[test]
    fn missing_slot_is_an_error() {
        let mut operations = ChildOperations::new(2, 4).unwrap();
        assert!(breaks(|| operations.store(2, b"a")));
        assert!(breaks(|| operations.copy(2, 0, 0, 1)));
        assert!(breaks(|| operations.bytes(2, 0, 1)));
        assert!(breaks(|| operations.result(2)));
        assert!(breaks(|| operations.0.as_ref().unwrap().outcome(2)));
    }
}
