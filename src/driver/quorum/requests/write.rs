// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Writes, write-zeroes and flushes. Each goes to all children concurrently, and succeeds if enough children
//! succeed.
//!
//! Runs in coroutines, on any thread.

use super::shared::Requests;
use crate::abi::QBR_REQ_NO_FALLBACK;
use crate::driver::quorum::error::Error;
use crate::driver::quorum::fanout::Writing;
use crate::driver::quorum::ledger::Stamp;
use crate::driver::quorum::metadata::{self, Content, FlushFailure, Intent, Retries};
use crate::driver::quorum::options::ReadPattern;
use crate::driver::quorum::roster::Kind;
use crate::driver::quorum::superblock::LABEL_MAGIC;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, Job, Op, QuorumEvent, QuorumOp};
use crate::host::{Arena, RangeGuard, Request, Room};
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// For how many ticks of the node's timer a flush waits until the resync has made one member complete.
const PATIENCE: u32 = 100;

/// What a write holds until it ends.
#[derive(Debug)]
struct Change<'a> {
    _writing: Writing<'a>,
    _intent: Option<Intent<'a>>,
    /// Only for members.
    room: Option<Room<'a>>,
    _range: RangeGuard<'a>,
}

impl Requests {
    /// Writes a range.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold succeeded.
    #[inline]
    pub(crate) async fn write(
        &self,
        rq: &Request,
        iov: &GuestIov<'_>,
        range: ByteRange,
        flags: u32,
    ) -> Result<(), Error> {
        range.check_memory(iov.bytes())?;
        if !self.mirror().has_superblocks() {
            return self.change(rq, Op::Write(iov, flags), range, None).await;
        }
        for piece in range.chunks(i64::try_from(Arena::BLOCK).unwrap_or(i64::MAX)) {
            let at = ByteRange::between(range.offset(), piece.offset()).len();
            self.change(rq, Op::Write(iov, flags), piece, Some((iov, at))).await?;
        }
        Ok(())
    }

    /// Writes zeroes.
    ///
    /// # Errors
    /// As for [`Requests::write`]. `ENOTSUP` if `flags` ask for fast zeroes and no child supports them; the
    /// caller then writes the zeroes itself.
    // DIVERGES: a child that has no quick zeroes writes slow ones if another child has succeeded; in the C
    // driver that child counts as failed, and keeps its old data if enough others succeed.
    // Test: `write_zeroes_that_one_child_cannot_do_quickly_is_done_slowly_there`.
    pub(crate) async fn write_zeroes(&self, rq: &Request, range: ByteRange, flags: u32) -> Result<(), Error> {
        if flags & QBR_REQ_NO_FALLBACK == 0 {
            return self.change(rq, Op::WriteZeroes(flags), range, None).await;
        }
        self.zero_quickly(rq, range, flags).await
    }

    /// Writes fast zeroes (`flags` has `QBR_REQ_NO_FALLBACK`) to all children. A child that refuses writes
    /// slow zeroes instead, if another child has succeeded.
    async fn zero_quickly(&self, rq: &Request, range: ByteRange, flags: u32) -> Result<(), Error> {
        let event = QuorumEvent::new(QuorumOp::Write, range);
        let change = self.begin_change(rq, range, None).await?;
        let children = self.mirror().children().get().list();
        let mut operations = self.fanout().slots()?;
        let began = self.mirror().now();
        let fast = Job { op: Op::WriteZeroes(flags), range, event: None };
        self.fanout().run(rq, &mut operations, fast, |_| true).await?;
        let unable: Vec<bool> =
            (0..children.len()).map(|index| operations.result(index) == Err(Errno::ENOTSUP)).collect();
        if unable.contains(&true) && (0..children.len()).all(|index| operations.result(index).is_err()) {
            return Err(Errno::ENOTSUP.into());
        }
        // Some children may have zeroed all or a part of the range, so all children must.
        let slow = Job { op: Op::WriteZeroes(flags & !QBR_REQ_NO_FALLBACK), range, event: None };
        self.fanout().run(rq, &mut operations, slow, |index| unable.get(index) == Some(&true)).await?;
        for (index, child) in children.iter().enumerate() {
            // A child that has refused is reported only if it has failed to write slow zeroes too.
            if let Err(errno) = operations.result(index) {
                event.bad(*child, Some(errno));
            }
        }
        if self.end_change(&change, &operations, slow, began) {
            return Ok(());
        }
        self.repeat(rq, &change, &mut operations, Job { event: Some(event), ..slow }, began, |_| Ok(())).await
    }

    /// Makes everything that was acknowledged durable.
    ///
    /// # Errors
    /// As for [`Requests::write`].
    // DIVERGES: children are flushed at the same time; the C driver flushes one after the other.
    // Test: `changes_are_started_on_all_children_before_the_first_one_ends`.
    pub(crate) async fn flush(&self, rq: &Request) -> Result<(), Error> {
        self.metadata.note_flush();
        self.flush_unless(rq, || false).await
    }

    async fn flush_unless(&self, rq: &Request, is_needless: impl Fn() -> bool) -> Result<(), Error> {
        let event = QuorumEvent::new(QuorumOp::Flush, ByteRange::EMPTY);
        let (mut retries, mut ticks) = (Retries::default(), 0..PATIENCE);
        loop {
            let began = self.mirror().now();
            let errno = match self.metadata.flush_unless(rq, Some(event), &is_needless).await {
                Ok(()) => return Ok(()),
                Err(FlushFailure::Own(errno)) => return Err(errno.into()),
                Err(FlushFailure::NoCompleteMember)
                    if self.metadata.has_returned(rq, &mut retries).await
                        || (ticks.next().is_some() && self.fanout().wait_a_tick(rq).await)
                        || self.metadata.has_stand_in(rq, began, &mut retries).await =>
                {
                    continue;
                }
                Err(FlushFailure::NoCompleteMember) => {
                    let name = self.mirror().bs().name();
                    self.mirror().stats().warning(&format!(
                        "quorum node '{name}': a flush fails, as no member has all data until the resync has \
                         ended"
                    ));
                    return Err(self.fail(Errno::EIO, event));
                }
                Err(FlushFailure::Children(errno)) => errno,
            };
            if !self.metadata.has_stand_in(rq, began, &mut retries).await {
                // DIVERGES: a flush that fails sends QUORUM_FAILURE too; in the C driver it does not.
                // Test: `changes_that_miss_the_threshold_give_the_error_that_most_have_and_a_failure_event`.
                return Err(self.fail(errno, event));
            }
        }
    }

    /// Waits until the superblocks of members mark the range, and grows the members if need be.
    #[inline]
    async fn mark(&self, rq: &Request, range: ByteRange) -> Result<Option<Intent<'_>>, Error> {
        if !self.mirror().has_superblocks() {
            return Ok(None);
        }
        let fail = |errno| self.fail(errno, QuorumEvent::new(QuorumOp::Write, range));
        if range.end() > self.mirror().whole().end() {
            metadata::grow(&self.metadata, rq, range.end()).await.map_err(fail)?;
        }
        self.metadata.mark(rq, range).await.map(Some).map_err(fail)
    }

    /// Waits until a change may reach the children. For members it copies the data, which begins at that byte
    /// of the guest's memory: the guest may change its memory meanwhile, and members that count as equal have
    /// to be equal.
    // DIVERGES: the node keeps the writes to members until a flush, and flushes by itself; the C driver
    // forgets a write when it has ended. Test: `write_that_all_members_have_lost_is_read_without_a_command`.
    #[inline]
    async fn begin_change(
        &self,
        rq: &Request,
        range: ByteRange,
        source: Option<(&GuestIov<'_>, usize)>,
    ) -> Result<Change<'_>, Error> {
        // Before the room: a read that has the range may wait for all writes with room.
        let guard = if self.mirror().has_superblocks() {
            // Members could apply overlapping writes in different orders.
            self.changes.lock(rq, range.offsets()).await?
        } else {
            self.changes.lock_shared(rq, range.offsets()).await?
        };
        let (kept, mut room) = (self.metadata.kept(), None);
        while self.mirror().has_superblocks() {
            room = kept.take_room(rq, range, source).await?;
            if room.is_some() {
                break;
            }
            // A flush frees the room of the writes that have ended.
            drop(kept.exclude_changes(rq).await?);
            self.flush_unless(rq, || kept.has_room()).await?;
        }
        let intent = self.mark(rq, range).await?;
        let writing = self.fanout().repairs().exclude(rq, range).await?;
        Ok(Change { _writing: writing, _intent: intent, room, _range: guard })
    }

    /// Applies one change to all children. `source` is that of [`Requests::begin_change`].
    async fn change(
        &self,
        rq: &Request,
        op: Op<'_>,
        range: ByteRange,
        source: Option<(&GuestIov<'_>, usize)>,
    ) -> Result<(), Error> {
        let event = QuorumEvent::new(QuorumOp::Write, range);
        let change = self.begin_change(rq, range, source).await?;
        let op = match (op, &change.room) {
            (Op::Write(_, flags), Some(room)) => Op::WriteExtent(&room.data, flags),
            _ => op,
        };
        // The guest may change its memory at any time, so only a copy can be checked.
        let is_checked = range.offset() == 0 && matches!(self.mirror().kind(), Kind::Plain | Kind::Undecided);
        // DIVERGES: children whose reads are compared get one copy of a write; the C driver gives each the
        // guest's memory, and a page that changes meanwhile makes them differ.
        // Test: `children_that_vote_get_the_same_bytes_of_a_page_that_changes`.
        let is_compared =
            self.mirror().options().pattern == ReadPattern::Quorum && self.mirror().replicas().len() > 1;
        let bounced = match op {
            Op::Write(iov, flags) if is_checked || is_compared => Some((iov, flags)),
            _ => None,
        };
        let mut operations = match bounced {
            Some(_) => self.fanout().buffers_for_write(rq, range.len()).await?,
            None => self.fanout().slots()?,
        };
        let op = bounced.map_or(op, |(_, flags)| Op::Copy { from: 0, flags });
        let fill = |operations: &mut ChildOperations| {
            let Some((iov, _)) = bounced else { return Ok(()) };
            operations.fill(0, iov)?;
            // DIVERGES: a write that would make plain children look like members fails; the C driver knows no
            // superblocks. Test: `guest_can_not_write_a_label_to_plain_children`.
            if is_checked && operations.bytes(0, 0, range.len())?.starts_with(LABEL_MAGIC) {
                return Err(Errno::EPERM);
            }
            Ok(())
        };
        fill(&mut operations)?;
        let (job, began) = (Job { op, range, event: Some(event) }, self.mirror().now());
        self.fanout().run(rq, &mut operations, job, |_| true).await?;
        if self.end_change(&change, &operations, job, began) {
            return Ok(());
        }
        self.repeat(rq, &change, &mut operations, job, began, fill).await
    }

    /// Repeats a change that has failed, as long as another child can stand in. `fill` restores the bounce
    /// buffer.
    #[cold]
    async fn repeat(
        &self,
        rq: &Request,
        change: &Change<'_>,
        operations: &mut ChildOperations,
        job: Job<'_>,
        mut began: Stamp,
        fill: impl Fn(&mut ChildOperations) -> Result<(), Errno>,
    ) -> Result<(), Error> {
        let mut retries = Retries::default();
        while self.metadata.has_stand_in(rq, began, &mut retries).await {
            fill(operations)?;
            began = self.mirror().now();
            self.fanout().run(rq, operations, job, |_| true).await?;
            if self.end_change(change, operations, job, began) {
                return Ok(());
            }
        }
        Err(self.fail(self.fanout().error_of(operations), QuorumEvent::new(QuorumOp::Write, job.range)))
    }

    /// Gives the ledger the results of a change, and keeps a change of members that has succeeded. Returns
    /// whether it has.
    #[inline]
    fn end_change(
        &self,
        change: &Change<'_>,
        operations: &ChildOperations,
        job: Job<'_>,
        began: Stamp,
    ) -> bool {
        let has_succeeded =
            self.mirror().end_write(job.range, began, &self.fanout().failed_children(operations));
        if has_succeeded
            && change
                .room
                .as_ref()
                .is_some_and(|room| self.metadata.kept().add(room, job.range, Content::of(job)))
        {
            self.mirror().node().start_flush();
        }
        has_succeeded
    }
}
