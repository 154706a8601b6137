// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Length and block status, from what all children say.

use super::error::Error;
use super::io::event_of;
use super::options::ReadPattern;
use super::record::Section;
use super::state::Quorum;
use super::vote;
use crate::abi::QBR_BLOCK_ZERO;
use crate::errno::Errno;
use crate::host::qemu::{Bs, QuorumOp};
use crate::host::Child;
use crate::range::ByteRange;

/// What a range is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockStatus {
    /// How many bytes from the start of the range on are alike.
    pub bytes: i64,
    /// Whether they read as zeroes; else they are data.
    pub zero: bool,
}

impl Quorum {
    /// The length in bytes: the longest that as many children as the threshold have, or exceed. So nothing that was acknowledged is
    /// beyond it.
    ///
    /// # Errors
    /// What most children answered, if fewer than the threshold can tell.
    // DIVERGES: one child of another length, or without one, is left out; in the C driver the node can't be opened then, and where
    // the length may change, every request fails.
    pub fn length(&self, bs: Bs) -> Result<i64, Error> {
        // The block layer asks for the length when a node was opened, and when it becomes active.
        self.compare_lengths(bs);
        let answers = self.list().iter().map(|child| child.length().map(|length| (*child, length)));
        let (lengths, errors): (Vec<_>, Vec<_>) = answers.partition(Result::is_ok);
        let error = vote::on_errors(errors.into_iter().filter_map(Result::err).enumerate());
        let length = self.length_from(bs, lengths.into_iter().flatten().collect());
        length.ok_or(error.unwrap_or(Errno::EIO).into())
    }

    /// The length of this node, `bs`, from those of its children; `None` if they are fewer than the threshold.
    ///
    /// A child that has missed something behind its own end or the node's, as a longer child or one that was not shrunk,
    /// does not make the node longer than the others are.
    pub(super) fn length_from(&self, bs: Bs, lengths: Vec<(Child, i64)>) -> Option<i64> {
        if self.missed.is_empty() {
            return common_length(
                lengths.iter().map(|(_, length)| *length).collect(),
                self.options.threshold,
            );
        }
        let end = bs.known_length();
        let in_sync =
            lengths.iter().filter(|(child, length)| !self.missed.lacks_from(*child, end.min(*length)));
        let most = in_sync.map(|(_, length)| *length).max().unwrap_or(end);
        common_length(lengths.iter().map(|(_, length)| most.min(*length)).collect(), self.options.threshold)
    }

    /// Whether a range is data or zeroes: zeroes only if all children that can tell say so, and a read would give zeroes.
    // DIVERGES: a child that can't tell is left out if it can't win a vote; in the C driver all is data then, and a copy of the image
    // takes its full length.
    pub fn block_status(&self, bs: Bs, mode: u32, range: ByteRange) -> BlockStatus {
        let mut zeroes = range.bytes();
        let mut data = 0;
        let mut answered = Vec::new();
        for (index, child) in self.list().iter().enumerate() {
            match child.block_status(mode, range) {
                Ok((status, bytes)) if status & QBR_BLOCK_ZERO != 0 => zeroes = zeroes.min(bytes),
                // No bytes if the range is behind its end.
                Ok((_, bytes)) => data = bytes.max(data),
                Err(errno) => {
                    event_of(QuorumOp::Read, range).bad(*child, Some(errno));
                    continue;
                }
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
        // A short child may end within a block, and the block layer aborts at an answer that does.
        let block = i64::from(bs.alignment());
        let whole = zeroes.saturating_sub(zeroes.rem_euclid(block));
        if data == 0 && whole > 0 {
            return BlockStatus { bytes: whole, zero: true };
        }
        let data = data.max(1).saturating_add(block.saturating_sub(1));
        BlockStatus { bytes: data.saturating_sub(data.rem_euclid(block)).min(range.bytes()), zero: false }
    }

    /// Whether these children, if they have the same data, decide what a read gives there, whatever the others have. Some of these may fail a
    /// read, so the others must be too few to win a vote.
    fn decide(&self, answered: &[usize], section: &Section) -> bool {
        let others = self.list().len().saturating_sub(answered.len());
        self.options.pattern == ReadPattern::Quorum
            && answered.len() >= self.options.threshold
            && others < self.options.threshold
            && answered.iter().any(|index| !section.outdated.contains(index))
    }
}

/// The longest length that as many children as the threshold have, or exceed.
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
