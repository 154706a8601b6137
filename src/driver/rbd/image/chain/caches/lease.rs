// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A lease, under which a client uses what it knows as the owner of the lock.
//!
//! A client that is stopped or cut off does not learn that its lock was broken. So the header's OSD has to confirm the lock, and its answer
//! counts for a short time from the question on. No request waits for that answer: without a lease, requests go to the cluster.

use std::sync::Arc;
use std::time::Instant;

use crate::backend::rados::Canceller;
use crate::driver::rbd::owner::Owner;
use crate::host::Mutex;

/// A lease of a node.
#[derive(Debug)]
pub(crate) struct Lease {
    state: Arc<Mutex<State>>,
    /// The deadline of a confirmation, from the times of the question and of the answer.
    deadline: fn(Instant, Instant) -> Instant,
}

#[derive(Debug, Default)]
struct State {
    last: Option<Check>,
    /// Set while a check is in flight.
    checking: Option<Canceller>,
}

/// A check that has ended.
#[derive(Debug, Clone, Copy)]
struct Check {
    tenure: u64,
    is_confirmed: bool,
    /// When the next check is due: halfway to the deadline.
    renewal: Instant,
    deadline: Instant,
}

impl Check {
    fn new(tenure: u64, is_confirmed: bool, begun: Instant, deadline: Instant) -> Self {
        let half = deadline.saturating_duration_since(begun).checked_div(2).unwrap_or_default();
        Self { tenure, is_confirmed, renewal: begun.checked_add(half).unwrap_or(begun), deadline }
    }
}

impl Lease {
    /// A lease that is not valid yet. `deadline` gets the times of a question and of its answer.
    pub(crate) fn new(deadline: fn(Instant, Instant) -> Instant) -> Self {
        Self { state: Arc::default(), deadline }
    }

    /// Whether the cluster has lately confirmed the lock, during this tenure. Starts the next check if it is due and `is_worth_it`.
    /// Does not wait.
    // DIVERGES: a client that is cut off reads its blocks until the deadline. Only a round trip for each read would prevent that.
    pub(crate) fn is_valid(&self, owner: &Owner, tenure: u64, is_worth_it: impl FnOnce() -> bool) -> bool {
        let mut state = self.state.lock();
        let (now, last) = (Instant::now(), state.last.filter(|last| last.tenure == tenure));
        if state.checking.is_none() && last.is_none_or(|last| now >= last.renewal) && is_worth_it() {
            let canceller = state.checking.insert(Canceller::default()).clone();
            drop(state);
            self.check(owner, tenure, now, &canceller);
        }
        last.is_some_and(|last| last.is_confirmed && now < last.deadline)
    }

    /// Counts an acquisition of the lock, which was requested at `begun`, as a confirmation.
    pub(crate) fn grant(&self, tenure: u64, begun: Instant) {
        self.state.lock().last =
            Some(Check::new(tenure, true, begun, (self.deadline)(begun, Instant::now())));
    }

    fn check(&self, owner: &Owner, tenure: u64, begun: Instant, canceller: &Canceller) {
        let (state, deadline) = (Arc::clone(&self.state), self.deadline);
        let ended = move |is_confirmed| {
            let last = Check::new(tenure, is_confirmed, begun, deadline(begun, Instant::now()));
            *state.lock() = State { last: Some(last), checking: None };
        };
        let answered = ended.clone();
        if owner.assert_locked(canceller, move |result| answered(result.is_ok())).is_err() {
            ended(false);
        }
    }

    /// The canceller of the check that is in flight.
    pub(crate) fn in_flight(&self) -> Option<Canceller> {
        self.state.lock().checking.clone()
    }
}
