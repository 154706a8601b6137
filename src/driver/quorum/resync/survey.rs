// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Finds the holes ahead of a resync, a scrub or a vote, and cuts their next batch.
//!
//! A survey is only a hint. Whoever works on a hole asks the children again.

use crate::driver::quorum::fanout::{Fanout, LARGE_ZEROES, SMALL_ZEROES, Status, first_piece};
use crate::driver::quorum::ledger::{ChildId, Ranges};
use crate::host::Request;
use crate::range::{ByteRange, Exact};

/// The largest chunk in bytes. A guest write waits for at most one chunk's write.
pub(super) const CHUNK: i64 = 1 << 20;
/// The most chunks of a *batch*, which are in flight together: as many as an NBD client sends at once.
pub(super) const BATCH_CHUNKS: usize = 16;
/// A survey has as many *stripes* as a batch has chunks, and walks them concurrently.
const STRIPES: i64 = 16;
/// Data is taken in multiples of this size, and a shorter range is read without a survey.
const GRAIN: i64 = 64 << 10;
/// The most queries for one stripe. The rest is taken for data.
const STEPS: u32 = 64;
/// After a failure or a drain, so many bytes are taken for data before the next survey.
const BLIND_BYTES: i64 = 8 << 20;

/// A part of a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Chunk {
    pub(super) range: ByteRange,
    /// Whether the sources have reported zeroes.
    pub(super) is_hole: bool,
}

/// What is left of a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    pub(super) bytes: i64,
    /// That many bytes of a hole cost as much as one byte of data.
    pub(super) hole_factor: i64,
}

/// The holes in one range.
#[derive(Debug, Default, Clone)]
pub(super) struct Survey {
    /// The part of that range that no chunk has reached.
    ahead: Ranges,
    holes: Ranges,
}

impl Survey {
    /// Looks for the holes that all `sources` have from the start of `range` on, unless they are known.
    pub(super) async fn cover(
        &mut self,
        rq: &Request,
        fanout: &Fanout,
        range: ByteRange,
        sources: &[ChildId],
    ) {
        if range.bytes() <= GRAIN || sources.is_empty() || self.ahead.at(range.offset()).0 {
            return;
        }
        let range = range.truncate(LARGE_ZEROES.saturating_mul(STRIPES));
        let stripe = ByteRange::ALL.truncate(range.bytes() / STRIPES).widen_to(SMALL_ZEROES).bytes();
        let walk = async |rq: &Request, stripe| holes_in(rq, fanout, stripe, sources).await;
        let (holes, stops): (Vec<_>, Vec<_>) =
            rq.join_all(range.chunks(stripe), walk).await.into_iter().unzip();
        let end = stops.into_iter().flatten().min().map_or(i64::MAX, |stop| stop.saturating_add(BLIND_BYTES));
        self.ahead = Ranges::from_iter([ByteRange::between(range.offset(), range.end().min(end))]);
        self.holes = self.ahead.intersection(&holes.into_iter().flatten().collect());
    }

    /// Takes the first chunk of a range. `None` if the batch ends: its budget is spent, or the range is long
    /// enough for a survey that it lacks, and the batch `has_chunks`.
    pub(super) fn take(&mut self, range: ByteRange, budget: &mut Budget, has_chunks: bool) -> Option<Chunk> {
        let ((is_known, known_until), (is_hole, until)) =
            (self.ahead.at(range.offset()), self.holes.at(range.offset()));
        if budget.bytes <= 0 || (has_chunks && !is_known && range.bytes() > budget.bytes) {
            return None;
        }
        let range = ByteRange::between(range.offset(), range.end().min(until).min(known_until));
        let (range, cost) = if is_hole {
            let piece = first_piece(range.truncate(budget.bytes.saturating_mul(budget.hole_factor)));
            (piece, piece.bytes().checked_div(budget.hole_factor).unwrap_or(0))
        } else {
            let piece = range.truncate(CHUNK.minus(range.offset().rem_euclid(CHUNK)).min(budget.bytes));
            (piece, piece.bytes())
        };
        // Whole sectors stay, as the children vote on sectors.
        budget.bytes = budget.bytes.saturating_sub(ByteRange::ALL.truncate(cost).widen_to(512).bytes());
        let passed = ByteRange::ALL.truncate(range.end());
        self.ahead.remove(passed);
        self.holes.remove(passed);
        Some(Chunk { range, is_hole })
    }
}

/// The holes of a stripe, and where a failure or a drain has stopped the walk.
async fn holes_in(
    rq: &Request,
    fanout: &Fanout,
    stripe: ByteRange,
    sources: &[ChildId],
) -> (Vec<ByteRange>, Option<i64>) {
    let (mut rest, mut holes) = (stripe, Vec::new());
    for _ in 0..STEPS {
        if rest.is_empty() {
            break;
        }
        let statuses = fanout.statuses(rq, rest, sources).await;
        if statuses.contains(&Status::Unknown) || fanout.mirror().node().is_quiesced() {
            return (holes, Some(rest.offset()));
        }
        let hole = rest.truncate(statuses.iter().map(|own| own.zeroes()).min().unwrap_or(0)).shrink_to(512);
        let data = rest.truncate(statuses.iter().map(|own| own.data()).max().unwrap_or(0).max(1));
        holes.push(hole);
        let end = if hole.is_empty() { data.widen_to(GRAIN).end() } else { hole.end() };
        rest = ByteRange::between(end, stripe.end());
    }
    (holes, None)
}
