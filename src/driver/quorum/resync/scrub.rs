// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The scrub: compares the children with each other, one batch in each round of the resync.
//!
//! It writes nothing. A repair tells the ledger to distrust the minority, and the resync overwrites it.

use std::collections::BTreeMap;

use super::steps::{Target, halve};
use super::survey::{self, BATCH_CHUNKS, Budget, CHUNK, Survey};
use crate::driver::quorum::error::Error;
use crate::driver::quorum::ledger::{ChildId, Event, Ranges};
use crate::driver::quorum::metadata::Metadata;
use crate::driver::quorum::mirror::Mirror;
use crate::driver::quorum::vote;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, Job, Op, QuorumEvent, QuorumOp, ScrubReport};
use crate::host::stats::Stats;
use crate::host::{Mutex, Request};
use crate::range::{ByteRange, Exact};

/// A difference that a write has overlapped is halved down to this size, and then compared at most this many
/// times more.
const BLOCK: i64 = 4096;
const ATTEMPTS: u32 = 8;
/// After a failed read or a repair, the scrub leaves the resync this many rounds without progress, which is
/// about 25 s.
const PATIENCE: u32 = 30;

/// The running or the last scrub of a node. The ledger may be locked after this mutex, but not before.
#[derive(Debug, Default)]
pub(super) struct Scrub(Mutex<Pass>);

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    Checking,
    Repairing,
    Stopped,
    Finished,
}

/// One pass over the node.
#[derive(Debug, Default)]
struct Pass {
    /// Tells a batch that its pass was stopped, and another one started.
    number: u64,
    state: State,
    /// The offset of the first byte that no batch has taken.
    cursor: i64,
    /// The holes behind the cursor.
    survey: Survey,
    /// What is compared again.
    retries: Vec<Chunk>,
    /// The rounds for which the scrub still waits for the resync.
    patience: u32,
    /// What is still to be repaired, and what the resync is repairing.
    outvoted: BTreeMap<Split, Ranges>,
    in_repair: Option<(Split, Ranges)>,
    first_difference: Option<i64>,
    differing: i64,
    repaired: i64,
    undecided: i64,
    unchecked: i64,
}

#[derive(Debug, Clone, Copy)]
struct Chunk {
    range: ByteRange,
    /// How often a write has overlapped the comparison.
    attempts: u32,
    /// Whether a child has failed to read the chunk before.
    has_failed: bool,
    /// Whether the children have reported zeroes.
    is_hole: bool,
}

/// How the children are divided on a sector.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Split {
    majority: Vec<ChildId>,
    minority: Vec<ChildId>,
}

/// The sectors in which children differ, by their [`Split`]; `None` for those without a majority.
type Differences = BTreeMap<Option<Split>, Ranges>;

/// The result of a comparison.
#[derive(Debug)]
enum Finding {
    /// `is_complete` if all children took part.
    Compared { differences: Differences, is_complete: bool },
    /// The children differ in these ranges, but a write or a failure may explain that.
    Disturbed { ranges: Ranges, is_complete: bool },
    /// The hole is gone.
    Data,
    /// A child has failed, or the buffers are missing or too short.
    Failed,
}

impl Scrub {
    /// Carries out a value of the property `scrub`. Main loop.
    pub(super) fn command(&self, metadata: &Metadata, value: &str) -> Result<(), Error> {
        let (mirror, mut pass) = (metadata.mirror(), self.0.lock());
        let refuse = |reason| Err(Error::Scrub { value: value.to_owned(), reason });
        let state = match value {
            "check" => State::Checking,
            "repair" => State::Repairing,
            "stop" => {
                pass.end(mirror, State::Stopped);
                return Ok(());
            }
            _ => return refuse("the values are 'check', 'repair' and 'stop'"),
        };
        if pass.is_running() {
            return refuse("a scrub is running");
        }
        if mirror.bs().is_inactive() {
            return refuse("the node is inactive");
        }
        if let Some(reason) = mirror.command_refusal() {
            return refuse(reason);
        }
        if state == State::Repairing && !mirror.bs().is_writable() {
            return refuse("the node is read-only");
        }
        if Target::all(metadata).count() < 2 {
            return refuse("the quorum has no two children to compare");
        }
        *pass = Pass { number: pass.number.wrapping_add(1), state, ..Pass::default() };
        mirror.wake_resync();
        Ok(())
    }

    pub(super) fn is_running(&self) -> bool {
        self.0.lock().is_running()
    }

    /// The value of the property `scrub`.
    pub(super) fn report(&self, mirror: &Mirror) -> ScrubReport {
        let (pass, length) = (self.0.lock(), mirror.whole().bytes());
        ScrubReport {
            state: match pass.state {
                State::Idle => "idle",
                State::Checking => "check",
                State::Repairing => "repair",
                State::Stopped => "stopped",
                State::Finished => "finished",
            },
            offset: pass.cursor.min(length),
            length,
            differing_bytes: pass.differing,
            repaired_bytes: pass.repaired,
            undecided_bytes: pass.undecided,
            unchecked_bytes: pass.unchecked,
        }
    }

    /// The scrub's part of a round, in which the resync may still have work. Compares one batch, and returns
    /// its bytes. Writes have to be tracked.
    pub(super) async fn run(
        &self,
        rq: &Request,
        metadata: &Metadata,
        budget: Budget,
        resync_has_work: bool,
    ) -> i64 {
        let has_lost_child = self.survey(rq, metadata).await;
        let (number, chunks) = {
            let mut pass = self.0.lock();
            (pass.number, pass.advance(metadata.mirror(), budget, resync_has_work || has_lost_child))
        };
        let compare = async |rq: &Request, chunk| compare(rq, metadata, chunk).await;
        let findings = rq.join_all(chunks.iter().copied(), compare).await;
        let mut pass = self.0.lock();
        if pass.number == number && pass.is_running() {
            chunks.iter().zip(findings).for_each(|(chunk, finding)| pass.note(*chunk, finding));
        }
        chunks.iter().map(|chunk| chunk.range.bytes()).sum()
    }

    /// Finds the holes behind the cursor. Returns whether a child has failed meanwhile; the scrub waits for
    /// it as after a failed read.
    async fn survey(&self, rq: &Request, metadata: &Metadata) -> bool {
        let (number, cursor, mut survey) = {
            let mut pass = self.0.lock();
            (pass.number, pass.cursor, std::mem::take(&mut pass.survey))
        };
        let working = Target::all(metadata).filter(|target| target.replica.works());
        let children: Vec<ChildId> = working.map(|target| target.replica.id).collect();
        survey.cover(rq, metadata.fanout(), metadata.mirror().whole().advance(cursor), &children).await;
        let has_lost_child = is_any_out(metadata.mirror(), &children);
        let mut pass = self.0.lock();
        if pass.number == number {
            pass.survey = survey;
            if has_lost_child {
                pass.patience = PATIENCE;
            }
        }
        has_lost_child
    }
}

impl Pass {
    fn is_running(&self) -> bool {
        matches!(self.state, State::Checking | State::Repairing)
    }

    /// Waits for the resync, begins a repair, ends the pass, or returns the next batch.
    fn advance(&mut self, mirror: &Mirror, budget: Budget, resync_has_work: bool) -> Vec<Chunk> {
        self.patience = if resync_has_work { self.patience.saturating_sub(1) } else { 0 };
        if !self.is_running() || self.patience > 0 {
            return Vec::new();
        }
        if let Some((Split { minority, .. }, ranges)) = self.in_repair.take() {
            let left = minority.into_iter().filter(|child| mirror.replica_by_id(*child).is_some());
            let lacked = left.map(|child| mirror.ledger().lacking(child, ByteRange::ALL));
            let repaired = lacked.fold(ranges, |ranges, lacked| ranges.without(&lacked));
            self.repaired = self.repaired.saturating_add(repaired.bytes_within(ByteRange::ALL));
        }
        // One minority at a time, so that the children of the majority stay complete.
        if let Some((split, ranges)) = self.outvoted.pop_first() {
            for child in &split.minority {
                mirror.apply(Event::Distrusted {
                    child: *child,
                    ranges: &ranges,
                    witnesses: &split.majority,
                });
            }
            (self.in_repair, self.patience) = (Some((split, ranges)), PATIENCE);
            return Vec::new();
        }
        let chunks = self.next_batch(mirror.whole(), budget);
        if chunks.is_empty() {
            self.end(mirror, State::Finished);
        }
        chunks
    }

    fn next_batch(&mut self, whole: ByteRange, mut budget: Budget) -> Vec<Chunk> {
        // The node may have shrunk.
        self.retries.retain(|chunk| chunk.range.end() <= whole.end());
        let mut chunks = Vec::new();
        while budget.bytes > 0 && chunks.len() < BATCH_CHUNKS {
            if let Some(chunk) = self.retries.pop() {
                budget.bytes = budget.bytes.saturating_sub(chunk.range.bytes());
                chunks.push(chunk);
                continue;
            }
            let rest = Some(whole.advance(self.cursor)).filter(|rest| !rest.is_empty());
            let next = rest.and_then(|rest| self.survey.take(rest, &mut budget, !chunks.is_empty()));
            let Some(survey::Chunk { range, is_hole }) = next else { break };
            self.cursor = range.end();
            chunks.push(Chunk { range, attempts: 0, has_failed: false, is_hole });
        }
        chunks
    }

    fn note(&mut self, chunk: Chunk, finding: Finding) {
        match finding {
            Finding::Compared { differences, is_complete } => {
                differences.into_iter().for_each(|(split, ranges)| self.note_difference(split, ranges));
                if !is_complete {
                    self.skip(chunk.range.bytes());
                }
            }
            Finding::Disturbed { ranges, is_complete } => {
                ranges.iter().for_each(|range| self.retry(Chunk { range, ..chunk }));
                if !is_complete {
                    self.skip(chunk.range.bytes().minus(ranges.bytes_within(chunk.range)));
                }
            }
            Finding::Data => {
                self.retries.extend(chunk.range.chunks(CHUNK).map(|range| Chunk {
                    range,
                    is_hole: false,
                    ..chunk
                }));
            }
            Finding::Failed if chunk.has_failed => self.skip(chunk.range.bytes()),
            // Meanwhile the resync probes the child, and rewrites its bad sectors.
            Finding::Failed => {
                self.retries.push(Chunk { has_failed: true, ..chunk });
                self.patience = PATIENCE;
            }
        }
    }

    fn note_difference(&mut self, split: Option<Split>, ranges: Ranges) {
        let bytes = ranges.bytes_within(ByteRange::ALL);
        self.differing = self.differing.saturating_add(bytes);
        self.first_difference = self.first_difference.into_iter().chain(ranges.first_offset()).min();
        match split {
            None => self.undecided = self.undecided.saturating_add(bytes),
            Some(split) if self.state == State::Repairing => {
                self.outvoted.entry(split).or_default().extend(ranges.iter());
            }
            Some(_) => {}
        }
    }

    /// Compares a chunk again in halves, so that a block which the guest writes all the time hides no
    /// difference beside it.
    fn retry(&mut self, chunk: Chunk) {
        match halve(chunk.range, BLOCK) {
            Some(halves) => self.retries.extend(halves.map(|range| Chunk { range, ..chunk })),
            None if chunk.attempts < ATTEMPTS => {
                self.retries.push(Chunk { attempts: chunk.attempts.saturating_add(1), ..chunk });
            }
            None => self.skip(chunk.range.bytes()),
        }
    }

    fn skip(&mut self, bytes: i64) {
        self.unchecked = self.unchecked.saturating_add(bytes);
    }

    /// Ends a running pass, and logs its counts.
    fn end(&mut self, mirror: &Mirror, state: State) {
        if !self.is_running() {
            return;
        }
        self.state = state;
        let Self { cursor, differing, repaired, undecided, unchecked, .. } = *self;
        let end = if state == State::Stopped { "was stopped" } else { "has finished" };
        let first =
            self.first_difference.map(|offset| format!("; the first difference is at offset {offset}"));
        let report = if differing > 0 || unchecked > 0 { Stats::warning } else { Stats::info };
        report(
            mirror.stats(),
            &format!(
                "quorum node '{}': the scrub {end} after {cursor} bytes: {differing} bytes differ, \
                 {repaired} were repaired, {undecided} have no majority, {unchecked} could not be compared \
                 on all children{}",
                mirror.bs().name(),
                first.unwrap_or_default()
            ),
        );
    }
}

/// Reads a chunk from the working children that are sources of all of it, and reports the minorities.
async fn compare(
    rq: &Request,
    metadata: &Metadata,
    Chunk { range, has_failed, is_hole, .. }: Chunk,
) -> Finding {
    let (fanout, mirror) = (metadata.fanout(), metadata.mirror());
    let bytes = if is_hole { 0 } else { range.len() };
    let Ok(mut operations) = fanout.buffers(rq, bytes).await else {
        return if is_hole { Finding::Data } else { Finding::Failed };
    };
    let (reading, began) = (fanout.repairs().begin_read(range), mirror.now());
    let mut sources: Vec<Target<'_>> = Target::all(metadata).collect();
    let count = sources.len();
    let sections: Vec<_> = mirror.ledger().sections(range).collect();
    for section in sections {
        sources.retain(|source| {
            source.replica.works() && section.sources.contains(&source.replica.id) && section.is_definite()
        });
    }
    if is_hole {
        // A child that lacks a part of the hole can still be compared in the other chunks.
        let children: Vec<ChildId> = sources.iter().map(|source| source.replica.id).collect();
        let working = Target::all(metadata).filter(|target| target.replica.works()).count();
        if children.len() < working || !fanout.have_zeroes(rq, range, &children).await {
            return if !has_failed && is_any_out(mirror, &children) {
                Finding::Failed
            } else {
                Finding::Data
            };
        }
        return Finding::Compared { differences: Differences::new(), is_complete: children.len() == count };
    }
    if sources.len() < 2 {
        return Finding::Compared { differences: Differences::new(), is_complete: false };
    }
    let job = Job { op: Op::Read, range, event: Some(QuorumEvent::new(QuorumOp::Read, range)) };
    let ran =
        fanout.run(rq, &mut operations, job, |index| sources.iter().any(|source| source.index == index));
    let (has_run, asked) = (ran.await.is_ok(), sources.len());
    mirror.catch_up();
    sources.retain(|source| has_run && operations.result(source.index).is_ok());
    if sources.len() < asked && !has_failed {
        return Finding::Failed;
    }
    let is_complete = sources.len() == count;
    let Ok(differences) = vote_on_sectors(&operations, &sources, range, is_complete) else {
        return Finding::Failed;
    };
    let answered: Vec<ChildId> = sources.iter().map(|source| source.replica.id).collect();
    if !reading.begin_repair() || mirror.ledger().has_revised(&answered, began) {
        return Finding::Disturbed {
            ranges: differences.values().flat_map(Ranges::iter).collect(),
            is_complete,
        };
    }
    for source in sources {
        let has_lost = |split: &Split| split.minority.contains(&source.replica.id);
        let lost = differences.iter().filter(|(split, _)| split.as_ref().is_some_and(has_lost));
        if let Some(first) = lost.flat_map(|(_, ranges)| ranges.iter()).min_by_key(|range| range.offset()) {
            QuorumEvent::new(QuorumOp::Read, first).bad(source.replica.child, None);
        }
    }
    Finding::Compared { differences, is_complete }
}

/// Whether one of these children, which have worked, doesn't work any more.
fn is_any_out(mirror: &Mirror, children: &[ChildId]) -> bool {
    let ledger = mirror.ledger();
    children.iter().any(|child| !ledger.works(*child))
}

/// A majority is more than half of the children. It counts only if the vote `is_complete`: the resync might
/// copy from a child that has not voted.
fn vote_on_sectors(
    operations: &ChildOperations,
    sources: &[Target<'_>],
    range: ByteRange,
    is_complete: bool,
) -> Result<Differences, Errno> {
    let read = |at, length| -> Result<Vec<&[u8]>, Errno> {
        sources.iter().map(|source| operations.bytes(source.index, at, length)).collect()
    };
    let mut differences = Differences::new();
    if read(0, range.len())?.windows(2).all(|pair| pair.first() == pair.last()) {
        return Ok(differences);
    }
    let id = |position: usize| sources.get(position).map(|source| source.replica.id);
    for sector in range.sectors() {
        let at = ByteRange::between(range.offset(), sector.offset()).len();
        let votes = vote::on_content(read(at, sector.len())?.into_iter().enumerate());
        let Some(winner) = votes.winner().filter(|winner| winner.children.len() < sources.len()) else {
            continue;
        };
        let split = (is_complete && winner.children.len() > sources.len() / 2).then(|| Split {
            majority: winner.children.iter().copied().filter_map(id).collect(),
            minority: votes.bad_children(winner).filter_map(id).collect(),
        });
        differences.entry(split).or_default().add(sector);
    }
    Ok(differences)
}
