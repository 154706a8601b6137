// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The blocks that were read last, and the rules for which ones are worth a fetch. No I/O.
//!
//! A fetch pays if the guest reads the block again. The table keeps a *credit* in bytes: the first read of a block costs the bytes that are
//! fetched for nothing, and each further read earns its bytes and the operation that it saves. Without credit nothing is fetched. The table
//! lists the blocks all the same, so the credit comes back when the guest's reads get close to one another again. A *stream*, which reads
//! block after block, needs no credit and earns none.
//!
//! A write makes the pages of a block *stale* that it touches. Reads of stale pages go to the cluster, earn no credit, and end a stream. A block
//! is only fetched again when all its pages are stale. So a guest that reads what it has just written causes few fetches.

use std::collections::{HashMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;
use std::{iter, mem};

use super::block::Block;
use super::source::Object;
use crate::host::Buffer;
use crate::range::Exact;

/// The most bytes of all blocks.
const CAPACITY: u64 = 32 << 20;
/// The most credit: how many bytes may be fetched for nothing when the guest turns to random reads.
const MAX_CREDIT: i64 = 16 << 20;
/// The least credit: how much has to be earned until blocks are fetched again.
const MIN_CREDIT: i64 = -(1 << 20);
/// From so many blocks in a row on, reads are a stream.
const STREAM: u64 = 3;
/// The most blocks that are fetched ahead of a stream.
const MAX_AHEAD: u64 = 8;
/// The least bytes of a page: an encrypted sector lies within one.
const MIN_PAGE: u64 = 4 << 10;

/// Where a block is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) object: Object,
    /// The first byte in the object.
    pub(super) offset: u64,
    /// In bytes. The last block of an object may be shorter than the others.
    pub(super) size: u64,
}

impl Key {
    pub(super) fn end(self) -> u64 {
        self.offset.plus(self.size)
    }

    /// A bit for each page that a range of the block touches.
    fn pages(self, range: &Range<u64>) -> u128 {
        let shift = self.size.div_ceil(u128::BITS.into()).max(MIN_PAGE).next_power_of_two().trailing_zeros();
        let from =
            |page: u64| u32::try_from(page).ok().and_then(|page| u128::MAX.checked_shl(page)).unwrap_or(0);
        match range.end.checked_sub(1).filter(|_| !range.is_empty()) {
            Some(last) => from(range.start >> shift) & !from((last >> shift).saturating_add(1)),
            None => 0,
        }
    }

    fn all_pages(self) -> u128 {
        self.pages(&(0..self.size))
    }
}

impl Hash for Key {
    /// One word, as each read computes several hashes.
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.object.number().rotate_left(32) ^ self.offset);
    }
}

/// How the objects of an image are cut into blocks. Both sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Grid {
    pub(super) block_size: u64,
    pub(super) object_size: u64,
}

impl Grid {
    /// The block with the byte `offset` of an object.
    pub(super) fn block_at(self, object: Object, offset: u64) -> Key {
        let offset = offset.minus(offset.checked_rem(self.block_size).unwrap_or(0));
        Key { object, offset, size: self.block_size.min(self.object_size.minus(offset)) }
    }

    /// The blocks that a range of an object touches, each with its part of the range.
    pub(super) fn parts(self, object: Object, range: Range<u64>) -> impl Iterator<Item = (Key, Range<u64>)> {
        let (start, end) = (range.start, range.end.min(self.object_size));
        let at = move |offset| (offset < end).then(|| self.block_at(object, offset));
        iter::successors(at(start), move |key| at(key.end())).map(move |key| {
            (key, start.saturating_sub(key.offset)..end.saturating_sub(key.offset).min(key.size))
        })
    }
}

/// What [`Table::record`] advises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Advice {
    /// Whether the block has the bytes, or is worth a fetch.
    pub(super) is_served: bool,
    /// How many of the next blocks are worth a fetch.
    pub(super) ahead: u64,
}

/// What the table has for a range of a block.
#[derive(Debug)]
pub(super) enum Found {
    /// The block was fetched, or is being fetched.
    Block(Arc<Block>),
    /// Bytes of the range have been changed since.
    Stale,
    /// The block may be fetched.
    Nothing,
}

#[derive(Debug, Default)]
struct Entry {
    /// `None` if the block was not fetched.
    block: Option<Arc<Block>>,
    /// The length of the run of blocks that ends with this one; 0 until the guest reads it.
    run: u64,
    is_read_to_its_end: bool,
    /// A bit for each page that was changed since the fetch began, or since the entry was made.
    stale: u128,
}

impl Entry {
    fn is_in_flight(&self) -> bool {
        self.block.as_ref().is_some_and(|block| block.is_in_flight())
    }

    /// Whether the entry is of no use any more, and can begin anew.
    fn is_spent(&self, key: Key) -> bool {
        self.stale != 0 && self.stale == key.all_pages() && !self.is_in_flight()
    }
}

/// The blocks of a node. The oldest entry goes first, but never one whose fetch is in flight.
#[derive(Debug)]
pub(super) struct Table {
    entries: HashMap<Key, Entry>,
    /// The keys of `entries`, the oldest first.
    order: VecDeque<Key>,
    /// The sum of their sizes.
    bytes: u64,
    credit: i64,
    /// The memory of the block that was evicted last, and its size.
    spare: Option<(u64, Buffer)>,
    /// The tenure and the grid of all blocks of the image's own data that are not wholly stale.
    own: Option<(u64, Grid)>,
}

impl Default for Table {
    fn default() -> Self {
        Self {
            entries: HashMap::new(),
            order: VecDeque::new(),
            bytes: 0,
            credit: MAX_CREDIT,
            spare: None,
            own: None,
        }
    }
}

impl Table {
    /// Has blocks of the image's own data belong to this tenure and this grid from now on, and drops all others.
    pub(super) fn enter(&mut self, tenure: u64, grid: Grid) {
        if self.own.replace((tenure, grid)) == Some((tenure, grid)) {
            return;
        }
        for (key, entry) in self.entries.iter_mut().filter(|(key, _)| matches!(key.object, Object::Own(_))) {
            entry.stale = key.all_pages();
        }
    }

    /// Marks a range of the image's own object as stale.
    pub(super) fn invalidate(&mut self, object: u64, range: &Range<u64>) {
        let Some((_, grid)) = self.own else { return };
        for (key, range) in grid.parts(Object::Own(object), range.clone()) {
            if let Some(entry) = self.entries.get_mut(&key) {
                entry.stale |= key.pages(&range);
            }
        }
    }

    /// Records that the guest reads `range` of a block. `previous` gives the block before it. `None` if the table has no room.
    pub(super) fn record(
        &mut self,
        key: Key,
        previous: impl FnOnce() -> Option<Key>,
        range: &Range<u64>,
    ) -> Option<Advice> {
        let previous = (range.start == 0).then(previous).flatten().and_then(|key| self.entries.get(&key));
        let run_before = previous.filter(|entry| entry.is_read_to_its_end).map_or(0, |entry| entry.run);
        let entry = self.entry(key)?;
        if entry.stale & key.pages(range) != 0 {
            entry.run = 1;
            return Some(Advice { is_served: false, ahead: 0 });
        }
        let (is_first_read, has_block) = (entry.run == 0, entry.block.is_some());
        if is_first_read {
            entry.run = run_before.saturating_add(1);
        }
        entry.is_read_to_its_end |= range.end == key.size;
        let ahead = entry.run.saturating_add(1).saturating_sub(STREAM);
        if ahead == 0 {
            let (size, length) = (signed(key.size), signed(range.end.minus(range.start)));
            // An operation is worth a quarter of a block. The sixteenth lets reads of whole blocks lose their credit, too.
            let change =
                if is_first_read { (size / 16).saturating_add(size).saturating_neg() } else { size / 4 };
            self.credit =
                self.credit.saturating_add(change).saturating_add(length).clamp(MIN_CREDIT, MAX_CREDIT);
        }
        let most = (CAPACITY / 4).checked_div(key.size).unwrap_or(0).min(MAX_AHEAD);
        Some(Advice { is_served: has_block || ahead > 0 || self.credit > 0, ahead: ahead.min(most) })
    }

    /// Looks for a range of a block.
    pub(super) fn find(&self, key: Key, range: &Range<u64>) -> Found {
        match self.entries.get(&key).filter(|entry| !entry.is_spent(key)) {
            Some(entry) if entry.stale & key.pages(range) != 0 => Found::Stale,
            Some(Entry { block: Some(block), .. }) => Found::Block(Arc::clone(block)),
            _ => Found::Nothing,
        }
    }

    /// Adds a block whose fetch the caller has to start, into the buffer. `None` without room or memory.
    pub(super) fn add(&mut self, key: Key) -> Option<(Arc<Block>, Buffer)> {
        self.entry(key)?;
        let buffer = match self.spare.take() {
            Some((size, buffer)) if size == key.size => buffer,
            _ => Buffer::with_length(usize::try_from(key.size).ok()?).ok()?,
        };
        let entry = self.entry(key)?;
        entry.stale = 0;
        Some((Arc::clone(entry.block.insert(Arc::default())), buffer))
    }

    /// Empties the table, and returns the old one. The credit stays: a guest that reads a block now and then must not fetch each time.
    pub(super) fn take_blocks(&mut self) -> Self {
        mem::replace(self, Self { credit: self.credit, ..Self::default() })
    }

    /// The blocks whose fetches are in flight.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = &Arc<Block>> {
        self.entries.values().filter_map(|entry| entry.block.as_ref()).filter(|block| block.is_in_flight())
    }

    fn entry(&mut self, key: Key) -> Option<&mut Entry> {
        if !self.entries.contains_key(&key) {
            while self.bytes.plus(key.size) > CAPACITY {
                self.evict()?;
            }
            self.entries.try_reserve(1).and(self.order.try_reserve(1)).ok()?;
            self.order.push_back(key);
            self.bytes = self.bytes.plus(key.size);
        }
        let entry = self.entries.entry(key).or_default();
        if entry.is_spent(key) {
            self.spare = spare(key, mem::take(entry));
        }
        Some(entry)
    }

    /// Removes the oldest entry. `None` if all are in flight.
    fn evict(&mut self) -> Option<()> {
        let is_at_rest = |key| self.entries.get(key).is_none_or(|entry| !entry.is_in_flight());
        let key = self.order.remove(self.order.iter().position(is_at_rest)?)?;
        self.bytes = self.bytes.minus(key.size);
        self.spare = spare(key, self.entries.remove(&key)?);
        Some(())
    }
}

/// The memory of an entry and its size, unless a request still reads it.
fn spare(key: Key, entry: Entry) -> Option<(u64, Buffer)> {
    Some((key.size, Arc::into_inner(entry.block?)?.into_buffer()?))
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use super::*;

    const SIZE: u64 = 256 << 10;

    fn key(index: u64) -> Key {
        Key { object: Object::Own(0), offset: index * SIZE, size: SIZE }
    }

    fn read(table: &mut Table, index: u64, range: Range<u64>) -> Advice {
        table.record(key(index), || index.checked_sub(1).map(key), &range).unwrap()
    }

    #[test]
    fn scattered_reads_lose_their_credit() {
        let mut table = Table::default();
        let fetched =
            (0..10_000).filter(|n| read(&mut table, n * 7919 % 32_768, 4096..8192).is_served).count();
        assert!((48..=64).contains(&fetched), "{fetched}");
    }

    #[test]
    fn reads_close_to_one_another_earn_the_credit_back() {
        let mut table = Table::default();
        (0..1000).for_each(|n| _ = read(&mut table, 2 * n, 0..4096));
        let refused = (0..64).filter(|n| !read(&mut table, 5000, n * 4096..(n + 1) * 4096).is_served).count();
        assert!((2..=20).contains(&refused), "{refused}");
    }

    #[test]
    fn stream_is_read_ahead_further_and_further_without_credit() {
        let mut table = Table::default();
        (0..1000).for_each(|n| _ = read(&mut table, 2 * n, 0..4096));
        let ahead: Vec<u64> = (5000..5012).map(|n| read(&mut table, n, 0..SIZE).ahead).collect();
        assert_eq!(ahead, [0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 8, 8]);
    }

    #[test]
    fn reads_that_skip_bytes_are_no_stream() {
        let mut table = Table::default();
        assert!((0..100).all(|n| read(&mut table, n, 0..4096).ahead == 0));
    }

    #[test]
    fn blocks_in_flight_are_not_evicted() {
        let mut table = Table::default();
        let blocks: Vec<_> = (0..CAPACITY / SIZE).map(|n| table.add(key(n)).unwrap()).collect();
        assert!(table.add(key(1000)).is_none());
        blocks[5].0.complete(Err(crate::errno::Errno::EIO));
        assert!(table.add(key(1000)).is_some());
        assert!(matches!(table.find(key(5), &(0..1)), Found::Nothing));
        assert!(matches!(table.find(key(0), &(0..1)), Found::Block(_)));
    }

    const GRID: Grid = Grid { block_size: SIZE, object_size: 4 << 20 };

    #[test]
    fn pages_cover_their_range_in_blocks_of_any_size() {
        for size in [512, 4096, 24 << 10, 384 << 10, 512 << 10, (512 << 10) + 4096, 4 << 20] {
            let key = Key { size, ..key(0) };
            assert_eq!((key.pages(&(0..1)), key.pages(&(7..7))), (1, 0));
            assert_eq!(key.pages(&(0..size - 1)) | key.pages(&(size - 1..size)), key.all_pages());
            assert_eq!(key.pages(&(size - 1..size)).count_ones(), 1);
        }
    }

    #[test]
    fn block_is_fetched_again_when_all_of_it_is_stale_and_its_fetch_has_ended() {
        let mut table = Table::default();
        table.enter(1, GRID);
        let (block, buffer) = table.add(key(1)).unwrap();
        table.invalidate(0, &(SIZE - 1..SIZE + 1));
        assert!(matches!(table.find(key(1), &(4095..4096)), Found::Stale));
        assert!(matches!(table.find(key(1), &(4096..SIZE)), Found::Block(_)));
        table.invalidate(0, &(SIZE + 4096..u64::MAX));
        assert!(matches!(table.find(key(1), &(4096..SIZE)), Found::Stale));
        block.complete(Ok((buffer, 0)));
        assert!(matches!(table.find(key(1), &(4096..SIZE)), Found::Nothing));
    }

    #[test]
    fn blocks_of_another_tenure_or_grid_are_stale() {
        for (tenure, grid) in [(3, GRID), (2, Grid { block_size: 4096, ..GRID })] {
            let mut table = Table::default();
            table.enter(2, GRID);
            let _fetch = table.add(key(0)).unwrap();
            table.enter(2, GRID);
            assert!(matches!(table.find(key(0), &(0..1)), Found::Block(_)));
            table.enter(tenure, grid);
            assert!(matches!(table.find(key(0), &(0..1)), Found::Stale));
        }
    }

    #[test]
    fn idle_table_keeps_its_credit() {
        let mut table = Table::default();
        (0..1000).for_each(|n| _ = read(&mut table, 2 * n, 0..4096));
        table.take_blocks();
        assert!(!read(&mut table, 5000, 0..4096).is_served);
    }
}
