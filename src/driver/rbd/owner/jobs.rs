// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the thread of an open image has to do. Library callbacks and requests only note it here; `image::background` does it.
//!
//! The thread is there as long as the image is open. So none of these jobs depends on whether the system has a thread to give at
//! that moment.

use std::sync::mpsc::Sender;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::backend::rados::Ack;
use crate::driver::rbd::cluster::share::Connection;
use crate::driver::rbd::format::notify::RequestId;

/// The jobs; several requests for the same one are one.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    /// Tell the other clients that this one has the lock.
    pub(crate) announce_lock: bool,
    /// Give the lock to another client that has requested it.
    pub(crate) release: bool,
    /// Find out whether the cluster has a lock that this client does not use, and give that back.
    pub(crate) settle: bool,
    /// Write what was acknowledged before it was durable.
    pub(crate) write_back: bool,
    /// The same, as far as that is needed to make room for more.
    pub(crate) make_room: bool,
    /// Read the header.
    pub(crate) refresh: bool,
    /// Find out how much space the image takes.
    pub(crate) measure: bool,
    /// Take the lock again that another client has given back.
    pub(crate) reacquire: bool,
    /// Block writes for the snapshot of another client, and then send these acknowledgements of Quiesce.
    pub(crate) quiesce: Vec<Ack>,
    /// Give the lock back for a migration, if no write is in flight, and say whether that was done.
    pub(crate) inactivate: Option<Sender<bool>>,
    /// Let go of the image, and end.
    pub(crate) close: Option<Closing>,
}

/// An image that is being closed.
#[derive(Debug)]
pub(crate) struct Closing {
    /// To be dropped last.
    pub(crate) connection: Connection,
    /// Dropped when the image is closed, or goes on in the background.
    pub(crate) answer: Option<Sender<()>>,
}

impl Jobs {
    fn is_empty(&self) -> bool {
        !self.announce_lock
            && !self.release
            && !self.settle
            && !self.write_back
            && !self.make_room
            && !self.refresh
            && !self.measure
            && !self.reacquire
            && self.quiesce.is_empty()
            && self.inactivate.is_none()
            && self.close.is_none()
    }
}

/// How long to wait before something is tried again that the cluster has not answered.
const RETRY: Duration = Duration::from_secs(1);

/// How long the snapshot of another client blocks writes at most. Source: RBD format document, section 11.7.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a notifier repeats one Quiesce at most. A repetition does not block writes for longer.
const QUIESCE_REPEATED: Duration = Duration::from_secs(60);

/// The jobs of an image, and what its thread is doing.
#[derive(Debug, Default)]
pub(crate) struct JobQueue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    jobs: Jobs,
    later: Later,
    /// The Quiesce requests without an Unquiesce, and when each came first.
    quiesced: Vec<(RequestId, Instant)>,
    /// How often the thread has begun to read the header.
    refreshes: u64,
    /// The last of these that has ended.
    ended_refresh: u64,
    /// The last of these that has read it.
    good_refresh: u64,
}

/// When jobs are added that were put off.
#[derive(Debug, Default)]
struct Later {
    settle: Option<Instant>,
    release: Option<Instant>,
    write_back: Option<Instant>,
}

impl State {
    /// Adds the jobs whose time has come. How long to wait for the next one; `None` if nobody knows.
    fn wait(&mut self) -> Option<Duration> {
        let now = Instant::now();
        let (later, jobs) = (&mut self.later, &mut self.jobs);
        let all = [
            (&mut later.settle, &mut jobs.settle),
            (&mut later.release, &mut jobs.release),
            (&mut later.write_back, &mut jobs.write_back),
        ];
        let left = all.into_iter().filter_map(|(at, job)| {
            let left = (*at)?.saturating_duration_since(now);
            if left.is_zero() {
                (*at, *job) = (None, true);
            }
            Some(left)
        });
        left.min()
    }
}

impl JobQueue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds jobs. Any thread; does not block.
    pub(crate) fn add(&self, note: impl FnOnce(&mut Jobs)) {
        note(&mut self.lock().jobs);
        self.changed.notify_all();
    }

    /// Adds [`Jobs::settle`] for a moment later: it was tried just now.
    pub(crate) fn settle_later(&self) {
        self.put_off(RETRY, |later| &mut later.settle);
    }

    /// The same with [`Jobs::release`].
    pub(crate) fn release_later(&self) {
        self.put_off(RETRY, |later| &mut later.release);
    }

    /// Adds [`Jobs::write_back`] when bytes have waited for so long.
    pub(crate) fn write_back_later(&self, age: Duration) {
        self.put_off(age, |later| &mut later.write_back);
    }

    fn put_off(&self, delay: Duration, job: fn(&mut Later) -> &mut Option<Instant>) {
        *job(&mut self.lock().later) = Instant::now().checked_add(delay);
        self.changed.notify_all();
    }

    /// Waits for jobs, and takes them. Only for the image's own thread: the jobs that it has taken before are done.
    pub(crate) fn take(&self) -> Jobs {
        let mut state = self.lock();
        if state.ended_refresh != state.refreshes {
            state.ended_refresh = state.refreshes;
            self.changed.notify_all();
        }
        loop {
            let wait = state.wait();
            if !state.jobs.is_empty() {
                break;
            }
            state = match wait {
                None => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
                Some(left) => {
                    self.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
        let jobs = std::mem::take(&mut state.jobs);
        state.refreshes = state.refreshes.saturating_add(u64::from(jobs.refresh));
        jobs
    }

    /// Adds [`Jobs::quiesce`]. Any thread; does not block.
    pub(crate) fn quiesce(&self, request: RequestId, ack: Ack) {
        let mut state = self.lock();
        state.quiesced.retain(|(_, since)| since.elapsed() < QUIESCE_REPEATED);
        if state.quiesced.iter().all(|(known, _)| *known != request) {
            state.quiesced.push((request, Instant::now()));
        }
        state.jobs.quiesce.push(ack);
        self.changed.notify_all();
    }

    /// Ends a Quiesce request. Any thread; does not block.
    pub(crate) fn unquiesce(&self, request: RequestId) {
        self.lock().quiesced.retain(|(known, _)| *known != request);
        self.changed.notify_all();
    }

    /// Waits until all Quiesce requests have ended or timed out, or the node is closed or inactivated. Returns earlier, with their
    /// acknowledgements, if further requests come. Only for the image's own thread.
    pub(crate) fn wait_for_unquiesce(&self) -> Vec<Ack> {
        let mut state = self.lock();
        while state.jobs.quiesce.is_empty() && state.jobs.close.is_none() && state.jobs.inactivate.is_none() {
            let left =
                state.quiesced.iter().filter_map(|(_, since)| QUIESCE_TIMEOUT.checked_sub(since.elapsed()));
            let Some(left) = left.max() else { break };
            state = self.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        std::mem::take(&mut state.jobs.quiesce)
    }

    /// Notes that the header was read. Only for the image's own thread.
    pub(crate) fn note_refreshed(&self) {
        let mut state = self.lock();
        state.good_refresh = state.refreshes;
    }

    /// Adds [`Jobs::refresh`], and waits until the header was read from here on, whatever changes meanwhile. False if that fails, or
    /// `timeout` is over before. Blocks.
    pub(crate) fn refresh(&self, timeout: Duration) -> bool {
        let mut state = self.lock();
        state.jobs.refresh = true;
        self.changed.notify_all();
        let next = state.refreshes.saturating_add(1);
        let pending = |state: &mut State| state.ended_refresh < next;
        let waited = self.changed.wait_timeout_while(state, timeout, pending);
        waited.unwrap_or_else(PoisonError::into_inner).0.good_refresh >= next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_that_are_added_twice_are_taken_once() {
        let queue = JobQueue::default();
        queue.add(|jobs| jobs.refresh = true);
        queue.add(|jobs| jobs.refresh = true);
        assert!(queue.take().refresh);
        queue.add(|jobs| jobs.release = true);
        assert!(!queue.take().refresh);
    }

    #[test]
    fn lock_is_settled_later() {
        let queue = JobQueue::default();
        let begin = Instant::now();
        queue.settle_later();
        assert!(queue.take().settle);
        assert!(begin.elapsed() >= RETRY);
    }

    #[test]
    fn refresh_is_waited_for_until_the_thread_comes_back() {
        let queue = JobQueue::default();
        assert!(!queue.refresh(Duration::ZERO));
        assert!(queue.take().refresh);
        std::thread::scope(|scope| {
            for is_read in [true, false, true] {
                let waiting = scope.spawn(|| queue.refresh(Duration::from_secs(60)));
                while !queue.lock().jobs.refresh {
                    std::thread::yield_now();
                }
                assert!(queue.take().refresh);
                if is_read {
                    queue.note_refreshed();
                }
                // What changes meanwhile is another matter.
                queue.add(|jobs| jobs.refresh = true);
                assert!(queue.take().refresh);
                assert_eq!(waiting.join().ok(), Some(is_read));
            }
        });
    }
}
