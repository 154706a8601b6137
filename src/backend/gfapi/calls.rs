// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! How long the calls of one file have been in flight.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

/// Counts the calls of one file that are in flight, in two groups. New calls join the newer group. A tick
/// that finds the older group empty swaps the two, so every call in the older group was already in flight at
/// the last tick.
#[derive(Debug, Default)]
pub(super) struct Calls {
    newer: AtomicUsize,
    in_flight: [AtomicUsize; 2],
    /// The number of ticks since the groups were last swapped.
    ticks: AtomicU32,
}

/// A guard that counts a call as in flight.
#[derive(Debug)]
pub(super) struct Call<'a>(&'a AtomicUsize);

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Calls {
    fn group(&self, index: usize) -> &AtomicUsize {
        let [one, other] = &self.in_flight;
        if index == 0 { one } else { other }
    }

    /// Counts a call as in flight until the guard is dropped.
    pub(super) fn begin(&self) -> Call<'_> {
        let group = self.group(self.newer.load(Ordering::Relaxed));
        group.fetch_add(1, Ordering::SeqCst);
        Call(group)
    }

    /// Whether any call is in flight.
    pub(super) fn any(&self) -> bool {
        self.in_flight.iter().any(|group| group.load(Ordering::SeqCst) > 0)
    }

    /// Counts a tick, and returns a lower bound of the oldest call's age in ticks; 0 if no call was in flight
    /// at the last tick.
    pub(super) fn tick(&self) -> u32 {
        let newer = self.newer.load(Ordering::Relaxed);
        let older = newer ^ 1;
        if self.group(older).load(Ordering::Relaxed) > 0 {
            return self.ticks.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        }
        self.ticks.store(0, Ordering::Relaxed);
        self.newer.store(older, Ordering::Relaxed);
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tick_tells_the_age_of_the_oldest_call() {
        let calls = Calls::default();
        assert_eq!(calls.tick(), 0);
        let old = calls.begin();
        assert_eq!(calls.tick(), 0);
        let newer = calls.begin();
        assert_eq!((calls.tick(), calls.tick()), (1, 2));
        drop(old);
        // The newer call was in flight at the last tick, but its age only counts from the swap of the groups.
        assert_eq!((calls.tick(), calls.tick()), (0, 1));
        drop(newer);
        assert_eq!((calls.tick(), calls.any()), (0, false));
    }
}
