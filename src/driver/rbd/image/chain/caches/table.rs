// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The blocks that were read last, and the rules for which ones are worth a fetch. No I/O.
//!
//! A fetch pays if the guest reads the block again. The table keeps a *credit* in bytes: the first read of a block costs the bytes that are
//! fetched for nothing, and each further read earns its bytes and the operation that it saves. Without credit nothing is fetched. The table
//! lists the blocks all the same, so the credit comes back when the guest's reads get close to one another again. A *stream*, which reads
//! block after block, needs no credit and earns none.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::block::Block;
use super::source::ObjectId;
use crate::host::Buffer;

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

/// Where a block is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) object: ObjectId,
    /// The first byte in the object.
    pub(super) offset: u64,
    /// In bytes. The last block of an object may be shorter than the others.
    pub(super) size: u64,
}

impl Key {
    pub(super) fn end(self) -> u64 {
        self.offset.saturating_add(self.size)
    }
}

/// What [`Table::record`] advises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Advice {
    /// Whether the block is worth a fetch.
    pub(super) is_worthwhile: bool,
    /// How many of the next blocks are.
    pub(super) ahead: u64,
}

#[derive(Debug, Default)]
struct Entry {
    /// `None` if the block was not fetched.
    block: Option<Arc<Block>>,
    /// The length of the run of blocks that ends with this one; 0 until the guest reads it.
    run: u64,
    is_read_to_its_end: bool,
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
}

impl Default for Table {
    fn default() -> Self {
        Self { entries: HashMap::new(), order: VecDeque::new(), bytes: 0, credit: MAX_CREDIT, spare: None }
    }
}

impl Table {
    /// Records that the guest reads `range` of a block. `previous` is the block before it. `None` if the table has no room.
    pub(super) fn record(&mut self, key: Key, previous: Option<Key>, range: &Range<u64>) -> Option<Advice> {
        let previous = previous.filter(|_| range.start == 0).and_then(|key| self.entries.get(&key));
        let run_before = previous.filter(|entry| entry.is_read_to_its_end).map_or(0, |entry| entry.run);
        let entry = self.entry(key)?;
        let is_first_read = entry.run == 0;
        if is_first_read {
            entry.run = run_before.saturating_add(1);
        }
        entry.is_read_to_its_end |= range.end == key.size;
        let ahead = entry.run.saturating_add(1).saturating_sub(STREAM);
        if ahead == 0 {
            let (size, length) = (signed(key.size), signed(range.end.saturating_sub(range.start)));
            // An operation is worth a quarter of a block. The sixteenth lets reads of whole blocks lose their credit, too.
            let change =
                if is_first_read { (size / 16).saturating_add(size).saturating_neg() } else { size / 4 };
            self.credit =
                self.credit.saturating_add(change).saturating_add(length).clamp(MIN_CREDIT, MAX_CREDIT);
        }
        let most = (CAPACITY / 4).checked_div(key.size).unwrap_or(0).min(MAX_AHEAD);
        Some(Advice { is_worthwhile: ahead > 0 || self.credit > 0, ahead: ahead.min(most) })
    }

    /// The block, if it was fetched or is being fetched.
    pub(super) fn get(&self, key: Key) -> Option<Arc<Block>> {
        self.entries.get(&key)?.block.clone()
    }

    /// Adds a block whose fetch the caller has to start, into the buffer. `None` without room or memory.
    pub(super) fn add(&mut self, key: Key) -> Option<(Arc<Block>, Buffer)> {
        self.entry(key)?;
        let buffer = match self.spare.take() {
            Some((size, buffer)) if size == key.size => buffer,
            _ => Buffer::with_length(usize::try_from(key.size).ok()?).ok()?,
        };
        Some((Arc::clone(self.entry(key)?.block.insert(Arc::default())), buffer))
    }

    /// A block whose fetch is in flight.
    pub(super) fn in_flight(&self) -> Option<Arc<Block>> {
        self.entries
            .values()
            .filter_map(|entry| entry.block.as_ref())
            .find(|block| block.is_in_flight())
            .cloned()
    }

    fn entry(&mut self, key: Key) -> Option<&mut Entry> {
        if !self.entries.contains_key(&key) {
            while self.bytes.saturating_add(key.size) > CAPACITY {
                self.evict()?;
            }
            self.entries.try_reserve(1).and(self.order.try_reserve(1)).ok()?;
            self.order.push_back(key);
            self.bytes = self.bytes.saturating_add(key.size);
        }
        Some(self.entries.entry(key).or_default())
    }

    /// Removes the oldest entry. `None` if all are in flight.
    fn evict(&mut self) -> Option<()> {
        let is_at_rest = |key| {
            self.entries
                .get(key)
                .and_then(|entry| entry.block.as_ref())
                .is_none_or(|block| !block.is_in_flight())
        };
        let key = self.order.remove(self.order.iter().position(is_at_rest)?)?;
        self.bytes = self.bytes.saturating_sub(key.size);
        let buffer = self.entries.remove(&key)?.block.and_then(Arc::into_inner).and_then(Block::into_buffer);
        self.spare = buffer.map(|buffer| (key.size, buffer));
        Some(())
    }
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
        Key { object: ObjectId { pool: 1, snapshot: 2, number: 0 }, offset: index * SIZE, size: SIZE }
    }

    fn read(table: &mut Table, index: u64, range: Range<u64>) -> Advice {
        table.record(key(index), index.checked_sub(1).map(key), &range).unwrap()
    }

    #[test]
    fn scattered_reads_lose_their_credit() {
        let mut table = Table::default();
        let fetched =
            (0..10_000).filter(|n| read(&mut table, n * 7919 % 32_768, 4096..8192).is_worthwhile).count();
        assert!((48..=64).contains(&fetched), "{fetched}");
    }

    #[test]
    fn reads_close_to_one_another_earn_the_credit_back() {
        let mut table = Table::default();
        (0..1000).for_each(|n| _ = read(&mut table, 2 * n, 0..4096));
        let refused =
            (0..64).filter(|n| !read(&mut table, 5000, n * 4096..(n + 1) * 4096).is_worthwhile).count();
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
        assert!(table.get(key(5)).is_none() && table.get(key(0)).is_some());
    }
}
