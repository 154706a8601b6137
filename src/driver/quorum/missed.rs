// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which changes children have missed.
//!
//! A change succeeds when enough children have done it. The others still hold what was there before. A read must not give that to the
//! guest, which it would with a low threshold, or in the pattern `fifo`.

use std::mem;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::ranges::Ranges;
use crate::host::{Child, Image};
use crate::range::ByteRange;

/// What the children of a node have missed since it was opened.
#[derive(Debug, Default)]
pub(super) struct Missed {
    /// Whether there is anything in the list. Most requests need not lock it.
    any: AtomicBool,
    /// How many writes children have missed. Changed with the list locked.
    writes: AtomicU64,
    list: Mutex<Vec<MissedByChild>>,
}

/// A child that has missed something.
#[derive(Debug)]
struct MissedByChild {
    child: Child,
    /// The image that it had when the list was last used.
    image: Image,
    /// Whether the next image in its place is a copy of the whole node.
    copy_follows: bool,
    ranges: Ranges,
    /// Those that were written since the last flush that has succeeded.
    unflushed: Ranges,
    /// The number of the last write that it has missed.
    last_write: u64,
}

impl MissedByChild {
    fn new(child: Child) -> Self {
        Self {
            child,
            image: child.image(),
            copy_follows: false,
            ranges: Ranges::default(),
            unflushed: Ranges::default(),
            last_write: 0,
        }
    }

    /// It has missed a change; `write` is the number of the write, if it was one.
    fn add(&mut self, range: ByteRange, write: Option<u64>) {
        self.ranges.add(range);
        if let Some(number) = write {
            self.unflushed.add(range);
            self.last_write = number;
        }
    }

    /// It has got what the others have.
    fn remove(&mut self, range: ByteRange) {
        self.ranges.remove(range);
        self.unflushed.remove(range);
    }

    /// Whether it still lacks the ranges. Another image may be an overlay on the old one, or a copy of it, and lacks them too. Only a copy
    /// of the whole node has them.
    fn still_lacks_them(&mut self) -> bool {
        let old = mem::replace(&mut self.image, self.child.image());
        !mem::take(&mut self.copy_follows) || old == self.image
    }
}

/// What a flush has to make durable that not all children have.
#[derive(Debug)]
pub(super) struct ToFlush {
    /// How many writes children had missed when it began.
    writes: u64,
    /// The numbers of children, and what each of them lacked then. What it has got since may have come behind its own flush.
    missed: Vec<(usize, Ranges)>,
}

/// A range in which the same children have missed something.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Section {
    pub(super) range: ByteRange,
    /// The numbers of these children. Empty if all children have, as none has newer data than the others then.
    pub(super) outdated: Vec<usize>,
}

impl Missed {
    /// Whether no child has missed anything.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        !self.any.load(Ordering::Acquire)
    }

    /// A range was changed; `outcomes` says of children whether they have the change.
    pub(super) fn note(&self, range: ByteRange, outcomes: impl Iterator<Item = (Child, bool)>) {
        self.note_as(range, false, outcomes);
    }

    /// The same for a write, which the next flush has to make durable. All children have ended it, so a flush that begins now covers it.
    pub(super) fn note_write(&self, range: ByteRange, outcomes: impl Iterator<Item = (Child, bool)>) {
        self.note_as(range, true, outcomes);
    }

    fn note_as(&self, range: ByteRange, is_write: bool, outcomes: impl Iterator<Item = (Child, bool)>) {
        let mut list = self.lock();
        let write = is_write.then(|| self.writes.fetch_add(1, Ordering::Relaxed).saturating_add(1));
        for (child, has_it) in outcomes {
            match list.iter_mut().find(|other| other.child == child) {
                Some(missed) if has_it => missed.remove(range),
                Some(missed) => missed.add(range, write),
                None if has_it => {}
                None => {
                    let mut missed = MissedByChild::new(child);
                    missed.add(range, write);
                    list.push(missed);
                }
            }
        }
        self.update(list);
    }

    /// A flush begins. `None` if all children have all that it has to make durable.
    pub(super) fn begin_flush(&self, children: &[Child]) -> Option<ToFlush> {
        if self.is_empty() {
            return None;
        }
        let list = self.lock();
        let unflushed = ranges_of(&list, children, |missed| &missed.unflushed).into_iter();
        let missed: Vec<_> = unflushed
            .filter(|(_, ranges)| !ranges.is_empty())
            .map(|(index, ranges)| (index, ranges.clone()))
            .collect();
        (!missed.is_empty()).then(|| ToFlush { writes: self.writes.load(Ordering::Relaxed), missed })
    }

    /// It has ended; `flushed` has the numbers of the children that were flushed. Returns whether all that it had to make durable is so now,
    /// on as many children as the threshold, or on all that had it.
    pub(super) fn end_flush(
        &self,
        flush: &ToFlush,
        children: &[Child],
        flushed: &[usize],
        threshold: usize,
    ) -> bool {
        let missed: Vec<_> = flush.missed.iter().map(|(index, ranges)| (*index, ranges)).collect();
        if !is_durable(&missed, children.len(), flushed, threshold) {
            return false;
        }
        for missed in self.lock().iter_mut().filter(|missed| missed.last_write <= flush.writes) {
            missed.unflushed = Ranges::default();
        }
        true
    }

    /// If a child gets another image before the next request, that is a copy of the whole node.
    pub(super) fn expect_copy(&self, child: Child) {
        if let Some(missed) = self.lock().iter_mut().find(|missed| missed.child == child) {
            missed.copy_follows = true;
        }
    }

    /// A child was removed.
    pub(super) fn forget(&self, child: Child) {
        let mut list = self.lock();
        list.retain(|missed| missed.child != child);
        self.update(list);
    }

    /// Whether a part of the range has changes that this child has and all `others` have missed.
    pub(super) fn has_alone(&self, child: Child, others: &[Child], range: ByteRange) -> bool {
        let all: Vec<Child> = others.iter().copied().chain([child]).collect();
        let own = others.len();
        // Where all have missed something, no child is named.
        let is_alone = |outdated: &[usize]| outdated.len() == others.len() && !outdated.contains(&own);
        self.sections(&all, range).iter().any(|section| is_alone(&section.outdated))
    }

    /// Cuts a range where what `children` have missed begins and ends.
    pub(super) fn sections(&self, children: &[Child], range: ByteRange) -> Vec<Section> {
        let list = self.lock();
        cut(&ranges_of(&list, children, |missed| &missed.ranges), children.len(), range)
    }

    /// The first of these sections.
    pub(super) fn first_section(&self, children: &[Child], range: ByteRange) -> Section {
        let list = self.lock();
        first_section(&ranges_of(&list, children, |missed| &missed.ranges), children.len(), range)
    }

    /// The list, without children that have got a copy.
    fn lock(&self) -> MutexGuard<'_, Vec<MissedByChild>> {
        let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        list.retain_mut(MissedByChild::still_lacks_them);
        list
    }

    fn update(&self, mut list: MutexGuard<'_, Vec<MissedByChild>>) {
        list.retain(|missed| !missed.ranges.is_empty());
        self.any.store(!list.is_empty(), Ordering::Release);
    }
}

/// The numbers of the children that have missed something, and `what` of it.
fn ranges_of<'a>(
    list: &'a [MissedByChild],
    children: &[Child],
    what: impl Fn(&MissedByChild) -> &Ranges,
) -> Vec<(usize, &'a Ranges)> {
    let ranges = |child: &Child| list.iter().find(|missed| missed.child == *child).map(&what);
    children.iter().enumerate().filter_map(|(index, child)| Some((index, ranges(child)?))).collect()
}

/// Whether every range is durable on as many children as the threshold, or on all that have not missed it. `missed` has the numbers of
/// children, and what these have missed; `flushed` has the numbers of those that were flushed.
fn is_durable(missed: &[(usize, &Ranges)], count: usize, flushed: &[usize], threshold: usize) -> bool {
    let is_complete =
        |index: &&usize| !missed.iter().any(|(other, ranges)| other == *index && !ranges.is_empty());
    // The usual case, without a look at the ranges, of which there may be many.
    if flushed.iter().filter(is_complete).count() >= threshold {
        return true;
    }
    cut(missed, count, ByteRange::ALL).iter().all(|section| {
        let has_it = |index: &&usize| !section.outdated.contains(index);
        let needed = threshold.min(count.saturating_sub(section.outdated.len()));
        flushed.iter().filter(has_it).count() >= needed
    })
}

/// Cuts a range into sections; `missed` has the numbers of children, and what these have missed.
fn cut(missed: &[(usize, &Ranges)], count: usize, range: ByteRange) -> Vec<Section> {
    let mut sections = Vec::new();
    let mut rest = range;
    while !rest.is_empty() {
        let section = first_section(missed, count, rest);
        rest = rest.advance(section.range.bytes());
        sections.push(section);
    }
    sections
}

fn first_section(missed: &[(usize, &Ranges)], count: usize, range: ByteRange) -> Section {
    let mut end = range.end();
    let mut outdated = Vec::new();
    for (index, ranges) in missed {
        let (is_missing, until) = ranges.at(range.offset());
        end = end.min(until);
        if is_missing {
            outdated.push(*index);
        }
    }
    if outdated.len() == count {
        outdated.clear();
    }
    Section { range: range.truncate(end.saturating_sub(range.offset())), outdated }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(offset: i64, bytes: i64) -> ByteRange {
        ByteRange::new(offset, bytes).unwrap()
    }

    fn ranges(range: ByteRange) -> Ranges {
        let mut ranges = Ranges::default();
        ranges.add(range);
        ranges
    }

    #[test]
    fn cut_names_nobody_where_all_have_missed_something() {
        let (first, second) = (ranges(range(0, 10)), ranges(range(5, 10)));
        let found = cut(&[(0, &first), (1, &second)], 2, range(2, 20));
        let expected = [(2, 3, vec![0]), (5, 5, vec![]), (10, 5, vec![1]), (15, 7, vec![])];
        let expected =
            expected.map(|(offset, bytes, outdated)| Section { range: range(offset, bytes), outdated });
        assert_eq!(found, expected);
    }

    #[test]
    fn is_durable_counts_for_each_range_those_that_have_it() {
        let (first, second) = (ranges(range(0, 10)), ranges(range(10, 10)));
        let missed = [(0, &first), (1, &second)];
        assert!(is_durable(&missed, 3, &[1, 2], 1));
        assert!(is_durable(&missed, 3, &[0, 1], 1));
        assert!(!is_durable(&missed, 3, &[0], 1));
        assert!(!is_durable(&missed, 3, &[0, 2], 2));
        // No more than those that have it.
        assert!(is_durable(&missed, 3, &[0, 1, 2], 3));
        assert!(is_durable(&[(0, &first), (1, &first)], 2, &[0], 1));
    }
}
