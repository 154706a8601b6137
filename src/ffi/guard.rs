// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The wrappers around the body of every export. They find the node's state, catch panics, and convert
//! errors.
//!
//! After a panic the request gets `-EIO`, the node is poisoned, later calls fail at once, and close still
//! works.

use std::ffi::{CStr, c_int, c_void};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicBool, AtomicPtr, Ordering};

use super::arg;
use crate::errno::{Errno, ToErrno};
use crate::host::qemu::{self, Bs};
use crate::host::stats::{Gauge, RequestKind, Stats};
use crate::host::unwind::{self, Panicked};
use crate::host::{HostError, Request, block_on, block_on_measured, set_error};
use crate::sys::host::{BlockDriverState, Error, QDict};

/// A driver's state in a node.
#[derive(Debug)]
pub(super) struct Node<T> {
    poisoned: AtomicBool,
    stats: Stats,
    state: T,
}

impl<T> Node<T> {
    /// Moves a state to the heap, and returns the pointer for C.
    fn into_raw(state: T, stats: Stats) -> *mut c_void {
        Box::into_raw(Box::new(Self { poisoned: AtomicBool::new(false), stats, state })).cast()
    }

    /// Refuses all further requests, after a panic. Logs the events that have led to it.
    #[cold]
    fn poison(&self) {
        self.poisoned.store(true, Ordering::Release);
        // A second panic must not escape.
        drop(unwind::catch(|| self.stats.log_last_events()));
    }

    /// Unwraps the state of a node that is being closed.
    pub(super) fn into_state(self) -> T {
        self.state
    }

    /// The node behind a state pointer.
    ///
    /// # Safety
    /// `slot` is NULL, or points to a pointer that is NULL or came from `into_raw` of the same `T`. This
    /// holds for `'a`.
    unsafe fn borrow<'a>(slot: *mut *mut c_void) -> Option<&'a Self> {
        // SAFETY: the caller's promise.
        let slot = unsafe { slot.as_ref() }?;
        // SAFETY: as above; from here on only shared references to the node exist until `take`.
        unsafe { slot.cast::<Self>().cast_const().as_ref() }
    }
}

/// Stores a new state in `*slot`. A previous state is leaked, as requests may still use it. Several
/// iothreads share the state, and any thread may drop it.
///
/// # Safety
/// `slot` is NULL or valid for writes.
pub(super) unsafe fn store<T: Send + Sync>(slot: *mut *mut c_void, state: T, stats: Stats) {
    // SAFETY: the caller's promise.
    if let Some(slot) = unsafe { slot.as_mut() } {
        *slot = Node::into_raw(state, stats);
    }
}

/// Stores a node that [`take`] has returned in `*slot`.
///
/// # Safety
/// `slot` is NULL or valid for writes.
pub(super) unsafe fn put<T>(slot: *mut *mut c_void, node: Box<Node<T>>) {
    // SAFETY: the caller's promise.
    if let Some(slot) = unsafe { slot.as_mut() } {
        *slot = Box::into_raw(node).cast();
    }
}

/// Takes the node out of `*slot`, and leaves NULL there.
///
/// # Safety
/// As for `Node::borrow`, and nobody uses the node any more.
pub(super) unsafe fn take<T>(slot: *mut *mut c_void) -> Option<Box<Node<T>>> {
    // SAFETY: the caller's promise.
    let slot = unsafe { slot.as_mut() }?;
    let raw = NonNull::new(std::mem::replace(slot, ptr::null_mut()))?;
    // SAFETY: the pointer came from `Box::into_raw` in `into_raw`, and the slot no longer holds it.
    Some(unsafe { Box::from_raw(raw.cast::<Node<T>>().as_ptr()) })
}

/// As [`take`], for the close of a driver that may continue in the background. The statistics say so from now
/// on.
///
/// # Safety
/// As for [`take`].
pub(super) unsafe fn take_to_close<T>(slot: *mut *mut c_void) -> Option<Box<Node<T>>> {
    // SAFETY: the caller's promise.
    unsafe { take::<T>(slot) }.inspect(|node| node.stats.set(Gauge::Closed, 1))
}

/// The state of a node, poisoned or not, for its close and for what that waits for.
///
/// # Safety
/// As for `Node::borrow`.
pub(super) unsafe fn closing<'a, T>(slot: *mut *mut c_void) -> Option<&'a T> {
    // SAFETY: the caller's promise.
    unsafe { Node::<T>::borrow(slot) }.map(|node| &node.state)
}

/// Runs an export that is not a request and returns nothing. `body` also runs if the node is poisoned or not
/// open.
///
/// # Safety
/// As for `request`.
pub(super) unsafe fn call<T>(export: &'static CStr, bs: *mut BlockDriverState, body: impl FnOnce()) {
    let result = unwind::catch(|| {
        panic_if_armed(export);
        body();
    });
    if let Err(panicked) = result {
        // SAFETY: the caller's promise.
        unsafe { poison::<T>(bs) }
        report(export, panicked);
    }
}

/// Like [`call`], but passes the node to `body`, which doesn't run if `bs` is NULL.
///
/// # Safety
/// As for `request`.
pub(super) unsafe fn call_with_bs<T>(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    body: impl FnOnce(Bs),
) {
    let body = || {
        // SAFETY: the caller's promise.
        if let Ok(bs) = unsafe { arg::bs(bs) } {
            body(bs);
        }
    };
    // SAFETY: the caller's promise.
    unsafe { call::<T>(export, bs, body) }
}

/// Poisons a node, if it is open.
///
/// # Safety
/// As for `request`.
unsafe fn poison<T>(bs: *mut BlockDriverState) {
    // SAFETY: the caller's promise.
    if let Ok(node) = unsafe { usable_node::<T>(bs) } {
        node.poison();
    }
}

/// Runs a request of a node: the driver's future, with the coroutine asleep while it is pending.
///
/// # Safety
/// `bs` is NULL or a node whose state is NULL or a `Node<T>`, and stays so during the call.
pub(super) unsafe fn request<T, E: ToErrno>(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    body: impl AsyncFnOnce(&Request, &T) -> Result<c_int, E>,
) -> c_int {
    // SAFETY: the caller's promise.
    let node = match unsafe { usable_node::<T>(bs) } {
        Ok(node) => node,
        Err(errno) => return errno.to_ret(),
    };
    let result = block_on(async |rq| {
        panic_if_armed(export);
        body(rq, &node.state).await
    });
    finish(export, Some(node), result)
}

/// Like [`request`], for a request of `bytes` bytes that the node's statistics count.
///
/// # Safety
/// As for `request`.
pub(super) unsafe fn io<T, E: ToErrno>(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    (kind, bytes): (RequestKind, i64),
    body: impl AsyncFnOnce(&Request, &T) -> Result<c_int, E>,
) -> c_int {
    // SAFETY: the caller's promise.
    let Ok(bs) = (unsafe { arg::bs(bs) }) else { return Errno::EINVAL.to_ret() };
    // SAFETY: as above.
    let Some(node) = (unsafe { Node::<T>::borrow(bs.state()) }) else { return Errno::ENOMEDIUM.to_ret() };
    node.stats.measure(kind, bytes.unsigned_abs(), |meter| {
        if node.poisoned.load(Ordering::Acquire) {
            return Errno::EIO.to_ret();
        }
        let result = block_on_measured(meter, async |rq| {
            panic_if_armed(export);
            body(rq, &node.state).await
        });
        finish(export, Some(node), result)
    })
}

/// Like [`io`], without a future. The request may only sleep in operations on children, which run in its own
/// coroutine.
///
/// # Safety
/// As for `request`.
pub(super) unsafe fn direct<T, E: ToErrno>(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    size: (RequestKind, i64),
    body: impl FnOnce(&T) -> Result<c_int, E>,
) -> c_int {
    // SAFETY: the caller's promise.
    let Ok(bs) = (unsafe { arg::bs(bs) }) else { return Errno::EINVAL.to_ret() };
    // SAFETY: as above.
    unsafe { direct_at(export, bs.state(), size, body) }
}

/// Like [`direct`], for the node whose state is in `*slot`.
///
/// # Safety
/// As for `Node::borrow`, during the call.
#[inline]
pub(super) unsafe fn direct_at<T, E: ToErrno>(
    export: &'static CStr,
    slot: *mut *mut c_void,
    (kind, bytes): (RequestKind, i64),
    body: impl FnOnce(&T) -> Result<c_int, E>,
) -> c_int {
    // SAFETY: the caller's promise.
    let Some(node) = (unsafe { Node::<T>::borrow(slot) }) else { return Errno::ENOMEDIUM.to_ret() };
    node.stats.measure(kind, bytes.unsigned_abs(), |_| {
        if node.poisoned.load(Ordering::Acquire) {
            return Errno::EIO.to_ret();
        }
        if is_armed()
            && let Err(panicked) = panic_ordered(export)
        {
            return finish::<T, E>(export, Some(node), Err(panicked));
        }
        finish(export, Some(node), unwind::catch(|| body(&node.state)))
    })
}

/// Injects and catches the panic that a test has armed. A separate function keeps this out of the fast path.
#[cold]
#[inline(never)]
fn panic_ordered(export: &'static CStr) -> Result<(), Panicked> {
    unwind::catch(|| panic_if_it_is(export))
}

/// Like [`request`], for an export with an `errp`. Every failure sets `*errp`, as QEMU's callers rely on
/// that.
///
/// # Safety
/// As for `request`, and `errp` is NULL or points to an error that is not set.
pub(super) unsafe fn request_errp<T, E: ToErrno + Explain>(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    errp: *mut *mut Error,
    body: impl AsyncFnOnce(&Request, &T) -> Result<c_int, E>,
) -> c_int {
    let mut failure = None;
    // SAFETY: the caller's promise.
    let ret = unsafe {
        request(export, bs, async |rq, state: &T| {
            body(rq, state).await.map_err(|error| keep(&mut failure, error))
        })
    };
    // SAFETY: the caller's promise; nothing else sets `*errp`.
    unsafe { explain(export, ret, failure, errp) }
}

/// Runs a future that belongs to no node, such as the creation of an image. A failure sets `*errp`.
///
/// # Safety
/// `errp` is NULL or points to an error that is not set.
pub(super) unsafe fn create_errp<E: ToErrno + Explain>(
    export: &'static CStr,
    errp: *mut *mut Error,
    body: impl AsyncFnOnce(&Request) -> Result<c_int, E>,
) -> c_int {
    let mut failure = None;
    let result = block_on(async |rq| {
        panic_if_armed(export);
        body(rq).await.map_err(|error| keep(&mut failure, error))
    });
    let ret = finish::<(), Errno>(export, None, result);
    // SAFETY: the caller's promise; nothing else sets `*errp`.
    unsafe { explain(export, ret, failure, errp) }
}

/// Runs a function that may block, outside of coroutines. The node need not be open. A failure sets `*errp`.
///
/// # Safety
/// As for `request`, and `errp` is NULL or points to an error that is not set.
pub(super) unsafe fn call_errp<T, E: ToErrno + Explain>(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    errp: *mut *mut Error,
    body: impl FnOnce() -> Result<c_int, E>,
) -> c_int {
    let mut failure = None;
    let result = unwind::catch(|| {
        panic_if_armed(export);
        body().map_err(|error| keep(&mut failure, error))
    });
    if result.is_err() {
        // SAFETY: the caller's promise.
        unsafe { poison::<T>(bs) }
    }
    let ret = finish::<(), Errno>(export, None, result);
    // SAFETY: the caller's promise; nothing else sets `*errp`.
    unsafe { explain(export, ret, failure, errp) }
}

/// Runs `.bdrv_open`. `body` gets the node and its options, and has to [`store`] a `T`. A failure sets
/// `*errp`.
///
/// # Safety
/// As for [`call_errp`].
pub(super) unsafe fn open<T, E: ToErrno + Explain + From<Errno>>(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    options: *mut QDict,
    errp: *mut *mut Error,
    body: impl FnOnce(Bs, NonNull<QDict>) -> Result<(), E>,
) -> c_int {
    let body = || {
        let options = arg::not_null(options)?;
        // SAFETY: the caller's promise.
        body(unsafe { arg::bs(bs) }?, options).map(|()| 0)
    };
    // SAFETY: the caller's promise.
    unsafe { call_errp::<T, E>(export, bs, errp, body) }
}

/// An error with a message for the user.
pub(super) trait Explain: std::fmt::Display {
    /// A hint to append to the message.
    fn hint(&self) -> Option<&str> {
        None
    }

    /// The wrapped QEMU error, if there is one. It replaces the message and the hint.
    fn into_host(self) -> Option<HostError>
    where
        Self: Sized,
    {
        None
    }
}

/// The content of `*errp`.
#[derive(Debug)]
struct Message {
    text: String,
    hint: Option<String>,
    host: Option<HostError>,
}

/// Why an export failed.
type Failure = Option<Message>;

/// Stores the error's message in `failure`, and returns its errno.
fn keep<E: ToErrno + Explain>(failure: &mut Failure, error: E) -> Errno {
    let errno = error.errno();
    let (text, hint) = (error.to_string(), error.hint().map(str::to_owned));
    *failure = Some(Message { text, hint, host: error.into_host() });
    errno
}

/// Sets the error of a failed export.
///
/// # Safety
/// `errp` is NULL or points to an error that is not set.
unsafe fn explain(export: &'static CStr, ret: c_int, failure: Failure, errp: *mut *mut Error) -> c_int {
    if ret < 0 {
        let message = failure.unwrap_or_else(|| {
            let errno = Errno::from_code(ret.saturating_neg());
            Message { text: format!("{}: {errno}", export.to_string_lossy()), hint: None, host: None }
        });
        // SAFETY: the caller's promise.
        let told = message.host.is_some_and(|error| unsafe { error.propagate(errp) });
        if !told {
            // SAFETY: the caller's promise, and nothing was set above.
            unsafe { set_error(errp, &message.text, message.hint.as_deref()) }
        }
    }
    ret
}

/// Runs a function without a future; it may only sleep in operations on children, which run in its own
/// coroutine. After a panic, or if the node is missing or poisoned, `fallback` converts the errno to the
/// return value.
///
/// # Safety
/// As for `request`.
pub(super) unsafe fn query<T, R>(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    fallback: impl FnOnce(Errno) -> R,
    body: impl FnOnce(Bs, &T) -> R,
) -> R {
    // SAFETY: the caller's promise.
    let node = match unsafe { usable_node::<T>(bs) } {
        Ok(node) => node,
        Err(errno) => return fallback(errno),
    };
    // SAFETY: the caller's promise.
    let Ok(bs) = (unsafe { arg::bs(bs) }) else { return fallback(Errno::EINVAL) };
    match unwind::catch(|| {
        panic_if_armed(export);
        body(bs, &node.state)
    }) {
        Ok(value) => value,
        Err(panicked) => {
            node.poison();
            report(export, panicked);
            fallback(Errno::EIO)
        }
    }
}

/// Runs a [`query`] that returns a number of bytes, or `-errno`.
///
/// # Safety
/// As for `request`.
pub(super) unsafe fn query_bytes<T>(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    body: impl FnOnce(Bs, &T) -> Result<i64, Errno>,
) -> i64 {
    // SAFETY: the caller's promise.
    unsafe { query(export, bs, Err, body) }.unwrap_or_else(|errno| errno.to_ret().into())
}

/// Converts the result of a body to the export's return value. A panic is reported, and poisons the node.
fn finish<T, E: ToErrno>(
    export: &'static CStr,
    node: Option<&Node<T>>,
    result: Result<Result<c_int, E>, Panicked>,
) -> c_int {
    match result {
        Ok(Ok(value)) => value,
        Ok(Err(error)) => error.errno().to_ret(),
        Err(panicked) => {
            if let Some(node) = node {
                node.poison();
            }
            report(export, panicked);
            Errno::EIO.to_ret()
        }
    }
}

/// The node, if it is open and not poisoned.
///
/// # Safety
/// As for `request`.
unsafe fn usable_node<'a, T>(bs: *mut BlockDriverState) -> Result<&'a Node<T>, Errno> {
    // SAFETY: the caller's promise.
    let bs = unsafe { arg::bs(bs) }?;
    // SAFETY: the caller's promise.
    let node = unsafe { Node::<T>::borrow(bs.state()) }.ok_or(Errno::ENOMEDIUM)?;
    if node.poisoned.load(Ordering::Acquire) {
        return Err(Errno::EIO);
    }
    Ok(node)
}

/// The state of a node for an export that is neither a request nor a query.
///
/// # Safety
/// As for `request`.
pub(super) unsafe fn state<'a, T>(bs: *mut BlockDriverState) -> Result<&'a T, Errno> {
    // SAFETY: the caller's promise.
    unsafe { usable_node::<T>(bs) }.map(|node| &node.state)
}

/// The statistics of a node, for the state that replaces its own.
///
/// # Safety
/// As for `request`.
pub(super) unsafe fn stats<T>(bs: *mut BlockDriverState) -> Result<Stats, Errno> {
    // SAFETY: the caller's promise.
    unsafe { usable_node::<T>(bs) }.map(|node| node.stats.clone())
}

/// Reports which export panicked. The panic hook has already printed the panic's message.
fn report(export: &'static CStr, _: Panicked) {
    // A second panic must not escape either, and can't be reported.
    drop(unwind::catch(|| {
        qemu::report_error(&format!(
            "{}: internal error (panic); the request failed, and the node takes no more requests",
            export.to_string_lossy()
        ));
    }));
}

/// The name of the export whose next call panics. Always NULL outside of tests.
static ARMED: AtomicPtr<std::ffi::c_char> = AtomicPtr::new(ptr::null_mut());

/// Makes the next call of an export panic.
pub(super) fn arm_panic(export: Option<&'static CStr>) {
    ARMED.store(export.map_or(ptr::null_mut(), |name| name.as_ptr().cast_mut()), Ordering::Release);
}

/// Panics if a test has armed this export.
#[inline]
fn panic_if_armed(export: &'static CStr) {
    if is_armed() {
        panic_if_it_is(export);
    }
}

/// Whether a test has armed any export.
#[inline]
fn is_armed() -> bool {
    !ARMED.load(Ordering::Relaxed).is_null()
}

/// The slow path of [`panic_if_armed`].
#[cold]
fn panic_if_it_is(export: &'static CStr) {
    let armed = ARMED.load(Ordering::Acquire);
    if armed.is_null() {
        return;
    }
    // SAFETY: `qbr_test_panic_in` is given strings that are valid for ever.
    if unsafe { CStr::from_ptr(armed) } == export {
        ARMED.store(ptr::null_mut(), Ordering::Release);
        #[expect(clippy::panic, reason = "this is the panic that a test has ordered")]
        {
            panic!("injected by a test");
        }
    }
}
