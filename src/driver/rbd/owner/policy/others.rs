// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the node remembers of the image's other clients, and of its own roll calls. No I/O.

use std::time::Instant;

use super::admission::{Heard, Roll};
use crate::driver::rbd::error::Rival;

/// What the node knows of the image's other clients.
#[derive(Debug, Default)]
pub(super) struct Others {
    pub(super) heard: Heard,
    /// A roll call that has decided nothing, as the node's writer had yet to ask. It can admit that writer.
    pub(super) unused: Option<(Roll, Instant)>,
    /// Another client may write, and one of them is a node of this process.
    pub(super) has_writer: bool,
    pub(super) has_local_writer: bool,
    /// One of them has got the lock from this client.
    pub(super) has_borrower: bool,
    /// See [`Caller::companions`](super::admission::Caller::companions).
    pub(super) companions: Vec<u64>,
    /// The clients that were there before this one began to keep the lock, and may write. `None` before the
    /// roll call.
    pub(super) earlier: Option<Vec<u64>>,
    /// Those of them that were writers at that roll call.
    pub(super) sharers: Vec<u64>,
    /// See [`Caller::has_found_no_owner`](super::admission::Caller::has_found_no_owner).
    pub(super) has_found_no_owner: bool,
    /// The last one that has refused this node.
    pub(super) last_rival: Option<Rival>,
    /// The last roll call has found a dead owner, whose lock a write would break.
    pub(super) has_dead_owner: bool,
    /// A client has not answered the last roll call. It may never get that one, and keep its watch.
    pub(super) has_silent: bool,
    /// The owner that has last been judged before a request for the lock.
    pub(super) judged_owner: Option<u64>,
    /// The next roll call is needed even if it decides nothing.
    pub(super) is_call_due: bool,
    /// When a job was last started for a roll call; `None` if one has to be started.
    pub(super) scheduled: Option<Instant>,
    /// The roll call of the next activation has been started.
    pub(super) has_called_early: bool,
}

impl Others {
    /// Records a sign of another writer.
    pub(super) fn hear_writer(&mut self) {
        self.heard.writers = self.heard.writers.wrapping_add(1);
        self.has_writer = true;
    }

    pub(super) fn hear_rival(&mut self, client: u64) {
        (self.heard.rivals, self.heard.last_rival) = (self.heard.rivals.wrapping_add(1), client);
    }

    /// Earlier companions stay, as a roll call misses a client that is renewing its watch.
    pub(super) fn add_companions(&mut self, present: impl Iterator<Item = u64>) {
        const MAX_ABSENT: usize = 256;
        let present: Vec<u64> = present.collect();
        let absent = self.companions.iter().filter(|client| !present.contains(client)).take(MAX_ABSENT);
        self.companions = present.iter().chain(absent).copied().collect();
    }

    pub(super) fn require_call(&mut self) {
        (self.is_call_due, self.scheduled) = (true, None);
    }

    pub(super) fn inactivate(&mut self) {
        (self.unused, self.has_called_early) = (None, false);
    }
}
