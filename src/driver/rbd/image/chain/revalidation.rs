// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The deadline until which headers count as unchanged. Nobody notifies a client of changes to a header that it does not watch, and a
//! notification can get lost. So reads that depend on such a header read it again after the deadline.

use std::time::{Duration, Instant};

use crate::driver::rbd::error::Error;
use crate::errno::{Errno, ToErrno};
use crate::host::{Mutex, RangeLock, Request};

/// The shortest validity. In this time no client can flatten a parent, remove the grandparent's snapshot, and write to the grandparent: the
/// monitors alone collect changes for 50 ms (`paxos_min_wait`).
const SHORTEST: Duration = Duration::from_millis(50);
/// The longest validity.
const LONGEST: Duration = Duration::from_secs(1);
/// In between, the validity is this multiple of the time that the check took. So few reads wait for a check, also on a slow cluster.
const FACTOR: u32 = 10;
/// The validity for a client with a watch, which only misses a notification when it loses its connection.
const WATCHED: Duration = Duration::from_secs(5);

/// The last check of some headers.
#[derive(Debug)]
pub(crate) struct Revalidation {
    last: Mutex<Check>,
    /// Lets one request at a time check for all.
    checking: RangeLock,
}

#[derive(Debug, Clone, Copy)]
struct Check {
    begun: Instant,
    deadline: Instant,
    /// Whether the headers could be read. The caller keeps what they said.
    result: Result<(), Errno>,
}

impl Revalidation {
    /// The caller has read the headers, beginning at `begun`.
    pub(crate) fn new(begun: Instant) -> Self {
        let last = Check { begun, deadline: deadline(begun, begun), result: Ok(()) };
        Self { last: Mutex::new(last), checking: RangeLock::default() }
    }

    /// Runs `check`, which reads the headers, and sets the next deadline.
    ///
    /// # Errors
    /// Those of `check`.
    pub(crate) async fn check<T>(&self, check: impl AsyncFnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let begun = Instant::now();
        let answer = check().await;
        let deadline = if answer.is_ok() { deadline(begun, Instant::now()) } else { begun };
        let result = answer.as_ref().map(drop).map_err(ToErrno::errno);
        *self.last.lock() = Check { begun, deadline, result };
        answer
    }

    /// Runs `check` if the deadline has passed. Requests that come meanwhile share the result of a check that began after they came.
    ///
    /// # Errors
    /// Those of `check`.
    pub(crate) async fn check_if_due<T>(
        &self,
        rq: &Request,
        check: impl AsyncFnOnce() -> Result<T, Error>,
    ) -> Result<(), Error> {
        let came = Instant::now();
        if came < self.last().deadline {
            return Ok(());
        }
        let _range_guard = self.checking.lock(rq, 0..1).await?;
        let last = self.last();
        if last.begun >= came || Instant::now() < last.deadline {
            return Ok(last.result?);
        }
        self.check(check).await.map(drop)
    }

    /// Whether the last check is still valid, for a client with a watch or without.
    pub(crate) fn is_valid(&self, is_watched: bool) -> bool {
        let last = self.last();
        if is_watched {
            last.result.is_ok() && last.begun.elapsed() < WATCHED
        } else {
            Instant::now() < last.deadline
        }
    }

    fn last(&self) -> Check {
        *self.last.lock()
    }
}

/// The deadline of a check.
pub(super) fn deadline(begun: Instant, ended: Instant) -> Instant {
    let took = ended.saturating_duration_since(begun);
    begun.checked_add(took.saturating_mul(FACTOR).clamp(SHORTEST, LONGEST)).unwrap_or(begun)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_check_is_valid_for_longer() {
        let begun = Instant::now();
        let after = |millis| deadline(begun, begun + Duration::from_millis(millis)) - begun;
        assert_eq!(after(0), SHORTEST);
        assert_eq!(after(20), Duration::from_millis(200));
        assert_eq!(after(30_000), LONGEST);
    }
}
