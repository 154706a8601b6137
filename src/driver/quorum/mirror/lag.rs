// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides whether a child *lags*: whether it keeps answering reads much later than a majority. No I/O.

use std::sync::atomic::{AtomicU32, Ordering};

/// A read is late if it takes twice as long as the majority's, and this many nanoseconds more.
const MARGIN: u64 = 5_000_000;
/// A late read adds one to the score, and any other takes one away. A child lags from this score on.
const LAGGING: u32 = 8;
const HIGHEST: u32 = 2 * LAGGING;

/// The score of one child. Any thread; an update that gets lost in a race does no harm.
#[derive(Debug, Default)]
pub(crate) struct Lag(AtomicU32);

impl Lag {
    #[inline]
    pub(crate) fn is_lagging(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= LAGGING
    }

    /// Records the latency of a read. `majority` gives the time after which enough children had answered.
    #[inline]
    pub(crate) fn note(&self, latency: u64, majority: impl FnOnce() -> Option<u64>) {
        let is_late = latency > MARGIN
            && majority().is_some_and(|time| latency > time.saturating_mul(2).saturating_add(MARGIN));
        let old = self.0.load(Ordering::Relaxed);
        let new = if is_late { old.saturating_add(1).min(HIGHEST) } else { old.saturating_sub(1) };
        if new != old {
            self.0.store(new, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_lags_after_many_late_reads_until_it_keeps_up() {
        let lag = Lag::default();
        let after = |count, latency| {
            (0..count).for_each(|_| lag.note(latency, || Some(MARGIN)));
            lag.is_lagging()
        };
        assert!(!after(100, 3 * MARGIN) && !after(7, 4 * MARGIN) && after(1, 4 * MARGIN));
        assert!(after(100, 4 * MARGIN) && after(8, 0) && !after(1, 0));
    }
}
