// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Notices the end of a burst of large requests, such as a backup. The library's buffers of such a burst stay
//! in the C library's heap until it is trimmed. No I/O.

use std::sync::atomic::{AtomicU64, Ordering};

use super::io::{Io, Kind};

/// Smaller requests are not counted, which spares them an atomic operation.
const LARGE: u64 = 32 << 10;
/// A node that moves fewer bytes between two looks is quiet.
const QUIET: u64 = 1 << 20;
/// So many bytes are a burst.
const BURST: u64 = 16 << 20;

/// The bytes of large reads and writes since the end of the last burst.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    bytes: AtomicU64,
    /// How many of them the last look has seen.
    seen: AtomicU64,
}

impl Traffic {
    /// Counts a request that begins.
    pub(super) fn count(&self, io: Io) {
        if io.bytes.unsigned_abs() >= LARGE && matches!(io.kind, Kind::Read | Kind::Write) {
            self.bytes.fetch_add(io.bytes.unsigned_abs(), Ordering::Relaxed);
        }
    }

    /// True once for each burst, if the node has been quiet since the last call.
    pub(super) fn has_burst_ended(&self) -> bool {
        let bytes = self.bytes.load(Ordering::Relaxed);
        let has_ended = bytes.saturating_sub(self.seen.load(Ordering::Relaxed)) < QUIET && bytes >= BURST;
        self.seen.store(if has_ended { 0 } else { bytes }, Ordering::Relaxed);
        if has_ended {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::range::ByteRange;

    #[test]
    fn burst_ends_once_when_the_node_is_quiet() {
        let traffic = Traffic::default();
        let look_after = |bytes| {
            traffic.count(Io::new(Kind::Read, ByteRange::between(0, bytes)));
            traffic.has_burst_ended()
        };
        let ends = [8 << 20, 0, 32 << 20, 2 << 20, 64 << 10, 0].map(look_after);
        assert_eq!(ends, [false, false, false, false, true, false]);
    }
}
