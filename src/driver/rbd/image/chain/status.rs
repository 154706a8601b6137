// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which ranges of one image have objects. Runs in coroutines. Source: RBD format document, section 21.

use crate::driver::rbd::cluster::window::{WINDOW, for_each};
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::format::object_map::{ObjectMap, State};
use crate::driver::rbd::format::striping::{Layout, ObjectRange};
use crate::errno::Errno;
use crate::host::Request;
use crate::range::{ByteRange, Exact};

/// What the beginning of a range holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockStatus {
    /// How far the status reaches, in bytes.
    pub bytes: i64,
    /// Whether these bytes read as zeroes because no object has them.
    pub zero: bool,
}

/// How many pieces one query looks at; the block layer asks again for the rest.
const MAX_PIECES: usize = 1024;
/// How many objects of a set that is larger than a window count as one window.
const MAX_SET: u64 = 64;
/// How many entries of an object map one call looks at.
const MAX_ENTRIES: u64 = 1 << 20;

/// The status of the beginning of a range, from that of its pieces. The first pieces are short, as the stats
/// past the end of a status are wasted, and the next query sends them again.
///
/// # Errors
/// Those of `find`.
pub(super) async fn by_pieces<E>(
    layout: Layout,
    range: ByteRange,
    mut find: impl AsyncFnMut(ByteRange) -> Result<BlockStatus, E>,
) -> Result<BlockStatus, E> {
    let (mut status, mut sets) = (BlockStatus { bytes: 0, zero: false }, 2);
    for _ in 0..MAX_PIECES {
        let piece = first_sets(layout, range.advance(status.bytes), sets);
        let found = find(piece).await?;
        if status.bytes > 0 && found.zero != status.zero {
            break;
        }
        status = BlockStatus { bytes: status.bytes.plus(found.bytes), ..found };
        if found.bytes < piece.bytes() || status.bytes == range.bytes() {
            break;
        }
        sets = sets.saturating_mul(4);
    }
    Ok(status)
}

/// The status of the beginning of a range, by asking for each object of one window. Calls `missing` with the
/// number of each object that does not exist.
///
/// # Errors
/// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
/// blocklisting.
pub(super) async fn by_stat(
    rq: &Request,
    data: &DataObjects,
    range: ByteRange,
    mut missing: impl FnMut(u64),
) -> Result<BlockStatus, Errno> {
    let layout = data.layout();
    // For each object set: its number, and its status in the range.
    let mut sets: Vec<(u64, BlockStatus)> = Vec::new();
    let completed = |object: &ObjectRange, ret| {
        let zero = match Errno::check(ret) {
            Err(errno) if errno != Errno::ENOENT => return Err(errno),
            found => found.is_err(),
        };
        if zero {
            missing(object.object);
        }
        let number = object.object.checked_div(layout.stripe_count()).unwrap_or(0);
        let bytes = i64::try_from(object.length).unwrap_or(0);
        match sets.last_mut() {
            Some((last, set)) if *last == number => {
                *set = BlockStatus { bytes: set.bytes.plus(bytes), zero: set.zero && zero };
            }
            _ => sets.push((number, BlockStatus { bytes, zero })),
        }
        Ok(())
    };
    let objects = layout.objects(first_sets(layout, range, i64::MAX));
    for_each(rq, objects, |object| Ok(data.stat(rq, object.object)), completed).await?;
    let zero = sets.first().is_some_and(|(_, set)| set.zero);
    let bytes = sets.iter().take_while(|(_, set)| set.zero == zero).map(|(_, set)| set.bytes).sum();
    Ok(BlockStatus { bytes, zero })
}

/// The beginning of a range, up to the end of its first `sets` object sets, or of those that one window of
/// operations covers.
fn first_sets(layout: Layout, range: ByteRange, sets: i64) -> ByteRange {
    let set_size = i64::try_from(layout.set_size()).unwrap_or(i64::MAX);
    let count = i64::try_from(layout.stripe_count()).unwrap_or(i64::MAX);
    let sets = i64::try_from(WINDOW).unwrap_or(1).checked_div(count).unwrap_or(1).clamp(1, sets);
    let in_set = range.offset().checked_rem(set_size).unwrap_or(0);
    at_most(layout, range.truncate(set_size.saturating_mul(sets).saturating_sub(in_set)), MAX_SET)
}

/// The beginning of a range that touches about `objects` objects at most. The header chooses the size of the
/// image and of its object sets.
fn at_most(layout: Layout, range: ByteRange, objects: u64) -> ByteRange {
    let step = if layout.stripe_count() > objects { layout.stripe_unit() } else { layout.object_size() };
    range.truncate(i64::try_from(step.saturating_mul(objects)).unwrap_or(i64::MAX))
}

/// The status of the beginning of a range by an object map.
pub(super) fn by_map(layout: Layout, map: &ObjectMap, range: ByteRange) -> BlockStatus {
    let set_size = i64::try_from(layout.set_size()).unwrap_or(i64::MAX);
    let (count, range) = (layout.stripe_count(), at_most(layout, range, MAX_ENTRIES));
    // An object set reads as zeroes if none of its objects in the range exists.
    let is_zero = |part: ByteRange| {
        let absent = |object| map.state(object) == Some(State::Absent);
        if count == 1 {
            return absent(layout.locate(u64::try_from(part.offset()).unwrap_or(0)).0);
        }
        layout.objects(part).all(|object| absent(object.object))
    };
    let part_of = |rest: ByteRange| {
        rest.truncate(set_size.saturating_sub(rest.offset().checked_rem(set_size).unwrap_or(0)))
    };
    let zero = is_zero(part_of(range));
    let mut rest = range;
    while !rest.is_empty() && is_zero(part_of(rest)) == zero {
        rest = rest.advance(part_of(rest).bytes());
    }
    BlockStatus { bytes: rest.offset().minus(range.offset()), zero }
}
