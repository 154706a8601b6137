// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads. The vote uses private buffers, so a guest that changes its memory meanwhile can't affect a vote, an
//! event or a repair.

use std::time::Instant;

use super::patience::PATIENCE;
use super::shared::Requests;
use crate::driver::quorum::error::Error;
use crate::driver::quorum::fanout::{Tally, Tracked, WINNER};
use crate::driver::quorum::ledger::{ChildId, Event, Section, Stamp};
use crate::driver::quorum::metadata::{self, Reconciliation, Retries, Urgency};
use crate::driver::quorum::mirror::Replica;
use crate::driver::quorum::options::ReadPattern;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, FailedOp, Failure, Job, Op, QuorumEvent, QuorumOp};
use crate::host::qemu::exit_with;
use crate::host::{PoolGuard, RangeGuard, Request};
use crate::invariant::OrBroken;
use crate::iov::GuestIov;
use crate::range::{ByteRange, Exact};

/// Buffers are compared and copied in pieces of this size, so that the pieces of all children fit in the L1
/// cache.
const PIECE: usize = 8 << 10;

/// The unit of a vote.
const SECTOR: u32 = 512;

/// How often a read is repeated on members that are full. They can be read, but each flush that fails takes
/// them out of use until their next identification.
const FULL_ATTEMPTS: u32 = 8;

/// One attempt at a read.
#[derive(Debug, Clone, Copy)]
struct Read<'a> {
    /// `None` if the read only compares the children.
    iov: Option<&'a GuestIov<'a>>,
    range: ByteRange,
    event: QuorumEvent,
    began: Stamp,
}

/// The lock that keeps writes out of a read's sectors. A read that has needed it keeps it to its end.
type Alone<'a> = Option<RangeGuard<'a>>;

/// Why an attempt has not delivered the data.
#[derive(Debug, Clone, Copy)]
enum Miss {
    /// A child has answered, and has turned out not to be a source.
    Revised,
    /// The children have failed, or disagree.
    Children(Errno),
    /// The driver has failed.
    Own(Errno),
}

impl From<Errno> for Miss {
    fn from(errno: Errno) -> Self {
        Self::Own(errno)
    }
}

/// The results of reading all children.
#[derive(Debug)]
struct Answers<'a> {
    operations: PoolGuard<'a, ChildOperations>,
    /// Tracks overlapping writes. Only with `rewrite-corrupted`.
    reading: Option<Tracked<'a>>,
    /// The sources when the read began; `None` if the children were equal in the range.
    sections: Option<Vec<Section>>,
}

impl Requests {
    /// Reads a range.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold succeeded; `EIO` if the sources
    /// don't agree, or there is none.
    #[inline]
    pub(crate) async fn read(&self, rq: &Request, iov: &GuestIov<'_>, range: ByteRange) -> Result<(), Error> {
        range.check_memory(iov.bytes())?;
        let (mirror, event) = (self.mirror(), QuorumEvent::new(QuorumOp::Read, range));
        // On the heap this keeps the future of a read small.
        if mirror.replicas().iter().any(|replica| replica.lag.is_lagging() && replica.works())
            && Box::pin(self.read_without_laggards(rq, iov, range)).await?
        {
            return Ok(());
        }
        let (mut retries, mut has_asked_again) = (Retries::default(), false);
        let (mut full_attempts, mut alone) = (0..FULL_ATTEMPTS, None);
        loop {
            let read = Read { iov: Some(iov), range, event, began: mirror.now() };
            let has_left_out_children = mirror.may_differ(range);
            let result = self.attempt(rq, &read, &mut alone).await;
            match result {
                Ok(()) => return Ok(()),
                Err(Miss::Revised) => {}
                Err(Miss::Children(_)) if self.metadata.has_stand_in(rq, read.began, &mut retries).await => {}
                Err(Miss::Children(Errno::ENOSPC))
                    if mirror.has_superblocks() && full_attempts.next().is_some() =>
                {
                    self.metadata.has_returned(rq, &mut Retries::default()).await;
                }
                // A plain child is a source again. Ask once, or a bad sector could loop beside writes.
                Err(Miss::Children(_))
                    if has_left_out_children
                        && !has_asked_again
                        && mirror.ledger().has_readmitted(read.began) =>
                {
                    has_asked_again = true
                }
                Err(Miss::Children(errno)) => {
                    // DIVERGES: that no child could be read is a QUORUM_FAILURE too; the C driver does not
                    // send one in fifo mode.
                    // Test: `fifo_read_that_no_child_answers_gives_the_last_error_and_a_failure_event`.
                    event.failure(mirror.bs());
                    return Err(errno.into());
                }
                Err(Miss::Own(errno)) => return Err(errno.into()),
            }
        }
    }

    /// Reads only the children that don't lag, if they agree, and the others could not change the vote. Those
    /// are compared afterwards. Returns whether the guest has the data.
    // DIVERGES: a read doesn't wait for a child that is always slow; the C driver waits for all children.
    // Test: `read_leaves_out_a_lagging_child_whose_corrupt_sector_is_repaired_afterwards`.
    async fn read_without_laggards(
        &self,
        rq: &Request,
        iov: &GuestIov<'_>,
        range: ByteRange,
    ) -> Result<bool, Errno> {
        let (mirror, began) = (self.mirror(), self.mirror().now());
        let replicas = mirror.replicas().iter().enumerate();
        let quick: Vec<usize> = replicas
            .filter(|(_, own)| own.works() && !own.lag.is_lagging())
            .map(|(index, _)| index)
            .collect();
        // Before the session begins, no request may outlast the guest's.
        if quick.len() < self.majority()
            || mirror.may_differ(range)
            || mirror.is_observing()
            || !self.backlog.has_room(range)
        {
            return Ok(false);
        }
        let mut operations = self.fanout().buffers(rq, range.len()).await?;
        let job = Job { op: Op::Read, range, event: None };
        self.fanout().run(rq, &mut operations, job, |index| quick.contains(&index)).await?;
        let is_done = !mirror.has_revised(|index| quick.contains(&index), began)
            && quick.iter().all(|index| operations.result(*index).is_ok())
            && copy_if_equal(&operations, quick.iter().copied(), Some(iov), range.len())?;
        drop(operations);
        if is_done && self.backlog.add(range) {
            mirror.node().start_probe();
        }
        Ok(is_done)
    }

    /// Compares the ranges of such reads on all children, and repairs them as a read does. Returns false at
    /// once unless a read has started this request for that.
    pub(crate) async fn work_off_backlog(&self, rq: &Request) -> bool {
        if !self.backlog.begin_work() {
            return false;
        }
        self.compare_backlog(rq, || !self.mirror().node().is_quiesced()).await;
        true
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Continues the comparisons that a drain has postponed. In a periodic probe.
    pub(crate) fn resume_backlog(&self) {
        if self.backlog.resume() {
            self.mirror().node().start_probe();
        }
    }

    /// Makes the postponed comparisons, for a limited time. Main loop; no request is in flight.
    pub(crate) fn finish_backlog(&self) {
        if self.has_backlog() {
            let began = Instant::now();
            self.mirror()
                .node()
                .run(async |rq| self.compare_backlog(rq, || began.elapsed() < PATIENCE).await);
        }
    }

    /// Drops the postponed comparisons, as another process will write to the children. In a drain.
    pub(crate) fn drop_backlog(&self) {
        self.backlog.clear();
    }

    async fn compare_backlog(&self, rq: &Request, may_go_on: impl Fn() -> bool) {
        let compare = async |rq: &Request, range: ByteRange| {
            let mirror = self.mirror();
            let range = range.truncate(mirror.whole().end().saturating_sub(range.offset()));
            let event = QuorumEvent::new(QuorumOp::Read, range);
            // The events tell of a failure, and the guest has its data.
            let _compared =
                self.attempt(rq, &Read { iov: None, range, event, began: mirror.now() }, &mut None).await;
        };
        let mut batch = self.backlog.next_batch(&[], may_go_on());
        while !batch.is_empty() {
            // The drain that has postponed the comparisons may have added a child.
            self.metadata.identify_unread(rq).await;
            rq.join_all(batch.iter().copied(), compare).await;
            batch = self.backlog.next_batch(&batch, may_go_on());
        }
    }

    /// How many children decide a read if they agree, whatever the others have.
    fn majority(&self) -> usize {
        self.mirror().options().threshold.max((self.mirror().replicas().len() / 2).saturating_add(1))
    }

    /// Records how long each child has taken for a read of all children.
    #[inline]
    fn note_latencies(&self, operations: &ChildOperations) {
        let replicas = self.mirror().replicas();
        let majority = || {
            let mut all: Vec<u64> =
                (0..replicas.len()).filter_map(|index| operations.latency(index)).collect();
            all.sort_unstable();
            all.get(self.majority().saturating_sub(1)).copied()
        };
        for (index, replica) in replicas.iter().enumerate() {
            operations.latency(index).inspect(|latency| replica.lag.note(*latency, majority));
        }
    }

    #[inline]
    async fn attempt<'a>(&'a self, rq: &Request, read: &Read<'_>, alone: &mut Alone<'a>) -> Result<(), Miss> {
        if self.mirror().may_differ(read.range) {
            self.metadata.resend(rq, read.range).await?;
            self.reconcile_first(rq, read.range, alone).await?;
        }
        match self.mirror().options().pattern {
            ReadPattern::Quorum => self.read_all(rq, read, alone).await,
            ReadPattern::Fifo => self.read_first(rq, read).await,
        }
    }

    /// Makes the members equal where they may differ after a crash.
    #[cold]
    async fn reconcile_first<'a>(
        &'a self,
        rq: &Request,
        range: ByteRange,
        alone: &mut Alone<'a>,
    ) -> Result<(), Miss> {
        let mut rest = range.widen_to(SECTOR.into());
        while self.mirror().ledger().unreconciled().overlaps(rest) {
            match metadata::reconcile(&self.metadata, rq, rest, Urgency::Read)
                .await
                .map_err(Miss::Children)?
            {
                Reconciliation::Done { end, .. } => rest = ByteRange::between(end, rest.end()),
                Reconciliation::Disturbed | Reconciliation::Tied(_) => {
                    self.exclude_writes(rq, range, alone).await?
                }
                Reconciliation::Unreadable(_, errno) => return Err(Miss::Children(errno)),
            }
        }
        Ok(())
    }

    /// Waits for the writes of the sectors of a read's range, and keeps new ones out.
    async fn exclude_writes<'a>(
        &'a self,
        rq: &Request,
        range: ByteRange,
        alone: &mut Alone<'a>,
    ) -> Result<(), Errno> {
        if alone.is_none() {
            // The wait is rare. On the heap it keeps the future of a read small.
            *alone = Some(Box::pin(self.changes.lock(rq, range.widen_to(SECTOR.into()).offsets())).await?);
        }
        Ok(())
    }

    /// Reads all children, and copies the majority's data to the guest.
    #[inline]
    async fn read_all<'a>(
        &'a self,
        rq: &Request,
        read: &Read<'_>,
        alone: &mut Alone<'a>,
    ) -> Result<(), Miss> {
        let mut answers = self.ask_all(rq, read.range, Some(read.event)).await?;
        self.check_answers(&answers.operations, read)?;
        self.note_latencies(&answers.operations);
        let count = self.mirror().replicas().len();
        if answers.sections.is_none()
            && copy_if_equal(
                &answers.operations,
                succeeded(&answers.operations, count),
                read.iov,
                read.range.len(),
            )?
        {
            return Ok(());
        }
        // Children that are known to be outdated explain a difference.
        let explained =
            answers.sections.is_some().then(|| self.tally(&mut answers, read.range)).transpose()?;
        let tally = match explained.filter(|tally| !tally.is_disputed) {
            Some(tally) => tally,
            None => {
                answers = self.ask_again(rq, read, answers, alone).await?;
                self.check_answers(&answers.operations, read)?;
                if self.mirror().options().blkverify {
                    verify(&answers.operations, read.range)?;
                }
                self.tally(&mut answers, read.range)?
            }
        };
        if !tally.may_return {
            return Err(Miss::Children(Errno::EIO));
        }
        if let Some(iov) = read.iov {
            iov.writer().write(answers.operations.bytes(WINNER, 0, read.range.len())?)?;
        }
        for replica in tally.losers.iter().filter_map(|index| self.mirror().replicas().get(*index)) {
            read.event.bad(replica.child, None);
        }
        self.repair(rq, &mut answers, &tally, read).await;
        Ok(())
    }

    /// Checks that enough children have answered, and that their answers still count.
    #[inline]
    fn check_answers(&self, operations: &ChildOperations, read: &Read<'_>) -> Result<(), Miss> {
        let mirror = self.mirror();
        if succeeded(operations, mirror.replicas().len()).count() < mirror.options().threshold {
            return Err(Miss::Children(self.fanout().error_of(operations)));
        }
        if mirror.has_revised(|index| operations.result(index).is_ok(), read.began) {
            return Err(Miss::Revised);
        }
        Ok(())
    }

    /// Reads all children. With an `event`, each failure of a child is reported.
    #[inline]
    async fn ask_all(
        &self,
        rq: &Request,
        range: ByteRange,
        event: Option<QuorumEvent>,
    ) -> Result<Answers<'_>, Errno> {
        let mirror = self.mirror();
        let reading = mirror.options().rewrite_corrupted.then(|| self.fanout().repairs().begin_read(range));
        // Look this up before reading: a write that reaches a child during the read may be missing from the
        // child's result.
        let sections = mirror.may_differ(range).then(|| mirror.ledger().sections(range).collect());
        let mut operations = self.fanout().buffers(rq, range.len()).await?;
        self.fanout().run(rq, &mut operations, Job { op: Op::Read, range, event }, |_| true).await?;
        Ok(Answers { operations, reading, sections })
    }

    /// Reads all children again, with no write of the range in flight.
    // DIVERGES: children that differ are read again, without a write beside it; in the C driver a write that
    // has reached only some children makes the read fail, or healthy children seem bad.
    // Test: `read_beside_a_write_that_has_reached_some_children_waits_for_it`.
    async fn ask_again<'a>(
        &'a self,
        rq: &Request,
        read: &Read<'_>,
        first: Answers<'a>,
        alone: &mut Alone<'a>,
    ) -> Result<Answers<'a>, Errno> {
        let had_answered = self.answered(&first.operations);
        // Release the buffers first, to avoid a deadlock: this read will wait for other requests, which may
        // be waiting for memory.
        drop(first);
        self.exclude_writes(rq, read.range, alone).await?;
        let answers = self.ask_all(rq, read.range, None).await?;
        // Children that failed the first read have been reported already.
        for (index, replica) in had_answered {
            if let Err(errno) = answers.operations.result(index) {
                read.event.bad(replica.child, Some(errno));
            }
        }
        Ok(answers)
    }

    /// The children whose read has succeeded, with their indices.
    fn answered(&self, operations: &ChildOperations) -> Vec<(usize, &Replica)> {
        self.mirror()
            .replicas()
            .iter()
            .enumerate()
            .filter(|(index, _)| operations.result(*index).is_ok())
            .collect()
    }

    fn tally(&self, answers: &mut Answers<'_>, range: ByteRange) -> Result<Tally, Errno> {
        let sections =
            answers.sections.take().unwrap_or_else(|| vec![self.mirror().ledger().section_of_all(range)]);
        let answered = self.answered(&answers.operations);
        Tally::count(&mut answers.operations, &answered, &sections)
    }

    /// With `rewrite-corrupted`, writes the winning data to the losers, unless a write has overlapped the
    /// read.
    // DIVERGES: a repair writes what has won, from private memory, and is skipped if the guest has written
    // the range meanwhile; the C driver writes the guest's buffer, which the guest may have changed by then.
    // Test: `hostile_guest_changes_no_repair`.
    async fn repair(&self, rq: &Request, answers: &mut Answers<'_>, tally: &Tally, read: &Read<'_>) {
        let Read { range, began, .. } = *read;
        let losers =
            || tally.losers.iter().filter_map(|index| Some((*index, self.mirror().replicas().get(*index)?)));
        // While a node is inactive, and for a moment after that, it may not write to its children. A
        // secondary that differs may have failed over.
        let may_write =
            losers().all(|(_, replica)| replica.child.may_be_written() && !replica.is_secondary());
        if tally.losers.is_empty() || !tally.may_repair || !may_write || self.mirror().is_observing() {
            return;
        }
        if !answers.reading.as_ref().is_some_and(Tracked::begin_repair) {
            return;
        }
        // The writes of another process would explain the difference too.
        self.metadata.confirm(rq).await;
        let answered: Vec<ChildId> =
            self.answered(&answers.operations).iter().map(|(_, replica)| replica.id).collect();
        // The read has succeeded whatever becomes of this.
        let job = Job { op: Op::Copy { from: WINNER, flags: 0 }, range, event: None };
        if self
            .fanout()
            .run(rq, &mut answers.operations, job, |index| tally.losers.contains(&index))
            .await
            .is_ok()
        {
            for (index, replica) in losers() {
                let has_succeeded = answers.operations.result(index).is_ok();
                self.mirror().apply(Event::Copied {
                    child: replica.id,
                    range,
                    began,
                    answered: &answered,
                    has_succeeded,
                });
            }
        }
    }

    /// Reads each section from the first of its sources that succeeds.
    #[inline]
    async fn read_first(&self, rq: &Request, read: &Read<'_>) -> Result<(), Miss> {
        if !self.mirror().may_differ(read.range) {
            return self.first_answer(rq, read, read.range, None).await;
        }
        let sections: Vec<Section> = self.mirror().ledger().sections(read.range).collect();
        for section in &sections {
            self.first_answer(rq, read, section.range, Some(&section.sources)).await?;
        }
        Ok(())
    }

    /// Tries the `sources` of a part of the read, or all children, until one succeeds. A child reads directly
    /// into guest memory, unless the request has to be able to continue without it.
    #[inline]
    async fn first_answer(
        &self,
        rq: &Request,
        read: &Read<'_>,
        range: ByteRange,
        sources: Option<&[ChildId]>,
    ) -> Result<(), Miss> {
        let (iov, event) = (read.iov.or_broken()?, read.event);
        let at = ByteRange::between(read.range.offset(), range.offset()).len();
        let is_source = |replica: &Replica| sources.is_none_or(|sources| sources.contains(&replica.id));
        let candidates =
            self.mirror().replicas().iter().enumerate().filter(|(_, replica)| is_source(replica));
        let mut result = Err(Errno::EIO);
        for (index, replica) in candidates {
            if self.fanout().has_timeout() {
                let mut operations = self.fanout().buffers(rq, range.len()).await?;
                let job = Job { op: Op::Read, range, event: Some(event) };
                self.fanout().run(rq, &mut operations, job, |other| other == index).await?;
                result = operations.result(index).map(drop);
                if result.is_ok() {
                    iov.copy_in(at, operations.bytes(index, 0, range.len())?, range.len())?;
                }
            } else {
                let (child, range) = (replica.child, range.shift(self.mirror().data_offset()));
                let note = |errno: &Errno| {
                    self.mirror().failures().push(Failure {
                        child,
                        op: FailedOp::Read,
                        range,
                        flags: 0,
                        errno: *errno,
                    })
                };
                result = replica
                    .refusal()
                    .map_or_else(|| child.read(iov.part().after(at), range).inspect_err(note), Err);
                if let Err(errno) = result {
                    event.bad(child, Some(errno));
                }
            }
            if result.is_ok() {
                return if self.mirror().has_revised(|other| other == index, read.began) {
                    Err(Miss::Revised)
                } else {
                    Ok(())
                };
            }
        }
        result.map_err(Miss::Children)
    }
}

/// The indices of the children whose read succeeded.
fn succeeded(operations: &ChildOperations, count: usize) -> impl Iterator<Item = usize> + Clone + '_ {
    (0..count).filter(|index| operations.result(*index).is_ok())
}

/// Copies the data to the guest if the children with these indices agree. After a return of false the guest's
/// memory may hold a prefix on which they agree.
fn copy_if_equal(
    operations: &ChildOperations,
    mut others: impl Iterator<Item = usize> + Clone,
    iov: Option<&GuestIov<'_>>,
    bytes: usize,
) -> Result<bool, Errno> {
    let Some(first) = others.next() else { return Ok(false) };
    let (mut writer, mut at) = (iov.map(GuestIov::writer), 0);
    for piece in operations.bytes(first, 0, bytes)?.chunks(PIECE) {
        if !others.clone().all(|other| operations.bytes(other, at, piece.len()) == Ok(piece)) {
            return Ok(false);
        }
        writer.as_mut().map_or(Ok(()), |writer| writer.write(piece))?;
        at = at.plus(piece.len());
    }
    Ok(true)
}

/// Ends the process if the two children differ, as blkverify promises.
fn verify(operations: &ChildOperations, range: ByteRange) -> Result<(), Errno> {
    let (one, two) = (operations.bytes(0, 0, range.len())?, operations.bytes(1, 0, range.len())?);
    if one == two {
        return Ok(());
    }
    let differs = one.iter().zip(two).position(|(one, two)| one != two).unwrap_or(0);
    let at = range.offset().plus(i64::try_from(differs).unwrap_or(0));
    // Tests match this message.
    exit_with(&format!(
        "quorum: offset={} bytes={} contents mismatch at offset {at}",
        range.offset(),
        range.bytes()
    ));
}
