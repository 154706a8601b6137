// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A superset of the ranges that were written, in constant memory and at little cost per write.
//!
//! The latest writes are logged exactly. A full log is folded into a bitmap, like the write-intent bitmap of
//! Linux's md.

use super::dated::Period;
use crate::range::ByteRange;

/// The capacity of the log. Members are flushed before it is full, so only plain children and removed ones
/// get a bitmap.
pub(crate) const EXACT_WRITES: usize = 1 << 14;
/// The size of the bitmap in words of 64 bits: 32 KiB. On a disk of 1 TiB a bit stands for 4 MiB.
const WORDS: usize = 4096;
const BITS: i64 = 64 * 4096;
/// The smallest granularity, as a power of two: one sector.
const MIN_SHIFT: u32 = 9;

/// The writes that no flush has covered, in two generations.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Log {
    /// The writes of the latest period that has any, and that period.
    pub(super) recent: (Period, Written),
    /// The writes of all earlier periods, and the latest of these periods.
    pub(super) earlier: (Period, Written),
}

impl Log {
    pub(super) fn new() -> Self {
        Self { recent: (Period::default(), Written::new()), earlier: (Period::default(), Written::new()) }
    }

    #[inline]
    pub(super) fn add(&mut self, period: Period, range: ByteRange) {
        if self.recent.0 != period {
            if !self.recent.1.is_empty() {
                self.retire_recent();
            }
            self.recent.0 = period;
        }
        self.recent.1.add(range);
    }

    #[cold]
    fn retire_recent(&mut self) {
        if self.earlier.1.is_empty() {
            std::mem::swap(&mut self.recent, &mut self.earlier);
        } else {
            self.recent.1.ranges().for_each(|range| self.earlier.1.add(range));
            if self.recent.1.has_bits {
                self.earlier.1.fold();
            }
            self.earlier.0 = self.recent.0;
            self.recent.1.clear();
        }
    }

    /// Removes the writes of `period` and of all earlier ones.
    #[inline]
    pub(super) fn forget(&mut self, period: Period) {
        for (_, written) in
            [&mut self.recent, &mut self.earlier].into_iter().filter(|(own, _)| *own <= period)
        {
            written.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        self.forget(Period(u64::MAX));
    }

    /// Whether the entries have only ranges that were written.
    pub(super) fn is_exact(&self) -> bool {
        !self.recent.1.has_bits && !self.earlier.1.has_bits
    }

    /// The writes with their periods, the oldest first.
    pub(super) fn entries(&self) -> impl Iterator<Item = (Period, ByteRange)> + '_ {
        let generations = [&self.earlier, &self.recent].into_iter();
        generations.flat_map(|(period, written)| written.ranges().map(|range| (*period, range)))
    }
}

/// The ranges. Adding one allocates only for the first bitmap, and when the granularity grows.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Written {
    log: Vec<ByteRange>,
    words: Vec<u64>,
    /// A bit stands for `1 << shift` bytes.
    shift: u32,
    has_bits: bool,
    /// Nothing was written beyond this offset.
    end: i64,
}

impl Written {
    /// No ranges.
    pub(super) fn new() -> Self {
        Self {
            log: Vec::with_capacity(EXACT_WRITES),
            words: Vec::new(),
            shift: MIN_SHIFT,
            has_bits: false,
            end: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.log.is_empty() && !self.has_bits
    }

    #[inline]
    pub(super) fn add(&mut self, range: ByteRange) {
        self.end = self.end.max(range.end());
        if let Some(last) = self.log.last_mut().filter(|last| last.end() == range.offset()) {
            *last = ByteRange::between(last.offset(), range.end());
            return;
        }
        if self.log.len() >= EXACT_WRITES {
            self.fold();
        }
        self.log.push(range);
    }

    pub(super) fn clear(&mut self) {
        self.log.clear();
        if self.has_bits {
            self.words.fill(0);
        }
        (self.shift, self.has_bits, self.end) = (MIN_SHIFT, false, 0);
    }

    /// The ranges, in no order. They may overlap.
    pub(super) fn ranges(&self) -> impl Iterator<Item = ByteRange> + '_ {
        let all = self.log.iter().copied().chain(self.runs());
        all.map(|range| ByteRange::between(range.offset(), range.end().min(self.end)))
            .filter(|range| !range.is_empty())
    }

    /// The ranges of the consecutive bits that are set.
    fn runs(&self) -> impl Iterator<Item = ByteRange> + '_ {
        let is_set =
            |bit: &i64| self.words.get(word_of(*bit)).is_some_and(|word| word >> (bit & 63) & 1 == 1);
        let mut next = if self.has_bits { 0 } else { BITS };
        std::iter::from_fn(move || {
            let first = (next..BITS).find(is_set)?;
            next = (first..BITS).find(|bit| !is_set(bit)).unwrap_or(BITS);
            Some(ByteRange::between(first << self.shift, next.saturating_mul(1 << self.shift)))
        })
    }

    /// Moves the log to the bitmap.
    #[cold]
    fn fold(&mut self) {
        self.words.resize(WORDS, 0);
        let mut shift = self.shift;
        while self.end.saturating_sub(1) >> shift >= BITS {
            shift = shift.saturating_add(1);
        }
        if shift != self.shift && self.has_bits {
            let runs: Vec<ByteRange> = self.runs().collect();
            self.words.fill(0);
            runs.into_iter().for_each(|run| set_bits(&mut self.words, shift, run));
        }
        (self.shift, self.has_bits) = (shift, true);
        for range in self.log.drain(..) {
            set_bits(&mut self.words, shift, range);
        }
    }
}

fn word_of(bit: i64) -> usize {
    usize::try_from(bit >> 6).unwrap_or(usize::MAX)
}

/// Sets the bits that a range touches, as far as the bitmap reaches.
fn set_bits(words: &mut [u64], shift: u32, range: ByteRange) {
    let (mut bit, last) = (range.offset() >> shift, range.end().saturating_sub(1) >> shift);
    while bit <= last {
        let Some(word) = words.get_mut(word_of(bit)) else { return };
        let until = last.min(bit | 63);
        *word |= u64::MAX << (bit & 63) & u64::MAX >> (!until & 63);
        bit = until.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::quorum::ledger::ranges::Ranges;
    use proptest::prelude::*;

    fn range(offset: i64, bytes: i64) -> ByteRange {
        ByteRange::new(offset, bytes).unwrap()
    }

    #[test]
    fn few_writes_are_recorded_exactly() {
        let mut written = Written::new();
        for offset in [1 << 40, 10, 20] {
            written.add(range(offset, 10));
        }
        assert_eq!(written.ranges().collect::<Vec<_>>(), [range(1 << 40, 10), range(10, 20)]);
        written.clear();
        assert!(written.is_empty() && written.ranges().next().is_none());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]

        /// The offsets grow, so the granularity changes on the way.
        #[test]
        fn many_writes_are_all_covered_and_little_else(seed in 1..1_000_000_i64, bytes in 1..300_000_i64) {
            let writes: Vec<_> =
                (1..40_000_i64).map(|n| range(n.saturating_mul(n).saturating_mul(seed), bytes)).collect();
            let mut written = Written::new();
            writes.iter().for_each(|write| written.add(*write));
            let mut found = Ranges::default();
            written.ranges().for_each(|range| found.add(range));
            for write in &writes {
                let (is_set, until) = found.at(write.offset());
                prop_assert!(is_set && until >= write.end());
            }
            let most = bytes.saturating_add(2 << written.shift).saturating_mul(40_000);
            prop_assert!(written.ranges().map(ByteRange::bytes).sum::<i64>() <= most);
        }
    }
}
