// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Discards that are acknowledged before the cluster has them. `fstrim` sends one at a time.
//!
//! A thread runs all that are queued side by side. A request that touches the bytes of a queued discard runs
//! that discard itself, so it never waits for the OSD of another one. Each discard keeps a share of its
//! guard, so it ends before a snapshot, a resize or a release of the lock.
//!
//! A discard that fails is not repeated: its bytes are unspecified, and nothing else has changed.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::driver::rbd::cluster::window::BATCH;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::image::objects::{Journaled, Objects};
use crate::driver::rbd::image::state::{ImageState, Purpose, SharedGuard};
use crate::driver::rbd::restart::Restart;
use crate::errno::Errno;
use crate::host::{Completion, Mutex, ReadShare, Request, Signal, block_on, spawn_thread};
use crate::range::ByteRange;

/// How often a discard starts again after a concurrent change of its objects.
const RESTARTS: usize = 8;

/// The acknowledged discards of an image that have not ended.
#[derive(Debug, Default)]
pub(super) struct Discards {
    state: Mutex<State>,
    /// How many objects they change; [`BATCH`] at most. Changed under the mutex.
    objects: AtomicUsize,
    /// The user has been told of a failure.
    has_warned: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// The number and the range of each one, whether it is queued or running.
    open: Vec<(u64, ByteRange)>,
    /// Never drop one under the mutex. The thread runs as long as any is here.
    queued: Vec<Discard>,
    has_thread: bool,
    /// The number of the last one.
    last: u64,
    /// Requests that wait for the end of a discard.
    waiting: Vec<Signal>,
}

/// One discard. The fields are dropped in their order: whoever sees its end may take the exclusive guard, or
/// close the image.
#[derive(Debug)]
struct Discard {
    image: Arc<ImageState>,
    objects: Arc<Objects>,
    _share: ReadShare,
    ticket: Ticket,
}

/// Keeps a discard open until this is dropped.
#[derive(Debug)]
struct Ticket {
    all: Arc<Discards>,
    number: u64,
    range: ByteRange,
    objects: usize,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.all.state.lock();
        state.open.retain(|(number, _)| *number != self.number);
        self.all.objects.fetch_sub(self.objects, Ordering::AcqRel);
        let waiting = mem::take(&mut state.waiting);
        drop(state);
        drop(waiting);
    }
}

impl Discard {
    async fn run(self, rq: &Request) {
        let Err(error) = self.try_run(rq).await else { return };
        let header = self.image.header();
        let message = format!(
            "rbd image '{}': an acknowledged discard has failed, so its space may not be free: {}",
            header.text(),
            header.check_error(error)
        );
        if self.ticket.all.has_warned.swap(true, Ordering::Relaxed) {
            header.stats.event(message);
        } else {
            header.stats.warning(&message);
        }
    }

    async fn try_run(&self, rq: &Request) -> Result<(), Error> {
        // This doesn't wait, as the share keeps the exclusive guard away.
        let context = &*self.image.context().shared(rq, Purpose::Discard).await?;
        let discard = || Journaled { rq, objects: &self.objects, context }.discard(self.ticket.range);
        for _ in 0..RESTARTS {
            match discard().await {
                Err(Error::Restart(Restart::Again(_))) => {}
                result => return result,
            }
        }
        discard().await
    }
}

async fn run_all(rq: &Request, discards: Vec<Discard>) {
    rq.join_all(discards.into_iter(), async |rq: &Request, discard: Discard| discard.run(rq).await).await;
}

impl Discards {
    pub(super) fn is_empty(&self) -> bool {
        self.objects.load(Ordering::Acquire) == 0
    }

    /// Queues a discard. False if it needs no operation, or if there is no room or no thread for it. `guard`
    /// is that of a write.
    pub(super) fn queue(
        self: &Arc<Self>,
        image: &Arc<ImageState>,
        objects: &Arc<Objects>,
        guard: &SharedGuard<'_>,
        range: ByteRange,
    ) -> bool {
        let count = objects.discarded(guard, range).take(BATCH.saturating_add(1)).count();
        let mut state = self.state.lock();
        if count == 0 || self.objects.load(Ordering::Acquire).saturating_add(count) > BATCH {
            return false;
        }
        if !state.has_thread {
            let this = Arc::clone(self);
            if spawn_thread("qbr-rbd-discard", move || this.run_queued()).is_err() {
                return false;
            }
            state.has_thread = true;
        }
        state.last = state.last.saturating_add(1);
        let ticket = Ticket { all: Arc::clone(self), number: state.last, range, objects: count };
        self.objects.fetch_add(count, Ordering::AcqRel);
        state.open.push((ticket.number, range));
        let (image, objects) = (Arc::clone(image), Arc::clone(objects));
        state.queued.push(Discard { image, objects, _share: guard.share(), ticket });
        true
    }

    /// The life of the thread.
    fn run_queued(&self) {
        loop {
            let mut state = self.state.lock();
            let queued = mem::take(&mut state.queued);
            if queued.is_empty() {
                state.has_thread = false;
                return;
            }
            drop(state);
            // A panic has been printed.
            let _printed = block_on(async |rq| run_all(rq, queued).await);
        }
    }

    /// Returns when the discards so far that overlap a range have ended; without a range, all.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(super) async fn complete(&self, rq: &Request, range: Option<ByteRange>) -> Result<(), Errno> {
        let overlaps = |other: ByteRange| {
            range.is_none_or(|range| range.offset().max(other.offset()) < range.end().min(other.end()))
        };
        let (own, last) = {
            let mut state = self.state.lock();
            (state.queued.extract_if(.., |it| overlaps(it.ticket.range)).collect(), state.last)
        };
        run_all(rq, own).await;
        while let Some(ended) = self.next_end(rq, |(number, range)| *number <= last && overlaps(*range)) {
            ended.await?;
        }
        Ok(())
    }

    /// Completes at the end of the next discard; `None` if no awaited one is open.
    fn next_end(&self, rq: &Request, is_awaited: impl Fn(&(u64, ByteRange)) -> bool) -> Option<Completion> {
        let mut state = self.state.lock();
        state.open.iter().any(is_awaited).then(|| {
            rq.submit(|token| {
                state.waiting.push(token.signal());
                Ok(())
            })
        })
    }
}
