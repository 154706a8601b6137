// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changes the length of a set. The superblocks have the length, and a member that works is never shorter.

use super::store::{Metadata, Retries};
use crate::abi::{QBR_REQ_MAY_UNMAP, QBR_REQ_ZERO_WRITE};
use crate::driver::quorum::error::Error;
use crate::driver::quorum::ledger::{ChildId, Event};
use crate::driver::quorum::mirror::Replica;
use crate::driver::quorum::superblock::{DATA_OFFSET, MAX_SIZE};
use crate::errno::{Errno, ToErrno};
use crate::host::Request;
use crate::host::graph::{FailedOp, Failure, Job, NewLength, Op};
use crate::range::ByteRange;

const SECTOR: i64 = 512;

/// Makes room for a write up to `end`, as qcow2 does beyond the end of its file. The disk grows by whole
/// chunks, so that few writes wait. A member that can't grow fails.
#[cold]
pub(crate) async fn grow(metadata: &Metadata, rq: &Request, end: i64) -> Result<(), Errno> {
    let mut retries = Retries::default();
    loop {
        let began = metadata.mirror().now();
        match try_to_grow(metadata, rq, end).await {
            Err(errno) if errno != Errno::ENOSPC && metadata.has_stand_in(rq, began, &mut retries).await => {}
            result => return result,
        }
    }
}

async fn try_to_grow(metadata: &Metadata, rq: &Request, end: i64) -> Result<(), Errno> {
    let (mirror, _updating) = (metadata.mirror(), metadata.updates.write(rq).await?);
    if end <= mirror.whole().end() {
        return Ok(());
    }
    let chunk = metadata.with_set(|set| set.chunk()).filter(|_| end <= MAX_SIZE).ok_or(Errno::EFBIG)?;
    // A device may have room for the write, and not for the chunk.
    let lengths =
        mirror.replicas().iter().filter(|replica| replica.works()).map(|replica| mirror.length_of(replica));
    let bytes = lengths
        .filter(|length| *length >= end)
        .fold(ByteRange::between(0, end).widen_to(chunk).end(), i64::min);
    let length = NewLength { bytes, exact: false, preallocation: 0, flags: 0 };
    extend(metadata, rq, length, false).await.map_err(|error| error.errno())
}

/// Resizes the disk. It grows only if all members that work can; the others follow when they return. If the
/// superblocks can't store the new length, the old one stays.
pub(crate) async fn resize(metadata: &Metadata, rq: &Request, length: NewLength) -> Result<(), Error> {
    let _change = metadata.kept().begin_change(rq).await?;
    let (mirror, _updating) = (metadata.mirror(), metadata.updates.write(rq).await?);
    let (old, bytes) =
        (mirror.whole().end(), ByteRange::between(0, length.bytes.min(MAX_SIZE)).widen_to(SECTOR).end());
    if length.bytes > MAX_SIZE {
        return Err(Errno::EFBIG.into());
    }
    let is_shrink = bytes < old && (length.exact || bytes < mirror.bs().known_length());
    if bytes > old {
        extend(metadata, rq, NewLength { bytes, ..length }, true).await?;
    } else if is_shrink {
        // The ledger keeps what it knows of the end of the disk until the record is committed.
        metadata.with_set(|set| set.resize(bytes));
    }
    let settled = metadata.settle_alone(rq).await;
    if let Some(end) = if settled.is_ok() { is_shrink.then_some(bytes) } else { Some(old) } {
        set_size(metadata, end, ByteRange::ALL.advance(end), &[]);
    }
    settled?;
    for replica in mirror.replicas().iter().filter(|replica| is_shrink && replica.works()) {
        // This only gives space back: a member may be longer than the disk.
        let bytes = mirror.whole().end().saturating_add(DATA_OFFSET);
        let _shrunk = replica.child.truncate(NewLength { bytes, exact: true, preallocation: 0, flags: 0 });
    }
    Ok(())
}

/// Gives the members that work durable zeroes up to the new length, and makes that the length of the disk.
/// The caller holds `updates`.
async fn extend(metadata: &Metadata, rq: &Request, length: NewLength, needs_all: bool) -> Result<(), Error> {
    let (fanout, mirror) = (metadata.fanout(), metadata.mirror());
    let added = ByteRange::between(mirror.whole().end(), length.bytes);
    // What a member has had beyond the end of the disk may be anything. So may what an encrypted one gains.
    let used =
        |replica: &Replica| if grows_by_zeroes(replica) { mirror.length_of(replica) } else { length.bytes };
    let used: Vec<i64> = mirror.replicas().iter().map(used).collect();
    let mut stuck = Vec::new();
    for replica in
        mirror.replicas().iter().filter(|replica| replica.works() && mirror.length_of(replica) < length.bytes)
    {
        if let Err((errno, reason)) = lengthen(replica, length) {
            if needs_all {
                let outcome = format!("the quorum has {} bytes as before", added.offset());
                return Err(Error::Resize { bytes: length.bytes, reason, outcome, errno });
            }
            stuck.push((replica, errno));
        }
    }
    let is_long = |replica: &Replica| replica.works() && mirror.length_of(replica) >= length.bytes;
    let are_enough = |children: &[ChildId]| {
        let ledger = mirror.ledger();
        children.len() >= mirror.options().threshold
            && children.iter().any(|child| ledger.has_flushed_data(*child))
    };
    let chosen = |chosen: &dyn Fn(&Replica) -> bool| -> Vec<ChildId> {
        mirror.replicas().iter().filter(|replica| chosen(replica)).map(|replica| replica.id).collect()
    };
    let long = chosen(&is_long);
    if !are_enough(&long) {
        return Err(stuck.first().map_or(Errno::EIO, |(_, errno)| *errno).into());
    }
    let is_chosen =
        |index: usize| mirror.replicas().get(index).is_some_and(|replica| long.contains(&replica.id));
    let is_used =
        |index: usize| is_chosen(index) && used.get(index).is_some_and(|used| *used > added.offset());
    let end =
        (0..used.len()).filter(|index| is_used(*index)).filter_map(|index| used.get(index).copied()).max();
    let range = ByteRange::between(added.offset(), end.unwrap_or(0).min(added.end()));
    let mut operations = fanout.slots()?;
    fanout
        .run(rq, &mut operations, Job { op: Op::WriteZeroes(QBR_REQ_MAY_UNMAP), range, event: None }, is_used)
        .await?;
    let unzeroed: Vec<usize> =
        (0..used.len()).filter(|index| is_used(*index) && operations.result(*index).is_err()).collect();
    fanout
        .run(rq, &mut operations, Job { op: Op::Flush, range: ByteRange::EMPTY, event: None }, is_chosen)
        .await?;
    let has_zeroes =
        |index: &usize| is_chosen(*index) && !unzeroed.contains(index) && operations.result(*index).is_ok();
    let done = (0..used.len())
        .filter(has_zeroes)
        .filter_map(|index| mirror.replicas().get(index))
        .map(|replica| replica.id);
    let mut done: Vec<ChildId> = done.collect();
    if are_enough(&done) {
        metadata.check_survivors(rq, &chosen(&|replica| !done.contains(&replica.id))).await?;
        done.retain(|child| mirror.ledger().works(*child));
    }
    if !are_enough(&done) {
        return Err(long.iter().find_map(|child| mirror.ledger().error(*child)).unwrap_or(Errno::EIO).into());
    }
    for (replica, errno) in stuck {
        mirror.failures().push(Failure {
            child: replica.child,
            op: FailedOp::Change,
            range: ByteRange::EMPTY,
            flags: 0,
            errno,
        });
    }
    set_size(metadata, length.bytes, added, &chosen(&|replica| !done.contains(&replica.id)));
    metadata.exclude_short_members();
    Ok(())
}

fn grows_by_zeroes(replica: &Replica) -> bool {
    replica.child.flags().truncate & QBR_REQ_ZERO_WRITE != 0
}

/// Makes a member long enough for a disk of that length. A device refuses with any error, and has no space.
fn lengthen(replica: &Replica, length: NewLength) -> Result<(), (Errno, String)> {
    if !replica.child.may_grow() {
        return Err((Errno::EPERM, format!("{}: {}", replica.label(), Errno::EPERM)));
    }
    let flags = if grows_by_zeroes(replica) { QBR_REQ_ZERO_WRITE } else { 0 };
    let length = NewLength { bytes: length.bytes.saturating_add(DATA_OFFSET), exact: false, flags, ..length };
    replica.child.truncate(length).map_err(|(errno, error)| {
        let errno = if [Errno::ENOTSUP, Errno::EINVAL].contains(&errno) { Errno::ENOSPC } else { errno };
        (errno, format!("{}: {error}", replica.label()))
    })
}

fn set_size(metadata: &Metadata, length: i64, changed: ByteRange, failed: &[ChildId]) {
    metadata.with_set(|set| {
        metadata.mirror().apply(Event::Resized { length, changed, failed });
        metadata.mirror().set_size(length);
        metadata.kept().truncate(changed.offset());
        set.resize(length);
    });
}
