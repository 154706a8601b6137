// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Tells whether a file's mtime comes from this node, or from another writer.

use std::time::{Duration, SystemTime};

/// The client dates a change when the change leaves its write-behind: normally at once.
const DELAY: Duration = Duration::from_millis(250);

/// A call that ends within this time has not waited for a reconnection.
const MAX_DURATION: Duration = Duration::from_secs(2);

/// The times at which a node has changed its file.
#[derive(Debug)]
pub(super) struct OwnTimes {
    /// When the node last had the file for itself, with nothing at risk.
    since: SystemTime,
    /// The periods since then in which the client may have dated a change.
    periods: Vec<(SystemTime, SystemTime)>,
}

impl OwnTimes {
    pub(super) fn new(since: SystemTime) -> Self {
        Self { since, periods: Vec::new() }
    }

    /// Records a change that began at `began`, and is in flight or has ended at `now`.
    pub(super) fn add(&mut self, began: SystemTime, now: SystemTime) {
        // A long call may have waited for the end of an outage, and another host may be writing now.
        if now.duration_since(began).is_ok_and(|duration| duration <= MAX_DURATION) {
            let end = now.checked_add(DELAY).unwrap_or(now);
            match self.periods.last_mut() {
                Some((first, last)) if (*first..=*last).contains(&began) => *last = end.max(*last),
                _ => self.periods.push((began, end)),
            }
        }
    }

    /// Records that no write before `time` matters any more.
    pub(super) fn settle(&mut self, time: SystemTime) {
        self.since = self.since.max(time);
        self.periods.retain(|(_, last)| *last > time);
    }

    /// Whether `mtime` needs no other writer as its explanation.
    pub(super) fn explain(&self, mtime: SystemTime) -> bool {
        mtime <= self.since || self.periods.iter().any(|(first, last)| (*first..=*last).contains(&mtime))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_between_two_own_writes_is_foreign() {
        let at = |millis| SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis)).unwrap();
        let mut times = OwnTimes::new(at(0));
        [500, 2000, 2200, 9000].into_iter().for_each(|millis| times.add(at(millis), at(millis)));
        times.add(at(2200), at(5000));
        times.settle(at(1000));
        let explained = [700, 1500, 2400, 5000, 9001, 9500].map(|millis| times.explain(at(millis)));
        assert_eq!(explained, [true, false, true, false, true, false]);
    }
}
