// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The last hole of a file, for those who ask for it piece by piece: it need not be confirmed for every piece.

use std::time::{Duration, Instant};

/// For so long an answer of the bricks holds without being confirmed again. Other clients may write to the file.
const TRUSTED: Duration = Duration::from_secs(1);

/// When a question to the bricks began.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    /// The time.
    pub(super) time: Instant,
    /// How many changes of the file had begun in this process.
    pub(super) changes: u64,
}

impl Moment {
    /// Whether the answer to a question of this moment still holds.
    pub(super) fn is_recent(self, now: Self) -> bool {
        now.changes == self.changes && now.time.saturating_duration_since(self.time) < TRUSTED
    }
}

/// A hole that reaches to the end of the file.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastHole {
    /// No data lies from there on.
    pub(super) start: i64,
    /// When the search began that has found it.
    pub(super) found: Moment,
}

impl LastHole {
    /// Whether there is still no data from `offset` on.
    pub(super) fn reaches(&self, offset: i64, now: Moment) -> bool {
        offset >= self.start && self.found.is_recent(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_hole_is_trusted_for_a_second_unless_the_file_changes() {
        let found = Moment { time: Instant::now(), changes: 7 };
        let hole = LastHole { start: 4096, found };
        let later = |millis, changes| {
            let time = found.time.checked_add(Duration::from_millis(millis)).unwrap();
            Moment { time, changes }
        };
        assert!(hole.reaches(4096, later(0, 7)));
        assert!(hole.reaches(8192, later(999, 7)));
        assert!(!hole.reaches(4095, later(0, 7)));
        assert!(!hole.reaches(8192, later(1000, 7)));
        assert!(!hole.reaches(8192, later(0, 8)));
    }
}
