// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The deadline until which headers count as unchanged. Nobody notifies a client of changes to a header that
//! it does not watch, and a notification can get lost. So reads that depend on such a header read it again
//! after the deadline.
//!
//! Such a check is a precaution that librbd does not take, so an outage of a header must not stop the guest.
//! A request waits for a check only for [`PATIENCE`], once in each outage. Then it trusts what it knows of
//! that header.

use std::time::{Duration, Instant};

use crate::driver::rbd::error::Error;
use crate::errno::{Errno, ToErrno};
use crate::host::{Mutex, RangeLock, Request};

/// The shortest validity. In this time no client can flatten a parent, remove the grandparent's snapshot, and
/// write to the grandparent: the monitors alone collect changes for 50 ms (`paxos_min_wait`).
const SHORTEST: Duration = Duration::from_millis(50);
/// The validity is this multiple of the time that the check took. So few reads wait for a check, also on a
/// slow cluster.
const FACTOR: u32 = 10;
/// The longest validity. A client with a watch always has it, as it only misses a notification when it loses
/// its connection.
const LONGEST: Duration = Duration::from_secs(5);
/// How long a request waits for the answer of one header.
pub(crate) const PATIENCE: Duration = Duration::from_millis(500);

/// The last check of some headers.
#[derive(Debug)]
pub(crate) struct Revalidation {
    last: Mutex<Check>,
    /// A check that began before this time does not count.
    expired: Mutex<Instant>,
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
        let last = Check { begun, deadline: deadline(begun, begun, LONGEST), result: Ok(()) };
        Self { last: Mutex::new(last), expired: Mutex::new(begun), checking: RangeLock::default() }
    }

    /// Makes the next check due, as a header may have changed. Any thread; does not block.
    pub(crate) fn expire(&self) {
        *self.expired.lock() = Instant::now();
    }

    /// Runs `check`, which reads the headers, and sets the next deadline.
    ///
    /// # Errors
    /// Those of `check`.
    pub(crate) async fn check<T>(&self, check: impl AsyncFnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let begun = Instant::now();
        let answer = check().await;
        let deadline = if answer.is_ok() { deadline(begun, Instant::now(), LONGEST) } else { begun };
        let result = answer.as_ref().map(drop).map_err(ToErrno::errno);
        *self.last.lock() = Check { begun, deadline, result };
        answer
    }

    /// Runs `check` if the deadline has passed. Requests that come meanwhile share the result of a check that
    /// began after they came.
    ///
    /// # Errors
    /// Those of `check`.
    pub(crate) async fn check_if_due<T>(
        &self,
        rq: &Request,
        check: impl AsyncFnOnce() -> Result<T, Error>,
    ) -> Result<(), Error> {
        let came = Instant::now();
        if self.is_valid(false) {
            return Ok(());
        }
        let _range_guard = self.checking.lock(rq, 0..1).await?;
        let last = self.last();
        if last.begun >= came || self.is_valid(false) {
            return Ok(last.result?);
        }
        self.check(check).await.map(drop)
    }

    /// Whether the last check is still valid, for a client with a watch or without.
    pub(crate) fn is_valid(&self, is_watched: bool) -> bool {
        let last = self.last();
        if last.begun < *self.expired.lock() {
            false
        } else if is_watched {
            last.result.is_ok() && last.begun.elapsed() < LONGEST
        } else {
            Instant::now() < last.deadline
        }
    }

    fn last(&self) -> Check {
        *self.last.lock()
    }
}

/// The result of a check on an [impatient](crate::backend::rados::PoolHandle::impatient) handle; `None` if
/// the header has not answered in time.
///
/// # Errors
/// Any other error of the check.
pub(crate) fn if_answered<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Errno(errno)) if [libc::ETIMEDOUT, libc::ECANCELED].contains(&errno.code()) => Ok(None),
        result => result.map(Some),
    }
}

/// The deadline of a check, which is valid for `longest` at most.
pub(super) fn deadline(begun: Instant, ended: Instant, longest: Duration) -> Instant {
    let took = ended.saturating_duration_since(begun);
    begun.checked_add(took.saturating_mul(FACTOR).clamp(SHORTEST, longest)).unwrap_or(begun)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_check_is_valid_for_longer() {
        let begun = Instant::now();
        let after = |millis| deadline(begun, begun + Duration::from_millis(millis), LONGEST) - begun;
        assert_eq!(after(0), SHORTEST);
        assert_eq!(after(20), Duration::from_millis(200));
        assert_eq!(after(30_000), LONGEST);
    }
}
