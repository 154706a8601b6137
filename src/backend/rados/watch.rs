// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Watches: receiving the notifications that other clients send to an object.

use std::ffi::{CStr, CString, c_int, c_void};
use std::ptr;
use std::sync::Arc;
use std::time::Duration;

use super::pool::PoolHandle;
use crate::errno::Errno;
use crate::host::unwind;
use crate::sys::rados::{
    rados_notify_ack, rados_unwatch2, rados_watch_check, rados_watch_flush, rados_watch3,
};

/// The callbacks of a watch. They must not block: the library's threads run one callback at a time for all
/// watches of a connection.
pub trait Watcher: Send + Sync {
    /// The client with the instance id `client` has sent a notification, and waits for `ack`.
    fn notified(&self, client: u64, message: &[u8], ack: Ack);

    /// The watch is broken: no more notifications arrive, and some may have been missed.
    fn broken(&self, errno: Errno);
}

/// The acknowledgement of one notification. It is sent when this is dropped, on any thread, so the notifier
/// gets it also after a panic.
#[derive(Debug)]
pub struct Ack {
    pool: Arc<PoolHandle>,
    object: CString,
    notify_id: u64,
    handle: u64,
    payload: Vec<u8>,
}

impl Ack {
    /// Sends the acknowledgement with a payload. Does not wait for the cluster.
    pub fn send(mut self, payload: Vec<u8>) {
        self.payload = payload;
    }
}

impl Drop for Ack {
    fn drop(&mut self) {
        let length = c_int::try_from(self.payload.len()).unwrap_or(0);
        let bytes = if self.payload.is_empty() { ptr::null() } else { self.payload.as_ptr().cast() };
        let (pool, object) = (self.pool.as_raw(), self.object.as_ptr());
        // SAFETY: handle and name are valid, and the library copies the payload.
        unsafe { rados_notify_ack(pool, object, self.notify_id, self.handle, bytes, length) };
    }
}

/// The argument of the library's callbacks.
struct WatchContext {
    pool: Arc<PoolHandle>,
    object: CString,
    watcher: Arc<dyn Watcher>,
}

/// A watch on one object. Dropping it ends the watch.
///
/// # Invariants
/// `context` came from `Box::into_raw`, and is freed only after `rados_unwatch2`, when no callback runs any
/// more.
pub struct Watch {
    context: *mut WatchContext,
    handle: u64,
}

// SAFETY: the context is only used through shared references, and its parts may be used on any thread.
unsafe impl Send for Watch {}
// SAFETY: as above.
unsafe impl Sync for Watch {}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("handle", &self.handle).finish_non_exhaustive()
    }
}

impl Watch {
    /// Watches an object. Blocks on the network.
    ///
    /// # Errors
    /// The server's: `ENOENT` without the object, `EACCES` without permission, `ESHUTDOWN` for a blocklisted
    /// client.
    pub fn new(pool: &Arc<PoolHandle>, object: &CStr, watcher: Arc<dyn Watcher>) -> Result<Self, Errno> {
        pool.cluster().check_not_severed()?;
        let context = WatchContext { pool: Arc::clone(pool), object: object.to_owned(), watcher };
        let context = Box::into_raw(Box::new(context));
        let mut handle = 0;
        // SAFETY: handle and name are valid, the out-pointer is to a local variable, and the context lives
        // until the watch has ended.
        let ret = unsafe {
            rados_watch3(
                pool.as_raw(),
                object.as_ptr(),
                &raw mut handle,
                Some(notified),
                Some(broken),
                0,
                context.cast(),
            )
        };
        if let Err(errno) = Errno::check(pool.context().result(ret.into())) {
            flush(pool);
            // SAFETY: the library has refused the watch, and no callback runs any more.
            drop(unsafe { Box::from_raw(context) });
            return Err(errno);
        }
        // INVARIANT: the context was just made.
        Ok(Self { context, handle })
    }

    /// The cookie of the watch. Together with the client's instance id it identifies the watch in the
    /// cluster.
    #[must_use]
    pub fn handle(&self) -> u64 {
        self.handle
    }

    /// How long ago the OSD has last confirmed the watch. Does not block.
    ///
    /// # Errors
    /// The one with which the watch has broken.
    pub fn age(&self) -> Result<Duration, Errno> {
        // SAFETY: the context is valid (type invariant).
        let pool = unsafe { &(*self.context).pool };
        // SAFETY: the pool's handle is valid, and so is that of the watch until this is dropped.
        let milliseconds = unsafe { rados_watch_check(pool.as_raw(), self.handle) };
        Errno::check(milliseconds.into())?;
        Ok(Duration::from_millis(milliseconds.unsigned_abs().into()))
    }
}

/// Waits until no callback of the connection's watches runs.
fn flush(pool: &PoolHandle) {
    // SAFETY: the cluster is valid.
    unsafe { rados_watch_flush(pool.cluster().as_raw()) };
}

impl Drop for Watch {
    /// Ends the watch. Blocks on the network.
    fn drop(&mut self) {
        // SAFETY: the context is valid (type invariant).
        let pool = unsafe { Arc::clone(&(*self.context).pool) };
        // This call fails for a broken watch, which has ended anyway.
        // SAFETY: the pool's handle is valid.
        unsafe { rados_unwatch2(pool.as_raw(), self.handle) };
        flush(&pool);
        // SAFETY: the library no longer has the context, and no callback runs any more.
        drop(unsafe { Box::from_raw(self.context) });
    }
}

/// A notification has arrived. Called on a thread of the library's.
unsafe extern "C" fn notified(
    context: *mut c_void,
    notify_id: u64,
    handle: u64,
    client: u64,
    message: *mut c_void,
    length: usize,
) {
    // SAFETY: `Watch::new` passed the context, which lives until no callback runs any more.
    let context = unsafe { &*context.cast_const().cast::<WatchContext>() };
    let message = if message.is_null() || length == 0 {
        &[]
    } else {
        #[expect(clippy::disallowed_methods, reason = "private memory")]
        // SAFETY: the library passes `length` bytes, which are valid during this callback.
        unsafe {
            std::slice::from_raw_parts(message.cast_const().cast(), length)
        }
    };
    let (pool, object) = (Arc::clone(&context.pool), context.object.clone());
    let ack = Ack { pool, object, notify_id, handle, payload: Vec::new() };
    // A panic has printed its message, and there is no caller to report it to.
    let _printed = unwind::catch(|| context.watcher.notified(client, message, ack));
}

/// The watch is broken. Called on a thread of the library's.
unsafe extern "C" fn broken(context: *mut c_void, _handle: u64, error: c_int) {
    // SAFETY: `Watch::new` passed the context, which lives until no callback runs any more.
    let context = unsafe { &*context.cast_const().cast::<WatchContext>() };
    let errno = Errno::from_code(error.saturating_neg());
    // A panic has printed its message, and there is no caller to report it to.
    let _printed = unwind::catch(|| context.watcher.broken(errno));
}
