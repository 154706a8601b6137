// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A block of an object that is read ahead, from the start of its fetch on.

use std::sync::OnceLock;

use super::memory::Reservation;
use crate::errno::Errno;
use crate::host::{Buffer, Mutex, Request, Signal};
use crate::invariant::OrBroken;

/// A block, shared by the table, the fetch and the requests that read it.
#[derive(Debug)]
pub struct Block<H> {
    /// The buffer, and how many bytes the object has there. Unset while the fetch is in flight.
    result: OnceLock<Result<(Buffer, usize), Errno>>,
    /// Dropping a signal wakes its request.
    waiting: Mutex<Vec<Signal>>,
    /// The driver's handle of the fetch.
    pub handle: H,
    reservation: Reservation,
}

impl<H: Default> Block<H> {
    /// A block whose fetch is about to begin.
    pub(super) fn new(reservation: Reservation) -> Self {
        Self { result: OnceLock::new(), waiting: Mutex::default(), handle: H::default(), reservation }
    }

    /// Ends the fetch, and wakes the requests that wait. Any thread.
    pub fn complete(&self, result: Result<(Buffer, usize), Errno>) {
        self.result.get_or_init(|| result);
        let waiting = std::mem::take(&mut *self.waiting.lock());
        drop(waiting);
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.result.get().is_none()
    }

    /// Waits for the fetch, and returns the bytes. They are fewer than a block has if only zeroes follow.
    ///
    /// # Errors
    /// The fetch's; `ENOMEM`, and then the fetch may still be in flight.
    pub(super) async fn bytes(&self, rq: &Request) -> Result<&[u8], Errno> {
        if self.is_in_flight() {
            let woken = rq.submit(|token| {
                let mut waiting = self.waiting.lock();
                waiting.try_reserve(1).map_err(|_| Errno::ENOMEM)?;
                let signal = token.signal();
                // `complete` sets the result before it takes the mutex.
                if self.is_in_flight() {
                    waiting.push(signal);
                }
                Ok(())
            });
            woken.await?;
        }
        let (buffer, length) = self.result.get().or_broken()?.as_ref().map_err(|errno| *errno)?;
        buffer.bytes(0, *length)
    }

    /// The memory, for another block.
    pub(super) fn into_buffer(self) -> Option<(Buffer, Reservation)> {
        Some((self.result.into_inner()?.ok()?.0, self.reservation))
    }
}
