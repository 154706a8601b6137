// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The jobs that no guest request waits for. Each runs on a thread of its own, as it may wait for a pool or
//! an image that the write-back and the release of the lock do not need.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

use super::claim;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::notify::Message;
use crate::driver::rbd::image::Image;
use crate::driver::rbd::image::objects::Unmark;
use crate::driver::rbd::jobs::{Job, RETRY};
use crate::host::{Condvar, Mutex, Request, block_on, spawn_thread};

/// The threads of an image's background jobs.
#[derive(Default)]
pub(super) struct Background {
    /// The jobs that have a thread, and whether each has to run again.
    running: Mutex<HashMap<Job, bool>>,
    ended: Condvar,
}

impl Background {
    /// Lets the siblings of an image start [`Job::Testify`] without its worker, which may be waiting for
    /// them.
    pub(super) fn of(image: &Arc<Image>) -> Arc<Self> {
        let background = Arc::<Self>::default();
        let (this, weak) = (Arc::clone(&background), Arc::downgrade(image));
        image.state.owner().fence.set_summons(move || {
            if let Some(image) = weak.upgrade().filter(|image| !this.try_start(image, Job::Testify)) {
                image.state.owner().jobs.add(Job::Testify);
            }
        });
        background
    }

    /// Starts a thread for a job; a job that has one runs again. Without a thread the worker runs the job,
    /// unless the job can wait.
    pub(super) async fn start(self: &Arc<Self>, rq: &Request, image: &Arc<Image>, job: Job) {
        if self.try_start(image, job) {
            return;
        }
        match job {
            Job::CopyOnRead => image.state.owner().jobs.add_after(job, RETRY),
            // The next poll adds it again.
            Job::StoreTimestamps | Job::Unmark => {}
            _ => run(rq, image, job).await,
        }
    }

    fn try_start(self: &Arc<Self>, image: &Arc<Image>, job: Job) -> bool {
        let mut running = self.running.lock();
        if let Some(again) = running.get_mut(&job) {
            *again = true;
            return true;
        }
        let (this, image) = (Arc::clone(self), Arc::clone(image));
        let started = spawn_thread("qbr-rbd-job", move || this.run_while_due(image, job));
        started.is_ok() && running.insert(job, false).is_none()
    }

    /// The life of a job's thread.
    fn run_while_due(&self, image: Arc<Image>, job: Job) {
        let mut running = loop {
            // A panic has been printed. After an error the job is due again at a later poll.
            drop(block_on(async |rq| run(rq, &image, job).await));
            let mut running = self.running.lock();
            if !running.get_mut(&job).is_some_and(mem::take) {
                break running;
            }
        };
        // The worker has to drop the last reference.
        drop(image);
        running.remove(&job);
        self.ended.notify_all();
    }

    /// Blocks until a job doesn't run.
    pub(super) fn wait_for(&self, job: Job) {
        drop(self.ended.wait_while(self.running.lock(), |running| running.contains_key(&job)));
    }

    /// Blocks until no job runs.
    pub(super) fn wait(&self) {
        drop(self.ended.wait_while(self.running.lock(), |running| !running.is_empty()));
    }
}

async fn run(rq: &Request, image: &Image, job: Job) {
    let result = try_run(rq, image, job).await;
    image.state.header().ignore(format_args!("the job {job:?}"), result);
}

async fn try_run(rq: &Request, image: &Image, job: Job) -> Result<(), Error> {
    let state = &image.state;
    match job {
        Job::Arrive => claim::arrive(rq, image).await.inspect_err(|error| claim::retry(image, job, error))?,
        Job::Testify => {
            image.testify(rq).await;
        }
        Job::NotifyAcquired => state.owner().notify_lock(rq, Message::AcquiredLock).await,
        Job::ReadPoolSettings => state.settings().read_pool(rq).await?,
        Job::StoreTimestamps => {
            state.requests().timestamps().store(rq, state.header(), &state.config()).await
        }
        Job::CommitJournal => {
            let Some((guard, _)) = &state.try_shared_in_background() else { return Ok(()) };
            let Some(journal) = &guard.journal else { return Ok(()) };
            if journal.commit(rq).await? {
                state.owner().jobs.add(Job::TrimJournal);
            }
        }
        Job::TrimJournal => {
            let Some(journal) = state.context().peek(|context| context.journal.clone()).flatten() else {
                return Ok(());
            };
            journal.trim(rq).await?;
        }
        Job::CopyOnRead => image.writer.copy_on_read().run(rq).await,
        Job::Unmark => {
            let Some((guard, _)) = &state.try_map_in_background() else { return Ok(()) };
            Unmark { rq, objects: &image.objects, context: guard }.refused().await?;
        }
        Job::RemoveOrphans => image.remove_queued_orphans(),
        // The worker runs the other jobs.
        _ => {}
    }
    Ok(())
}
