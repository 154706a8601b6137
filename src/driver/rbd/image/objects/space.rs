// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! With `abort_on_full`: finds out whether the data pool is full, so that no write is sent to it.
//!
//! An OSD refuses a write with `FULL_TRY` only if the object gets longer. An overwrite after a snapshot, or a write into a hole, takes space
//! all the same, and could fill an OSD completely. librados knows that the pool is full, and tells it only by holding operations back. So two
//! questions about one object are sent: one that waits for space, and behind it one that doesn't. If the second one overtakes the first one, the pool
//! is full until the first one is answered.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::backend::rados::{Canceller, PoolHandle, ReadOp};
use crate::driver::rbd::data::DataObjects;
use crate::errno::Errno;
use crate::host::Mutex;

/// By how much the second question has to be ahead. The callbacks of two replies may run in any order.
const LEAD: Duration = Duration::from_millis(100);

/// What is known of the space in an image's data pool.
#[derive(Debug, Default)]
pub(crate) struct Space {
    /// A write was tried since the last probe.
    is_used: AtomicBool,
    /// The first question of the last probe, if the second one has overtaken it.
    held_back: Mutex<Option<Arc<Question>>>,
    probe: Mutex<Vec<Arc<Question>>>,
    pool: OnceLock<PoolHandle>,
}

#[derive(Debug, Default)]
struct Question {
    canceller: Canceller,
    /// When the question has ended, and whether an OSD has answered it.
    ended: OnceLock<(Instant, bool)>,
}

impl Question {
    fn is_answered(&self) -> bool {
        self.ended.get().is_some_and(|(_, is_answered)| *is_answered)
    }
}

impl Space {
    /// Before a write that may take space. Any thread; does not block.
    ///
    /// # Errors
    /// `ENOSPC` if the pool is known to be full.
    pub(super) fn check(&self) -> Result<(), Errno> {
        self.is_used.store(true, Ordering::Relaxed);
        match &*self.held_back.lock() {
            Some(question) if !question.is_answered() => Err(Errno::ENOSPC),
            _ => Ok(()),
        }
    }

    /// Looks at the last probe, and sends the next one if that is of use. For the watchdog; does not block.
    ///
    /// # Errors
    /// The library's.
    pub(crate) fn tick(&self, now: Instant, data: &DataObjects) -> Result<(), Errno> {
        let (mut probe, mut held_back) = (self.probe.lock(), self.held_back.lock());
        if let [first, second] = probe.as_slice() {
            let is_ahead = |(at, is_answered): &(Instant, bool)| {
                *is_answered && now.saturating_duration_since(*at) >= LEAD
            };
            if first.is_answered() {
                *held_back = None;
            } else if first.ended.get().is_none() && second.ended.get().is_some_and(is_ahead) {
                *held_back = Some(Arc::clone(first));
            }
        }
        // After `rados_osd_op_timeout` the pool counts as full until another probe is answered.
        let was_full = held_back.is_some();
        drop(held_back);
        if probe.iter().any(|question| question.ended.get().is_none())
            || !(self.is_used.swap(false, Ordering::Relaxed) || was_full)
        {
            return Ok(());
        }
        probe.clear();
        let pool = self.pool(data)?;
        let object = data.identity.names.space_probe();
        for waits in [true, false] {
            let question = Arc::new(Question::default());
            let shared = Arc::clone(&question);
            let ended = move |result: Result<(), Errno>| {
                shared.ended.get_or_init(|| (Instant::now(), result.is_ok() || result == Err(Errno::ENOENT)));
            };
            if waits {
                pool.exists_when_writable(&object, &question.canceller, ended)?;
            } else {
                pool.ask_detached(
                    &object,
                    ReadOp::new()?.in_order().assert_exists(),
                    &question.canceller,
                    ended,
                )?;
            }
            probe.push(question);
        }
        drop(probe);
        Ok(())
    }

    /// A handle of the data pool that waits for space, which the image's own handles never do.
    fn pool(&self, data: &DataObjects) -> Result<&PoolHandle, Errno> {
        if let Some(pool) = self.pool.get() {
            return Ok(pool);
        }
        let pool = PoolHandle::open_by_id(data.pool.cluster(), data.pool.id())?
            .in_namespace(data.pool.namespace())?;
        Ok(self.pool.get_or_init(|| pool))
    }

    /// Ends the probe before the image is closed. The watchdog has ended. Blocks for a moment.
    pub(crate) fn cancel(&self, pool: &PoolHandle) {
        Canceller::cancel_all(pool, || {
            let is_in_flight = |question: &&Arc<Question>| question.ended.get().is_none();
            self.probe.lock().iter().filter(is_in_flight).map(|question| question.canceller.clone()).collect()
        });
    }
}
