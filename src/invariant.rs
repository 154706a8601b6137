// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Checks that only a defect of ours can fail, such as that of a range beyond its buffer.
//!
//! A failed check returns `EIO`, which a caller may take for a failing disk, or for a miss in a cache. So the
//! check itself reports the defect, with a panic that it catches at once. Every test fails if a process
//! prints a panic. The node is not poisoned, as the check has prevented the damage.

use std::collections::BTreeSet;
use std::panic::Location;
use std::sync::{Mutex, PoisonError};

use crate::errno::Errno;
use crate::unwind;

/// Reports a broken invariant, once for each place of a caller. Returns `EIO`. Any thread.
///
/// # Panics
/// In unit tests, each time.
#[cold]
#[track_caller]
#[must_use]
pub fn broken() -> Errno {
    let place = Location::caller();
    if cfg!(test) {
        raise(place);
    }
    report_once(place, raise);
    Errno::EIO
}

#[expect(clippy::panic, reason = "only unit tests let it unwind the caller")]
fn raise(place: &Location<'_>) {
    panic!("broken invariant at {place}");
}

/// Calls `raise` if `place` is new, and catches the panic.
fn report_once(place: &'static Location<'static>, raise: impl FnOnce(&Location<'_>)) {
    static REPORTED: Mutex<BTreeSet<&Location<'_>>> = Mutex::new(BTreeSet::new());
    let is_new = REPORTED.lock().unwrap_or_else(PoisonError::into_inner).insert(place);
    if is_new {
        let _printed = unwind::catch(|| raise(place));
    }
}

/// An `Option` that only a defect can leave empty.
pub trait OrBroken<T> {
    /// The value.
    ///
    /// # Errors
    /// That of [`broken`].
    #[track_caller]
    fn or_broken(self) -> Result<T, Errno>;
}

impl<T> OrBroken<T> for Option<T> {
    #[inline]
    fn or_broken(self) -> Result<T, Errno> {
        // A closure would lose the caller's place.
        match self {
            Some(value) => Ok(value),
            None => Err(broken()),
        }
    }
}

/// Checks that `length` bytes from byte `at` on lie within memory of `size` bytes.
///
/// # Errors
/// That of [`broken`].
#[inline]
#[track_caller]
pub fn check_within(at: usize, length: usize, size: usize) -> Result<(), Errno> {
    at.checked_add(length).filter(|end| *end <= size).or_broken().map(drop)
}

/// Whether `call` breaks an invariant. Any other panic counts, too.
#[cfg(test)]
pub(crate) fn breaks<T>(call: impl FnOnce() -> T) -> bool {
    unwind::catch(call).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic = "broken invariant at src/invariant.rs"]
    fn caller_that_ignores_the_error_fails_a_unit_test() {
        check_within(1, 2, 2).unwrap_or_default();
    }

    #[test]
    fn each_place_is_reported_once_and_its_caller_continues() {
        let (one, other, mut lines) = (Location::caller(), Location::caller(), Vec::new());
        for place in [one, other, one, other] {
            report_once(place, |place| {
                lines.push(place.to_string());
                panic!("on purpose");
            });
        }
        assert_eq!(lines, [one.to_string(), other.to_string()]);
    }
}
