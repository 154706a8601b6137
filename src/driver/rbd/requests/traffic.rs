// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Notices the end of a burst of large requests, such as a backup. The library's buffers of such a burst stay
//! in the C library's heap until it is trimmed. No I/O.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use super::io::{Io, Kind};

/// Smaller requests are not counted, which spares them an atomic operation.
const LARGE: u64 = 32 << 10;
/// A node that moves fewer bytes between two looks is quiet.
const QUIET: u64 = 1 << 20;
/// So many bytes are a burst.
const BURST: u64 = 16 << 20;
/// The heap is trimmed when so many looks are left: at the end of a burst, and 4 and 16 looks later. A slow
/// cluster or target frees the buffers long after the last request has begun.
const TRIMS: [u32; 3] = [17, 13, 1];

/// The bytes of large reads and writes since the end of the last burst.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    bytes: AtomicU64,
    /// How many of them the last look has seen.
    seen: AtomicU64,
    /// How many quiet looks are left up to the last of [`TRIMS`].
    looks_left: AtomicU32,
}

impl Traffic {
    /// Counts a request that begins.
    pub(super) fn count(&self, io: Io) {
        if io.bytes.unsigned_abs() >= LARGE && matches!(io.kind, Kind::Read | Kind::Write) {
            self.bytes.fetch_add(io.bytes.unsigned_abs(), Ordering::Relaxed);
        }
    }

    /// Takes a look, and says whether to trim the heap now. Only one thread calls it.
    pub(super) fn is_trim_due(&self) -> bool {
        let bytes = self.bytes.load(Ordering::Relaxed);
        if bytes.saturating_sub(self.seen.swap(bytes, Ordering::Relaxed)) >= QUIET {
            return false;
        }
        let mut left = self.looks_left.load(Ordering::Relaxed);
        if bytes >= BURST {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.seen.store(0, Ordering::Relaxed);
            left = TRIMS[0];
        }
        self.looks_left.store(left.saturating_sub(1), Ordering::Relaxed);
        TRIMS.contains(&left)
    }

    /// Whether a later look would find a trim due.
    pub(super) fn needs_trim(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= BURST || self.looks_left.load(Ordering::Relaxed) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::range::ByteRange;

    #[test]
    fn heap_is_trimmed_three_times_when_the_node_is_quiet_after_a_burst() {
        let traffic = Traffic::default();
        let look_after = |bytes| {
            traffic.count(Io::new(Kind::Read, ByteRange::between(0, bytes)));
            traffic.is_trim_due()
        };
        let ends = [8 << 20, 0, 32 << 20, 2 << 20, 64 << 10, 0].map(look_after);
        assert_eq!(ends, [false, false, false, false, true, false]);
        assert!(traffic.needs_trim());
        assert_eq!((2..100).filter(|_| look_after(0)).collect::<Vec<_>>(), [4, 16]);
        assert!(!traffic.needs_trim());
    }
}
