// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The list of an object's watchers. Unlike a notification, it waits for no other client.

use std::ffi::CStr;
use std::ptr::NonNull;

use super::pool::PoolHandle;
use crate::errno::Errno;
use crate::host::Request;
use crate::sys::rados::{
    qbr_watchers, qbr_watchers_contain, qbr_watchers_free, qbr_watchers_new, qbr_watchers_submit,
};

/// The watches of an object, as its OSD has listed them.
///
/// # Invariants
/// The pointer is valid until drop.
#[derive(Debug)]
pub struct Watchers(NonNull<qbr_watchers>);

// SAFETY: it is plain memory.
unsafe impl Send for Watchers {}

impl Watchers {
    /// Whether the client with this instance id has a watch with this handle.
    #[must_use]
    pub fn contain(&self, instance: u64, handle: u64) -> bool {
        // SAFETY: the pointer is valid (type invariant).
        unsafe { qbr_watchers_contain(self.0.as_ptr(), instance, handle) != 0 }
    }
}

impl Drop for Watchers {
    fn drop(&mut self) {
        // SAFETY: the pointer is valid (type invariant), and no operation is in flight.
        unsafe { qbr_watchers_free(self.0.as_ptr()) }
    }
}

impl PoolHandle {
    /// Lists the watchers of an object. `None` if librados lacks the C++ API, or memory is short.
    ///
    /// # Errors
    /// The server's: `ENOENT` without the object.
    pub async fn list_watchers(&self, rq: &Request, object: &CStr) -> Result<Option<Watchers>, Errno> {
        // SAFETY: no precondition.
        let Some(list) = NonNull::new(unsafe { qbr_watchers_new() }) else { return Ok(None) };
        // SAFETY: the handle is valid, the name is copied, and the list outlives the operation.
        let call = move |io, object, completion| unsafe {
            qbr_watchers_submit(list.as_ptr(), io, completion, object)
        };
        let (watchers, _, result) = self.submit_with(rq, object, Watchers(list), call).complete().await;
        result.map(|_| Some(watchers))
    }
}
