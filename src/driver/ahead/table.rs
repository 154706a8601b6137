// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The blocks that were read last, and the rule for which ones may be fetched. No I/O.
//!
//! **The read-ahead wastes at most [`ALLOWANCE`] plus a quarter of what the guest has read.** The table keeps
//! the *budget* that is left of that. A fetch takes the size of its block from the budget, and a read from
//! the block gives its bytes back. A read near an earlier one also adds its quarter. Random reads add
//! nothing, so they soon fetch nothing.
//!
//! A read fetches its own blocks. A *stream*, which reads block after block, also fetches the next ones.
//!
//! A write marks the pages that it touches as *stale*. Reads of stale pages go to the server, add nothing,
//! and end a stream. A block is only fetched again when all its pages are stale. So a guest that reads what
//! it has just written causes few fetches.

use std::collections::{HashMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;
use std::{iter, mem};

use super::block::Block;
use super::memory::{Memory, Reservation};
use crate::host::Buffer;
use crate::range::{Exact, as_u64};

/// The usual size of a block.
pub const BLOCK_SIZE: u64 = 256 << 10;
/// The first and the largest budget, in bytes. A boot of Debian needs two thirds of it.
const ALLOWANCE: u64 = 32 << 20;
/// The most blocks that the table lists, with or without their bytes.
const MAX_ENTRIES: usize = 256;
/// A block is freed when so many calls of [`Table::age`] have passed without a read of it.
const MAX_AGE: u8 = 5;
/// From so many consecutive blocks on, reads are a stream.
const STREAM: u64 = 3;
/// The most blocks, and the most bytes, that are fetched ahead of a stream.
const MAX_AHEAD: (u64, u64) = (12, 8 << 20);
/// The least bytes of a page: an encrypted sector lies within one.
const MIN_PAGE: u64 = 4 << 10;

/// An object of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ObjectId {
    /// The data pool, in which the ids of snapshots are unique.
    pub pool: i64,
    /// The snapshot's id.
    pub snapshot: u64,
    /// The object's place in the image.
    pub number: u64,
}

/// An object that may be read ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Object {
    /// Its bytes never change.
    Final(ObjectId),
    /// The open image's object with this number. Only this node changes it during a tenure.
    Own(u64),
}

impl Object {
    /// The object's place in the image.
    #[must_use]
    pub fn number(self) -> u64 {
        match self {
            Self::Final(ObjectId { number, .. }) | Self::Own(number) => number,
        }
    }
}

/// A period in which only this node changes the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tenure {
    /// Differs from that of all earlier tenures.
    pub number: u64,
    /// The grids of the blocks in this tenure.
    pub grids: [Grid; 2],
}

/// Where a block is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key {
    /// The object that has the block.
    pub object: Object,
    /// The first byte in the object.
    pub offset: u64,
    /// In bytes. The last block of an object may be shorter than the others.
    pub size: u64,
}

impl Key {
    /// The first byte behind the block.
    #[must_use]
    pub fn end(self) -> u64 {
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

/// How the objects of an image are cut into blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grid {
    /// In bytes.
    pub block_size: u64,
    /// In bytes.
    pub object_size: u64,
}

impl Grid {
    /// Whether blocks may serve a read of `length` bytes. QEMU's stream job reads two usual blocks at a time.
    #[must_use]
    pub fn is_short(self, length: u64) -> bool {
        length <= self.block_size.saturating_mul(2)
    }

    /// The block with the byte `offset` of an object.
    #[must_use]
    pub fn block_at(self, object: Object, offset: u64) -> Key {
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
    /// How many bytes have to be fetched to serve the read.
    pub(super) cost: u64,
    /// How many of the next blocks are worth a fetch.
    pub(super) ahead: u64,
}

/// What the table has for a range of a block.
#[derive(Debug)]
pub(super) enum Found<H> {
    /// The block was fetched, or is being fetched.
    Block(Arc<Block<H>>),
    /// Bytes of the range have been changed since.
    Stale,
    /// The block may be fetched.
    Nothing,
}

#[derive(Debug, Default)]
struct Entry<H> {
    /// `None` if the block was not fetched, or is used up.
    block: Option<Arc<Block<H>>>,
    /// How many bytes of the fetch no read has given back to the budget.
    unused: u64,
    /// Calls of [`Table::age`] since the last use.
    age: u8,
    /// The length of the run of blocks that ends with this one; 0 until the guest reads it.
    run: u64,
    is_read_to_its_end: bool,
    /// A bit for each page that was changed since the fetch began, or since the entry was made.
    stale: u128,
}

impl<H: Default> Entry<H> {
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
pub(super) struct Table<H> {
    entries: HashMap<Key, Entry<H>>,
    /// The keys of `entries`, the oldest first.
    order: VecDeque<Key>,
    /// How many bytes the read-ahead may still waste.
    budget: u64,
    memory: Memory,
    /// The memory of the block that was freed last. A new mapping costs a page fault for each page.
    spare: Option<(Buffer, Reservation)>,
    /// The tenure of all blocks of the image's own data that are not wholly stale.
    own: Option<Tenure>,
}

impl<H: Default> Default for Table<H> {
    fn default() -> Self {
        Self::new(Memory::of_process())
    }
}

impl<H: Default> Table<H> {
    fn new(memory: Memory) -> Self {
        Self {
            entries: HashMap::new(),
            order: VecDeque::new(),
            budget: ALLOWANCE,
            memory,
            spare: None,
            own: None,
        }
    }

    /// Has blocks of the image's own data belong to this tenure from now on, and drops all others.
    pub(super) fn enter(&mut self, tenure: Tenure) {
        if self.own.replace(tenure) == Some(tenure) {
            return;
        }
        for (key, entry) in self.entries.iter_mut().filter(|(key, _)| matches!(key.object, Object::Own(_))) {
            entry.stale = key.all_pages();
        }
    }

    /// Marks a range of the image's own object as stale.
    pub(super) fn invalidate(&mut self, object: u64, range: &Range<u64>) {
        let Some(Tenure { grids, .. }) = self.own else { return };
        for grid in grids {
            // A discard may have far more blocks than the table.
            if range.end.saturating_sub(range.start) > grid.block_size.saturating_mul(as_u64(MAX_ENTRIES)) {
                for (key, entry) in
                    self.entries.iter_mut().filter(|(key, _)| key.object == Object::Own(object))
                {
                    let within = |offset: u64| offset.saturating_sub(key.offset).min(key.size);
                    entry.stale |= key.pages(&(within(range.start)..within(range.end)));
                }
                return;
            }
            for (key, range) in grid.parts(Object::Own(object), range.clone()) {
                if let Some(entry) = self.entries.get_mut(&key) {
                    entry.stale |= key.pages(&range);
                }
            }
        }
    }

    /// Records that the guest reads `range` of a block. `previous` gives the block before it. `None` if the
    /// range is stale, or the table has no room.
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
            return None;
        }
        let is_near = entry.run > 0 || run_before > 0;
        if entry.run == 0 {
            entry.run = run_before.saturating_add(1);
        }
        entry.is_read_to_its_end |= range.end == key.size;
        entry.age = 0;
        let most = MAX_AHEAD.1.checked_div(key.size).unwrap_or(0).min(MAX_AHEAD.0);
        let ahead = entry.run.saturating_add(1).saturating_sub(STREAM).min(most);
        let cost = if entry.block.is_some() { 0 } else { key.size };
        if is_near {
            self.give(range.end.minus(range.start) / 4);
        }
        Some(Advice { cost, ahead })
    }

    /// Whether so many bytes may be fetched.
    pub(super) fn can_afford(&self, bytes: u64) -> bool {
        bytes <= self.budget
    }

    /// Records that a read has got `bytes` from a block. A block that the guest has used up is freed.
    pub(super) fn consume(&mut self, key: Key, bytes: u64) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let used = bytes.min(entry.unused);
        entry.unused = entry.unused.minus(used);
        if entry.unused == 0 && entry.is_read_to_its_end && !entry.is_in_flight() {
            recycle(&mut self.spare, entry.block.take());
        }
        self.give(used);
    }

    fn give(&mut self, bytes: u64) {
        self.budget = self.budget.saturating_add(bytes).min(ALLOWANCE);
    }

    /// Looks for a range of a block.
    pub(super) fn find(&self, key: Key, range: &Range<u64>) -> Found<H> {
        match self.entries.get(&key).filter(|entry| !entry.is_spent(key)) {
            Some(entry) if entry.stale & key.pages(range) != 0 => Found::Stale,
            Some(Entry { block: Some(block), .. }) => Found::Block(Arc::clone(block)),
            _ => Found::Nothing,
        }
    }

    /// Adds a block whose fetch the caller has to start, into the buffer. `None` without budget, room or
    /// memory.
    pub(super) fn add(&mut self, key: Key) -> Option<(Arc<Block<H>>, Buffer)> {
        let budget = self.budget.checked_sub(key.size)?;
        self.entry(key)?;
        let (buffer, reservation) = self.allocate(key.size)?;
        let entry = self.entries.get_mut(&key)?;
        (entry.stale, entry.unused, entry.age, self.budget) = (0, key.size, 0, budget);
        Some((Arc::clone(entry.block.insert(Arc::new(Block::new(reservation)))), buffer))
    }

    /// Memory for a block. At the limit of the process this frees the oldest blocks of this node that the
    /// guest has begun to read.
    fn allocate(&mut self, size: u64) -> Option<(Buffer, Reservation)> {
        loop {
            if let Some(spare) = self.spare.take().filter(|(_, reservation)| reservation.bytes() == size) {
                return Some(spare);
            }
            if let Some(reservation) = self.memory.reserve(size) {
                return Some((Buffer::with_length(usize::try_from(size).ok()?).ok()?, reservation));
            }
            let is_read = |entry: &Entry<H>| entry.block.is_some() && entry.run > 0 && !entry.is_in_flight();
            let oldest = self.order.iter().find(|key| self.entries.get(key).is_some_and(is_read))?;
            recycle(&mut self.spare, self.entries.get_mut(oldest)?.block.take());
        }
    }

    /// Forgets the blocks that nobody has used for some calls. Returns their memory, for the caller to drop
    /// without the table's mutex.
    pub(super) fn age(&mut self) -> impl Sized + use<H> {
        let mut freed = Vec::new();
        self.entries.retain(|_, entry| {
            entry.age = entry.age.saturating_add(1);
            let is_kept = entry.age <= MAX_AGE || entry.is_in_flight();
            freed.extend(entry.block.take_if(|_| !is_kept));
            is_kept
        });
        self.order.retain(|key| self.entries.contains_key(key));
        (freed, self.spare.take())
    }

    /// Whether the table lists no block.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The blocks whose fetches are in flight.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = &Arc<Block<H>>> {
        self.entries.values().filter_map(|entry| entry.block.as_ref()).filter(|block| block.is_in_flight())
    }

    fn entry(&mut self, key: Key) -> Option<&mut Entry<H>> {
        if !self.entries.contains_key(&key) {
            if self.entries.len() >= MAX_ENTRIES {
                self.evict()?;
            }
            self.entries.try_reserve(1).and(self.order.try_reserve(1)).ok()?;
            self.order.push_back(key);
        }
        let entry = self.entries.entry(key).or_default();
        if entry.is_spent(key) {
            recycle(&mut self.spare, mem::take(entry).block);
        }
        Some(entry)
    }

    /// Removes the oldest entry. `None` if all are in flight.
    fn evict(&mut self) -> Option<()> {
        let is_at_rest = |key| self.entries.get(key).is_none_or(|entry| !entry.is_in_flight());
        let key = self.order.remove(self.order.iter().position(is_at_rest)?)?;
        recycle(&mut self.spare, self.entries.remove(&key)?.block);
        Some(())
    }
}

/// Keeps the memory of a block as the spare, unless a request still reads it.
fn recycle<H: Default>(spare: &mut Option<(Buffer, Reservation)>, block: Option<Arc<Block<H>>>) {
    if let Some(memory) = block.and_then(Arc::into_inner).and_then(Block::into_buffer) {
        *spare = Some(memory);
    }
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SIZE: u64 = 256 << 10;

    fn key(index: u64) -> Key {
        Key { object: Object::Own(0), offset: index * SIZE, size: SIZE }
    }

    fn tenure(number: u64, grid: Grid) -> Tenure {
        Tenure { number, grids: [grid; 2] }
    }

    /// A table with a limit of memory that it shares with no other test.
    fn table() -> Table<()> {
        Table::new(Memory(Box::leak(Box::default())))
    }

    /// Reads a range of one large object as `ReadAhead` does, with fetches that end at once. Returns the
    /// bytes that the cluster has sent.
    fn read(table: &mut Table<()>, block_size: u64, range: Range<u64>) -> u64 {
        let (grid, object) = (Grid { block_size, object_size: 1 << 40 }, Object::Own(0));
        let parts: Vec<_> = grid.parts(object, range.clone()).collect();
        let previous = |key: &Key| Some(grid.block_at(object, key.offset.checked_sub(1)?));
        let advice: Option<Vec<_>> =
            parts.iter().map(|(key, part)| table.record(*key, || previous(key), part)).collect();
        let Some(advice) = advice.filter(|all| table.can_afford(all.iter().map(|advice| advice.cost).sum()))
        else {
            return range.end - range.start;
        };
        let mut sent = 0;
        let mut fetch = |table: &mut Table<()>, key: Key| {
            matches!(table.find(key, &(0..0)), Found::Block(_))
                || table
                    .add(key)
                    .map(|(block, buffer)| (block.complete(Ok((buffer, 0))), sent += key.size))
                    .is_some()
        };
        if !parts.iter().all(|(key, _)| fetch(table, *key)) {
            return sent + range.end - range.start;
        }
        parts.iter().for_each(|(key, part)| table.consume(*key, part.end - part.start));
        let last = parts.last().unwrap().0;
        for number in 1..=advice.last().unwrap().ahead {
            fetch(table, grid.block_at(object, last.offset + number * block_size));
        }
        sent
    }

    /// A table whose budget random reads have spent.
    fn spent() -> Table<()> {
        let mut table = table();
        (0..1000).for_each(|n| _ = read(&mut table, SIZE, 2 * n * SIZE..2 * n * SIZE + 4096));
        table
    }

    /// What a guest does next.
    #[derive(Debug, Clone)]
    enum Step {
        /// `count` reads from `start` on, with a gap behind each. All are in 64ths of a block.
        Reads {
            start: u64,
            length: u64,
            gap: u64,
            count: u64,
        },
        Write(u64),
        Pause,
    }

    fn step() -> impl Strategy<Value = Step> {
        let gap = prop_oneof![Just(0), 0..200_u64];
        let reads = (0..30_000_u64, 1..=64_u64, gap, 1..100_u64);
        prop_oneof![
            8 => reads.prop_map(|(start, length, gap, count)| Step::Reads { start, length, gap, count }),
            1 => (0..30_000_u64).prop_map(Step::Write),
            1 => Just(Step::Pause),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn cluster_never_sends_more_than_the_rule_allows(
            pages in prop_oneof![1..=1024_u64, Just(64), Just(1024)],
            steps in prop::collection::vec(step(), 1..60),
        ) {
            let (block_size, unit, mut table) = (pages * 4096, pages * 64, table());
            let (mut sent, mut wanted) = (0, 0);
            table.enter(tenure(1, Grid { block_size, object_size: 1 << 40 }));
            for step in steps {
                match step {
                    Step::Reads { start, length, gap, count } => {
                        for at in (0..count).map(|number| (start + number * (length + gap)) * unit) {
                            sent += read(&mut table, block_size, at..at + length * unit);
                            wanted += length * unit;
                            prop_assert!(sent <= ALLOWANCE + wanted + wanted / 4, "{sent} for {wanted}");
                        }
                    }
                    Step::Write(at) => table.invalidate(0, &(at * unit..at * unit + 100 * block_size)),
                    Step::Pause => (0..=MAX_AGE).for_each(|_| drop(table.age())),
                }
            }
        }
    }

    #[test]
    fn random_reads_fetch_nothing_after_the_allowance() {
        let mut table = spent();
        assert!((2000..3000).all(|n| read(&mut table, SIZE, 2 * n * SIZE..2 * n * SIZE + 4096) == 4096));
    }

    #[test]
    fn stream_is_read_ahead_again_after_random_reads() {
        let (mut table, start) = (spent(), 5000 * SIZE);
        (0..128).for_each(|n| _ = read(&mut table, SIZE, start + n * SIZE / 2..start + (n + 1) * SIZE / 2));
        assert!(matches!(table.find(key(5000 + 63 + MAX_AHEAD.0), &(0..1)), Found::Block(_)));
    }

    #[test]
    fn stream_is_read_ahead_further_and_further() {
        let mut table = table();
        let advise = |n: u64| table.record(key(n), || n.checked_sub(1).map(key), &(0..SIZE)).unwrap().ahead;
        assert_eq!(
            Vec::from_iter((0..16).map(advise)),
            [0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 12, 12]
        );
    }

    #[test]
    fn reads_that_skip_bytes_are_no_stream() {
        let mut table = table();
        assert!((1..100).all(|n| table.record(key(n), || Some(key(n - 1)), &(0..4096)).unwrap().ahead == 0));
    }

    #[test]
    fn block_that_the_guest_has_used_up_is_freed() {
        let mut table = table();
        read(&mut table, SIZE, 0..SIZE - 1);
        assert!(matches!(table.find(key(0), &(0..1)), Found::Block(_)));
        read(&mut table, SIZE, SIZE - 1..SIZE);
        assert!(matches!(table.find(key(0), &(0..1)), Found::Nothing));
    }

    #[test]
    fn unused_block_is_freed_while_the_guest_reads_another_one() {
        let mut table = table();
        read(&mut table, SIZE, 0..512);
        for _ in 0..=MAX_AGE {
            read(&mut table, SIZE, 2 * SIZE..2 * SIZE + 512);
            drop(table.age());
        }
        assert!(matches!([0, 2].map(|n| table.find(key(n), &(0..1))), [Found::Nothing, Found::Block(_)]));
    }

    #[test]
    fn nodes_share_one_limit_of_memory_and_keep_the_blocks_in_flight() {
        let (mut one, fits) = (table(), ALLOWANCE / SIZE);
        let (mut other, mut third) = (Table::<()>::new(one.memory), Table::<()>::new(one.memory));
        let _fetches: Vec<_> =
            (0..fits).flat_map(|n| [one.add(key(n)).unwrap(), other.add(key(n)).unwrap()]).collect();
        assert!(third.add(key(0)).is_none());
        one.give(SIZE);
        assert!(one.add(key(1000)).is_none());
    }

    #[test]
    fn node_at_the_limit_of_memory_frees_its_oldest_block_that_was_read() {
        let mut table = table();
        (0..2).for_each(|n| _ = read(&mut table, SIZE, 2 * n * SIZE..2 * n * SIZE + 512));
        let _others: Vec<_> = iter::from_fn(|| table.memory.reserve(SIZE)).collect();
        assert_eq!(read(&mut table, SIZE, 4 * SIZE..4 * SIZE + 512), SIZE);
        assert!(matches!([0, 2].map(|n| table.find(key(n), &(0..1))), [Found::Nothing, Found::Block(_)]));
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
        let mut table = table();
        table.enter(tenure(1, GRID));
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
        for (number, grid) in [(3, GRID), (2, Grid { block_size: 4096, ..GRID })] {
            let mut table = table();
            table.enter(tenure(2, GRID));
            let _fetch = table.add(key(0)).unwrap();
            table.enter(tenure(2, GRID));
            assert!(matches!(table.find(key(0), &(0..1)), Found::Block(_)));
            table.enter(tenure(number, grid));
            assert!(matches!(table.find(key(0), &(0..1)), Found::Stale));
        }
    }
}
