// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Makes the members equal in the ranges that were being written at a crash.
//!
//! Each member that was current has all flushed data, so each of their versions is valid. They vote on each
//! sector, and the losers are rewritten. The resync does that for all ranges. A read does it first for its
//! own range, so the guest never sees a sector change.
//!
//! One side of a tie may be corrupt, and a member that is absent could confirm the other side. So the resync
//! leaves a tie alone until that member is back. Only a read of the sector decides it earlier.

use super::store::Metadata;
use crate::abi::QBR_REQ_FUA;
use crate::driver::quorum::fanout::{Tally, Tracked, WINNER};
use crate::driver::quorum::ledger::{ChildId, Event, Ranges, Section};
use crate::driver::quorum::mirror::{Mirror, Replica};
use crate::errno::Errno;
use crate::host::Request;
use crate::host::graph::{Job, Op, QuorumEvent, QuorumOp};
use crate::range::ByteRange;

/// The most bytes of one step.
const CHUNK: i64 = 1 << 20;

/// What has become of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reconciliation {
    /// Nothing is left to do before the offset `end`. These children were rewritten, each with that many
    /// bytes.
    Done { end: i64, rewritten: Vec<(ChildId, i64)> },
    /// A write or a failure has come in between.
    Disturbed,
    /// Nothing was changed, as these sectors have a tie that an absent member could break.
    Tied(Ranges),
    /// Too few members could read this part.
    Unreadable(ByteRange, Errno),
}

/// Who needs a range to be reconciled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    Read,
    Resync,
}

/// Reconciles the first unreconciled section of a range of whole sectors.
///
/// # Errors
/// `ENOMEM`; that of a member, if the superblocks can't be written.
pub(crate) async fn reconcile(
    metadata: &Metadata,
    rq: &Request,
    range: ByteRange,
    urgency: Urgency,
) -> Result<Reconciliation, Errno> {
    let mirror = metadata.mirror();
    // Two votes with different voters could have different winners.
    let _voting = metadata.votes.lock(rq, range.offsets()).await?;
    let reading = metadata.fanout().repairs().begin_read(range);
    let Some(mut section) = mirror.ledger().first_unreconciled(range) else {
        return Ok(Reconciliation::Done { end: range.end(), rewritten: Vec::new() });
    };
    section.range = section.range.truncate(CHUNK);
    let (range, mut outcome) =
        (section.range, Reconciliation::Done { end: section.range.end(), rewritten: Vec::new() });
    if section.sources.len() > 1 {
        outcome = vote(metadata, rq, section, &reading, urgency).await?;
    }
    if matches!(outcome, Reconciliation::Done { .. }) {
        finish(metadata, rq, range).await?;
    }
    Ok(outcome)
}

/// Like [`reconcile`], without a read, if all sources report zeroes.
///
/// # Errors
/// As for [`reconcile`].
pub(crate) async fn reconcile_hole(
    metadata: &Metadata,
    rq: &Request,
    range: ByteRange,
) -> Result<Reconciliation, Errno> {
    let _voting = metadata.votes.lock(rq, range.offsets()).await?;
    let (mirror, began) = (metadata.mirror(), metadata.mirror().now());
    let Some(Section { range, sources, .. }) = mirror.ledger().first_unreconciled(range) else {
        return Ok(Reconciliation::Done { end: range.end(), rewritten: Vec::new() });
    };
    if !metadata.fanout().have_zeroes(rq, range, &sources).await
        || mirror.ledger().has_revised(&sources, began)
    {
        return Ok(Reconciliation::Disturbed);
    }
    finish(metadata, rq, range).await?;
    Ok(Reconciliation::Done { end: range.end(), rewritten: Vec::new() })
}

/// Records that the sources of the range are equal.
async fn finish(metadata: &Metadata, rq: &Request, range: ByteRange) -> Result<(), Errno> {
    let mirror = metadata.mirror();
    // After another crash a member that has kept another version must not be a source.
    if mirror.may_write() && metadata.ask(|set, ledger| set.overrates(ledger, range)) == Some(true) {
        metadata.settle(rq).await?;
    }
    mirror.apply(Event::Reconciled(range));
    Ok(())
}

/// Leaves only sources that have the winning version of each sector durably.
async fn vote(
    metadata: &Metadata,
    rq: &Request,
    section: Section,
    reading: &Tracked<'_>,
    urgency: Urgency,
) -> Result<Reconciliation, Errno> {
    let (fanout, mirror, range) = (metadata.fanout(), metadata.mirror(), section.range);
    let mut operations = fanout.buffers(rq, range.len()).await?;
    let (began, witnesses) = (mirror.now(), &section.sources.clone());
    let is_source = |(_, replica): &&(usize, &Replica)| witnesses.contains(&replica.id);
    let (has_absent, replicas) = (metadata.absent_count() > 0, mirror.replicas().iter().enumerate());
    let asked: Vec<(usize, &Replica)> = replicas.filter(|own| is_source(&own) || own.1.works()).collect();
    let is_asked = |index| asked.iter().any(|(own, _)| *own == index);
    fanout.run(rq, &mut operations, Job { op: Op::Read, range, event: None }, is_asked).await?;
    let (answered, mute): (Vec<(usize, &Replica)>, Vec<_>) =
        asked.iter().partition(|(index, _)| operations.result(*index).is_ok());
    if !answered.iter().any(|own| is_source(&own)) || !mirror.ledger().can_reconcile() {
        return Ok(Reconciliation::Unreadable(range, fanout.error_of(&operations)));
    }
    let mut tally = Tally::count(&mut operations, &answered, &[section])?;
    // The resync overwrites the other members later.
    tally.losers.retain(|index| answered.iter().filter(is_source).any(|(own, _)| own == index));
    let has_answered = |index| answered.iter().any(|(own, _)| *own == index);
    if mirror.has_revised(has_answered, began) || !(tally.losers.is_empty() || reading.begin_repair()) {
        return Ok(Reconciliation::Disturbed);
    }
    // A member that has just failed gets another chance, unless it can't read these very sectors.
    let may_be_broken = has_absent || (!mute.is_empty() && !tally.ties.covers(range));
    if urgency == Urgency::Resync && !tally.ties.is_empty() && may_be_broken {
        return Ok(Reconciliation::Tied(tally.ties));
    }
    let may_write = mirror.may_write() && answered.iter().all(|(_, replica)| replica.child.may_be_written());
    let job = Job { op: Op::Copy { from: WINNER, flags: QBR_REQ_FUA }, range, event: None };
    if may_write && !tally.losers.is_empty() {
        let _syncing = metadata.updates.read(rq).await?;
        fanout.run(rq, &mut operations, job, |index| tally.losers.contains(&index)).await?;
    }
    let mut outdated: Vec<_> =
        mute.iter().filter(is_source).map(|(_, replica)| (replica.id, Ranges::from_iter([range]))).collect();
    let mut rewritten = Vec::new();
    for (index, replica) in answered.into_iter().filter(|(index, _)| tally.losers.contains(index)) {
        let lost: Ranges =
            tally.differences.iter().filter(|(own, _)| *own == index).map(|(_, part)| *part).collect();
        if let Some(outvoted) = lost.clone().without(&tally.ties).iter().next() {
            QuorumEvent::new(QuorumOp::Read, outvoted).bad(replica.child, None);
        }
        if may_write && operations.result(index).is_ok() {
            rewritten.push((replica.id, range.bytes()));
        } else {
            outdated.push((replica.id, lost));
        }
    }
    let stale: Vec<ChildId> = outdated.iter().map(|(child, _)| *child).collect();
    let (losers, winners): (Vec<_>, Vec<_>) =
        mirror.ledger().with_flushed_data().into_iter().partition(|child| stale.contains(child));
    if may_write && !losers.is_empty() && !winners.is_empty() {
        let _updating = metadata.updates.write(rq).await?;
        metadata.check_survivors(rq, &losers).await?;
        // The winners may have died while the vote waited for another member.
        let have_died = !winners.iter().any(|child| mirror.ledger().works(*child));
        if have_died && winners.iter().any(|child| witnesses.contains(child)) {
            return Ok(Reconciliation::Disturbed);
        }
    }
    for tie in tally.ties.iter() {
        warn_of_tie(
            mirror,
            tie,
            "one version was chosen, which is harmless if the crash has interrupted a write there",
        );
    }
    // Not through the flight recorder, which a dead member would fill.
    for (child, ranges) in &outdated {
        mirror.edit(|ledger| ledger.apply(Event::Distrusted { child: *child, ranges, witnesses }));
    }
    Ok(Reconciliation::Done { end: range.end(), rewritten })
}

/// Logs a tie, and what has become of it.
pub(crate) fn warn_of_tie(mirror: &Mirror, tie: ByteRange, outcome: &str) {
    mirror.stats().warning(&format!(
        "quorum node '{}': after a crash the members differ in {} bytes at offset {}, and the vote is a tie; \
         {outcome}",
        mirror.bs().name(),
        tie.bytes(),
        tie.offset()
    ));
}
