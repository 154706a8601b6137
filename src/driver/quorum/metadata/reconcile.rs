// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Makes the members equal in the ranges that were being written at a crash.
//!
//! Each member that was current has all flushed data, so each of their versions is valid. They vote on each sector, and the losers are
//! rewritten. The resync does that for all ranges. A read does it first for its own range, so the guest never sees a sector change.

use super::store::Metadata;
use crate::abi::QBR_REQ_FUA;
use crate::driver::quorum::fanout::{Tally, Tracked, WINNER};
use crate::driver::quorum::ledger::{ChildId, Event, Ranges, Section};
use crate::driver::quorum::mirror::Member;
use crate::errno::Errno;
use crate::host::graph::{Job, Op, QuorumEvent, QuorumOp};
use crate::host::Request;
use crate::range::ByteRange;

/// The most bytes of one step.
const CHUNK: i64 = 1 << 20;

/// What has become of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reconciliation {
    /// Nothing is left to do before the offset `end`. These children were rewritten, each with that many bytes.
    Done { end: i64, rewritten: Vec<(ChildId, i64)> },
    /// A write or a failure has come in between.
    Disturbed,
    /// Too few members could read this part.
    Unreadable(ByteRange, Errno),
}

/// Reconciles the first unreconciled section of a range of whole sectors.
///
/// # Errors
/// `ENOMEM`; that of a member, if the superblocks can't be written.
pub(crate) async fn reconcile(
    metadata: &Metadata,
    rq: &Request,
    range: ByteRange,
) -> Result<Reconciliation, Errno> {
    let mirror = metadata.mirror();
    // Two votes with different voters could have different winners.
    let _voting = metadata.votes.lock(rq, range.offset().unsigned_abs()..range.end().unsigned_abs()).await?;
    let reading = metadata.fanout().repairs().begin_read(range);
    let Some(mut section) = mirror.ledger().first_unreconciled(range) else {
        return Ok(Reconciliation::Done { end: range.end(), rewritten: Vec::new() });
    };
    section.range = section.range.truncate(CHUNK);
    let (range, mut outcome) =
        (section.range, Reconciliation::Done { end: section.range.end(), rewritten: Vec::new() });
    if section.sources.len() > 1 {
        outcome = vote(metadata, rq, section, &reading).await?;
    }
    if matches!(outcome, Reconciliation::Done { .. }) {
        // After another crash a member that has kept another version must not be a source.
        if mirror.bs().is_writable() && metadata.ask(|set, ledger| set.overrates(ledger, range)) == Some(true)
        {
            metadata.settle(rq).await?;
        }
        mirror.apply(Event::Reconciled(range));
    }
    Ok(outcome)
}

/// Leaves only sources that have the winning version of each sector durably.
async fn vote(
    metadata: &Metadata,
    rq: &Request,
    section: Section,
    reading: &Tracked<'_>,
) -> Result<Reconciliation, Errno> {
    let (fanout, mirror, range) = (metadata.fanout(), metadata.mirror(), section.range);
    let mut operations = fanout.buffers(rq, range.len()).await?;
    let (began, witnesses) = (mirror.now(), &section.sources.clone());
    let sources: Vec<(usize, &Member)> =
        mirror.members().iter().enumerate().filter(|(_, member)| witnesses.contains(&member.id)).collect();
    let is_source = |index| sources.iter().any(|(source, _)| *source == index);
    fanout.run(rq, &mut operations, Job { op: Op::Read, range, event: None }, is_source).await?;
    let (answered, mute): (Vec<_>, Vec<_>) =
        sources.iter().partition(|(index, _)| operations.result(*index).is_ok());
    if answered.is_empty() || !mirror.ledger().can_reconcile() {
        return Ok(Reconciliation::Unreadable(range, fanout.error_of(&operations)));
    }
    let tally = Tally::count(&mut operations, &answered, &[section]);
    let has_answered = |index| answered.iter().any(|(own, _)| *own == index);
    if mirror.has_revised(has_answered, began) || !(tally.losers.is_empty() || reading.begin_repair()) {
        return Ok(Reconciliation::Disturbed);
    }
    let may_write =
        mirror.bs().is_writable() && answered.iter().all(|(_, member)| member.child.may_be_written());
    let job = Job { op: Op::Copy { from: WINNER, flags: QBR_REQ_FUA }, range, event: None };
    if may_write && !tally.losers.is_empty() {
        let _syncing = metadata.updates.read(rq).await?;
        fanout.run(rq, &mut operations, job, |index| tally.losers.contains(&index)).await?;
    }
    let mut outdated: Vec<_> =
        mute.iter().map(|(_, member)| (member.id, Ranges::from_iter([range]))).collect();
    let mut rewritten = Vec::new();
    for (index, member) in answered {
        let lost: Ranges =
            tally.differences.iter().filter(|(own, _)| *own == index).map(|(_, part)| *part).collect();
        let Some(first) = lost.iter().next() else { continue };
        QuorumEvent::new(QuorumOp::Read, first).bad(member.child, None);
        if may_write && operations.result(index).is_ok() {
            rewritten.push((member.id, range.bytes()));
        } else {
            outdated.push((member.id, lost));
        }
    }
    // Not through the flight recorder, which a dead member would fill.
    for (child, ranges) in &outdated {
        mirror.edit(|ledger| ledger.apply(Event::Distrusted { child: *child, ranges, witnesses }));
    }
    Ok(Reconciliation::Done { end: range.end(), rewritten })
}
