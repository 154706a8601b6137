// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a request does to data objects, and what one operation does to one. No I/O.

use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;

use super::extents::Extents;
use super::new_object::{self, NewObject};
use crate::backend::rados::{AllocHint, Partition, WriteOp};
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::format::object_map::State;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::format::{calls, migration};
use crate::driver::rbd::image::state::WriteContext;
use crate::errno::Errno;
use crate::invariant::{OrBroken, broken};
use crate::iov::Span;
use crate::range::{Exact, as_len, as_u64};

/// The [footprint](Change::footprint) of a change of any bytes.
pub(super) const WHOLE_OBJECT: Range<u64> = 0..u64::MAX;

/// How many bytes a [`Change::Hole`] writes at most.
const PAGE: u64 = 4096;
static ZEROES: [u8; 4096] = [0; _];

/// A change of a range of an object.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Change<'a> {
    /// Writes bytes as they are to be stored: the caller has encrypted them.
    Write(Span<'a>),
    /// Encrypts and writes generations of extents, the oldest first. The extents have offsets of their own.
    Extents(&'a [Arc<Extents>]),
    /// As [`Change::Extents`], with the bytes as they are to be stored.
    Stored(&'a [Arc<Extents>]),
    /// A step of a deep copy: gives an object that has the stored bytes `old`, or is missing, the bytes
    /// `new`.
    Version { old: &'a [u8], new: &'a [u8] },
    /// Truncates the object if the range reaches its end, and zeroes the range otherwise.
    Discard,
    /// Zeroes the range. Unlike a truncation this never makes an object longer.
    Zero,
    /// Zeroes the range with a hole that ends before the object does: the last page is written. An OSD would
    /// turn any other hole into a truncation.
    Hole,
    /// Leaves an empty object, which hides the parent's data.
    CreateAndTruncate,
    /// Removes the object.
    Remove,
    /// Frees zeroes without changing what the object reads as. `block` is the unit in bytes.
    Sparsify { block: u64, remove_empty: bool },
    /// Cuts off the range, which is zeroes up to the object's end.
    Trim,
}

impl<'a> Change<'a> {
    /// The extents of all generations, the oldest generation first; none for other kinds of changes.
    fn extents(self) -> impl Iterator<Item = (u64, &'a [u8])> + Clone {
        let generations = match self {
            Self::Extents(generations) | Self::Stored(generations) => generations,
            _ => &[],
        };
        generations.iter().flat_map(|extents| extents.iter())
    }

    /// Adds the steps of the change to an operation. Of the extents, it adds those whose offset `is_wanted`
    /// accepts.
    fn add_to(
        self,
        op: WriteOp,
        data: &DataObjects,
        range: &ObjectRange,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Result<WriteOp, Errno> {
        let ObjectRange { object, offset, length, .. } = *range;
        let mut extents = self.extents().filter(|(offset, _)| is_wanted(*offset));
        Ok(match self {
            Self::Write(span) => op.write_span(span, offset),
            Self::Extents(_) => extents.try_fold(op, |op, (offset, bytes)| {
                let encrypted = data.encrypted(object, offset, bytes)?;
                Ok::<_, Errno>(op.write(encrypted.as_deref().unwrap_or(bytes), offset))
            })?,
            Self::Stored(_) => extents.fold(op, |op, (offset, bytes)| op.write(bytes, offset)),
            Self::Version { old, new } => new_object::replace(op, old, new)?,
            Self::Discard if is_tail(data, range) => op.truncate(offset),
            Self::Discard | Self::Zero => op.zero(offset, length),
            Self::Hole => {
                let end = offset.plus(length);
                let last = (end.minus(1) / PAGE).saturating_mul(PAGE).max(offset);
                let op = op.write(ZEROES.get(..as_len(end.minus(last))).or_broken()?, last);
                if last > offset { op.zero(offset, last.minus(offset)) } else { op }
            }
            Self::CreateAndTruncate => op.create().truncate(0),
            Self::Remove => op.remove(),
            Self::Sparsify { block, remove_empty } => {
                let call = calls::sparsify(block, remove_empty);
                op.exec(call.class, call.method, &call.input)
            }
            Self::Trim => op.truncate(offset),
        })
    }

    /// The bytes of the object that the change overwrites; empty unless they are contiguous.
    pub(super) fn replaced(self, range: &ObjectRange) -> Range<usize> {
        match self {
            Self::Extents([extents]) | Self::Stored([extents]) => extents.range().unwrap_or_default(),
            Self::Extents(_) | Self::Stored(_) => 0..0,
            _ => as_len(range.offset)..as_len(range.offset.plus(range.length)),
        }
    }

    /// A range of the object outside of which the change leaves all bytes as they are.
    pub(super) fn footprint(self, range: &ObjectRange) -> Range<u64> {
        match self {
            Self::Write(_) | Self::Discard | Self::Zero | Self::Hole => {
                range.offset..range.offset.plus(range.length)
            }
            Self::Extents(_) | Self::Stored(_) => self
                .extents()
                .map(|(offset, bytes)| offset..offset.plus(as_u64(bytes.len())))
                .reduce(|one, other| one.start.min(other.start)..one.end.max(other.end))
                .unwrap_or_default(),
            Self::Version { .. }
            | Self::CreateAndTruncate
            | Self::Remove
            | Self::Sparsify { .. }
            | Self::Trim => WHOLE_OBJECT,
        }
    }

    /// The bytes of a write as they are to be stored, in memory that does not change.
    ///
    /// # Errors
    /// `ENOMEM`; `EINVAL` for a change that is no write; `EIO` if bytes are missing.
    pub(super) fn to_stored(
        self,
        data: &DataObjects,
        range: &ObjectRange,
    ) -> Result<Vec<Arc<Extents>>, Errno> {
        let mut stored = Extents::default();
        match self {
            Self::Write(span) => stored.put(range.offset, span.length(), |to| span.copy_to(to))?,
            Self::Extents(_) if data.crypto.is_some() => {
                for (offset, bytes) in self.extents() {
                    stored.put_bytes(offset, &data.encrypted(range.object, offset, bytes)?.or_broken()?)?;
                }
            }
            Self::Extents(generations) | Self::Stored(generations) => return Ok(generations.to_vec()),
            _ => return Err(Errno::EINVAL),
        }
        Ok(vec![Arc::new(stored)])
    }
}

/// The changes that one request makes.
pub(super) trait Changes {
    /// The ranges of objects: the same ones at each call, in ascending order.
    fn ranges(&self) -> impl Iterator<Item = ObjectRange>
    where
        Self: Sized;

    /// Whether there is more than one range.
    fn has_several(&self) -> bool;

    /// The change of a range. The ranges before it have `at` bytes.
    ///
    /// # Errors
    /// `EINVAL` for a range that is not one of [`Changes::ranges`].
    fn change(&self, range: &ObjectRange, at: usize) -> Result<Change<'_>, Errno>;

    /// The objects of the ranges.
    fn objects(&self) -> impl Iterator<Item = u64>
    where
        Self: Sized,
    {
        self.ranges().map(|range| range.object)
    }
}

/// Changes that two functions describe, as [`Changes::ranges`] and [`Changes::change`] do.
pub(super) fn changes<'a, I, R, C>(ranges: R, change: C) -> impl Changes + use<'a, I, R, C>
where
    I: Iterator<Item = ObjectRange>,
    R: Fn() -> I,
    C: Fn(&ObjectRange, usize) -> Option<Change<'a>>,
{
    FromFns(ranges, change, PhantomData)
}

/// See [`changes`].
struct FromFns<'a, R, C>(R, C, PhantomData<Change<'a>>);

impl<'a, I, R, C> Changes for FromFns<'a, R, C>
where
    I: Iterator<Item = ObjectRange>,
    R: Fn() -> I,
    C: Fn(&ObjectRange, usize) -> Option<Change<'a>>,
{
    fn ranges(&self) -> impl Iterator<Item = ObjectRange> {
        self.0()
    }

    fn has_several(&self) -> bool {
        self.ranges().nth(1).is_some()
    }

    fn change(&self, range: &ObjectRange, at: usize) -> Result<Change<'_>, Errno> {
        self.1(range, at).ok_or(Errno::EINVAL)
    }
}

/// Changes that write generations of extents to objects, which are in ascending order. `change` says whether
/// the bytes have to be encrypted.
pub(super) fn extent_changes<'a, G: AsRef<[Arc<Extents>]>>(
    objects: &'a [(u64, G)],
    change: fn(&'a [Arc<Extents>]) -> Change<'a>,
) -> impl Changes + 'a {
    let range = |(object, generations): &(u64, G)| {
        // Only the length matters: it tells whether a generation fills the object.
        let length = generations.as_ref().iter().map(|extents| extents.bytes()).max().unwrap_or(0);
        ObjectRange::of(*object, 0, as_u64(length))
    };
    changes(
        move || objects.iter().map(range),
        move |range, _| {
            let index = objects.binary_search_by_key(&range.object, |(object, _)| *object).ok()?;
            objects.get(index).map(|(_, generations)| change(generations.as_ref()))
        },
    )
}

/// What has to be true of an object, or else the operation fails and changes nothing.
#[derive(Debug)]
pub(super) enum Condition {
    None,
    /// The object exists: `ENOENT`.
    Exists,
    /// As [`Condition::Exists`], and the object counts as changed since the last snapshot, as the object map
    /// says. An OSD ignores zeroes past an object's end, and `rbd object-map check` would reject the map.
    Touch,
    /// The object has this version: `ERANGE` or `EOVERFLOW`.
    Version(u64),
    /// The object has these stored bytes at the offset of the range: `EILSEQ`. With `is_guarded` the object
    /// also has to exist: `ENOENT`.
    Bytes {
        stored: Vec<u8>,
        is_guarded: bool,
    },
    /// The object is missing, or no change with a snapshot context of this `seq` or more has reached it:
    /// `ERANGE`.
    OlderThan(u64),
    /// The object is missing: `EEXIST`. The operation creates it with this content.
    Create(NewObject),
}

impl Condition {
    /// The condition of a change that doesn't create its object from a parent. With `is_guarded` the object
    /// has to exist.
    pub(super) fn of(change: Change<'_>, context: &WriteContext, is_guarded: bool) -> Self {
        match change {
            Change::Discard | Change::Zero if context.map.is_some() && context.has_snapshots() => Self::Touch,
            _ if is_guarded => Self::Exists,
            _ => Self::None,
        }
    }

    /// An operation that checks the condition. `offset` is that of the range.
    fn begin(&self, offset: u64) -> Result<WriteOp, Errno> {
        let op = WriteOp::new()?;
        Ok(match self {
            Self::None => op,
            Self::Exists => op.assert_exists(),
            Self::Touch => op.assert_exists().create(),
            Self::Version(version) => op.assert_version(*version),
            Self::Bytes { stored, is_guarded: true } => op.assert_exists().assert_bytes(stored, offset),
            Self::Bytes { stored, .. } => op.assert_bytes(stored, offset),
            Self::OlderThan(seq) => {
                let call = migration::assert_older_than(*seq);
                op.exec(call.class, call.method, &call.input)
            }
            // The content has begun the operation.
            Self::Create(_) => return Err(broken()),
        })
    }
}

/// A change of a data object, with its condition.
#[derive(Debug)]
pub(super) struct Mutation<'a> {
    pub(super) range: ObjectRange,
    pub(super) condition: Condition,
    /// `None` if the operation only creates the object.
    pub(super) change: Option<Change<'a>>,
}

impl Mutation<'_> {
    /// See [`Change::footprint`]. The creation of an object changes no bytes that a fetch could have found.
    pub(super) fn footprint(&self) -> Range<u64> {
        self.change.map_or(0..0, |change| change.footprint(&self.range))
    }

    /// Whether the operation writes bytes, and so creates a missing object.
    pub(super) fn has_data(&self) -> bool {
        matches!(self.condition, Condition::Create(_))
            || matches!(
                self.change,
                Some(Change::Write(_) | Change::Extents(_) | Change::Stored(_) | Change::Version { .. })
            )
    }

    /// Which states in the object map allow the operation.
    pub(super) fn allowed_states(&self) -> &'static [State] {
        match self.change {
            // The map may say that an object exists which doesn't, and a diff is only about content. A
            // version may be a snapshot's alone.
            Some(Change::Version { .. } | Change::Remove | Change::Sparsify { .. } | Change::Trim) => {
                &[State::Absent, State::Exists, State::Pending, State::Clean]
            }
            // A copyup alone does not change the content.
            None => &[State::Exists, State::Clean],
            Some(_) => &[State::Exists],
        }
    }

    /// The operations of the library, which have a copy of all bytes: the first one, and any others. Only
    /// scattered extents of an existing object may need others.
    ///
    /// # Errors
    /// `ENOMEM`; `EINVAL` for a part of an encrypted sector; `EIO` if bytes are missing.
    pub(super) fn into_ops(
        self,
        data: &DataObjects,
        hint: Option<AllocHint>,
    ) -> Result<(WriteOp, Vec<WriteOp>), Errno> {
        let Self { range, condition, change } = self;
        // After the condition, as a hint creates the object.
        let hinted = |op| hint.into_iter().fold(op, WriteOp::alloc_hint);
        if let Condition::Create(content) = condition {
            let (op, length) = content.finish();
            return Ok((create(hinted(op), length, change, data, &range)?, Vec::new()));
        }
        let extents = change.into_iter().flat_map(Change::extents);
        let partition = Partition::new(extents.map(|(at, bytes)| at..at.plus(as_u64(bytes.len()))));
        let op = |index| {
            let (op, is_its) =
                (hinted(condition.begin(range.offset)?), |at| partition.operation_of(at) == index);
            change.into_iter().try_fold(op, |op, change| change.add_to(op, data, &range, is_its))
        };
        Ok((op(0)?, (1..partition.count()).map(op).collect::<Result<_, _>>()?))
    }
}

/// Completes the operation that creates an object of at least `length` bytes. The object's content has only
/// zeroes where the change frees bytes, so such a change needs no step.
fn create(
    op: WriteOp,
    length: u64,
    change: Option<Change<'_>>,
    data: &DataObjects,
    range: &ObjectRange,
) -> Result<WriteOp, Errno> {
    Ok(match change {
        // As long as after librbd's truncation.
        Some(Change::Discard) if is_tail(data, range) => op.extend_to(range.offset),
        None | Some(Change::Discard | Change::Zero | Change::CreateAndTruncate) => op.extend_to(length),
        Some(change) => change.add_to(op, data, range, |_| true)?.extend_to(length),
    })
}

/// Whether a range reaches the end of its object.
fn is_tail(data: &DataObjects, range: &ObjectRange) -> bool {
    range.offset.plus(range.length) == data.layout().object_size()
}
