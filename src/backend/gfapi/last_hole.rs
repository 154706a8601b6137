// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A cache of the hole at the end of a file. A caller that queries the hole piece by piece needs no
//! confirmation for every piece.

use std::time::{Duration, Instant};

/// How long a result from the bricks is used without confirmation. The limit exists because other clients may
/// write to the file.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The time and the count of changes at which a call to the bricks began.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    /// The time.
    pub(super) time: Instant,
    /// How many changes of the file had begun in this process.
    pub(super) changes: u64,
}

impl Moment {
    /// Whether the result of a call that began at this moment is still valid at `now`.
    pub(super) fn is_recent(self, now: Self) -> bool {
        now.changes == self.changes && now.time.saturating_duration_since(self.time) < MAX_AGE
    }
}

/// A hole that reaches to the end of the file.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastHole {
    /// The offset from which on the file has no data.
    pub(super) start: i64,
    /// When the search that found the hole began.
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
