// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The state machine of a replication: the operations that each stage allows, and the transitions. No I/O, no
//! host services.

use crate::errno::Errno;

/// The side of a replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Forwards the guest's writes to the secondary.
    Primary,
    /// Receives the primary's writes on its secondary disk.
    Secondary,
}

impl Mode {
    /// The number of the mode in error messages.
    #[must_use]
    pub fn number(self) -> u32 {
        match self {
            Self::Primary => 0,
            Self::Secondary => 1,
        }
    }
}

/// How a replication has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The replication was stopped without a failover.
    Stopped,
    /// The replication was stopped, and this side has changes that the other side has missed: a primary's
    /// from before or after the stop, or those of a secondary's guest since the stop.
    Missed,
    /// The secondary has taken over, and its disk is the only one.
    FailedOver,
}

/// The stage of a node's replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Not started.
    None,
    /// The secondary's disk follows the primary's.
    Running,
    /// The commit job is merging the writes of the secondary's guest into the secondary disk.
    Failover,
    /// The commit job has failed, or could not start.
    FailoverFailed,
    /// The replication has ended.
    Done(End),
}

impl Stage {
    /// All stages.
    pub const ALL: [Self; 7] = [
        Self::None,
        Self::Running,
        Self::Failover,
        Self::FailoverFailed,
        Self::Done(End::Stopped),
        Self::Done(End::Missed),
        Self::Done(End::FailedOver),
    ];

    /// The index in [`Stage::ALL`].
    #[must_use]
    pub fn index(self) -> u8 {
        match self {
            Self::None => 0,
            Self::Running => 1,
            Self::Failover => 2,
            Self::FailoverFailed => 3,
            Self::Done(End::Stopped) => 4,
            Self::Done(End::Missed) => 5,
            Self::Done(End::FailedOver) => 6,
        }
    }
}

/// How to handle an operation that is not an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Succeed without doing anything: the operation doesn't apply to this node.
    Ignore,
    /// Perform the operation.
    Perform,
}

/// Why an operation is not allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StageError {
    /// The replication was not started, or its failover has failed.
    #[error("Block replication is not running")]
    NotRunning,
    /// A start while the replication is running, or after a failed failover.
    #[error("Block replication is running or done")]
    Running,
    /// A start with another mode than the node's.
    #[error("The parameter mode's value is invalid, needs {needs}, but got {got}")]
    Mode {
        /// The number of the node's own mode.
        needs: u32,
        /// The number of the mode that was asked for.
        got: u32,
    },
    /// A start of a secondary that has taken over.
    #[error(
        "Block replication can't start as secondary: the node has failed over, and the active and hidden \
         disks are merged into the secondary disk; to go on, open a new node over new active and hidden disks"
    )]
    FailedOver,
    /// A start of a secondary that is taking over.
    #[error("Block replication can't start as secondary: its failover is still running")]
    FailingOver,
    /// A start of a primary whose secondary has missed changes.
    #[error(
        "Block replication can't start as primary: the secondary has missed writes, as they failed or came \
         while the replication was stopped; copy the disk to the secondary, and put a new replication node \
         in the place of this one"
    )]
    Missed,
    /// A start of a secondary whose guest has written since the stop.
    #[error(
        "Block replication can't start as secondary: its guest has written since the stop, and the start \
         would discard these writes; to discard them, open a new replication node"
    )]
    Written,
    /// A checkpoint of a primary whose secondary has missed changes.
    #[error("Block replication can't make a checkpoint, as the secondary has missed writes: {0}")]
    LostChange(Errno),
    /// A checkpoint without a running backup job.
    #[error("Backup job was cancelled unexpectedly")]
    NoBackup,
    /// A write was lost, or the backup job has ended unexpectedly.
    #[error("I/O error occurred: {0}")]
    Io(Errno),
    /// A failover has failed.
    #[error("I/O error occurred: the failover failed: {0}")]
    Failover(Errno),
}

/// Where requests go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskAccess {
    /// Requests fail.
    Refused,
    /// Requests go to the filtered disk.
    Allowed,
    /// A change goes to the active disk where that or the hidden disk is allocated, and to the secondary disk
    /// elsewhere.
    Split,
}

/// The state of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    /// The node's mode.
    pub mode: Mode,
    /// The current stage.
    pub stage: Stage,
    /// The first error since the start. A successful checkpoint clears it.
    pub error: Option<Errno>,
}

impl Status {
    /// Decides on a start in the mode `wanted`.
    ///
    /// # Errors
    /// If the stage or the mode forbids the start.
    pub fn start(self, wanted: Mode) -> Result<Action, StageError> {
        let is_own = self.mode == wanted;
        match (self.mode, self.stage) {
            (_, Stage::Running | Stage::FailoverFailed) => Err(StageError::Running),
            (mode, Stage::None) if !is_own => {
                Err(StageError::Mode { needs: mode.number(), got: wanted.number() })
            }
            // DIVERGES: a replication that was stopped can be started again; in the C driver that does
            // nothing. Test: `replication_starts_again_after_a_stop_on_both_sides`.
            (_, Stage::None | Stage::Done(End::Stopped)) if is_own => Ok(Action::Perform),
            // DIVERGES: a primary whose secondary has missed writes can't be started; after a start it would
            // report no error. The C driver ignores a second start.
            // Test: `replication_primary_that_was_changed_while_it_was_stopped_does_not_start`.
            (Mode::Primary, Stage::Done(End::Missed)) if is_own => Err(StageError::Missed),
            // DIVERGES: a secondary that was written since its stop says why it can't start; in the C driver
            // that start does nothing. Test: `secondary_that_was_written_since_its_stop_does_not_start`.
            (Mode::Secondary, Stage::Done(End::Missed)) if is_own => Err(StageError::Written),
            // DIVERGES: a secondary that has failed over says why it can't start; in the C driver that does
            // nothing. Test: `replication_start_in_each_stage`.
            (Mode::Secondary, Stage::Failover) if is_own => Err(StageError::FailingOver),
            (Mode::Secondary, Stage::Done(End::FailedOver)) if is_own => Err(StageError::FailedOver),
            // After a failover the secondary's process may become a primary, whose start also reaches this
            // node.
            _ => Ok(Action::Ignore),
        }
    }

    /// Decides on a checkpoint. `has_backup` tells whether the backup job is running.
    ///
    /// # Errors
    /// If a primary has lost a change, or a secondary lacks its backup job.
    pub fn checkpoint(self, has_backup: bool) -> Result<Action, StageError> {
        match (self.mode, self.stage) {
            // DIVERGES: a primary whose secondary has missed writes refuses checkpoints; with the C driver
            // the secondary continues on a disk that lacks the writes, and a failover loses them.
            // Test: `replication_checkpoint_of_a_primary_whose_secondary_has_missed_a_change_is_refused`.
            (Mode::Primary, Stage::Running) => {
                self.error.map_or(Ok(Action::Ignore), |e| Err(StageError::LostChange(e)))
            }
            (Mode::Primary, _) | (_, Stage::Failover | Stage::Done(_)) => Ok(Action::Ignore),
            (Mode::Secondary, Stage::Running) if has_backup => Ok(Action::Perform),
            (Mode::Secondary, Stage::None | Stage::Running | Stage::FailoverFailed) => {
                Err(StageError::NoBackup)
            }
        }
    }

    /// Checks the health of the replication.
    ///
    /// # Errors
    /// The recorded error, or that the replication was not started.
    pub fn get_error(self) -> Result<(), StageError> {
        // DIVERGES: the status says what went wrong, and keeps the first of several errors; the C driver only
        // reports that an error occurred. Test: `replication_tells_the_first_of_several_failed_changes`.
        match (self.stage, self.error) {
            (Stage::None, _) => Err(StageError::NotRunning),
            (Stage::FailoverFailed, error) => Err(StageError::Failover(error.unwrap_or(Errno::EIO))),
            (_, Some(errno)) => Err(StageError::Io(errno)),
            (_, None) => Ok(()),
        }
    }

    /// Decides on a stop.
    ///
    /// # Errors
    /// If the replication is not running.
    pub fn stop(self, failover: bool) -> Result<Action, StageError> {
        match self.stage {
            Stage::Running => Ok(Action::Perform),
            // DIVERGES: the failover of a stopped secondary merges its disks; the C driver reports success,
            // and leaves the guest's writes in the active disk.
            // Test: `failover_of_a_stopped_secondary_merges`.
            Stage::Done(End::Stopped | End::Missed) if failover && self.mode == Mode::Secondary => {
                Ok(Action::Perform)
            }
            Stage::Failover | Stage::Done(_) => Ok(Action::Ignore),
            // DIVERGES: a failover passes over a node that was never started, or whose failover has failed.
            // QEMU's replication core stops at the first error, so an error here would keep the other nodes
            // of the process from failing over. The C driver returns an error. Test: `stop_in_each_stage`.
            Stage::None | Stage::FailoverFailed if failover => Ok(Action::Ignore),
            Stage::None | Stage::FailoverFailed => Err(StageError::NotRunning),
        }
    }

    /// Where requests go in this state.
    #[must_use]
    pub fn disk_access(self) -> DiskAccess {
        match (self.mode, self.stage) {
            (_, Stage::Running) | (Mode::Secondary, Stage::Failover | Stage::Done(_)) => DiskAccess::Allowed,
            (Mode::Secondary, Stage::FailoverFailed) => DiskAccess::Split,
            (Mode::Primary, _) | (_, Stage::None) => DiskAccess::Refused,
        }
    }

    /// The state after a start.
    #[must_use]
    pub fn started(self) -> Self {
        Self { stage: Stage::Running, error: None, ..self }
    }

    /// The state after a stop without a failover.
    #[must_use]
    pub fn stopped(self) -> Self {
        let end = match (self.mode, self.error) {
            (Mode::Primary, Some(_)) => End::Missed,
            _ => End::Stopped,
        };
        // DIVERGES: a plain stop of a secondary clears the error; the C driver sets it permanently.
        // Test: `replication_stop_of_a_secondary_keeps_its_guests_writes_and_clears_the_error`.
        Self { stage: Stage::Done(end), error: None, ..self }
    }

    /// The state after a failover has begun.
    #[must_use]
    pub fn failing_over(self) -> Self {
        // DIVERGES: no error is told while the failover runs, unless one was recorded before; the C driver
        // reports an error until the failover ends.
        // Test: `replication_failover_tells_no_error_while_it_runs`.
        Self { stage: Stage::Failover, ..self }
    }

    /// The state after a failover could not get at the disks. It can be repeated.
    #[must_use]
    pub fn failover_refused(self, errno: Errno) -> Self {
        Self { error: self.error.or(Some(errno)), ..self }
    }

    /// The state after a failover has ended with `result`.
    #[must_use]
    pub fn failed_over(self, result: Result<(), Errno>) -> Self {
        match result {
            Ok(()) => Self { stage: Stage::Done(End::FailedOver), error: None, ..self },
            Err(errno) => Self { stage: Stage::FailoverFailed, error: Some(errno), ..self },
        }
    }

    /// Records the first error of a running replication, which keeps running.
    #[must_use]
    pub fn failed(self, errno: Errno) -> Self {
        match self.stage {
            Stage::Running => Self { error: self.error.or(Some(errno)), ..self },
            _ => self,
        }
    }

    /// The state after a checkpoint that has succeeded, or has failed half-way.
    #[must_use]
    pub fn checkpointed(self, result: Result<(), Errno>) -> Self {
        match (self.stage, result) {
            (Stage::Running, Ok(())) => Self { error: None, ..self },
            // DIVERGES: a checkpoint that fails half-way is recorded until another succeeds; the C driver's
            // status doesn't show the failure.
            // Test: `replication_checkpoint_that_fails_half_way_is_remembered_until_one_succeeds`.
            (_, Err(errno)) => self.failed(errno),
            _ => self,
        }
    }

    /// Records that a primary's change did not reach the secondary. The replication may have been stopped or
    /// started since the change began.
    #[must_use]
    pub fn lost_change(self, errno: Errno) -> Self {
        match (self.mode, self.stage) {
            (Mode::Primary, Stage::Running) => self.failed(errno),
            (Mode::Primary, Stage::Done(End::Stopped)) => Self { stage: Stage::Done(End::Missed), ..self },
            // Changes before the first start are part of the secondary's initial copy of the disk.
            _ => self,
        }
    }

    /// The state once a change may reach the disk. The next start of a stopped secondary would discard it.
    #[must_use]
    pub fn changing(self) -> Self {
        match (self.mode, self.stage) {
            (Mode::Secondary, Stage::Done(End::Stopped)) => Self { stage: Stage::Done(End::Missed), ..self },
            _ => self,
        }
    }

    /// Records that the backup job has ended unexpectedly.
    #[must_use]
    pub fn lost_backup(self) -> Self {
        self.failed(Errno::EIO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STOPPED: Stage = Stage::Done(End::Stopped);
    const MISSED: Stage = Stage::Done(End::Missed);
    const OVER: Stage = Stage::Done(End::FailedOver);
    const ACT: Result<Action, StageError> = Ok(Action::Perform);
    const IGNORE: Result<Action, StageError> = Ok(Action::Ignore);

    fn status(mode: Mode, stage: Stage) -> Status {
        Status { mode, stage, error: None }
    }

    /// Checks an operation in all stages, in the order of [`Stage::ALL`].
    fn check<T: PartialEq + std::fmt::Debug>(mode: Mode, op: impl Fn(Status) -> T, expected: [T; 7]) {
        for (stage, expected) in Stage::ALL.into_iter().zip(expected) {
            assert_eq!(op(status(mode, stage)), expected, "{mode:?} {stage:?}");
        }
    }

    #[test]
    fn index_is_the_place_among_all_stages() {
        for (index, stage) in Stage::ALL.into_iter().enumerate() {
            assert_eq!(usize::from(stage.index()), index);
        }
    }

    #[test]
    fn start_of_a_primary_in_each_stage() {
        let (running, missed) = (Err(StageError::Running), Err(StageError::Missed));
        let expected = [ACT, running, IGNORE, running, ACT, missed, IGNORE];
        check(Mode::Primary, |s| s.start(Mode::Primary), expected);
        let wrong = Err(StageError::Mode { needs: 0, got: 1 });
        let expected = [wrong, running, IGNORE, running, IGNORE, IGNORE, IGNORE];
        check(Mode::Primary, |s| s.start(Mode::Secondary), expected);
    }

    #[test]
    fn start_of_a_secondary_in_each_stage() {
        let running = Err(StageError::Running);
        let (failing, over) = (Err(StageError::FailingOver), Err(StageError::FailedOver));
        let expected = [ACT, running, failing, running, ACT, Err(StageError::Written), over];
        check(Mode::Secondary, |s| s.start(Mode::Secondary), expected);
        let wrong = Err(StageError::Mode { needs: 1, got: 0 });
        let expected = [wrong, running, IGNORE, running, IGNORE, IGNORE, IGNORE];
        check(Mode::Secondary, |s| s.start(Mode::Primary), expected);
    }

    #[test]
    fn checkpoint_in_each_stage() {
        let none = Err(StageError::NoBackup);
        for has_backup in [false, true] {
            check(Mode::Primary, |s| s.checkpoint(has_backup), [IGNORE; 7]);
        }
        let lost = |s: Status| Status { error: Some(Errno::ENOSPC), ..s }.checkpoint(false);
        let refused = Err(StageError::LostChange(Errno::ENOSPC));
        check(Mode::Primary, lost, [IGNORE, refused, IGNORE, IGNORE, IGNORE, IGNORE, IGNORE]);
        check(Mode::Secondary, |s| s.checkpoint(true), [none, ACT, IGNORE, none, IGNORE, IGNORE, IGNORE]);
        check(Mode::Secondary, |s| s.checkpoint(false), [none, none, IGNORE, none, IGNORE, IGNORE, IGNORE]);
    }

    #[test]
    fn get_error_in_each_stage() {
        let failed = Err(StageError::Failover(Errno::EIO));
        for mode in [Mode::Primary, Mode::Secondary] {
            check(
                mode,
                Status::get_error,
                [Err(StageError::NotRunning), Ok(()), Ok(()), failed, Ok(()), Ok(()), Ok(())],
            );
            let io = Err(StageError::Io(Errno::ENOMEM));
            let failed = Err(StageError::Failover(Errno::ENOMEM));
            check(
                mode,
                |s| Status { error: Some(Errno::ENOMEM), ..s }.get_error(),
                [Err(StageError::NotRunning), io, io, failed, io, io, io],
            );
        }
    }

    #[test]
    fn stop_in_each_stage() {
        let not = Err(StageError::NotRunning);
        for mode in [Mode::Primary, Mode::Secondary] {
            check(mode, |s| s.stop(false), [not, ACT, IGNORE, not, IGNORE, IGNORE, IGNORE]);
        }
        check(Mode::Primary, |s| s.stop(true), [IGNORE, ACT, IGNORE, IGNORE, IGNORE, IGNORE, IGNORE]);
        check(Mode::Secondary, |s| s.stop(true), [IGNORE, ACT, IGNORE, IGNORE, ACT, ACT, IGNORE]);
    }

    #[test]
    fn disk_access_in_each_stage() {
        let (refused, allowed) = (DiskAccess::Refused, DiskAccess::Allowed);
        check(
            Mode::Primary,
            Status::disk_access,
            [refused, allowed, refused, refused, refused, refused, refused],
        );
        check(
            Mode::Secondary,
            Status::disk_access,
            [refused, allowed, allowed, DiskAccess::Split, allowed, allowed, allowed],
        );
    }

    #[test]
    fn transitions_from_each_stage() {
        for mode in [Mode::Primary, Mode::Secondary] {
            for stage in Stage::ALL {
                let from = Status { mode, stage, error: Some(Errno::ENOENT) };
                let to = |stage, error| Status { mode, stage, error };
                assert_eq!(from.started(), to(Stage::Running, None));
                let end = if mode == Mode::Primary { MISSED } else { STOPPED };
                assert_eq!(from.stopped(), to(end, None));
                assert_eq!(status(mode, stage).stopped(), to(STOPPED, None));
                assert_eq!(from.failing_over(), to(Stage::Failover, Some(Errno::ENOENT)));
                assert_eq!(from.failed_over(Ok(())), to(OVER, None));
                assert_eq!(
                    from.failed_over(Err(Errno::ERANGE)),
                    to(Stage::FailoverFailed, Some(Errno::ERANGE))
                );
                // The first error stays.
                assert_eq!(from.lost_backup(), from);
                let error = (stage == Stage::Running).then_some(Errno::EIO);
                assert_eq!(status(mode, stage).lost_backup(), to(stage, error));
            }
        }
    }

    #[test]
    fn checkpointed_in_each_stage() {
        for stage in Stage::ALL {
            let good = status(Mode::Secondary, stage);
            let bad = Status { error: Some(Errno::ENOMEM), ..good };
            let is_running = stage == Stage::Running;
            assert_eq!(good.checkpointed(Ok(())), good);
            assert_eq!(bad.checkpointed(Ok(())), if is_running { good } else { bad });
            assert_eq!(good.checkpointed(Err(Errno::ENOMEM)), if is_running { bad } else { good });
            // The first error stays.
            assert_eq!(bad.checkpointed(Err(Errno::EIO)), bad);
        }
    }

    #[test]
    fn lost_change_in_each_stage() {
        let lost = |s: Status| (s.lost_change(Errno::ENOMEM).stage, s.lost_change(Errno::ENOMEM).error);
        let same = Stage::ALL.map(|stage| (stage, None));
        check(Mode::Secondary, lost, same);
        let mut expected = same;
        expected[1].1 = Some(Errno::ENOMEM);
        expected[4].0 = MISSED;
        check(Mode::Primary, lost, expected);
        let first = Status { error: Some(Errno::ENOENT), ..status(Mode::Primary, Stage::Running) };
        assert_eq!(first.lost_change(Errno::ENOMEM), first);
    }
}
