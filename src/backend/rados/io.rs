// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Operations on the data of one object, each one library call; and the callback in which all of them end.

use std::ffi::{c_char, c_int, c_void, CStr};
use std::future::Future;
use std::pin::Pin;
use std::ptr;
use std::task::{Context, Poll};

use super::pool::PoolHandle;
use super::queue::SubmitQueue;
use crate::errno::Errno;
use crate::host::{unwind, Completion, Request, Token};
use crate::iov::Span;
use crate::sys::rados::{
    rados_aio_create_completion2, rados_aio_get_return_value, rados_aio_get_version, rados_aio_read,
    rados_aio_release, rados_aio_remove, rados_aio_stat, rados_aio_write, rados_aio_write_full,
    rados_completion_t,
};

/// An operation under way: a future of what the library returns for it.
///
/// It keeps a share of the library's completion until it goes, so that this is freed on the thread that has allocated it: with
/// every completion freed on a thread of the library's, both would wait for each other's memory again and again.
#[derive(Debug)]
#[must_use = "what the server answers is lost"]
pub struct Operation {
    landing: Completion,
    completion: rados_completion_t,
    /// The queue in which the operation may still wait for its submission.
    queue: Option<Box<SubmitQueue>>,
}

// SAFETY: a completion may be released on any thread.
unsafe impl Send for Operation {}

impl Future for Operation {
    type Output = Result<i64, Errno>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.landing).poll(context)
    }
}

impl Operation {
    /// The version of the object, once it has completed; 0 if nothing was submitted.
    #[must_use]
    pub fn version(&self) -> u64 {
        if self.completion.is_null() {
            return 0;
        }
        // SAFETY: our share of it is given back when this goes.
        unsafe { rados_aio_get_version(self.completion) }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        let completion = self.completion;
        if completion.is_null() {
            return;
        }
        // SAFETY: our share of it, which nobody else gives back; the library keeps its own until it has called back.
        let release = move || unsafe { rados_aio_release(completion) };
        match &self.queue {
            // SAFETY: a completion may be released on any thread, and only this call releases it, behind the submission.
            Some(queue) => unsafe { queue.push(release) },
            None => release(),
        }
    }
}

/// A call of the library that submits an operation. It gets the pool handle, the object's name and the completion, and returns 0 or `-errno`.
///
/// It may run later, on the thread of a [`SubmitQueue`]. So it owns what it uses, or points to what stays valid until the operation has
/// completed.
pub(super) trait Submit:
    FnOnce(*mut c_void, *const c_char, rados_completion_t) -> c_int + 'static
{
}

impl<F: FnOnce(*mut c_void, *const c_char, rados_completion_t) -> c_int + 'static> Submit for F {}

impl PoolHandle {
    /// Reads from `offset` on as many bytes as `to` has; the result is how many there were before the object's end.
    ///
    /// A read of nothing is refused with `EINVAL`: the library would take it for the whole object.
    pub fn read(&self, rq: &Request, object: &CStr, to: Span<'_>, offset: u64) -> Operation {
        let (place, length) = (to.as_ptr().cast::<c_char>(), to.length());
        self.submit(rq, object, move |io, object, completion| {
            if length == 0 {
                return Errno::EINVAL.to_ret();
            }
            // SAFETY: the handle is valid, the name is copied, and a span stays valid until the operation has completed.
            unsafe { rados_aio_read(io, object, completion, place, length, offset) }
        })
    }

    /// Writes at `offset`.
    pub fn write(&self, rq: &Request, object: &CStr, from: Span<'_>, offset: u64) -> Operation {
        let (place, length) = (from.as_ptr().cast_const().cast::<c_char>(), from.length());
        // SAFETY: as in `read`.
        self.submit(rq, object, move |io, object, completion| unsafe {
            rados_aio_write(io, object, completion, place, length, offset)
        })
    }

    /// Writes the whole object, which then has this length.
    pub fn write_full(&self, rq: &Request, object: &CStr, from: Span<'_>) -> Operation {
        let (place, length) = (from.as_ptr().cast_const().cast::<c_char>(), from.length());
        // SAFETY: as in `read`.
        self.submit(rq, object, move |io, object, completion| unsafe {
            rados_aio_write_full(io, object, completion, place, length)
        })
    }

    /// Removes the object; `ENOENT` if it isn't there.
    pub fn remove(&self, rq: &Request, object: &CStr) -> Operation {
        // SAFETY: the handle is valid, and the library copies the name.
        self.submit(rq, object, |io, object, completion| unsafe { rados_aio_remove(io, object, completion) })
    }

    /// Whether the object exists: 0, or `ENOENT`.
    pub fn exists(&self, rq: &Request, object: &CStr) -> Operation {
        self.submit(rq, object, |io, object, completion| {
            // SAFETY: the handle is valid, the library copies the name, and it may be told nothing of size and time.
            unsafe { rados_aio_stat(io, object, completion, ptr::null_mut(), ptr::null_mut()) }
        })
    }

    /// Submits one operation.
    pub(super) fn submit(&self, rq: &Request, object: &CStr, call: impl Submit) -> Operation {
        let mut completion = ptr::null_mut();
        let landing = rq.submit(|token| {
            let token = token.as_raw();
            completion = new_completion(token, completed)?;
            // SAFETY: the pointer is the token's.
            let refused = move |errno: Errno| unsafe { Token::complete(token, errno.to_ret().into()) };
            self.call(object, completion, call, refused)
        });
        Operation { landing, completion, queue: self.cluster().queue().cloned().map(Box::new) }
    }

    /// Submits one operation that no request waits for. If that fails `ended` is dropped, else it is called once: see
    /// [`PoolHandle::change_detached`].
    pub(super) fn submit_detached<F: FnOnce(Result<(), Errno>) + Send + 'static>(
        &self,
        object: &CStr,
        ended: F,
        call: impl Submit,
    ) -> Result<(), Errno> {
        let ended = Box::into_raw(Box::new(ended));
        // SAFETY: it was made above. This runs only if the library has refused the operation, and so does not call back.
        let take_back = move || unsafe { Box::from_raw(ended) };
        let completion =
            new_completion(ended.cast(), completed_detached::<F>).inspect_err(|_| drop(take_back()))?;
        let give_up = move || {
            // SAFETY: our share of it, which the callback would have given back.
            unsafe { rados_aio_release(completion) };
            take_back()
        };
        self.call(object, completion, call, move |errno| give_up()(Err(errno)))
            .inspect_err(|_| drop(give_up()))
    }

    /// Makes a call now, or has the client's queue make it. If the library refuses the operation, the error is returned in the first case, and
    /// passed to `refused` in the second.
    fn call(
        &self,
        object: &CStr,
        completion: rados_completion_t,
        call: impl Submit,
        refused: impl FnOnce(Errno) + 'static,
    ) -> Result<(), Errno> {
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
        // SAFETY: handle and completion may be used on any thread, and end through the same queue; `Submit` promises the rest.
        unsafe { queue.push(later) };
        Ok(())
    }
}

/// An operation has ended that no request waits for. On a thread of the library's.
unsafe extern "C" fn completed_detached<F: FnOnce(Result<(), Errno>)>(
    completion: rados_completion_t,
    ended: *mut c_void,
) {
    // SAFETY: the library passes a completion that is valid during the callback.
    let ret = unsafe { rados_aio_get_return_value(completion) };
    // SAFETY: our share of it, which nobody else gives back.
    unsafe { rados_aio_release(completion) }
    // SAFETY: `submit_detached` passed it, and the library calls back once.
    let ended = unsafe { Box::from_raw(ended.cast::<F>()) };
    // A panic has been printed, and there is nothing else to be done about it here.
    let _printed = unwind::catch(|| ended(Errno::check(ret.into()).map(drop)));
}

/// A completion that calls `callback` with `arg`.
fn new_completion(
    arg: *mut c_void,
    callback: unsafe extern "C" fn(rados_completion_t, *mut c_void),
) -> Result<rados_completion_t, Errno> {
    let mut completion: rados_completion_t = ptr::null_mut();
    // SAFETY: the place is a local variable, and the callback takes any argument that is a token's.
    let ret = unsafe { rados_aio_create_completion2(arg, Some(callback), &raw mut completion) };
    Errno::check(ret.into())?;
    Ok(completion)
}

/// An operation has ended. On a thread of the library's.
unsafe extern "C" fn completed(completion: rados_completion_t, token: *mut c_void) {
    // SAFETY: the library passes a completion that is valid during the callback.
    let ret = unsafe { rados_aio_get_return_value(completion) };
    // SAFETY: `submit` passed the token's pointer.
    unsafe { Token::complete(token, ret.into()) }
}
