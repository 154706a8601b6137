// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Runs a job on the children, and continues without members that are silent. A job always waits for plain
//! children.
//!
//! The request abandons the operation of a silent member, so members never get guest memory.

mod holes;
mod repair;
mod silence;
mod tally;
mod watch;

use std::time::Duration;

use silence::Silence;
use watch::{TICK, Watch};

pub(crate) use holes::{LARGE_ZEROES, SMALL_ZEROES, Status, first_piece};
pub(crate) use repair::{Repairs, Tracked, Writing};
pub(crate) use tally::{Tally, WINNER};

use super::ledger::{ChildId, Event};
use super::mirror::{Mirror, Replica};
use super::settings::Settings;
use super::superblock::DATA_OFFSET;
use super::vote;
use crate::abi::QBR_WANT_ZERO;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, Job, Op, Target};
use crate::host::{Pool, PoolGuard, Request};
use crate::range::ByteRange;

/// The way to the children of a node. Any thread.
#[derive(Debug)]
pub(crate) struct Fanout {
    settings: Settings,
    pool: Pool<ChildOperations>,
    /// Writes have their own buffers, as a read that has buffers may wait for a write.
    copies: Pool<ChildOperations>,
    repairs: Repairs,
    watch: Watch,
    mirror: Mirror,
}

impl Fanout {
    pub(crate) fn new(mirror: Mirror, settings: Settings) -> Self {
        let repairs = Repairs::default();
        if mirror.options().rewrite_corrupted {
            repairs.start_tracking();
        }
        Self { settings, pool: Pool::new(), copies: Pool::new(), repairs, watch: Watch::default(), mirror }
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
        self.pool.acquire_empty(self.mirror.replicas().len())
    }

    /// Acquires a buffer of `bytes` bytes for each child. Waits while other requests use too much memory.
    #[inline]
    pub(crate) async fn buffers(
        &self,
        rq: &Request,
        bytes: usize,
    ) -> Result<PoolGuard<'_, ChildOperations>, Errno> {
        self.acquire(&self.pool, rq, bytes).await
    }

    /// Like [`Fanout::buffers`], for the copy of a guest's write.
    #[inline]
    pub(crate) async fn buffers_for_write(
        &self,
        rq: &Request,
        bytes: usize,
    ) -> Result<PoolGuard<'_, ChildOperations>, Errno> {
        self.acquire(&self.copies, rq, bytes).await
    }

    #[inline]
    async fn acquire<'a>(
        &self,
        pool: &'a Pool<ChildOperations>,
        rq: &Request,
        bytes: usize,
    ) -> Result<PoolGuard<'a, ChildOperations>, Errno> {
        let count = self.mirror.replicas().len();
        match pool.try_acquire(count, bytes)? {
            Some(operations) => Ok(operations),
            None => pool.acquire(rq, count, bytes).await,
        }
    }

    /// Whether a child can time out. Its operations then need bounce buffers, so that they can be abandoned.
    ///
    /// Only superblocks make a timeout safe: nothing else tells the next open that a child was left behind.
    #[inline]
    pub(crate) fn has_timeout(&self) -> bool {
        self.mirror.has_superblocks() && self.settings.timeout.is_some()
    }

    /// Whether a job needs the ticks of the timer. During an open, plain children may turn out to be members.
    #[inline]
    fn is_watched(&self) -> bool {
        let has_spare = self.mirror.replicas().len() > self.mirror.options().threshold;
        self.settings.timeout.is_some() && (has_spare || self.mirror.has_superblocks())
    }

    /// Runs a job on the children whose index is `wanted`, and waits for them. A child that gets no requests
    /// fails at once. Once the node can do without the members that have not answered, they fail with
    /// `ETIMEDOUT` after the timeout.
    ///
    /// Each failure reaches the mirror when it happens. The caller gives the mirror the chance to look before
    /// its request ends.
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
        self.run_unshifted(rq, operations, job, wanted, Replica::refusal, None).await
    }

    /// Like [`Fanout::run`], with offsets from the start of the children. The job also reaches children that
    /// wait to be identified.
    pub(crate) async fn run_on_headers(
        &self,
        rq: &Request,
        operations: &mut ChildOperations,
        job: Job<'_>,
        wanted: impl Fn(usize) -> bool,
    ) -> Result<(), Errno> {
        let refusal =
            |replica: &Replica| replica.refusal().filter(|_| !replica.works() && !replica.has_failed());
        self.run_unshifted(rq, operations, job, wanted, refusal, None)
            .await
            .inspect(|()| self.mirror.catch_up())
    }

    /// Reads a range of the header of the member with that index, as a heartbeat.
    pub(crate) async fn run_heartbeat(
        &self,
        rq: &Request,
        operations: &mut ChildOperations,
        range: ByteRange,
        index: usize,
    ) -> Result<(), Errno> {
        let (job, replica) = (Job { op: Op::Read, range, event: None }, self.mirror.replicas().get(index));
        self.run_unshifted(rq, operations, job, |other| other == index, Replica::refusal, replica).await?;
        self.mirror.catch_up();
        operations.result(index).map(drop)
    }

    #[inline]
    async fn run_unshifted(
        &self,
        rq: &Request,
        operations: &mut ChildOperations,
        job: Job<'_>,
        wanted: impl Fn(usize) -> bool,
        refusal: impl Fn(&Replica) -> Option<Errno>,
        heartbeat: Option<&Replica>,
    ) -> Result<(), Errno> {
        let replicas = self.mirror.replicas();
        let target = |index: usize| match replicas.get(index).filter(|_| wanted(index)) {
            None => Target::Skipped,
            Some(replica) => refusal(replica).map_or(Target::Chosen(replica.row), Target::Refused),
        };
        // A request that waits for all children anyway runs the last operation in its own coroutine.
        let needs_all = !self.is_watched() && heartbeat.is_none();
        operations.report_to(self.mirror.failures(), self.mirror.stats());
        let mut running =
            operations.start(rq, self.mirror.children().get().list(), job, needs_all, target)?;
        if running.has_ended() {
            return Ok(());
        }
        let mut silence = Silence::new(heartbeat);
        let schedule_tick = || {
            if !needs_all {
                self.watch.schedule(self.mirror.node());
            }
        };
        while !running.has_ended() {
            running.wait(&self.watch.waiting, schedule_tick).await;
            if running.has_ended() {
                break;
            }
            silence.tend_connection(&self.mirror);
            let timeout = self.settings.timeout.filter(|_| self.has_timeout());
            if timeout.is_some_and(|timeout| silence.tick(&self.mirror, &running, job.event, timeout))
                && let Some(operations) = running.abandon(Errno::ETIMEDOUT)
            {
                self.watch.adopt(self.mirror.node(), operations, std::mem::take(&mut silence.timed_out));
            }
        }
        silence.end(&self.mirror);
        Ok(())
    }

    /// The block status of each of these children at the start of a range.
    pub(crate) async fn statuses(&self, rq: &Request, range: ByteRange, children: &[ChildId]) -> Vec<Status> {
        let replicas = self.mirror.replicas().iter().enumerate();
        let asked: Vec<(usize, &Replica)> = replicas
            .filter(|(_, own)| children.contains(&own.id) && own.works() && own.tells_status())
            .collect();
        let job = Job { op: Op::BlockStatus(QBR_WANT_ZERO), range, event: None };
        let (mut statuses, began) = (vec![Status::Unknown; children.len()], self.mirror.now());
        let Ok(mut operations) = self.slots() else { return statuses };
        if self
            .run(rq, &mut operations, job, |index| asked.iter().any(|(own, _)| *own == index))
            .await
            .is_ok()
        {
            for (status, child) in statuses.iter_mut().zip(children) {
                if let Some((index, replica)) = asked.iter().find(|(_, own)| own.id == *child) {
                    *status = Status::of(&operations, *index);
                    replica.count_status(operations.result(*index).is_ok(), began, self.mirror.now());
                }
            }
        }
        statuses
    }

    /// Whether all these children report zeroes in the whole range.
    pub(crate) async fn have_zeroes(&self, rq: &Request, range: ByteRange, children: &[ChildId]) -> bool {
        self.zeroes(rq, range, children).await.iter().all(|has_zeroes| *has_zeroes)
    }

    /// Whether each of these children reports zeroes in the whole range. One answer may cover only a part.
    pub(crate) async fn zeroes(&self, rq: &Request, range: ByteRange, children: &[ChildId]) -> Vec<bool> {
        let mut reached = vec![range.offset(); children.len()];
        let mut at = Some(range.offset());
        while let Some(offset) = at {
            let statuses = self.statuses(rq, ByteRange::between(offset, range.end()), children).await;
            for (end, status) in reached.iter_mut().zip(statuses).filter(|(end, _)| **end >= offset) {
                *end = offset.saturating_add(status.zeroes()).max(*end);
            }
            at = reached.iter().copied().filter(|end| *end > offset && *end < range.end()).min();
        }
        reached.into_iter().map(|end| end >= range.end()).collect()
    }

    /// The children whose last operation has failed. Allocates only if there are any.
    #[inline]
    pub(crate) fn failed_children(&self, operations: &ChildOperations) -> Vec<ChildId> {
        let replicas = self.mirror.replicas();
        if (0..replicas.len()).all(|index| operations.result(index).is_ok()) {
            return Vec::new();
        }
        replicas
            .iter()
            .enumerate()
            .filter(|(index, _)| operations.result(*index).is_err())
            .map(|(_, replica)| replica.id)
            .collect()
    }

    /// The most frequent error of the children, or `EIO`.
    #[cold]
    pub(crate) fn error_of(&self, operations: &ChildOperations) -> Errno {
        let errors = (0..self.mirror.replicas().len())
            .filter_map(|index| Some((index, operations.result(index).err()?)));
        vote::on_errors(errors).unwrap_or(Errno::EIO)
    }

    /// Waits until `time` has passed, or a tick finds that the wait `is_over`.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) async fn wait(
        &self,
        rq: &Request,
        mut time: Duration,
        is_over: impl Fn() -> bool,
    ) -> Result<(), Errno> {
        while !time.is_zero() && !is_over() {
            self.watch.next_tick(rq, self.mirror.node()).await?;
            time = time.saturating_sub(TICK);
        }
        Ok(())
    }

    /// Waits for one tick. Returns false at once during a drain, in which the resync doesn't run.
    pub(crate) async fn wait_a_tick(&self, rq: &Request) -> bool {
        !self.mirror.node().is_quiesced() && self.watch.next_tick(rq, self.mirror.node()).await.is_ok()
    }

    /// One tick of the node's timer. If a drain waits for a silent NBD child, ends that child's connection.
    /// Main loop.
    ///
    /// Returns true once a second while a member doesn't answer. The caller may then use the children.
    pub(crate) fn tick(&self) -> bool {
        if !self.watch.tick(self.mirror.node(), |child| self.mirror.apply(Event::Answered(child))) {
            return false;
        }
        for replica in self.mirror.replicas() {
            replica.refresh_location();
            if replica.is_silent() && self.mirror.node().is_quiesced() && replica.yank() {
                self.mirror.stats().warning(&format!(
                    "quorum node '{}': {} is silent, and QEMU has to wait for all requests, so its NBD \
                     connection was ended; to use the child again, restart its server, remove the child, and \
                     add a new node for it",
                    self.mirror.bs().name(),
                    replica.label()
                ));
            }
        }
        self.mirror.replicas().iter().any(|replica| replica.is_slow() || replica.is_silent())
            && self.watch.count_second()
    }
}
