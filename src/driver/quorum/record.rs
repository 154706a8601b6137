// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The ranges that each child lacks: a dirty bitmap per child, stored as ranges.
//!
//! The record is exact to the byte until a child has too many ranges. Then it joins that child's closest ranges, so that the child also
//! counts as outdated in the gaps between them. Two invariants hold however coarse it gets:
//!
//! - A child that lacks a byte is recorded there.
//! - Joining never marks the last in-sync children of a byte as outdated: only their data is known to be the newest.

use super::ranges::Ranges;
use crate::range::ByteRange;

/// The limits that decide when a record joins ranges.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// How many ranges a child may have before some are joined.
    pub(super) ranges: usize,
    /// How many other children must be in sync in a gap for it to be closed; at least 1.
    pub(super) in_sync: usize,
}

/// What the children of a node lack. `C` identifies a child.
#[derive(Debug, Clone)]
pub(super) struct Record<C> {
    limits: Limits,
    /// Only children that lack something.
    entries: Vec<Entry<C>>,
}

/// What one child lacks.
#[derive(Debug, Clone)]
struct Entry<C> {
    child: C,
    ranges: Ranges,
    /// Whether gaps were closed, so that the child may have the newest data within its ranges.
    is_coarse: bool,
    /// The number of ranges above which some are joined. Higher than the record's limit after too few gaps could be closed.
    limit: usize,
}

/// A range in which the same children are outdated.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Section {
    pub(super) range: ByteRange,
    /// The indices of these children; never all children.
    pub(super) outdated: Vec<usize>,
}

impl<C: Copy + Eq> Record<C> {
    /// All children are in sync.
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, entries: Vec::new() }
    }

    /// Whether all children are in sync.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The lowest offset that a child lacks.
    pub(super) fn first_offset(&self) -> Option<i64> {
        self.entries.iter().filter_map(|entry| entry.ranges.first_offset()).min()
    }

    /// The ranges of a child; `None` if it is in sync.
    pub(super) fn ranges(&self, child: C) -> Option<&Ranges> {
        self.entry(child).map(|entry| &entry.ranges)
    }

    /// Records that `child` lacks a range.
    pub(super) fn add(&mut self, child: C, range: ByteRange) {
        if self.entry(child).is_none() && !range.is_empty() {
            let limit = self.limits.ranges;
            self.entries.push(Entry { child, ranges: Ranges::default(), is_coarse: false, limit });
        }
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.child == child) {
            entry.ranges.add(range);
        }
    }

    /// Records that `child` has the newest data of a range.
    pub(super) fn remove(&mut self, child: C, range: ByteRange) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.child == child) {
            entry.ranges.remove(range);
        }
        self.entries.retain(|entry| !entry.ranges.is_empty());
    }

    /// Records that all children are in sync.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
    }

    /// Joins ranges of the children that have too many; the node has `count` children. Call it when the outcome of a change is recorded for
    /// all children, and not in between.
    pub(super) fn limit_memory(&mut self, count: usize) {
        while let Some(index) = self.entries.iter().position(|entry| entry.ranges.len() > entry.limit) {
            let mut entry = self.entries.swap_remove(index);
            self.close_gaps(&mut entry, count.saturating_sub(1));
            self.entries.push(entry);
        }
    }

    /// Closes the smallest gaps of `entry` until its number of ranges is an eighth below the limit. The caller has taken `entry`
    /// out of the record. `others` is the number of other children.
    fn close_gaps(&self, entry: &mut Entry<C>, others: usize) {
        let may_close = |gap: &ByteRange| {
            let outdated = self.entries.iter().filter(|other| other.ranges.overlaps(*gap)).count();
            others.saturating_sub(outdated) >= self.limits.in_sync
        };
        let target = self.limits.ranges.saturating_sub(self.limits.ranges / 8);
        let excess = entry.ranges.len().saturating_sub(target);
        let mut gaps: Vec<ByteRange> = entry.ranges.gaps().filter(may_close).collect();
        if excess < gaps.len() {
            gaps.select_nth_unstable_by_key(excess, |gap| gap.bytes());
            gaps.truncate(excess);
        }
        entry.is_coarse |= !gaps.is_empty();
        for gap in gaps {
            entry.ranges.add(gap);
        }
        // The remaining gaps may be the only record of which child has the newest data, so they stay. Raise the limit, so that
        // the next attempt doesn't come with the very next change.
        let left = entry.ranges.len();
        entry.limit = self.limits.ranges.max(left.saturating_add(left / 8));
    }

    /// Splits a range into sections, whose indices refer to `children`.
    pub(super) fn sections<'a>(
        &'a self,
        children: &'a [C],
        range: ByteRange,
    ) -> impl Iterator<Item = Section> + 'a {
        let mut rest = range;
        std::iter::from_fn(move || {
            let section = (!rest.is_empty()).then(|| self.first_section(children, rest))?;
            rest = rest.advance(section.range.bytes());
            Some(section)
        })
    }

    /// The first of [`Record::sections`].
    pub(super) fn first_section(&self, children: &[C], range: ByteRange) -> Section {
        let mut end = range.end();
        let mut outdated = Vec::new();
        for (index, child) in children.iter().enumerate() {
            let Some(ranges) = self.ranges(*child) else { continue };
            let (is_missing, until) = ranges.at(range.offset());
            end = end.min(until);
            if is_missing {
                outdated.push(index);
            }
        }
        if outdated.len() == children.len() {
            // The children that were in sync here have been removed. Only a child with a coarse entry may still have the newest
            // data.
            outdated.retain(|index| children.get(*index).is_some_and(|child| !self.is_coarse(*child)));
            if outdated.len() == children.len() {
                outdated.clear();
            }
        }
        Section { range: range.truncate(end.saturating_sub(range.offset())), outdated }
    }

    /// The parts of `range` that all `children` lack.
    pub(super) fn lacked_by_all(&self, children: &[C], range: ByteRange) -> Ranges {
        let all: Option<Vec<&Ranges>> = children.iter().map(|child| self.ranges(*child)).collect();
        let common = |common: Ranges, ranges: &Ranges| {
            common.within(range).flat_map(|part| ranges.within(part)).collect()
        };
        all.map(|all| all.into_iter().fold(Ranges::from_iter([range]), common)).unwrap_or_default()
    }

    fn is_coarse(&self, child: C) -> bool {
        self.entry(child).is_some_and(|entry| entry.is_coarse)
    }

    fn entry(&self, child: C) -> Option<&Entry<C>> {
        self.entries.iter().find(|entry| entry.child == child)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMITS: Limits = Limits { ranges: 8, in_sync: 1 };

    fn range(offset: i64, bytes: i64) -> ByteRange {
        ByteRange::new(offset, bytes).unwrap()
    }

    /// Records a write to `count` children, which those in `missing` miss.
    fn write(record: &mut Record<usize>, count: usize, range: ByteRange, missing: &[usize]) {
        for child in 0..count {
            if missing.contains(&child) {
                record.add(child, range);
            } else {
                record.remove(child, range);
            }
        }
        record.limit_memory(count);
    }

    fn outdated(record: &Record<usize>, children: &[usize], offset: i64) -> Vec<usize> {
        record.first_section(children, range(offset, 1)).outdated
    }

    fn len(record: &Record<usize>, child: usize) -> usize {
        record.ranges(child).map_or(0, Ranges::len)
    }

    #[test]
    fn sections_name_nobody_where_all_have_missed_something() {
        let mut record = Record::new(LIMITS);
        record.add(0, range(0, 10));
        record.add(1, range(5, 10));
        let found: Vec<_> = record.sections(&[0, 1], range(2, 20)).collect();
        let expected = [(2, 3, vec![0]), (5, 5, vec![]), (10, 5, vec![1]), (15, 7, vec![])];
        let expected =
            expected.map(|(offset, bytes, outdated)| Section { range: range(offset, bytes), outdated });
        assert_eq!(found, expected);
    }

    #[test]
    fn too_many_ranges_lose_their_smallest_gaps_only() {
        let mut record = Record::new(LIMITS);
        for offset in [0, 100, 200, 202, 300, 400, 403, 500, 600] {
            write(&mut record, 2, range(offset, 1), &[1]);
        }
        let lacking: Vec<i64> = (0..700).filter(|at| outdated(&record, &[0, 1], *at) == [1]).collect();
        assert_eq!(lacking, [0, 100, 200, 201, 202, 300, 400, 401, 402, 403, 500, 600]);
    }

    #[test]
    fn gap_in_which_only_this_child_has_a_write_stays() {
        let mut record = Record::new(LIMITS);
        write(&mut record, 2, range(5, 1), &[0]);
        for offset in (0..1000).step_by(10) {
            write(&mut record, 2, range(offset, 1), &[1]);
            assert!(len(&record, 1) <= LIMITS.ranges);
        }
        assert_eq!(outdated(&record, &[0, 1], 5), [0]);
    }

    #[test]
    fn children_that_are_away_together_stay_within_the_limit() {
        let mut record = Record::new(LIMITS);
        for offset in (0..1000).step_by(10) {
            write(&mut record, 3, range(offset, 1), &[0, 1]);
            assert!(len(&record, 0).max(len(&record, 1)) <= LIMITS.ranges);
        }
    }

    #[test]
    fn writes_into_a_missed_range_stay_within_the_limit() {
        let mut record = Record::new(LIMITS);
        write(&mut record, 2, range(0, 1000), &[1]);
        for offset in (0..1000).step_by(10) {
            write(&mut record, 2, range(offset, 1), &[]);
            assert!(len(&record, 1) <= LIMITS.ranges);
        }
    }

    #[test]
    fn children_that_miss_writes_in_turn_stay_exact_beyond_the_limit() {
        let mut record = Record::new(LIMITS);
        for (offset, child) in (0..100).zip([0, 1].into_iter().cycle()) {
            write(&mut record, 2, range(offset, 1), &[child]);
        }
        for (offset, child) in (0..100).zip([0, 1].into_iter().cycle()) {
            assert_eq!(outdated(&record, &[0, 1], offset), [child]);
        }
    }

    #[test]
    fn coarse_child_goes_before_an_outdated_one_when_the_child_in_sync_is_removed() {
        let mut record = Record::new(LIMITS);
        write(&mut record, 3, range(1, 1), &[0]);
        for offset in [0, 2, 100, 200, 300, 400, 500, 600, 700] {
            write(&mut record, 3, range(offset, 1), &[1]);
        }
        assert_eq!(outdated(&record, &[0, 1, 2], 1), [0, 1]);
        assert_eq!(outdated(&record, &[0, 1], 1), [0]);
    }

    proptest! {
        /// Compares with the children that have missed the last write of each byte.
        #[test]
        fn record_names_all_outdated_children_and_leaves_enough_in_sync(
            count in 2..5_usize,
            in_sync in 1..4_usize,
            writes in proptest::collection::vec((0..200_i64, 1..4_i64, any::<u8>()), 1..200),
        ) {
            let children: Vec<usize> = (0..count).collect();
            let mut record = Record::new(Limits { ranges: 4, in_sync });
            let mut model = vec![Vec::new(); 204];
            for (offset, bytes, bits) in writes {
                let missing: Vec<usize> = (0..count).filter(|child| bits >> child & 1 == 1).collect();
                if count.saturating_sub(missing.len()) >= in_sync {
                    let range = range(offset, bytes);
                    write(&mut record, count, range, &missing);
                    model[offset.try_into().unwrap()..range.end().try_into().unwrap()].fill(missing);
                }
            }
            for (offset, missing) in (0..).zip(model) {
                let found = outdated(&record, &children, offset);
                prop_assert!(missing.iter().all(|child| found.contains(child)));
                prop_assert!(count.saturating_sub(found.len()) >= in_sync.min(count));
            }
        }
    }
}
