// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides when a job stops waiting for members that have not answered.
//!
//! The timeout runs while at least `vote-threshold` other members answer, even if they answer with errors.
//! Once it has expired, the job waits only until the node can continue with the members that work *now*.
//! These need not have taken part in the job: the request is repeated with them.
//!
//! A heartbeat is not abandoned, as no guest waits for it. If a drain still waits for it after the timeout,
//! the heartbeat closes its connection. Unlike a late write, a late heartbeat is harmless, so the member may
//! connect again.

use std::time::Duration;

use super::watch::{TICK, TICKS_PER_SECOND};
use crate::driver::quorum::ledger::{ChildId, Event, Health};
use crate::driver::quorum::mirror::{Delay, Mirror, Replica, SEND_TIMEOUT};
use crate::errno::Errno;
use crate::host::clock;
use crate::host::graph::{QuorumEvent, Running};

/// Follows the operations of one job that are still in flight.
#[derive(Debug, Default)]
pub(super) struct Silence<'a> {
    /// The ticks since the job began.
    age: u32,
    /// The ticks that count towards the timeout.
    ticks: u32,
    /// The operations that have timed out, by the index of their child.
    pub(super) timed_out: Vec<(usize, ChildId)>,
    /// Show other jobs, and the status, which members this job has waited long for.
    delays: Vec<Delay<'a>>,
    heartbeat: Option<(&'a Replica, Delay<'a>)>,
    /// The ticks since the heartbeat began, which also count without a timeout.
    heartbeat_age: u32,
}

impl<'a> Silence<'a> {
    /// For a job that is the `heartbeat` of that member, or for any other job.
    #[inline]
    pub(super) fn new(heartbeat: Option<&'a Replica>) -> Self {
        Self { heartbeat: heartbeat.map(|replica| (replica, replica.heartbeat())), ..Self::default() }
    }

    /// Counts one tick. Returns whether to abandon the operations in flight, as all of them have timed out.
    // DIVERGES: a member that is silent while enough others have answered counts as failed after a timeout;
    // the C driver waits for it without a limit.
    // Test: `each_kind_of_request_goes_on_without_a_silent_child_after_15_seconds`.
    #[cold]
    pub(super) fn tick(
        &mut self,
        mirror: &'a Mirror,
        running: &Running<'_>,
        event: Option<QuorumEvent>,
        timeout: Duration,
    ) -> bool {
        let (pending, others): (Vec<_>, Vec<_>) =
            mirror.replicas().iter().enumerate().partition(|(index, _)| running.outcome(*index).is_none());
        for (index, replica) in &others {
            if self.timed_out.contains(&(*index, replica.id)) {
                self.timed_out.retain(|(other, _)| other != index);
                mirror.apply(Event::Answered(replica.id));
            }
        }
        self.show_delays(&pending, timeout);
        mirror.catch_up();
        let answering = || {
            others
                .iter()
                .map(|(_, replica)| *replica)
                .filter(|replica| !replica.is_slow() && !replica.is_silent())
        };
        // The first tick may come right after the last answer.
        let has_expired = TICK.saturating_mul(self.ticks) >= timeout;
        self.ticks = self.ticks.saturating_add((answering().count() >= mirror.options().threshold).into());
        // Before the node is ready no probe runs, so only the caller can try a failed member again.
        let usable: Vec<ChildId> = answering()
            .filter(|replica| replica.works() || !mirror.is_ready())
            .map(|replica| replica.id)
            .collect();
        let late: Vec<ChildId> = pending.iter().map(|(_, replica)| replica.id).collect();
        let is_needed = !mirror.ledger().can_do_without(&late, &usable, mirror.whole());
        if mirror.node().is_quiesced() {
            self.make_way();
        }
        if is_needed {
            self.seek_stand_ins(mirror, has_expired);
            return false;
        }
        for (index, replica) in pending {
            let is_due =
                (has_expired || replica.is_silent()) && !self.timed_out.contains(&(index, replica.id));
            if is_due && mirror.time_out(replica, &usable, timeout) {
                self.timed_out.push((index, replica.id));
                event.inspect(|event| event.bad(replica.child, Some(Errno::ETIMEDOUT)));
            }
        }
        !late.is_empty() && self.timed_out.len() == late.len() && self.heartbeat.is_none()
    }

    /// At each tick of a heartbeat, keeps the connection to a server that is only stalled, unless another
    /// host may have the set. TCP probes such a server so rarely that it could miss a whole cut, and then
    /// deliver old writes.
    #[cold]
    pub(super) fn tend_connection(&mut self, mirror: &Mirror) {
        let Some((replica, _)) = self.heartbeat else { return };
        let (waited, now) = (TICK.saturating_mul(self.heartbeat_age), clock::since_boot());
        self.heartbeat_age = self.heartbeat_age.saturating_add(1);
        mirror.catch_up();
        let others = || mirror.replicas().iter().filter(|other| other.id != replica.id);
        let is_cut_off = others().any(|other| other.link.was_cut_within(now, waited))
            && others().filter(|other| other.works()).count() < mirror.options().threshold;
        replica.child.set_socket_options(SEND_TIMEOUT);
        if (is_cut_off && waited >= SEND_TIMEOUT) || mirror.is_superseded() {
            replica.child.reset_if_stalled();
        }
    }

    /// Ends a job whose operations have completed, or were abandoned.
    #[inline]
    pub(super) fn end(mut self, mirror: &Mirror) {
        self.timed_out.iter().for_each(|(_, child)| mirror.apply(Event::Answered(*child)));
        if !self.delays.is_empty() {
            self.delays.clear();
            // The next round reports the new states.
            mirror.wake_resync();
        }
    }

    /// Ends a heartbeat that holds up a drain after the timeout. If that is impossible, the heartbeat becomes
    /// an ordinary job.
    fn make_way(&mut self) {
        let Some((replica, _)) = self.heartbeat else { return };
        if (replica.is_overdue() || replica.is_silent()) && !replica.child.disconnect() {
            self.heartbeat = None;
        }
    }

    fn show_delays(&mut self, pending: &[(usize, &'a Replica)], timeout: Duration) {
        let waited = TICK.saturating_mul(self.age);
        self.age = self.age.saturating_add(1);
        if waited.saturating_mul(2) < timeout {
            return;
        }
        for (_, replica) in pending.iter().filter(|(_, replica)| !replica.works() && !replica.is_slow()) {
            // An identification has a new connection, which lacks the keepalive.
            replica.child.set_socket_options(SEND_TIMEOUT);
        }
        self.delays = pending.iter().map(|(_, replica)| replica.delay(waited >= timeout)).collect();
    }

    /// Brings other members back into use, as the node can't continue with those that work.
    fn seek_stand_ins(&self, mirror: &Mirror, has_expired: bool) {
        for replica in mirror.replicas().iter().filter(|_| has_expired) {
            let is_suspended = mirror.ledger().link(replica.id) == Health::Suspended;
            if is_suspended {
                mirror.apply(Event::Readmitted(replica.id));
            }
        }
        // A drain stops the periodic probe, and waits for this job.
        if self.age.is_multiple_of(TICKS_PER_SECOND) && mirror.node().is_quiesced() {
            mirror.start_probe();
        }
    }
}
