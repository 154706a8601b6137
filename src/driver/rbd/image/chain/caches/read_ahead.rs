// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Read-ahead: a small read fetches the whole block around it, and a stream fetches the next blocks.
//! [`Table`] has the rules.
//!
//! A fetch belongs to no request, so several requests can wait for it, and none has to.
//!
//! Blocks of the image's own data are right because of three rules:
//!
//! - They belong to one [tenure](crate::driver::rbd::image::state::ImageState::tenure), in which only this
//!   client changes objects. As a client may miss the end of its tenure, they are only fetched and read under
//!   a [`Lease`].
//! - When a change has ended, and before anybody learns of that, [`ReadAhead::invalidate`] marks its bytes as
//!   stale in all blocks, also in those that are being fetched. A block is in the table before its fetch is
//!   sent. So a fetch that is not marked has begun after the change.
//! - An object is not fetched while an OSD may still execute a change of it that has timed out.

use std::iter;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};

use super::block::Block;
use super::depth::Depth;
use super::lease::Lease;
use super::pace::Pace;
use super::source::{Object, Source};
use super::table::{Found, Grid, Key, Table};
use crate::backend::rados::PoolHandle;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::owner::Owner;
use crate::errno::Errno;
use crate::host::stats::Count;
use crate::host::{Buffer, Mutex, Request, clock};
use crate::iov::{ReadMemory, Span};
use crate::range::{Exact, as_len};

/// The read-ahead of a node.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    table: Mutex<Table>,
    lease: Lease,
    /// Whether the table may have blocks of the image's own data, which spares other writes the mutex.
    /// Changed under the mutex.
    has_own_data: AtomicBool,
    pace: Pace,
    depth: Depth,
}

/// The part of a read that lies in one block.
struct Piece {
    key: Key,
    /// Within the block.
    range: Range<u64>,
    block: Arc<Block>,
    /// Whether this read has started the fetch.
    is_own_fetch: bool,
}

/// See [`ReadAhead::begin_read`].
pub(crate) struct Reading<'a>(&'a ReadAhead, usize);

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.0.pace.end(clock::coarse());
        self.0.depth.end(self.1);
    }
}

impl ReadAhead {
    /// The table, without the blocks of other tenures than that of the read.
    fn table(&self, source: Source<'_>) -> MutexGuard<'_, Table> {
        let mut table = self.table.lock();
        if let Some(tenure) = source.tenure {
            if !self.has_own_data.load(Ordering::Relaxed) {
                self.has_own_data.store(true, Ordering::SeqCst);
            }
            table.enter(tenure, Grid { block_size: source.config.read_ahead_block, ..grid(source) });
        }
        table
    }

    /// Records that a change of the image's object has ended, with any result. `changed` gives its bytes. Any
    /// thread; does not wait.
    pub(crate) fn invalidate(&self, object: u64, changed: impl FnOnce() -> Range<u64>) {
        if self.has_own_data.load(Ordering::SeqCst) {
            let changed = changed();
            self.table.lock().invalidate(object, &changed);
        }
    }

    /// Records a read of the guest of so many bytes, which lasts until the result is dropped.
    pub(crate) fn begin_read(&self, bytes: usize) -> Reading<'_> {
        let now = clock::coarse();
        self.pace.begin(now);
        self.depth.begin(bytes, now);
        Reading(self, bytes)
    }

    /// Whether the cluster has just confirmed the lock. Starts the next confirmation if it is due, and the
    /// pace of the reads pays for it.
    pub(crate) fn is_leased(&self, owner: &Owner, tenure: u64) -> bool {
        self.lease.is_valid(owner, tenure, &self.pace)
    }

    /// Reads a range of an object through its blocks. Returns the number of bytes, or `-ENOENT`; `None` if
    /// the caller has to ask the cluster.
    pub(super) async fn read(
        &self,
        rq: &Request,
        source: Source<'_>,
        range: &ObjectRange,
        to: Span<'_>,
    ) -> Option<i64> {
        if !source.is_short(range.length) {
            return None;
        }
        let (pieces, ahead) = self.start(source, range)?;
        let (mut at, mut end) = (0_usize, 0);
        for piece in &pieces {
            let bytes = match piece.block.bytes(rq).await {
                Ok(bytes) => bytes.get(as_len(piece.range.start)..).unwrap_or_default(),
                // After an older fetch a flatten may have created the object.
                Err(errno) if errno == Errno::ENOENT && piece.is_own_fetch => {
                    return Some(errno.to_ret().into());
                }
                // A second attempt would double the user's timeout.
                Err(errno) if errno.code() == libc::ETIMEDOUT && piece.is_own_fetch => {
                    return Some(errno.to_ret().into());
                }
                // The error may concern only bytes that the guest does not read.
                Err(_) => return None,
            };
            let length = as_len(piece.range.end.minus(piece.range.start));
            ReadMemory::Buffer(to).copy_in(at, bytes, length).ok()?;
            if !bytes.is_empty() {
                end = at.plus(bytes.len().min(length));
            }
            at = at.plus(length);
        }
        source.state.requests().refund_read(&source.config.qos, range.length);
        source.state.stats().add(Count::ReadAheadHitBytes, range.length);
        let (last, mut table) = (pieces.last()?.key, self.table.lock());
        for Piece { key, range, block, .. } in pieces {
            // The table can only reuse memory that no request has.
            drop(block);
            table.consume(key, range.end.minus(range.start));
        }
        drop(table);
        self.run_ahead(source, last, ahead);
        i64::try_from(end).ok()
    }

    /// Records a read, and starts the fetches that it needs. Returns its pieces, and how many blocks are to
    /// be fetched ahead of it. `None` if a block is stale, or is missing and not within the budget, or there
    /// is no lease.
    fn start(&self, source: Source<'_>, range: &ObjectRange) -> Option<(Vec<Piece>, u64)> {
        let (object, end) = (source.object(range.object)?, range.offset.plus(range.length));
        let parts = || grid(source).parts(object, range.offset..end);
        let (mut table, mut cost, mut ahead) = (self.table(source), Some(0_u64), 0);
        for (key, range) in parts() {
            let advice = table.record(key, || previous(source, key), &range);
            cost = cost.zip(advice).map(|(cost, advice)| cost.plus(advice.cost));
            ahead = advice.map_or(0, |advice| advice.ahead);
        }
        let is_deep = self.depth.is_deep(clock::coarse());
        let is_served = if is_deep { cost? == 0 } else { table.can_afford(cost?) };
        drop(table);
        // The lease comes last, so random reads cause no checks.
        let is_leased = |tenure| self.is_leased(source.state.owner(), tenure);
        if !is_served || !source.tenure.is_none_or(is_leased) {
            return None;
        }
        let pieces = parts().map(|(key, range)| {
            let (block, is_own_fetch) = self.get_or_fetch(source, key, &range)?;
            Some(Piece { key, range, block, is_own_fetch })
        });
        Some((pieces.collect::<Option<_>>()?, if is_deep { 0 } else { ahead }))
    }

    /// Starts the fetches of the `count` blocks behind `key`, as far as they may be read ahead.
    fn run_ahead(&self, source: Source<'_>, key: Key, count: u64) {
        let keys = iter::successors(Some(key), |key| next(source, *key)).skip(1).take(as_len(count));
        for key in keys {
            self.get_or_fetch(source, key, &(0..0));
        }
    }

    /// The block, and whether this call has started its fetch. `None` if `range` of the block is stale, or it
    /// can't be fetched.
    fn get_or_fetch(&self, source: Source<'_>, key: Key, range: &Range<u64>) -> Option<(Arc<Block>, bool)> {
        let mut table = self.table(source);
        match table.find(key, range) {
            Found::Block(block) => return Some((block, false)),
            Found::Stale => return None,
            Found::Nothing => {}
        }
        // Under the mutex: a change that times out from here on finds the block.
        let may_change = matches!(key.object, Object::Own(number) if source.state.timed_out().has(number));
        if may_change
            || !table.can_afford(key.size)
            || !source.state.requests().admit_fetch(&source.config.qos, key.size)
        {
            return None;
        }
        let (block, buffer) = table.add(key)?;
        drop(table);
        fetch(source, key, &block, buffer);
        Some((block, true))
    }

    /// Frees the blocks that nobody has read for some calls. The worker calls this each second.
    pub(crate) fn free_unused(&self) {
        let mut table = self.table.lock();
        let freed = table.age();
        if table.is_empty() {
            self.has_own_data.store(false, Ordering::SeqCst);
        }
        drop(table);
        drop(freed);
    }

    /// Cancels all operations, and blocks until they have ended: the connection of `pool` must outlive its
    /// operations. No read may be in flight.
    pub(crate) fn cancel(&self, pool: &PoolHandle) {
        pool.cancel_all(|| {
            let mut in_flight: Vec<_> =
                self.table.lock().in_flight().map(|block| block.canceller.clone()).collect();
            in_flight.extend(self.lease.in_flight());
            in_flight
        });
    }
}

/// How objects are cut into blocks for a read.
fn grid(source: Source<'_>) -> Grid {
    Grid { block_size: source.block_size(), object_size: source.data.layout().object_size() }
}

/// The block that a stream reads before `key`. With striping each object of a set has a stream of its own.
fn previous(source: Source<'_>, key: Key) -> Option<Key> {
    let (layout, mut object, mut end) = (source.data.layout(), key.object, key.offset);
    if end == 0 {
        object = source.object(object.number().checked_sub(layout.stripe_count())?)?;
        end = layout.object_size();
    }
    Some(grid(source).block_at(object, end.checked_sub(1)?))
}

/// The block that a stream reads after `key`; `None` if the image is known to have no data there, or the
/// object may not be read ahead.
fn next(source: Source<'_>, key: Key) -> Option<Key> {
    let (layout, mut object, mut offset) = (source.data.layout(), key.object, key.end());
    if offset >= layout.object_size() {
        object = source.object(object.number().checked_add(layout.stripe_count())?)?;
        offset = 0;
    }
    source.may_have_data(object.number(), offset).then(|| grid(source).block_at(object, offset))
}

/// Starts to read a block into `buffer`.
fn fetch(source: Source<'_>, key: Key, block: &Arc<Block>, buffer: Buffer) {
    let (range, fetched) = (ObjectRange::of(key.object.number(), key.offset, key.size), Arc::clone(block));
    source.state.stats().add(Count::FetchedBytes, key.size);
    let ended = move |result| fetched.complete(result);
    let submitted = source.data.read_detached(source.mode(key.size), &range, buffer, &block.canceller, ended);
    if let Err(errno) = submitted {
        block.complete(Err(errno));
    }
}
