// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The lease under which blocks of the image's own data are used.
//!
//! A client that is stopped or cut off does not learn that its lock was broken. So the header's OSD has to
//! confirm the lock, and its answer is valid for a short time after the query was sent. No request waits for
//! that answer: without a lease, reads go to the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::pace::Pace;
use crate::backend::rados::Canceller;
use crate::driver::rbd::image::chain::revalidation::deadline;
use crate::driver::rbd::owner::Owner;
use crate::host::Mutex;

/// The longest lease.
const LONGEST: Duration = Duration::from_secs(1);

/// The lease of a node.
#[derive(Debug, Default)]
pub(super) struct Lease(Arc<Mutex<State>>);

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

impl Lease {
    /// Whether the cluster has lately confirmed the lock, during this tenure. Starts the next check if it is
    /// due, and the `pace` of the reads pays for it. Does not wait.
    // DIVERGES: a client that is cut off reads its blocks until the deadline. Only a round trip for each read
    // would prevent that. librbd reads nothing while it is cut off.
    // Test: `guest_that_is_cut_off_soon_gets_nothing_that_was_read_ahead`.
    pub(super) fn is_valid(&self, owner: &Owner, tenure: u64, pace: &Pace) -> bool {
        let mut state = self.0.lock();
        let (now, last) = (Instant::now(), state.last.filter(|last| last.tenure == tenure));
        if state.checking.is_none() && last.is_none_or(|last| now >= last.renewal) && pace.pay() {
            let canceller = state.checking.insert(Canceller::default()).clone();
            drop(state);
            self.check(owner, tenure, now, &canceller);
        }
        last.is_some_and(|last| last.is_confirmed && now < last.deadline)
    }

    fn check(&self, owner: &Owner, tenure: u64, begun: Instant, canceller: &Canceller) {
        let state = Arc::clone(&self.0);
        let ended = move |is_confirmed| {
            let deadline = deadline(begun, Instant::now(), LONGEST);
            let half = deadline.saturating_duration_since(begun).checked_div(2).unwrap_or_default();
            let renewal = begun.checked_add(half).unwrap_or(begun);
            *state.lock() =
                State { last: Some(Check { tenure, is_confirmed, renewal, deadline }), checking: None };
        };
        let answered = ended.clone();
        if owner.assert_locked(canceller, move |result| answered(result.is_ok())).is_err() {
            ended(false);
        }
    }

    /// The canceller of the check that is in flight.
    pub(super) fn in_flight(&self) -> Option<Canceller> {
        self.0.lock().checking.clone()
    }
}
