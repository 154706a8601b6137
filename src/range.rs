// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Byte ranges: offsets and lengths from C are checked once, here, and need no further arithmetic checks.

use std::ops::Range;

use crate::errno::Errno;

/// A range of bytes whose end fits in an `i64`.
///
/// # Invariants
/// `offset + bytes <= i64::MAX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ByteRange {
    offset: i64,
    bytes: i64,
}

impl ByteRange {
    /// The empty range.
    pub const EMPTY: Self = Self { offset: 0, bytes: 0 };

    /// The range of all valid offsets.
    pub const ALL: Self = Self { offset: 0, bytes: i64::MAX };

    /// Checks what C passed.
    ///
    /// # Errors
    /// `EINVAL` if a number is negative or the end is not representable.
    pub fn new(offset: i64, bytes: i64) -> Result<Self, Errno> {
        // Tests three sign bits at once. The sum of two non-negative numbers is negative exactly if it has
        // overflowed.
        if (offset | bytes | offset.wrapping_add(bytes)) < 0 {
            return Err(Errno::EINVAL);
        }
        // INVARIANT: both are non-negative, and so is the sum.
        Ok(Self { offset, bytes })
    }

    /// The range from `start` to `end`. Negative numbers count as 0, and the range is empty if `end` is not
    /// above `start`.
    #[must_use]
    pub fn between(start: i64, end: i64) -> Self {
        let offset = start.max(0);
        // INVARIANT: the length is not negative, and the range ends at `offset` or at `end`.
        Self { offset, bytes: end.max(offset).minus(offset) }
    }

    /// Sorts ranges, and merges those that overlap or are adjacent.
    #[must_use]
    pub fn merge(ranges: impl Iterator<Item = Self>) -> Vec<Self> {
        let mut ranges: Vec<Self> = ranges.collect();
        ranges.sort_unstable_by_key(|range| range.offset);
        ranges.dedup_by(|next, last| {
            let is_joined = next.offset <= last.end();
            if is_joined {
                *last = Self::between(last.offset, last.end().max(next.end()));
            }
            is_joined
        });
        ranges
    }

    /// First byte.
    #[must_use]
    pub fn offset(self) -> i64 {
        self.offset
    }

    /// Number of bytes.
    #[must_use]
    pub fn bytes(self) -> i64 {
        self.bytes
    }

    /// Number of bytes, as a memory size.
    #[must_use]
    pub fn len(self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX)
    }

    /// Refuses a request whose vector of `bytes` bytes differs in size from the range. The block layer always
    /// passes a vector of exactly that size; with another size the request could touch memory that it does
    /// not own.
    ///
    /// # Errors
    /// `EINVAL`.
    pub fn check_memory(self, bytes: usize) -> Result<(), Errno> {
        if bytes == self.len() { Ok(()) } else { Err(Errno::EINVAL) }
    }

    /// Whether there is nothing in the range.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.bytes == 0
    }

    /// First byte after the range.
    #[must_use]
    pub fn end(self) -> i64 {
        self.offset.plus(self.bytes)
    }

    /// The offsets of the bytes, as a range lock takes them.
    #[must_use]
    #[inline]
    pub fn offsets(self) -> Range<u64> {
        self.offset().unsigned_abs()..self.end().unsigned_abs()
    }

    /// The range without its first `done` bytes.
    #[must_use]
    pub fn advance(self, done: i64) -> Self {
        let done = done.clamp(0, self.bytes);
        // INVARIANT: the end does not move.
        Self { offset: self.offset.plus(done), bytes: self.bytes.minus(done) }
    }

    /// The first `max_bytes` bytes of the range.
    #[must_use]
    pub fn truncate(self, max_bytes: i64) -> Self {
        // INVARIANT: the end can only come closer.
        Self { offset: self.offset, bytes: self.bytes.min(max_bytes.max(0)) }
    }

    /// Splits the range at the boundaries of 512-byte sectors.
    pub fn sectors(self) -> impl Iterator<Item = Self> {
        const SECTOR: i64 = 512;
        let mut rest = self;
        std::iter::from_fn(move || {
            let piece = rest.truncate(SECTOR.saturating_sub(rest.offset.rem_euclid(SECTOR)));
            rest = rest.advance(piece.bytes);
            (!piece.is_empty()).then_some(piece)
        })
    }

    /// Splits the range into consecutive pieces of `max_bytes` bytes; the last piece may be shorter.
    pub fn chunks(self, max_bytes: i64) -> impl Iterator<Item = Self> {
        let rests =
            std::iter::successors(Some(self), move |rest| Some(rest.advance(rest.truncate(max_bytes).bytes)));
        rests.map(move |rest| rest.truncate(max_bytes)).take_while(|chunk| !chunk.is_empty())
    }

    /// The range moved by `by` bytes. The offset is clamped to 0, and bytes beyond `i64::MAX` are cut off.
    #[must_use]
    pub fn shift(self, by: i64) -> Self {
        let offset = self.offset.saturating_add(by).max(0);
        // INVARIANT: the offset isn't negative, and the length is cut so that the end fits in an `i64`.
        Self { offset, bytes: self.bytes.min(i64::MAX.saturating_sub(offset)) }
    }

    /// The range when both ends move outward to multiples of `alignment`, a power of two.
    #[must_use]
    pub fn widen_to(self, alignment: i64) -> Self {
        let mask = alignment.max(1).saturating_sub(1);
        let (start, end) = (self.offset & !mask, self.end().saturating_add(mask) & !mask);
        // INVARIANT: `start` and `end` are not negative, and `end` is at most the largest multiple that fits
        // in an `i64`.
        Self { offset: start, bytes: end.minus(start) }
    }

    /// What is left of the range when both ends move inward to multiples of `alignment`.
    #[must_use]
    pub fn shrink_to(self, alignment: i64) -> Self {
        let alignment = alignment.max(1);
        let head = match self.offset.rem_euclid(alignment) {
            0 => 0,
            over => alignment.saturating_sub(over),
        };
        let rest = self.advance(head);
        rest.truncate(rest.bytes.saturating_sub(rest.bytes.rem_euclid(alignment)))
    }
}

/// Arithmetic on offsets and lengths that can't overflow, as its operands were checked. A debug build asserts
/// that. A release build saturates. Where a result may be clamped, `saturating_add` and `saturating_sub` say
/// so.
pub trait Exact: Copy {
    /// The sum.
    #[must_use]
    fn plus(self, other: Self) -> Self;

    /// The difference.
    #[must_use]
    fn minus(self, other: Self) -> Self;
}

macro_rules! exact {
    ($($number:ty),*) => {$(
        impl Exact for $number {
            #[inline]
            #[track_caller]
            fn plus(self, other: Self) -> Self {
                debug_assert!(self.checked_add(other).is_some(), "{self} + {other} overflows");
                self.saturating_add(other)
            }

            #[inline]
            #[track_caller]
            fn minus(self, other: Self) -> Self {
                debug_assert!(self.checked_sub(other).is_some(), "{self} - {other} overflows");
                self.saturating_sub(other)
            }
        }
    )*};
}

exact!(i64, u64, usize);

/// A number of bytes as a length in memory. Saturates: what doesn't fit in a `usize` fits in no buffer
/// either.
#[must_use]
pub fn as_len(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// A length in memory as a number of bytes.
#[must_use]
pub fn as_u64(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn new_refuses_negative_numbers() {
        assert_eq!(ByteRange::new(-1, 0), Err(Errno::EINVAL));
        assert_eq!(ByteRange::new(0, -1), Err(Errno::EINVAL));
    }

    #[test]
    fn new_refuses_an_end_past_the_largest_offset() {
        assert_eq!(ByteRange::new(i64::MAX, 1), Err(Errno::EINVAL));
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "1 - 2 overflows")]
    fn exact_arithmetic_asserts_in_a_debug_build() {
        assert_eq!(1_u64.minus(2), 0);
    }

    proptest! {
        #[test]
        fn advance_keeps_the_end(offset in 0..i64::MAX / 2, bytes in 0..i64::MAX / 2, done: i64) {
            let range = ByteRange::new(offset, bytes).unwrap();
            prop_assert_eq!(range.advance(done).end(), range.end());
        }

        #[test]
        fn shrink_to_leaves_the_largest_aligned_part(
            offset in 0..1_000_i64,
            bytes in 0..1_000_i64,
            alignment in 1..100_i64,
        ) {
            let range = ByteRange::new(offset, bytes).unwrap();
            let inner = range.shrink_to(alignment);
            let aligned = |at: &i64| at.rem_euclid(alignment) == 0;
            let ends = (offset..=range.end()).find(aligned).zip((offset..=range.end()).rev().find(aligned));
            prop_assert_eq!(inner.bytes(), ends.map_or(0, |(first, last)| last.saturating_sub(first)));
            if !inner.is_empty() {
                prop_assert_eq!(Some(inner.offset()), ends.map(|(first, _)| first));
            }
            prop_assert!(inner.end() <= range.end());
        }

        #[test]
        fn sectors_end_where_sectors_do(offset in 0..2_000_i64, bytes in 0..2_000_i64) {
            let range = ByteRange::new(offset, bytes).unwrap();
            let mut at = offset;
            for sector in range.sectors() {
                prop_assert_eq!(sector.offset(), at);
                prop_assert!(
                    sector.bytes() > 0 && sector.offset() / 512 == sector.end().saturating_sub(1) / 512
                );
                at = sector.end();
                prop_assert!(at == range.end() || at % 512 == 0);
            }
            prop_assert_eq!(at, range.end());
        }

        #[test]
        fn widen_to_adds_less_than_a_block_at_each_end(
            offset in 0..100_000_i64,
            bytes in 1..100_000_i64,
            shift in 0..13_u32,
        ) {
            let (range, block) = (ByteRange::new(offset, bytes).unwrap(), 1 << shift);
            let wide = range.widen_to(block);
            prop_assert_eq!(
                (wide.offset().checked_rem(block), wide.end().checked_rem(block)),
                (Some(0), Some(0))
            );
            prop_assert!((0..block).contains(&offset.saturating_sub(wide.offset())));
            prop_assert!((0..block).contains(&wide.end().saturating_sub(range.end())));
        }

        #[test]
        fn shift_moves_a_range_there_and_back(
            offset in 0..i64::MAX / 2,
            bytes in 0..i64::MAX / 4,
            by in 0..i64::MAX / 4,
        ) {
            let range = ByteRange::new(offset, bytes).unwrap();
            prop_assert_eq!(range.shift(by).shift(by.saturating_neg()), range);
            prop_assert_eq!(range.shift(by).offset().checked_sub(offset), Some(by));
        }

        #[test]
        fn truncate_and_advance_split_a_range(
            offset in 0..i64::MAX / 2,
            bytes in 0..i64::MAX / 2,
            at in 0..i64::MAX,
        ) {
            let range = ByteRange::new(offset, bytes).unwrap();
            let (head, tail) = (range.truncate(at), range.advance(at));
            prop_assert_eq!(head.end(), tail.offset());
            prop_assert_eq!(head.bytes().checked_add(tail.bytes()), Some(range.bytes()));
        }
    }
}
