// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Tracks where the client may still hold back acknowledged writes. A search for data asks the bricks, and so misses these writes.

use crate::host::Mutex;
use crate::range::ByteRange;

/// The bytes from `start` up to `end`. Empty if `end <= start`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// First byte.
    pub start: i64,
    /// First byte after the span.
    pub end: i64,
}

impl Span {
    /// The empty span.
    const EMPTY: Self = Self { start: i64::MAX, end: 0 };

    /// Whether the span is empty.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.start >= self.end
    }

    /// The smallest span that covers both spans.
    pub(super) fn join(self, other: Self) -> Self {
        Self { start: self.start.min(other.start), end: self.end.max(other.end) }
    }

    /// Whether the span overlaps the bytes from `start` up to `end`.
    #[must_use]
    pub fn meets(self, start: i64, end: i64) -> bool {
        self.start.max(start) < self.end.min(end)
    }
}

/// Writes that one flush covers.
#[derive(Debug)]
struct Batch {
    span: Span,
    in_flight: u64,
}

impl Batch {
    const EMPTY: Self = Self { span: Span::EMPTY, in_flight: 0 };
}

/// New writes join the open batch. The closed batch takes no more writes, and is cleared by a successful flush that began after all of
/// its writes had completed. So old writes are forgotten even if the guest never stops writing. A flush that begins while no write is
/// in flight covers both batches.
///
/// # Invariants
/// A batch with writes in flight has a span, so it is not replaced.
#[derive(Debug)]
struct Batches {
    open: Batch,
    closed: Batch,
    /// How many batches were closed.
    number: u64,
}

/// Covers at least the writes since the last flush.
#[derive(Debug)]
pub(super) struct Unflushed(Mutex<Batches>);

impl Unflushed {
    /// For a file that nothing was written to.
    pub(super) fn new() -> Self {
        Self(Mutex::new(Batches { open: Batch::EMPTY, closed: Batch::EMPTY, number: 0 }))
    }

    /// Records a write to `range`, which is not empty. The write counts as in flight until the guard is dropped.
    pub(super) fn write(&self, range: ByteRange) -> Writing<'_> {
        let mut batches = self.0.lock();
        // INVARIANT: the span is not empty from here on.
        batches.open.span = batches.open.span.join(Span { start: range.offset(), end: range.end() });
        batches.open.in_flight = batches.open.in_flight.saturating_add(1);
        Writing { unflushed: self, number: batches.number }
    }

    /// Records that a flush begins.
    pub(super) fn begin_flush(&self) -> Flush {
        let mut batches = self.0.lock();
        let Batches { open, closed, .. } = &*batches;
        let is_quiet = open.in_flight == 0 && closed.in_flight == 0;
        if !open.span.is_empty() && (closed.span.is_empty() || is_quiet) {
            // INVARIANT: the closed batch has no writes in flight: either its span is empty, or no write is in flight at all.
            batches.closed = Batch { span: closed.span.join(open.span), in_flight: open.in_flight };
            batches.open = Batch::EMPTY;
            batches.number = batches.number.saturating_add(1);
        }
        Flush((batches.closed.in_flight == 0).then_some(batches.number))
    }

    /// Records that a flush has succeeded.
    pub(super) fn end_flush(&self, flush: Flush) {
        let mut batches = self.0.lock();
        // Meanwhile another flush may have closed a newer batch, which this flush does not cover.
        if flush.0 == Some(batches.number) {
            batches.closed = Batch::EMPTY;
        }
    }

    /// A span that covers all writes which may not be on the bricks yet.
    pub(super) fn span(&self) -> Span {
        let batches = self.0.lock();
        batches.open.span.join(batches.closed.span)
    }
}

/// A flush in flight, with the number of the batch that it covers, if any.
#[derive(Debug)]
pub(super) struct Flush(Option<u64>);

/// A guard that counts a write as in flight.
#[derive(Debug)]
pub(super) struct Writing<'a> {
    unflushed: &'a Unflushed,
    number: u64,
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut batches = self.unflushed.0.lock();
        let is_open = self.number == batches.number;
        let batch = if is_open { &mut batches.open } else { &mut batches.closed };
        batch.in_flight = batch.in_flight.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(offset: i64, bytes: i64) -> ByteRange {
        ByteRange::new(offset, bytes).unwrap()
    }

    fn flush(unflushed: &Unflushed) {
        let flush = unflushed.begin_flush();
        unflushed.end_flush(flush);
    }

    #[test]
    fn span_reaches_over_all_writes_until_a_flush() {
        let unflushed = Unflushed::new();
        assert_eq!(unflushed.span(), Span::EMPTY);
        drop(unflushed.write(range(4096, 512)));
        drop(unflushed.write(range(512, 512)));
        assert_eq!(unflushed.span(), Span { start: 512, end: 4608 });
        flush(&unflushed);
        assert_eq!(unflushed.span(), Span::EMPTY);
    }

    #[test]
    fn a_write_in_flight_when_the_flush_begins_stays_until_the_next() {
        let unflushed = Unflushed::new();
        let writing = unflushed.write(range(0, 512));
        let early = unflushed.begin_flush();
        drop(writing);
        unflushed.end_flush(early);
        assert!(unflushed.span().meets(0, 512));
        flush(&unflushed);
        assert_eq!(unflushed.span(), Span::EMPTY);
    }

    #[test]
    fn a_write_after_the_flush_began_stays() {
        let unflushed = Unflushed::new();
        drop(unflushed.write(range(0, 512)));
        let early = unflushed.begin_flush();
        drop(unflushed.write(range(8192, 512)));
        unflushed.end_flush(early);
        assert_eq!(unflushed.span(), Span { start: 8192, end: 8704 });
    }

    #[test]
    fn a_flush_that_ends_late_takes_nothing_that_came_after_it() {
        let unflushed = Unflushed::new();
        drop(unflushed.write(range(0, 512)));
        let (first, late) = (unflushed.begin_flush(), unflushed.begin_flush());
        unflushed.end_flush(first);
        drop(unflushed.write(range(8192, 512)));
        // Closes the batch of the second write, and fails.
        assert!(unflushed.begin_flush().0.is_some());
        unflushed.end_flush(late);
        assert_eq!(unflushed.span(), Span { start: 8192, end: 8704 });
    }

    #[test]
    fn a_flush_that_begins_when_nothing_is_in_flight_takes_everything() {
        let unflushed = Unflushed::new();
        let writing = unflushed.write(range(0, 512));
        let early = unflushed.begin_flush();
        drop(unflushed.write(range(8192, 512)));
        drop(writing);
        unflushed.end_flush(early);
        flush(&unflushed);
        assert_eq!(unflushed.span(), Span::EMPTY);
    }

    #[test]
    fn a_flush_that_ends_late_does_not_take_what_a_later_one_has_joined() {
        let unflushed = Unflushed::new();
        drop(unflushed.write(range(0, 512)));
        let late = unflushed.begin_flush();
        drop(unflushed.write(range(8192, 512)));
        let later = unflushed.begin_flush();
        unflushed.end_flush(late);
        assert!(unflushed.span().meets(8192, 8704));
        unflushed.end_flush(later);
        assert_eq!(unflushed.span(), Span::EMPTY);
    }

    #[test]
    fn writes_without_a_pause_are_flushed_too() {
        let unflushed = Unflushed::new();
        let mut writing = unflushed.write(range(0, 512));
        for start in 1..10 {
            let next = unflushed.write(range(start * 4096, 512));
            drop(std::mem::replace(&mut writing, next));
            flush(&unflushed);
        }
        assert!(!unflushed.span().meets(0, 4096));
    }
}
