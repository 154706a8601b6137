// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides how many chunks a record marks for each write that waits. No I/O.
//!
//! Each record delays a write by a round trip, so a burst of first writes gets ever wider marks. A crash soon
//! after it has more to compare. A guest that flushes waits for round trips anyway, and keeps narrow marks.
//!
//! | since the last record with marks | the next one marks |
//! | --- | --- |
//! | at most [`GAP`], and no flush of the guest | [`GROWTH`] times as many chunks |
//! | anything else | one chunk |

/// In nanoseconds.
const GAP: u64 = 100_000_000;
const GROWTH: i64 = 4;

/// When the last record with marks ended, and its width in chunks; `None` after a flush.
#[derive(Debug, Default)]
pub(super) struct Burst(Option<(u64, i64)>);

impl Burst {
    /// The width of a record that begins `now`: a power of two.
    pub(super) fn width(&self, now: u64) -> i64 {
        let last = self.0.filter(|(end, _)| now.saturating_sub(*end) <= GAP);
        last.map_or(1, |(_, width)| width.checked_mul(GROWTH).unwrap_or(width))
    }

    pub(super) fn note_record(&mut self, width: i64, now: u64) {
        self.0 = Some((now, width));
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
            burst.note_record(width, time);
        }
        burst.note_flush();
        assert_eq!(burst.width(4 * GAP), 1);
        burst.note_record(1 << 62, 0);
        assert_eq!(burst.width(0), 1 << 62);
    }
}
