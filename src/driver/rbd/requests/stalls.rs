// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides what to log about stalled requests. No I/O.
//!
//! A *stall* lasts as long as any request of the image has waited for the threshold. It gets one line at its
//! beginning and one at its end, however many requests wait.

use std::fmt;
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use super::io::Io;
use crate::driver::rbd::cluster::placement::Placement;

/// What a request waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// An operation on this object, which has this placement if a monitor has told.
    Object(String, Option<Placement>),
    /// A change of this object that librados holds back.
    Space(String),
    /// The exclusive lock, whose owner this is.
    Lock(String),
    /// The limit of this name.
    Limit(String),
    /// A new watch.
    Watch,
    /// Nothing in the cluster.
    Blocked,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Object(name, placement) => {
                let is_inactive = placement.as_ref().is_some_and(|placement| placement.is_inactive);
                let reason =
                    if is_inactive { "which has too few OSDs up" } else { "whose OSD does not answer" };
                write!(f, "the object {name}, {reason}")?;
                let Some(Placement { group, osds, .. }) = placement else { return Ok(()) };
                write!(f, " (placement group {group}, on")?;
                osds.iter().try_for_each(|osd| write!(f, " osd.{osd}"))?;
                f.write_str(if osds.is_empty() { " no OSD)" } else { ")" })
            }
            Self::Space(name) => {
                write!(
                    f,
                    "space to write the object {name}: the pool is full, or the cluster's writes are paused"
                )
            }
            Self::Lock(owner) => write!(f, "the exclusive lock, which {owner} owns"),
            Self::Limit(name) => write!(f, "the limit {name}"),
            Self::Watch => f.write_str("the cluster to accept a new watch of the image"),
            Self::Blocked => f.write_str("earlier requests, or maintenance of the image"),
        }
    }
}

impl Cause {
    /// For how long after a stall another one with the same kind of cause gets no line.
    fn quiet_time(&self, threshold: Duration) -> Duration {
        // A limit is no fault, and a busy guest meets it all day.
        threshold.saturating_mul(if matches!(self, Self::Limit(_)) { 120 } else { 2 })
    }
}

/// A stall that has got its first line.
#[derive(Debug)]
struct Stall {
    begin: Instant,
    cause: Cause,
}

/// What has been reported of an image.
#[derive(Debug, Default)]
pub(crate) struct StallLog {
    current: Option<Stall>,
    /// For each kind of cause, until when it gets no line.
    quiet: Vec<(Discriminant<Cause>, Instant)>,
}

impl StallLog {
    /// A request has waited for `age`, which is at least the threshold. Returns the line for it, if one is
    /// due.
    pub(crate) fn waiting(&mut self, now: Instant, io: Io, age: Duration, cause: Cause) -> Option<String> {
        self.quiet.retain(|(_, until)| now < *until);
        if self.current.is_some() || self.quiet.iter().any(|(kind, _)| *kind == discriminant(&cause)) {
            return None;
        }
        let line = format!("{io} has waited {} s for {cause}", age.as_secs());
        self.current = Some(Stall { begin: now.checked_sub(age).unwrap_or(now), cause });
        Some(line)
    }

    /// No request has waited for `threshold`. Returns the line that ends a stall, if there was one.
    pub(crate) fn going_on(&mut self, now: Instant, threshold: Duration) -> Option<String> {
        let Stall { begin, cause } = self.current.take()?;
        self.quiet
            .extend(now.checked_add(cause.quiet_time(threshold)).map(|until| (discriminant(&cause), until)));
        Some(format!("requests go on after {} s", now.saturating_duration_since(begin).as_secs()))
    }
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use super::*;

    const THRESHOLD: Duration = Duration::from_secs(30);

    /// The seconds at which there is a line, if a request has waited for the threshold whenever `cause` gives
    /// a cause.
    fn lines(seconds: u64, cause: impl Fn(u64) -> Option<Cause>) -> Vec<u64> {
        let (mut log, begin) = (StallLog::default(), Instant::now() + THRESHOLD);
        let has_line = |second: &u64| {
            let now = begin + Duration::from_secs(*second);
            match cause(*second) {
                Some(cause) => log.waiting(now, Io::FLUSH, THRESHOLD, cause).is_some(),
                None => log.going_on(now, THRESHOLD).is_some(),
            }
        };
        (0..seconds).filter(has_line).collect()
    }

    #[test]
    fn lines_name_the_request_the_cause_and_the_time() {
        let (mut log, now) = (StallLog::default(), Instant::now() + THRESHOLD);
        let line = log.waiting(now, Io::FLUSH, THRESHOLD, Cause::Lock("client.7".to_owned()));
        assert_eq!(line.unwrap(), "a flush has waited 30 s for the exclusive lock, which client.7 owns");
        assert_eq!(log.going_on(now + THRESHOLD, THRESHOLD).unwrap(), "requests go on after 60 s");
    }

    #[test]
    fn long_stall_gets_two_lines() {
        let cause = |second| (10..5000).contains(&second).then(|| Cause::Object(format!("{second}"), None));
        assert_eq!(lines(6000, cause), [10, 5000]);
    }

    #[test]
    fn stall_that_comes_and_goes_gets_two_lines_a_minute() {
        assert_eq!(lines(130, |second| (second % 2 == 0).then_some(Cause::Watch)), [0, 1, 62, 63, 124, 125]);
    }

    #[test]
    fn limit_gets_two_lines_an_hour() {
        assert_eq!(
            lines(4000, |second| (second % 2 == 0).then(|| Cause::Limit(String::new()))),
            [0, 1, 3602, 3603]
        );
    }

    #[test]
    fn stall_with_another_cause_is_reported_at_once() {
        assert_eq!(
            lines(4, |second| [Some(Cause::Watch), None, Some(Cause::Blocked), None]
                [usize::try_from(second).unwrap()]
            .clone()),
            [0, 1, 2, 3]
        );
    }
}
