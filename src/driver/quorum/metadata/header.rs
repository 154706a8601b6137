// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads and writes the headers of children. The buffers don't come from the pool, as waiting requests may
//! have exhausted the pool.

use std::collections::BTreeMap;

use crate::abi::QBR_REQ_FUA;
use crate::driver::quorum::fanout::Fanout;
use crate::driver::quorum::ledger::ChildId;
use crate::driver::quorum::mirror::Replica;
use crate::driver::quorum::superblock::{
    CLAIM, COPIES, Candidate, DATA_OFFSET, HEADER_BYTES, Header, LABEL_MAGIC, Label, PARTS, RECORD_BYTES,
    RECORD_MAGIC,
};
use crate::driver::quorum::vote::is_zero;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, Job, Op};
use crate::host::{Mutex, Pooled, Request};
use crate::invariant::OrBroken;
use crate::range::ByteRange;

const SECTOR: usize = 512;
const PAGE: usize = 4096;

/// What the first sector of a child has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// The magic of a member.
    Label,
    /// The sector can't be read, and a record's magic follows. A guest may have written that magic.
    Record,
    Zeroes,
    Data,
}

/// The start of some children, or why it could not be read.
pub(super) type Starts = Vec<(ChildId, Result<Start, Errno>)>;

/// The start of a child. One bad sector must not keep a plain child out of use, so the place of the first
/// record stands in for a first sector that can't be read. `qemu-nbd` ends the connection after a failed
/// read, so the caller may have the record read first.
pub(super) async fn read_start(
    rq: &Request,
    fanout: &Fanout,
    child: ChildId,
    begins_with_record: bool,
) -> Result<Start, Errno> {
    let look = async |offset, magic: &[u8], with_magic| {
        let judge = |bytes: &[u8]| match bytes {
            _ if bytes.starts_with(magic) => with_magic,
            _ if is_zero(bytes) => Start::Zeroes,
            _ => Start::Data,
        };
        let mut starts =
            read(rq, fanout, range(offset, SECTOR), |replica| replica.id == child, judge).await?;
        starts.pop().map_or(Err(Errno::EIO), |(_, start)| start)
    };
    if !begins_with_record && let Ok(start) = look(0, LABEL_MAGIC, Start::Label).await {
        return Ok(start);
    }
    let [first, _] = COPIES;
    let record = look(first, RECORD_MAGIC, Start::Record).await?;
    Ok(look(0, LABEL_MAGIC, Start::Label).await.unwrap_or(record))
}

/// Whether a `chosen` child has more than zeroes in its first MiB, as a disk with a partition table or a file
/// system does.
pub(super) async fn has_data(
    rq: &Request,
    fanout: &Fanout,
    chosen: impl Fn(&Replica) -> bool,
) -> Result<bool, Errno> {
    let blank = read(rq, fanout, ByteRange::between(0, DATA_OFFSET), chosen, is_zero).await?;
    Ok(blank.iter().any(|(_, is_blank)| *is_blank == Ok(false)))
}

/// The headers of some children, or why they could not be read.
pub(super) type Headers = Vec<(ChildId, Result<Candidate, Errno>)>;

/// Reads headers, and learns from one read to the next which part of a header is bad: `qemu-nbd` ends the
/// connection after a failed read, so one attempt can't tell a bad sector from a dead server.
#[derive(Debug, Default)]
pub(super) struct Reader(Mutex<BTreeMap<ChildId, Trouble>>);

/// What the failed reads of one child's header have shown, by the indices of [`PARTS`].
#[derive(Debug, Default, Clone, Copy)]
struct Trouble {
    /// The next read begins with this part, and comes to the part that has failed last.
    first: usize,
    /// The part that has failed right after another one could be read. It is left out.
    bad: Option<usize>,
}

impl Trouble {
    /// The part that is read in that step.
    fn part(self, step: usize) -> Option<usize> {
        (0..PARTS.len())
            .cycle()
            .skip(self.first)
            .take(PARTS.len())
            .filter(|part| Some(*part) != self.bad)
            .nth(step)
    }
}

impl Reader {
    /// The header of each `chosen` child.
    pub(super) async fn read(
        &self,
        rq: &Request,
        fanout: &Fanout,
        chosen: impl Fn(&Replica) -> bool,
    ) -> Result<Headers, Errno> {
        let mirror = fanout.mirror();
        let begin = |replica: &Replica| {
            (replica.id, (self.0.lock().remove(&replica.id).unwrap_or_default(), Ok(vec![0; HEADER_BYTES])))
        };
        let mut headers: BTreeMap<ChildId, (Trouble, Result<Vec<u8>, Errno>)> =
            mirror.replicas().iter().filter(|replica| chosen(replica)).map(begin).collect();
        for (step, (part, (offset, bytes))) in
            (0..PARTS.len()).flat_map(|step| std::iter::repeat(step).zip(PARTS.into_iter().enumerate()))
        {
            let is_due = |replica: &Replica| {
                headers
                    .get(&replica.id)
                    .is_some_and(|(trouble, header)| header.is_ok() && trouble.part(step) == Some(part))
            };
            if !mirror.replicas().iter().any(is_due) {
                continue;
            }
            let range = ByteRange::ALL.advance(offset).truncate(bytes);
            for (child, answer) in read(rq, fanout, range, is_due, <[u8]>::to_vec).await? {
                let Some((trouble, header)) = headers.get_mut(&child) else { continue };
                match (answer, header.as_mut()) {
                    (Ok(bytes), Ok(header)) => {
                        let place = header.iter_mut().skip(ByteRange::between(0, offset).len());
                        place.zip(bytes).for_each(|(place, byte)| *place = byte);
                    }
                    (answer, _) => {
                        let bad = (step > 0).then_some(part).or(trouble.bad);
                        self.0.lock().insert(child, Trouble { first: part.saturating_add(1), bad });
                        *header = answer;
                    }
                }
            }
        }
        let decode = |(child, (trouble, bytes)): (ChildId, (Trouble, Result<Vec<u8>, Errno>))| {
            let unreadable = trouble.bad.and_then(|part| PARTS.get(part)).map(|(offset, _)| *offset);
            let length = mirror.replica_by_id(child).map_or(0, |replica| mirror.length_of(replica));
            (
                child,
                bytes.map(|bytes| Candidate {
                    child,
                    header: Header::decode_without(&bytes, unreadable),
                    length,
                }),
            )
        };
        // A later child has a greater number, so this is the order of the children.
        Ok(headers.into_iter().map(decode).collect())
    }
}

/// Sends a heartbeat. Returns the session that has claimed the member, if the member answers with a claim.
pub(super) async fn heartbeat(rq: &Request, fanout: &Fanout, child: ChildId) -> Option<u64> {
    let replicas = fanout.mirror().replicas();
    let index = replicas.iter().position(|replica| replica.id == child)?;
    let mut operations = ChildOperations::new(replicas.len(), PAGE).ok()?;
    fanout.run_heartbeat(rq, &mut operations, range(CLAIM, SECTOR), index).await.ok()?;
    decode_claim(operations.bytes(index, 0, SECTOR).ok()?).map(|(_, session)| session)
}

fn decode_claim(bytes: &[u8]) -> Option<(Label, u64)> {
    Label::decode(bytes).ok().zip(Label::claim_in(bytes))
}

/// The claims of the members that work: a label and a session.
pub(super) async fn read_claims(
    rq: &Request,
    fanout: &Fanout,
) -> Result<Vec<(ChildId, (Label, u64))>, Errno> {
    let working: Vec<ChildId> = fanout
        .mirror()
        .replicas()
        .iter()
        .filter(|replica| replica.works())
        .map(|replica| replica.id)
        .collect();
    let claims =
        read(rq, fanout, range(CLAIM, SECTOR), |replica| working.contains(&replica.id), decode_claim).await?;
    Ok(claims.into_iter().filter_map(|(child, claim)| Some((child, claim.ok()??))).collect())
}

/// Replaces a child's header by one with this label and without a record, durably.
pub(super) async fn write_label(
    rq: &Request,
    fanout: &Fanout,
    child: ChildId,
    label: Label,
) -> Result<(), Errno> {
    write_padded(rq, fanout, child, range(0, HEADER_BYTES), label.encode()).await
}

/// Writes a member's label again.
pub(super) async fn rewrite_label(
    rq: &Request,
    fanout: &Fanout,
    child: ChildId,
    label: Label,
) -> Result<(), Errno> {
    write_padded(rq, fanout, child, range(0, PAGE), label.encode()).await
}

/// Claims a member for a session.
pub(super) async fn write_claim(
    rq: &Request,
    fanout: &Fanout,
    child: ChildId,
    label: Label,
    session: u64,
) -> Result<(), Errno> {
    write_padded(rq, fanout, child, range(CLAIM, PAGE), label.claimed_by(session)).await
}

/// Writes a record to the `copy` with that index.
pub(super) async fn write_record(
    rq: &Request,
    fanout: &Fanout,
    child: ChildId,
    copy: usize,
    record: &[u8],
) -> Result<(), Errno> {
    let offset = *COPIES.get(copy).or_broken()?;
    write_padded(rq, fanout, child, range(offset, RECORD_BYTES), record.to_vec()).await
}

/// Writes with FUA.
async fn write_padded(
    rq: &Request,
    fanout: &Fanout,
    child: ChildId,
    range: ByteRange,
    mut bytes: Vec<u8>,
) -> Result<(), Errno> {
    bytes.resize(range.len(), 0);
    let replicas = fanout.mirror().replicas();
    let index = replicas.iter().position(|replica| replica.id == child).ok_or(Errno::EIO)?;
    let mut operations = ChildOperations::new(replicas.len(), range.len().next_multiple_of(PAGE))?;
    operations.store(0, &bytes)?;
    let job = Job { op: Op::Copy { from: 0, flags: QBR_REQ_FUA }, range, event: None };
    fanout.run_on_headers(rq, &mut operations, job, |other| other == index).await?;
    operations.result(index).map(drop)
}

fn range(offset: i64, bytes: usize) -> ByteRange {
    ByteRange::ALL.advance(offset).truncate(i64::try_from(bytes).unwrap_or(0))
}

async fn read<T>(
    rq: &Request,
    fanout: &Fanout,
    range: ByteRange,
    chosen: impl Fn(&Replica) -> bool,
    decode: impl Fn(&[u8]) -> T,
) -> Result<Vec<(ChildId, Result<T, Errno>)>, Errno> {
    let replicas = fanout.mirror().replicas();
    let mut operations = ChildOperations::new(replicas.len(), range.len().next_multiple_of(PAGE))?;
    let job = Job { op: Op::Read, range, event: None };
    fanout.run_on_headers(rq, &mut operations, job, |index| replicas.get(index).is_some_and(&chosen)).await?;
    let answer = |(index, replica): (usize, &Replica)| {
        (replica.id, operations.result(index).and(operations.bytes(index, 0, range.len())).map(&decode))
    };
    Ok(replicas.iter().enumerate().filter(|(_, replica)| chosen(replica)).map(answer).collect())
}
