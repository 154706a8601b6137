// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Yields to the coroutine's event loop for one iteration.

use std::ffi::c_void;

use super::request::Request;
use super::token::Token;
use crate::sys::host::qbr_host_next_turn;

impl Request {
    /// Waits until the event loop has processed its pending work, such as coroutines that were woken. Returns
    /// at once outside of coroutines, and if the allocation of a slot fails.
    pub async fn yield_now(&self) {
        if !self.is_coroutine() {
            return;
        }
        let resumed = self.submit(|token| {
            // SAFETY: this is a coroutine. The service calls back once, with the token's pointer.
            unsafe { qbr_host_next_turn(Some(resume), token.as_raw()) }
            Ok(())
        });
        resumed.await.ok();
    }
}

/// Completes the operation of [`Request::yield_now`].
unsafe extern "C" fn resume(token: *mut c_void) {
    // SAFETY: the pointer came from `Token::as_raw`.
    unsafe { Token::complete(token, 0) }
}
