// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Lets a timer wake the requests that wait for children, so that they can check which child is late.
//!
//! A request neither reads a clock nor takes a lock for that: its latch joins the list once, and stays there
//! while a pool reuses it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicPtr, Ordering};

use super::operation_count::OperationCount;
use crate::host::Mutex;
use crate::host::request::Request;

/// What a request sleeps on while its children work.
#[derive(Debug)]
pub(super) struct Latch {
    pub(super) pending: OperationCount,
    /// Valid while the request sleeps: `host::block_on` waits for the wake-up.
    pub(super) request: AtomicPtr<Request>,
    is_listed: AtomicBool,
}

impl Latch {
    /// A latch without operations.
    pub(super) fn new() -> Arc<Self> {
        let (request, is_listed) = (AtomicPtr::default(), AtomicBool::new(false));
        Arc::new(Self { pending: OperationCount::new(), request, is_listed })
    }
}

/// The latches of one node.
#[derive(Debug, Default)]
pub struct Watchlist(Mutex<Vec<Arc<Latch>>>);

impl Watchlist {
    /// Adds a latch, unless it is listed already.
    #[inline]
    pub(super) fn add(&self, latch: &Arc<Latch>) {
        if latch.is_listed.load(Ordering::Relaxed) {
            return;
        }
        latch.is_listed.store(true, Ordering::Relaxed);
        let mut latches = self.0.lock();
        if latches.len() == latches.capacity() {
            latches.retain(|latch| Arc::strong_count(latch) > 1);
        }
        latches.push(Arc::clone(latch));
    }

    /// Wakes every request that sleeps on a listed latch. Returns whether there was one. Any thread, outside
    /// of coroutines.
    pub fn interrupt_all(&self) -> bool {
        let mut has_woken = false;
        for latch in self.0.lock().iter().filter(|latch| latch.pending.interrupt()) {
            let request = latch.request.load(Ordering::Relaxed);
            // SAFETY: the request counts the latch as an operation in flight, and does not continue before
            // this call.
            unsafe { (*request).complete_operation() }
            has_woken = true;
        }
        has_woken
    }
}
