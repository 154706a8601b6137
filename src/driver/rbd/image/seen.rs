// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which objects a clone had, and which not, when they were last asked for. No I/O.
//!
//! Another client may have written them since, so this only says what to try first.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::OnceLock;

/// How many objects are told apart at most. Two that share a place cost a needless question.
const MOST: u64 = 1 << 23;
/// Each has two bits: 0 if it was not asked for.
const BITS: u32 = 2;
const MISSING: u64 = 1;
const THERE: u64 = 2;
const MASK: u64 = 3;
/// The objects of one word.
const IN_WORD: u64 = 32;

/// If so many objects in a row were missing when they were first asked for, the next one probably is, too.
const ROW: u32 = 4;

/// What is known of each object. There is no memory for that before the first one is noted.
#[derive(Debug, Default)]
pub(super) struct Seen {
    states: OnceLock<Vec<AtomicU64>>,
    /// How many of the last objects that were first asked for were missing, without one in between that was there.
    row: AtomicU32,
}

impl Seen {
    /// Whether an object is probably missing.
    pub(super) fn is_missing(&self, object: u64) -> bool {
        match self.state(object) {
            0 => self.row.load(Ordering::Relaxed) >= ROW,
            state => state == MISSING,
        }
    }

    /// Whether an object existed when it was last asked for.
    pub(super) fn is_there(&self, object: u64) -> bool {
        self.state(object) == THERE
    }

    /// Notes whether an object exists, in an image that can have `count` objects.
    pub(super) fn note(&self, object: u64, exists: bool, count: impl FnOnce() -> u64) {
        let new = if exists { THERE } else { MISSING };
        let before = self.state(object);
        if before == new {
            return;
        }
        if before == 0 {
            let row = if exists { 0 } else { self.row.load(Ordering::Relaxed).saturating_add(1) };
            self.row.store(row, Ordering::Relaxed);
        }
        self.states.get_or_init(|| {
            let words = usize::try_from(count().min(MOST).div_ceil(IN_WORD)).unwrap_or(0);
            let mut states = Vec::new();
            // Without memory nothing is remembered.
            if states.try_reserve_exact(words).is_ok() {
                states.resize_with(words, AtomicU64::default);
            }
            states
        });
        if let Some((word, shift)) = self.place(object) {
            word.fetch_and(!(MASK << shift), Ordering::Relaxed);
            word.fetch_or(new << shift, Ordering::Relaxed);
        }
    }

    fn state(&self, object: u64) -> u64 {
        self.place(object).map_or(0, |(word, shift)| (word.load(Ordering::Relaxed) >> shift) & MASK)
    }

    /// The word that has the bits of an object, and where they begin.
    fn place(&self, object: u64) -> Option<(&AtomicU64, u32)> {
        let words = self.states.get()?;
        let index = usize::try_from(object / IN_WORD).unwrap_or(0).checked_rem(words.len())?;
        let shift = u32::try_from(object % IN_WORD).unwrap_or(0).saturating_mul(BITS);
        words.get(index).map(|word| (word, shift))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_missing_until_they_are_there() {
        let seen = Seen::default();
        assert!(!seen.is_missing(3));
        seen.note(3, false, || 100);
        seen.note(99, false, || 100);
        assert!(seen.is_missing(3) && seen.is_missing(99) && !seen.is_missing(4));
        seen.note(3, true, || 100);
        assert!(!seen.is_missing(3) && seen.is_missing(99));
        // The image has grown: the object shares a place.
        seen.note(128 + 5, false, || 1000);
        assert!(seen.is_missing(128 + 5) && seen.is_missing(5));
    }

    #[test]
    fn new_objects_are_taken_for_missing_after_some_that_were() {
        let seen = Seen::default();
        (0..4).for_each(|object| seen.note(object, false, || 100));
        assert!(seen.is_missing(50));
        // Those that are made are not asked for.
        seen.note(1, true, || 100);
        assert!(seen.is_missing(50) && !seen.is_missing(1));
        seen.note(50, true, || 100);
        assert!(!seen.is_missing(51));
    }

    #[test]
    fn an_image_without_objects_remembers_none() {
        let seen = Seen::default();
        seen.note(0, false, || 0);
        assert!(!seen.is_missing(0));
    }
}
