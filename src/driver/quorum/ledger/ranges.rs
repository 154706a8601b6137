// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A set of byte ranges.

use std::collections::BTreeMap;

use crate::range::{ByteRange, Exact};

/// Ranges that neither overlap nor touch, as a map from start to end, and the sum of their bytes.
#[derive(Debug, Default, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Ranges(BTreeMap<i64, i64>, i64);

impl Ranges {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of ranges.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Where the first range begins.
    pub(crate) fn first_offset(&self) -> Option<i64> {
        self.0.keys().next().copied()
    }

    /// The gaps between the ranges, in ascending order.
    fn gaps(&self) -> impl Iterator<Item = ByteRange> + '_ {
        let ends_and_starts = self.0.values().zip(self.0.keys().skip(1));
        ends_and_starts.filter_map(|(end, start)| ByteRange::new(*end, start.minus(*end)).ok())
    }

    /// Closes the smallest gaps that `may_close`, until the number of ranges is an eighth below `limit`.
    pub(super) fn close_gaps(&mut self, limit: usize, may_close: impl Fn(ByteRange) -> bool) {
        let excess = self.len().saturating_sub(limit.saturating_sub(limit / 8));
        let mut gaps: Vec<ByteRange> = self.gaps().filter(|gap| may_close(*gap)).collect();
        if excess < gaps.len() {
            gaps.select_nth_unstable_by_key(excess, |gap| gap.bytes());
            gaps.truncate(excess);
        }
        self.extend(gaps);
    }

    /// The ranges, in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = ByteRange> + '_ {
        self.0.iter().map(|(start, end)| ByteRange::between(*start, *end))
    }

    /// The bytes that are in both sets. Takes time in proportion to `self`, and to the result.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        self.iter().flat_map(|range| other.within(range)).collect()
    }

    /// Removes the bytes of `other`.
    pub(crate) fn subtract(&mut self, other: &Self) {
        self.intersection(other).iter().for_each(|range| self.remove(range));
    }

    /// The set without the bytes of `other`.
    pub(crate) fn without(mut self, other: &Self) -> Self {
        self.subtract(other);
        self
    }

    /// Whether the set contains all bytes of `range`, which is not empty.
    pub(crate) fn covers(&self, range: ByteRange) -> bool {
        matches!(self.at(range.offset()), (true, end) if end >= range.end())
    }

    /// The parts of the set that lie within `range`, in ascending order.
    pub(crate) fn within(&self, range: ByteRange) -> impl Iterator<Item = ByteRange> + '_ {
        let first = self.last_before(range.offset()).map_or(range.offset(), |(start, _)| start);
        let cut = move |(start, end): (&i64, &i64)| {
            ByteRange::between(range.offset().max(*start), range.end().min(*end))
        };
        self.0.range(first..range.end()).map(cut).filter(|part| !part.is_empty())
    }

    /// The units of `whole` that the set touches. `unit` is a power of two. Takes time in proportion to the
    /// number of units.
    pub(crate) fn widened(&self, unit: i64, whole: ByteRange) -> impl Iterator<Item = ByteRange> + '_ {
        let mut rest = whole;
        std::iter::from_fn(move || {
            let wide = self.within(rest).next()?.widen_to(unit);
            rest = ByteRange::between(wide.end(), whole.end());
            Some(ByteRange::between(wide.offset(), wide.end().min(whole.end())))
        })
    }

    /// How many bytes of `range` the set contains. For a range from offset 0 on, only the ranges beyond its
    /// end take time.
    pub(crate) fn bytes_within(&self, range: ByteRange) -> i64 {
        let sum = |range| self.within(range).map(ByteRange::bytes).sum::<i64>();
        if range.offset() == 0 { self.1.minus(sum(ByteRange::ALL.advance(range.end()))) } else { sum(range) }
    }

    /// Whether the set contains a byte of `range`.
    pub(crate) fn overlaps(&self, range: ByteRange) -> bool {
        !range.is_empty() && self.last_before(range.end()).is_some_and(|(_, end)| end > range.offset())
    }

    pub(crate) fn add(&mut self, range: ByteRange) {
        if range.is_empty() {
            return;
        }
        let (mut start, mut end) = (range.offset(), range.end());
        while let Some((other, until)) =
            self.last_before(end.saturating_add(1)).filter(|(_, until)| *until >= start)
        {
            self.0.remove(&other);
            self.1 = self.1.minus(until.minus(other));
            (start, end) = (start.min(other), end.max(until));
        }
        self.0.insert(start, end);
        self.1 = self.1.plus(end.minus(start));
    }

    pub(crate) fn remove(&mut self, range: ByteRange) {
        if range.is_empty() {
            return;
        }
        let (start, end) = (range.offset(), range.end());
        while let Some((other, until)) = self.last_before(end).filter(|(_, until)| *until > start) {
            self.0.remove(&other);
            self.1 = self.1.minus(until.min(end).minus(other.max(start)));
            if other < start {
                self.0.insert(other, start);
            }
            if until > end {
                self.0.insert(end, until);
            }
        }
    }

    /// The last range that begins before `offset`.
    fn last_before(&self, offset: i64) -> Option<(i64, i64)> {
        self.0.range(..offset).next_back().map(|(start, end)| (*start, *end))
    }

    /// Whether the set contains `offset`, and the offset at which that answer changes.
    pub(crate) fn at(&self, offset: i64) -> (bool, i64) {
        match self.last_before(offset.saturating_add(1)) {
            Some((_, end)) if end > offset => (true, end),
            _ => (false, self.0.range(offset..).next().map_or(i64::MAX, |(start, _)| *start)),
        }
    }
}

impl Extend<ByteRange> for Ranges {
    fn extend<I: IntoIterator<Item = ByteRange>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.add(range));
    }
}

impl FromIterator<ByteRange> for Ranges {
    fn from_iter<I: IntoIterator<Item = ByteRange>>(ranges: I) -> Self {
        // A map is built much faster from sorted entries than by insertions.
        let merged = ByteRange::merge(ranges.into_iter().filter(|range| !range.is_empty()));
        let bytes = merged.iter().map(|range| range.bytes()).sum();
        Self(merged.into_iter().map(|range| (range.offset(), range.end())).collect(), bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn range(offset: i64, bytes: i64) -> ByteRange {
        ByteRange::new(offset, bytes).unwrap()
    }

    #[test]
    fn gaps_are_between_the_ranges_and_overlap_none() {
        let mut ranges = Ranges::default();
        for offset in [10, 20, 40] {
            ranges.add(range(offset, 5));
        }
        assert_eq!(ranges.gaps().collect::<Vec<_>>(), [range(15, 5), range(25, 15)]);
        assert!(!ranges.gaps().any(|gap| ranges.overlaps(gap)));
        assert!(ranges.overlaps(range(14, 2)) && ranges.overlaps(range(15, 6)));
    }

    #[test]
    fn within_cuts_the_ranges_at_both_ends() {
        let mut ranges = Ranges::default();
        for offset in [0, 10, 20, 40] {
            ranges.add(range(offset, 5));
        }
        assert_eq!(
            ranges.within(range(12, 30)).collect::<Vec<_>>(),
            [range(12, 3), range(20, 5), range(40, 2)]
        );
        assert_eq!(ranges.within(range(25, 15)).count(), 0);
    }

    #[test]
    fn close_gaps_takes_the_smallest_of_those_that_are_allowed() {
        let mut ranges: Ranges =
            [0, 100, 200, 202, 300, 400, 403, 500, 504].map(|at| range(at, 1)).into_iter().collect();
        ranges.close_gaps(8, |gap| gap.offset() != 201);
        let wide: Vec<_> = ranges.iter().filter(|range| range.bytes() > 1).collect();
        assert_eq!((ranges.len(), wide), (7, vec![range(400, 4), range(500, 5)]));
    }

    proptest! {
        /// Compares with a model that has a flag for each byte.
        #[test]
        fn ranges_agree_with_a_flag_for_each_byte(
            steps in proptest::collection::vec((any::<bool>(), 0..60_i64, 0..20_i64), 1..40),
        ) {
            let mut flags = [false; 80];
            let mut ranges = Ranges::default();
            for (is_missing, offset, bytes) in steps {
                let change = range(offset, bytes);
                if is_missing {
                    ranges.add(change);
                } else {
                    ranges.remove(change);
                }
                let places = change.offset().try_into().unwrap()..change.end().try_into().unwrap();
                flags.get_mut::<std::ops::Range<usize>>(places).unwrap().fill(is_missing);
            }
            let set = flags[..50].iter().filter(|flag| **flag).count();
            prop_assert_eq!(ranges.bytes_within(range(0, 50)), i64::try_from(set).unwrap());
            let mut end = i64::MAX;
            let mut next = None;
            for (at, flag) in flags.iter().enumerate().rev() {
                let at = i64::try_from(at).unwrap();
                if next.is_some_and(|next| next != *flag) {
                    end = at.saturating_add(1);
                }
                next = Some(*flag);
                prop_assert_eq!(ranges.at(at), (*flag, end));
            }
        }
    }
}
