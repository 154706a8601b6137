// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Completions: one submitted operation, from submission to its result.
//!
//! A library gets a pointer to a [`Slot`] and passes it to the callback, maybe before the submit call
//! returns, maybe on another thread. Slots are pooled and never freed, and the low bits of the pointer carry
//! the slot's generation. So a duplicate or late callback finds another generation, and is ignored.

use std::collections::VecDeque;
use std::ffi::c_void;
use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::ptr;
use std::sync::atomic::{AtomicI64, AtomicPtr, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll};

use super::clock;
use super::mutex::Mutex;
use super::request::Request;
use crate::errno::Errno;

/// The operation is in flight.
const ARMED: u32 = 1;
/// The callback is running.
const CLAIMED: u32 = 2;
/// The result is stored.
const DONE: u32 = 4;
/// The future was dropped, so the callback releases the slot.
const ABANDONED: u32 = 8;
/// One generation. The counter is in the bits above the flags.
const GENERATION: u32 = 16;

/// Slots are aligned so that the low bits of their address can carry a generation.
const ALIGN: usize = 64;
/// How many slots the pool grows by.
const CHUNK: usize = 64;

/// The state and result of one operation.
#[derive(Debug)]
#[repr(align(64))]
struct Slot {
    state: AtomicU32,
    result: AtomicI64,
    /// When the result was stored, by [`clock::coarse`].
    ended: AtomicU64,
    /// Valid while the operation is in flight: `host::block_on` waits for it.
    request: AtomicPtr<Request>,
}

/// Free slots in FIFO order, so that a slot is reused as late as possible.
static FREE: Mutex<VecDeque<&'static Slot>> = Mutex::new(VecDeque::new());

/// Callbacks that came twice or late, since the archive was loaded.
static STRAY: AtomicU64 = AtomicU64::new(0);

impl Slot {
    /// Takes a free slot from the pool, which grows if it is empty.
    fn acquire() -> Result<&'static Self, Errno> {
        let mut free = FREE.lock();
        if let Some(slot) = free.pop_front() {
            return Ok(slot);
        }
        // All existing slots are in use. The queue needs capacity for them and for the new chunk.
        let mut chunk: Vec<Self> = Vec::new();
        chunk.try_reserve_exact(CHUNK).map_err(|_| Errno::ENOMEM)?;
        let room = free.capacity().saturating_add(CHUNK);
        // `try_reserve` would double the capacity for each chunk, as the queue is empty.
        free.try_reserve_exact(room).map_err(|_| Errno::ENOMEM)?;
        chunk.resize_with(CHUNK, || Self {
            state: AtomicU32::new(0),
            result: AtomicI64::new(0),
            ended: AtomicU64::new(0),
            request: AtomicPtr::new(ptr::null_mut()),
        });
        free.extend(chunk.leak().iter());
        free.pop_front().ok_or(Errno::ENOMEM)
    }

    /// Returns the slot to the pool with a new generation, so pointers that the library still holds no longer
    /// match.
    fn release(&'static self) {
        let next =
            (self.state.load(Ordering::Relaxed) & !(GENERATION.wrapping_sub(1))).wrapping_add(GENERATION);
        self.state.store(next, Ordering::Relaxed);
        FREE.lock().push_back(self);
    }

    /// The part of the generation that fits in a pointer.
    fn tag(state: u32) -> usize {
        usize::try_from(state / GENERATION).unwrap_or(0) % ALIGN
    }
}

/// The library's handle of an operation: the argument of its callback.
#[derive(Debug)]
pub struct Token(*mut c_void);

impl Token {
    /// The pointer to hand to a library as its callback's argument.
    #[must_use]
    pub fn as_raw(&self) -> *mut c_void {
        self.0
    }

    /// Completes the operation with `result`. Any thread; may be called before the submit call returns.
    ///
    /// A second call for the same operation is ignored.
    ///
    /// # Safety
    /// `raw` came from [`Token::as_raw`].
    pub unsafe fn complete(raw: *mut c_void, result: i64) {
        let tag = raw.addr() % ALIGN;
        // SAFETY: `as_raw` added the tag to the address of a slot, which is aligned to more than the tag and
        // lives for ever.
        let slot: &'static Slot = unsafe { &*raw.wrapping_byte_sub(tag).cast_const().cast::<Slot>() };
        let claim = slot.state.try_update(Ordering::Relaxed, Ordering::Relaxed, |state| {
            (state & ARMED != 0 && Slot::tag(state) == tag).then_some((state & !ARMED) | CLAIMED)
        });
        if claim.is_err() {
            STRAY.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let request = slot.request.load(Ordering::Relaxed);
        slot.result.store(result, Ordering::Relaxed);
        slot.ended.store(clock::coarse(), Ordering::Relaxed);
        let before = slot.state.fetch_xor(CLAIMED | DONE, Ordering::AcqRel);
        if before & ABANDONED != 0 {
            slot.release();
        }
        // The slot may have been reused from here on.
        // SAFETY: the operation still counts as in flight, so `block_on` keeps its request alive.
        unsafe { (*request).complete_operation() }
    }
}

impl Token {
    /// A handle that completes the operation when it is dropped.
    #[must_use]
    pub fn signal(&self) -> Signal {
        Signal(self.0)
    }

    /// A handle with which Rust code completes the operation with a result.
    #[must_use]
    pub fn promise(&self) -> Promise {
        Promise(self.0)
    }
}

/// Completes an operation with the result 0 when it is dropped, on any thread.
#[derive(Debug)]
pub struct Signal(*mut c_void);

// SAFETY: `Token::complete` may be called on any thread.
unsafe impl Send for Signal {}

impl Drop for Signal {
    fn drop(&mut self) {
        // SAFETY: the pointer came from a token.
        unsafe { Token::complete(self.0, 0) }
    }
}

/// Lets another request complete an operation, on any thread. Dropping the promise completes the operation
/// with `-EIO`.
#[derive(Debug)]
pub struct Promise(*mut c_void);

// SAFETY: `Token::complete` may be called on any thread.
unsafe impl Send for Promise {}

impl Promise {
    /// Completes the operation with a C result: at least 0, or `-errno`.
    pub fn complete(self, result: i64) {
        let promise = ManuallyDrop::new(self);
        // SAFETY: the pointer came from a token.
        unsafe { Token::complete(promise.0, result) }
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        // SAFETY: the pointer came from a token.
        unsafe { Token::complete(self.0, Errno::EIO.to_ret().into()) }
    }
}

/// How many callbacks came twice or late and were ignored.
#[cfg(test)]
fn stray_callbacks() -> u64 {
    STRAY.load(Ordering::Relaxed)
}

/// The driver's handle of an operation: a future of its result.
///
/// Dropping the future does not cancel the operation, and the request still waits for the callback.
#[derive(Debug)]
#[must_use = "an operation has no effect on the request until its result is awaited"]
pub struct Completion(Stage);

/// The state of a [`Completion`].
#[derive(Debug)]
enum Stage {
    /// The submission failed.
    Failed(Errno),
    /// The operation is in flight, or its result is in the slot.
    Submitted(&'static Slot),
    /// The future has returned the result, which had arrived at this time.
    Consumed(u64),
}

impl Completion {
    /// When the operation ended, by [`clock::coarse`]; `None` until the future has returned its result.
    #[must_use]
    pub fn ended(&self) -> Option<u64> {
        match self.0 {
            Stage::Consumed(time) => Some(time),
            Stage::Failed(_) | Stage::Submitted(_) => None,
        }
    }
}

impl Request {
    /// Submits an operation: calls `submit` with the token that the library has to complete.
    ///
    /// If `submit` fails, the library is not expected to call back. A callback that comes nevertheless is
    /// ignored.
    pub fn submit(&self, submit: impl FnOnce(&Token) -> Result<(), Errno>) -> Completion {
        let slot = match Slot::acquire() {
            Ok(slot) => slot,
            Err(errno) => return Completion(Stage::Failed(errno)),
        };
        slot.request.store(ptr::from_ref(self).cast_mut(), Ordering::Relaxed);
        let state = slot.state.load(Ordering::Relaxed) | ARMED;
        slot.state.store(state, Ordering::Release);
        self.begin_operation();
        let token =
            Token(ptr::from_ref(slot).cast_mut().cast::<c_void>().wrapping_byte_add(Slot::tag(state)));
        match submit(&token) {
            Ok(()) => Completion(Stage::Submitted(slot)),
            Err(errno) => {
                // Complete the operation here, unless the library has called back despite the error. Either
                // result is discarded.
                // SAFETY: the pointer is the token's own.
                unsafe { Token::complete(token.as_raw(), 0) }
                drop(Completion(Stage::Submitted(slot)));
                Completion(Stage::Failed(errno))
            }
        }
    }
}

impl Future for Completion {
    /// The result that the library's callback has passed, or the error of the submission.
    type Output = Result<i64, Errno>;

    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Self::Output> {
        match self.0 {
            Stage::Failed(errno) => Poll::Ready(Err(errno)),
            Stage::Consumed(_) => Poll::Ready(Err(Errno::EIO)),
            Stage::Submitted(slot) => {
                if slot.state.load(Ordering::Acquire) & DONE == 0 {
                    return Poll::Pending;
                }
                let result = slot.result.load(Ordering::Relaxed);
                self.0 = Stage::Consumed(slot.ended.load(Ordering::Relaxed));
                slot.release();
                Poll::Ready(Ok(result))
            }
        }
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        if let Stage::Submitted(slot) = self.0
            && slot.state.fetch_or(ABANDONED, Ordering::AcqRel) & DONE != 0
        {
            slot.release();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::block_on;
    use std::sync::mpsc;
    use std::thread;

    /// A token's pointer on its way to another thread.
    struct Raw(*mut c_void);
    // SAFETY: tokens may be completed on any thread; that is what is tested.
    unsafe impl Send for Raw {}

    fn complete(raw: &Raw, result: i64) {
        // SAFETY: every test gets its pointers from `Token::as_raw`.
        unsafe { Token::complete(raw.0, result) }
    }

    #[test]
    fn pool_has_room_for_its_slots_and_little_more() {
        let slots: Vec<&'static Slot> = (0..40 * CHUNK).map(|_| Slot::acquire().unwrap()).collect();

        let room = FREE.lock().capacity();
        slots.into_iter().for_each(Slot::release);

        // Other tests have slots, too.
        assert!(room < 80 * CHUNK, "{room}");
    }

    #[test]
    fn complete_before_submit_returns_gives_the_result() {
        let result = block_on(async |rq| {
            rq.submit(|token| {
                complete(&Raw(token.as_raw()), 7);
                Ok(())
            })
            .await
        });
        assert_eq!(result, Ok(Ok(7)));
    }

    #[test]
    fn promise_gives_its_result_and_eio_if_it_is_dropped() {
        let ask = |answer: fn(Promise)| {
            block_on(async |rq| {
                rq.submit(|token| {
                    answer(token.promise());
                    Ok(())
                })
                .await
            })
        };
        assert_eq!(ask(|promise| promise.complete(3)), Ok(Ok(3)));
        assert_eq!(ask(drop), Ok(Ok(Errno::EIO.to_ret().into())));
    }

    #[test]
    fn complete_on_another_thread_wakes_the_owner() {
        let (send, receive) = mpsc::channel::<Raw>();
        let library = thread::spawn(move || receive.iter().for_each(|raw| complete(&raw, 9)));
        let result = block_on(async |rq| {
            rq.submit(|token| send.send(Raw(token.as_raw())).map_err(|_| Errno::EIO)).await
        });
        drop(send);
        library.join().unwrap();
        assert_eq!(result, Ok(Ok(9)));
    }

    #[test]
    fn complete_twice_is_ignored_the_second_time() {
        let mut raw = None;
        let result = block_on(async |rq| {
            let done = rq.submit(|token| {
                raw = Some(Raw(token.as_raw()));
                complete(raw.as_ref().unwrap(), 1);
                Ok(())
            });
            done.await
        });
        let before = stray_callbacks();
        complete(&raw.unwrap(), 2);
        assert_eq!(result, Ok(Ok(1)));
        assert!(stray_callbacks() > before);
    }

    #[test]
    fn submit_failure_gives_its_error_and_leaves_nothing_in_flight() {
        let result = block_on(async |rq| rq.submit(|_| Err(Errno::ENOMEM)).await);
        assert_eq!(result, Ok(Err(Errno::ENOMEM)));
    }

    #[test]
    fn submit_failure_after_the_callback_gives_the_error() {
        let result = block_on(async |rq| {
            rq.submit(|token| {
                complete(&Raw(token.as_raw()), 5);
                Err(Errno::EINVAL)
            })
            .await
        });
        assert_eq!(result, Ok(Err(Errno::EINVAL)));
    }

    #[test]
    fn block_on_waits_for_an_operation_whose_future_was_dropped() {
        let (send, receive) = mpsc::channel::<Raw>();
        let (completed, was_completed) = mpsc::channel();
        let library = thread::spawn(move || {
            let raw = receive.recv().unwrap();
            completed.send(()).unwrap();
            complete(&raw, 0);
        });
        let result = block_on(async |rq| {
            drop(rq.submit(|token| send.send(Raw(token.as_raw())).map_err(|_| Errno::EIO)));
        });
        assert_eq!(result, Ok(()));
        assert_eq!(was_completed.try_recv(), Ok(()));
        library.join().unwrap();
    }

    #[test]
    fn block_on_after_a_panic_waits_for_operations_in_flight() {
        let (send, receive) = mpsc::channel::<Raw>();
        let (completed, was_completed) = mpsc::channel();
        let library = thread::spawn(move || {
            let raw = receive.recv().unwrap();
            completed.send(()).unwrap();
            complete(&raw, 0);
        });
        let result = block_on(async |rq| {
            let _pending = rq.submit(|token| send.send(Raw(token.as_raw())).map_err(|_| Errno::EIO));
            panic!("on purpose");
        });
        assert!(result.is_err());
        assert_eq!(was_completed.try_recv(), Ok(()));
        library.join().unwrap();
    }
}
