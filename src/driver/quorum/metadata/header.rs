// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads and writes the headers of children. The buffers don't come from the pool, as the requests that wait may hold all of that.

use crate::abi::QBR_REQ_FUA;
use crate::driver::quorum::fanout::Fanout;
use crate::driver::quorum::ledger::ChildId;
use crate::driver::quorum::mirror::Member;
use crate::driver::quorum::superblock::{
    Candidate, Header, Label, CLAIM, COPIES, DATA_OFFSET, HEADER_BYTES, LABEL_MAGIC, RECORD_BYTES,
    RECORD_MAGIC,
};
use crate::driver::quorum::vote::is_zero;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, Job, Op};
use crate::host::{Pooled, Request};
use crate::range::ByteRange;

const SECTOR: usize = 512;
const PAGE: usize = 4096;

/// What the first sector of a child has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// The magic of a member.
    Label,
    Zeroes,
    Data,
}

/// The start of some children, or why it could not be read.
pub(super) type Starts = Vec<(ChildId, Result<Start, Errno>)>;

/// The start of each `chosen` child.
pub(super) async fn read_starts(
    rq: &Request,
    fanout: &Fanout,
    chosen: impl Fn(&Member) -> bool,
) -> Result<Starts, Errno> {
    let judge = |magic: &[u8], bytes: &[u8]| match bytes {
        _ if bytes.starts_with(magic) => Start::Label,
        _ if is_zero(bytes) => Start::Zeroes,
        _ => Start::Data,
    };
    let mut starts = read(rq, fanout, range(0, SECTOR), chosen, |bytes| judge(LABEL_MAGIC, bytes)).await?;
    // One bad sector must not keep a plain child out of use.
    let failed: Vec<ChildId> =
        starts.iter().filter(|(_, start)| start.is_err()).map(|(child, _)| *child).collect();
    if !failed.is_empty() {
        let ([first, _], has_failed) = (COPIES, |member: &Member| failed.contains(&member.id));
        starts.retain(|(_, start)| start.is_ok());
        starts.extend(
            read(rq, fanout, range(first, SECTOR), has_failed, |bytes| judge(RECORD_MAGIC, bytes)).await?,
        );
    }
    Ok(starts)
}

/// Whether a `chosen` child has more than zeroes in its first MiB, as a disk with a partition table or a file system does.
pub(super) async fn has_data(
    rq: &Request,
    fanout: &Fanout,
    chosen: impl Fn(&Member) -> bool,
) -> Result<bool, Errno> {
    let blank = read(rq, fanout, ByteRange::between(0, DATA_OFFSET), chosen, is_zero).await?;
    Ok(blank.iter().any(|(_, is_blank)| *is_blank == Ok(false)))
}

/// The header of each `chosen` child.
pub(super) async fn read_headers(
    rq: &Request,
    fanout: &Fanout,
    chosen: impl Fn(&Member) -> bool,
) -> Result<Vec<(ChildId, Result<Candidate, Errno>)>, Errno> {
    // A bad sector between the label and the copies must not matter.
    let mut headers = read(rq, fanout, range(0, SECTOR), chosen, |bytes| bytes.to_vec()).await?;
    for (offset, length) in [(CLAIM, SECTOR), (COPIES[0], RECORD_BYTES), (COPIES[1], RECORD_BYTES)] {
        let is_readable =
            |member: &Member| headers.iter().any(|(child, bytes)| *child == member.id && bytes.is_ok());
        for (child, copy) in
            read(rq, fanout, range(offset, length), is_readable, |bytes| bytes.to_vec()).await?
        {
            for (_, header) in headers.iter_mut().filter(|(own, _)| *own == child) {
                *header = header.clone().and_then(|mut bytes| {
                    bytes.resize(ByteRange::between(0, offset).len(), 0);
                    Ok([bytes, copy.clone()?].concat())
                });
            }
        }
    }
    let mirror = fanout.mirror();
    let length = |child| mirror.member_by_id(child).map_or(0, |member| mirror.length_of(member));
    let decode =
        |child, bytes: Vec<u8>| Candidate { child, header: Header::decode(&bytes), length: length(child) };
    Ok(headers.into_iter().map(|(child, bytes)| (child, bytes.map(|bytes| decode(child, bytes)))).collect())
}

/// The sessions that have claimed the members that work.
pub(super) async fn read_claims(rq: &Request, fanout: &Fanout) -> Result<Vec<(ChildId, u64)>, Errno> {
    let working: Vec<ChildId> =
        fanout.mirror().members().iter().filter(|member| member.works()).map(|member| member.id).collect();
    let claims =
        read(rq, fanout, range(CLAIM, SECTOR), |member| working.contains(&member.id), Label::claim_in)
            .await?;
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

async fn write_padded(
    rq: &Request,
    fanout: &Fanout,
    child: ChildId,
    range: ByteRange,
    mut bytes: Vec<u8>,
) -> Result<(), Errno> {
    bytes.resize(range.len(), 0);
    if write(rq, fanout, range, &bytes, &[child]).await?.is_empty() {
        return Err(fanout.mirror().ledger().error(child).unwrap_or(Errno::EIO));
    }
    Ok(())
}

/// Writes a record to one copy on each target. Returns the children that have stored it durably.
pub(super) async fn write_record(
    rq: &Request,
    fanout: &Fanout,
    bytes: &[u8],
    targets: &[(ChildId, usize)],
) -> Result<Vec<ChildId>, Errno> {
    let children = |copy| targets.iter().filter(|(_, own)| *own == copy).map(|(child, _)| *child).collect();
    let groups = COPIES.into_iter().enumerate().map(|(copy, offset)| (offset, children(copy)));
    let groups: Vec<(i64, Vec<ChildId>)> =
        groups.filter(|(_, children): &(_, Vec<_>)| !children.is_empty()).collect();
    let write_copy = async |rq: &Request, (offset, children): &(i64, Vec<ChildId>)| {
        write(rq, fanout, range(*offset, RECORD_BYTES), bytes, children).await
    };
    let stored: Result<Vec<_>, Errno> = rq.join_all(groups.iter(), write_copy).await.into_iter().collect();
    Ok(stored?.concat())
}

fn range(offset: i64, bytes: usize) -> ByteRange {
    ByteRange::ALL.advance(offset).truncate(i64::try_from(bytes).unwrap_or(0))
}

async fn read<T>(
    rq: &Request,
    fanout: &Fanout,
    range: ByteRange,
    chosen: impl Fn(&Member) -> bool,
    decode: impl Fn(&[u8]) -> T,
) -> Result<Vec<(ChildId, Result<T, Errno>)>, Errno> {
    let members = fanout.mirror().members();
    let mut operations = ChildOperations::new(members.len(), range.len().next_multiple_of(PAGE))?;
    let job = Job { op: Op::Read, range, event: None };
    fanout.run_on_headers(rq, &mut operations, job, |index| members.get(index).is_some_and(&chosen)).await?;
    let answer = |(index, member): (usize, &Member)| {
        (member.id, operations.result(index).map(|_| decode(operations.bytes(index, range.len()))))
    };
    Ok(members.iter().enumerate().filter(|(_, member)| chosen(member)).map(answer).collect())
}

async fn write(
    rq: &Request,
    fanout: &Fanout,
    range: ByteRange,
    bytes: &[u8],
    children: &[ChildId],
) -> Result<Vec<ChildId>, Errno> {
    let members = fanout.mirror().members();
    let is_chosen = |index: usize| members.get(index).is_some_and(|member| children.contains(&member.id));
    let mut operations = ChildOperations::new(members.len(), range.len().next_multiple_of(PAGE))?;
    operations.store(0, bytes);
    let job = Job { op: Op::Copy { from: 0, flags: QBR_REQ_FUA }, range, event: None };
    fanout.run_on_headers(rq, &mut operations, job, is_chosen).await?;
    let stored = members
        .iter()
        .enumerate()
        .filter(|(index, _)| is_chosen(*index) && operations.result(*index).is_ok());
    Ok(stored.map(|(_, member)| member.id).collect())
}
