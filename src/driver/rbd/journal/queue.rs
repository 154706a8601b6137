// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The entries of one tag on their way: queued, appended, *safe*, applied. No I/O.
//!
//! An entry is safe when it and all earlier ones are durable. Each splay offset has at most one append in flight. Entries that come meanwhile
//! go out together in the next one, and no append follows one that has failed. A new set begins only when the old one is complete, as a
//! reader never returns to an older set.

use std::collections::{BTreeSet, VecDeque};

use crate::driver::rbd::format::journal::entry::{self, EntryId, OVERHEAD};
use crate::driver::rbd::format::journal::header::{Layout, Position};
use crate::errno::Errno;

/// Appends end at a multiple of this many bytes, so that an OSD need not read a block in order to complete it.
const ALIGNMENT: usize = 4096;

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
    /// The first entries of the changes that are not applied yet.
    unapplied: BTreeSet<u64>,
    /// The commit position before this tag.
    base: Position,
}

/// The objects of one splay offset.
#[derive(Debug, Default)]
struct Lane {
    /// The size that the object of the newest set has with all queued entries, in bytes.
    size: usize,
    queued: VecDeque<Append>,
    /// The first entry of the append that is in flight, or has failed.
    sent: Option<u64>,
}

/// Entries for one object.
#[derive(Debug)]
pub(super) struct Append {
    pub(super) splay_offset: usize,
    pub(super) set: u64,
    pub(super) bytes: Vec<u8>,
    first: u64,
    /// Where the bytes begin in the object.
    start: usize,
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
            unapplied: BTreeSet::new(),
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

    /// Begins a change, and returns the number of its first entry. The commit position stays before that until [`Queue::set_applied`].
    pub(super) fn begin_change(&mut self) -> u64 {
        self.unapplied.insert(self.next);
        self.next
    }

    /// Records that the image has the change that begins with the entry `first`.
    pub(super) fn set_applied(&mut self, first: u64) {
        self.unapplied.remove(&first);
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
        let mut append = match lane.queued.back() {
            Some(last) if last.set == set => lane.queued.pop_back(),
            _ => None,
        }
        .unwrap_or(Append { splay_offset, set, bytes: Vec::new(), first: number, start: lane.size });
        let reserved = append.bytes.try_reserve(length.saturating_add(ALIGNMENT));
        if reserved.is_ok() {
            entry::encode(&mut append.bytes, EntryId { tag: self.tag, number }, payload);
            lane.size = lane.size.saturating_add(length);
            self.next = number.saturating_add(1);
        }
        lane.queued.extend(Some(append).filter(|append| !append.bytes.is_empty()));
        reserved.map_err(|_| Errno::ENOMEM)
    }

    /// Takes an append that may go out now.
    pub(super) fn take(&mut self) -> Option<Append> {
        let (active_set, newest_set) = (self.active_set, self.newest_set());
        let lane = self.lanes.iter_mut().find(|lane| lane.is_ready(active_set))?;
        let mut append = lane.queued.pop_front()?;
        let end = append.start.saturating_add(append.bytes.len()).next_multiple_of(ALIGNMENT);
        append.bytes.resize(end.saturating_sub(append.start), 0);
        if append.set == newest_set {
            lane.size = end;
        }
        lane.sent = Some(append.first);
        Some(append)
    }

    /// Records that the append of a splay offset is durable.
    pub(super) fn set_durable(&mut self, splay_offset: usize) {
        if let Some(lane) = self.lanes.get_mut(splay_offset) {
            lane.sent = None;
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
        (next > self.active_set && self.lanes.iter().all(|lane| lane.sent.is_none())).then_some(next)
    }

    /// Records that the journal's header has a new active set.
    pub(super) fn set_active_set(&mut self, set: u64) {
        self.active_set = set;
    }

    /// The number of the first entry that is not safe.
    pub(super) fn safe(&self) -> u64 {
        let first = |lane: &Lane| lane.sent.or(lane.queued.front().map(|append| append.first));
        self.lanes.iter().filter_map(first).min().unwrap_or(self.next)
    }

    /// The commit position: behind the entries that are safe and applied, as all earlier ones are.
    pub(super) fn position(&mut self) -> Position {
        let end = self.safe().min(self.unapplied.first().copied().unwrap_or(u64::MAX));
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
        self.sent.is_none() && self.queued.front().is_some_and(|append| append.set == active_set)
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
            queue.set_durable(append.splay_offset);
        }
    }

    #[test]
    fn entries_that_wait_together_go_out_together() {
        let mut queue = queue([0, 0]);
        push(&mut queue, 1, 10);
        assert_eq!(numbers(&queue.take().unwrap()), [0]);
        push(&mut queue, 5, 10);
        assert_eq!(numbers(&queue.take().unwrap()), [1, 3, 5]);
        assert!(queue.take().is_none(), "each object has an append in flight");
        queue.set_durable(0);
        assert_eq!(numbers(&queue.take().unwrap()), [2, 4]);
    }

    #[test]
    fn entry_is_safe_only_after_all_earlier_ones() {
        let mut queue = queue([0, 0]);
        push(&mut queue, 2, 10);
        assert!(queue.take().is_some() && queue.take().is_some());
        queue.set_durable(1);
        assert_eq!(queue.safe(), 0);
        queue.set_durable(0);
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
        assert!(queue.take().is_some() && queue.take().is_some());
        queue.set_durable(0);
        assert!(!queue.has_work());
        queue.set_durable(1);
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
