// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Performs the start, checkpoint, stop and failover that the state machine allows.
//!
//! Runs in the main loop. The host services may run the event loop, so no mutex is held while they are
//! called. Jobs report their end through [`Replication::backup_ended`] and [`Replication::commit_ended`],
//! possibly from within a cancel.

use super::error::Error;
use super::machine::{Action, Mode, Stage, StageError, Status};
use super::options::Options;
use super::state::{Held, Replication};
use crate::errno::{Errno, ToErrno};
use crate::host::clock;
use crate::host::graph::Child;
use crate::host::graph::replication::{Disks, Job};
use crate::host::qemu::Bs;
use crate::host::stats::Gauge;

impl Replication {
    /// Starts the replication as `wanted`.
    ///
    /// # Errors
    /// If the start fails. Children, blocker and jobs are released then.
    pub fn start(&self, bs: Bs, wanted: Mode) -> Result<(), Error> {
        if self.status.now().start(wanted)? == Action::Ignore {
            return Ok(());
        }
        // DIVERGES: a start that fails leaves nothing behind and can be repeated; in the C driver children,
        // blocker and writable disks stay, and the next start aborts.
        // Test: `replication_start_that_fails_at_any_step_leaves_nothing_behind_and_can_be_repeated`.
        let started = self.do_start(bs, wanted);
        if started.is_err() {
            self.release(bs);
        }
        started
    }

    /// Checks that a secondary which isn't running could start, and changes nothing.
    ///
    /// # Errors
    /// If its stage or its disks forbid the start.
    // DIVERGES: no secondary starts, and so empties its disks, while another one of the process would refuse;
    // the C driver starts one after the other. Test: `refused_start_empties_no_disk_of_the_secondary`.
    pub fn check_start(&self, bs: Bs) -> Result<(), Error> {
        let now = self.status.now();
        if now.mode == Mode::Primary || now.stage == Stage::Running {
            return Ok(());
        }
        now.start(Mode::Secondary)?;
        check_writable(bs)?;
        check_disks(&bs.examine_disks())
    }

    fn do_start(&self, bs: Bs, wanted: Mode) -> Result<(), Error> {
        match &self.options {
            Options::Secondary { top_id } => {
                let hidden = self.attach_secondary(bs, top_id)?;
                // The guest may have written since the first check, and must not until the node runs.
                hidden.drained(|| {
                    self.status.now().start(wanted)?;
                    self.do_checkpoint()?;
                    self.mark_started(wanted)
                })
            }
            Options::Primary => self.mark_started(wanted),
        }
    }

    fn mark_started(&self, wanted: Mode) -> Result<(), Error> {
        // Check again: on a primary, a request may have lost a change since the first check.
        self.status.try_step(|now| now.start(wanted).map(|_| now.started()))?;
        Ok(())
    }

    /// Acquires a secondary's disks, blocker and backup job. Returns the hidden disk.
    fn attach_secondary(&self, bs: Bs, top_id: &str) -> Result<Child, Error> {
        check_writable(bs)?;
        let disks = bs.examine_disks();
        check_disks(&disks)?;
        let (hidden, secondary) = self.attach_disks(bs, &disks)?;
        let blocker = bs.block_top(top_id).ok_or(Error::Disks("No top_bs or it is invalid"))?;
        self.held().blocker = Some(blocker);
        let backup = bs.start_backup(secondary, hidden).map_err(Error::Host)?;
        self.held().backup = Some(backup);
        Ok(hidden)
    }

    /// Makes the hidden and the secondary disk writable children, and returns them.
    fn attach_disks(&self, bs: Bs, disks: &Disks) -> Result<(Child, Child), Error> {
        let (hidden, secondary) = (disks.hidden_read_only, disks.secondary_read_only);
        bs.reopen_disks(hidden, secondary, true).map_err(Error::Host)?;
        self.held().was_read_only = (hidden, secondary);
        let (hidden, secondary) = bs.attach_disks().map_err(Error::Host)?;
        let mut held = self.held();
        (held.hidden, held.secondary) = (Some(hidden), Some(secondary));
        Ok((hidden, secondary))
    }

    /// Makes a checkpoint.
    ///
    /// # Errors
    /// If the stage forbids a checkpoint, or the disks can't be emptied.
    pub fn checkpoint(&self, bs: Bs) -> Result<(), Error> {
        let has_backup = self.held().backup.is_some();
        if self.status.now().checkpoint(has_backup)? == Action::Perform {
            check_writable(bs)?;
            self.check_chain(bs)?.drained(|| self.do_checkpoint())?;
        }
        if self.status.now().stage == Stage::Running {
            self.status.stats().set(Gauge::Checkpoint, clock::now());
        }
        Ok(())
    }

    /// Returns the hidden disk, if it is still the backing file of the active disk.
    // DIVERGES: with another disk in between a checkpoint is refused; the C driver empties the wrong disks.
    // Test: `replication_with_another_disk_behind_the_active_one_empties_none`.
    fn check_chain(&self, bs: Bs) -> Result<Child, Error> {
        let hidden = self.held().hidden.ok_or(Errno::ENOMEDIUM)?;
        if bs.is_hidden_disk(hidden) {
            return Ok(hidden);
        }
        let error = Error::Disks("The active disk has another backing file than at the start");
        self.status.step(|now| now.failed(error.errno()));
        Err(error)
    }

    /// Empties the active and the hidden disk. The secondary's guest sees what the primary has written then.
    /// The caller drains the hidden disk.
    // DIVERGES: without a request in between: the disks are drained. In the C driver the backup job may copy
    // data for the primary's next write to the hidden disk just before that disk is emptied.
    // Test: `replication_start_of_a_secondary_makes_writable_what_was_not_and_begins_with_a_checkpoint`.
    fn do_checkpoint(&self) -> Result<(), Error> {
        self.backup()?.checkpoint().map_err(Error::Host)?;
        // The backup job may end while the event loop runs. That error is permanent, as no later
        // checkpoint can succeed and clear it.
        let emptied = self.empty_disks().and_then(|()| self.backup().map(drop));
        let result = number(&emptied);
        self.status.step(|now| now.checkpointed(result));
        emptied
    }

    /// The backup job, which copies old data to the hidden disk before the primary overwrites it.
    fn backup(&self) -> Result<Job, Error> {
        Ok(self.held().backup.ok_or(StageError::NoBackup)?)
    }

    /// Empties the active disk, which has what the secondary's guest has written, and the hidden disk.
    fn empty_disks(&self) -> Result<(), Error> {
        empty("Active", self.file)?;
        let hidden = self.held().hidden;
        empty("Hidden", hidden.ok_or(Errno::ENOMEDIUM)?)
    }

    /// Checks the health of the replication.
    ///
    /// # Errors
    /// The recorded error, or that the replication was not started.
    pub fn get_error(&self) -> Result<(), Error> {
        Ok(self.status.now().get_error()?)
    }

    /// Stops the replication. With `failover` a secondary merges its disks; without, they stay as they are.
    ///
    /// # Errors
    /// If the replication is not running. A failover returns no error.
    pub fn stop(&self, bs: Bs, failover: bool) -> Result<(), Error> {
        if self.status.now().stop(failover)? == Action::Ignore {
            return Ok(());
        }
        if self.mode() == Mode::Secondary && failover {
            self.fail_over(bs);
            return Ok(());
        }
        // DIVERGES: a plain stop of a secondary succeeds; the C driver's stops too, but always reports an
        // error. Test: `replication_stop_of_a_secondary_keeps_its_guests_writes_and_clears_the_error`.
        self.release(bs);
        self.status.step(Status::stopped);
        Ok(())
    }

    /// Starts to commit the writes of the secondary's guest to the secondary disk. A failure to start is
    /// printed and recorded in the status, but not returned: after an error QEMU's replication core would
    /// skip all other nodes.
    fn fail_over(&self, bs: Bs) {
        if let Err(error) = self.begin_failover(bs) {
            self.status
                .stats()
                .error(&format!("replication node '{}': its failover can't begin: {error}", bs.name()));
        }
    }

    fn begin_failover(&self, bs: Bs) -> Result<(), Error> {
        // After this error the stage stays, and the failover can be repeated.
        let secondary = self
            .secondary_disk(bs)
            .inspect_err(|error| self.status.step(|now| now.failover_refused(error.errno())))?;
        self.end_backup(bs);
        self.status.step(Status::failing_over);
        // DIVERGES: a failover that can't begin has failed; in the C driver it seems to run for ever, and
        // close crashes. Test: `replication_failover_that_cannot_begin_has_failed_and_close_works`.
        let job = bs.start_commit(self.file, secondary).map_err(|error| {
            self.failover_failed(Errno::EIO);
            Error::Host(error)
        })?;
        self.held().commit = Some(job);
        Ok(())
    }

    /// The disk into which a failover merges. A stopped secondary takes its disks again.
    fn secondary_disk(&self, bs: Bs) -> Result<Child, Error> {
        check_writable(bs)?;
        let attached = self.held().secondary;
        if let Some(secondary) = attached {
            return Ok(secondary);
        }
        let (_, secondary) = self.attach_disks(bs, &bs.examine_disks()).inspect_err(|_| self.release(bs))?;
        Ok(secondary)
    }

    /// Records that the failover has failed.
    fn failover_failed(&self, errno: Errno) {
        // Drain first: a request that still goes to the active disk may copy the surrounding data into that
        // disk, and hide a later write to the secondary disk.
        self.file.drained(|| self.status.step(|now| now.failed_over(Err(errno))));
    }

    /// The completion callback of the backup job, which was cancelled or has failed.
    pub fn backup_ended(&self) {
        let mut held = self.held();
        let (backup, blocker) = (held.backup.take(), held.blocker.take());
        drop(held);
        if let Some(blocker) = blocker {
            blocker.unblock();
        }
        // `end_backup` takes the job out before it cancels it. So a job that is still here has ended
        // unexpectedly.
        if backup.is_some() {
            self.status.step(Status::lost_backup);
        }
    }

    /// The completion callback of the failover's commit job.
    pub fn commit_ended(&self, bs: Bs, result: Result<(), Errno>) {
        self.held().commit = None;
        if let Err(errno) = result {
            return self.failover_failed(errno);
        }
        self.status.step(|now| now.failed_over(Ok(())));
        // The disks are merged, and the secondary disk is now the filtered disk, so it must stay writable.
        self.held().was_read_only = (false, false);
        self.release(bs);
    }

    /// Cancels the backup job, if there is one.
    fn end_backup(&self, bs: Bs) {
        let backup = self.held().backup.take();
        if let Some(backup) = backup {
            backup.cancel(bs, true);
        }
    }

    /// Releases the backup job, the blocker and the disks of a secondary, as before its start.
    fn release(&self, bs: Bs) {
        self.end_backup(bs);
        let Held { was_read_only: (hidden_was, secondary_was), hidden, secondary, blocker, .. } =
            std::mem::take(&mut *self.held());
        if let Some(blocker) = blocker {
            blocker.unblock();
        }
        let is_the_chain = hidden.is_none_or(|hidden| bs.is_hidden_disk(hidden));
        let children: Vec<Child> = secondary.into_iter().chain(hidden).collect();
        if !children.is_empty() {
            bs.detach_disks(&children);
        }
        if !is_the_chain || !(hidden_was || secondary_was) {
            return;
        }
        // If the reopen fails, the disks stay writable. This node no longer writes to them.
        if let Err(error) = bs.reopen_disks(hidden_was, secondary_was, false) {
            self.status.stats().warning(&format!(
                "replication node '{}': can't make its disks read-only again: {error}",
                bs.name()
            ));
        }
    }

    /// Cancels the node's jobs and releases its resources, in any stage and also after a panic. The disks
    /// keep their content.
    pub fn close(&self, bs: Bs) {
        let commit = self.held().commit.take();
        if let Some(commit) = commit {
            commit.cancel(bs, false);
        }
        self.release(bs);
        self.set_registration(None);
    }
}

/// Reduces an error to the errno that the status records.
fn number(result: &Result<(), Error>) -> Result<(), Errno> {
    result.as_ref().map_err(ToErrno::errno).copied()
}

/// Empties a disk.
fn empty(which: &'static str, disk: Child) -> Result<(), Error> {
    disk.make_empty().map_err(|(errno, error)| {
        if errno == Errno::ENOMEDIUM && !error.is_some() {
            return Error::Ejected(which, disk.node_name());
        }
        Error::Empty(errno, error)
    })
}

/// Checks that a secondary may change its disks: the node must be active and open for writing.
// DIVERGES: a secondary that can't be written to is refused, and keeps its stage; the C driver aborts when it
// empties the active disk. Test: `replication_start_of_a_read_only_secondary_is_refused`.
fn check_writable(bs: Bs) -> Result<(), Error> {
    if bs.is_writable() {
        return Ok(());
    }
    Err(Error::NotWritable)
}

/// Whether a secondary can run with these disks.
fn check_disks(disks: &Disks) -> Result<(), Error> {
    let lengths = [disks.active_length, disks.hidden_length, disks.secondary_length];
    let problem = if !disks.has_hidden {
        "Active disk doesn't have backing file"
    } else if !disks.has_secondary {
        "Hidden disk doesn't have backing file"
    } else if !disks.secondary_has_user {
        "The secondary disk doesn't have block backend"
    } else if lengths.iter().any(|length| *length < 0 || *length != disks.active_length) {
        "Active disk, hidden disk, secondary disk's length are not the same"
    } else if !disks.can_be_emptied {
        "Active disk or hidden disk doesn't support make_empty"
    } else {
        return Ok(());
    };
    Err(Error::Disks(problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: Disks = Disks {
        has_hidden: true,
        has_secondary: true,
        secondary_has_user: true,
        can_be_emptied: true,
        hidden_read_only: false,
        secondary_read_only: false,
        active_length: 4096,
        hidden_length: 4096,
        secondary_length: 4096,
    };

    #[test]
    fn check_disks_names_the_first_problem() {
        assert!(check_disks(&GOOD).is_ok());
        for (disks, words) in [
            (Disks { has_hidden: false, has_secondary: false, ..GOOD }, "Active disk doesn't"),
            (Disks { has_secondary: false, secondary_has_user: false, ..GOOD }, "Hidden disk doesn't"),
            (Disks { secondary_has_user: false, can_be_emptied: false, ..GOOD }, "block backend"),
            (Disks { active_length: -5, hidden_length: -5, secondary_length: -5, ..GOOD }, "length"),
            (Disks { active_length: 512, can_be_emptied: false, ..GOOD }, "length"),
            (Disks { hidden_length: 512, ..GOOD }, "length"),
            (Disks { secondary_length: 512, ..GOOD }, "length"),
            (Disks { can_be_emptied: false, ..GOOD }, "make_empty"),
        ] {
            let error = check_disks(&disks).unwrap_err();
            assert!(error.to_string().contains(words), "{disks:?}: {error}");
        }
    }
}
