// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One writer: with the map option `exclusive` a node *claims* the exclusive lock as soon as it has a writer.
//!
//! The node's access mode does not show that it has a writer: libvirt opens backing images and read-only
//! disks for writing, too. QEMU's permission to write does, and QEMU locks files by it. The target of a
//! migration gets that permission only when it becomes active.

use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;
use std::time::Duration;

use super::wait::{ACTIVATIONS, TIMEOUT};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::image::{ClaimState, Image};
use crate::driver::rbd::jobs::Job;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::owner::precedence::Role;
use crate::driver::rbd::refusal::Access;
use crate::host::qemu;

/// How long a hot-plug waits for the claim. The VM stands still meanwhile.
const HOT_PLUG_TIMEOUT: Duration = Duration::from_millis(500);

/// The claim of an image on its lock.
#[derive(Clone, Copy)]
pub(super) struct Claim<'a>(pub(super) &'a Image);

impl<'a> Claim<'a> {
    fn state(self) -> &'a ClaimState {
        &self.0.node.claim
    }

    /// Prepares a change of QEMU's permissions. Main loop; for the node's first writer this blocks as
    /// [`Claim::wait`].
    ///
    /// # Errors
    /// As [`Claim::wait`]; then nothing is changed.
    pub(super) fn prepare(self, has_writer: bool) -> Result<(), Error> {
        if !has_writer || self.state().is_committed.load(Ordering::Acquire) {
            return Ok(());
        }
        self.0.state.owner().lock.set_has_writer(true);
        if !self.is_due() {
            self.0.state.owner().set_established();
            return Ok(());
        }
        self.begin();
        if self.state().has_had_writer.load(Ordering::Acquire) {
            self.0.state.owner().jobs.add(Job::Claim);
            return Ok(());
        }
        self.wait().inspect_err(|_| self.abort())
    }

    /// Commits a change of QEMU's permissions. Does not block.
    pub(super) fn commit(self, has_writer: bool) {
        self.state().is_committed.store(has_writer, Ordering::Release);
        self.state().has_had_writer.fetch_or(has_writer, Ordering::AcqRel);
        self.0.state.owner().lock.set_has_writer(has_writer);
    }

    /// Takes a prepared change back. Does not block.
    pub(super) fn abort(self) {
        let has_writer = self.state().is_committed.load(Ordering::Acquire);
        let lock = &self.0.state.owner().lock;
        if lock.has_writer() && !has_writer {
            // A node that was refused must not take the lock when it becomes free.
            lock.set_wanted(lock.state() == Lock::Locked);
            if !self.state().has_had_writer.load(Ordering::Acquire) {
                self.0.state.owner().arrive(!self.state().has_migrated.load(Ordering::Acquire));
            }
        }
        self.commit(has_writer);
    }

    /// Has the lock claimed again when that is due, as this client is giving it up.
    pub(super) fn forget(self) {
        self.state().is_claimed.store(false, Ordering::Release);
    }

    /// Claims the lock in the background if that has become due: the setting and the feature may come at any
    /// time. Does not block.
    pub(super) fn poll(self) {
        if !self.is_due() {
            self.forget();
            self.0.state.owner().forget_earlier();
            if self.state().is_committed.load(Ordering::Acquire) {
                self.0.state.owner().set_established();
            }
        } else if !self.state().is_claimed.load(Ordering::Acquire) {
            self.begin();
            self.0.state.owner().jobs.add(Job::Claim);
        }
    }

    /// The node's answer to a roll call. Any thread; does not block.
    pub(super) fn role(self) -> Role {
        let Image { state, operations, .. } = self.0;
        let owner = state.owner();
        if operations.replay().is_inactive() && !state.config().is_exclusive {
            // Its VM may continue at any time, and must not notice another client's setting.
            Role::Unknown
        } else if !self.writes() || owner.is_newcomer() || owner.check_not_refused().is_err() {
            Role::Reader
        } else if owner.keeps_lock() {
            Role::Keeper
        } else {
            Role::Writer
        }
    }

    fn writes(self) -> bool {
        let Image { state, operations, .. } = self.0;
        state.owner().lock.has_writer()
            && state.access() == Access::Write
            && !operations.replay().is_inactive()
    }

    /// Whether the node has to own the lock. Warns if it can't.
    fn is_due(self) -> bool {
        let (state, writes) = (&self.0.state, self.writes());
        let has_lock = state.owner().lock.state() != Lock::Disabled;
        state.settings().set_writes_without_lock(writes && !has_lock);
        writes && has_lock && state.config().is_exclusive
    }

    fn begin(self) {
        self.state().is_claimed.store(true, Ordering::Release);
        self.0.state.owner().lock.set_wanted(true);
    }

    /// Has the worker claim the lock, and waits as long as a live owner needs to refuse. After that the claim
    /// continues in the background, and the node's writes wait for it, as in any outage.
    ///
    /// # Errors
    /// Another client was there first, or its lock can't be broken.
    fn wait(self) -> Result<(), Error> {
        let (Image { state, lock, .. }, (done, claimed)) = (self.0, channel());
        state.owner().jobs.claim(done);
        let has_migrated = self.state().has_migrated.load(Ordering::Acquire);
        let result = if has_migrated {
            ACTIVATIONS.recv(&claimed)
        } else {
            claimed.recv_timeout(if qemu::is_vm_running() { HOT_PLUG_TIMEOUT } else { TIMEOUT })
        };
        let Ok(result) = result else { return Ok(()) };
        match result {
            Err(Error::LockRefused { .. }) => result,
            // The first write tries again.
            Err(error) if has_migrated => {
                lock.report(&error);
                Ok(())
            }
            Err(Error::Errno(errno)) => {
                Err(Error::Open { image: state.header().text(), what: "acquiring its exclusive lock", errno })
            }
            result => result,
        }
    }
}
