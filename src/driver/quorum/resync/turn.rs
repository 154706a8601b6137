// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One child's part of a round: what is copied to it, and in which order.
//!
//! A search for bad sectors continues over many turns: `qemu-nbd` ends the connection after each failed read.

use std::time::{Duration, Instant};

use super::pace::Pace;
use super::progress::Progress;
use super::steps::{Outcome, Reason, SECTOR, Target, halve};
use super::survey::{BATCH_CHUNKS, CHUNK, Chunk};
use crate::driver::quorum::ledger::{Ranges, Section};
use crate::driver::quorum::mirror::Mirror;
use crate::host::Request;
use crate::range::ByteRange;

/// The most ranges that the search for a batch passes over, as they can't be copied now.
const SKIPPED_RANGES: usize = 1024;
/// After this many turns without enough working sources a warning is due. A source that only reconnects is
/// back earlier.
const STARVED_TURNS: u32 = 5;
/// After this time a turn starts no further batch.
const SLICE: Duration = Duration::from_millis(50);
/// The unit in which unreadable data is rewritten. A disk with larger sectors would have to read the rest of
/// a smaller write.
const BLOCK: i64 = 4096;

/// One child's part of a round.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    pub(super) target: Target<'a>,
    pub(super) pace: &'a Pace,
    pub(super) progress: &'a mut Progress,
}

impl Turn<'_> {
    /// Copies batches until the child has all, a copy fails, or it is time for a pause. After a child has
    /// failed, a single chunk shows whether it takes writes again.
    pub(super) async fn run(&mut self, rq: &Request) {
        let (began, target) = (Instant::now(), self.target);
        let mut count = if std::mem::take(&mut self.progress.has_failed) { 1 } else { BATCH_CHUNKS };
        if self.mirror().has_superblocks() {
            self.rewrite_unreadable(rq).await;
        }
        while self.may_go_on() && target.replica.works() {
            self.survey(rq).await;
            let chunks = self.next_batch(count);
            let needs_flush = self.mirror().ledger().needs_flush(target.replica.id);
            if !needs_flush {
                self.progress.note_flush();
            } else if chunks.is_empty() || self.progress.is_flush_due() {
                if !target.flush(rq).await {
                    return;
                }
                self.progress.note_flush();
            }
            let before = self.progress.copied;
            if chunks.is_empty() {
                self.copy_suspects(rq).await;
            }
            let is_slow = self.progress.has_slow_zeroes;
            let copy = async |rq: &Request, Chunk { range, is_hole }| {
                if is_hole {
                    target.copy_hole(rq, range, is_slow).await
                } else {
                    target.copy(rq, range, Reason::Lacked).await
                }
            };
            let outcomes = rq.join_all(chunks.into_iter(), copy).await;
            outcomes.into_iter().for_each(|outcome| self.note(outcome));
            if self.progress.copied == before || !self.pace.may_hurry() || began.elapsed() > SLICE {
                return;
            }
            count = BATCH_CHUNKS;
        }
    }

    fn mirror(&self) -> &Mirror {
        self.target.fanout.mirror()
    }

    fn may_go_on(&self) -> bool {
        !self.mirror().node().is_quiesced() && !self.target.replica.is_secondary()
    }

    /// Finds the holes where the next batch begins.
    async fn survey(&mut self, rq: &Request) {
        let (target, all) = (self.target, self.target.writable_range());
        let first_from =
            |offset| target.fanout.mirror().ledger().first_lacking(target.replica.id, all.advance(offset));
        if let Some(section) = first_from(self.progress.cursor).or_else(|| first_from(0)) {
            let sources = target.voters(section.clone());
            self.progress.survey.cover(rq, target.fanout, section.range, &sources).await;
        }
    }

    /// Up to `count` chunks that the child lacks, from the cursor on, or from the start if there is none
    /// behind the cursor. The cursor moves on whatever becomes of the chunks, so one that always fails
    /// doesn't hold up the others.
    fn next_batch(&mut self, count: usize) -> Vec<Chunk> {
        let (all, child) = (self.target.writable_range(), self.target.replica.id);
        let ledger = self.target.fanout.mirror().ledger();
        let first_from = |offset| ledger.first_lacking(child, all.advance(offset));
        let mut next = first_from(self.progress.cursor).or_else(|| first_from(0));
        let (mut chunks, mut budget, mut skipped, mut starved) =
            (Vec::new(), self.pace.budget(), 0_usize, None);
        if self.progress.has_slow_zeroes {
            budget.hole_factor = 1;
        }
        while let Some(mut section) =
            next.filter(|_| chunks.len() < count && budget.bytes > 0 && skipped < SKIPPED_RANGES)
        {
            let (is_stalled, until) = self.progress.stalled.at(section.range.offset());
            let mut range = ByteRange::between(section.range.offset(), section.range.end().min(until));
            self.target.drop_absent_sources(&mut section);
            if is_stalled || !ledger.can_copy(&section) {
                skipped = skipped.saturating_add(1);
                starved = starved.or((!is_stalled && section.is_definite()).then_some(range));
            } else {
                let Some(chunk) = self.progress.survey.take(range, &mut budget, !chunks.is_empty()) else {
                    break;
                };
                range = chunk.range;
                chunks.push(chunk);
            }
            self.progress.cursor = range.end();
            next = first_from(range.end());
        }
        drop(ledger);
        self.note_starvation(starved.filter(|_| chunks.is_empty()));
        chunks
    }

    fn note(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Copied(bytes) => self.progress.note_copy(bytes),
            Outcome::Postponed | Outcome::Failed => {}
            Outcome::SlowZeroes => self.progress.has_slow_zeroes = true,
            // The next batch takes the rest.
            Outcome::Disputed(range, agreed) => {
                Ranges::from_iter([range]).without(&agreed).iter().for_each(|part| self.stall(part))
            }
            Outcome::Unreadable(range) => {
                self.progress.stalled.add(range);
                self.progress.suspects.push(range);
            }
        }
    }

    /// Copies what can be read of the ranges that have failed in a batch, as long as their sources work.
    async fn copy_suspects(&mut self, rq: &Request) {
        let (began, target) = (Instant::now(), self.target);
        while let Some(range) = self.progress.suspects.pop() {
            let section = target.section(range, Reason::Lacked).filter(|section| !section.sources.is_empty());
            let is_starved =
                section.as_ref().is_some_and(|section| !self.mirror().ledger().can_copy(section));
            if is_starved || !self.may_go_on() || !target.replica.works() || began.elapsed() > SLICE {
                self.progress.suspects.push(range);
                return self.note_starvation(is_starved.then_some(range));
            }
            // What this attempt leaves goes back to the batches.
            self.progress.stalled.remove(range);
            self.progress.starved_turns = 0;
            match target.copy(rq, range, Reason::Lacked).await {
                Outcome::Unreadable(range) if section.is_some() => {
                    match halve(range, SECTOR) {
                        Some(halves) => {
                            halves.into_iter().for_each(|half| self.note(Outcome::Unreadable(half)))
                        }
                        None => self.stall(range),
                    }
                    for source in Target::all(target.metadata) {
                        source.probe(rq).await;
                    }
                }
                Outcome::Unreadable(_) => {}
                outcome => self.note(outcome),
            }
        }
    }

    /// Finds the blocks that a member can't read, among the ranges of its failed reads, and rewrites them
    /// from the other sources.
    // DIVERGES: a sector that one member can't read is rewritten; with the C driver it stays unreadable.
    // Test: `sector_that_one_member_cannot_read_is_rewritten`.
    async fn rewrite_unreadable(&mut self, rq: &Request) {
        let (began, target, all) = (Instant::now(), self.target, self.target.writable_range());
        let failed = target.replica.take_unreadable();
        if self.progress.unreadable.is_empty() {
            let chunks = failed.within(all).flat_map(|range| range.widen_to(BLOCK).chunks(CHUNK));
            self.progress.unreadable = chunks
                .map(|chunk| (ByteRange::between(chunk.offset(), chunk.end().min(all.end())), false))
                .collect();
        }
        while self.may_go_on() && target.replica.works() && began.elapsed() < SLICE {
            let Some((range, is_bad)) = self.progress.unreadable.pop() else { break };
            let has_other_source =
                |section: Section| section.sources.len() > 1 && section.sources.contains(&target.replica.id);
            if !self.mirror().ledger().sections(range).any(has_other_source) {
                continue;
            }
            if is_bad {
                if let Outcome::Copied(bytes) = target.copy(rq, range, Reason::Unreadable).await {
                    self.progress.note_copy(bytes);
                }
            } else if !target.can_read(rq, range).await {
                let halves = halve(range, BLOCK).map(|halves| halves.map(|half| (half, false)).to_vec());
                self.progress.unreadable.extend(halves.unwrap_or_else(|| vec![(range, true)]));
                target.probe(rq).await;
                // This failure is no news.
                target.replica.take_unreadable();
            }
        }
    }

    /// Leaves a range alone for a while, and warns of the first one.
    fn stall(&mut self, range: ByteRange) {
        self.progress.stall(range);
        if !std::mem::replace(&mut self.progress.is_stall_reported, true) {
            let name = self.mirror().bs().name();
            self.warn(
                range,
                &format!(
                    "can't read them, or disagree; name a child that is wrong with 'qom-set /quorum/{name} \
                     resync CHILD'"
                ),
            );
        }
    }

    /// Counts a turn that has nothing to copy but `range`, of which too few sources work.
    fn note_starvation(&mut self, range: Option<ByteRange>) {
        let Some(range) = range else { return };
        self.progress.starved_turns = self.progress.starved_turns.saturating_add(1);
        if self.progress.starved_turns == STARVED_TURNS {
            self.warn(range, "have failed; remove a child that is lost for good with x-blockdev-change");
        }
    }

    fn warn(&self, range: ByteRange, reason: &str) {
        self.mirror().stats().warning(&format!(
            "quorum node '{}': the resync of {} can't get {} bytes at offset {}, and goes on trying: \
             children that are in sync there {reason}",
            self.mirror().bs().name(),
            self.target.replica.label(),
            range.bytes(),
            range.offset()
        ));
    }
}
