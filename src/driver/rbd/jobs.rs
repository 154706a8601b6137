// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The queue of an open image's worker thread. Library callbacks and requests add jobs; `image::worker` runs
//! them.
//!
//! The worker exists as long as the image is open, so no job that a request waits for depends on whether the
//! system can start a thread.

use std::mem;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use super::cluster::share::Connection;
use super::error::Error;
use super::format::notify::{RequestId, encode_response};
use crate::backend::rados::Ack;
use crate::errno::Errno;
use crate::host::{Condvar, Mutex};

/// The pause before a job is repeated that has failed.
pub(crate) const RETRY: Duration = Duration::from_secs(1);
/// The pause between two runs of [`Job::Poll`].
pub(crate) const POLL: Duration = Duration::from_secs(1);
/// How long the snapshot of another client blocks writes at most. Source: RBD format document, section 11.7.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a notifier repeats one Quiesce at most. A repetition does not block writes for longer.
const QUIESCE_REPEATED: Duration = Duration::from_secs(60);
/// The most Quiesce requests without an Unquiesce, or without an acknowledgement.
const MAX_QUIESCED: usize = 1024;

/// Work without arguments. Several requests for the same job count as one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Job {
    /// In the background: notify the other clients that this client has acquired the exclusive lock. A
    /// watcher that was killed delays that for a second.
    NotifyAcquired,
    /// Release the exclusive lock for a client that has requested it.
    Release,
    /// Release an exclusive lock that the cluster may still have for this client, after an answer was lost.
    ReleaseStale,
    /// Acquire the exclusive lock, as the image is to have one writer.
    Claim,
    /// Start to write dirty objects back, so that the cache has room.
    MakeRoom,
    /// Write all dirty objects back, as they have reached their maximum age.
    WriteBack,
    /// Write all dirty objects back if the writes have paused.
    WriteBackIfIdle,
    /// Ask whether this client still has the lock, if that is in doubt.
    RenewTrust,
    /// Read the header again.
    Refresh,
    /// Try to acquire the exclusive lock, if this client wants it and can do without.
    AcquireOptional,
    /// Follow changes of the client's settings and of the watch, and add the background jobs that are due.
    Poll,
    /// In the background: make a roll call. Then try the lock.
    Arrive,
    /// In the background: ask whether this node is fenced, for a sibling.
    Testify,
    /// In the background: read the pool's overrides of settings.
    ReadPoolSettings,
    /// In the background: update the times of access and modification.
    StoreTimestamps,
    /// In the background: store the journal's commit position.
    CommitJournal,
    /// In the background: remove the entries of the journal that no client needs any more.
    TrimJournal,
    /// In the background: copy up objects for which the parent was read.
    CopyOnRead,
    /// In the background: take objects out of the object map whose creation a full pool has refused.
    Unmark,
    /// In the background: remove the snapshots of parents that are in the trash, and have lost their last
    /// clone.
    RemoveOrphans,
}

impl Job {
    /// All jobs, in the order in which the worker runs them.
    const ALL: [Self; 20] = [
        Self::NotifyAcquired,
        Self::Release,
        Self::ReleaseStale,
        Self::Claim,
        Self::MakeRoom,
        Self::WriteBack,
        Self::WriteBackIfIdle,
        Self::RenewTrust,
        Self::Refresh,
        Self::AcquireOptional,
        Self::Poll,
        Self::Arrive,
        Self::Testify,
        Self::ReadPoolSettings,
        Self::StoreTimestamps,
        Self::CommitJournal,
        Self::TrimJournal,
        Self::CopyOnRead,
        Self::Unmark,
        Self::RemoveOrphans,
    ];

    fn bit(self) -> u32 {
        1 << self as u8
    }
}

/// What the worker has to do in one round.
#[derive(Debug, Default)]
pub(crate) struct Round {
    /// One bit for each [`Job`].
    jobs: u32,
    /// Block writes for the snapshot of another client, and then send these acknowledgements of Quiesce.
    pub(crate) quiesce: Vec<Ack>,
    /// Release the exclusive lock for a migration. The sender is dropped when that is done, or has to wait.
    pub(crate) inactivate: Option<Sender<()>>,
    /// Gets the result of the round's [`Job::Refresh`].
    pub(crate) refreshed: Option<Sender<Result<(), Error>>>,
    /// Gets the result of the round's [`Job::Claim`].
    pub(crate) claimed: Option<Sender<Result<(), Error>>>,
    /// Close the image, and end the thread.
    pub(crate) close: Option<Closing>,
    /// Release the lock, and end the threads of an image that stays open, as the process ends.
    pub(crate) stop: bool,
}

impl Round {
    /// Whether the round has a job.
    pub(crate) fn has(&self, job: Job) -> bool {
        self.jobs & job.bit() != 0
    }

    /// The jobs of the round, in their order.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = Job> + '_ {
        Job::ALL.into_iter().filter(|job| self.has(*job))
    }

    /// Whether a client or QEMU's main loop waits for the round.
    fn is_awaited(&self) -> bool {
        !self.quiesce.is_empty() || self.inactivate.is_some() || self.close.is_some() || self.stop
    }
}

/// An image that is being closed.
#[derive(Debug)]
pub(crate) struct Closing {
    /// The worker drops the connection last.
    pub(crate) connection: Connection,
    /// Dropped when the image is closed, or when the close continues in the background.
    pub(crate) done: Option<Sender<()>>,
}

/// The jobs of an image.
#[derive(Debug, Default)]
pub(crate) struct JobQueue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    next: Round,
    /// For each of [`Job::ALL`], the time at which it is added.
    timers: [Option<Instant>; Job::ALL.len()],
    /// The Quiesce requests without an Unquiesce, and when each came first.
    quiesced: Vec<(RequestId, Instant)>,
}

impl State {
    /// Adds the jobs whose timer has expired. Returns the time until the next timer.
    fn run_timers(&mut self) -> Option<Duration> {
        let now = Instant::now();
        for (job, timer) in Job::ALL.into_iter().zip(&mut self.timers) {
            if timer.take_if(|at| *at <= now).is_some() {
                self.next.jobs |= job.bit();
            }
        }
        self.timers.iter().flatten().min().map(|at| at.saturating_duration_since(now))
    }
}

impl JobQueue {
    /// Changes the state, and wakes the threads that wait for it.
    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    /// Adds a job. Any thread; does not block.
    pub(crate) fn add(&self, job: Job) {
        self.update(|state| state.next.jobs |= job.bit());
    }

    /// Sets the timer of a job, instead of an earlier setting. Any thread; does not block.
    pub(crate) fn add_after(&self, job: Job, delay: Duration) {
        self.update(|state| {
            if let Some(timer) = state.timers.get_mut(job as usize) {
                *timer = Instant::now().checked_add(delay);
            }
        });
    }

    /// Repeats a job that has failed after [`RETRY`], and no earlier if the failed run has added the job
    /// again. Only for the worker.
    pub(crate) fn retry(&self, job: Job) {
        self.state.lock().next.jobs &= !job.bit();
        self.add_after(job, RETRY);
    }

    /// Adds [`Round::inactivate`].
    pub(crate) fn inactivate(&self, done: Sender<()>) {
        self.update(|state| state.next.inactivate = Some(done));
    }

    /// Adds [`Job::Refresh`] and [`Round::refreshed`].
    pub(crate) fn refresh(&self, done: Sender<Result<(), Error>>) {
        self.update(|state| {
            state.next.jobs |= Job::Refresh.bit();
            state.next.refreshed = Some(done);
        });
    }

    /// Adds [`Job::Claim`] and [`Round::claimed`].
    pub(crate) fn claim(&self, done: Sender<Result<(), Error>>) {
        self.update(|state| {
            state.next.jobs |= Job::Claim.bit();
            state.next.claimed = Some(done);
        });
    }

    /// Adds [`Round::close`].
    pub(crate) fn close(&self, closing: Closing) {
        self.update(|state| state.next.close = Some(closing));
    }

    /// Adds [`Round::stop`].
    pub(crate) fn stop(&self) {
        self.update(|state| state.next.stop = true);
    }

    /// Adds [`Round::quiesce`], or refuses a request beyond [`MAX_QUIESCED`] with `EBUSY`. Any thread; does
    /// not block.
    pub(crate) fn quiesce(&self, request: RequestId, ack: Ack) {
        let mut state = self.state.lock();
        state.quiesced.retain(|(_, since)| since.elapsed() < QUIESCE_REPEATED);
        if state.quiesced.len().max(state.next.quiesce.len()) >= MAX_QUIESCED {
            drop(state);
            return ack.send(encode_response(Errno::EBUSY.to_ret()));
        }
        if state.quiesced.iter().all(|(known, _)| *known != request) {
            state.quiesced.push((request, Instant::now()));
        }
        state.next.quiesce.push(ack);
        drop(state);
        self.changed.notify_all();
    }

    /// Ends a Quiesce request. Any thread; does not block.
    pub(crate) fn unquiesce(&self, request: RequestId) {
        self.update(|state| state.quiesced.retain(|(known, _)| *known != request));
    }

    /// Blocks until all Quiesce requests have ended or timed out, or the node is closed or inactivated.
    /// Returns earlier, with their acknowledgements, if further requests come. Only for the worker.
    pub(crate) fn wait_for_unquiesce(&self) -> Vec<Ack> {
        let mut state = self.state.lock();
        while !state.next.is_awaited() {
            let left =
                state.quiesced.iter().filter_map(|(_, since)| QUIESCE_TIMEOUT.checked_sub(since.elapsed()));
            let Some(left) = left.max() else { break };
            state = self.changed.wait_timeout(state, left).0;
        }
        mem::take(&mut state.next.quiesce)
    }

    /// Blocks until there is work, and takes it. Only for the worker, which has finished the round before.
    pub(crate) fn take(&self) -> Round {
        let mut state = self.state.lock();
        loop {
            let next_timer = state.run_timers();
            if state.next.jobs != 0 || state.next.is_awaited() {
                break;
            }
            state = match next_timer {
                None => self.changed.wait(state),
                Some(left) => self.changed.wait_timeout(state, left).0,
            };
        }
        mem::take(&mut state.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_that_are_added_twice_are_taken_once() {
        let queue = JobQueue::default();
        queue.add(Job::Refresh);
        queue.add(Job::Refresh);
        assert!(queue.take().has(Job::Refresh));
        queue.add(Job::Release);
        assert!(!queue.take().has(Job::Refresh));
    }

    #[test]
    fn failed_job_that_has_added_itself_comes_later() {
        let queue = JobQueue::default();
        let begin = Instant::now();
        queue.add(Job::ReleaseStale);
        queue.retry(Job::ReleaseStale);
        assert!(queue.take().has(Job::ReleaseStale));
        assert!(begin.elapsed() >= RETRY);
    }

    #[test]
    fn job_with_a_timer_comes_later() {
        let queue = JobQueue::default();
        let begin = Instant::now();
        queue.add_after(Job::ReleaseStale, RETRY);
        assert!(queue.take().has(Job::ReleaseStale));
        assert!(begin.elapsed() >= RETRY);
    }
}
