// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Tells whether a file's last change comes from this node, or from another writer. No I/O.
//!
//! Each client dates its changes by its own clock. A node that is cut off still makes changes, which the
//! client acknowledges. These changes must not explain another host's. So a change counts only if the bricks
//! have answered at about that time, or later.
//!
//! A file has only the time of its last change, so each change of this node hides the earlier ones of another
//! writer. After a sign of another client, the time therefore proves nothing for a while.

use std::time::{Duration, SystemTime};

/// The client dates a change when the change leaves its write-behind: normally at once.
const DELAY: Duration = Duration::from_millis(250);

/// No other host takes an image over within this time after the node's last contact with the bricks.
const TAKEOVER: Duration = Duration::from_secs(2);

/// For this long after its last sign, another client counts as present.
const PRESENCE: Duration = Duration::from_secs(60);

/// Who has changed a file since the first of this node's changes that are at risk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastWriter {
    /// Only this node.
    Own,
    /// Another writer could have gone unnoticed.
    Unknown,
    /// Another writer.
    Other,
}

/// The times at which a node has changed its file.
#[derive(Debug)]
pub(super) struct OwnTimes {
    /// When the node last had the file for itself, with nothing at risk.
    since: SystemTime,
    /// When the last call began that the bricks have answered, with no outage before it.
    answered: SystemTime,
    /// The periods since `since` in which the client may have dated a change.
    periods: Vec<(SystemTime, SystemTime)>,
    /// When another client has last written to the file, or had it open.
    last_sign: Option<SystemTime>,
}

impl OwnTimes {
    pub(super) fn new(since: SystemTime) -> Self {
        Self { since, answered: since, periods: Vec::new(), last_sign: None }
    }

    /// Records a change that begins at `now`.
    pub(super) fn add(&mut self, now: SystemTime) {
        let end = now.checked_add(DELAY).unwrap_or(now);
        match self.periods.last_mut() {
            Some((first, last)) if (*first..=*last).contains(&now) => *last = end.max(*last),
            _ => self.periods.push((now, end)),
        }
    }

    /// Records that the bricks have answered a call that began at `time`.
    pub(super) fn answer(&mut self, time: SystemTime) {
        self.answered = self.answered.max(time);
    }

    /// Whether the bricks have answered within `duration` before `now`.
    pub(super) fn has_answer(&self, now: SystemTime, duration: Duration) -> bool {
        now.duration_since(self.answered).is_ok_and(|age| age < duration)
    }

    /// As [`OwnTimes::answer`], if no write before `time` matters any more.
    pub(super) fn settle(&mut self, time: SystemTime) {
        self.answer(time);
        self.since = self.since.max(time);
        self.periods.retain(|(_, last)| *last > time);
    }

    /// Records that another client has the file open at `now`.
    pub(super) fn add_sign(&mut self, now: SystemTime) {
        self.last_sign = Some(now);
    }

    /// Judges the time of the file's last change.
    pub(super) fn judge(&mut self, changed: SystemTime, now: SystemTime) -> LastWriter {
        if !self.explain(changed) {
            self.add_sign(now);
            return LastWriter::Other;
        }
        if self.last_sign.and_then(|sign| sign.checked_add(PRESENCE)).is_some_and(|end| end > self.since) {
            return LastWriter::Unknown;
        }
        LastWriter::Own
    }

    /// Whether a change at `time` needs no other writer as its explanation.
    fn explain(&self, time: SystemTime) -> bool {
        let had_contact = self.answered.checked_add(TAKEOVER).is_some_and(|end| time <= end);
        time <= self.since
            || had_contact && self.periods.iter().any(|(first, last)| (*first..=*last).contains(&time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis)).unwrap()
    }

    #[test]
    fn write_between_two_own_writes_is_foreign() {
        let mut times = OwnTimes::new(at(0));
        [500, 2000, 2200, 9000].into_iter().for_each(|millis| times.add(at(millis)));
        times.settle(at(1000));
        times.answer(at(9000));
        let explained = [700, 1500, 2400, 5000, 9001, 9500].map(|millis| times.explain(at(millis)));
        assert_eq!(explained, [true, false, true, false, true, false]);
    }

    #[test]
    fn other_client_counts_until_a_sync_begins_a_minute_after_its_last_sign() {
        let mut times = OwnTimes::new(at(0));
        assert_eq!(times.judge(at(500), at(1000)), LastWriter::Other);
        times.settle(at(60_000));
        assert_eq!(times.judge(at(500), at(900_000)), LastWriter::Unknown);
        times.settle(at(61_000));
        assert_eq!(times.judge(at(500), at(900_000)), LastWriter::Own);
    }

    #[test]
    fn own_writes_explain_nothing_once_the_bricks_are_silent() {
        let mut times = OwnTimes::new(at(0));
        for millis in (0..9000).step_by(100) {
            times.add(at(millis));
        }
        times.answer(at(3000));
        assert_eq!([4900, 5100].map(|millis| times.explain(at(millis))), [true, false]);
    }
}
