// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A question to a server that many requests have at the same time.

use std::sync::atomic::{AtomicU64, Ordering};

use super::request::Request;
use super::rw_lock::RwLock;
use crate::errno::Errno;

/// Lets one request at a time ask for all that wait. A request never gets an answer that was asked for before
/// it came, so the answer is as new as one of its own. It waits for two answers at most. Any thread.
#[derive(Debug)]
pub struct SharedAnswer {
    /// How often the question has been asked.
    asked: AtomicU64,
    /// The number of the last answer, from 1, and that answer. Locked while a request asks.
    last: RwLock<(u64, bool)>,
}

impl Default for SharedAnswer {
    fn default() -> Self {
        Self { asked: AtomicU64::new(0), last: RwLock::new((0, false)) }
    }
}

impl SharedAnswer {
    /// The result of `ask`, or that of another request. All callers have to ask the same question.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn get(&self, rq: &Request, ask: impl AsyncFnOnce() -> bool) -> Result<bool, Errno> {
        let came = self.asked.load(Ordering::SeqCst);
        let mut last = self.last.write(rq).await?;
        if last.0 <= came {
            let number = self.asked.fetch_add(1, Ordering::SeqCst).saturating_add(1);
            *last = (number, ask().await);
        }
        Ok(last.1)
    }
}
