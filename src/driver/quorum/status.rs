// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Length and block status, combined from the answers of all children.

use super::error::Error;
use super::io::event_of;
use super::options::ReadPattern;
use super::record::Section;
use super::state::Quorum;
use super::vote;
use crate::abi::QBR_BLOCK_ZERO;
use crate::errno::Errno;
use crate::host::graph::{Child, Job, Op, QuorumOp};
use crate::host::qemu::Bs;
use crate::host::Request;
use crate::range::ByteRange;

/// The block status at the start of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockStatus {
    /// For how many bytes the status holds.
    pub bytes: i64,
    /// Whether the bytes read as zeroes; otherwise they are data.
    pub zero: bool,
}

impl Quorum {
    /// The greatest length in bytes that at least the threshold of children reach. So no acknowledged write lies beyond it.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold report a length.
    // DIVERGES: one child of another length, or without a length, is ignored; in the C driver the node can't be opened then, and
    // if the length may change, every request fails.
    pub fn length(&self, bs: Bs) -> Result<i64, Error> {
        // The block layer asks for the length when a node was opened, and when it becomes active.
        self.compare_lengths(bs);
        let answers = self.list().iter().map(|child| child.length().map(|length| (*child, length)));
        let (lengths, errors): (Vec<_>, Vec<_>) = answers.partition(Result::is_ok);
        let error = vote::on_errors(errors.into_iter().filter_map(Result::err).enumerate());
        let length = self.length_from(bs, lengths.into_iter().flatten().collect());
        let length = length.ok_or(error.unwrap_or(Errno::EIO))?;
        self.load_records(bs, ByteRange::ALL.truncate(length));
        Ok(length)
    }

    /// Computes the length of the node `bs` from its children's `lengths`; `None` if there are fewer lengths than the threshold.
    ///
    /// A child that has missed a change beyond its own end or the node's end can't make the node longer than the other children.
    /// Examples are a child that was added with excess length, and a child that failed to shrink.
    pub(super) fn length_from(&self, bs: Bs, lengths: Vec<(Child, i64)>) -> Option<i64> {
        if self.missed.is_empty() {
            return common_length(
                lengths.iter().map(|(_, length)| *length).collect(),
                self.options.threshold,
            );
        }
        let end = bs.known_length();
        let in_sync = lengths
            .iter()
            .filter(|(child, length)| !self.missed.lacks(*child, ByteRange::ALL.advance(end.min(*length))));
        let most = in_sync.map(|(_, length)| *length).max().unwrap_or(end);
        common_length(lengths.iter().map(|(_, length)| most.min(*length)).collect(), self.options.threshold)
    }

    /// The block status of a range. It is zero only if all children that answer report zeroes, and a read would return zeroes.
    ///
    /// # Errors
    /// `ENOMEM`.
    // DIVERGES: a child that can't tell is left out if it can't win a vote; the C driver reports data then, so a copy of the
    // image is fully allocated.
    pub async fn block_status(
        &self,
        rq: &Request,
        bs: Bs,
        mode: u32,
        range: ByteRange,
    ) -> Result<BlockStatus, Error> {
        let mut operations = self.pool.acquire_empty(self.list().len())?;
        let job = Job { op: Op::BlockStatus(mode), range, event: Some(event_of(QuorumOp::Read, range)) };
        self.run(rq, &mut operations, job, self.options.threshold, |_| true).await?;
        let mut zeroes = range.bytes();
        let mut data = 0;
        let mut answered = Vec::new();
        for index in 0..self.list().len() {
            match operations.result(index) {
                Ok(status) if status & i64::from(QBR_BLOCK_ZERO) != 0 => {
                    zeroes = zeroes.min(operations.reach(index))
                }
                // A child reports 0 bytes if the range is beyond its end.
                Ok(_) => data = operations.reach(index).max(data),
                Err(_) => continue,
            }
            answered.push(index);
        }
        if answered.len() < self.list().len() {
            let section = self.missed.first_section(self.list(), range);
            if self.decide(&answered, &section) {
                zeroes = zeroes.min(section.range.bytes());
            } else {
                data = section.range.bytes();
            }
        }
        // A short child may end within a block, and the block layer aborts on an unaligned answer.
        let block = i64::from(bs.alignment());
        let whole = zeroes.saturating_sub(zeroes.rem_euclid(block));
        if data == 0 && whole > 0 {
            return Ok(BlockStatus { bytes: whole, zero: true });
        }
        let data = data.max(1).saturating_add(block.saturating_sub(1));
        Ok(BlockStatus { bytes: data.saturating_sub(data.rem_euclid(block)).min(range.bytes()), zero: false })
    }

    /// Whether the `answered` children determine the result of a read of the section, provided that they agree. Some of them may
    /// fail that read, so the other children must be too few to win a vote.
    fn decide(&self, answered: &[usize], section: &Section) -> bool {
        let others = self.list().len().saturating_sub(answered.len());
        self.options.pattern == ReadPattern::Quorum
            && answered.len() >= self.options.threshold
            && others < self.options.threshold
            && answered.iter().any(|index| !section.outdated.contains(index))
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
