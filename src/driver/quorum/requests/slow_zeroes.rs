// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Limits the slow zeroes that discards write, which free no space.

use std::sync::atomic::{AtomicI64, Ordering};

use crate::range::ByteRange;

/// Counts the zeroes that children write slowly for discards, up to a limit.
///
/// A child that refuses fast zeroes may have zeroed a part of the range: a server splits a request if its image has larger
/// clusters than the client knows of. So even if all children refuse, all have to write the range slowly. If they refuse only the
/// ends of ranges, the amount is small, and the next fast zeroes reset the count. If they never write fast zeroes, the limit
/// stops the discards.
#[derive(Debug)]
pub(super) struct SlowZeroes(AtomicI64);

impl SlowZeroes {
    /// In bytes, on each child.
    const LIMIT: i64 = 64 << 20;

    /// A counter with the full budget.
    pub(super) const fn new() -> Self {
        Self(AtomicI64::new(Self::LIMIT))
    }

    /// Whether budget is left. Otherwise discards are ignored.
    pub(super) fn are_allowed(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }

    /// Counts a range that all children have refused and now write slowly. Concurrent discards may exceed the limit.
    pub(super) fn add(&self, range: ByteRange) {
        let less = |left: i64| Some(left.saturating_sub(range.bytes()));
        let _before = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
    }

    /// Restores the full budget, after a child has written fast zeroes or was added.
    pub(super) fn reset(&self) {
        self.0.store(Self::LIMIT, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_zeroes_are_allowed_up_to_the_limit_and_again_after_a_reset() {
        let zeroes = SlowZeroes::new();
        let half = ByteRange::new(0, SlowZeroes::LIMIT / 2).unwrap();
        zeroes.add(half);
        assert!(zeroes.are_allowed());
        zeroes.add(half);
        assert!(!zeroes.are_allowed());
        zeroes.add(ByteRange::new(0, i64::MAX).unwrap());
        zeroes.add(ByteRange::new(0, i64::MAX).unwrap());
        assert!(!zeroes.are_allowed());
        zeroes.reset();
        assert!(zeroes.are_allowed());
    }
}
