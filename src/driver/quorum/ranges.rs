// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A set of byte ranges.

use std::collections::BTreeMap;

use crate::range::ByteRange;

/// Ranges that neither overlap nor touch: the end of each by its start.
#[derive(Debug, Default, Clone)]
pub(super) struct Ranges(BTreeMap<i64, i64>);

impl Ranges {
    /// A child that has missed more ranges counts as having missed all that is between them. This limits the memory.
    const MOST: usize = 1 << 16;

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, range: ByteRange) {
        if range.is_empty() {
            return;
        }
        let (mut start, mut end) = (range.offset(), range.end());
        while let Some((other, until)) =
            self.last_before(end.saturating_add(1)).filter(|(_, until)| *until >= start)
        {
            self.0.remove(&other);
            (start, end) = (start.min(other), end.max(until));
        }
        self.0.insert(start, end);
        if self.0.len() > Self::MOST {
            let first = self.0.first_key_value().map_or(start, |(first, _)| *first);
            let last = self.0.last_key_value().map_or(end, |(_, last)| *last);
            self.0 = BTreeMap::from([(first, last)]);
        }
    }

    pub(super) fn remove(&mut self, range: ByteRange) {
        if range.is_empty() {
            return;
        }
        let (start, end) = (range.offset(), range.end());
        while let Some((other, until)) = self.last_before(end).filter(|(_, until)| *until > start) {
            self.0.remove(&other);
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

    /// Whether `offset` is in one of them, and up to where that holds.
    pub(super) fn at(&self, offset: i64) -> (bool, i64) {
        match self.last_before(offset.saturating_add(1)) {
            Some((_, end)) if end > offset => (true, end),
            _ => (false, self.0.range(offset..).next().map_or(i64::MAX, |(start, _)| *start)),
        }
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
    fn ranges_that_are_too_many_become_one() {
        let mut ranges = Ranges::default();
        let last = i64::try_from(Ranges::MOST).unwrap();
        for number in 0..=last {
            ranges.add(range(number.saturating_mul(10), 5));
        }
        assert_eq!(ranges.0.len(), 1);
        assert_eq!(ranges.at(7), (true, last.saturating_mul(10).saturating_add(5)));
    }

    proptest! {
        /// The plain definition: a flag for each byte.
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
