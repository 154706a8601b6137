// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The status of a node, which requests and the main loop share.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU32, Ordering};

use super::machine::{DiskAccess, End, Mode, Stage, Status};
use crate::errno::Errno;
use crate::host::stats::Stats;

/// A [`Status`] in one atomic word. Each transition is a compare-and-swap, so it applies to exactly the
/// status from which it was computed, whatever other threads do.
#[derive(Debug)]
pub(super) struct SharedStatus {
    mode: Mode,
    word: AtomicU32,
    stats: Stats,
}

impl SharedStatus {
    /// The status of a node that is not started.
    pub(super) fn new(mode: Mode, stats: Stats) -> Self {
        let status = Self { mode, word: AtomicU32::new(Word::new(Stage::None, None).0), stats };
        status.publish();
        status
    }

    /// The node's statistics.
    pub(super) fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Shows the current status in the statistics, and records it as an event.
    fn publish(&self) {
        let Status { mode, stage, error } = self.now();
        let mode = if mode == Mode::Primary { "primary" } else { "secondary" };
        let stage = match stage {
            Stage::None => "not started",
            Stage::Running => "running",
            Stage::Failover => "failing over",
            Stage::FailoverFailed => "failover failed",
            Stage::Done(End::Stopped) => "stopped",
            Stage::Done(End::Missed) => "stopped, writes missed",
            Stage::Done(End::FailedOver) => "failed over",
        };
        let error = error.map(|errno| format!(", {errno}")).unwrap_or_default();
        self.stats.set_state(format_args!("{mode}, {stage}{error}"));
        self.stats.event(format_args!("the replication is now: {mode}, {stage}{error}"));
    }

    /// The current status.
    pub(super) fn now(&self) -> Status {
        self.with(Word(self.word.load(Ordering::Acquire)))
    }

    /// Where requests go in the current status.
    #[inline]
    pub(super) fn disk_access(&self) -> DiskAccess {
        // The fast path: in a running replication both modes pass requests on.
        let word = Word(self.word.load(Ordering::Acquire));
        if word.index() == Stage::Running.index() {
            return DiskAccess::Allowed;
        }
        self.with(word).disk_access()
    }

    /// As [`SharedStatus::disk_access`], for a change that begins.
    #[inline]
    pub(super) fn begin_change(&self) -> DiskAccess {
        if Word(self.word.load(Ordering::Acquire)).index() == Stage::Done(End::Stopped).index() {
            self.step(Status::changing);
        }
        self.disk_access()
    }

    /// Applies a transition atomically. Any thread.
    pub(super) fn step(&self, next: impl Fn(Status) -> Status) {
        let Ok(()) = self.try_step(|now| Ok::<_, Infallible>(next(now)));
    }

    /// Applies a transition atomically, unless `next` fails. Any thread. If another thread changes the status
    /// meanwhile, `next` is called again.
    pub(super) fn try_step<E>(&self, next: impl Fn(Status) -> Result<Status, E>) -> Result<(), E> {
        let mut word = self.word.load(Ordering::Acquire);
        loop {
            let next = next(self.with(Word(word)))?;
            let next = Word::new(next.stage, next.error);
            match self.word.compare_exchange_weak(word, next.0, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) if next.0 == word => return Ok(()),
                Ok(_) => {
                    self.publish();
                    return Ok(());
                }
                Err(now) => word = now,
            }
        }
    }

    fn with(&self, word: Word) -> Status {
        Status { mode: self.mode, stage: word.stage(), error: word.error() }
    }
}

/// The mutable part of a [`Status`]: the stage's index in [`Stage::ALL`] in the low byte, and the errno or 0
/// above it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Word(u32);

impl Word {
    const STAGE_BITS: u32 = 8;

    fn new(stage: Stage, error: Option<Errno>) -> Self {
        let code = error.map_or(0, |errno| errno.code().unsigned_abs());
        Self(code << Self::STAGE_BITS | u32::from(stage.index()))
    }

    fn index(self) -> u8 {
        self.0.to_le_bytes()[0]
    }

    fn stage(self) -> Stage {
        Stage::ALL.get(usize::from(self.index())).copied().unwrap_or(Stage::None)
    }

    fn error(self) -> Option<Errno> {
        match self.0 >> Self::STAGE_BITS {
            0 => None,
            code => Some(Errno::from_code(i32::try_from(code).unwrap_or(0))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::machine::{Action, StageError};
    use super::*;
    use std::cell::Cell;

    #[test]
    fn word_keeps_stage_and_error() {
        for stage in Stage::ALL {
            for error in [None, Some(Errno::EIO), Some(Errno::from_code(4095))] {
                let word = Word::new(stage, error);
                assert_eq!((word.stage(), word.error()), (stage, error));
            }
        }
    }

    #[test]
    fn step_that_is_overtaken_is_decided_anew() {
        let status = SharedStatus::new(Mode::Secondary, Stats::default());
        status.step(Status::started);
        let seen = Cell::new(None);
        status.step(|now| {
            if seen.replace(Some(now.stage)).is_none() {
                status.step(Status::failing_over);
            }
            now.failed_over(Ok(()))
        });
        assert_eq!(seen.get(), Some(Stage::Failover));
        assert_eq!(status.now().stage, Stage::Done(End::FailedOver));
    }
    /// A primary that is stopped.
    fn stopped() -> SharedStatus {
        let status = SharedStatus::new(Mode::Primary, Stats::default());
        status.step(Status::started);
        status.step(Status::stopped);
        status
    }

    #[test]
    fn start_that_a_refused_write_overtakes_is_refused() {
        let status = stopped();
        let started = status.try_step(|now| {
            let action = now.start(Mode::Primary)?;
            status.step(|now| now.lost_change(Errno::EIO));
            assert_eq!(action, Action::Perform);
            Ok(now.started())
        });
        assert_eq!(started, Err(StageError::Missed));
        assert_eq!(status.now().stage, Stage::Done(End::Missed));
    }

    #[test]
    fn write_that_was_refused_before_a_start_overtook_it_is_told() {
        let status = stopped();
        assert_eq!(status.disk_access(), DiskAccess::Refused);
        status.step(Status::started);
        status.step(|now| now.lost_change(Errno::EIO));
        assert_eq!(status.now().get_error(), Err(StageError::Io(Errno::EIO)));
    }
}
