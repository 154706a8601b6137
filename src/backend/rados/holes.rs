// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides whether sparse reads are worthwhile. No I/O.
//!
//! A sparse read of an object without holes saves nothing, and costs more than a plain read. So after many
//! such reads only some are sparse, until one of these finds a hole.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};

/// So many reads are sparse after one with holes.
const AFTER_HOLES: u32 = 32;
/// With so many bytes of sparse reads in flight, only those begin that are likely to have holes. Their
/// replies wait for another thread, in a part of the heap that `malloc_trim` doesn't give back.
const MAX_IN_FLIGHT: usize = 2 << 20;

/// What the sparse reads of one pool handle have found. Only a hint: both kinds of read give the same bytes.
#[derive(Debug, Default)]
pub(super) struct Holes {
    /// The reads that could have been sparse since the last one with holes.
    reads: AtomicU32,
    has_found: AtomicBool,
    /// The bytes that the sparse reads in flight ask for.
    in_flight: AtomicUsize,
}

impl Holes {
    /// Counts a read that may be sparse, and says whether it should be. The reads that miss the next holes
    /// are at most an eighth of those that had none. The periods are primes, as layouts on a disk repeat at
    /// powers of two.
    pub(super) fn should_look(&self) -> bool {
        match self.reads.fetch_add(1, Ordering::Relaxed) {
            0..AFTER_HOLES if self.has_found.load(Ordering::Relaxed) => true,
            _ if self.in_flight.load(Ordering::Relaxed) >= MAX_IN_FLIGHT => false,
            0..AFTER_HOLES => true,
            reads @ AFTER_HOLES..128 => reads % 5 == 0,
            reads => reads % 17 == 0,
        }
    }

    /// Counts a sparse read of `length` bytes as in flight, until [`Holes::end`].
    pub(super) fn begin(&self, length: usize) {
        self.in_flight.fetch_add(length, Ordering::Relaxed);
    }

    pub(super) fn end(&self, length: usize) {
        self.in_flight.fetch_sub(length, Ordering::Relaxed);
    }

    /// Records that a sparse read of `length` bytes has received `received` of them. Smaller holes than an
    /// eighth save less than they cost.
    pub(super) fn record(&self, length: usize, received: usize) {
        if length.saturating_sub(received) > length / 8 {
            self.has_found.store(true, Ordering::Relaxed);
            self.reads.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_without_holes_are_seldom_sparse_until_one_has_holes() {
        let holes = Holes::default();
        let sparse =
            |count| (0..count).filter(|_| holes.should_look()).inspect(|_| holes.record(4096, 4000)).count();
        assert_eq!((sparse(32), sparse(96), sparse(1700)), (32, 19, 100));
        holes.record(4096, 2048);
        assert_eq!(sparse(32), 32);
    }

    #[test]
    fn few_sparse_reads_are_in_flight_until_one_has_holes() {
        let (holes, length) = (Holes::default(), 1 << 20);
        let sparse =
            |count| (0..count).filter(|_| holes.should_look()).inspect(|_| holes.begin(length)).count();
        assert_eq!(sparse(8), 2);
        holes.end(length);
        assert_eq!(sparse(8), 1);
        holes.record(length, 0);
        assert_eq!(sparse(64), 32);
    }
}
