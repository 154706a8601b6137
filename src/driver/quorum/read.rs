// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads. The vote uses private buffers, so a guest that changes its memory meanwhile can't affect a vote, an event or a repair.

use std::sync::atomic::Ordering;

use super::error::Error;
use super::io::event_of;
use super::member::Member;
use super::options::ReadPattern;
use super::record::Section;
use super::repair::Tracked;
use super::state::Quorum;
use super::vote;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, Job, Op, QuorumEvent, QuorumOp};
use crate::host::qemu::{exit_with, Bs};
use crate::host::{PoolGuard, Request};
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// Buffers are compared and copied in pieces of this size, so that the pieces of all children fit in the L1 cache.
const PIECE: usize = 8 << 10;

/// The slot whose memory gets the winning version of each sector.
pub(super) const WINNER: usize = 0;

/// The results of reading all children.
#[derive(Debug)]
struct Answers<'a> {
    operations: PoolGuard<'a, ChildOperations>,
    /// Tracks overlapping writes. Only with `rewrite-corrupted`.
    reading: Option<Tracked<'a>>,
    /// The outdated children when the read began; `None` if all children were in sync in the range.
    missed: Option<Vec<Section>>,
}

impl Answers<'_> {
    /// Whether each of the `bad` children has missed a change in the range, which explains why it differs.
    fn explain(&self, bad: &[usize]) -> bool {
        let sections = self.missed.as_deref().unwrap_or_default();
        bad.iter().all(|index| sections.iter().any(|section| section.outdated.contains(index)))
    }
}

impl Quorum {
    /// Reads a range.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold succeeded; `EIO` if fewer than the threshold agree.
    pub async fn read(
        &self,
        rq: &Request,
        bs: Bs,
        iov: &GuestIov<'_>,
        range: ByteRange,
    ) -> Result<(), Error> {
        range.check_memory(iov.bytes())?;
        self.pace.note_guest();
        let event = event_of(QuorumOp::Read, range);
        match self.options.pattern {
            ReadPattern::Quorum => self.read_all(rq, bs, iov, range, event).await,
            ReadPattern::Fifo => self.read_first(rq, bs, iov, range, event).await,
        }
    }

    /// Reads all children, and copies the majority's data to the guest.
    async fn read_all(
        &self,
        rq: &Request,
        bs: Bs,
        iov: &GuestIov<'_>,
        range: ByteRange,
        event: QuorumEvent,
    ) -> Result<(), Error> {
        self.let_waiting_reads_go_first(bs);
        let mut answers = self.ask_all(rq, range, Some(event)).await?;
        self.check_threshold(&answers.operations, self.list(), bs, event)?;
        if answers.missed.is_none() && copy_if_equal(&answers.operations, self.list().len(), iov, range.len())
        {
            return Ok(());
        }
        let mut bad = None;
        if let Some(sections) = &answers.missed {
            bad = self.vote(&mut answers.operations, sections).filter(|bad| answers.explain(bad));
        }
        if bad.is_none() {
            answers = self.ask_again(rq, bs, range, event, answers).await?;
            let in_sync = [Section { range, outdated: Vec::new() }];
            bad = self.vote(&mut answers.operations, answers.missed.as_deref().unwrap_or(&in_sync));
        }
        let Some(bad) = bad else {
            event.failure(bs);
            return Err(Errno::EIO.into());
        };
        iov.writer().write(answers.operations.bytes(WINNER, range.len()));
        for child in bad.iter().filter_map(|index| self.list().get(*index)) {
            event.bad(*child, None);
        }
        self.repair(rq, &mut answers, &bad, range).await;
        Ok(())
    }

    /// Reads all children. With an `event`, each failure of a child is reported.
    async fn ask_all(
        &self,
        rq: &Request,
        range: ByteRange,
        event: Option<QuorumEvent>,
    ) -> Result<Answers<'_>, Errno> {
        let reading = self.options.rewrite_corrupted.then(|| self.repairs.begin_read(range));
        let children = self.list();
        // Look this up before reading: a write that reaches a child during the read may be missing from the child's result.
        let missed = self.missed.may_overlap(range).then(|| self.missed.sections(children, range));
        let mut operations = self.buffers(rq, range.len()).await?;
        self.run(rq, &mut operations, Job { op: Op::Read, range, event }, self.options.threshold, |_| true)
            .await?;
        Ok(Answers { operations, reading, missed })
    }

    /// Reads all children again, with no write of the range in flight.
    // DIVERGES: children that differ are read again, without a write beside it; in the C driver a write that has reached only
    // some children makes the read fail, or healthy children seem bad.
    async fn ask_again<'a>(
        &'a self,
        rq: &Request,
        bs: Bs,
        range: ByteRange,
        event: QuorumEvent,
        first: Answers<'a>,
    ) -> Result<Answers<'a>, Error> {
        let children = self.list();
        let had_answered: Vec<usize> = succeeded(&first.operations, children.len()).collect();
        // Release the buffers first, to avoid a deadlock: this read will wait for other reads, which may be waiting for memory.
        drop(first);
        // New requests wait for this read from here on. Otherwise they could starve it.
        self.waiting_reads.fetch_add(1, Ordering::Relaxed);
        let is_alone = bs.serialise(1);
        self.waiting_reads.fetch_sub(1, Ordering::Relaxed);
        is_alone?;
        let answers = self.ask_all(rq, range, None).await?;
        // Children that failed the first read have been reported already.
        for index in had_answered {
            if let (Some(child), Err(errno)) = (children.get(index), answers.operations.result(index)) {
                event.bad(*child, Some(errno));
            }
        }
        self.check_threshold(&answers.operations, children, bs, event)?;
        if self.options.blkverify {
            verify(&answers.operations, range);
        }
        Ok(answers)
    }

    /// With `rewrite-corrupted`, writes the winning data to the `bad` children, unless a write has overlapped the read.
    // DIVERGES: a repair writes what has won, from private memory, and is skipped if the guest has written the range meanwhile;
    // the C driver writes the guest's buffer, which the guest may have changed by then.
    async fn repair(&self, rq: &Request, answers: &mut Answers<'_>, bad: &[usize], range: ByteRange) {
        let children = self.list();
        // While a node is inactive, and for a moment after that, it may not write to its children. A secondary that differs may
        // have failed over.
        let may_write = |member: &Member| member.child.may_be_written() && !member.is_secondary();
        let may_repair =
            !bad.is_empty() && bad.iter().filter_map(|index| self.members().get(*index)).all(may_write);
        if !may_repair || !self.missed.lacked_by_all(children, range).is_empty() {
            return;
        }
        if !answers.reading.as_ref().is_some_and(Tracked::begin_repair) {
            return;
        }
        // Errors are ignored: the next read finds the difference again.
        let repair = Job { op: Op::Copy { from: WINNER, flags: 0 }, range, event: None };
        let operations = &mut answers.operations;
        let began = self.missed.epoch();
        let _attempt = self.run(rq, operations, repair, 0, |index| bad.contains(&index)).await;
        let repaired = bad.iter().filter(|index| operations.result(**index).is_ok());
        for child in repaired.filter_map(|index| children.get(*index)) {
            self.missed.note_copy(children, *child, range, began, &[]);
        }
    }

    /// Votes on each sector, and copies the winning versions to the slot [`WINNER`]. Returns the indices of the
    /// children that have lost a vote; `None` if no version of a sector reaches the threshold.
    // DIVERGES: each sector is voted on, so children that are wrong in different sectors don't fail the read; the C driver votes
    // on the whole range, on which no two children may agree.
    pub(super) fn vote(&self, operations: &mut ChildOperations, sections: &[Section]) -> Option<Vec<usize>> {
        let count = self.list().len();
        let read: Vec<usize> = succeeded(operations, count).collect();
        let mut is_bad = vec![false; count];
        let mut at: usize = 0;
        for section in sections {
            for sector in section.range.sectors() {
                let end = at.saturating_add(sector.len());
                let content = |index: usize| operations.bytes(index, end).get(at..).unwrap_or_default();
                let in_sync = read.iter().filter(|index| !section.outdated.contains(index));
                let votes = vote::on_content(in_sync.map(|index| (*index, content(*index))));
                let winner = votes.winner()?;
                let from = *winner.children.first()?;
                let agrees = |index: &&usize| content(**index) == content(from);
                // An outdated child may confirm what the children in sync say, but never decides between them.
                let is_disputed = votes.bad_children(winner).next().is_some();
                let support =
                    if is_disputed { winner.children.len() } else { read.iter().filter(agrees).count() };
                if support < self.options.threshold {
                    return None;
                }
                for index in read.iter().filter(|index| !agrees(index)) {
                    if let Some(is_bad) = is_bad.get_mut(*index) {
                        *is_bad = true;
                    }
                }
                operations.copy(from, WINNER, at, sector.len());
                at = end;
            }
        }
        Some(is_bad.iter().enumerate().filter_map(|(index, is_bad)| is_bad.then_some(index)).collect())
    }

    /// Reads each section from the first child that is in sync there and succeeds.
    async fn read_first(
        &self,
        rq: &Request,
        bs: Bs,
        iov: &GuestIov<'_>,
        range: ByteRange,
        event: QuorumEvent,
    ) -> Result<(), Error> {
        let mut result = Ok(());
        if self.missed.may_overlap(range) {
            let mut at: usize = 0;
            for section in self.missed.sections(self.list(), range) {
                result = self.first_answer(rq, iov, at, &section, event).await;
                if result.is_err() {
                    break;
                }
                at = at.saturating_add(section.range.len());
            }
        } else {
            result = self.first_answer(rq, iov, 0, &Section { range, outdated: Vec::new() }, event).await;
        }
        // DIVERGES: that no child could be read is a QUORUM_FAILURE too; the C driver does not send one in fifo mode.
        Ok(result.inspect_err(|_| event.failure(bs))?)
    }

    /// Tries the children that are in sync in a section until one succeeds, and stores the data from byte `at` of `iov` on. A child
    /// reads directly into guest memory, unless the request has to be able to go on without it.
    #[inline]
    async fn first_answer(
        &self,
        rq: &Request,
        iov: &GuestIov<'_>,
        at: usize,
        section: &Section,
        event: QuorumEvent,
    ) -> Result<(), Errno> {
        let Section { range, outdated } = section;
        let mut current = self.members().iter().enumerate().filter(|(index, _)| !outdated.contains(index));
        let mut result = Err(Errno::EIO);
        while let Some((index, member)) = current.next() {
            if self.bounces(member) && current.clone().any(|(_, other)| !other.is_faulty()) {
                let mut operations = self.buffers(rq, range.len()).await?;
                let job = Job { op: Op::Read, range: *range, event: Some(event) };
                self.run(rq, &mut operations, job, 0, |other| other == index).await?;
                let copy = |_| iov.copy_in(at, operations.bytes(index, range.len()), range.len());
                result = operations.result(index).map(copy);
            } else {
                result =
                    member.refusal().map_or_else(|| member.child.read(iov.part().after(at), *range), Err);
                if let Err(errno) = result {
                    event.bad(member.child, Some(errno));
                }
            }
            if result.is_ok() {
                break;
            }
        }
        result
    }
}

/// The indices of the children whose read succeeded.
fn succeeded(operations: &ChildOperations, count: usize) -> impl Iterator<Item = usize> + Clone + '_ {
    (0..count).filter(|index| operations.result(*index).is_ok())
}

/// Copies the data to the guest if all successful children agree. After a return of false the guest's memory may hold a prefix on
/// which they agree.
fn copy_if_equal(operations: &ChildOperations, count: usize, iov: &GuestIov<'_>, bytes: usize) -> bool {
    let mut others = succeeded(operations, count).map(|index| operations.bytes(index, bytes).chunks(PIECE));
    let Some(first) = others.next() else { return false };
    let mut writer = iov.writer();
    for (number, piece) in first.enumerate() {
        let same = |mut other: std::slice::Chunks<'_, u8>| other.nth(number) == Some(piece);
        if !others.clone().all(same) {
            return false;
        }
        writer.write(piece);
    }
    true
}

/// Ends the process if the two children differ, as blkverify promises.
fn verify(operations: &ChildOperations, range: ByteRange) {
    let (one, two) = (operations.bytes(0, range.len()), operations.bytes(1, range.len()));
    if one == two {
        return;
    }
    let differs = one.iter().zip(two).position(|(one, two)| one != two).unwrap_or(0);
    let at = range.offset().saturating_add(i64::try_from(differs).unwrap_or(0));
    // Tests match this message.
    exit_with(&format!(
        "quorum: offset={} bytes={} contents mismatch at offset {at}",
        range.offset(),
        range.bytes()
    ));
}
