// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Copy-on-read: a background job copies up the objects for which a guest has read the parent. Source: RBD
//! format document, section 15.3.
//!
//! It is only an optimisation. So no request waits for it, it waits neither for space nor for the exclusive
//! lock, and it ignores errors. It reads the parent without a guard: a refresh that waited for the parent's
//! pool would stop all writes.

use std::collections::{BTreeSet, VecDeque};
use std::iter;
use std::sync::Arc;

use super::copyup::Miss;
use super::request::Objects;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::state::{Purpose, WhenFull};
use crate::driver::rbd::jobs::{Job, RETRY};
use crate::driver::rbd::refusal::Access;
use crate::host::{Mutex, Request};
use crate::range::ByteRange;

/// How many objects wait at most. A later read brings the others back.
const MAX_QUEUED: usize = 4096;
/// How many objects are remembered as queued or tried.
const MAX_KNOWN: usize = 65_536;
/// How many objects one job copies side by side.
const BATCH: usize = 4;

/// The copy-on-read of an image.
#[derive(Debug)]
pub(crate) struct CopyOnRead {
    objects: Arc<Objects>,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<u64>,
    /// An object whose parent data is all zeroes stays missing, and must not be tried for each read.
    known: BTreeSet<u64>,
}

impl CopyOnRead {
    pub(super) fn new(objects: Arc<Objects>) -> Self {
        Self { objects, queue: Mutex::default() }
    }

    fn is_enabled(&self) -> bool {
        let state = self.objects.state();
        state.config().copy_on_read && state.access() == Access::Write
    }

    /// Records that a read of a range has got data from a parent. Does not wait.
    pub(crate) fn record(&self, range: ByteRange) {
        if !self.is_enabled() {
            return;
        }
        let (state, mut queue) = (self.objects.state(), self.queue.lock());
        let before = queue.waiting.len();
        if queue.known.len() >= MAX_KNOWN {
            queue.known.clear();
        }
        for ObjectRange { object, .. } in state.layout().objects(range) {
            if queue.waiting.len() < MAX_QUEUED && queue.known.insert(object) {
                queue.waiting.push_back(object);
            }
        }
        let has_grown = queue.waiting.len() > before;
        drop(queue);
        if has_grown {
            state.owner().jobs.add(Job::CopyOnRead);
        }
    }

    /// Copies some objects, and queues the job for the next ones. One call at a time.
    // DIVERGES: copy-on-read waits until this client owns the exclusive lock. With librbd a read acquires the
    // lock, also on the target of a migration.
    // Test: `rbd_copy_on_read_waits_until_a_write_has_acquired_the_lock`.
    pub(crate) async fn run(&self, rq: &Request) {
        let jobs = &self.objects.state().owner().jobs;
        if !self.is_enabled() {
            *self.queue.lock() = Queue::default();
            return;
        }
        let Some(batch) = self.next_batch() else { return jobs.add_after(Job::CopyOnRead, RETRY) };
        rq.join_all(batch.into_iter(), async |rq, object| drop(self.copy(rq, object).await)).await;
        if !self.queue.lock().waiting.is_empty() {
            jobs.add(Job::CopyOnRead);
        }
    }

    /// Takes objects from the queue that may be missing. `None` if nothing can be written now.
    fn next_batch(&self) -> Option<Vec<u64>> {
        let (guard, _) = &self.objects.state().try_shared_in_background()?;
        let next = iter::from_fn(|| self.queue.lock().waiting.pop_front());
        // A deep copy waits for space. `rbd migration execute` copies the objects in any case.
        let missing =
            next.filter(|object| !guard.is_migrating && self.objects.object_needs(guard, *object).copies());
        Some(missing.take(BATCH.min(self.objects.copyup().concurrency())).collect())
    }

    async fn copy(&self, rq: &Request, object: u64) -> Result<(), Error> {
        let (objects, copyup) = (&*self.objects, self.objects.copyup());
        let ancestry = objects.chain().ancestry();
        let parent_data = Some(copyup.read_parent(rq, &ancestry, object, 0..0).await?);
        let guards = objects.state().try_shared_in_background();
        let Some((context, _)) = guards.as_ref().filter(|_| ancestry.is_same(&objects.chain().ancestry()))
        else {
            self.queue.lock().waiting.push_front(object);
            return Ok(());
        };
        if !objects.object_needs(context, object).copies() {
            return Ok(());
        }
        let whole = ObjectRange::of(object, 0, objects.state().layout().object_size());
        // As a discard, this must not wait for a write that waits for space.
        let miss = Miss {
            generation: copyup.generation(),
            is_guess: context.valid_map().is_none(),
            purpose: Purpose::Discard,
            when_full: WhenFull::Fail,
            parent_data,
        };
        copyup.change(rq, context, &whole, None, miss).await
    }
}
