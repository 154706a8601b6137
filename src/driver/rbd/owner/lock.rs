// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The states of the exclusive lock, and what leads from one to another. No I/O.
//!
//! Only the owner of the lock writes to an image that has one. The cluster knows the owner by its watch, whose handle is in the lock's
//! cookie. This table has all transitions; any other event leaves the state as it is.
//!
//! | state | event | next state |
//! | --- | --- | --- |
//! | any but `Disabled` | the header has no exclusive lock any more | `Disabled` |
//! | `Disabled` | the header has an exclusive lock | `Unlocked` |
//! | `Unlocked`, `Releasing`, `Unknown`, `Claimed` | this client begins to take the lock | `Acquiring` |
//! | `Acquiring` | the cluster has given the lock to this client, which has read what the last owner has left | `Locked` |
//! | `Acquiring` | the cluster says that another client has it, or the request for it is given up | `Unlocked` |
//! | `Locked`, `Acquiring`, `Unknown`, `Claimed` | this client begins to give the lock back | `Releasing` |
//! | any but `Disabled` | the cluster has no lock of this client | `Unlocked` |
//! | any but `Disabled`, `Unlocked` | nobody knows whether the cluster has a lock of this client | `Unknown` |
//! | `Locked` | another client says that it has the lock | `Claimed` |

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::driver::rbd::cluster::readiness::{Readiness, Reason};

/// The handle of the watch in the cookie by which the cluster may know a lock of this client. None if the cluster has no such lock.
pub(crate) type Cookie = Option<u64>;

/// Where the lock is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum State {
    /// The image has no exclusive lock: every client may write.
    #[default]
    Disabled,
    /// This client does not have the lock.
    Unlocked,
    /// This client asks for the lock, or has just got it and reads what the last owner has left. Nothing is written yet.
    Acquiring,
    /// This client has the lock, and writes.
    Locked,
    /// This client gives the lock back as soon as its writes have completed.
    Releasing,
    /// The cluster may have a lock of this client, as it has not answered. Nothing is written before that is found out.
    Unknown,
    /// This client had the lock, and another one says that it has it now. Nothing is written before that is found out.
    Claimed,
}

/// What happens to the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    /// The header was read, and has an exclusive lock.
    Enabled,
    /// The header was read, and has none.
    Disabled,
    /// This client begins to take the lock.
    Acquire,
    /// The lock is this client's, which knows the image as the last owner has left it.
    Acquired,
    /// The cluster has no lock of this client.
    Free,
    /// This client begins to give the lock back.
    Release,
    /// The cluster has not said whether a change of the lock was made, or what this client knew by having the lock is in doubt.
    Doubt,
    /// Another client says that it has the lock.
    Claim,
}

impl State {
    /// The state after an event, by the table above.
    pub(crate) fn after(self, event: Event) -> Self {
        match (self, event) {
            (_, Event::Disabled) => Self::Disabled,
            (Self::Disabled, Event::Enabled) => Self::Unlocked,
            (Self::Disabled, _) => Self::Disabled,
            (Self::Unlocked | Self::Releasing | Self::Unknown | Self::Claimed, Event::Acquire) => {
                Self::Acquiring
            }
            (Self::Acquiring, Event::Acquired) => Self::Locked,
            (Self::Locked | Self::Acquiring | Self::Unknown | Self::Claimed, Event::Release) => {
                Self::Releasing
            }
            (_, Event::Free) => Self::Unlocked,
            (
                Self::Acquiring | Self::Locked | Self::Releasing | Self::Unknown | Self::Claimed,
                Event::Doubt,
            ) => Self::Unknown,
            (Self::Locked, Event::Claim) => Self::Claimed,
            (state, _) => state,
        }
    }

    /// Whether writes may go out as far as the lock is concerned.
    pub(crate) fn allows_writes(self) -> bool {
        matches!(self, Self::Disabled | Self::Locked)
    }

    /// Whether the cluster has, or may have, a lock of this client that it does not use.
    pub(crate) fn is_stale(self) -> bool {
        matches!(self, Self::Unknown | Self::Claimed)
    }

    /// Whether this client answers a request for the lock. Only the owner may.
    pub(crate) fn answers_requests(self) -> bool {
        matches!(self, Self::Locked | Self::Releasing | Self::Unknown)
    }
}

/// The lock of an open image.
#[derive(Debug, Default)]
pub(crate) struct ManagedLock(Mutex<Inner>);

/// The state behind the mutex.
#[derive(Debug, Default)]
struct Inner {
    state: State,
    /// This client has taken the lock to change the image, and has given it to another one that had requested it. It takes the lock
    /// again when that one has given it back: as long as nobody has the lock the image looks as if it were not in use.
    is_wanted: bool,
}

impl ManagedLock {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where the lock is now.
    pub(crate) fn state(&self) -> State {
        self.inner().state
    }

    /// Changes the state, and with it whether writes may go out. The states before and after.
    pub(crate) fn transition(&self, event: Event, readiness: &Readiness) -> (State, State) {
        let mut inner = self.inner();
        let before = inner.state;
        inner.state = before.after(event);
        // Under the mutex, so that the last state counts.
        readiness.set(Reason::NotLocked, !inner.state.allows_writes());
        (before, inner.state)
    }

    /// Sets whether this client wants to have the lock again after it has given it to another one.
    pub(crate) fn set_wanted(&self, is_wanted: bool) {
        self.inner().is_wanted = is_wanted;
    }

    /// Whether this client wants the lock, and does not have it.
    pub(crate) fn should_reacquire(&self) -> bool {
        let inner = self.inner();
        inner.is_wanted && inner.state == State::Unlocked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATES: [State; 7] = [
        State::Disabled,
        State::Unlocked,
        State::Acquiring,
        State::Locked,
        State::Releasing,
        State::Unknown,
        State::Claimed,
    ];

    /// Checks where an event leads from each state, in the order of [`STATES`].
    fn check(event: Event, expected: [State; 7]) {
        for (state, expected) in STATES.into_iter().zip(expected) {
            assert_eq!(state.after(event), expected, "{state:?}, {event:?}");
        }
    }

    #[test]
    fn image_gets_a_lock_and_loses_it() {
        use State::{Acquiring, Claimed, Disabled, Locked, Releasing, Unknown, Unlocked};
        check(Event::Enabled, [Unlocked, Unlocked, Acquiring, Locked, Releasing, Unknown, Claimed]);
        check(Event::Disabled, [Disabled; 7]);
    }

    #[test]
    fn lock_is_taken_by_asking_for_it_and_reading_what_was_left() {
        use State::{Acquiring, Claimed, Disabled, Locked, Releasing, Unknown, Unlocked};
        check(Event::Acquire, [Disabled, Acquiring, Acquiring, Locked, Acquiring, Acquiring, Acquiring]);
        check(Event::Acquired, [Disabled, Unlocked, Locked, Locked, Releasing, Unknown, Claimed]);
    }

    #[test]
    fn lock_is_given_back() {
        use State::{Disabled, Releasing, Unlocked};
        check(Event::Release, [Disabled, Unlocked, Releasing, Releasing, Releasing, Releasing, Releasing]);
        check(Event::Free, [Disabled, Unlocked, Unlocked, Unlocked, Unlocked, Unlocked, Unlocked]);
    }

    #[test]
    fn lock_is_in_doubt_wherever_the_cluster_may_have_one() {
        use State::{Acquiring, Claimed, Disabled, Releasing, Unknown, Unlocked};
        check(Event::Doubt, [Disabled, Unlocked, Unknown, Unknown, Unknown, Unknown, Unknown]);
        check(Event::Claim, [Disabled, Unlocked, Acquiring, Claimed, Releasing, Unknown, Claimed]);
    }

    #[test]
    fn writes_go_out_with_the_lock_or_where_there_is_none() {
        let allowed = STATES.into_iter().filter(|state| state.allows_writes());
        assert_eq!(allowed.collect::<Vec<_>>(), [State::Disabled, State::Locked]);
    }

    #[test]
    fn request_is_answered_by_who_has_the_lock_or_may_have_it() {
        let promising = STATES.into_iter().filter(|state| state.answers_requests());
        assert_eq!(promising.collect::<Vec<_>>(), [State::Locked, State::Releasing, State::Unknown]);
    }

    #[test]
    fn lock_that_was_given_away_is_missed_until_it_is_not_wanted() {
        let (lock, readiness) = (ManagedLock::default(), Readiness::default());
        lock.transition(Event::Enabled, &readiness);
        assert!(!readiness.is_ready() && !lock.should_reacquire());
        lock.set_wanted(true);
        assert!(lock.should_reacquire());
        lock.transition(Event::Acquire, &readiness);
        lock.transition(Event::Acquired, &readiness);
        assert!(readiness.is_ready() && !lock.should_reacquire());
        lock.transition(Event::Release, &readiness);
        lock.transition(Event::Free, &readiness);
        assert!(lock.should_reacquire());
        lock.set_wanted(false);
        assert!(!lock.should_reacquire());
    }
}
