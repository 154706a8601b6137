// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Bytes that are to be written to one object, copied out of the guest's memory. No I/O.

use std::ops::Range;

use super::buffer_pool::BufferPool;
use crate::errno::Errno;
use crate::invariant::OrBroken;
use crate::range::{Exact, as_len, as_u64};

/// An extent grows up to this length; to grow a longer one would copy too much. The extent that continues it
/// gets this capacity at once.
const MAX_GROWN: usize = 256 << 10;

/// Extents of one object, in ascending order. No two of them overlap.
#[derive(Debug, Default, Clone)]
pub(crate) struct Extents {
    list: Vec<Extent>,
    /// The length of all extents together.
    bytes: usize,
}

/// Contiguous bytes.
#[derive(Debug, Clone)]
struct Extent {
    /// The offset in the object.
    offset: u64,
    bytes: Vec<u8>,
}

impl Extent {
    fn end(&self) -> u64 {
        self.offset.plus(as_u64(self.bytes.len()))
    }

    /// Moves the bytes to a smaller buffer if they fill less than half of their buffer: the cache limits
    /// bytes, not capacity.
    fn shrink(&mut self) {
        let mut smaller = Vec::new();
        if self.bytes.len() < self.bytes.capacity() / 2 && smaller.try_reserve_exact(self.bytes.len()).is_ok()
        {
            smaller.extend_from_slice(&self.bytes);
            self.bytes = smaller;
        }
    }

    /// The bytes of this extent within `offset..end`, with their offset in the object.
    fn part(&self, offset: u64, end: u64) -> Option<(u64, &[u8])> {
        let start = self.offset.max(offset);
        let from = as_len(start.minus(self.offset));
        let until = as_len(self.end().min(end).saturating_sub(self.offset));
        self.bytes.get(from..until).filter(|bytes| !bytes.is_empty()).map(|bytes| (start, bytes))
    }
}

impl Extents {
    /// How many bytes there are.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// How many extents there are: each is one step of an operation.
    pub(crate) fn count(&self) -> usize {
        self.list.len()
    }

    /// The range of the object that the bytes fill; `None` if there are gaps.
    pub(crate) fn range(&self) -> Option<Range<usize>> {
        let range = as_len(self.list.first()?.offset)..as_len(self.list.last()?.end());
        (range.len() == self.bytes).then_some(range)
    }

    /// Puts `length` bytes at `offset`, over older bytes. `copy` fills a slice with the bytes, or changes
    /// nothing if it fails.
    ///
    /// # Errors
    /// `ENOMEM`, or that of `copy`; then everything is as it was.
    pub(crate) fn put(
        &mut self,
        offset: u64,
        length: usize,
        copy: impl FnOnce(&mut [u8]) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        self.put_with(&BufferPool::default(), offset, length, copy)
    }

    /// As [`Extents::put`], with a copy of `bytes`.
    ///
    /// # Errors
    /// As for [`Extents::put`].
    pub(crate) fn put_bytes(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.put(offset, bytes.len(), |to| {
            to.copy_from_slice(bytes);
            Ok(())
        })
    }

    /// As [`Extents::put`], with a buffer from `pool` if one fits.
    ///
    /// # Errors
    /// As for [`Extents::put`].
    pub(crate) fn put_with(
        &mut self,
        pool: &BufferPool,
        offset: u64,
        length: usize,
        copy: impl FnOnce(&mut [u8]) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let end = offset.plus(as_u64(length));
        // The last extent that begins at or before `offset`.
        let index = self.list.partition_point(|extent| extent.offset <= offset).saturating_sub(1);
        let is_free = self.list.get(index.saturating_add(1)).is_none_or(|next| end <= next.offset);
        let reaches = |extent: &&mut Extent| (extent.offset..=extent.end()).contains(&offset);
        let mut room = 0;
        if let Some(extent) = self.list.get_mut(index).filter(reaches) {
            let place = as_len(offset.saturating_sub(extent.offset));
            let more = place.plus(length).saturating_sub(extent.bytes.len());
            let may_grow = place.plus(length) <= extent.bytes.capacity().max(MAX_GROWN);
            if more == 0 || is_free && may_grow {
                extent.bytes.try_reserve(more).map_err(|_| Errno::ENOMEM)?;
                let had = extent.bytes.len();
                extent.bytes.resize(had.plus(more), 0);
                let target = extent.bytes.get_mut(place..place.plus(length)).or_broken();
                target.and_then(copy).inspect_err(|_| extent.bytes.truncate(had))?;
                self.bytes = self.bytes.plus(more);
                return Ok(());
            }
            room = if is_free { MAX_GROWN } else { 0 };
        }
        self.list.try_reserve(1).map_err(|_| Errno::ENOMEM)?;
        let mut bytes = pool.take(length, room)?;
        copy(&mut bytes)?;
        self.erase(offset, end);
        let index = self.list.partition_point(|extent| extent.offset < offset);
        self.list.insert(index, Extent { offset, bytes });
        self.bytes = self.bytes.plus(length);
        Ok(())
    }

    /// Puts the extents of `newer` over these.
    ///
    /// # Errors
    /// `ENOMEM`; then a part of them may have been put.
    pub(crate) fn put_all(&mut self, newer: &Self) -> Result<(), Errno> {
        newer.iter().try_for_each(|(offset, bytes)| self.put_bytes(offset, bytes))
    }

    /// Drops the bytes from `end` on. A sector of `sector` bytes that contains `end` stays whole, and is
    /// filled with zeroes.
    pub(crate) fn cut(&mut self, end: u64, sector: usize) {
        for extent in &mut self.list {
            let keep = as_len(end.saturating_sub(extent.offset)).min(extent.bytes.len());
            extent.bytes.truncate(keep.next_multiple_of(sector));
            extent.bytes.get_mut(keep..).unwrap_or_default().fill(0);
        }
        self.list.retain(|extent| !extent.bytes.is_empty());
        self.bytes = self.list.iter().map(|extent| extent.bytes.len()).sum();
    }

    /// Drops the bytes of a range. No extent may reach beyond the range on both sides.
    fn erase(&mut self, offset: u64, end: u64) {
        for extent in &mut self.list {
            if let Some((start, bytes)) = extent.part(offset, end) {
                let (place, length) = (as_len(start.minus(extent.offset)), bytes.len());
                extent.bytes.drain(place..place.plus(length));
                extent.shrink();
                if place == 0 {
                    extent.offset = end;
                }
                self.bytes = self.bytes.minus(length);
            }
        }
        self.list.retain(|extent| !extent.bytes.is_empty());
    }

    /// The extents within a range, each with its offset in the object.
    pub(crate) fn read(&self, offset: u64, length: u64) -> impl Iterator<Item = (u64, &[u8])> {
        let end = offset.plus(length);
        let first = self.list.partition_point(|extent| extent.end() <= offset);
        self.list.iter().skip(first).map_while(move |extent| extent.part(offset, end))
    }

    /// The buffers of all extents.
    pub(crate) fn into_buffers(self) -> impl Iterator<Item = Vec<u8>> {
        self.list.into_iter().map(|extent| extent.bytes)
    }

    /// All extents, each with its offset in the object.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> + Clone {
        self.list.iter().map(|extent| (extent.offset, extent.bytes.as_slice()))
    }
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn put(extents: &mut Extents, offset: u64, bytes: &[u8]) {
        extents.put_bytes(offset, bytes).unwrap();
    }

    #[test]
    fn bytes_that_follow_one_another_are_one_extent() {
        let mut extents = Extents::default();
        for number in 0..32 {
            put(&mut extents, 4096 * number, &[u8::try_from(number).unwrap(); 4096]);
        }
        let all: Vec<_> = extents.iter().map(|(offset, bytes)| (offset, bytes.len())).collect();
        assert_eq!(all, [(0, 32 * 4096)]);
    }

    #[test]
    fn extents_that_would_grow_too_long_are_followed_by_others() {
        let mut extents = Extents::default();
        for number in 0..4 {
            put(&mut extents, number * 100_000, &[u8::try_from(number).unwrap(); 100_000]);
        }
        put(&mut extents, 150_000, &[9; 100_000]);
        let all: Vec<_> = extents.iter().map(|(offset, bytes)| (offset, bytes.len())).collect();
        assert_eq!(all, [(0, 150_000), (150_000, 100_000), (250_000, 150_000)]);
        assert_eq!(extents.range(), Some(0..400_000));
        put(&mut extents, 400_001, b"a");
        assert_eq!(extents.range(), None);
        assert_eq!(extents.bytes(), 400_001);
    }

    #[test]
    fn bytes_are_replaced_where_they_are() {
        let mut extents = Extents::default();
        put(&mut extents, 10, b"abcdef");
        put(&mut extents, 12, b"XY");
        assert_eq!(extents.iter().collect::<Vec<_>>(), [(10, b"abXYef".as_slice())]);
    }

    #[test]
    fn extents_that_are_mostly_overwritten_give_their_memory_back() {
        let mut extents = Extents::default();
        for number in (0..100).rev() {
            put(&mut extents, number * 512, &vec![1; 1 << 19]);
        }
        let bytes = extents.bytes();
        assert!(extents.into_buffers().map(|buffer| buffer.capacity()).sum::<usize>() <= 2 * bytes);
    }

    #[test]
    fn cut_keeps_whole_sectors() {
        let mut extents = Extents::default();
        put(&mut extents, 0, b"abcdefgh");
        put(&mut extents, 12, b"ijkl");
        extents.cut(14, 1);
        assert_eq!(extents.iter().collect::<Vec<_>>(), [(0, b"abcdefgh".as_slice()), (12, b"ij")]);
        extents.cut(5, 4);
        assert_eq!(extents.iter().collect::<Vec<_>>(), [(0, b"abcde\0\0\0".as_slice())]);
        assert_eq!(extents.bytes(), 8);
        extents.cut(0, 4);
        assert!(extents.list.is_empty() && extents.bytes() == 0);
    }

    #[test]
    fn without_memory_nothing_changes() {
        let mut extents = Extents::default();
        put(&mut extents, 10, b"abcdef");
        for offset in [0, 12, 100] {
            assert_eq!(extents.put(offset, usize::MAX / 2, |_| Ok(())), Err(Errno::ENOMEM));
        }
        assert_eq!(extents.iter().collect::<Vec<_>>(), [(10, b"abcdef".as_slice())]);
    }

    #[test]
    fn after_a_failed_copy_nothing_has_changed() {
        let mut extents = Extents::default();
        put(&mut extents, 10, b"abcdef");
        for offset in [8, 11, 14, 100] {
            assert_eq!(extents.put(offset, 4, |_| Err(Errno::EIO)), Err(Errno::EIO));
        }
        assert_eq!(extents.iter().collect::<Vec<_>>(), [(10, b"abcdef".as_slice())]);
        assert_eq!(extents.bytes(), 6);
    }

    proptest! {
        #[test]
        fn later_bytes_replace_earlier_ones(
            writes in vec((0..300_usize, 1..100_usize), 1..30),
            (start, length) in (0..300_usize, 1..100_usize),
        ) {
            let mut extents = Extents::default();
            let mut model = [None; 400];
            for (number, (offset, length)) in writes.into_iter().enumerate() {
                let byte = u8::try_from(number).unwrap();
                put(&mut extents, offset.try_into().unwrap(), &vec![byte; length]);
                model[offset..offset + length].fill(Some(byte));
            }
            let (mut found, mut end) = ([None; 400], 0);
            for (offset, bytes) in extents.iter() {
                let offset = usize::try_from(offset).unwrap();
                prop_assert!(offset >= end && !bytes.is_empty());
                end = offset + bytes.len();
                for (place, byte) in found[offset..end].iter_mut().zip(bytes) {
                    *place = Some(*byte);
                }
            }
            prop_assert_eq!(found, model);
            prop_assert_eq!(extents.bytes(), model.iter().flatten().count());
            let mut read = [None; 400];
            for (offset, bytes) in extents.read(start.try_into().unwrap(), length.try_into().unwrap()) {
                let offset = usize::try_from(offset).unwrap();
                read[offset..offset + bytes.len()]
                    .copy_from_slice(&bytes.iter().copied().map(Some).collect::<Vec<_>>());
            }
            prop_assert_eq!(&read[start..start + length], &model[start..start + length]);
            prop_assert!(read[..start].iter().chain(&read[start + length..]).all(Option::is_none));
        }
    }
}
