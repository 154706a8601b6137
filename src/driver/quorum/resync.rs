// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Copies to each stale child what it has missed, in the background.
//!
//! A resync runs in *rounds*, which a timer starts while the node is not drained; `pace.rs` has the pauses between them. A round
//! begins in the main loop with [`Quorum::prepare_resync`], and continues in the node's event loop with [`Quorum::resync`]. It counts
//! as a request in flight.
//!
//! Each *chunk* is a repair in the sense of `repair.rs`, so it never puts old data over a newer write. A child that has failed is
//! flushed first: if that fails too, its host may have lost what was not flushed.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::health::Health;
use super::member::Member;
use super::options::ReadPattern;
use super::read::WINNER;
use super::record::Section;
use super::state::Quorum;
use crate::abi::QBR_REQ_MAY_UNMAP;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, Job, Op};
use crate::host::qemu::{report_warning, Bs};
use crate::host::Request;
use crate::range::ByteRange;

/// The largest chunk in bytes. A guest write waits for at most one chunk's write.
const CHUNK: i64 = 1 << 20;
/// The most chunks of a *batch*, which are in flight together: as many as an NBD client sends at once.
const BATCH_CHUNKS: usize = 16;
/// The most bytes of a batch, while the guest is idle and while it is busy.
const BATCH_BYTES: i64 = 8 << 20;
const BATCH_BYTES_BESIDE_GUEST: i64 = 2 << 20;
/// After this time a round starts no further batch for a child.
const SLICE: Duration = Duration::from_millis(50);

/// What has become of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Copied,
    /// A write or a failure has come in between, or memory is short. A later pass tries again.
    Postponed,
    /// No child in sync can be read, or no version wins a vote.
    Unreadable(ByteRange),
    /// The stale child has failed the write.
    Failed,
}

impl Quorum {
    /// Schedules a round, after something has happened to a child. Any thread.
    pub(super) fn wake_resync(&self) {
        self.pace.wake(&self.node);
    }

    /// Whether a child is the way to a secondary of COLO, or is about to be.
    pub(super) fn leads_to_secondary(&self, index: usize) -> bool {
        let leads = |member: &Member| member.is_secondary() || (index > 0 && member.child.is_replication());
        self.members().get(index).is_some_and(leads)
    }

    /// The indices of the other children that have neither failed nor are silent.
    pub(super) fn working_children_besides(&self, index: usize) -> Vec<usize> {
        let members = self.members().iter().enumerate();
        members
            .filter(|(other, member)| *other != index && !member.is_faulty())
            .map(|(other, _)| other)
            .collect()
    }

    /// Whether a round has something to do for a child.
    pub(super) fn needs_resync(&self, bs: Bs, index: usize) -> bool {
        let has_work = |member: &Member| {
            let needs_flush = member.history().needs_flush;
            needs_flush
                || member.error().is_some()
                || self.missed.first_lacking(self.list(), member.child, writable_range(bs, member)).is_some()
        };
        bs.is_writable() && self.members().get(index).is_some_and(has_work) && !self.leads_to_secondary(index)
    }

    /// Begins a round: announces changes, and takes the permission to write. Returns whether [`Quorum::resync`] has to follow.
    /// In a coroutine of the main loop.
    pub fn prepare_resync(&self, bs: Bs) -> bool {
        let are_in_sync = self.announce_changes(bs);
        let has_work = || (0..self.list().len()).any(|index| self.needs_resync(bs, index));
        if has_work() {
            let may_write = self.take_write_permission(bs);
            self.is_resyncing.store(may_write, Ordering::Relaxed);
            if !may_write {
                self.pace.go_on(&self.node, false, Duration::ZERO);
            }
            return may_write;
        }
        if !self.options.rewrite_corrupted {
            self.repairs.stop_tracking();
        }
        self.drop_write_permission();
        if are_in_sync {
            self.remove_obsolete_records(bs);
        }
        self.pace.stop();
        // Nothing else tells when a silent child answers.
        let needs_a_look =
            |member: &Member| self.health(bs, member) == Health::Silent || self.has_changed(bs, member);
        if has_work() || self.members().iter().any(needs_a_look) {
            self.wake_resync();
        }
        false
    }

    /// The rest of a round. Schedules the next one. In a coroutine of the node's event loop.
    // DIVERGES: a child that has missed writes gets them in the background; with the C driver it stays stale.
    pub async fn resync(&self, rq: &Request, bs: Bs) {
        let began = Instant::now();
        let mut has_progressed = false;
        if self.repairs.start_tracking() {
            for (index, member) in self.members().iter().enumerate() {
                if self.needs_resync(bs, index) && !member.is_silent() && !self.node.is_quiesced() {
                    has_progressed |= self.resync_child(rq, bs, index, member).await;
                }
            }
        }
        self.is_resyncing.store(false, Ordering::Relaxed);
        self.pace.go_on(&self.node, has_progressed, began.elapsed());
    }

    /// One child's part of a round. Returns whether data was copied.
    async fn resync_child(&self, rq: &Request, bs: Bs, index: usize, member: &Member) -> bool {
        let began = Instant::now();
        let mut failure = member.failure();
        if failure.is_some() && !self.flush_child(rq, index, member).await {
            return false;
        }
        let mut has_progressed = false;
        while !self.node.is_quiesced() && !member.is_secondary() {
            // A single chunk shows whether a child that has failed takes writes again.
            let chunks = self.next_batch(bs, member, if failure.is_some() { 1 } else { BATCH_CHUNKS });
            if chunks.is_empty() {
                let needs_flush = member.history().needs_flush;
                if !needs_flush || self.flush_child(rq, index, member).await {
                    member.recover(failure);
                    member.history().is_stall_reported = false;
                }
                break;
            }
            let copy = async |rq: &Request, chunk| self.copy_chunk(rq, index, member, chunk).await;
            let outcomes = rq.join_all(chunks.into_iter(), copy).await;
            report_stall(bs, member, &outcomes);
            has_progressed |= outcomes.contains(&Outcome::Copied);
            if outcomes.contains(&Outcome::Failed) {
                break;
            }
            member.recover(failure.take());
            if !outcomes.contains(&Outcome::Copied) || self.pace.is_guest_busy() || began.elapsed() > SLICE {
                break;
            }
        }
        has_progressed
    }

    /// Up to `count` chunks that the child lacks, from its cursor on, or from the start if there is none behind the cursor. The
    /// cursor moves on whatever becomes of the chunks, so one that always fails doesn't hold up the others.
    fn next_batch(&self, bs: Bs, member: &Member, count: usize) -> Vec<ByteRange> {
        let all = writable_range(bs, member);
        let first_from = |offset| self.missed.first_lacking(self.list(), member.child, all.advance(offset));
        let mut budget = if self.pace.is_guest_busy() { BATCH_BYTES_BESIDE_GUEST } else { BATCH_BYTES };
        let cursor = member.history().cursor;
        let mut next = first_from(cursor).or_else(|| first_from(0));
        let mut chunks = Vec::new();
        while let Some(range) = next.filter(|_| chunks.len() < count && budget > 0) {
            let chunk = range.truncate(CHUNK.saturating_sub(range.offset().rem_euclid(CHUNK)));
            budget = budget.saturating_sub(chunk.bytes());
            member.history().cursor = chunk.end();
            chunks.push(chunk);
            next = first_from(chunk.end());
        }
        chunks
    }

    /// Flushes one child. Returns whether that has succeeded.
    async fn flush_child(&self, rq: &Request, index: usize, member: &Member) -> bool {
        let Ok(mut operations) = self.pool.acquire_empty(self.list().len()) else { return false };
        let job = Job { op: Op::Flush, range: ByteRange::EMPTY, event: None };
        let copies = self.missed.copies();
        if self.run_on(rq, &mut operations, job, index, member).await.is_err() {
            self.missed.note_loss(self.list(), member.child, &self.working_children_besides(index), false);
            return false;
        }
        self.missed.note_flush(member.child, copies);
        member.history().needs_flush = false;
        true
    }

    /// Runs a job on one child, and records its failure.
    async fn run_on(
        &self,
        rq: &Request,
        operations: &mut ChildOperations,
        job: Job<'_>,
        index: usize,
        member: &Member,
    ) -> Result<i64, Errno> {
        self.run(rq, operations, job, 0, |other| other == index).await?;
        operations.result(index).inspect_err(|errno| member.set_error(Some(*errno)))
    }

    /// Copies one chunk to a child. Zeroes are written as such, so that the child stays thin.
    async fn copy_chunk(&self, rq: &Request, index: usize, member: &Member, chunk: ByteRange) -> Outcome {
        let (reading, began) = (self.repairs.begin_read(chunk), self.missed.epoch());
        // Writes that have ended since the batch was chosen may have changed the record.
        let section = self.missed.first_section(self.list(), chunk);
        let range = section.range;
        if !self.missed.lacks(member.child, range) {
            return Outcome::Postponed;
        }
        let Ok(mut operations) = self.buffers(rq, range.len()).await else { return Outcome::Postponed };
        let read = self.read_newest(rq, &mut operations, section).await;
        if !reading.begin_repair() {
            return Outcome::Postponed;
        }
        let Some((from, sources)) = read else { return Outcome::Unreadable(range) };
        let op = if is_zero(operations.bytes(from, range.len())) {
            Op::WriteZeroes(QBR_REQ_MAY_UNMAP)
        } else {
            Op::Copy { from, flags: 0 }
        };
        if self.run_on(rq, &mut operations, Job { op, range, event: None }, index, member).await.is_err() {
            return Outcome::Failed;
        }
        {
            let mut history = member.history();
            (history.needs_flush, history.copied) = (true, history.copied.saturating_add(range.bytes()));
        }
        if self.missed.note_copy(self.list(), member.child, range, began, &sources) {
            Outcome::Copied
        } else {
            Outcome::Postponed
        }
    }

    /// Reads a section from the children that are in sync there. With the pattern `quorum` as many of them as the threshold must
    /// agree, or all: the copy gives their data one more vote.
    /// Returns the slot that has the data, and the indices of the children in sync that have answered.
    async fn read_newest(
        &self,
        rq: &Request,
        operations: &mut ChildOperations,
        section: Section,
    ) -> Option<(usize, Vec<usize>)> {
        let job = Job { op: Op::Read, range: section.range, event: None };
        let is_in_sync = |index: usize| !section.outdated.contains(&index);
        self.run(rq, operations, job, 1, is_in_sync).await.ok()?;
        let has_answered = |index: &usize| is_in_sync(*index) && operations.result(*index).is_ok();
        let sources: Vec<usize> = (0..self.list().len()).filter(has_answered).collect();
        let (first, others) = sources.split_first()?;
        let content = |index: &usize| operations.bytes(*index, job.range.len());
        if self.options.pattern == ReadPattern::Fifo {
            return Some((*first, sources));
        }
        let in_sync = self.list().len().saturating_sub(section.outdated.len());
        if sources.len() < self.options.threshold.min(in_sync) {
            return None;
        }
        if others.iter().all(|other| content(other) == content(first)) {
            return Some((*first, sources));
        }
        self.vote(operations, &[section])?;
        Some((WINNER, sources))
    }
}

/// The part of the node that can be written to a child: a short child grows only if the node's users may resize.
fn writable_range(bs: Bs, member: &Member) -> ByteRange {
    if member.child.may_grow() {
        bs.whole()
    } else {
        bs.whole().truncate(member.child.known_length())
    }
}

/// Warns once per resync if a chunk has no source.
fn report_stall(bs: Bs, member: &Member, outcomes: &[Outcome]) {
    for outcome in outcomes {
        let Outcome::Unreadable(range) = outcome else { continue };
        if !std::mem::replace(&mut member.history().is_stall_reported, true) {
            report_warning(&format!(
                "quorum node '{}': the resync of {} can't get {} bytes at offset {}, as the children that are in sync there fail or \
                 disagree; it goes on trying",
                bs.name(),
                member.label(),
                range.bytes(),
                range.offset()
            ));
        }
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROES.len()).all(|piece| ZEROES.starts_with(piece))
}
