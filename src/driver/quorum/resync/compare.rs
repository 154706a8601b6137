// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The part of a round that reconciles the members after a crash: which ranges come next.

use super::progress::Progress;
use super::steps::{halve, SECTOR};
use super::turn::{BATCH_CHUNKS, CHUNK};
use crate::driver::quorum::ledger::{ChildId, Ledger};
use crate::driver::quorum::metadata::{self, Metadata, Reconciliation};
use crate::host::Request;
use crate::range::{ByteRange, Exact};

/// Reconciles up to `budget` bytes, or a part of a range that has failed. Returns how many bytes, and what was written to which child.
pub(super) async fn run(
    rq: &Request,
    metadata: &Metadata,
    progress: &mut Progress,
    budget: i64,
) -> (i64, Vec<(ChildId, i64)>) {
    let mirror = metadata.mirror();
    if !mirror.ledger().can_reconcile() {
        return (0, Vec::new());
    }
    // A failed read may end a connection, so ranges with bad sectors come one in each round.
    let chunks = match progress.suspects.pop() {
        Some(suspect) => vec![suspect],
        None => next_batch(&mirror.ledger(), progress, budget),
    };
    chunks.iter().for_each(|chunk| progress.stalled.remove(*chunk));
    let reconcile = async |rq: &Request, chunk| metadata::reconcile(metadata, rq, chunk).await;
    let (mut bytes, mut written) = (0_i64, Vec::new());
    for (chunk, outcome) in chunks.iter().zip(rq.join_all(chunks.iter().copied(), reconcile).await) {
        match outcome {
            Ok(Reconciliation::Done { end, rewritten }) => {
                bytes = bytes.saturating_add(end.minus(chunk.offset()));
                written.extend(rewritten);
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
fn next_batch(ledger: &Ledger, progress: &mut Progress, mut budget: i64) -> Vec<ByteRange> {
    let first_from = |offset| ledger.first_unreconciled(ByteRange::ALL.advance(offset));
    let (mut next, mut chunks) = (first_from(progress.cursor).or_else(|| first_from(0)), Vec::new());
    while let Some(section) = next.filter(|_| chunks.len() < BATCH_CHUNKS && budget > 0) {
        let (is_stalled, until) = progress.stalled.at(section.range.offset());
        let mut range = ByteRange::between(section.range.offset(), section.range.end().min(until));
        let has_voter =
            section.sources.len() < 2 || section.sources.iter().any(|source| ledger.works(*source));
        if has_voter && !is_stalled {
            range = range.truncate(CHUNK.minus(range.offset().rem_euclid(CHUNK)).min(budget));
            budget = budget.minus(range.bytes());
            chunks.push(range);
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
            "quorum node '{}': the resync of the members can't get {} bytes at offset {}, and goes on trying: too few members can read them",
            metadata.mirror().bs().name(),
            range.bytes(),
            range.offset()
        ));
    }
}
