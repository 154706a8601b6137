// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Tracks the acknowledged writes that the client may still hold back (write-behind).
//!
//! A search for data overtakes these writes, and so misses them. An fstat waits for them.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::host::Mutex;
use crate::range::ByteRange;

/// The most entries of one file. Further writes widen the last entry.
const MAX_ENTRIES: usize = 64;

/// A position in the order in which the writes of the process have completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark(u64);

impl Mark {
    /// A mark after all writes that have completed.
    pub(super) fn now() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::SeqCst))
    }
}

/// Covers one or more writes, of which the last completed at `mark`.
#[derive(Debug)]
struct Entry {
    start: i64,
    end: i64,
    mark: Mark,
}

/// Covers at least the writes of one file that completed since its last successful fstat began.
#[derive(Debug)]
pub(super) struct HeldBack(Mutex<Vec<Entry>>);

impl HeldBack {
    /// For a file that nothing was written to.
    pub(super) fn new() -> Self {
        Self(Mutex::new(Vec::with_capacity(MAX_ENTRIES)))
    }

    /// Records a write that the client has completed.
    pub(super) fn add(&self, range: ByteRange) {
        let mut entries = self.0.lock();
        let mut new = Entry { start: range.offset(), end: range.end(), mark: Mark::now() };
        if entries.len() == MAX_ENTRIES
            && let Some(last) = entries.pop()
        {
            (new.start, new.end) = (new.start.min(last.start), new.end.max(last.end));
        }
        entries.push(new);
    }

    /// Forgets the writes before `mark`, which have reached the bricks.
    pub(super) fn clear_before(&self, mark: Mark) {
        self.0.lock().retain(|entry| entry.mark > mark);
    }

    /// The first byte from `offset` on that may be held back.
    pub(super) fn first_from(&self, offset: i64) -> Option<i64> {
        self.0.lock().iter().filter(|entry| entry.end > offset).map(|entry| entry.start.max(offset)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sector(number: i64) -> ByteRange {
        ByteRange::new(number.checked_mul(512).unwrap(), 512).unwrap()
    }

    #[test]
    fn first_from_skips_the_gaps_between_writes() {
        let held = HeldBack::new();
        held.add(sector(8));
        held.add(sector(1));
        let found = [0, 600, 1024, 4608].map(|offset| held.first_from(offset));
        assert_eq!(found, [Some(512), Some(600), Some(4096), None]);
    }

    #[test]
    fn clear_before_keeps_later_writes_of_any_number() {
        for earlier in [1, 63, 64, 200] {
            let held = HeldBack::new();
            (0..earlier).for_each(|number| held.add(sector(number)));
            let mark = Mark::now();
            (1000..1100).for_each(|number| held.add(sector(number)));
            assert!(held.0.lock().len() <= MAX_ENTRIES);
            held.clear_before(mark);
            for offset in (1000..1100).map(|number| sector(number).offset()) {
                assert_eq!(held.first_from(offset), Some(offset), "{earlier}");
            }
            assert_ne!(held.first_from(0), Some(0));
            held.clear_before(Mark::now());
            assert_eq!(held.first_from(0), None);
        }
    }
}
