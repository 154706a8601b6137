// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The I/O of the resync: probe a child, flush it, and copy one chunk to it.

use crate::abi::{QBR_REQ_MAY_UNMAP, QBR_REQ_NO_FALLBACK};
use crate::driver::quorum::fanout::{Fanout, SMALL_ZEROES, Tally, WINNER};
use crate::driver::quorum::ledger::{ChildId, Event, Ranges, Section};
use crate::driver::quorum::metadata::Metadata;
use crate::driver::quorum::mirror::Replica;
use crate::driver::quorum::roster::Role;
use crate::driver::quorum::vote::is_zero;
use crate::errno::Errno;
use crate::host::Request;
use crate::host::graph::{ChildOperations, Job, Op};
use crate::range::ByteRange;

/// The unit in which a disk fails to read, and is voted on.
pub(super) const SECTOR: i64 = 512;

/// Why a range is copied to a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    Lacked,
    /// The child is a source, but can't read the range.
    Unreadable,
}

/// What has become of a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// That many bytes were written.
    Copied(i64),
    /// A write or a failure has come in between, or the buffers are missing or too short. A later pass tries
    /// again.
    Postponed,
    /// Too few sources could read the range.
    Unreadable(ByteRange),
    /// The sources agree only on these parts of the range.
    Disputed(ByteRange, Ranges),
    /// The target can't write zeroes quickly, so it needs shorter chunks.
    SlowZeroes,
    /// The target has failed the write.
    Failed,
}

/// One child, as the resync works on it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) metadata: &'a Metadata,
    pub(super) fanout: &'a Fanout,
    pub(super) index: usize,
    pub(super) replica: &'a Replica,
}

impl<'a> Target<'a> {
    /// All children that the resync may use. A secondary may have failed over, so it is left alone.
    pub(super) fn all(metadata: &'a Metadata) -> impl Iterator<Item = Self> {
        let fanout = metadata.fanout();
        let targets = fanout.mirror().replicas().iter().enumerate().map(move |(index, replica)| Self {
            metadata,
            fanout,
            index,
            replica,
        });
        targets.filter(|target| !target.fanout.mirror().leads_to_secondary(target.replica))
    }

    /// The part of the node that can be written to the child: a short child grows only if the node's users
    /// may resize.
    pub(super) fn writable_range(self) -> ByteRange {
        let (whole, child) = (self.fanout.mirror().whole(), self.replica.child);
        if child.may_grow() { whole } else { whole.truncate(self.fanout.mirror().length_of(self.replica)) }
    }

    /// Identifies a child that needs it, or finds out whether a plain child that has failed works again.
    pub(super) async fn probe(self, rq: &Request) {
        let began = self.fanout.mirror().now();
        if self.fanout.mirror().role(self.replica.id) != Role::Plain {
            self.metadata.identify(rq, self.replica).await;
            return;
        }
        if !self.replica.has_failed() || !self.flush(rq).await {
            return;
        }
        // QEMU passes no flush on to a server that was not written since the last one.
        if self.replica.is_remote() || self.replica.has_unreadable() {
            // Each probe takes another sector, as any one of them may be bad.
            let all = ByteRange::ALL.truncate(self.replica.child.known_length());
            let number = i64::try_from(began.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16).unwrap_or(0);
            let offset = number.checked_rem(all.bytes() / SECTOR).unwrap_or(0).saturating_mul(SECTOR);
            if !self.can_read(rq, all.advance(offset).truncate(SECTOR)).await {
                return;
            }
        }
        self.fanout.mirror().apply(Event::Recovered { child: self.replica.id, began });
    }

    /// Flushes the child. Returns whether that has succeeded.
    pub(super) async fn flush(self, rq: &Request) -> bool {
        let Ok(mut operations) = self.fanout.slots() else { return false };
        let flush = self.fanout.mirror().begin_child_flush();
        let has_succeeded = self.run(rq, &mut operations, Op::Flush, ByteRange::EMPTY).await.is_ok();
        if has_succeeded {
            self.fanout.mirror().end_child_flush(self.replica.id, &flush);
        }
        has_succeeded
    }

    /// Whether the child can read the range.
    pub(super) async fn can_read(self, rq: &Request, range: ByteRange) -> bool {
        let Ok(mut operations) = self.fanout.buffers(rq, range.len()).await else { return false };
        self.run(rq, &mut operations, Op::Read, range).await.is_ok()
    }

    /// The first section of `range` with the children from which it is copied; `None` if that section is not
    /// to be copied now.
    pub(super) fn section(self, range: ByteRange, reason: Reason) -> Option<Section> {
        let ledger = self.fanout.mirror().ledger();
        let mut section = ledger.first_section(range);
        let is_source = section.sources.contains(&self.replica.id);
        section.sources.retain(|source| *source != self.replica.id);
        self.drop_absent_sources(&mut section);
        (is_source == (reason == Reason::Unreadable) && section.is_definite()).then_some(section)
    }

    /// Lets the copy of a section do without the votes of members that are unreachable, unless all sources
    /// are.
    pub(super) fn drop_absent_sources(self, section: &mut Section) {
        let is_present =
            |source: &ChildId| !self.fanout.mirror().replica_by_id(*source).is_some_and(Replica::is_away);
        if section.sources.iter().any(is_present) {
            section.sources.retain(is_present);
        }
    }

    /// The sources of a section that work; none if they are too few for a copy.
    pub(super) fn voters(self, mut section: Section) -> Vec<ChildId> {
        self.drop_absent_sources(&mut section);
        let ledger = self.fanout.mirror().ledger();
        let can_copy = ledger.can_copy(&section);
        section.sources.into_iter().filter(|source| can_copy && ledger.works(*source)).collect()
    }

    /// Like [`Target::copy`], without a read, for a chunk in which all sources report zeroes. A child that
    /// reports zeroes too is not written.
    pub(super) async fn copy_hole(self, rq: &Request, chunk: ByteRange, is_slow: bool) -> Outcome {
        let (mirror, child) = (self.fanout.mirror(), self.replica.id);
        let (reading, began) = (self.fanout.repairs().begin_read(chunk), mirror.now());
        let Some(section) = self.section(chunk, Reason::Lacked) else { return Outcome::Postponed };
        let (range, answered) = (section.range, &self.voters(section));
        let mut have_zeroes = self.fanout.zeroes(rq, range, &[answered.as_slice(), &[child]].concat()).await;
        let needs_write = have_zeroes.pop() != Some(true);
        let is_hole = !answered.is_empty() && !have_zeroes.contains(&false);
        let Ok(mut operations) = self.fanout.slots() else { return Outcome::Postponed };
        if !is_hole || !reading.begin_repair() || mirror.ledger().has_revised(answered, began) {
            return Outcome::Postponed;
        }
        let quick = if range.bytes() > SMALL_ZEROES && !is_slow { QBR_REQ_NO_FALLBACK } else { 0 };
        let op = Op::WriteZeroes(QBR_REQ_MAY_UNMAP | quick);
        let result = if needs_write { self.run(rq, &mut operations, op, range).await } else { Ok(0) };
        mirror.apply(Event::Copied { child, range, began, answered, has_succeeded: result.is_ok() });
        match result {
            Ok(_) => Outcome::Copied(range.bytes()),
            Err(Errno::ENOTSUP) => Outcome::SlowZeroes,
            Err(_) => Outcome::Failed,
        }
    }

    /// Copies the first section of a chunk to the child. Zeroes are written as such, so that the child stays
    /// thin.
    pub(super) async fn copy(self, rq: &Request, chunk: ByteRange, reason: Reason) -> Outcome {
        let mirror = self.fanout.mirror();
        let (reading, began) = (self.fanout.repairs().begin_read(chunk), mirror.now());
        // Writes that have ended since the chunk was chosen may have changed the ledger.
        let Some(section) = self.section(chunk, reason) else { return Outcome::Postponed };
        let range = section.range;
        let Ok(mut operations) = self.fanout.buffers(rq, range.len()).await else {
            return Outcome::Postponed;
        };
        let mut sources: Vec<(usize, &Replica)> = mirror
            .replicas()
            .iter()
            .enumerate()
            .filter(|(_, replica)| section.sources.contains(&replica.id))
            .collect();
        let (count, is_source) = (sources.len(), |index| sources.iter().any(|(source, _)| *source == index));
        if self
            .fanout
            .run(rq, &mut operations, Job { op: Op::Read, range, event: None }, is_source)
            .await
            .is_err()
        {
            return Outcome::Postponed;
        }
        sources.retain(|(index, _)| operations.result(*index).is_ok());
        let Ok(Tally { copyable, is_disputed, .. }) = Tally::count(&mut operations, &sources, &[section])
        else {
            return Outcome::Postponed;
        };
        if !reading.begin_repair() {
            return Outcome::Postponed;
        }
        if !copyable.covers(range) {
            return if is_disputed && sources.len() == count {
                Outcome::Disputed(range, copyable)
            } else {
                Outcome::Unreadable(range)
            };
        }
        let answered: Vec<ChildId> = sources.iter().map(|(_, replica)| replica.id).collect();
        if mirror.ledger().has_revised(&answered, began) {
            return Outcome::Postponed;
        }
        let Ok(is_zero) = operations.bytes(WINNER, 0, range.len()).map(is_zero) else {
            return Outcome::Postponed;
        };
        let op =
            if is_zero { Op::WriteZeroes(QBR_REQ_MAY_UNMAP) } else { Op::Copy { from: WINNER, flags: 0 } };
        let has_succeeded = self.run(rq, &mut operations, op, range).await.is_ok();
        mirror.apply(Event::Copied {
            child: self.replica.id,
            range,
            began,
            answered: &answered,
            has_succeeded,
        });
        if has_succeeded { Outcome::Copied(range.bytes()) } else { Outcome::Failed }
    }

    /// Runs an operation on the child alone.
    async fn run(
        self,
        rq: &Request,
        operations: &mut ChildOperations,
        op: Op<'_>,
        range: ByteRange,
    ) -> Result<i64, Errno> {
        self.fanout.run(rq, operations, Job { op, range, event: None }, |index| index == self.index).await?;
        self.fanout.mirror().catch_up();
        operations.result(self.index)
    }
}

/// Splits a range at a multiple of `unit` near its middle; `None` if it lies within one unit.
pub(super) fn halve(range: ByteRange, unit: i64) -> Option<[ByteRange; 2]> {
    let wide = range.widen_to(unit);
    let middle = wide.truncate(wide.bytes() / 2).widen_to(unit).end();
    (middle < range.end())
        .then(|| [ByteRange::between(range.offset(), middle), ByteRange::between(middle, range.end())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halve_splits_at_a_boundary_until_one_unit_is_left() {
        let halves = |start, end| halve(ByteRange::between(start, end), 512).map(|[first, _]| first.end());
        assert_eq!([halves(0, 4096), halves(0, 1536), halves(511, 513)], [Some(2048), Some(1024), Some(512)]);
        assert_eq!([halves(0, 512), halves(513, 1000)], [None, None]);
    }
}
