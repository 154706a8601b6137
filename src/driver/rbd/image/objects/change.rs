// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a request does to data objects, and what one operation does to one. No I/O.

use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;

use super::extents::Extents;
use super::new_object::{self, NewObject};
use crate::backend::rados::{AllocHint, WriteOp};
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::format::object_map::State;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::format::{calls, migration};
use crate::errno::Errno;
use crate::invariant::OrBroken;
use crate::iov::Span;
use crate::range::{as_len, as_u64, Exact};

/// The [footprint](Change::footprint) of a change of any bytes.
pub(super) const WHOLE_OBJECT: Range<u64> = 0..u64::MAX;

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
    /// Leaves an empty object, which hides the parent's data.
    CreateAndTruncate,
    /// Removes the object.
    Remove,
    /// Frees zeroes without changing what the object reads as. `block` is the unit in bytes.
    Sparsify { block: u64, remove_empty: bool },
    /// Cuts off the range, which is zeroes up to the object's end.
    Trim,
}

impl Change<'_> {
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
            Self::Write(_) | Self::Discard | Self::Zero => range.offset..range.offset.plus(range.length),
            Self::Extents(generations) | Self::Stored(generations) => generations
                .iter()
                .flat_map(|extents| extents.iter())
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
            Self::Extents(generations) if data.crypto.is_some() => {
                for (offset, bytes) in generations.iter().flat_map(|extents| extents.iter()) {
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
    fn ranges(&self) -> impl Iterator<Item = ObjectRange>;

    /// The change of a range. The ranges before it have `at` bytes.
    ///
    /// # Errors
    /// `EINVAL` for a range that is not one of [`Changes::ranges`].
    fn change(&self, range: &ObjectRange, at: usize) -> Result<Change<'_>, Errno>;

    /// The objects of the ranges.
    fn objects(&self) -> impl Iterator<Item = u64> {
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

/// One operation on a data object.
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

    /// The operation of the library, which has a copy of all bytes.
    ///
    /// # Errors
    /// `ENOMEM`; `EINVAL` for a part of an encrypted sector; `EIO` if bytes are missing.
    pub(super) fn into_op(self, data: &DataObjects, hint: Option<AllocHint>) -> Result<WriteOp, Errno> {
        let ObjectRange { object, offset, length, .. } = self.range;
        let op = match self.condition {
            Condition::None => WriteOp::new()?,
            Condition::Exists => WriteOp::new()?.assert_exists(),
            Condition::Version(version) => WriteOp::new()?.assert_version(version),
            Condition::Bytes { stored, is_guarded } => {
                let op = if is_guarded { WriteOp::new()?.assert_exists() } else { WriteOp::new()? };
                op.assert_bytes(&stored, offset)
            }
            Condition::OlderThan(seq) => {
                let call = migration::assert_older_than(seq);
                WriteOp::new()?.exec(call.class, call.method, &call.input)
            }
            Condition::Create(content) => content.finish(),
        };
        // After the condition, as a hint creates the object.
        let op = hint.into_iter().fold(op, WriteOp::alloc_hint);
        let Some(change) = self.change else { return Ok(op) };
        Ok(match change {
            Change::Write(span) => op.write_span(span, offset),
            Change::Extents(generations) => {
                let mut extents = generations.iter().flat_map(|extents| extents.iter());
                extents.try_fold(op, |op, (offset, bytes)| {
                    let encrypted = data.encrypted(object, offset, bytes)?;
                    Ok::<_, Errno>(op.write(encrypted.as_deref().unwrap_or(bytes), offset))
                })?
            }
            Change::Stored(generations) => generations
                .iter()
                .flat_map(|extents| extents.iter())
                .fold(op, |op, (offset, bytes)| op.write(bytes, offset)),
            Change::Version { old, new } => new_object::replace(op, old, new)?,
            Change::Discard if offset.plus(length) == data.layout().object_size() => op.truncate(offset),
            Change::Discard | Change::Zero => op.zero(offset, length),
            Change::CreateAndTruncate => op.create().truncate(0),
            Change::Remove => op.remove(),
            Change::Sparsify { block, remove_empty } => {
                let call = calls::sparsify(block, remove_empty);
                op.exec(call.class, call.method, &call.input)
            }
            Change::Trim => op.truncate(offset),
        })
    }
}
