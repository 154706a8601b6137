// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Writes, write-zeroes, discards and flushes. Each goes to all children concurrently, and succeeds if enough children succeed.
//!
//! Runs in coroutines, on any thread.

use super::error::Error;
use super::missed::Epoch;
use super::state::Quorum;
use super::vote;
use crate::abi::{QBR_REQ_MAY_UNMAP, QBR_REQ_NO_FALLBACK};
use crate::errno::Errno;
use crate::host::graph::{Child, ChildOperations, Job, Op, QuorumEvent, QuorumOp};
use crate::host::qemu::Bs;
use crate::host::Request;
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// Sectors in events are 512 bytes.
const SECTOR: i64 = 512;

/// Discards are split at multiples of this many bytes. It is a multiple of all cluster sizes, so a split creates no unaligned end
/// that a child would refuse.
const PIECE: i64 = 16 << 20;

/// The event fields for a request: the sectors that its range touches.
pub(super) fn event_of(op: QuorumOp, range: ByteRange) -> QuorumEvent {
    let sector = range.offset().div_euclid(SECTOR);
    let last = range.end().div_euclid(SECTOR);
    let part = i64::from(range.end().rem_euclid(SECTOR) > 0);
    QuorumEvent { op, sector, sectors: last.saturating_add(part).saturating_sub(sector) }
}

impl Quorum {
    /// Writes a range.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold succeeded.
    pub async fn write(
        &self,
        rq: &Request,
        bs: Bs,
        iov: &GuestIov<'_>,
        range: ByteRange,
        flags: u32,
    ) -> Result<(), Error> {
        range.check_memory(iov.bytes())?;
        if !self.members().iter().any(|member| self.bounces(member)) {
            return self.change(rq, bs, Op::Write(iov, flags), range).await;
        }
        let event = event_of(QuorumOp::Write, range);
        let _write = self.begin_write(rq, bs, range).await?;
        let mut operations = self.buffers(rq, range.len()).await?;
        operations.fill(0, iov);
        let (job, began) =
            (Job { op: Op::Copy { from: 0, flags }, range, event: Some(event) }, self.missed.epoch());
        self.run(rq, &mut operations, job, self.options.threshold, |_| true).await?;
        self.end_change(bs, &operations, range, began)
    }

    /// Writes zeroes.
    ///
    /// # Errors
    /// As for [`Quorum::write`]. `ENOTSUP` if `flags` ask for fast zeroes and no child supports them; the caller then writes the
    /// zeroes itself.
    // DIVERGES: a child that has no quick zeroes writes slow ones if another child has succeeded; in the C driver that child
    // counts as failed, and keeps its old data if enough others succeed.
    pub async fn write_zeroes(
        &self,
        rq: &Request,
        bs: Bs,
        range: ByteRange,
        flags: u32,
    ) -> Result<(), Error> {
        if flags & QBR_REQ_NO_FALLBACK == 0 {
            return self.change(rq, bs, Op::WriteZeroes(flags), range).await;
        }
        let _write = self.begin_write(rq, bs, range).await?;
        self.zero_quickly(rq, bs, range, flags, || false).await
    }

    /// Discards a range.
    ///
    /// # Errors
    /// As for [`Quorum::write`]. `ENOTSUP`, which the block layer ignores, if the discard could make the children differ.
    // DIVERGES: discards reach the children; the C driver drops them.
    pub async fn discard(&self, rq: &Request, bs: Bs, range: ByteRange) -> Result<(), Error> {
        // A single child can't differ from another.
        if self.list().len() == 1 {
            return self.change(rq, bs, Op::Discard, range).await;
        }
        // After a real discard each child may return other data, and a child that ignores the discard reports success. Then no
        // version would have enough votes; with `fifo` the old data would come back from the next child, or after a failover. So
        // write zeroes that unmap, which read the same on all children. If a child can't unmap, the zeroes would allocate space:
        // refuse.
        let quick = QBR_REQ_MAY_UNMAP | QBR_REQ_NO_FALLBACK;
        let children = self.children.get();
        if children.flags().zero & quick != quick || !children.list().iter().all(|child| child.unmaps()) {
            return Err(Errno::ENOTSUP.into());
        }
        // Zeroes beyond the end would grow the children, which a discard must not do.
        let range = range.truncate(bs.known_length().saturating_sub(range.offset()));
        // A child zeroes the whole clusters of a range and refuses the unaligned ends, so children with different cluster sizes
        // would differ. The end of the image counts as aligned.
        let inner = range.shrink_to(children.zero_alignment().into());
        let end = if range.end() >= bs.known_length() { range.end() } else { inner.end() };
        let mut rest = ByteRange::new(inner.offset(), end.saturating_sub(inner.offset()))?;
        if rest.is_empty() && !range.is_empty() {
            return Err(Errno::ENOTSUP.into());
        }
        let _write = self.begin_write(rq, bs, rest).await?;
        while !rest.is_empty() {
            if !self.slow_zeroes.are_allowed() {
                return Err(Errno::ENOTSUP.into());
            }
            let piece = rest.truncate(PIECE.saturating_sub(rest.offset().rem_euclid(PIECE)));
            self.zero_quickly(rq, bs, piece, quick, || {
                self.slow_zeroes.add(piece);
                true
            })
            .await?;
            rest = rest.advance(piece.bytes());
        }
        Ok(())
    }

    /// Writes fast zeroes (`flags` has `QBR_REQ_NO_FALLBACK`) to all children. A child that refuses writes slow zeroes instead,
    /// if another child has succeeded or `or_slowly` returns true.
    async fn zero_quickly(
        &self,
        rq: &Request,
        bs: Bs,
        range: ByteRange,
        flags: u32,
        or_slowly: impl FnOnce() -> bool,
    ) -> Result<(), Error> {
        let event = event_of(QuorumOp::Write, range);
        let children = self.list();
        let mut operations = self.pool.acquire_empty(children.len())?;
        let (threshold, began) = (self.options.threshold, self.missed.epoch());
        let fast = Job { op: Op::WriteZeroes(flags), range, event: None };
        self.run(rq, &mut operations, fast, threshold, |_| true).await?;
        let unable: Vec<bool> =
            (0..children.len()).map(|index| operations.result(index) == Err(Errno::ENOTSUP)).collect();
        if (0..children.len()).any(|index| operations.result(index).is_ok()) {
            self.slow_zeroes.reset();
        } else if unable.contains(&true) && !or_slowly() {
            return Err(Errno::ENOTSUP.into());
        }
        // Some children may have zeroed all or a part of the range, so all children must.
        let slow = Job { op: Op::WriteZeroes(flags & !QBR_REQ_NO_FALLBACK), range, event: None };
        self.run(rq, &mut operations, slow, threshold, |index| unable.get(index) == Some(&true)).await?;
        for (index, child) in children.iter().enumerate() {
            // A child that has refused is reported only if it has failed to write slow zeroes too.
            if let Err(errno) = operations.result(index) {
                event.bad(*child, Some(errno));
            }
        }
        self.end_change(bs, &operations, range, began)
    }

    /// Makes everything that was acknowledged durable.
    ///
    /// # Errors
    /// As for [`Quorum::write`].
    // DIVERGES: children are flushed at the same time; the C driver flushes one after the other.
    // DIVERGES: a flush needs children that have what was written; the C driver also counts children that have missed the writes.
    pub async fn flush(&self, rq: &Request, bs: Bs) -> Result<(), Error> {
        let event = event_of(QuorumOp::Flush, ByteRange::EMPTY);
        let children = self.list();
        let mut operations = self.pool.acquire_empty(children.len())?;
        let to_flush = self.missed.begin_flush();
        let job = Job { op: Op::Flush, range: ByteRange::EMPTY, event: Some(event) };
        self.run(rq, &mut operations, job, self.options.threshold, |_| true).await?;
        self.note_errors(&operations);
        let has_flushed = |index| operations.result(index).is_ok();
        if self.missed.end_flush(&to_flush, children, has_flushed, self.options.threshold) {
            return Ok(());
        }
        // DIVERGES: a flush that fails sends QUORUM_FAILURE too; in the C driver it does not.
        Err(failed(&operations, children, bs, event))
    }

    /// Applies one change to all children.
    async fn change(&self, rq: &Request, bs: Bs, op: Op<'_>, range: ByteRange) -> Result<(), Error> {
        let event = event_of(QuorumOp::Write, range);
        let _write = self.begin_write(rq, bs, range).await?;
        let mut operations = self.pool.acquire_empty(self.list().len())?;
        let (job, began) = (Job { op, range, event: Some(event) }, self.missed.epoch());
        self.run(rq, &mut operations, job, self.options.threshold, |_| true).await?;
        self.end_change(bs, &operations, range, began)
    }

    /// Decides whether a change has succeeded, and records which children have missed it. After a failed change both the old and
    /// the new data are valid.
    // DIVERGES: what a child has where it has missed a change does not win a vote; the C driver counts such a child like any
    // other.
    #[inline]
    fn end_change(
        &self,
        bs: Bs,
        operations: &ChildOperations,
        range: ByteRange,
        began: Epoch,
    ) -> Result<(), Error> {
        let children = self.list();
        let has_written = |index| operations.result(index).is_ok();
        if !(0..children.len()).all(has_written) {
            self.note_errors(operations);
            let event = event_of(QuorumOp::Write, range);
            self.check_threshold(operations, children, bs, event)
                .inspect_err(|_| self.missed.note_failed_write(range))?;
        }
        self.missed.note_write(children, range, began, has_written);
        Ok(())
    }

    /// Records the errors of the children that have failed a change or a flush.
    fn note_errors(&self, operations: &ChildOperations) {
        for (index, member) in self.members().iter().enumerate() {
            if let Err(errno) = operations.result(index) {
                member.set_error(Some(errno));
                self.wake_resync();
            }
        }
    }

    /// Checks that at least the threshold of children succeeded. The caller has reported the failed children.
    ///
    /// # Errors
    /// The most frequent error of the children.
    pub(super) fn check_threshold(
        &self,
        operations: &ChildOperations,
        children: &[Child],
        bs: Bs,
        event: QuorumEvent,
    ) -> Result<(), Error> {
        let succeeded = (0..children.len()).filter(|index| operations.result(*index).is_ok());
        if succeeded.count() >= self.options.threshold {
            return Ok(());
        }
        Err(failed(operations, children, bs, event))
    }
}

/// Sends `QUORUM_FAILURE`, and returns the most frequent error of the children.
fn failed(operations: &ChildOperations, children: &[Child], bs: Bs, event: QuorumEvent) -> Error {
    event.failure(bs);
    let errors = (0..children.len()).filter_map(|index| Some((index, operations.result(index).err()?)));
    vote::on_errors(errors).unwrap_or(Errno::EIO).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sectors(offset: i64, bytes: i64) -> (i64, i64) {
        let event = event_of(QuorumOp::Read, ByteRange::new(offset, bytes).unwrap());
        (event.sector, event.sectors)
    }

    #[test]
    fn sectors_are_those_that_a_range_touches() {
        assert_eq!(sectors(0, 512), (0, 1));
        assert_eq!(sectors(1, 1), (0, 1));
        assert_eq!(sectors(511, 2), (0, 2));
        assert_eq!(sectors(1024, 4096), (2, 8));
        assert_eq!(sectors(i64::MAX, 0), (i64::MAX / 512, 1));
    }
}
