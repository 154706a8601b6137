// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The writes to members that were acknowledged, and that no flush of the node has covered yet.
//!
//! The whole disk can be rebuilt from these writes and any member that was complete at the last flush. So the
//! loss of all caches loses nothing. The copy that is kept is the one from which the members get the write.

use crate::abi::QBR_REQ_MAY_UNMAP;
use crate::driver::quorum::ledger::{Ranges, EXACT_WRITES};
use crate::errno::Errno;
use crate::host::graph::{Job, Op};
use crate::host::{Arena, Extent, Mutex, ReadGuard, Request, RwLock, WriteGuard};
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// The memory for the kept writes and the writes in flight, in bytes. Zeroes take one page, so it limits the
/// number of writes too.
const LIMIT: usize = 64 << 20;
const _: () = assert!(LIMIT / Arena::PAGE <= EXACT_WRITES);

/// A flush is due when the writes since the beginning of the last one take this many bytes. The rest is for
/// the writes during the flush.
const FLUSH_BYTES: usize = LIMIT / 4;

/// The kept writes of a node. Any thread.
#[derive(Debug)]
pub(crate) struct Kept {
    state: Mutex<State>,
    /// Each write and each resize in flight has a read lock.
    changes: RwLock<()>,
}

#[derive(Debug)]
struct State {
    arena: Arena,
    /// In the order of their acknowledgements.
    writes: Vec<Write>,
    /// The memory of the writes since the last flush began.
    recent_bytes: usize,
}

/// One write, or a part of it.
#[derive(Debug, Clone)]
pub(super) struct Write {
    pub(super) range: ByteRange,
    data: Extent,
    /// The flags, if it writes zeroes and not `data`.
    zeroes: Option<u32>,
}

/// The memory of a write in flight. No write is sent again until it is dropped.
#[derive(Debug)]
pub(crate) struct Room<'a> {
    pub(crate) data: Extent,
    bytes: usize,
    _change: ReadGuard<'a, ()>,
}

impl Kept {
    pub(super) fn new() -> Self {
        let state = State { arena: Arena::new(LIMIT), writes: Vec::new(), recent_bytes: 0 };
        Self { state: Mutex::new(state), changes: RwLock::new(()) }
    }

    /// Takes the room for a change of `range`, and copies its data from that byte of the guest's memory on.
    /// `None` if the memory is full.
    #[inline]
    pub(crate) async fn take_room(
        &self,
        rq: &Request,
        range: ByteRange,
        source: Option<(&GuestIov<'_>, usize)>,
    ) -> Result<Option<Room<'_>>, Errno> {
        let (change, bytes) = (self.begin_change(rq).await?, source.map_or(0, |_| range.len()));
        let vacant = self.state.lock().arena.take(bytes)?;
        vacant.map(|vacant| Ok(Room { data: vacant.fill(source)?, bytes, _change: change })).transpose()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.state.lock().arena.has_room()
    }

    /// Waits while writes are sent again, and keeps that from beginning.
    #[inline]
    pub(crate) async fn begin_change(&self, rq: &Request) -> Result<ReadGuard<'_, ()>, Errno> {
        self.changes.read(rq).await
    }

    /// Waits for the writes and resizes in flight, and keeps new ones out.
    pub(crate) async fn exclude_changes(&self, rq: &Request) -> Result<WriteGuard<'_, ()>, Errno> {
        self.changes.write(rq).await
    }

    /// Keeps a change that has succeeded by the ledger. Returns whether a flush has become due.
    #[inline]
    pub(crate) fn add(&self, room: &Room<'_>, job: Job<'_>) -> bool {
        let zeroes = match job.op {
            Op::WriteZeroes(flags) => Some(flags & QBR_REQ_MAY_UNMAP),
            _ => None,
        };
        let mut state = self.state.lock();
        state.writes.push(Write { range: job.range, data: room.data.clone(), zeroes });
        let before = state.recent_bytes;
        state.recent_bytes = before.saturating_add(Arena::footprint(room.bytes));
        before < FLUSH_BYTES && state.recent_bytes >= FLUSH_BYTES
    }

    /// The number of writes that a flush covers which begins now.
    pub(super) fn begin_flush(&self) -> usize {
        let mut state = self.state.lock();
        state.recent_bytes = 0;
        state.writes.len()
    }

    /// Forgets the writes that a successful flush has covered. One flush is in flight at a time.
    pub(super) fn end_flush(&self, covered: usize) {
        let writes = &mut self.state.lock().writes;
        writes.drain(..covered.min(writes.len()));
    }

    /// Forgets what was written beyond the offset `end`.
    pub(super) fn truncate(&self, end: i64) {
        for Write { range, .. } in &mut self.state.lock().writes {
            *range = range.truncate(end.saturating_sub(range.offset()));
        }
    }

    /// The parts of the writes that no later write has replaced. They don't overlap, so they may be sent in
    /// any order.
    pub(super) fn newest(&self) -> Vec<Write> {
        let (mut parts, mut later) = (Vec::new(), Ranges::default());
        for write in self.state.lock().writes.iter().rev() {
            for range in Ranges::from_iter([write.range]).without(&later).iter() {
                let skipped = ByteRange::between(write.range.offset(), range.offset());
                parts.push(Write { range, data: write.data.after(skipped.len()), zeroes: write.zeroes });
            }
            later.add(write.range);
        }
        parts.sort_unstable_by_key(|part| part.range.offset());
        parts
    }

    pub(crate) fn ranges(&self) -> Ranges {
        self.state.lock().writes.iter().map(|write| write.range).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().writes.is_empty()
    }

    pub(super) fn has_memory(&self) -> bool {
        !self.state.lock().arena.is_empty()
    }

    /// Frees the memory, unless a write is kept or in flight.
    pub(super) fn trim(&self) {
        self.state.lock().arena.trim();
    }
}

impl Write {
    pub(super) fn job(&self) -> Job<'_> {
        let op = self.zeroes.map_or(Op::WriteExtent(&self.data, 0), Op::WriteZeroes);
        Job { op, range: self.range, event: None }
    }
}
