// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Continuing after a blocklisting that has ended. Source: RBD format document, section 12.9.
//!
//! Only this client can put its instance id into the exclusive lock, and it acquires no lock while it counts
//! as blocklisted. So if the lock still names this client, no other client has had it, and what this client
//! has cached is the newest data. Without that proof the node stays down for writes: the blocklisting may
//! have fenced this host for a VM that runs elsewhere. Reading the cluster's data needs no proof.
//!
//! Recovery starts only with a request (for a paused VM, after `cont`), or with a write-back for a client
//! that asks for the lock.

use super::exclusive_lock::ExclusiveLock;
use super::state::ImageState;
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::owner::lock::{Event, State as Lock};
use crate::driver::rbd::refusal::Access;
use crate::host::{RangeLock, Request};

/// The recovery of one image.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// Lets one request at a time recover.
    running: RangeLock,
}

impl Recovery {
    /// Makes a blocklisted client usable again, if it can. The caller has no guard. A request `needs`
    /// [`Access::Write`] if it changes the image, or reads cached writes.
    ///
    /// # Errors
    /// [`Error::Blocklisted`] if the entry is still there, or the node stays down for this request; the
    /// librados error.
    // DIVERGES: a client continues when its blocklisting has ended, if the lock is still its own. With
    // `exclusive-lock` librbd stays down.
    // Test: `rbd_owner_continues_with_its_cached_writes_when_its_blocklisting_ends`.
    pub(super) async fn run(
        &self,
        rq: &Request,
        state: &ImageState,
        lock: &ExclusiveLock,
        needs: Access,
    ) -> Result<(), Error> {
        let is_down = || state.header().readiness.has(Reason::Down);
        if !is_down() {
            self.attempt(rq, state, lock).await?;
        }
        if is_down() && needs == Access::Write {
            return state.header().check_not_blocklisted();
        }
        Ok(())
    }

    /// Decides whether the node continues or stays down, unless another request has done so.
    async fn attempt(&self, rq: &Request, state: &ImageState, lock: &ExclusiveLock) -> Result<(), Error> {
        let (header, _range_guard) = (state.header(), self.running.lock(rq, 0..1).await?);
        if !header.readiness.has(Reason::Blocklisted) || header.readiness.has(Reason::Down) {
            return Ok(());
        }
        // This fails while the entry exists.
        let is_owner = state.owner().find_own_cookie(rq).await?.is_some();
        let has_only_read = state.owner().policy().has_only_read();
        let proof = if has_only_read {
            if !is_owner {
                // The node must not replay the journal, or serve an operation, under a broken lock.
                state.owner().transition(Event::Doubt);
            }
            state.owner().watcher.revive(header);
            state.require_refresh();
            header.readiness.set(Reason::Blocklisted, false);
            "the node only reads"
        } else if is_owner && lock.resume(rq).await? {
            "no other client has had its exclusive lock"
        } else {
            state.owner().stay_down(match state.owner().transition(Event::Free) {
                Lock::Disabled => {
                    "is no longer blocklisted, but stays down for writes: the image has no exclusive lock"
                }
                _ => {
                    "is no longer blocklisted, but stays down for writes: it does not own the exclusive lock"
                }
            });
            return Ok(());
        };
        state.stats().warning(&format!(
            "rbd image '{}': this client is no longer blocklisted, and continues: {proof}",
            header.text()
        ));
        Ok(())
    }
}
