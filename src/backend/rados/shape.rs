// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which changes of an object's bytes may share one operation. No I/O. Source: RBD format document, section
//! 7.9.
//!
//! Ceph tests its OSDs with the operations of librbd. In a pool with erasure coding, other shapes lose data
//! or make the OSDs abort. So every [`WriteOp`](super::WriteOp) obeys these rules, in every kind of pool:
//!
//! 1. A step that sets the object's length is the only step with bytes. That is a truncation, a replacement,
//!    an append or a removal.
//! 2. A hole is the only step with bytes, or follows a write that ends later. An OSD turns a hole that
//!    reaches the object's end into a truncation.
//! 3. The changed bytes of a page are contiguous. An OSD pads each range to whole pages, and the padding of
//!    one range would cover the other.

use std::iter;
use std::ops::Range;

/// The unit in which an OSD encodes an object, in bytes.
const PAGE: u64 = 4096;

/// The steps of an operation that change bytes.
#[derive(Debug, Default)]
pub(super) struct Shape {
    /// The range of the first write or hole. Most operations have no other, and allocate nothing.
    first: Range<u64>,
    later: Vec<Range<u64>>,
    steps: usize,
    /// Where the writes end.
    end: u64,
    /// A step may set the length.
    sets_length: bool,
    /// The operation fails if the object exists, so all bytes that it doesn't write are zeroes.
    is_new: bool,
}

impl Shape {
    pub(super) fn create_exclusive(&mut self) {
        self.is_new = true;
    }

    pub(super) fn write(&mut self, range: Range<u64>) {
        self.end = self.end.max(range.end);
        self.add(range);
    }

    pub(super) fn zero(&mut self, range: Range<u64>) {
        self.sets_length |= range.end >= self.end;
        self.add(range);
    }

    pub(super) fn set_length(&mut self) {
        self.sets_length = true;
        self.steps = self.steps.saturating_add(1);
    }

    fn add(&mut self, range: Range<u64>) {
        // An OSD takes an empty write past the object's end for a truncation.
        self.sets_length |= range.is_empty();
        match self.steps {
            0 => self.first = range,
            _ => self.later.push(range),
        }
        self.steps = self.steps.saturating_add(1);
    }

    /// Where the writes end.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// The ranges that have to be written as zeroes, so that the operation obeys the rules. Each is shorter
    /// than a page. `None` if the operation can't obey them.
    pub(super) fn padding(&self) -> Option<Vec<Range<u64>>> {
        if self.steps < 2 {
            return Some(Vec::new());
        }
        let runs = runs(iter::once(&self.first).chain(&self.later).cloned());
        let gaps = runs.iter().zip(runs.iter().skip(1)).map(|(before, after)| before.end..after.start);
        let gaps: Vec<_> = gaps.filter(is_within_page).collect();
        (!self.sets_length && (self.is_new || gaps.is_empty())).then_some(gaps)
    }
}

/// Divides writes to an existing object among as few operations as the rules allow. Writes that overlap are
/// in the same operation, so the operations may be executed in any order.
#[derive(Debug, Default)]
pub struct Partition {
    /// The start of each run of bytes, with the index of its operation. Empty if one operation has all.
    runs: Vec<(u64, usize)>,
}

impl Partition {
    /// The partition of writes of these ranges.
    #[must_use]
    pub fn new(writes: impl Iterator<Item = Range<u64>> + Clone) -> Self {
        let is_aligned = |range: Range<u64>| is_page_start(range.start) && is_page_start(range.end);
        if writes.clone().nth(1).is_none() || writes.clone().all(is_aligned) {
            return Self::default();
        }
        // Where the last run of each operation ends.
        let mut ends: Vec<u64> = Vec::new();
        let place = |run: Range<u64>| {
            let index = ends.iter().position(|end| !is_within_page(&(*end..run.start))).unwrap_or(ends.len());
            match ends.get_mut(index) {
                Some(end) => *end = run.end,
                None => ends.push(run.end),
            }
            (run.start, index)
        };
        Self { runs: runs(writes).into_iter().map(place).collect() }
    }

    /// How many operations there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.runs.iter().map(|(_, index)| index.saturating_add(1)).max().unwrap_or(1)
    }

    /// The index of the operation that has the write at `offset`.
    #[must_use]
    pub fn operation_of(&self, offset: u64) -> usize {
        let later = self.runs.partition_point(|(start, _)| *start <= offset);
        self.runs.get(later.saturating_sub(1)).map_or(0, |(_, index)| *index)
    }
}

fn is_page_start(offset: u64) -> bool {
    offset.is_multiple_of(PAGE)
}

/// Whether the bytes just before and just after a gap are in the same page.
fn is_within_page(gap: &Range<u64>) -> bool {
    !is_page_start(gap.start) && gap.start / PAGE == gap.end / PAGE
}

/// The contiguous runs of bytes that ranges cover, in ascending order.
fn runs(ranges: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut runs: Vec<_> = ranges.collect();
    runs.sort_unstable_by_key(|range| range.start);
    runs.dedup_by(|next, run| {
        let is_joined = next.start <= run.end;
        if is_joined {
            run.end = run.end.max(next.end);
        }
        is_joined
    });
    runs
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn writing(ranges: impl IntoIterator<Item = Range<u64>>) -> Shape {
        let mut shape = Shape::default();
        ranges.into_iter().for_each(|range| shape.write(range));
        shape
    }

    #[test]
    fn separate_writes_in_one_page_are_refused() {
        assert_eq!(writing([0..512, 1024..1536]).padding(), None);
        assert_eq!(writing([8191..8192, 0..4097]).padding(), None);
        assert_eq!(writing([0..512, 1024..1536, 512..1024]).padding(), Some(vec![]));
        assert_eq!(writing([0..4095, 4096..4097]).padding(), Some(vec![]));
        assert_eq!(writing([0..4096, 4097..4098]).padding(), Some(vec![]));
    }

    #[test]
    fn new_object_gets_zeroes_between_the_writes_of_a_page() {
        let mut shape = writing([8191..8192, 0..512, 1024..4608, 9000..9001]);
        shape.create_exclusive();
        assert_eq!(shape.padding(), Some(vec![512..1024, 4608..8191]));
    }

    #[test]
    fn truncation_is_the_only_step_with_bytes() {
        let mut shape = Shape::default();
        shape.set_length();
        assert!(shape.padding().is_some());
        shape.write(0..4096);
        assert!(shape.padding().is_none());
    }

    #[test]
    fn hole_is_alone_or_follows_a_write_that_ends_later() {
        let is_allowed = |before: Option<Range<u64>>, after: Option<Range<u64>>| {
            let mut shape = writing(before);
            shape.zero(4096..8192);
            after.into_iter().for_each(|range| shape.write(range));
            shape.padding().is_some()
        };
        assert!(is_allowed(None, None) && is_allowed(Some(8192..8193), None));
        assert!(!is_allowed(Some(0..4096), None) && !is_allowed(None, Some(8192..8193)));
    }

    #[test]
    fn blocks_need_one_operation_also_at_an_odd_sector() {
        for start in [0, 63 * 512] {
            let blocks = [7, 0, 2, 3].map(|block| start + block * 4096..start + (block + 1) * 4096);
            assert_eq!(Partition::new(blocks.into_iter()).count(), 1);
        }
    }

    proptest! {
        #[test]
        fn each_operation_of_a_partition_obeys_the_rules(sectors in vec((0..40_u64, 1..4_u64), 1..30)) {
            let writes = sectors.iter().map(|(start, count)| start * 512..(start + count) * 512);
            let partition = Partition::new(writes.clone());
            prop_assert!(partition.count() <= 4);
            for index in 0..partition.count() {
                let is_its = |range: &Range<u64>| partition.operation_of(range.start) == index;
                let shape = writing(writes.clone().filter(is_its));
                prop_assert!(shape.steps > 0);
                prop_assert_eq!(shape.padding(), Some(vec![]));
            }
            for write in writes {
                prop_assert_eq!(partition.operation_of(write.start), partition.operation_of(write.end - 1));
            }
        }
    }
}
