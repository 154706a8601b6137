// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Runs a job on the children, and goes on without those that are silent.
//!
//! A child is silent if it has not answered within the timeout after enough others have. The request then abandons the child's
//! operation, unless that uses guest memory. So remote children get bounce buffers. Local ones don't by default, as the copy would
//! cost more than all else that the driver does.

use std::sync::atomic::Ordering;

use super::member::{Member, Overdue};
use super::state::Quorum;
use super::watch::TICK;
use crate::errno::Errno;
use crate::host::graph::{Child, ChildOperations, Job, Op, Running, Target};
use crate::host::qemu::{report_warning, Bs};
use crate::host::{PoolGuard, Request};
use crate::range::ByteRange;

impl Quorum {
    /// Acquires a buffer of `bytes` bytes for each child. Waits while other requests use too much memory.
    #[inline]
    pub(super) async fn buffers(
        &self,
        rq: &Request,
        bytes: usize,
    ) -> Result<PoolGuard<'_, ChildOperations>, Errno> {
        let count = self.list().len();
        match self.pool.try_acquire(count, bytes)? {
            Some(operations) => Ok(operations),
            None => self.pool.acquire(rq, count, bytes).await,
        }
    }

    /// Whether the child gets a bounce buffer in the place of guest memory, so that its operation can be abandoned.
    #[inline]
    pub(super) fn bounces(&self, member: &Member) -> bool {
        (self.settings.bounces_all || member.is_remote())
            && self.settings.timeout.is_some()
            && self.list().len() > self.options.threshold
    }

    /// Runs a job on the children whose index is `wanted`, and waits for them. A child that gets no requests fails at once. Once
    /// `needed` children have answered, the others fail with `ETIMEDOUT` after the timeout.
    #[inline]
    pub(super) async fn run(
        &self,
        rq: &Request,
        operations: &mut ChildOperations,
        job: Job<'_>,
        needed: usize,
        wanted: impl Fn(usize) -> bool,
    ) -> Result<(), Errno> {
        let members = self.members();
        let target = |index: usize| match members.get(index).filter(|_| wanted(index)).map(Member::refusal) {
            None => Target::Skipped,
            Some(Some(errno)) => Target::Refused(errno),
            Some(None) => Target::Chosen,
        };
        // A request that waits for all children anyway runs the last operation in its own coroutine.
        let needs_all = members.len() <= needed || self.settings.timeout.is_none();
        let mut running = operations.start(rq, self.list(), job, needs_all, target)?;
        let mut lateness = Lateness::default();
        let schedule_tick = || {
            if !needs_all {
                self.watch.schedule(&self.node);
            }
        };
        while !running.has_ended() {
            running.wait(&self.watch.waiting, schedule_tick).await;
            if !running.has_ended() {
                self.look_for_silence(&mut running, job, needed, &wanted, &mut lateness);
            }
        }
        Ok(())
    }

    /// Counts a tick of a job that has not ended. Marks the children that have timed out, and abandons their operations if no
    /// others are in flight.
    // DIVERGES: a child that is silent while enough others have answered counts as failed after a timeout; the C driver waits for
    // it without a limit.
    #[cold]
    fn look_for_silence(
        &self,
        running: &mut Running<'_>,
        job: Job<'_>,
        needed: usize,
        wanted: &dyn Fn(usize) -> bool,
        lateness: &mut Lateness,
    ) {
        let Lateness { ticks, overdue } = lateness;
        overdue.retain(|(index, _)| running.outcome(*index).is_none());
        let Some(timeout) =
            self.settings.timeout.filter(|_| self.has_enough_answers(running, job, needed, wanted))
        else {
            return;
        };
        // The first tick may come right after the last answer.
        let has_timed_out = TICK.saturating_mul(*ticks) >= timeout;
        *ticks = ticks.saturating_add(1);
        let mut waits = false;
        for (index, member) in self.members().iter().enumerate() {
            if running.outcome(index).is_some() || overdue.iter().any(|(other, _)| *other == index) {
                continue;
            }
            if !has_timed_out && !member.is_silent() {
                waits = true;
                continue;
            }
            overdue.push((index, member.time_out()));
            // The child's host may have crashed. If the child reconnects by itself, no flush fails to show that.
            self.missed.note_loss(self.list(), member.child, &self.working_children_besides(index), false);
            self.wake_resync();
            if let Some(event) = job.event {
                event.bad(member.child, Some(Errno::ETIMEDOUT));
            }
        }
        if waits || overdue.is_empty() {
            return;
        }
        if let Some(operations) = running.abandon(Errno::ETIMEDOUT) {
            self.watch.adopt(&self.node, operations, std::mem::take(overdue));
        }
    }

    /// Whether the job and the node can do without the children that have not answered yet. Only children that lack nothing count,
    /// as a silent child gets no reads and may be yanked.
    fn has_enough_answers(
        &self,
        running: &Running<'_>,
        job: Job<'_>,
        needed: usize,
        wanted: &dyn Fn(usize) -> bool,
    ) -> bool {
        let data = self.range_with_data();
        let complete =
            || self.members().iter().enumerate().filter(|(_, member)| !self.missed.lacks(member.child, data));
        let counts = |(index, _): &(usize, &Member)| match (job.op, running.outcome(*index)) {
            // A refusal of fast zeroes is an answer, after which the child writes slow ones.
            (Op::WriteZeroes(_), Some(Err(Errno::ENOTSUP))) => true,
            (_, None | Some(Err(_))) => false,
            (Op::Read | Op::BlockStatus(_) | Op::Flush, Some(Ok(_))) => wanted(*index),
            (Op::Write(..) | Op::Copy { .. } | Op::WriteZeroes(_) | Op::Discard, Some(Ok(_))) => true,
        };
        // A job that needs fewer answers than the threshold must not make later requests fail, which would have waited.
        let works =
            |(index, member): &(usize, &Member)| running.outcome(*index).is_some() && !member.is_faulty();
        let threshold = self.options.threshold;
        complete().filter(counts).count() >= needed
            && (needed >= threshold || complete().filter(works).count() >= threshold)
    }

    /// The node's range, as the children show it: without the excess of a longer child, and with what a short one lacks.
    fn range_with_data(&self) -> ByteRange {
        let has_its_end = |child: &&Child| {
            let length = child.known_length();
            !self
                .missed
                .lacks(**child, ByteRange::ALL.truncate(length).advance(length.saturating_sub(1).max(0)))
        };
        let longest = self.list().iter().filter(has_its_end).map(|child| child.known_length()).max();
        longest.map_or(ByteRange::ALL, |length| ByteRange::ALL.truncate(length))
    }

    /// One tick of the node's timer. If a drain waits for a silent NBD child, ends that child's connection. Main loop.
    pub fn watch(&self, bs: Bs) {
        if !self.watch.tick(&self.node) {
            return;
        }
        for member in self.members() {
            member.refresh_location();
            let is_yanked = member.is_silent() && self.node.is_quiesced() && member.child.yank();
            if is_yanked && !member.is_yanked.swap(true, Ordering::Relaxed) {
                report_warning(&format!(
                    "quorum node '{}': {} is silent, and QEMU has to wait for all requests, so its NBD connection was ended; to use \
                     the child again, restart its server, remove the child, and add a new node for it",
                    bs.name(),
                    member.label()
                ));
            }
        }
    }
}

/// How late the children of one job are.
#[derive(Debug, Default)]
struct Lateness {
    /// The ticks since enough children have answered.
    ticks: u32,
    /// The operations that have timed out, by the index of their child.
    overdue: Vec<(usize, Overdue)>,
}
