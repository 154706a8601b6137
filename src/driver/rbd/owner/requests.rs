// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The requests of other clients that the lock's owner runs, or has run. No I/O. Source: RBD format document,
//! section 11.5.
//!
//! A requester sends its request again when it hears nothing for a while, with the same id. The operation
//! must not run twice then.
//!
//! A requester that sees the owner give up the lock does the work itself, unless it has a result by then. It
//! may have no key. So a request that needs the image's key always gets a final result, before the lock is
//! released.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::driver::rbd::format::notify::RequestId;
use crate::errno::Errno;
use crate::host::{Condvar, Mutex};

/// How long a result is kept; as in librbd.
const KEEP: Duration = Duration::from_secs(600);
/// The most results that are kept.
const MAX_RESULTS: usize = 1024;
/// The most requests at a time. Each has a thread.
const MAX_THREADS: usize = 64;
/// The result of an interrupted operation that needs the image's key. Unlike `ERESTART` it is final.
// DIVERGES: librbd leaves such an operation to the requester, which destroys data if it has no key. Here the
// requester gets ECANCELED before the lock is released.
// Test: `rbd_flatten_with_a_key_gets_a_final_result_before_the_lock_is_released`.
const CANCELED: Errno = Errno::ECANCELED;

/// The table of requests of one image.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    running: HashSet<RequestId>,
    /// The running requests whose requesters were told `ECANCELED`.
    canceled: HashSet<RequestId>,
    /// The oldest first.
    results: VecDeque<(RequestId, Instant, Result<(), Errno>)>,
    /// The request of each [`Ticket`], and whether its operation needs the image's key.
    tickets: Vec<(RequestId, bool)>,
}

impl State {
    fn result(&self, id: RequestId) -> Option<Result<(), Errno>> {
        self.results.iter().find(|(known, ..)| *known == id).map(|(.., result)| *result)
    }
}

/// What to do with a request that has arrived.
#[derive(Debug)]
pub(crate) enum Admission {
    /// Serve the request, on a thread.
    Serve(Ticket),
    /// Only acknowledge it with this result.
    Answer(Result<(), Errno>),
}

/// Stands for the thread that serves a request, until it is dropped.
#[derive(Debug)]
pub(crate) struct Ticket {
    requests: Arc<Requests>,
    id: RequestId,
    needs_key: bool,
    /// The operation has not run yet. Otherwise it has succeeded, and only the notification of that is
    /// repeated.
    is_running: bool,
}

impl Requests {
    /// Decides on a request that has arrived. Any thread; does not block.
    pub(crate) fn admit(self: &Arc<Self>, id: RequestId, needs_key: bool) -> Admission {
        let mut state = self.state.lock();
        state.results.retain(|(_, ended, _)| ended.elapsed() < KEEP);
        let result = state.result(id);
        match result {
            _ if state.running.contains(&id) => return Admission::Answer(Ok(())),
            Some(Err(errno)) => return Admission::Answer(Err(errno)),
            _ if state.tickets.len() >= MAX_THREADS => return Admission::Answer(Err(Errno::EBUSY)),
            // An answer of 0 only says that the operation has begun, so a success is notified again.
            Some(Ok(())) => {}
            None => {
                state.running.insert(id);
            }
        }
        state.tickets.push((id, needs_key));
        Admission::Serve(Ticket { requests: Arc::clone(self), id, needs_key, is_running: result.is_none() })
    }

    /// The results that have to be notified before the lock is released: those of the requests that need the
    /// image's key, and whose requesters may still wait. An operation that has not ended has `ECANCELED`, and
    /// is canceled.
    pub(crate) fn results_before_release(&self) -> Vec<(RequestId, Result<(), Errno>)> {
        let state = &mut *self.state.lock();
        let with_key = || state.tickets.iter().filter(|(_, needs_key)| *needs_key).map(|(id, _)| *id);
        let results = with_key().map(|id| (id, state.result(id).unwrap_or(Err(CANCELED)))).collect();
        state.canceled.extend(with_key().filter(|id| state.running.contains(id)));
        results
    }

    /// Whether an operation has to end, even if this client has acquired the lock again.
    pub(crate) fn is_canceled(&self, id: RequestId) -> bool {
        self.state.lock().canceled.contains(&id)
    }

    /// Blocks until no operation runs.
    pub(crate) fn wait_for_operations(&self) {
        drop(self.changed.wait_while(self.state.lock(), |state| !state.running.is_empty()));
    }

    /// Blocks until all tickets are dropped.
    pub(crate) fn wait_for_threads(&self) {
        drop(self.changed.wait_while(self.state.lock(), |state| !state.tickets.is_empty()));
    }
}

impl Ticket {
    pub(crate) fn id(&self) -> RequestId {
        self.id
    }

    /// Whether the operation still has to run.
    pub(crate) fn is_running(&self) -> bool {
        self.is_running
    }

    /// Records the result of the operation, and returns the one for the requester.
    pub(crate) fn finish(&mut self, result: Result<(), Errno>) -> Result<(), Errno> {
        let result = result
            .map_err(|errno| if self.needs_key && errno.code() == libc::ERESTART { CANCELED } else { errno });
        let mut state = self.requests.state.lock();
        state.running.remove(&self.id);
        state.canceled.remove(&self.id);
        self.is_running = false;
        // After these two a requester tries again with the same id, and then the operation has to run again.
        if !result.is_err_and(|errno| [libc::ERESTART, libc::ETIMEDOUT].contains(&errno.code())) {
            if state.results.len() >= MAX_RESULTS {
                state.results.pop_front();
            }
            state.results.push_back((self.id, Instant::now(), result));
        }
        self.requests.changed.notify_all();
        result
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.requests.state.lock();
        if self.is_running {
            state.running.remove(&self.id);
            state.canceled.remove(&self.id);
        }
        if let Some(index) = state.tickets.iter().position(|ticket| *ticket == (self.id, self.needs_key)) {
            state.tickets.swap_remove(index);
        }
        self.requests.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::rbd::format::notify::ClientId;

    fn admit(requests: &Arc<Requests>, number: u64) -> Result<Ticket, Result<(), Errno>> {
        match requests.admit(RequestId { client: ClientId { instance: 1, handle: 2 }, number }, false) {
            Admission::Serve(ticket) => Ok(ticket),
            Admission::Answer(result) => Err(result),
        }
    }

    #[test]
    fn request_that_comes_again_does_not_run_again() {
        let requests = Arc::default();
        let (mut good, mut bad) = (admit(&requests, 1).unwrap(), admit(&requests, 2).unwrap());
        assert_eq!(admit(&requests, 1).unwrap_err(), Ok(()));
        good.finish(Ok(())).unwrap();
        bad.finish(Err(Errno::EEXIST)).unwrap_err();
        assert!(!admit(&requests, 1).unwrap().is_running());
        assert_eq!(admit(&requests, 2).unwrap_err(), Err(Errno::EEXIST));
    }

    #[test]
    fn request_that_was_interrupted_runs_again() {
        let requests = Arc::default();
        admit(&requests, 1).unwrap().finish(Err(Errno::from_code(libc::ERESTART))).unwrap_err();
        assert!(admit(&requests, 1).unwrap().is_running());
        assert!(admit(&requests, 1).unwrap().is_running(), "a ticket that is dropped leaves nothing");
    }

    #[test]
    fn request_whose_requester_was_told_of_a_cancellation_is_canceled() {
        let requests = Arc::<Requests>::default();
        let plain = admit(&requests, 1).unwrap();
        let id = RequestId { number: 2, ..plain.id() };
        let with_key = requests.admit(id, true);
        assert_eq!(requests.results_before_release(), [(id, Err(CANCELED))]);
        assert!(requests.is_canceled(id) && !requests.is_canceled(plain.id()));
        drop(with_key);
        assert!(!requests.is_canceled(id));
    }

    #[test]
    fn too_many_requests_at_a_time_are_refused() {
        let requests = Arc::default();
        let tickets: Vec<_> = (0..100).map(|number| admit(&requests, number)).collect();
        assert_eq!(tickets.iter().flatten().count(), MAX_THREADS);
        assert_eq!(admit(&requests, 100).unwrap_err(), Err(Errno::EBUSY));
    }
}
