// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which changes children have missed.
//!
//! A change succeeds when enough children have applied it. The other children still hold the old data. With a low threshold, or
//! with the read pattern `fifo`, a read would return that data to the guest unless it knows which children are outdated.
//!
//! A child whose flush fails may have lost what it had acknowledged. So that counts as missed too, back to its last good flush.

use std::mem;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::absent::Absent;
use super::ranges::Ranges;
use super::record::{Limits, Record, Section};
use super::written::Written;
use crate::host::graph::{Child, ImageId};
use crate::range::ByteRange;

/// Up to this many missed ranges of a child are recorded exactly. Each takes at most about 40 bytes.
const MISSED_RANGES: usize = 1 << 20;

/// The limit for the missed ranges that await a flush. It is lower, as each flush copies them.
const UNFLUSHED_RANGES: usize = 1 << 16;

/// How many removed children are remembered. Each costs a little time in each write.
const ABSENT_CHILDREN: usize = 8;

/// What the children of a node have missed.
#[derive(Debug)]
pub(super) struct Missed {
    /// No child lacks anything before this offset; `i64::MAX` if all are in sync. Requests that end there need not lock the mutex.
    first: AtomicI64,
    /// The current [`Epoch`]. Changed only under the mutex.
    epoch: AtomicU64,
    state: Mutex<State>,
}

/// The number of failed flushes of children so far. A write that is in flight during such a failure may be lost on that child.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Epoch(u64);

/// A number of copies. Take it before a flush starts: if it is the same afterwards, the flush has covered all copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Copies(u64);

/// The last failed flush of a child.
#[derive(Debug)]
struct Loss {
    child: Child,
    /// The epoch that the failure began.
    epoch: Epoch,
    /// Whether all that the child may have lost is recorded as missed, and the child has written nothing since.
    is_recorded: bool,
    /// The unflushed writes that the child may have lost, and that no reliable child has. They don't count as missed, but the child
    /// is no reason to distrust another one there.
    doubtful: Ranges,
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
    /// The writes that completed after the last flush began.
    written: Written,
    /// The earlier writes that no successful flush has covered.
    flushing: Written,
    /// The ranges that were copied to each child since its last good flush. Only that child can lose them.
    copied: Record<Child>,
    /// The number of copies so far.
    copies: Copies,
    losses: Vec<Loss>,
    /// Whether several children may have lost the same write, and no warning has said so yet.
    may_differ: bool,
    /// The children that the operator has ruled out as the source of the ranges that all children lack.
    ruled_out: Vec<Child>,
    /// The children that were removed, the latest last.
    absent: Vec<Absent>,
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

    /// Like [`State::add`], for the parts of the range in which one of the `good` children is in sync. So the child stays the
    /// source of data that no good child has. `good` has indices of `children`.
    fn add_where_redundant(
        &mut self,
        children: &[Child],
        child: Child,
        good: &[usize],
        range: ByteRange,
        is_write: bool,
    ) {
        let is_redundant = |section: &Section| good.iter().any(|index| !section.outdated.contains(index));
        let sections: Vec<Section> = self.missed.sections(children, range).filter(is_redundant).collect();
        for section in sections {
            self.add(child, section.range, is_write);
        }
    }

    /// Records a write for the next flush, and for the removed children.
    #[inline]
    fn log_write(&mut self, range: ByteRange) {
        self.written.add(range);
        self.absent.iter_mut().for_each(|absent| absent.note_write(range));
    }

    /// Remembers a removed child. The oldest record goes if there are too many.
    fn remember(&mut self, absent: Absent) {
        self.absent.retain(|other| other.key != absent.key);
        if self.absent.len() >= ABSENT_CHILDREN {
            self.absent.remove(0);
        }
        self.absent.push(absent);
    }

    /// Whether a flush of the child has failed after the epoch `began`.
    fn has_lost(&self, child: Child, began: Epoch) -> bool {
        self.losses.iter().any(|loss| loss.child == child && loss.epoch > began)
    }

    /// Records that `child` may have lost a write: as missed where one of the `good` children is reliable, and in `doubtful`
    /// elsewhere. `good` has indices of `children`.
    fn add_lost(
        &mut self,
        children: &[Child],
        child: Child,
        good: &[usize],
        (range, needs_flush): (ByteRange, bool),
        doubtful: &mut Ranges,
    ) {
        for index in good {
            let mut reliable = Ranges::from_iter([range]);
            for loss in self.losses.iter().filter(|loss| children.get(*index) == Some(&loss.child)) {
                loss.doubtful.within(range).for_each(|part| reliable.remove(part));
            }
            for part in reliable.within(range) {
                self.add_where_redundant(children, child, &[*index], part, needs_flush);
            }
        }
        doubtful.add(range);
        if let Some(missed) = self.missed.ranges(child) {
            missed.within(range).for_each(|part| doubtful.remove(part));
        }
    }

    /// Records that a write or a copy has defined the data of a range anew.
    #[inline]
    fn end_doubts(&mut self, range: ByteRange) {
        self.losses.iter_mut().for_each(|loss| loss.doubtful.remove(range));
    }

    /// Records a successful flush of the child, which began after that many `copies`.
    fn note_flush(&mut self, child: Child, copies: Copies) {
        if copies == self.copies {
            self.copied.remove(child, ByteRange::ALL);
        }
    }

    /// Records that `child` may have lost its unflushed copies. Their sources still have the data, even if they don't work now.
    fn lose_copies(&mut self, children: &[Child], child: Child) {
        let others: Vec<usize> =
            (0..children.len()).filter(|index| children.get(*index) != Some(&child)).collect();
        let copied = self.copied.ranges(child).cloned().unwrap_or_default();
        for range in copied.within(ByteRange::ALL) {
            self.add_where_redundant(children, child, &others, range, false);
        }
        self.copied.remove(child, ByteRange::ALL);
    }

    /// Records that the child has written something that it may lose.
    fn note_unflushed(&mut self, child: Child) {
        for loss in self.losses.iter_mut().filter(|loss| loss.child == child) {
            loss.is_recorded = false;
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
    copies: Copies,
}

impl Missed {
    /// An empty record for a node with this vote threshold.
    pub(super) fn new(threshold: usize) -> Self {
        // A read needs only one child in sync. A flush needs `threshold` of them, and joining ranges must not lower that number.
        let missed = Record::new(Limits { ranges: MISSED_RANGES, in_sync: 1 });
        let unflushed = Record::new(Limits { ranges: UNFLUSHED_RANGES, in_sync: threshold });
        let since_flush = unflushed.clone();
        let (written, flushing) = (Written::new(), Written::new());
        let (images, losses, absent) = (Vec::new(), Vec::new(), Vec::new());
        let state = State {
            copied: missed.clone(),
            copies: Copies(0),
            missed,
            unflushed,
            since_flush,
            last_flush: 0,
            images,
            written,
            flushing,
            losses,
            may_differ: false,
            ruled_out: Vec::new(),
            absent,
        };
        Self { first: AtomicI64::new(i64::MAX), epoch: AtomicU64::new(0), state: Mutex::new(state) }
    }

    /// The current epoch. Take it before a write starts.
    #[inline]
    pub(super) fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Acquire))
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
        if range.is_empty() {
            return;
        }
        let mut state = self.lock();
        for (child, has_it) in outcomes {
            if has_it {
                state.remove(child, range);
            } else {
                state.add(child, range, false);
            }
        }
        self.settle(&mut state, children.len());
    }

    /// Records a successful write, which the next flush has to make durable. All children have completed the write or are silent,
    /// so a flush that begins from now on covers it. `has_written` gets an index of `children`.
    #[inline]
    pub(super) fn note_write(
        &self,
        children: &[Child],
        range: ByteRange,
        began: Epoch,
        has_written: impl Fn(usize) -> bool,
    ) {
        if range.is_empty() {
            return;
        }
        let mut state = self.lock();
        state.log_write(range);
        state.end_doubts(range);
        let has_no_loss = began == self.epoch() && !state.losses.iter().any(|loss| loss.is_recorded);
        if has_no_loss && !self.may_overlap(range) && (0..children.len()).all(&has_written) {
            return;
        }
        let keeps_it =
            |state: &State, index: usize, child: Child| has_written(index) && !state.has_lost(child, began);
        let is_kept = children.iter().enumerate().any(|(index, child)| keeps_it(&state, index, *child));
        for (index, child) in children.iter().enumerate() {
            if keeps_it(&state, index, *child) || (!is_kept && has_written(index)) {
                state.remove(*child, range);
                state.note_unflushed(*child);
            } else {
                state.add(*child, range, true);
            }
        }
        self.settle(&mut state, children.len());
    }

    /// Records that `child` was given a copy of the range, from data that was read from the `sources` after the epoch `began`. No
    /// write has overlapped the copy. Returns false and records nothing if the child or a source may have lost the data meanwhile.
    pub(super) fn note_copy(
        &self,
        children: &[Child],
        child: Child,
        range: ByteRange,
        began: Epoch,
        sources: &[usize],
    ) -> bool {
        let mut state = self.lock();
        let is_source_outdated =
            |section: Section| section.outdated.iter().any(|index| sources.contains(index));
        if state.has_lost(child, began) || state.missed.sections(children, range).any(is_source_outdated) {
            return false;
        }
        state.copied.add(child, range);
        state.copies = Copies(state.copies.0.wrapping_add(1));
        state.end_doubts(range);
        state.remove(child, range);
        self.settle(&mut state, children.len());
        true
    }

    /// The number of copies so far.
    pub(super) fn copies(&self) -> Copies {
        self.lock().copies
    }

    /// Records a successful flush of `child` alone, which began after that many `copies`.
    pub(super) fn note_flush(&self, child: Child, copies: Copies) {
        self.lock().note_flush(child, copies);
    }

    /// Records a write that has failed, but may have changed some children.
    pub(super) fn note_failed_write(&self, range: ByteRange) {
        self.lock().log_write(range);
    }

    /// Records that the node was resized to `length` bytes, which has affected the range `changed`.
    pub(super) fn note_resize(&self, length: i64, changed: ByteRange) {
        let mut state = self.lock();
        state.absent.iter_mut().for_each(|absent| absent.note_resize(changed));
        state.written.truncate(length);
        state.flushing.truncate(length);
    }

    /// Begins a flush of all children.
    pub(super) fn begin_flush(&self) -> ToFlush {
        let mut state = self.lock();
        let State { written, flushing, .. } = &mut *state;
        if flushing.is_empty() {
            mem::swap(written, flushing);
        } else {
            written.ranges().for_each(|range| flushing.add(range));
        }
        written.clear();
        state.since_flush.clear();
        state.last_flush = state.last_flush.wrapping_add(1);
        ToFlush { number: state.last_flush, unflushed: state.unflushed.clone(), copies: state.copies }
    }

    /// Ends a flush; `has_flushed` gets an index of `children`. Returns whether `threshold` children have succeeded, and each write
    /// of `flush` is now durable on as many, or on all children that have it.
    pub(super) fn end_flush(
        &self,
        flush: &ToFlush,
        children: &[Child],
        has_flushed: impl Fn(usize) -> bool,
        threshold: usize,
    ) -> bool {
        if !flush.unflushed.is_empty() || !(0..children.len()).all(&has_flushed) {
            let flushed: Vec<usize> = (0..children.len()).filter(|index| has_flushed(*index)).collect();
            for (_, child) in children.iter().enumerate().filter(|(index, _)| !has_flushed(*index)) {
                self.note_loss(children, *child, &flushed, true);
            }
            if flushed.len() < threshold || !is_durable(&flush.unflushed, children, &flushed, threshold) {
                return false;
            }
        }
        let mut state = self.lock();
        if !state.copied.is_empty() {
            for (_, child) in children.iter().enumerate().filter(|(index, _)| has_flushed(*index)) {
                state.note_flush(*child, flush.copies);
            }
        }
        // The block layer runs one flush of a node at a time. If a later flush has begun nevertheless, leave the record to that
        // flush.
        if state.last_flush == flush.number {
            state.unflushed = state.since_flush.clone();
            state.flushing.clear();
            let State { losses, written, .. } = &mut *state;
            for loss in losses.iter_mut().filter(|loss| !loss.doubtful.is_empty()) {
                loss.doubtful = written.ranges().flat_map(|range| loss.doubtful.within(range)).collect();
            }
        }
        true
    }

    /// Records that a flush of `child` has failed: it lacks all unflushed writes that one of the `good` children has, unless that
    /// child may have lost them too. `are_flushed` tells whether these children have just completed the flush that
    /// [`Missed::begin_flush`] began.
    // DIVERGES: a child whose flush has failed counts as having missed all writes since its last good flush; the C driver goes on
    // reading from it.
    pub(super) fn note_loss(&self, children: &[Child], child: Child, good: &[usize], are_flushed: bool) {
        let mut state = self.lock();
        let epoch = Epoch(self.epoch.fetch_add(1, Ordering::AcqRel).saturating_add(1));
        let last =
            state.losses.iter().position(|loss| loss.child == child).map(|index| state.losses.remove(index));
        let (was_recorded, mut doubtful) =
            last.map(|loss| (loss.is_recorded, loss.doubtful)).unwrap_or_default();
        state.lose_copies(children, child);
        if !was_recorded {
            let earlier = state.flushing.ranges().map(|range| (range, !are_flushed));
            let lost: Vec<(ByteRange, bool)> =
                earlier.chain(state.written.ranges().map(|range| (range, true))).collect();
            let before = doubtful.bytes_within(ByteRange::ALL);
            for write in lost {
                state.add_lost(children, child, good, write, &mut doubtful);
            }
            let is_shared = |range| state.losses.iter().any(|loss| loss.doubtful.overlaps(range));
            if doubtful.bytes_within(ByteRange::ALL) > before
                && doubtful.within(ByteRange::ALL).any(is_shared)
            {
                state.may_differ = true;
            }
        }
        self.settle(&mut state, children.len());
        state.losses.push(Loss { child, epoch, is_recorded: was_recorded || !good.is_empty(), doubtful });
    }

    /// Whether several children may have lost a write that no other child has, since the last call.
    pub(super) fn take_may_differ(&self) -> bool {
        mem::take(&mut self.lock().may_differ)
    }

    /// Records that a new image of this child is a copy of the whole node, if the child gets it before the next request.
    pub(super) fn expect_copy(&self, child: Child) {
        if let Some(image) = self.lock().images.iter_mut().find(|image| image.child == child) {
            image.copy_follows = true;
        }
    }

    /// Records the removal of a child. `others` are the remaining children, and `whole` is the whole node. With a `key` the child is
    /// remembered for [`Missed::note_addition`]. Returns whether the child has changes that all others have missed.
    pub(super) fn note_removal(
        &self,
        child: Child,
        key: Option<String>,
        others: &[Child],
        whole: ByteRange,
    ) -> bool {
        let mut state = self.lock();
        let all: Vec<Child> = others.iter().copied().chain([child]).collect();
        let own = others.len();
        let is_alone = |section: &Section| section.outdated.len() == own && !section.outdated.contains(&own);
        let alone: Ranges =
            state.missed.sections(&all, whole).filter(is_alone).map(|section| section.range).collect();
        let has_alone = !alone.is_empty();
        if let Some(key) = key {
            // No flush reaches the child any more, so nothing shows that it keeps the unflushed writes.
            let missed = state.missed.ranges(child).into_iter().flat_map(|ranges| ranges.within(whole));
            let copied = state.copied.ranges(child).into_iter().flat_map(|ranges| ranges.within(whole));
            let lacked =
                missed.chain(copied).chain(state.written.ranges()).chain(state.flushing.ranges()).collect();
            state.remember(Absent::new(key, lacked, alone));
        }
        state.remove(child, ByteRange::ALL);
        state.copied.remove(child, ByteRange::ALL);
        state.losses.retain(|loss| loss.child != child);
        state.ruled_out.clear();
        // The data of a single remaining child defines the node's data. A child that is added later is a copy of that data.
        if let [only] = others {
            state.remove(*only, whole.truncate(only.known_length()));
        }
        self.publish(&state);
        has_alone
    }

    /// Records that `child` was added to the `children`. If its image was removed earlier, it lacks what it has missed. The other
    /// children then lack the writes that only this image has. A child that `is_blank` lacks all, whatever its `key` is.
    // DIVERGES: a child that is removed and added again lacks what it has missed; the C driver takes it for up to date.
    pub(super) fn note_addition(
        &self,
        children: &[Child],
        child: Child,
        key: &str,
        whole: ByteRange,
        is_blank: bool,
    ) {
        let mut state = self.lock();
        let known =
            state.absent.iter().position(|absent| absent.key == key).map(|index| state.absent.remove(index));
        if known.is_none() {
            let mut candidates = state.absent.iter_mut().filter(|absent| !absent.is_replaced);
            if let (Some(only), None) = (candidates.next(), candidates.next()) {
                only.is_replaced = true;
            }
        }
        let (lacking, newer): (Ranges, Ranges) = match known {
            _ if is_blank => (Ranges::from_iter([whole]), Ranges::default()),
            Some(absent) => (absent.lacking().within(whole).collect(), absent.newer()),
            None => return,
        };
        lacking.within(whole).for_each(|range| state.add(child, range, false));
        let unflushed: Vec<ByteRange> = state.written.ranges().chain(state.flushing.ranges()).collect();
        for range in unflushed.into_iter().flat_map(|range| lacking.within(range)) {
            state.add(child, range, true);
        }
        for range in newer.within(whole) {
            children
                .iter()
                .filter(|other| **other != child)
                .for_each(|other| state.add(*other, range, false));
        }
        self.settle(&mut state, children.len());
    }

    /// For each removed child: its key, where it differs from the node within `range`, and whether it was replaced.
    pub(super) fn absent(&self, range: ByteRange) -> Vec<(String, Ranges, bool)> {
        let describe = |absent: &Absent| (absent.key.clone(), absent.differing(range), absent.is_replaced);
        self.lock().absent.iter().map(describe).collect()
    }

    /// Whether a child was removed, and neither added again nor replaced.
    pub(super) fn awaits_child(&self) -> bool {
        self.lock().absent.iter().any(|absent| !absent.is_replaced)
    }

    /// Forgets the removed children, and what the `children` lack within `whole`, but for what lies beyond the end of a short one.
    pub(super) fn reset(&self, children: &[Child], whole: ByteRange) {
        let mut state = self.lock();
        for child in children {
            state.remove(*child, whole.truncate(child.known_length()));
        }
        state.absent.clear();
        self.publish(&state);
    }

    /// Adds stored records: what each of the `children` lacks, and the keys and ranges of removed children.
    pub(super) fn restore(&self, children: &[Child], lacking: &[Ranges], absent: Vec<(String, Ranges)>) {
        let mut state = self.lock();
        for (child, ranges) in children.iter().zip(lacking) {
            ranges.within(ByteRange::ALL).for_each(|range| state.add(*child, range, false));
        }
        for (key, ranges) in absent {
            state.remember(Absent::new(key, ranges, Ranges::default()));
        }
        self.settle(&mut state, children.len());
    }

    /// The parts of the range that a child lacks.
    pub(super) fn lacking(&self, child: Child, range: ByteRange) -> Ranges {
        self.lock().missed.ranges(child).map(|ranges| ranges.within(range).collect()).unwrap_or_default()
    }

    /// Whether a child lacks a part of the range.
    pub(super) fn lacks(&self, child: Child, range: ByteRange) -> bool {
        self.may_overlap(range)
            && self.lock().missed.ranges(child).is_some_and(|ranges| ranges.overlaps(range))
    }

    /// How many bytes of the range a child lacks.
    pub(super) fn lacking_bytes(&self, child: Child, range: ByteRange) -> i64 {
        self.lock().missed.ranges(child).map_or(0, |ranges| ranges.bytes_within(range))
    }

    /// The first part of the range that `child` lacks, and in which the same `children` are outdated. What all of several children
    /// lack is skipped.
    pub(super) fn first_lacking(
        &self,
        children: &[Child],
        child: Child,
        range: ByteRange,
    ) -> Option<ByteRange> {
        let state = self.lock();
        let has_source =
            |part: &ByteRange| children.len() == 1 || state.missed.lacked_by_all(children, *part).is_empty();
        let lacking = state.missed.ranges(child)?.within(range);
        let mut parts =
            lacking.flat_map(|part| state.missed.sections(children, part)).map(|section| section.range);
        parts.find(has_source)
    }

    /// Records that `child` lacks the parts of `ranges` in which one of the `good` children is in sync. `good` has indices of
    /// `children`.
    pub(super) fn distrust(
        &self,
        children: &[Child],
        child: Child,
        good: &[usize],
        ranges: impl Iterator<Item = ByteRange>,
    ) {
        let mut state = self.lock();
        for range in ranges {
            state.add_where_redundant(children, child, good, range, false);
        }
        self.settle(&mut state, children.len());
    }

    /// The parts of the range that all `children` lack. Any of them may have the newest data there, so none may be overwritten.
    pub(super) fn lacked_by_all(&self, children: &[Child], range: ByteRange) -> Ranges {
        if !self.may_overlap(range) {
            return Ranges::default();
        }
        self.lock().missed.lacked_by_all(children, range)
    }

    /// Records that `child` is not the source of what all `children` lack within `whole`. The last child that is left becomes it.
    pub(super) fn rule_out(&self, children: &[Child], child: Child, whole: ByteRange) {
        let mut state = self.lock();
        let ranges = state.missed.lacked_by_all(children, whole);
        if ranges.is_empty() {
            return;
        }
        if !state.ruled_out.contains(&child) {
            state.ruled_out.push(child);
        }
        let left: Vec<Child> =
            children.iter().copied().filter(|other| !state.ruled_out.contains(other)).collect();
        if let [source] = left.as_slice() {
            ranges
                .within(whole.truncate(source.known_length()))
                .for_each(|range| state.remove(*source, range));
            state.ruled_out.clear();
            self.settle(&mut state, children.len());
        }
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
        if state.images.is_empty() {
            return state;
        }
        let copy = |image: &mut ChildImage| image.was_replaced_by_copy().then_some(image.child);
        let copies: Vec<Child> = state.images.iter_mut().filter_map(copy).collect();
        for child in copies {
            state.remove(child, ByteRange::ALL);
        }
        state
    }

    /// Ends a change of the records of a node with `count` children.
    fn settle(&self, state: &mut State, count: usize) {
        state.missed.limit_memory(count);
        state.copied.limit_memory(count);
        state.unflushed.limit_memory(count);
        state.since_flush.limit_memory(count);
        self.publish(state);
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
