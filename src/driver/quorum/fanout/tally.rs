// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The ledger's vote, applied to the buffers that children have read.

use crate::driver::quorum::ledger::{ChildId, Ranges, Section};
use crate::driver::quorum::mirror::Replica;
use crate::errno::Errno;
use crate::host::graph::ChildOperations;
use crate::invariant::OrBroken;
use crate::range::{ByteRange, Exact};

/// The slot whose memory gets the winning version of each sector.
pub(crate) const WINNER: usize = 0;

/// The result of the votes on all sectors of a read.
#[derive(Debug)]
pub(crate) struct Tally {
    /// Whether the guest may get all sectors.
    pub(crate) may_return: bool,
    /// Whether `rewrite-corrupted` may write all sectors.
    pub(crate) may_repair: bool,
    /// The sectors that the resync may write.
    pub(crate) copyable: Ranges,
    /// The unreconciled sectors in which no version is better than all others.
    pub(crate) ties: Ranges,
    /// The indices of the children that differ from a winner, in ascending order.
    pub(crate) losers: Vec<usize>,
    /// The sectors in which they differ, each with the child's index.
    pub(crate) differences: Vec<(usize, ByteRange)>,
    /// Whether a source of a settled sector is among the losers.
    pub(crate) is_disputed: bool,
}

impl Tally {
    /// Votes on each sector of consecutive `sections`, and copies the winning versions to the slot
    /// [`WINNER`]. `answered` has the children whose slots have the data, with their indices.
    ///
    /// # Errors
    /// `EIO` if the sections exceed the buffers.
    // DIVERGES: each sector is voted on, so children that are wrong in different sectors don't fail the read;
    // the C driver votes on the whole range, on which no two children may agree.
    // Test: `children_that_are_wrong_in_different_sectors_spoil_no_read`.
    pub(crate) fn count(
        operations: &mut ChildOperations,
        answered: &[(usize, &Replica)],
        sections: &[Section],
    ) -> Result<Self, Errno> {
        let mut tally = Self {
            may_return: true,
            may_repair: true,
            copyable: Ranges::default(),
            ties: Ranges::default(),
            losers: Vec::new(),
            differences: Vec::new(),
            is_disputed: false,
        };
        let mut at: usize = 0;
        for section in sections {
            let is_unanimous = {
                let answers = answers(operations, answered, at, section.range)?;
                let mut of_sources = answers.iter().filter(|(child, _)| section.sources.contains(child));
                of_sources.next().is_none_or(|(_, first)| of_sources.all(|(_, other)| other == first))
            };
            // One vote does for all sectors then.
            let pieces: Vec<ByteRange> =
                if is_unanimous { vec![section.range] } else { section.range.sectors().collect() };
            for piece in pieces {
                tally.add(operations, answered, section, at, piece)?;
                at = at.plus(piece.len());
            }
        }
        tally.losers.extend(tally.differences.iter().map(|(index, _)| index));
        tally.losers.sort_unstable();
        tally.losers.dedup();
        Ok(tally)
    }

    /// Votes on one piece of a section, which is at `at` in the buffers.
    fn add(
        &mut self,
        operations: &mut ChildOperations,
        answered: &[(usize, &Replica)],
        section: &Section,
        at: usize,
        piece: ByteRange,
    ) -> Result<(), Errno> {
        let answers = answers(operations, answered, at, piece)?;
        let winner = section.elect(&answers);
        self.may_return &= winner.is_some_and(|winner| winner.may_return);
        self.may_repair &= winner.is_some_and(|winner| winner.may_repair);
        let Some(winner) = winner else { return Ok(()) };
        self.is_disputed |= !winner.is_unanimous && !section.is_unsettled;
        self.ties.extend(winner.is_tie.then_some(piece));
        self.copyable.extend(winner.may_copy.then_some(piece));
        let ((from, _), (_, right)) = answered.iter().zip(&answers).nth(winner.answer).or_broken()?;
        for ((index, _), (_, data)) in answered.iter().zip(&answers) {
            self.differences.extend((data != right).then_some((*index, piece)));
        }
        operations.copy(*from, WINNER, at, piece.len())
    }
}

/// What each child has returned for a piece, which is at `at` in the buffers.
fn answers<'a>(
    operations: &'a ChildOperations,
    answered: &[(usize, &Replica)],
    at: usize,
    piece: ByteRange,
) -> Result<Vec<(ChildId, &'a [u8])>, Errno> {
    answered
        .iter()
        .map(|(index, replica)| Ok((replica.id, operations.bytes(*index, at, piece.len())?)))
        .collect()
}
