// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which objects of a clone existed when they were last accessed. No I/O.
//!
//! Another client may have created an object since, so this is only a hint of what to try first.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// The most entries. In a larger image objects share an entry, and a wrong hint costs a round trip.
const MAX_ENTRIES: u64 = 1 << 23;
/// An entry has two bits, which are 0 until the object is accessed.
const BITS: u32 = 2;
const MISSING: u64 = 1;
const EXISTS: u64 = 2;
const MASK: u64 = 3;
const ENTRIES_PER_WORD: u64 = 32;

/// After so many missing objects in a row, an object that was never accessed probably is missing, too.
const STREAK: u32 = 4;

/// An entry for each object, allocated with the first [`ExistenceCache::set`].
#[derive(Debug, Default)]
pub(super) struct ExistenceCache {
    words: OnceLock<Vec<AtomicU64>>,
    /// How many first accesses in a row have found their object missing.
    streak: AtomicU32,
}

impl ExistenceCache {
    pub(super) fn is_probably_missing(&self, object: u64) -> bool {
        match self.get(object) {
            0 => self.streak.load(Ordering::Relaxed) >= STREAK,
            entry => entry == MISSING,
        }
    }

    /// Whether an object existed when it was last accessed.
    pub(super) fn has_existed(&self, object: u64) -> bool {
        self.get(object) == EXISTS
    }

    /// Records whether an object exists. `count` gives the number of objects that need an entry.
    pub(super) fn set(&self, object: u64, exists: bool, count: impl FnOnce() -> u64) {
        let new = if exists { EXISTS } else { MISSING };
        let before = self.get(object);
        if before == new {
            return;
        }
        if before == 0 {
            let streak = if exists { 0 } else { self.streak.load(Ordering::Relaxed).saturating_add(1) };
            self.streak.store(streak, Ordering::Relaxed);
        }
        self.words.get_or_init(|| {
            let length = usize::try_from(count().min(MAX_ENTRIES).div_ceil(ENTRIES_PER_WORD)).unwrap_or(0);
            let mut words = Vec::new();
            // Without memory the cache stays empty.
            if words.try_reserve_exact(length).is_ok() {
                words.resize_with(length, AtomicU64::default);
            }
            words
        });
        if let Some((word, shift)) = self.locate(object) {
            word.fetch_and(!(MASK << shift), Ordering::Relaxed);
            word.fetch_or(new << shift, Ordering::Relaxed);
        }
    }

    fn get(&self, object: u64) -> u64 {
        self.locate(object).map_or(0, |(word, shift)| (word.load(Ordering::Relaxed) >> shift) & MASK)
    }

    /// The word with the entry of an object, and the entry's lowest bit.
    fn locate(&self, object: u64) -> Option<(&AtomicU64, u32)> {
        let words = self.words.get()?;
        let index = usize::try_from(object / ENTRIES_PER_WORD).unwrap_or(0).checked_rem(words.len())?;
        let shift = u32::try_from(object % ENTRIES_PER_WORD).unwrap_or(0).saturating_mul(BITS);
        words.get(index).map(|word| (word, shift))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_missing_until_they_are_there() {
        let cache = ExistenceCache::default();
        assert!(!cache.is_probably_missing(3));
        cache.set(3, false, || 100);
        cache.set(99, false, || 100);
        assert!(
            cache.is_probably_missing(3) && cache.is_probably_missing(99) && !cache.is_probably_missing(4)
        );
        cache.set(3, true, || 100);
        assert!(!cache.is_probably_missing(3) && cache.is_probably_missing(99));
        // The image has grown: the object shares a place.
        cache.set(128 + 5, false, || 1000);
        assert!(cache.is_probably_missing(128 + 5) && cache.is_probably_missing(5));
    }

    #[test]
    fn new_objects_are_taken_for_missing_after_some_that_were() {
        let cache = ExistenceCache::default();
        (0..4).for_each(|object| cache.set(object, false, || 100));
        assert!(cache.is_probably_missing(50));
        // Those that are made are not asked for.
        cache.set(1, true, || 100);
        assert!(cache.is_probably_missing(50) && !cache.is_probably_missing(1));
        cache.set(50, true, || 100);
        assert!(!cache.is_probably_missing(51));
    }

    #[test]
    fn an_image_without_objects_remembers_none() {
        let cache = ExistenceCache::default();
        cache.set(0, false, || 0);
        assert!(!cache.is_probably_missing(0));
    }
}
