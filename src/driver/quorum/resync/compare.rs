// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The part of a round that reconciles the members after a crash: which ranges come next.

use super::progress::Progress;
use super::steps::{SECTOR, halve};
use super::survey::{BATCH_CHUNKS, Budget, Chunk};
use crate::driver::quorum::ledger::{ChildId, Ledger, Ranges};
use crate::driver::quorum::metadata::{self, Metadata, Reconciliation, Urgency};
use crate::host::Request;
use crate::range::{ByteRange, Exact};

/// How far the reconciliation has got.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    pub(super) progress: Progress,
    /// The sectors with a tie. Each has been logged.
    ties: Ranges,
    /// The ties that wait until fewer members are absent.
    postponed: Ranges,
    /// How many members were absent in the last round.
    absent_count: usize,
}

/// Reconciles one batch, or a part of a range that has failed. Returns how many bytes, and what
/// was written to which child.
pub(super) async fn run(
    rq: &Request,
    metadata: &Metadata,
    comparison: &mut Comparison,
    budget: Budget,
) -> (i64, Vec<(ChildId, i64)>) {
    let mirror = metadata.mirror();
    if !mirror.ledger().can_reconcile() {
        return (0, Vec::new());
    }
    let absent_count = metadata.absent_count();
    if absent_count < std::mem::replace(&mut comparison.absent_count, absent_count).max(1) {
        comparison.postponed = Ranges::default();
    }
    // A failed read may end a connection, so ranges with bad sectors come one in each round.
    let chunks = match comparison.progress.suspects.pop() {
        Some(range) => vec![Chunk { range, is_hole: false }],
        None => {
            let Progress { cursor, survey, .. } = &mut comparison.progress;
            let first_from = |offset| mirror.ledger().first_unreconciled(ByteRange::ALL.advance(offset));
            if let Some(section) = first_from(*cursor).or_else(|| first_from(0)) {
                survey.cover(rq, metadata.fanout(), section.range, &section.sources).await;
            }
            next_batch(&mirror.ledger(), comparison, budget)
        }
    };
    let Comparison { progress, ties, postponed, .. } = comparison;
    chunks.iter().for_each(|chunk| progress.stalled.remove(chunk.range));
    let reconcile = async |rq: &Request, Chunk { range, is_hole }| {
        if is_hole {
            metadata::reconcile_hole(metadata, rq, range).await
        } else {
            metadata::reconcile(metadata, rq, range, Urgency::Resync).await
        }
    };
    let (mut bytes, mut written) = (0_i64, Vec::new());
    for (chunk, outcome) in chunks.iter().zip(rq.join_all(chunks.iter().copied(), reconcile).await) {
        match outcome {
            Ok(Reconciliation::Done { end, rewritten }) => {
                bytes = bytes.saturating_add(end.minus(chunk.range.offset()));
                written.extend(rewritten);
            }
            Ok(Reconciliation::Tied(tied)) => {
                for tie in tied.clone().without(ties).iter() {
                    let outcome = "all versions are kept until the absent members return or are given up, or \
                        the guest uses these bytes";
                    metadata::warn_of_tie(mirror, tie, outcome);
                }
                ties.extend(tied.iter());
                postponed.extend(tied.iter());
            }
            Ok(Reconciliation::Disturbed) | Err(_) => {}
            Ok(Reconciliation::Unreadable(range, _)) => match halve(range, SECTOR) {
                Some(halves) => {
                    progress.stalled.add(range);
                    progress.suspects.extend(halves);
                }
                None => stall(metadata, progress, range),
            },
        }
    }
    (bytes, written)
}

/// The next chunks from the cursor on, or from the start if there is none behind the cursor.
fn next_batch(ledger: &Ledger, comparison: &mut Comparison, mut budget: Budget) -> Vec<Chunk> {
    let Comparison { progress, ties, postponed, .. } = comparison;
    let first_from = |offset| ledger.first_unreconciled(ByteRange::ALL.advance(offset));
    let (mut next, mut chunks) = (first_from(progress.cursor).or_else(|| first_from(0)), Vec::new());
    while let Some(section) = next.filter(|_| chunks.len() < BATCH_CHUNKS && budget.bytes > 0) {
        let (is_stalled, until) = progress.stalled.at(section.range.offset());
        // A tie is voted on by itself.
        let until = until.min(ties.at(section.range.offset()).1);
        let mut range = ByteRange::between(section.range.offset(), section.range.end().min(until));
        let has_voter =
            section.sources.len() < 2 || section.sources.iter().any(|source| ledger.works(*source));
        if has_voter && !is_stalled && !postponed.covers(range) {
            let Some(chunk) = progress.survey.take(range, &mut budget, !chunks.is_empty()) else { break };
            range = chunk.range;
            chunks.push(chunk);
        }
        progress.cursor = range.end();
        next = first_from(range.end());
    }
    chunks
}

/// Leaves a sector alone for a while, and warns of the first one.
fn stall(metadata: &Metadata, progress: &mut Progress, range: ByteRange) {
    progress.stall(range);
    if !std::mem::replace(&mut progress.is_stall_reported, true) {
        metadata.mirror().stats().warning(&format!(
            "quorum node '{}': the resync of the members can't get {} bytes at offset {}, and goes on \
             trying: too few members can read them",
            metadata.mirror().bs().name(),
            range.bytes(),
            range.offset()
        ));
    }
}
