// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides how many chunks a record marks for each write that waits. No I/O.
//!
//! Each record delays a write by a round trip, so a burst of first writes gets ever wider marks. A crash soon
//! after it has more to compare. A guest that flushes waits for round trips anyway, and keeps narrow marks.
//!
//! | since the last record with marks | the next one marks |
//! | --- | --- |
//! | at most [`GAP`], and no flush of the guest | [`GROWTH`] times as many chunks, or more |
//! | anything else | one chunk |
//!
//! A record stalls a deep queue as a whole. So the factor is at least the number of chunks that had a write
//! at the end of the last record.

/// In nanoseconds.
const GAP: u64 = 100_000_000;
const GROWTH: i64 = 4;

/// When the last record with marks ended, and the next width in chunks; `None` after a flush.
#[derive(Debug, Default)]
pub(super) struct Burst(Option<(u64, i64)>);

impl Burst {
    /// The width of a record that begins `now`: a power of two.
    pub(super) fn width(&self, now: u64) -> i64 {
        let last = self.0.filter(|(end, _)| now.saturating_sub(*end) <= GAP);
        last.map_or(1, |(_, width)| width)
    }

    pub(super) fn note_record(&mut self, width: i64, busy_chunks: usize, now: u64) {
        let factor = i64::try_from(busy_chunks.next_power_of_two()).unwrap_or(GROWTH).max(GROWTH);
        self.0 = Some((now, width.checked_mul(factor).unwrap_or(width)));
    }

    pub(super) fn note_flush(&mut self) {
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn width_grows_until_a_pause_or_a_flush() {
        let mut burst = Burst::default();
        for (time, width) in [(0, 1), (GAP, 4), (2 * GAP, 16), (3 * GAP + 1, 1), (4 * GAP, 4)] {
            assert_eq!(burst.width(time), width);
            burst.note_record(width, 1, time);
        }
        burst.note_flush();
        assert_eq!(burst.width(4 * GAP), 1);
        burst.note_record(1 << 62, 1, 0);
        assert_eq!(burst.width(0), 1 << 62);
    }

    #[test]
    fn width_grows_faster_for_a_deep_queue_of_scattered_writes() {
        let mut burst = Burst::default();
        for (busy_chunks, width) in [(0, 8), (4, 8), (5, 16), (32, 64)] {
            burst.note_record(2, busy_chunks, 0);
            assert_eq!(burst.width(0), width);
        }
    }
}
