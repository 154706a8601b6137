// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Ranges that wait for a flush, each with the time at which it was added.

use super::ranges::Ranges;
use crate::range::ByteRange;

/// Up to this many ranges of a period are recorded exactly. Beyond that the set grows by the smallest gaps.
const EXACT_RANGES: usize = 1 << 16;

/// More periods than this pile up only while flushes fail. The oldest are joined then.
const PERIODS: usize = 4;

/// The number of flushes that have begun. A flush covers what was recorded in the period that it ends, or
/// earlier.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Period(pub(super) u64);

impl Period {
    #[inline]
    pub(super) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// The ranges of each period, the oldest first. No set is empty.
#[derive(Debug, Default, Clone, PartialEq, Eq, Hash)]
pub(super) struct Dated(pub(super) Vec<(Period, Ranges)>);

impl Dated {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of ranges, in all periods.
    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|(_, ranges)| ranges.len()).sum()
    }

    pub(super) fn add(&mut self, period: Period, range: ByteRange) {
        if range.is_empty() {
            return;
        }
        if self.0.last().is_none_or(|(last, _)| *last < period) {
            self.0.push((period, Ranges::default()));
        }
        if let Some((_, ranges)) = self.0.iter_mut().find(|(own, _)| *own >= period) {
            ranges.add(range);
            if ranges.len() > EXACT_RANGES {
                ranges.close_gaps(EXACT_RANGES, |_| true);
            }
        }
        if self.0.len() > PERIODS {
            let (oldest, mut ranges) = self.0.remove(0);
            // The oldest set grows for as long as flushes fail, so move the ranges of the smaller set.
            if let Some((_, later)) = self.0.first_mut().filter(|(_, later)| later.len() < ranges.len()) {
                std::mem::swap(later, &mut ranges);
            }
            ranges.iter().for_each(|range| self.add(oldest, range));
        }
    }

    pub(super) fn remove(&mut self, range: ByteRange) {
        self.0.retain_mut(|(_, ranges)| {
            ranges.remove(range);
            !ranges.is_empty()
        });
    }

    /// Removes the ranges of `period` and of all earlier ones.
    #[inline]
    pub(super) fn forget(&mut self, period: Period) {
        if !self.is_empty() {
            self.0.retain(|(own, _)| *own > period);
        }
    }

    /// The ranges, in no order. They may overlap.
    pub(super) fn iter(&self) -> impl Iterator<Item = ByteRange> + '_ {
        self.0.iter().flat_map(|(_, ranges)| ranges.iter())
    }

    /// The parts of the ranges that lie within `range`, in no order. They may overlap.
    pub(super) fn within(&self, range: ByteRange) -> impl Iterator<Item = ByteRange> + '_ {
        self.0.iter().flat_map(move |(_, ranges)| ranges.within(range))
    }

    pub(super) fn all(&self) -> Ranges {
        self.iter().collect()
    }

    /// The ranges that were last added in `period` or earlier.
    pub(super) fn until(&self, period: Period) -> Ranges {
        let later = self.0.iter().filter(|(own, _)| *own > period);
        later.fold(self.all(), |earlier, (_, ranges)| earlier.without(ranges))
    }

    pub(super) fn first_offset(&self) -> Option<i64> {
        self.0.iter().filter_map(|(_, ranges)| ranges.first_offset()).min()
    }

    /// Whether the set contains `offset`, and an offset up to which that answer holds.
    pub(super) fn at(&self, offset: i64) -> (bool, i64) {
        let answers = self.0.iter().map(|(_, ranges)| ranges.at(offset));
        answers.fold((false, i64::MAX), |(is_set, end), (is_in, until)| (is_set || is_in, end.min(until)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn byte(offset: u64) -> ByteRange {
        ByteRange::new(offset.try_into().unwrap(), 1).unwrap()
    }

    #[test]
    fn flush_forgets_only_what_was_added_before_it() {
        let mut dated = Dated::default();
        for (period, offset) in [(0, 0), (0, 2), (1, 2)] {
            dated.add(Period(period), byte(offset));
        }
        assert_eq!(dated.until(Period(0)), Ranges::from_iter([byte(0)]));
        dated.forget(Period(0));
        assert_eq!(dated.all(), Ranges::from_iter([byte(2)]));
    }

    #[test]
    fn periods_that_pile_up_are_joined_into_the_later_one() {
        let mut dated = Dated::default();
        (0..100).for_each(|period| dated.add(Period(period), byte(period)));
        assert_eq!(dated.0.len(), PERIODS);
        dated.forget(Period(50));
        assert_eq!(dated.all().bytes_within(ByteRange::ALL), 100);
    }
}
