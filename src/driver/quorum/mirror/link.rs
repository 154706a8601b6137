// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Tells a member whose network is cut from one whose server has refused or ended the connection. No I/O.
//!
//! The kernel ends a member's TCP connection after [`SEND_TIMEOUT`] without an acknowledgement, so that no
//! write reaches the member after another host has taken the set. NBD reports that like any other failure.
//! The heartbeats show the difference: they meet a dead server within a second of its last answer.
//!
//! | state | event | next state |
//! | --- | --- | --- |
//! | any | an identification over TCP | `Answering` |
//! | any | another identification with a result | `Unwatched` |
//! | `Answering` | a heartbeat is answered | `Answering` |
//! | `Answering` | a failure, at least the timeout after the last answered request began | `Cut` |
//! | `Answering` | an earlier failure | `Unwatched` |

use std::time::Duration;

use crate::host::Mutex;

/// How long the kernel tries to deliver a request to a member.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(3);

/// The kernel's timer counts in other ticks than our clock.
const TOLERANCE: Duration = Duration::from_millis(100);

/// How long requests wait for a member that is cut off: about as long as TCP would try by itself.
const PATIENCE: Duration = Duration::from_secs(600);

/// Likewise during a drain, which blocks the monitor.
const PATIENCE_IN_DRAIN: Duration = Duration::from_secs(15);

/// Each time is in nanoseconds.
#[derive(Debug, Default, Clone, Copy)]
enum State {
    #[default]
    Unwatched,
    /// The member has answered a request that began at that time.
    Answering(u64),
    /// The connection has timed out at that time.
    Cut(u64),
}

/// The connection to one member. Any thread.
#[derive(Debug, Default)]
pub(crate) struct Link(Mutex<State>);

impl Link {
    /// Records an identification, on a connection that `has_timeout` or not.
    pub(crate) fn connected(&self, has_timeout: bool, now: u64) {
        *self.0.lock() = if has_timeout { State::Answering(now) } else { State::Unwatched };
    }

    /// Records the answer to a heartbeat that `began` at that time.
    pub(crate) fn answered(&self, began: u64) {
        let mut state = self.0.lock();
        if let State::Answering(time) = &mut *state {
            *time = began;
        }
    }

    /// Records an operation that has failed.
    pub(super) fn failed(&self, now: u64) {
        let mut state = self.0.lock();
        if let State::Answering(time) = *state {
            let has_timed_out = between(time, now).saturating_add(TOLERANCE) >= SEND_TIMEOUT;
            *state = if has_timed_out { State::Cut(now) } else { State::Unwatched };
        }
    }

    /// Whether a request that needs the member should wait for the network.
    pub(crate) fn is_cut(&self, now: u64, is_draining: bool) -> bool {
        self.was_cut_within(now, if is_draining { PATIENCE_IN_DRAIN } else { PATIENCE })
    }

    /// Whether the connection has timed out within the last `period`, and has not returned.
    pub(crate) fn was_cut_within(&self, now: u64, period: Duration) -> bool {
        matches!(*self.0.lock(), State::Cut(time) if between(time, now) < period)
    }
}

/// Another thread may have read the clock later, and recorded its time first.
fn between(earlier: u64, later: u64) -> Duration {
    Duration::from_nanos(later.saturating_sub(earlier))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn after_a_failure(has_timeout: bool, last_heartbeat: u64) -> Link {
        let link = Link::default();
        link.connected(has_timeout, 0);
        link.answered(last_heartbeat);
        link.failed(10 * SECOND);
        link
    }

    #[test]
    fn only_a_failure_after_a_long_silence_over_tcp_is_a_cut() {
        for (has_timeout, last_heartbeat, is_cut) in [(true, 7, true), (true, 8, false), (false, 7, false)] {
            let link = after_a_failure(has_timeout, last_heartbeat * SECOND);
            // The identifications fail too.
            link.failed(20 * SECOND);
            assert_eq!(link.is_cut(20 * SECOND, false), is_cut, "{has_timeout} {last_heartbeat}");
        }
    }

    #[test]
    fn wait_for_a_cut_link_ends_with_an_identification_or_with_time() {
        let link = after_a_failure(true, 0);
        assert!(link.is_cut(24 * SECOND, true) && !link.is_cut(25 * SECOND, true));
        assert!(link.is_cut(609 * SECOND, false) && !link.is_cut(610 * SECOND, false));
        link.connected(true, 11 * SECOND);
        assert!(!link.is_cut(11 * SECOND, false));
    }
}
