// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Runs a job on the children, and continues without members that are silent. A job always waits for plain
//! children.
//!
//! A member is silent if it has not answered within the timeout after enough others have. The request then
//! abandons the member's operation, so members never get guest memory.

mod repair;
mod tally;
mod watch;

use std::time::Duration;

use watch::{Watch, TICK};

pub(crate) use repair::{Repairs, Tracked, Writing};
pub(crate) use tally::{Tally, WINNER};

use super::ledger::{ChildId, Event, Stamp};
use super::mirror::{Member, Mirror};
use super::settings::Settings;
use super::superblock::DATA_OFFSET;
use super::vote;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, Job, Op, Running, Target};
use crate::host::{Pool, PoolGuard, Request};

/// The way to the children of a node. Any thread.
#[derive(Debug)]
pub(crate) struct Fanout {
    settings: Settings,
    pool: Pool<ChildOperations>,
    repairs: Repairs,
    watch: Watch,
    mirror: Mirror,
}

/// How late the children of one job are.
#[derive(Debug, Default)]
struct Lateness {
    /// The ticks since enough children have answered.
    ticks: u32,
    /// The operations that have timed out, by the index of their child.
    overdue: Vec<(usize, ChildId)>,
}

impl Fanout {
    pub(crate) fn new(mirror: Mirror, settings: Settings) -> Self {
        let repairs = Repairs::default();
        if mirror.options().rewrite_corrupted {
            repairs.start_tracking();
        }
        Self { settings, pool: Pool::new(), repairs, watch: Watch::default(), mirror }
    }

    #[inline]
    pub(crate) fn mirror(&self) -> &Mirror {
        &self.mirror
    }

    pub(crate) fn settings(&self) -> Settings {
        self.settings
    }

    /// Keeps copies and writes apart.
    #[inline]
    pub(crate) fn repairs(&self) -> &Repairs {
        &self.repairs
    }

    /// Acquires a slot without a buffer for each child.
    #[inline]
    pub(crate) fn slots(&self) -> Result<PoolGuard<'_, ChildOperations>, Errno> {
        self.pool.acquire_empty(self.mirror.members().len())
    }

    /// Acquires a buffer of `bytes` bytes for each child. Waits while other requests use too much memory.
    #[inline]
    pub(crate) async fn buffers(
        &self,
        rq: &Request,
        bytes: usize,
    ) -> Result<PoolGuard<'_, ChildOperations>, Errno> {
        let count = self.mirror.members().len();
        match self.pool.try_acquire(count, bytes)? {
            Some(operations) => Ok(operations),
            None => self.pool.acquire(rq, count, bytes).await,
        }
    }

    /// Whether a child can time out. Its operations then need bounce buffers, so that they can be abandoned.
    ///
    /// Only superblocks make a timeout safe: nothing else tells the next open that a child was left behind.
    #[inline]
    pub(crate) fn has_timeout(&self) -> bool {
        self.mirror.has_superblocks() && self.timeout().is_some()
    }

    /// How long a member may be silent; `None` if jobs wait for all members.
    #[inline]
    fn timeout(&self) -> Option<Duration> {
        self.settings.timeout.filter(|_| self.mirror.members().len() > self.mirror.options().threshold)
    }

    /// Runs a job on the children whose index is `wanted`, and waits for them. A child that gets no requests fails at once. Once the
    /// node can do without the members that have not answered, they fail with `ETIMEDOUT` after the timeout.
    ///
    /// Each failure reaches the mirror when it happens. The caller gives the mirror the chance to look before its request ends.
    #[inline]
    pub(crate) async fn run(
        &self,
        rq: &Request,
        operations: &mut ChildOperations,
        job: Job<'_>,
        wanted: impl Fn(usize) -> bool,
    ) -> Result<(), Errno> {
        let job = if self.mirror.has_superblocks() {
            Job { range: job.range.shift(DATA_OFFSET), ..job }
        } else {
            job
        };
        self.run_unshifted(rq, operations, job, wanted, Member::refusal).await
    }

    /// Like [`Fanout::run`], with offsets from the start of the children. The job also reaches children that wait to be identified.
    pub(crate) async fn run_on_headers(
        &self,
        rq: &Request,
        operations: &mut ChildOperations,
        job: Job<'_>,
        wanted: impl Fn(usize) -> bool,
    ) -> Result<(), Errno> {
        let refusal = |member: &Member| member.refusal().filter(|_| !member.works() && !member.has_failed());
        self.run_unshifted(rq, operations, job, wanted, refusal).await.inspect(|()| self.mirror.catch_up())
    }

    #[inline]
    async fn run_unshifted(
        &self,
        rq: &Request,
        operations: &mut ChildOperations,
        job: Job<'_>,
        wanted: impl Fn(usize) -> bool,
        refusal: impl Fn(&Member) -> Option<Errno>,
    ) -> Result<(), Errno> {
        let members = self.mirror.members();
        let target = |index: usize| match members.get(index).filter(|_| wanted(index)) {
            None => Target::Skipped,
            Some(member) => refusal(member).map_or(Target::Chosen(member.row), Target::Refused),
        };
        // A request that waits for all children anyway runs the last operation in its own coroutine.
        let needs_all = self.timeout().is_none();
        operations.report_to(self.mirror.failures(), self.mirror.stats());
        let mut running =
            operations.start(rq, self.mirror.children().get().list(), job, needs_all, target)?;
        if running.has_ended() {
            return Ok(());
        }
        let mut lateness = Lateness::default();
        let schedule_tick = || {
            if !needs_all {
                self.watch.schedule(self.mirror.node());
            }
        };
        loop {
            running.wait(&self.watch.waiting, schedule_tick).await;
            if running.has_ended() {
                break;
            }
            self.look_for_silence(&mut running, job, &wanted, &mut lateness);
            if running.has_ended() {
                break;
            }
        }
        lateness.overdue.iter().for_each(|(_, child)| self.mirror.apply(Event::Answered(*child)));
        Ok(())
    }

    /// The children whose last operation has failed. Allocates only if there are any.
    #[inline]
    pub(crate) fn failed_children(&self, operations: &ChildOperations) -> Vec<ChildId> {
        let members = self.mirror.members();
        if (0..members.len()).all(|index| operations.result(index).is_ok()) {
            return Vec::new();
        }
        members
            .iter()
            .enumerate()
            .filter(|(index, _)| operations.result(*index).is_err())
            .map(|(_, member)| member.id)
            .collect()
    }

    /// The most frequent error of the children, or `EIO`.
    #[cold]
    pub(crate) fn error_of(&self, operations: &ChildOperations) -> Errno {
        let errors = (0..self.mirror.members().len())
            .filter_map(|index| Some((index, operations.result(index).err()?)));
        vote::on_errors(errors).unwrap_or(Errno::EIO)
    }

    /// Whether a request that has failed is worth another attempt, as a child may stand in that got no operations when the attempt `began`.
    /// Waits for a silent child, which the node needs now.
    #[cold]
    pub(crate) async fn has_stand_in(&self, rq: &Request, began: Stamp) -> bool {
        loop {
            // Look at the children first: one may answer at any time.
            let has_silent = self.mirror.members().iter().any(Member::is_silent);
            if self.mirror.ledger().has_readmitted(began) {
                return true;
            }
            if !has_silent || self.watch.next_tick(rq, self.mirror.node()).await.is_err() {
                return false;
            }
        }
    }

    /// Waits for one tick. Returns false at once during a drain, in which the resync doesn't run.
    pub(crate) async fn wait_a_tick(&self, rq: &Request) -> bool {
        !self.mirror.node().is_quiesced() && self.watch.next_tick(rq, self.mirror.node()).await.is_ok()
    }

    /// Counts a tick of a job that has not ended. Marks the children that have timed out, and abandons their operations if no
    /// others are in flight.
    // DIVERGES: a member that is silent while enough others have answered counts as failed after a timeout;
    // the C driver waits for it without a limit.
    #[cold]
    fn look_for_silence(
        &self,
        running: &mut Running<'_>,
        job: Job<'_>,
        wanted: &dyn Fn(usize) -> bool,
        lateness: &mut Lateness,
    ) {
        let Lateness { ticks, overdue } = lateness;
        let (mut late, mut usable) = (Vec::new(), Vec::new());
        for (index, member) in self.mirror.members().iter().enumerate() {
            let is_overdue = overdue.contains(&(index, member.id));
            match running.outcome(index) {
                None if is_overdue => {}
                None => late.push((index, member)),
                Some(_) if is_overdue => {
                    overdue.retain(|(other, _)| *other != index);
                    self.mirror.apply(Event::Answered(member.id));
                }
                Some(_) if !wanted(index) => usable.extend(member.works().then_some(member.id)),
                // A refusal of fast zeroes is an answer, after which the child writes slow ones.
                Some(Err(Errno::ENOTSUP)) if matches!(job.op, Op::WriteZeroes(_)) => usable.push(member.id),
                // The child was silent or suspended when the job began. It can stand in when the request is repeated.
                Some(Err(Errno::ETIMEDOUT)) => usable.extend(member.works().then_some(member.id)),
                Some(result) => usable.extend(result.ok().map(|_| member.id)),
            }
        }
        let ids: Vec<ChildId> =
            late.iter().map(|(_, member)| member.id).chain(overdue.iter().map(|(_, child)| *child)).collect();
        let can_go_on = self.mirror.ledger().can_do_without(&ids, &usable, self.mirror.whole());
        let Some(timeout) = self.timeout().filter(|_| can_go_on && self.has_timeout()) else { return };
        // The first tick may come right after the last answer.
        let has_timed_out = TICK.saturating_mul(*ticks) >= timeout;
        *ticks = ticks.saturating_add(1);
        let (due, waiting): (Vec<_>, Vec<_>) =
            late.into_iter().partition(|(_, member)| has_timed_out || member.is_silent());
        let members: Vec<&Member> = due.iter().map(|(_, member)| *member).collect();
        if !members.is_empty() && !self.mirror.time_out(&members, &usable, timeout) {
            return;
        }
        for (index, member) in due {
            overdue.push((index, member.id));
            job.event.inspect(|event| event.bad(member.child, Some(Errno::ETIMEDOUT)));
        }
        if !waiting.is_empty() || overdue.is_empty() {
            return;
        }
        if let Some(operations) = running.abandon(Errno::ETIMEDOUT) {
            self.watch.adopt(self.mirror.node(), operations, std::mem::take(overdue));
        }
    }

    /// One tick of the node's timer. If a drain waits for a silent NBD child, ends that child's connection. Main loop.
    pub(crate) fn tick(&self) {
        if !self.watch.tick(self.mirror.node(), |child| self.mirror.apply(Event::Answered(child))) {
            return;
        }
        for member in self.mirror.members() {
            member.refresh_location();
            if member.is_silent() && self.mirror.node().is_quiesced() && member.yank() {
                self.mirror.stats().warning(&format!(
                    "quorum node '{}': {} is silent, and QEMU has to wait for all requests, so its NBD connection was ended; to use \
                     the child again, restart its server, remove the child, and add a new node for it",
                    self.mirror.bs().name(),
                    member.label()
                ));
            }
        }
    }
}
