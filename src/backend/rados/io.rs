// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Operations on one object that are a single library call, and the submission and completion callbacks of
//! all operations.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::pin::Pin;
use std::ptr;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::cancel::Canceller;
use super::pending::{Effect, Entry};
use super::pool::{IoContext, PoolHandle};
use super::question::Question;
use crate::errno::Errno;
use crate::host::{Completion, Request, Token, clock, unwind};
use crate::iov::Span;
use crate::sys::rados::{
    rados_aio_create_completion2, rados_aio_get_return_value, rados_aio_get_version, rados_aio_read,
    rados_aio_release, rados_aio_remove, rados_aio_stat, rados_aio_write, rados_aio_write_full,
    rados_completion_t,
};

/// An operation in flight: a future of the library's return value.
///
/// It holds a reference to the library's completion until it is dropped, so that the thread which allocated
/// the completion also frees it. If the library's thread freed every completion, the two threads would
/// contend in the allocator.
#[derive(Debug)]
#[must_use = "what the server answers is lost"]
pub struct Operation {
    landing: Completion,
    completion: rados_completion_t,
    context: Arc<IoContext>,
    /// Dropped before the completion is released.
    pending: Option<Entry>,
}

// SAFETY: a completion may be released on any thread.
unsafe impl Send for Operation {}

impl Future for Operation {
    type Output = Result<i64, Errno>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.landing).poll(context).map_ok(|ret| self.context.result(ret))
    }
}

impl Operation {
    /// An operation whose completion in the library belongs to a callback.
    pub(super) fn of(pool: &PoolHandle, result: Completion) -> Self {
        Self { landing: result, completion: ptr::null_mut(), context: pool.context(), pending: None }
    }

    /// The version of the object, once the operation has completed; 0 if nothing was submitted.
    #[must_use]
    pub fn version(&self) -> u64 {
        if self.completion.is_null() {
            return 0;
        }
        // SAFETY: `self` holds a reference to the completion until it is dropped.
        unsafe { rados_aio_get_version(self.completion) }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        if let Some((pending, ended)) = self.pending.take().zip(self.landing.ended()) {
            pending.end(ended);
        }
        let completion = self.completion;
        if completion.is_null() {
            return;
        }
        // SAFETY: only this call releases our reference to the completion; the library keeps its own until it
        // has called back.
        let release = move || unsafe { rados_aio_release(completion) };
        match self.context.cluster.queue() {
            // SAFETY: a completion may be released on any thread. Only this job releases it, after the job
            // that submits the operation.
            Some(queue) => unsafe { queue.push(release) },
            None => release(),
        }
    }
}

/// A call of the library that submits an operation. It gets the pool handle, the object's name and the
/// completion, and returns 0 or `-errno`.
///
/// The call may run later, on the thread of a [`SubmitQueue`](super::queue::SubmitQueue). So it must own its
/// data, or point to memory that stays valid until the operation has completed.
pub(super) trait Submit:
    FnOnce(*mut c_void, *const c_char, rados_completion_t) -> c_int + 'static
{
}

impl<F: FnOnce(*mut c_void, *const c_char, rados_completion_t) -> c_int + 'static> Submit for F {}

impl PoolHandle {
    /// Reads from `offset` on into `to`. The result is the number of bytes read, which is smaller than `to`
    /// if the object ends first.
    ///
    /// An empty read is refused with `EINVAL`, because the library would read the whole object.
    pub fn read(&self, rq: &Request, object: &CStr, to: Span<'_>, offset: u64) -> Operation {
        let (place, length) = (to.as_ptr().cast::<c_char>(), to.length());
        self.submit(rq, object, Effect::Read, move |io, object, completion| {
            if length == 0 {
                return Errno::EINVAL.to_ret();
            }
            // SAFETY: the handle is valid, the name is copied, and a span stays valid until the operation has
            // completed.
            unsafe { rados_aio_read(io, object, completion, place, length, offset) }
        })
    }

    /// Writes at `offset`.
    pub fn write(&self, rq: &Request, object: &CStr, from: Span<'_>, offset: u64) -> Operation {
        let (place, length) = (from.as_ptr().cast_const().cast::<c_char>(), from.length());
        // SAFETY: as in `read`.
        self.submit(rq, object, Effect::Change, move |io, object, completion| unsafe {
            rados_aio_write(io, object, completion, place, length, offset)
        })
    }

    /// Replaces the content of the object with `from`.
    pub fn write_full(&self, rq: &Request, object: &CStr, from: Span<'_>) -> Operation {
        let (place, length) = (from.as_ptr().cast_const().cast::<c_char>(), from.length());
        // SAFETY: as in `read`.
        self.submit(rq, object, Effect::Change, move |io, object, completion| unsafe {
            rados_aio_write_full(io, object, completion, place, length)
        })
    }

    /// Removes the object; `ENOENT` if it isn't there.
    pub fn remove(&self, rq: &Request, object: &CStr) -> Operation {
        // SAFETY: the handle is valid, and the library copies the name.
        self.submit(rq, object, Effect::Change, |io, object, completion| unsafe {
            rados_aio_remove(io, object, completion)
        })
    }

    /// Whether the object exists: 0, or `ENOENT`.
    pub fn exists(&self, rq: &Request, object: &CStr) -> Operation {
        self.submit(rq, object, Effect::Read, |io, object, completion| {
            // SAFETY: the handle is valid, the library copies the name, and the out-pointers for size and
            // time may be NULL.
            unsafe { rados_aio_stat(io, object, completion, ptr::null_mut(), ptr::null_mut()) }
        })
    }

    /// Submits one operation.
    pub(super) fn submit(&self, rq: &Request, object: &CStr, effect: Effect, call: impl Submit) -> Operation {
        let mut completion = ptr::null_mut();
        let landing = rq.submit(|token| {
            let token = token.as_raw();
            completion = new_completion(token, completed)?;
            // SAFETY: the pointer is the token's.
            let refused = move |errno: Errno| unsafe { Token::complete(token, errno.to_ret().into()) };
            self.call(object, completion, call, refused)
        });
        // SAFETY: the operation drops the entry before it releases the completion.
        let pending =
            Some(unsafe { self.cluster().pending().add(|| self.cancellable(), object, effect, completion) });
        Operation { landing, completion, context: self.context(), pending }
    }

    /// Submits one operation that no request waits for. If this returns an error, `ended` is dropped without
    /// a call; otherwise it is called once. See [`PoolHandle::change_detached`].
    pub(super) fn submit_detached(
        &self,
        object: &CStr,
        effect: Effect,
        canceller: Option<&Canceller>,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
        call: impl Submit,
    ) -> Result<(), Errno> {
        // SAFETY: NULL is allowed.
        let pending =
            unsafe { self.cluster().pending().add(|| self.cancellable(), object, effect, ptr::null_mut()) };
        self.submit_with_callback(object, Some(pending), canceller, ended, call)
    }

    /// Submits a read that the client can do without. It is not in the table of pending operations, so no
    /// stall is put down to it. `kept` is dropped when the read has ended.
    pub(super) fn submit_question(
        &self,
        object: &CStr,
        kept: impl Send + 'static,
        call: impl Submit,
    ) -> Result<Arc<Question>, Errno> {
        let question = Arc::new(Question::new(self.id(), object));
        let shared = Arc::clone(&question);
        let ended = move |result| {
            shared.end(result);
            drop(kept);
        };
        self.submit_with_callback(object, None, Some(&question.canceller), ended, call)?;
        Ok(question)
    }

    /// Ends the reads of the connection that no request waits for any more. Whoever still needs one asks
    /// again. Blocks for a moment.
    pub fn cancel_questions(&self) {
        self.cancel_all(|| self.cluster().questions.in_flight());
    }

    pub(super) fn submit_with_callback<F: FnOnce(Result<(), Errno>) + Send + 'static>(
        &self,
        object: &CStr,
        pending: Option<Entry>,
        canceller: Option<&Canceller>,
        ended: F,
        call: impl Submit,
    ) -> Result<(), Errno> {
        let callback = Callback { context: self.context(), pending, canceller: canceller.cloned(), ended };
        let ended = Box::into_raw(Box::new(callback));
        // SAFETY: the pointer came from `Box::into_raw` above. This runs only if the library has refused the
        // operation, and so does not call back.
        let take_back = move || unsafe { Box::from_raw(ended) };
        let completion =
            new_completion(ended.cast(), completed_detached::<F>).inspect_err(|_| drop(take_back()))?;
        // SAFETY: the pointer came from `Box::into_raw` above, and nothing is submitted yet.
        if let Some(pending) = unsafe { &(*ended).pending } {
            // SAFETY: only `Callback::release` releases the completion, and drops the entry before.
            unsafe { pending.set_completion(completion) };
        }
        if let Some(canceller) = canceller {
            // SAFETY: only `Callback::release` releases the completion, and clears the canceller before.
            unsafe { canceller.set(completion) };
        }
        // SAFETY: this is our reference to the completion, which the library's callback would have released.
        let give_up = move || unsafe { take_back().release(completion) };
        self.call(object, completion, call, move |errno| give_up()(errno.to_ret()))
            .inspect_err(|_| drop(give_up()))
    }

    /// Runs `call` now, or pushes it to the client's submit queue if there is one. If the library refuses the
    /// operation, a direct call returns the error, and a queued call passes it to `refused`.
    fn call(
        &self,
        object: &CStr,
        completion: rados_completion_t,
        call: impl Submit,
        refused: impl FnOnce(Errno) + 'static,
    ) -> Result<(), Errno> {
        self.cluster().check_not_severed()?;
        let io = self.as_raw();
        let Some(queue) = self.cluster().queue() else {
            return Errno::check(call(io, object.as_ptr(), completion).into()).map(drop);
        };
        let object = object.to_owned();
        let later = move || {
            if let Err(errno) = Errno::check(call(io, object.as_ptr(), completion).into()) {
                refused(errno);
            }
        };
        // SAFETY: handle and completion may be used on any thread, and later jobs of the same queue free
        // them; `Submit` promises the rest.
        unsafe { queue.push(later) };
        Ok(())
    }
}

/// The argument of [`completed_detached`].
struct Callback<F> {
    context: Arc<IoContext>,
    pending: Option<Entry>,
    canceller: Option<Canceller>,
    ended: F,
}

impl<F: FnOnce(Result<(), Errno>)> Callback<F> {
    /// Releases the operation's completion. Returns a closure that takes what the library has returned.
    ///
    /// # Safety
    /// The caller gives up its reference to `completion`.
    unsafe fn release(self, completion: rados_completion_t) -> impl FnOnce(c_int) {
        self.pending.into_iter().for_each(|pending| pending.end(clock::coarse()));
        self.canceller.iter().for_each(Canceller::clear);
        // SAFETY: the caller's promise.
        unsafe { rados_aio_release(completion) };
        let Self { context, ended, .. } = self;
        move |ret| {
            let result = Errno::check(context.result(ret.into()));
            // The submitter keeps the connection until `ended` has run, so the connection never ends on a
            // thread of the library.
            drop(context);
            ended(result.map(drop));
        }
    }
}

/// The completion callback of an operation that no request waits for. Runs on a thread of the library.
unsafe extern "C" fn completed_detached<F: FnOnce(Result<(), Errno>)>(
    completion: rados_completion_t,
    ended: *mut c_void,
) {
    // SAFETY: the library passes a completion that is valid during the callback.
    let ret = unsafe { rados_aio_get_return_value(completion) };
    // SAFETY: the pointer came from `Box::into_raw` in `submit_detached`, and the library calls back once.
    let callback = unsafe { Box::from_raw(ended.cast::<Callback<F>>()) };
    // SAFETY: only this call releases our reference to the completion.
    let ended = unsafe { callback.release(completion) };
    // A panic has printed its message, and there is no caller to report it to.
    let _printed = unwind::catch(|| ended(ret));
}

/// A completion that calls `callback` with `arg`.
fn new_completion(
    arg: *mut c_void,
    callback: unsafe extern "C" fn(rados_completion_t, *mut c_void),
) -> Result<rados_completion_t, Errno> {
    let mut completion: rados_completion_t = ptr::null_mut();
    // SAFETY: the out-pointer is to a local variable, and each caller passes the `arg` that its callback
    // expects.
    let ret = unsafe { rados_aio_create_completion2(arg, Some(callback), &raw mut completion) };
    Errno::check(ret.into())?;
    Ok(completion)
}

/// The completion callback of an operation of a request. Runs on a thread of the library.
unsafe extern "C" fn completed(completion: rados_completion_t, token: *mut c_void) {
    // SAFETY: the library passes a completion that is valid during the callback.
    let ret = unsafe { rados_aio_get_return_value(completion) };
    // SAFETY: `submit` passed the token's pointer.
    unsafe { Token::complete(token, ret.into()) }
}
