// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The data objects with a change that has timed out or was cancelled, and that an OSD may still execute. No
//! I/O.

use std::collections::BTreeSet;

use crate::errno::Errno;
use crate::host::Mutex;

/// How many objects with a timeout are remembered. With more the lock is never released: the next owner has
/// to blocklist this client.
const MAX_TIMED_OUT: usize = 65_536;

/// The objects of an image. Only the sender adds and removes objects.
#[derive(Debug, Default)]
pub(crate) struct TimedOut(Mutex<BTreeSet<u64>>);

impl TimedOut {
    /// Whether an OSD may still execute an operation that has ended with this error.
    pub(crate) fn may_still_run(errno: Errno) -> bool {
        [libc::ETIMEDOUT, libc::ECANCELED].contains(&errno.code())
    }

    /// Remembers the object if `result` is a timeout or a cancellation, and returns `result`.
    pub(crate) fn record(&self, object: u64, result: Result<(), Errno>) -> Result<(), Errno> {
        if result.is_err_and(Self::may_still_run) {
            let mut objects = self.0.lock();
            if objects.len() < MAX_TIMED_OUT {
                objects.insert(object);
            }
        }
        result
    }

    /// Forgets an object, as no change of it is on its way any more.
    pub(crate) fn remove(&self, object: u64) {
        self.0.lock().remove(&object);
    }

    /// The objects that are remembered.
    pub(crate) fn objects(&self) -> BTreeSet<u64> {
        self.0.lock().clone()
    }

    /// Whether an OSD may still execute a change of any object.
    pub(crate) fn has_any(&self) -> bool {
        !self.0.lock().is_empty()
    }

    /// Whether an OSD may still execute a change of this object.
    pub(crate) fn has(&self, object: u64) -> bool {
        self.has_lost_track() || self.0.lock().contains(&object)
    }

    /// Whether too many operations have timed out to remember them. This is final.
    pub(crate) fn has_lost_track(&self) -> bool {
        self.0.lock().len() >= MAX_TIMED_OUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_timeouts_are_remembered_and_only_up_to_the_limit() {
        let (timed_out, timeout) = (TimedOut::default(), Err(Errno::from_code(libc::ETIMEDOUT)));
        assert_eq!(timed_out.record(0, Err(Errno::EIO)), Err(Errno::EIO));
        assert!(timed_out.0.lock().is_empty());
        for object in 0..=u64::try_from(MAX_TIMED_OUT).unwrap() {
            assert_eq!(timed_out.record(object, timeout), timeout);
        }
        assert_eq!(timed_out.0.lock().len(), MAX_TIMED_OUT);
    }
}
