// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The way of a read through the blocks of a node.

use std::iter;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};

use super::block::Block;
use super::depth::Depth;
use super::table::{Found, Grid, Key, Object, Table, Tenure};
use crate::errno::Errno;
use crate::host::{Buffer, Mutex, Request, clock};
use crate::iov::ReadMemory;
use crate::range::{Exact, as_len};

/// An image as one read sees it. Each of its fetches has a handle `H`.
pub trait Source<H>: Copy {
    /// The tenure in which the read has begun, if it reads the image's own data.
    fn tenure(self) -> Option<Tenure>;
    /// How objects are cut into blocks for this read.
    fn grid(self) -> Grid;
    /// The block that a stream reads before `key`.
    fn previous(self, key: Key) -> Option<Key>;
    /// The block that a stream reads after `key`; `None` if there is nothing to fetch.
    fn next(self, key: Key) -> Option<Key>;
    /// Whether blocks may be used now. It is asked last, so random reads cause no checks.
    fn is_leased(self) -> bool {
        true
    }
    /// Whether the block may be fetched now. The table is locked meanwhile.
    fn admits(self, _key: Key) -> bool {
        true
    }
    /// Starts to read the block into `buffer`, and has it [completed](Block::complete) in any case.
    fn fetch(self, key: Key, block: &Arc<Block<H>>, buffer: Buffer);
}

/// The read-ahead of a node.
#[derive(Debug, Default)]
pub struct Blocks<H> {
    table: Mutex<Table<H>>,
    /// Whether the table may have blocks of the image's own data, which spares other writes the mutex.
    /// Changed under the mutex.
    has_own_data: AtomicBool,
    depth: Depth,
}

/// A read that the blocks have served. What they lack was filled with zeroes.
#[derive(Debug, Clone, Copy)]
pub struct Served {
    /// How many bytes of the read come before the zeroes at its end.
    pub end: usize,
    /// Whether the blocks had all bytes.
    pub is_whole: bool,
}

/// The part of a read that lies in one block.
struct Piece<H> {
    key: Key,
    /// Within the block.
    range: Range<u64>,
    block: Arc<Block<H>>,
    /// Whether this read has started the fetch.
    is_own_fetch: bool,
}

/// See [`Blocks::begin_read`].
#[derive(Debug)]
pub struct Reading<'a>(&'a Depth, usize);

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.0.end(self.1);
    }
}

impl<H: Default> Blocks<H> {
    /// The table, without the blocks of other tenures than that of the read.
    fn table(&self, source: impl Source<H>) -> MutexGuard<'_, Table<H>> {
        let mut table = self.table.lock();
        if let Some(tenure) = source.tenure() {
            if !self.has_own_data.load(Ordering::Relaxed) {
                self.has_own_data.store(true, Ordering::SeqCst);
            }
            table.enter(tenure);
        }
        table
    }

    /// Records that a change of the image's object has ended, with any result. `changed` gives its bytes. Any
    /// thread; does not wait.
    pub fn invalidate(&self, object: u64, changed: impl FnOnce() -> Range<u64>) {
        if self.has_own_data.load(Ordering::SeqCst) {
            let changed = changed();
            self.table.lock().invalidate(object, &changed);
        }
    }

    /// Records a read of the guest of so many bytes, which lasts until the result is dropped.
    pub fn begin_read(&self, bytes: usize) -> Reading<'_> {
        self.depth.begin(bytes, clock::coarse());
        Reading(&self.depth, bytes)
    }

    /// Reads a range of an object through its blocks; `None` if the caller has to ask the server. The error
    /// is that of a fetch that this read has started, and may concern only bytes beyond the range.
    pub async fn read(
        &self,
        rq: &Request,
        source: impl Source<H>,
        (object, range): (Object, Range<u64>),
        to: ReadMemory<'_>,
    ) -> Option<Result<Served, Errno>> {
        let (pieces, ahead) = self.start(source, object, &range)?;
        let (mut at, mut served) = (0_usize, Served { end: 0, is_whole: true });
        for piece in &pieces {
            let bytes = match piece.block.bytes(rq).await {
                Ok(bytes) => bytes.get(as_len(piece.range.start)..).unwrap_or_default(),
                Err(errno) => return piece.is_own_fetch.then_some(Err(errno)),
            };
            let length = as_len(piece.range.end.minus(piece.range.start));
            to.copy_in(at, bytes, length).ok()?;
            if !bytes.is_empty() {
                served.end = at.plus(bytes.len().min(length));
            }
            served.is_whole &= bytes.len() >= length;
            at = at.plus(length);
        }
        let (last, mut table) = (pieces.last()?.key, self.table.lock());
        for Piece { key, range, block, .. } in pieces {
            // The table can only reuse memory that no request has.
            drop(block);
            table.consume(key, range.end.minus(range.start));
        }
        drop(table);
        for key in iter::successors(Some(last), |key| source.next(*key)).skip(1).take(as_len(ahead)) {
            self.get_or_fetch(source, key, &(0..0));
        }
        Some(Ok(served))
    }

    /// Records a read, and starts the fetches that it needs. Returns its pieces, and how many blocks are to
    /// be fetched ahead of it. `None` if a block is stale, or is missing and not worth its fetch, or there is
    /// no lease.
    fn start(
        &self,
        source: impl Source<H>,
        object: Object,
        range: &Range<u64>,
    ) -> Option<(Vec<Piece<H>>, u64)> {
        let grid = source.grid();
        let parts = || grid.parts(object, range.clone());
        let (mut table, mut cost) = (self.table(source), Some(0_u64));
        let (mut ahead, mut is_stream) = (0, None);
        for (key, range) in parts() {
            let advice = table.record(key, || source.previous(key), &range);
            cost = cost.zip(advice).map(|(cost, advice)| cost.plus(advice.cost));
            ahead = advice.map_or(0, |advice| advice.ahead);
            is_stream.get_or_insert(ahead > 0);
        }
        // By itself, a long read is faster in one operation than in one for each block.
        let is_long = range.end.minus(range.start) > grid.block_size;
        let may_fetch = !self.depth.is_deep(clock::coarse()) && (!is_long || is_stream?);
        let is_served = if may_fetch { table.can_afford(cost?) } else { cost? == 0 };
        drop(table);
        if !is_served || !source.is_leased() {
            return None;
        }
        let pieces = parts().map(|(key, range)| {
            let (block, is_own_fetch) = self.get_or_fetch(source, key, &range)?;
            Some(Piece { key, range, block, is_own_fetch })
        });
        Some((pieces.collect::<Option<_>>()?, if may_fetch { ahead } else { 0 }))
    }

    /// The block, and whether this call has started its fetch. `None` if `range` of the block is stale, or it
    /// can't be fetched.
    fn get_or_fetch(
        &self,
        source: impl Source<H>,
        key: Key,
        range: &Range<u64>,
    ) -> Option<(Arc<Block<H>>, bool)> {
        let mut table = self.table(source);
        match table.find(key, range) {
            Found::Block(block) => return Some((block, false)),
            Found::Stale => return None,
            Found::Nothing => {}
        }
        if !table.can_afford(key.size) || !source.admits(key) {
            return None;
        }
        let (block, buffer) = table.add(key)?;
        drop(table);
        source.fetch(key, &block, buffer);
        Some((block, true))
    }

    /// Frees the blocks that nobody has read for some calls. The driver calls this each second.
    pub fn free_unused(&self) {
        let mut table = self.table.lock();
        let freed = table.age();
        if table.is_empty() {
            self.has_own_data.store(false, Ordering::SeqCst);
        }
        drop(table);
        drop(freed);
    }

    /// The handles of the fetches in flight.
    pub fn in_flight(&self) -> Vec<H>
    where
        H: Clone,
    {
        self.table.lock().in_flight().map(|block| block.handle.clone()).collect()
    }
}
