// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Whose data counts in a range: the vote among its sources.

use super::event::ChildId;
use crate::driver::quorum::vote;
use crate::range::ByteRange;

/// The options of a node that the ledger depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Rules {
    /// How many children have to agree, or succeed.
    pub(crate) threshold: usize,
    /// Whether the first source that answers is right.
    pub(crate) is_fifo: bool,
}

/// A range in which the same children are sources.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Section {
    pub(crate) range: ByteRange,
    /// The children that have the newest data, in the order in which they vote. Empty if the range is
    /// unknown.
    pub(crate) sources: Vec<ChildId>,
    /// Whether the sources may differ, because a write has failed.
    pub(crate) is_unsettled: bool,
    /// The child that wins ties, if the sources may differ because of a crash.
    pub(super) preferred: Option<ChildId>,
    pub(super) rules: Rules,
}

/// The version that most sources have, and what may be done with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Winner {
    /// The position of an answer that has this version.
    pub(crate) answer: usize,
    /// Whether all sources that have answered have this version.
    pub(crate) is_unanimous: bool,
    /// Whether only the order of the children has decided an unreconciled section.
    pub(crate) is_tie: bool,
    /// Whether the guest may get the data.
    pub(crate) may_return: bool,
    /// Whether `rewrite-corrupted` may write the data to the children that differ.
    pub(crate) may_repair: bool,
    /// Whether the resync may write the data to a child. Unlike a repair, it doesn't break a tie.
    pub(crate) may_copy: bool,
}

impl Section {
    /// Whether the sources may differ, because of a crash.
    pub(crate) fn is_unreconciled(&self) -> bool {
        self.preferred.is_some()
    }

    /// Whether all sources should have the same data, so that it may be copied.
    pub(crate) fn is_definite(&self) -> bool {
        !self.is_unsettled && !self.is_unreconciled()
    }

    /// How many sources must agree before their data is written to another child, which gives the data one
    /// more vote.
    pub(super) fn sources_for_copy(&self) -> usize {
        let needed = if self.rules.is_fifo { 1 } else { self.rules.threshold };
        needed.min(self.sources.len()).max(1)
    }

    /// Votes on the data that children have returned for a part of the section. `None` if no source has
    /// answered.
    ///
    /// A child that is no source counts for the threshold of answers, but has no vote. After a crash it
    /// breaks a tie, by confirming the version of a source.
    // DIVERGES: a read succeeds if the children that differ are known to be outdated; in the C driver they
    // keep it from the threshold.
    // Test: `read_of_two_of_three_succeeds_with_one_source_and_a_child_that_is_catching_up`.
    pub(crate) fn elect(&self, answers: &[(ChildId, &[u8])]) -> Option<Winner> {
        let mut of_sources: Vec<_> =
            answers.iter().enumerate().filter(|(_, (child, _))| self.sources.contains(child)).collect();
        let support = |version: &[u8]| {
            let have = answers.iter().filter(|(_, data)| self.is_unreconciled() && *data == version);
            (have.clone().filter(|(child, _)| self.sources.contains(child)).count(), have.count())
        };
        // The last version wins a tie.
        of_sources.sort_by_cached_key(|(_, (child, data))| (support(data), Some(*child) == self.preferred));
        let voters = if self.rules.is_fifo && !self.is_unreconciled() { 1 } else { answers.len() };
        let votes =
            vote::on_content(of_sources.iter().map(|(position, (_, data))| (*position, *data)).take(voters));
        let winner = votes.winner()?;
        let (count, is_unanimous) = (winner.children.len(), votes.bad_children(winner).next().is_none());
        let is_accepted = is_unanimous || self.is_unsettled || count >= self.rules.threshold;
        let may_repair = self.is_definite() && count >= self.sources_for_copy();
        let answer = *winner.children.first()?;
        let (_, best) = answers.get(answer)?;
        let is_rival =
            |(_, (_, data)): &(usize, &(ChildId, &[u8]))| data != best && support(data) == support(best);
        Some(Winner {
            answer,
            is_tie: self.is_unreconciled() && !is_unanimous && of_sources.iter().any(is_rival),
            is_unanimous,
            may_return: self.rules.is_fifo || (is_accepted && answers.len() >= self.rules.threshold),
            may_repair,
            may_copy: may_repair && !votes.is_tie(),
        })
    }
}
