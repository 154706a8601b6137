// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which objects were copied up since a request began. A request that has found an object missing looks here
//! before it reads the parent.

use std::array;
use std::sync::atomic::{AtomicU64, Ordering};

/// Objects share an entry modulo this number. A false hit costs one round trip.
const ENTRIES: usize = 64;

/// Numbers the copyups, and knows the number of the last one of each object.
#[derive(Debug)]
pub(super) struct Generations {
    newest: AtomicU64,
    last: [AtomicU64; ENTRIES],
}

impl Default for Generations {
    fn default() -> Self {
        Self { newest: AtomicU64::new(0), last: array::from_fn(|_| AtomicU64::new(0)) }
    }
}

impl Generations {
    /// The number of the newest copyup.
    pub(super) fn newest(&self) -> u64 {
        self.newest.load(Ordering::SeqCst)
    }

    /// Records a copyup of an object.
    pub(super) fn advance(&self, object: u64) {
        let generation = self.newest.fetch_add(1, Ordering::SeqCst).saturating_add(1);
        if let Some(last) = self.entry(object) {
            last.fetch_max(generation, Ordering::SeqCst);
        }
    }

    /// Whether an object may have been copied up after the copyup `generation`.
    pub(super) fn is_newer(&self, object: u64, generation: u64) -> bool {
        self.entry(object).is_none_or(|last| last.load(Ordering::SeqCst) > generation)
    }

    fn entry(&self, object: u64) -> Option<&AtomicU64> {
        self.last.get(usize::try_from(object).unwrap_or(0) % ENTRIES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_copied_since_are_found() {
        let generations = Generations::default();
        generations.advance(5);
        let newest = generations.newest();
        assert!(!generations.is_newer(5, newest));
        generations.advance(6);
        assert!(!generations.is_newer(5, newest));
        assert!(generations.is_newer(6, newest));
        assert!(generations.is_newer(6 + 64, newest));
    }
}
