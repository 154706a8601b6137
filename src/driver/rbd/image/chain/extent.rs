// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Cuts the parts of a walk into extents: the ranges of objects that one operation reads. No I/O.
//!
//! A missing object of a striped image shows its parent in one part for each stripe unit. Parts that are
//! neighbours in an object of the parent share an extent, as with librbd. So the number of operations does
//! not grow with the number of stripe units.

use super::walk::{Part, Walk};
use crate::driver::rbd::format::striping::{ObjectRange, Objects};
use crate::range::Exact;

/// How many ranges are searched for neighbours at a time: all stripe units of any object.
const MAX_RANGES: usize = 1 << 16;
/// Ranges with fewer bytes between them are neighbours. Only a stripe unit below a sector leaves a gap that
/// small.
const GAP: u64 = 512;
/// The most bytes of an extent that ranges share. Limits the bounce buffer.
const MAX_LENGTH: u64 = 1 << 20;

/// A part, and its range in one object.
pub(super) type Member = (Part, ObjectRange);

/// A range of one object, and the parts that get its bytes.
#[derive(Debug, Clone)]
pub(super) struct Extent {
    /// The range that covers all members.
    pub(super) range: ObjectRange,
    /// The part of the first member.
    pub(super) part: Part,
    /// All members, if there are several.
    shared: Vec<Member>,
}

impl Extent {
    /// An extent with one member.
    pub(super) fn new((part, range): Member) -> Self {
        Self { range, part, shared: Vec::new() }
    }

    /// Whether the bytes are contiguous in the request.
    pub(super) fn is_one_piece(&self) -> bool {
        self.shared.is_empty() && self.range.is_one_piece()
    }

    pub(super) fn members(&self) -> impl Iterator<Item = Member> + use<'_> {
        self.shared.iter().copied().chain(self.shared.is_empty().then_some((self.part, self.range)))
    }

    /// Adds a member that does not begin before the extent, if it is a neighbour. Returns whether it was
    /// added.
    fn join(&mut self, (part, next): Member) -> bool {
        let ObjectRange { object, offset, length, .. } = self.range;
        let (start, end) = (next.offset.saturating_sub(offset), next.offset.plus(next.length));
        let joined = end.saturating_sub(offset).max(length);
        if next.object != object || start >= length.saturating_add(GAP) || joined > MAX_LENGTH {
            return false;
        }
        if self.shared.is_empty() {
            self.shared.push((self.part, self.range));
        }
        self.shared.push((part, next));
        self.range = ObjectRange::of(object, offset, joined);
        true
    }
}

/// The extents of a walk. Allocates only below a striped image.
#[derive(Debug, Default)]
pub(super) struct Extents {
    /// The part that was popped last, and its remaining objects.
    current: Option<(Part, Objects)>,
    /// The next extents, the first one last.
    ready: Vec<Extent>,
}

impl Extents {
    /// The next extent. After `None` the walk may get further parts.
    pub(super) fn next(&mut self, walk: &mut Walk<'_>) -> Option<Extent> {
        if self.ready.is_empty() {
            let first = self.next_member(walk, None)?;
            let depth = first.0.depth;
            if (0..depth).all(|child| walk.data(child).layout().stripe_count() == 1) {
                return Some(Extent::new(first));
            }
            let others = std::iter::from_fn(|| self.next_member(walk, Some(depth)));
            let mut members: Vec<Member> = std::iter::once(first).chain(others).take(MAX_RANGES).collect();
            members.sort_unstable_by_key(|(_, range)| (range.object, range.offset));
            for member in members {
                if !self.ready.last_mut().is_some_and(|last| last.join(member)) {
                    self.ready.push(Extent::new(member));
                }
            }
            self.ready.reverse();
        }
        self.ready.pop()
    }

    /// Makes an extent the next one again.
    pub(super) fn put_back(&mut self, extent: Extent) {
        self.ready.push(extent);
    }

    /// The next range of an object. With a `depth`, `None` also if the next part has another depth.
    fn next_member(&mut self, walk: &mut Walk<'_>, depth: Option<usize>) -> Option<Member> {
        loop {
            if let Some(member) =
                self.current.as_mut().and_then(|(part, objects)| Some((*part, objects.next()?)))
            {
                return Some(member);
            }
            let part = walk.pop()?;
            if depth.is_some_and(|depth| depth != part.depth) {
                walk.push(part);
                return None;
            }
            self.current = Some((part, walk.data(part.depth).layout().objects(part.range)));
        }
    }
}
