// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Copies of the changes that a node has acknowledged, and that no flush has covered yet. The node can send
//! them again if its storage loses its cache.

use std::collections::BTreeMap;

use super::arena::{Arena, Extent};
use super::mutex::Mutex;
use super::request::Request;
use super::rw_lock::{ReadGuard, RwLock, WriteGuard};
use crate::errno::Errno;
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// The memory for the kept writes and the writes in flight, in bytes. A change without data takes one page,
/// so this limits the number of writes too.
pub const KEPT_LIMIT: usize = 64 << 20;

/// A flush is due when the writes since the beginning of the last one take this many bytes. The rest is for
/// the writes during the flush.
const FLUSH_BYTES: usize = KEPT_LIMIT / 4;

/// The kept writes of a node. `K` tells the kinds of changes apart. Any thread.
#[derive(Debug)]
pub struct Kept<K> {
    state: Mutex<State<K>>,
    /// Each write and each resize in flight has a read lock.
    changes: RwLock<()>,
}

#[derive(Debug)]
struct State<K> {
    arena: Arena,
    /// In the order of their acknowledgements.
    writes: Vec<KeptWrite<K>>,
    /// How many earlier writes flushes have covered.
    forgotten: usize,
    /// The memory of the writes since the last flush began.
    recent_bytes: usize,
}

/// One write, or a part of it.
#[derive(Debug, Clone)]
pub struct KeptWrite<K> {
    /// The bytes that it changes.
    pub range: ByteRange,
    /// Begins with its data, if its kind has any.
    pub data: Extent,
    /// What it does.
    pub kind: K,
}

/// The memory of a write in flight. No write is sent again until it is dropped.
#[derive(Debug)]
pub struct Room<'a> {
    /// The copy of the guest's data.
    pub data: Extent,
    _change: ReadGuard<'a, ()>,
}

impl<K> Default for Kept<K> {
    fn default() -> Self {
        let state =
            State { arena: Arena::new(KEPT_LIMIT), writes: Vec::new(), forgotten: 0, recent_bytes: 0 };
        Self { state: Mutex::new(state), changes: RwLock::new(()) }
    }
}

impl<K: Clone + Send> Kept<K> {
    /// Takes the room for a change of `range`, and copies its data from that byte of the guest's memory on.
    /// `None` if the memory is full.
    ///
    /// # Errors
    /// Those of [`Arena::take`].
    #[inline]
    pub async fn take_room(
        &self,
        rq: &Request,
        range: ByteRange,
        source: Option<(&GuestIov<'_>, usize)>,
    ) -> Result<Option<Room<'_>>, Errno> {
        let (change, bytes) = (self.begin_change(rq).await?, source.map_or(0, |_| range.len()));
        let vacant = self.state.lock().arena.take(bytes)?;
        vacant.map(|vacant| Ok(Room { data: vacant.fill(source)?, _change: change })).transpose()
    }

    /// Replaces [`KEPT_LIMIT`] for this node. A flush stays due as early.
    pub fn set_limit(&self, limit: usize) {
        self.state.lock().arena.set_limit(limit);
    }

    /// Whether a write of any size gets room.
    pub fn has_room(&self) -> bool {
        self.state.lock().arena.has_room()
    }

    /// Waits while writes are sent again, and keeps that from beginning.
    ///
    /// # Errors
    /// `ENOMEM`.
    #[inline]
    pub async fn begin_change(&self, rq: &Request) -> Result<ReadGuard<'_, ()>, Errno> {
        self.changes.read(rq).await
    }

    /// Waits for the writes and resizes in flight, and keeps new ones out.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn exclude_changes(&self, rq: &Request) -> Result<WriteGuard<'_, ()>, Errno> {
        self.changes.write(rq).await
    }

    /// Keeps a change that has succeeded. Returns whether a flush has become due.
    #[inline]
    pub fn add(&self, room: &Room<'_>, range: ByteRange, kind: K) -> bool {
        let mut state = self.state.lock();
        state.writes.push(KeptWrite { range, data: room.data.clone(), kind });
        let before = state.recent_bytes;
        state.recent_bytes = before.saturating_add(Arena::footprint(room.data.bytes()));
        before < FLUSH_BYTES && state.recent_bytes >= FLUSH_BYTES
    }

    /// Whether so much was written since the last flush began that the next one should begin.
    pub fn is_flush_due(&self) -> bool {
        self.state.lock().recent_bytes >= FLUSH_BYTES
    }

    /// The number of writes, since the open, that a flush covers which begins now.
    pub fn begin_flush(&self) -> usize {
        let mut state = self.state.lock();
        state.recent_bytes = 0;
        state.forgotten.saturating_add(state.writes.len())
    }

    /// Forgets the writes that a successful flush has covered.
    pub fn end_flush(&self, covered: usize) {
        let mut state = self.state.lock();
        let count = covered.saturating_sub(state.forgotten).min(state.writes.len());
        state.writes.drain(..count);
        state.forgotten = state.forgotten.saturating_add(count);
    }

    /// Forgets the oldest writes, up to the first one that is not `covered`.
    pub fn forget(&self, covered: impl Fn(&K) -> bool) {
        let state = self.state.lock();
        let count = state.writes.partition_point(|write| covered(&write.kind));
        let covered = state.forgotten.saturating_add(count);
        drop(state);
        self.end_flush(covered);
    }

    /// Frees the data of the writes that are `selected`. Each gets its `summary` as its kind, which is made
    /// while other writes go on.
    pub fn condense(&self, selected: impl Fn(&K) -> bool, summary: impl Fn(&KeptWrite<K>) -> K) {
        let state = self.state.lock();
        let numbered = (state.forgotten..).zip(&state.writes).filter(|(_, write)| selected(&write.kind));
        let writes: Vec<_> = numbered.map(|(number, write)| (number, write.clone())).collect();
        drop(state);
        let kinds: Vec<_> = writes.into_iter().map(|(number, write)| (number, summary(&write))).collect();
        let (mut state, no_data) = (self.state.lock(), Extent::default());
        for (number, kind) in kinds {
            if let Some(write) = number.checked_sub(state.forgotten).and_then(|at| state.writes.get_mut(at)) {
                (write.data, write.kind) = (no_data.clone(), kind);
            }
        }
    }

    /// Whether a write or a resize is in flight, or [excluded](Kept::exclude_changes).
    pub fn is_changing(&self) -> bool {
        self.changes.try_write().is_none()
    }

    /// Forgets what was written beyond the offset `end`.
    pub fn truncate(&self, end: i64) {
        for KeptWrite { range, .. } in &mut self.state.lock().writes {
            *range = range.truncate(end.saturating_sub(range.offset()));
        }
    }

    /// The parts of the writes that no later write has replaced, in ascending order. They don't overlap, so
    /// they may be sent in any order.
    pub fn newest(&self) -> Vec<KeptWrite<K>> {
        let mut parts: BTreeMap<i64, KeptWrite<K>> = BTreeMap::new();
        for write in self.state.lock().writes.iter().filter(|write| !write.range.is_empty()) {
            let (start, end) = (write.range.offset(), write.range.end());
            while let Some(old) =
                parts.range(..end).next_back().map(|(_, old)| old).filter(|old| old.range.end() > start)
            {
                let (key, rests) = (old.range.offset(), [old.part(0, start), old.part(end, i64::MAX)]);
                parts.remove(&key);
                parts.extend(rests.into_iter().flatten().map(|rest| (rest.range.offset(), rest)));
            }
            parts.insert(start, write.clone());
        }
        parts.into_values().collect()
    }

    /// The ranges of all writes.
    pub fn ranges<C: FromIterator<ByteRange>>(&self) -> C {
        self.state.lock().writes.iter().map(|write| write.range).collect()
    }

    /// Whether a write has changed a byte of `range`.
    pub fn overlaps(&self, range: ByteRange) -> bool {
        let overlaps = |other: ByteRange| other.offset().max(range.offset()) < other.end().min(range.end());
        self.state.lock().writes.iter().any(|write| overlaps(write.range))
    }

    /// Whether no write is kept.
    pub fn is_empty(&self) -> bool {
        self.state.lock().writes.is_empty()
    }

    /// Whether [`Kept::trim`] has yet to free the memory.
    pub fn has_memory(&self) -> bool {
        !self.state.lock().arena.is_empty()
    }

    /// Frees the memory, unless a write is kept or in flight.
    pub fn trim(&self) {
        self.state.lock().arena.trim();
    }
}

impl<K: Clone> KeptWrite<K> {
    /// The part between the offsets `start` and `end`, if there is one.
    fn part(&self, start: i64, end: i64) -> Option<Self> {
        let range = ByteRange::between(start.max(self.range.offset()), end.min(self.range.end()));
        let skipped = ByteRange::between(self.range.offset(), range.offset());
        (!range.is_empty()).then(|| Self {
            range,
            data: self.data.after(skipped.len()),
            kind: self.kind.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::host::block_on;

    fn add(kept: &Kept<usize>, range: ByteRange, kind: usize) {
        block_on(async |rq| kept.add(&kept.take_room(rq, range, None).await.unwrap().unwrap(), range, kind))
            .unwrap();
    }

    #[test]
    fn flushes_may_end_in_any_order() {
        let (kept, mut flushes) = (Kept::default(), Vec::new());
        for number in 0..3 {
            flushes.push(kept.begin_flush());
            add(&kept, ByteRange::new(number, 1).unwrap(), 0);
        }
        flushes.into_iter().rev().for_each(|covered| kept.end_flush(covered));
        assert_eq!(kept.ranges::<Vec<_>>(), [ByteRange::between(2, 3)]);
    }

    #[test]
    fn condensed_write_keeps_its_range_and_frees_its_memory() {
        let kept = Kept::default();
        (0..3).for_each(|number| add(&kept, ByteRange::new(number, 1).unwrap(), number.try_into().unwrap()));
        kept.forget(|kind| *kind == 0);
        kept.condense(|_| true, |write| write.kind.saturating_add(10));
        kept.trim();
        let found: Vec<_> = kept.newest().iter().map(|write| (write.range.offset(), write.kind)).collect();
        assert_eq!((found, kept.has_memory()), (vec![(1, 11), (2, 12)], false));
    }

    proptest! {
        #[test]
        fn newest_has_the_last_write_of_each_byte(
            writes in prop::collection::vec((0..32_i64, 0..32_i64), 0..12),
        ) {
            let (kept, mut expected) = (Kept::default(), BTreeMap::new());
            for (number, (start, end)) in writes.into_iter().enumerate() {
                add(&kept, ByteRange::between(start, end), number);
                expected.extend((start..end).map(|at| (at, number)));
            }
            let bytes = |part: KeptWrite<usize>| {
                (part.range.offset()..part.range.end()).map(move |at| (at, part.kind))
            };
            let found: Vec<_> = kept.newest().into_iter().flat_map(bytes).collect();
            prop_assert_eq!(found, Vec::from_iter(expected));
        }
    }
}
