// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The entries of one tag on their way: queued, appended, *safe*, applied. No I/O.
//!
//! An entry is safe when it and all earlier ones are durable. Each splay offset has a few appends in flight.
//! Entries that come meanwhile go out together in the next one. An append succeeds only after the previous
//! append, so an object never has a gap. A new set begins only when the old one is complete, as a reader
//! never returns to an older set.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use crate::driver::rbd::format::journal::entry::{self, EntryId, OVERHEAD};
use crate::driver::rbd::format::journal::header::{Layout, Position};
use crate::errno::Errno;

/// Appends end at a multiple of this many bytes, so that an OSD need not read a block in order to complete
/// it.
const ALIGNMENT: usize = 4096;
/// The most appends in flight for one object. With fewer, entries would wait for the round trips of earlier
/// ones.
const MAX_IN_FLIGHT: usize = 4;

/// The entries of one tag.
#[derive(Debug)]
pub(super) struct Queue {
    layout: Layout,
    tag: u64,
    /// The number of the next entry.
    next: u64,
    lanes: Vec<Lane>,
    /// The set that the journal's header has as active.
    active_set: u64,
    /// The number of the first entry in each set, and the set; the oldest first. Never empty.
    sets: VecDeque<(u64, u64)>,
    /// The changes that are not applied yet: the number of each one's first entry, and the number behind its
    /// last one.
    unapplied: BTreeMap<u64, u64>,
    /// The commit position before this tag.
    base: Position,
}

/// The objects of one splay offset.
#[derive(Debug, Default)]
struct Lane {
    /// The size that the object of the newest set has with all queued entries, in bytes.
    size: usize,
    queued: VecDeque<Append>,
    /// The appends that are in flight, or have failed; the oldest first.
    sent: VecDeque<Start>,
    /// The buffer of an earlier append, empty. New memory costs more in page faults than copying the entries
    /// does.
    buffer: Vec<u8>,
}

/// The first entry of an append, and where it begins in its object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Start {
    pub(super) id: EntryId,
    pub(super) offset: usize,
}

/// Entries for one object.
#[derive(Debug)]
pub(super) struct Append {
    pub(super) splay_offset: usize,
    pub(super) set: u64,
    pub(super) bytes: Vec<u8>,
    pub(super) start: Start,
    /// The append before, unless that is known to be durable. The object must have it.
    pub(super) behind: Option<Start>,
}

impl Queue {
    /// An empty queue. `sizes` are those of the objects in the active set, in bytes.
    pub(super) fn new(layout: Layout, tag: u64, active_set: u64, sizes: &[usize], base: Position) -> Self {
        let lanes = sizes.iter().map(|size| Lane { size: *size, ..Lane::default() }).collect();
        Self {
            layout,
            tag,
            next: 0,
            lanes,
            active_set,
            sets: [(0, active_set)].into(),
            unapplied: BTreeMap::new(),
            base,
        }
    }

    /// The number of the next entry.
    pub(super) fn end(&self) -> u64 {
        self.next
    }

    fn newest_set(&self) -> u64 {
        self.sets.back().map_or(self.active_set, |(_, set)| *set)
    }

    /// Begins a change, and returns the number of its first entry. The commit position stays before that
    /// until [`Queue::set_applied`].
    pub(super) fn begin_change(&mut self) -> u64 {
        self.unapplied.insert(self.next, self.next);
        self.next
    }

    /// Records that the image has the change that begins with the entry `first`.
    pub(super) fn set_applied(&mut self, first: u64) {
        self.unapplied.remove(&first);
    }

    /// Whether the image has the change to which an entry belongs.
    pub(super) fn is_applied(&self, entry: EntryId) -> bool {
        let change = self.unapplied.range(..=entry.number).next_back();
        entry.tag == self.tag
            && entry.number < self.next
            && change.is_none_or(|(_, end)| entry.number >= *end)
    }

    /// Queues an entry whose payload is the concatenation of `payload`.
    ///
    /// # Errors
    /// `ENOMEM`; then the entry is not queued.
    pub(super) fn push(&mut self, payload: &[&[u8]]) -> Result<(), Errno> {
        let (number, splay_offset) = (self.next, self.layout.splay_offset(self.next));
        let length = payload.iter().map(|part| part.len()).fold(OVERHEAD, usize::saturating_add);
        let size = self.lanes.get(splay_offset).map_or(0, |lane| lane.size);
        if size > 0 && size.saturating_add(length) > self.layout.object_size() {
            self.sets.push_back((number, self.newest_set().saturating_add(1)));
            self.lanes.iter_mut().for_each(|lane| lane.size = 0);
        }
        let set = self.newest_set();
        let lane = self.lanes.get_mut(splay_offset).ok_or(Errno::EINVAL)?;
        let id = EntryId { tag: self.tag, number };
        let start = Start { id, offset: lane.size };
        let mut append = match lane.queued.back() {
            Some(last) if last.set == set => lane.queued.pop_back(),
            _ => None,
        }
        .unwrap_or_else(|| Append {
            splay_offset,
            set,
            bytes: mem::take(&mut lane.buffer),
            start,
            behind: None,
        });
        let reserved = append.bytes.try_reserve(length.saturating_add(ALIGNMENT));
        if reserved.is_ok() {
            entry::encode(&mut append.bytes, id, payload);
            lane.size = lane.size.saturating_add(length);
            self.next = number.saturating_add(1);
            self.unapplied.values_mut().next_back().into_iter().for_each(|end| *end = self.next);
        }
        lane.queued.extend(Some(append).filter(|append| !append.bytes.is_empty()));
        reserved.map_err(|_| Errno::ENOMEM)
    }

    /// Takes an append that may go out now.
    pub(super) fn take(&mut self) -> Option<Append> {
        let (active_set, newest_set) = (self.active_set, self.newest_set());
        let lane = self.lanes.iter_mut().find(|lane| lane.is_ready(active_set))?;
        let mut append = lane.queued.pop_front()?;
        let end = append.start.offset.saturating_add(append.bytes.len()).next_multiple_of(ALIGNMENT);
        append.bytes.resize(end.saturating_sub(append.start.offset), 0);
        if append.set == newest_set {
            lane.size = end;
        }
        append.behind = lane.sent.back().copied();
        lane.sent.push_back(append.start);
        Some(append)
    }

    /// Keeps the buffer of an append that was submitted, for the next one.
    pub(super) fn keep_buffer(&mut self, mut append: Append) {
        append.bytes.clear();
        if let Some(lane) = self.lanes.get_mut(append.splay_offset) {
            lane.buffer = append.bytes;
        }
    }

    /// Frees the buffers that were kept.
    pub(super) fn free_buffers(&mut self) {
        self.lanes.iter_mut().for_each(|lane| lane.buffer = Vec::new());
    }

    /// Records that an append is durable.
    pub(super) fn set_durable(&mut self, append: Start) {
        if let Some(lane) = self.lanes.get_mut(self.layout.splay_offset(append.id.number)) {
            lane.sent.retain(|sent| *sent != append);
        }
    }

    /// Whether [`Queue::take`] or [`Queue::next_set`] has something.
    pub(super) fn has_work(&self) -> bool {
        self.lanes.iter().any(|lane| lane.is_ready(self.active_set)) || self.next_set().is_some()
    }

    pub(super) fn active_set(&self) -> u64 {
        self.active_set
    }

    /// The set that has to become active, as all entries of the active one are durable and further ones wait.
    pub(super) fn next_set(&self) -> Option<u64> {
        let next = self.lanes.iter().filter_map(|lane| lane.queued.front()).map(|append| append.set).min()?;
        (next > self.active_set && self.lanes.iter().all(|lane| lane.sent.is_empty())).then_some(next)
    }

    /// Records that the journal's header has a new active set.
    pub(super) fn set_active_set(&mut self, set: u64) {
        self.active_set = set;
    }

    /// The number of the first entry that is not safe.
    pub(super) fn safe(&self) -> u64 {
        let first =
            |lane: &Lane| lane.sent.front().copied().or(lane.queued.front().map(|append| append.start));
        self.lanes.iter().filter_map(first).map(|start| start.id.number).min().unwrap_or(self.next)
    }

    /// The commit position: behind the entries that are safe and applied, as all earlier ones are.
    pub(super) fn position(&mut self) -> Position {
        let end = self.safe().min(self.unapplied.keys().next().copied().unwrap_or(u64::MAX));
        let first = end.saturating_sub(self.layout.splay_width.into());
        while self.sets.get(1).is_some_and(|(begin, _)| *begin <= first) {
            self.sets.pop_front();
        }
        let mut position = self.base.clone();
        for number in first..end {
            let set = self.sets.iter().rfind(|(begin, _)| *begin <= number).map_or(0, |(_, set)| *set);
            let object = self.layout.object(set, self.layout.splay_offset(number));
            position.advance(self.layout, object, EntryId { tag: self.tag, number });
        }
        position
    }
}

impl Lane {
    fn is_ready(&self, active_set: u64) -> bool {
        self.sent.len() < MAX_IN_FLIGHT && self.queued.front().is_some_and(|append| append.set == active_set)
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;
    use crate::driver::rbd::format::encoding::Decoder;
    use crate::driver::rbd::format::journal::entry::Entry;

    /// Two objects of 16 KiB in a set; the tag 7 begins in the set 3.
    fn queue(sizes: [usize; 2]) -> Queue {
        Queue::new(Layout { order: 14, splay_width: 2, pool: None }, 7, 3, &sizes, Position::default())
    }

    fn push(queue: &mut Queue, count: usize, length: usize) {
        (0..count).for_each(|_| queue.push(&[&vec![1; length]]).unwrap());
    }

    fn numbers(append: &Append) -> Vec<u64> {
        let mut decoder = Decoder::new("append", &append.bytes);
        iter::from_fn(|| Entry::decode(&mut decoder).unwrap()).map(|entry| entry.id.number).collect()
    }

    fn complete_all(queue: &mut Queue) {
        while let Some(append) = queue.take() {
            queue.set_durable(append.start);
        }
    }

    #[test]
    fn entries_that_wait_together_go_out_together() {
        let mut queue =
            Queue::new(Layout { order: 20, splay_width: 1, pool: None }, 7, 3, &[0], Position::default());
        let sent = [(); MAX_IN_FLIGHT].map(|()| {
            push(&mut queue, 1, 10);
            queue.take().unwrap()
        });
        push(&mut queue, 3, 10);
        assert!(queue.take().is_none(), "the object has enough appends in flight");
        queue.set_durable(sent[0].start);
        assert_eq!(numbers(&queue.take().unwrap()), [4, 5, 6]);
    }

    #[test]
    fn append_names_the_one_before_while_that_is_in_flight() {
        let mut queue = queue([0, 0]);
        push(&mut queue, 1, 10);
        let first = queue.take().unwrap();
        push(&mut queue, 2, 10);
        assert_eq!([first.behind, queue.take().unwrap().behind], [None, Some(first.start)]);
    }

    #[test]
    fn buffer_of_an_append_is_used_again_without_its_entries() {
        let mut queue = queue([0, 0]);
        push(&mut queue, 1, 10);
        let first = queue.take().unwrap();
        let place = first.bytes.as_ptr();
        queue.keep_buffer(first);
        push(&mut queue, 2, 10);
        let second = queue.take().unwrap();
        assert_eq!((second.bytes.as_ptr(), numbers(&second)), (place, vec![2]));
    }

    #[test]
    fn entry_is_safe_only_after_all_earlier_ones() {
        let mut queue = queue([0, 0]);
        push(&mut queue, 2, 10);
        let [first, second] = [(); 2].map(|()| queue.take().unwrap().start);
        queue.set_durable(second);
        assert_eq!(queue.safe(), 0);
        queue.set_durable(first);
        assert_eq!(queue.safe(), 2);
    }

    #[test]
    fn append_ends_at_a_block_also_behind_an_object_that_did_not() {
        let mut queue = queue([100, 0]);
        push(&mut queue, 1, 10);
        assert_eq!(queue.take().unwrap().bytes.len(), ALIGNMENT - 100);
    }

    #[test]
    fn next_set_begins_when_the_active_one_is_durable() {
        let mut queue = queue([0, 0]);
        push(&mut queue, 3, 10_000);
        let [first, second] = [(); 2].map(|()| queue.take().unwrap().start);
        queue.set_durable(first);
        assert!(!queue.has_work());
        queue.set_durable(second);
        assert_eq!((queue.take().is_none(), queue.next_set()), (true, Some(4)));
        queue.set_active_set(4);
        assert_eq!(queue.take().map(|append| (append.set, numbers(&append))), Some((4, vec![2])));
    }

    #[test]
    fn position_stays_before_a_change_that_is_not_applied() {
        let mut queue = queue([0, 0]);
        let changes = [2, 1, 1].map(|entries| {
            let first = queue.begin_change();
            push(&mut queue, entries, 10);
            first
        });
        complete_all(&mut queue);
        queue.set_applied(changes[0]);
        queue.set_applied(changes[2]);
        assert_eq!(queue.position().last(), Some(EntryId { tag: 7, number: 1 }));
        queue.set_applied(changes[1]);
        assert_eq!(queue.position().last(), Some(EntryId { tag: 7, number: 3 }));
    }

    #[test]
    fn position_names_the_object_of_each_splay_offset() {
        let mut queue = queue([0, 0]);
        push(&mut queue, 3, 10_000);
        complete_all(&mut queue);
        queue.set_active_set(4);
        complete_all(&mut queue);
        let entry = |number| EntryId { tag: 7, number };
        assert_eq!(queue.position(), Position(vec![(8, entry(2)), (7, entry(1))]));
    }
}
