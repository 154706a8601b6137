// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the [fence](super::fence) of an image's nodes means for the lock of one of them.

use super::Owner;
use super::fence::{Fence, Intent, Sibling};
use super::lock::State;
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::jobs::Job;
use crate::host::Request;

impl Sibling for Owner {
    fn fence(&self) -> &Fence {
        &self.fence
    }

    fn may_be_fenced(&self) -> bool {
        // In this order: a node that loses its lock counts as blocklisted before it counts as unlocked.
        !matches!(self.lock.state(), State::Unlocked | State::Disabled)
            || self.header.readiness.has(Reason::Blocklisted)
            || self.policy.lock().is_ousted()
    }

    fn has_lock(&self) -> bool {
        self.trust.is_held()
    }

    fn is_live_client(&self, client: u64) -> bool {
        self.instance == client && self.header.check_not_blocklisted().is_ok()
    }
}

impl Owner {
    /// Refuses all further changes. A witness that has been a writer fences the other nodes, too.
    pub(crate) fn stay_down(&self, cause: &'static str) {
        self.header.stay_down(cause);
        if self.policy().has_been_writer() {
            self.fence.pass_on();
        }
    }

    /// Asks the other witnesses whether they are fenced. A node that inherits a fence gives the lock up, and
    /// answers roll calls as a reader.
    ///
    /// # Errors
    /// `EROFS` for a fence; `ETIMEDOUT` after the user's timeout for operations, or outside of coroutines;
    /// `ECANCELED` if a node that is being closed gets no answer soon.
    // DIVERGES: a fenced guest can't write through a second node. With the C driver it overwrites its
    // successor. Test: `rbd_fenced_vm_writes_nothing_through_a_second_node`.
    pub(crate) async fn confirm_siblings(&self, rq: &Request, intent: Intent) -> Result<(), Error> {
        if !self.fence.is_due() && self.trust.is_held() {
            return Ok(());
        }
        let confirmed = Box::pin(self.fence.confirm(rq, &self.header, intent)).await;
        if self.fence.is_down() {
            self.policy().give_up();
            if self.lock.state() == State::Locked {
                self.jobs.add(Job::Release);
            }
        }
        confirmed
    }
}
