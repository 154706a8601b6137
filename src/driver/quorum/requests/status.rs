// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Length and block status, combined from the answers of all children.

use super::shared::Requests;
use crate::abi::QBR_BLOCK_ZERO;
use crate::driver::quorum::error::Error;
use crate::driver::quorum::ledger::Section;
use crate::driver::quorum::mirror::Replica;
use crate::driver::quorum::options::{Options, ReadPattern};
use crate::driver::quorum::vote;
use crate::errno::Errno;
use crate::host::Request;
use crate::host::graph::{Job, Op, QuorumEvent, QuorumOp};
use crate::range::ByteRange;

/// The block status at the start of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockStatus {
    /// For how many bytes the status holds.
    pub bytes: i64,
    /// Whether the bytes read as zeroes; otherwise they are data.
    pub zero: bool,
}

impl Requests {
    /// The length in the superblocks, or the greatest one that at least the threshold of plain children
    /// reach. So no acknowledged write lies beyond it.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold report a length.
    // DIVERGES: a child that gets another length, or loses its length, is ignored; in the C driver the
    // activation of the node fails then, and if the length may change, every request fails.
    // Test: `quorum_length_is_the_longest_that_as_many_children_as_the_threshold_reach`.
    pub(crate) fn length(&self) -> Result<i64, Error> {
        if self.mirror().has_superblocks() {
            return Ok(self.mirror().whole().end());
        }
        let answers = self
            .mirror()
            .replicas()
            .iter()
            .map(|replica| replica.child.length().map(|length| (replica, length)));
        let (lengths, errors): (Vec<_>, Vec<_>) = answers.partition(Result::is_ok);
        let error = vote::on_errors(errors.into_iter().filter_map(Result::err).enumerate());
        Ok(self.length_from(lengths.into_iter().flatten().collect()).ok_or(error.unwrap_or(Errno::EIO))?)
    }

    /// Records the range between the child's end and the node's `length` as missed.
    pub(crate) fn note_other_length(&self, replica: &Replica, length: i64) {
        let own = replica.child.known_length();
        self.mirror().note_lack(replica.id, ByteRange::between(own.min(length), own.max(length)));
    }

    /// Checks that the plain children have one length, except those that are known to be short or long.
    ///
    /// # Errors
    /// The first two children that differ. One may be the disk of another VM.
    pub(crate) fn check_lengths(&self) -> Result<(), Error> {
        let replicas = self.mirror().replicas();
        let shortest = replicas.iter().map(|replica| replica.child.known_length()).min().unwrap_or(0);
        let ledger = self.mirror().ledger();
        let mut in_sync =
            replicas.iter().filter(|replica| !ledger.lacks(replica.id, ByteRange::ALL.advance(shortest)));
        let Some(first) = in_sync.next() else { return Ok(()) };
        let describe =
            |replica: &Replica| format!("{} has {} bytes", replica.label(), replica.child.known_length());
        in_sync
            .find(|other| other.child.known_length() != first.child.known_length())
            .map_or(Ok(()), |other| Err(Error::Lengths(describe(first), describe(other))))
    }

    /// Computes the node's length from its children's `lengths`; `None` if there are fewer lengths than the
    /// threshold.
    ///
    /// A child that has missed a change beyond its own end or the node's end can't make the node longer than
    /// the other children. Examples are a child that was added with excess length, and a child that failed to
    /// shrink.
    fn length_from(&self, lengths: Vec<(&Replica, i64)>) -> Option<i64> {
        let mut most = i64::MAX;
        if self.mirror().may_differ(ByteRange::ALL) {
            let (end, ledger) = (self.mirror().bs().known_length(), self.mirror().ledger());
            let in_sync = lengths.iter().filter(|(replica, length)| {
                !ledger.lacks(replica.id, ByteRange::ALL.advance(end.min(*length)))
            });
            most = in_sync.map(|(_, length)| *length).max().unwrap_or(end);
        }
        common_length(
            lengths.iter().map(|(_, length)| most.min(*length)).collect(),
            self.mirror().options().threshold,
        )
    }

    /// The block status of a range. It is zero only if all children that answer report zeroes, and a read
    /// would return zeroes.
    ///
    /// # Errors
    /// `ENOMEM`.
    // DIVERGES: a child that can't tell is left out if it can't win a vote; the C driver reports data then,
    // so a copy of the image is fully allocated.
    // Test: `block_status_leaves_a_child_that_fails_out_if_it_cannot_win_a_vote`.
    pub(crate) async fn block_status(
        &self,
        rq: &Request,
        mode: u32,
        range: ByteRange,
    ) -> Result<BlockStatus, Error> {
        let (mirror, began) = (self.mirror(), self.mirror().now());
        let degraded = mirror.may_differ(range).then(|| mirror.ledger().first_section(range));
        let mut operations = self.fanout().slots()?;
        let job =
            Job { op: Op::BlockStatus(mode), range, event: Some(QuorumEvent::new(QuorumOp::Read, range)) };
        self.fanout().run(rq, &mut operations, job, |_| true).await?;
        let mut zeroes = range.bytes();
        let mut data = 0;
        let mut answered = Vec::new();
        for (index, replica) in mirror.replicas().iter().enumerate() {
            match operations.result(index) {
                Ok(status) if status & i64::from(QBR_BLOCK_ZERO) != 0 => {
                    zeroes = zeroes.min(operations.reach(index))
                }
                // A child reports 0 bytes if the range is beyond its end.
                Ok(_) => data = operations.reach(index).max(data),
                Err(_) => continue,
            }
            answered.push(replica);
        }
        if mirror.has_revised(|index| operations.result(index).is_ok(), began) {
            data = data.max(zeroes);
        } else if degraded.is_some() || answered.len() < mirror.replicas().len() {
            let section = degraded.unwrap_or_else(|| mirror.ledger().first_section(range));
            if self.decide(&answered, &section) {
                zeroes = zeroes.min(section.range.bytes());
            } else {
                data = section.range.bytes();
            }
        }
        // A short child may end within a block, and the block layer aborts on an unaligned answer.
        let block = i64::from(mirror.bs().alignment());
        let whole = zeroes.saturating_sub(zeroes.rem_euclid(block));
        if data == 0 && whole > 0 {
            return Ok(BlockStatus { bytes: whole, zero: true });
        }
        let data = data.max(1).saturating_add(block.saturating_sub(1));
        Ok(BlockStatus { bytes: data.saturating_sub(data.rem_euclid(block)).min(range.bytes()), zero: false })
    }

    /// Whether the `answered` children determine the result of a read of the section, provided that they
    /// agree. Some of them may fail that read, so the other children must be too few to win a vote.
    fn decide(&self, answered: &[&Replica], section: &Section) -> bool {
        let Options { threshold, pattern, .. } = *self.mirror().options();
        let has_answered = |source: &&_| answered.iter().any(|replica| replica.id == **source);
        let sources = section.sources.iter().filter(has_answered).count();
        let others = self.mirror().replicas().len().saturating_sub(answered.len());
        let is_majority = pattern == ReadPattern::Quorum && answered.len() >= threshold && others < threshold;
        sources > 0 && (others == 0 || (is_majority && !section.is_unreconciled()))
    }
}

/// The greatest length that at least `threshold` children reach.
fn common_length(mut lengths: Vec<i64>, threshold: usize) -> Option<i64> {
    lengths.sort_unstable_by(|one, other| other.cmp(one));
    lengths.get(threshold.checked_sub(1)?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_length_is_reached_by_as_many_as_the_threshold() {
        assert_eq!(common_length(vec![4, 4, 3], 2), Some(4));
        assert_eq!(common_length(vec![3, 4, 3], 2), Some(3));
        assert_eq!(common_length(vec![3, 5, 4], 2), Some(4));
        assert_eq!(common_length(vec![3, 4], 1), Some(4));
        assert_eq!(common_length(vec![3, 4], 2), Some(3));
        assert_eq!(common_length(vec![4], 2), None);
    }
}
