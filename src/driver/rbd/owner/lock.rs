// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The state machine of the exclusive lock. No I/O. [`policy`](super::policy) decides when to use it.
//!
//! If an image has an exclusive lock, only the lock's owner writes. The cluster knows the owner by its watch,
//! whose handle is in the lock's cookie. [`State::after`] has all transitions.

use std::time::Duration;

use crate::driver::rbd::cluster::readiness::{Readiness, Reason};
use crate::host::Mutex;

/// The watch handle in the cookie under which this client may hold the lock. `None` if this client certainly
/// does not hold it.
pub(crate) type Cookie = Option<u64>;

/// The state of the lock, as this client sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum State {
    /// The image has no exclusive lock: every client may write.
    #[default]
    Disabled,
    /// This client does not have the lock.
    Unlocked,
    /// This client requests the lock, or has just acquired it and reads the header and object map that the
    /// last owner has left. Nothing is written yet.
    Acquiring,
    /// This client has the lock, and writes.
    Locked,
    /// This client releases the lock as soon as its writes have completed.
    Releasing,
    /// A reply was lost, so the cluster may or may not list this client as the owner. Writes wait until that
    /// is resolved.
    Unknown,
    /// This client owned the lock, and another client claims to own it now. Writes wait until that is
    /// resolved.
    Contested,
}

/// What happens to the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    /// A refresh has found the feature `exclusive-lock` enabled.
    Enabled,
    /// A refresh has found the feature disabled.
    Disabled,
    /// This client begins to acquire the lock.
    Acquire,
    /// This client owns the lock, and has read the header and object map that the last owner has left.
    Acquired,
    /// The cluster does not list this client as the owner.
    Free,
    /// This client begins to release the lock.
    Release,
    /// The outcome of a lock operation is unknown, or the state that this client caches as the owner may be
    /// wrong.
    Doubt,
    /// Another client says that it has the lock.
    Contest,
}

impl State {
    /// The state after an event.
    pub(crate) fn after(self, event: Event) -> Self {
        match (self, event) {
            (_, Event::Disabled) => Self::Disabled,
            (Self::Disabled, Event::Enabled) => Self::Unlocked,
            (Self::Disabled, _) => Self::Disabled,
            (Self::Unlocked | Self::Releasing | Self::Unknown | Self::Contested, Event::Acquire) => {
                Self::Acquiring
            }
            (Self::Acquiring, Event::Acquired) => Self::Locked,
            (Self::Locked | Self::Acquiring | Self::Unknown | Self::Contested, Event::Release) => {
                Self::Releasing
            }
            (_, Event::Free) => Self::Unlocked,
            (
                Self::Acquiring | Self::Locked | Self::Releasing | Self::Unknown | Self::Contested,
                Event::Doubt,
            ) => Self::Unknown,
            (Self::Locked, Event::Contest) => Self::Contested,
            (state, _) => state,
        }
    }

    /// The state for the operator, behind "the lock is".
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Disabled => "disabled",
            Self::Unlocked => "not owned",
            Self::Acquiring => "being acquired",
            Self::Locked => "owned",
            Self::Releasing => "being released",
            Self::Unknown => "in doubt",
            Self::Contested => "claimed by another client",
        }
    }

    /// Whether the lock permits this client to write.
    pub(crate) fn allows_writes(self) -> bool {
        matches!(self, Self::Disabled | Self::Locked)
    }

    /// Whether the cluster lists, or may list, this client as the owner although this client does not use the
    /// lock.
    pub(crate) fn is_stale(self) -> bool {
        matches!(self, Self::Unknown | Self::Contested)
    }

    /// Whether this client answers a request for the lock. Only the owner may.
    pub(crate) fn answers_requests(self) -> bool {
        matches!(self, Self::Locked | Self::Releasing | Self::Unknown)
    }
}

/// How long a client that has requested the lock has to acquire it, before this client competes again.
pub(crate) const GRACE: Duration = Duration::from_millis(200);

/// The lock of an open image.
#[derive(Debug, Default)]
pub(crate) struct ManagedLock(Mutex<State>);

impl ManagedLock {
    /// The current state.
    pub(crate) fn state(&self) -> State {
        *self.0.lock()
    }

    /// Applies an event to the state, and updates `readiness` to match. Returns the states before and after.
    pub(crate) fn transition(&self, event: Event, readiness: &Readiness) -> (State, State) {
        let mut state = self.0.lock();
        let before = *state;
        *state = before.after(event);
        // Under the mutex, so that `readiness` matches the latest state.
        readiness.set(Reason::NotLocked, !state.allows_writes());
        (before, *state)
    }

    /// Identifies a *tenure*: a time in which this client owns the lock without any doubt, and knows the
    /// header. No other client can change the image's data then, unless it breaks the lock. `None` outside of
    /// a tenure.
    pub(crate) fn tenure(&self, readiness: &Readiness) -> Option<u64> {
        let state = self.0.lock();
        readiness.period().filter(|_| *state == State::Locked)
    }
}

#[cfg(test)]
mod tests {
    use super::State::{Acquiring, Contested, Disabled, Locked, Releasing, Unknown, Unlocked};
    use super::*;

    const STATES: [State; 7] = [Disabled, Unlocked, Acquiring, Locked, Releasing, Unknown, Contested];

    /// Checks where an event leads from each state, in the order of [`STATES`].
    fn check(event: Event, expected: [State; 7]) {
        for (state, expected) in STATES.into_iter().zip(expected) {
            assert_eq!(state.after(event), expected, "{state:?}, {event:?}");
        }
    }

    #[test]
    fn image_gets_a_lock_and_loses_it() {
        check(Event::Enabled, [Unlocked, Unlocked, Acquiring, Locked, Releasing, Unknown, Contested]);
        check(Event::Disabled, [Disabled; 7]);
    }

    #[test]
    fn lock_is_taken_by_asking_for_it_and_reading_what_was_left() {
        check(Event::Acquire, [Disabled, Acquiring, Acquiring, Locked, Acquiring, Acquiring, Acquiring]);
        check(Event::Acquired, [Disabled, Unlocked, Locked, Locked, Releasing, Unknown, Contested]);
    }

    #[test]
    fn lock_is_given_back() {
        check(Event::Release, [Disabled, Unlocked, Releasing, Releasing, Releasing, Releasing, Releasing]);
        check(Event::Free, [Disabled, Unlocked, Unlocked, Unlocked, Unlocked, Unlocked, Unlocked]);
    }

    #[test]
    fn lock_is_in_doubt_wherever_the_cluster_may_have_one() {
        check(Event::Doubt, [Disabled, Unlocked, Unknown, Unknown, Unknown, Unknown, Unknown]);
        check(Event::Contest, [Disabled, Unlocked, Acquiring, Contested, Releasing, Unknown, Contested]);
    }

    #[test]
    fn writes_go_out_with_the_lock_or_where_there_is_none() {
        let allowed = STATES.into_iter().filter(|state| state.allows_writes());
        assert_eq!(allowed.collect::<Vec<_>>(), [Disabled, Locked]);
    }

    #[test]
    fn request_is_answered_by_who_has_the_lock_or_may_have_it() {
        let promising = STATES.into_iter().filter(|state| state.answers_requests());
        assert_eq!(promising.collect::<Vec<_>>(), [Locked, Releasing, Unknown]);
    }

    #[test]
    fn readiness_follows_the_state() {
        let (lock, readiness) = (ManagedLock::default(), Readiness::default());
        for event in [Event::Enabled, Event::Acquire, Event::Acquired, Event::Release, Event::Free] {
            lock.transition(event, &readiness);
            assert_eq!(readiness.is_ready(), event == Event::Acquired);
        }
    }
}
