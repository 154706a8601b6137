// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Read-ahead: a small read of a snapshot fetches the whole block around it, and a stream fetches the next blocks. [`Table`] has the rules.
//!
//! A fetch belongs to no request, so several requests can wait for it, and none has to.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::Arc;
use std::{iter, mem, thread};

use super::block::Block;
use super::source::{ObjectId, Source};
use super::table::{Key, Table};
use crate::driver::rbd::format::striping::ObjectRange;
use crate::errno::Errno;
use crate::host::{Buffer, Mutex, Request};
use crate::iov::{ReadMemory, Span};
use crate::range::as_len;

/// Blocks begin at multiples of this many bytes.
const PAGE: u64 = 4 << 10;
/// The most bytes of a block.
const MAX_BLOCK: u64 = 4 << 20;
/// After so many calls of [`ReadAhead::free_if_idle`] without a read the blocks are freed.
const IDLE_CALLS: u32 = 5;

/// The read-ahead of a node.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    table: Mutex<Table>,
    /// Calls of [`ReadAhead::free_if_idle`] since the last read.
    idle_calls: AtomicU32,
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

impl ReadAhead {
    /// Reads a range of an object through its blocks. Returns the number of bytes, or `-ENOENT`; `None` if the caller has to ask the cluster.
    pub(super) async fn read(
        &self,
        rq: &Request,
        source: Source<'_>,
        range: &ObjectRange,
        to: Span<'_>,
    ) -> Option<i64> {
        if range.length > source.config.read_ahead_bytes {
            return None;
        }
        self.idle_calls.store(0, Ordering::Relaxed);
        let (pieces, ahead) = self.start(source, range)?;
        let (mut at, mut end) = (0_usize, 0);
        for piece in &pieces {
            let bytes = match piece.block.bytes(rq).await {
                Ok(bytes) => bytes.get(as_len(piece.range.start)..).unwrap_or_default(),
                // After an older fetch a flatten may have created the object.
                Err(errno) if errno == Errno::ENOENT && piece.is_own_fetch => {
                    return Some(errno.to_ret().into())
                }
                // The error may concern only bytes that the guest does not read.
                Err(_) => return None,
            };
            let length = as_len(piece.range.end.saturating_sub(piece.range.start));
            ReadMemory::Buffer(to).copy_in(at, bytes, length);
            if !bytes.is_empty() {
                end = at.saturating_add(bytes.len().min(length));
            }
            at = at.saturating_add(length);
        }
        self.run_ahead(source, pieces.last()?.key, ahead);
        i64::try_from(end).ok()
    }

    /// Records a read, and starts the fetches that it needs. Returns its pieces, and how many blocks are to be fetched ahead of it. `None` if
    /// a block is missing and not worth a fetch.
    fn start(&self, source: Source<'_>, range: &ObjectRange) -> Option<(Vec<Piece>, u64)> {
        let object = source.final_object(range.object)?;
        let end = range.offset.saturating_add(range.length);
        let parts = || {
            let keys = iter::successors(Some(block_at(source, object, range.offset)), |key| {
                (key.end() < end).then(|| block_at(source, object, key.end()))
            });
            keys.map(|key| {
                (key, range.offset.saturating_sub(key.offset)..end.saturating_sub(key.offset).min(key.size))
            })
        };
        let (mut table, mut is_served, mut ahead) = (self.table.lock(), true, 0);
        for (key, range) in parts() {
            let advice = table.record(key, previous(source, key), &range)?;
            is_served &= advice.is_worthwhile || table.get(key).is_some();
            ahead = advice.ahead;
        }
        if !is_served {
            return None;
        }
        drop(table);
        let pieces = parts().map(|(key, range)| {
            self.get_or_fetch(source, key).map(|(block, is_own_fetch)| Piece {
                key,
                range,
                block,
                is_own_fetch,
            })
        });
        Some((pieces.collect::<Option<_>>()?, ahead))
    }

    /// Starts the fetches of the `count` blocks behind `key`, as far as the snapshot has final data.
    fn run_ahead(&self, source: Source<'_>, key: Key, count: u64) {
        let keys = iter::successors(Some(key), |key| next(source, *key)).skip(1).take(as_len(count));
        for key in keys {
            self.get_or_fetch(source, key);
        }
    }

    /// The block, and whether this call has started its fetch. `None` without room or memory.
    fn get_or_fetch(&self, source: Source<'_>, key: Key) -> Option<(Arc<Block>, bool)> {
        let mut table = self.table.lock();
        if let Some(block) = table.get(key) {
            return Some((block, false));
        }
        let (block, buffer) = table.add(key)?;
        drop(table);
        fetch(source, key, &block, buffer);
        Some((block, true))
    }

    /// Frees the blocks if nothing was read for some calls. The worker calls this each second.
    pub(super) fn free_if_idle(&self) {
        if self.idle_calls.load(Ordering::Relaxed) > IDLE_CALLS {
            return;
        }
        let mut table = self.table.lock();
        if table.in_flight().is_none() && self.idle_calls.fetch_add(1, Ordering::Relaxed) == IDLE_CALLS {
            let old = mem::take(&mut *table);
            drop(table);
            drop(old);
        }
    }

    /// Waits until no fetch is in flight: the connection must outlive its operations. No read may be in flight.
    pub(super) async fn wait_for_fetches(&self, rq: &Request) {
        loop {
            let Some(block) = self.table.lock().in_flight() else { return };
            if block.bytes(rq).await.is_err() {
                thread::yield_now();
            }
        }
    }
}

/// The block with the byte `offset` of an object. Blocks have three quarters of `rbd_readahead_max_bytes`: with its default, smaller ones
/// cost a boot more operations than they save bytes, and larger ones more bytes than they save operations.
fn block_at(source: Source<'_>, object: ObjectId, offset: u64) -> Key {
    let pages = (source.config.read_ahead_bytes / 4).saturating_mul(3).clamp(PAGE, MAX_BLOCK) / PAGE;
    let size = pages.saturating_mul(PAGE);
    let offset = offset.saturating_sub(offset.checked_rem(size).unwrap_or(0));
    Key { object, offset, size: size.min(source.data.layout().object_size().saturating_sub(offset)) }
}

/// The block that a stream reads before `key`. With striping each object of a set has a stream of its own.
fn previous(source: Source<'_>, key: Key) -> Option<Key> {
    let (layout, mut object, mut end) = (source.data.layout(), key.object, key.offset);
    if end == 0 {
        object = source.final_object(object.number.checked_sub(layout.stripe_count())?)?;
        end = layout.object_size();
    }
    Some(block_at(source, object, end.checked_sub(1)?))
}

/// The block that a stream reads after `key`; `None` if the snapshot is known to have no data there, or the data is not final.
fn next(source: Source<'_>, key: Key) -> Option<Key> {
    let (layout, mut object, mut offset) = (source.data.layout(), key.object, key.end());
    if offset >= layout.object_size() {
        object = source.final_object(object.number.checked_add(layout.stripe_count())?)?;
        offset = 0;
    }
    let has_data = source.parent.is_none_or(|parent| {
        !parent.is_absent(object.number)
            && offset < layout.object_length(object.number, parent.size().unsigned_abs())
    });
    has_data.then(|| block_at(source, object, offset))
}

/// Starts to read a block into `buffer`.
fn fetch(source: Source<'_>, key: Key, block: &Arc<Block>, buffer: Buffer) {
    let (range, fetched) = (ObjectRange::of(key.object.number, key.offset, key.size), Arc::clone(block));
    let submitted = source
        .data
        .read_detached(source.mode(key.size), &range, buffer, move |result| fetched.complete(result));
    if let Err(errno) = submitted {
        block.complete(Err(errno));
    }
}
