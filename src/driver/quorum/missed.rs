// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which changes children have missed.
//!
//! A change succeeds when enough children have applied it. The other children still hold the old data. With a low threshold, or
//! with the read pattern `fifo`, a read would return that data to the guest unless it knows which children are outdated.

use std::mem;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::record::{Limits, Record, Section};
use crate::host::graph::{Child, ImageId};
use crate::range::ByteRange;

/// Up to this many missed ranges of a child are recorded exactly. Each takes at most about 40 bytes.
const MISSED_RANGES: usize = 1 << 20;

/// The limit for the missed ranges that await a flush. It is lower, as each flush copies them.
const UNFLUSHED_RANGES: usize = 1 << 16;

/// What the children of a node have missed since it was opened.
#[derive(Debug)]
pub(super) struct Missed {
    /// No child lacks anything before this offset; `i64::MAX` if all are in sync. Requests that end there need not lock the mutex.
    first: AtomicI64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// All ranges that children lack.
    missed: Record<Child>,
    /// The missed writes that no successful flush has covered.
    unflushed: Record<Child>,
    /// The missed writes that completed after the last flush began.
    since_flush: Record<Child>,
    /// The number of the last flush.
    last_flush: u64,
    /// The images of the children that are in `missed`.
    images: Vec<ChildImage>,
}

/// The image to which the ranges of a child apply.
#[derive(Debug)]
struct ChildImage {
    child: Child,
    /// The image that the child had when the mutex was last locked.
    image: ImageId,
    /// Whether the child's next image is a copy of the whole quorum node.
    copy_follows: bool,
}

impl ChildImage {
    /// Whether a copy of the whole node has replaced the image. Any other new image is an overlay on the old one, or a copy of the old one,
    /// and lacks the same ranges.
    fn was_replaced_by_copy(&mut self) -> bool {
        let old = mem::replace(&mut self.image, self.child.image_id());
        mem::take(&mut self.copy_follows) && old != self.image
    }
}

impl State {
    /// Records that the child has the newest data of a range.
    fn remove(&mut self, child: Child, range: ByteRange) {
        self.missed.remove(child, range);
        let is_in_sync = self.missed.ranges(child).is_none();
        // The records join ranges independently, so the other two may still list ranges of a child that is in sync.
        let range = if is_in_sync { ByteRange::ALL } else { range };
        self.unflushed.remove(child, range);
        self.since_flush.remove(child, range);
        if is_in_sync {
            self.images.retain(|image| image.child != child);
        }
    }

    /// Records that the child has missed a change of a range, which is not empty.
    fn add(&mut self, child: Child, range: ByteRange, is_write: bool) {
        if self.missed.ranges(child).is_none() {
            self.images.push(ChildImage { child, image: child.image_id(), copy_follows: false });
        }
        self.missed.add(child, range);
        if is_write {
            self.unflushed.add(child, range);
            self.since_flush.add(child, range);
        }
    }
}

/// The writes that a flush has to make durable, and that some children have missed.
#[derive(Debug)]
pub(super) struct ToFlush {
    /// The number of the flush.
    number: u64,
    /// The ranges that children lacked when the flush began. Data that a child has received since may have arrived after its
    /// flush.
    unflushed: Record<Child>,
}

impl Missed {
    /// An empty record for a node with this vote threshold.
    pub(super) fn new(threshold: usize) -> Self {
        // A read needs only one child in sync. A flush needs `threshold` of them, and joining ranges must not lower that number.
        let missed = Record::new(Limits { ranges: MISSED_RANGES, in_sync: 1 });
        let unflushed = Record::new(Limits { ranges: UNFLUSHED_RANGES, in_sync: threshold });
        let since_flush = unflushed.clone();
        let state = State { missed, unflushed, since_flush, last_flush: 0, images: Vec::new() };
        Self { first: AtomicI64::new(i64::MAX), state: Mutex::new(state) }
    }

    /// Whether no child has missed anything.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        !self.may_overlap(ByteRange::ALL)
    }

    /// Whether a child may have missed a part of the range. The excess of a longer child lies beyond all requests, so it doesn't
    /// take them off the fast path.
    #[inline]
    pub(super) fn may_overlap(&self, range: ByteRange) -> bool {
        range.end() > self.first.load(Ordering::Acquire)
    }

    /// Records a change of a range. `outcomes` tells for some of the node's `children` whether they have applied the change.
    pub(super) fn note(
        &self,
        children: &[Child],
        range: ByteRange,
        outcomes: impl Iterator<Item = (Child, bool)>,
    ) {
        self.note_as(children, range, false, outcomes);
    }

    /// Like [`Missed::note`], for a write that the next flush has to make durable. All children have completed the write, so a
    /// flush that begins from now on covers it.
    pub(super) fn note_write(
        &self,
        children: &[Child],
        range: ByteRange,
        outcomes: impl Iterator<Item = (Child, bool)>,
    ) {
        self.note_as(children, range, true, outcomes);
    }

    fn note_as(
        &self,
        children: &[Child],
        range: ByteRange,
        is_write: bool,
        outcomes: impl Iterator<Item = (Child, bool)>,
    ) {
        if range.is_empty() {
            return;
        }
        let mut state = self.lock();
        for (child, has_it) in outcomes {
            if has_it {
                state.remove(child, range);
            } else {
                state.add(child, range, is_write);
            }
        }
        state.missed.limit_memory(children.len());
        state.unflushed.limit_memory(children.len());
        state.since_flush.limit_memory(children.len());
        self.publish(&state);
    }

    /// Begins a flush. Returns `None` if no child has missed an unflushed write.
    pub(super) fn begin_flush(&self) -> Option<ToFlush> {
        if self.is_empty() {
            return None;
        }
        let mut state = self.lock();
        state.since_flush.clear();
        state.last_flush = state.last_flush.wrapping_add(1);
        (!state.unflushed.is_empty())
            .then(|| ToFlush { number: state.last_flush, unflushed: state.unflushed.clone() })
    }

    /// Ends a flush; `flushed` has the indices of the children that succeeded. Returns whether each write of `flush` is now
    /// durable on `threshold` children, or on all children that have it.
    pub(super) fn end_flush(
        &self,
        flush: &ToFlush,
        children: &[Child],
        flushed: &[usize],
        threshold: usize,
    ) -> bool {
        if !is_durable(&flush.unflushed, children, flushed, threshold) {
            return false;
        }
        let mut state = self.lock();
        // The block layer runs one flush of a node at a time. If a later flush has begun nevertheless, leave the record to that
        // flush.
        if state.last_flush == flush.number {
            state.unflushed = state.since_flush.clone();
        }
        true
    }

    /// Records that a new image of this child is a copy of the whole node, if the child gets it before the next request.
    pub(super) fn expect_copy(&self, child: Child) {
        if let Some(image) = self.lock().images.iter_mut().find(|image| image.child == child) {
            image.copy_follows = true;
        }
    }

    /// Forgets a removed child. `others` are the remaining children, and `range` is the whole node.
    pub(super) fn forget(&self, child: Child, others: &[Child], range: ByteRange) {
        let mut state = self.lock();
        state.remove(child, ByteRange::ALL);
        // The data of a single remaining child defines the node's data. A child that is added later is a copy of that data.
        if let [only] = others {
            state.remove(*only, range.truncate(only.known_length()));
        }
        self.publish(&state);
    }

    /// Whether a part of the range has changes that this child has and all `others` have missed.
    pub(super) fn has_alone(&self, child: Child, others: &[Child], range: ByteRange) -> bool {
        let all: Vec<Child> = others.iter().copied().chain([child]).collect();
        let own = others.len();
        let is_alone = |outdated: &[usize]| outdated.len() == others.len() && !outdated.contains(&own);
        self.sections(&all, range).iter().any(|section| is_alone(&section.outdated))
    }

    /// Whether a child lacks a part of the range.
    pub(super) fn lacks(&self, child: Child, range: ByteRange) -> bool {
        self.may_overlap(range)
            && self.lock().missed.ranges(child).is_some_and(|ranges| ranges.overlaps(range))
    }

    /// Splits a range into sections, in each of which the same `children` are outdated.
    pub(super) fn sections(&self, children: &[Child], range: ByteRange) -> Vec<Section> {
        self.lock().missed.sections(children, range).collect()
    }

    /// The first of [`Missed::sections`].
    pub(super) fn first_section(&self, children: &[Child], range: ByteRange) -> Section {
        self.lock().missed.first_section(children, range)
    }

    /// Locks the state, and marks children as in sync whose image was replaced by a copy of the node.
    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let copy = |image: &mut ChildImage| image.was_replaced_by_copy().then_some(image.child);
        let copies: Vec<Child> = state.images.iter_mut().filter_map(copy).collect();
        for child in copies {
            state.remove(child, ByteRange::ALL);
        }
        state
    }

    /// Updates `first`, which requests read without the mutex. The caller holds the mutex.
    fn publish(&self, state: &State) {
        self.first.store(state.missed.first_offset().unwrap_or(i64::MAX), Ordering::Release);
    }
}

/// Whether every range is durable on `threshold` children, or on all children that have not missed it. `flushed` has the indices
/// of the `children` that were flushed.
fn is_durable<C: Copy + Eq>(
    unflushed: &Record<C>,
    children: &[C],
    flushed: &[usize],
    threshold: usize,
) -> bool {
    let is_complete = |child: &&C| unflushed.ranges(**child).is_none();
    // The fast path avoids iterating over the ranges, of which there may be many.
    if flushed.iter().filter_map(|index| children.get(*index)).filter(is_complete).count() >= threshold {
        return true;
    }
    unflushed.sections(children, ByteRange::ALL).all(|section| {
        let has_it = |index: &&usize| !section.outdated.contains(index);
        let needed = threshold.min(children.len().saturating_sub(section.outdated.len()));
        flushed.iter().filter(has_it).count() >= needed
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first two children have missed 10 bytes each, at these offsets.
    fn record(offsets: [i64; 2]) -> Record<usize> {
        let mut record = Record::new(Limits { ranges: UNFLUSHED_RANGES, in_sync: 1 });
        for (child, offset) in offsets.into_iter().enumerate() {
            record.add(child, ByteRange::new(offset, 10).unwrap());
        }
        record
    }

    #[test]
    fn is_durable_counts_for_each_range_those_that_have_it() {
        let (missed, children) = (record([0, 10]), [0, 1, 2]);
        assert!(is_durable(&missed, &children, &[1, 2], 1));
        assert!(is_durable(&missed, &children, &[0, 1], 1));
        assert!(!is_durable(&missed, &children, &[0], 1));
        assert!(!is_durable(&missed, &children, &[0, 2], 2));
        // A range needs no more children than have it.
        assert!(is_durable(&missed, &children, &[0, 1, 2], 3));
        assert!(is_durable(&record([0, 0]), &[0, 1], &[0], 1));
    }
}
