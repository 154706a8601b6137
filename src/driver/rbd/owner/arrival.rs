// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a node does about the other clients when it gets a writer, without the map option `exclusive`.
//!
//! A VM that restarts after its host was cut off may only read its disk for a long time. The old VM must be
//! blocklisted all the same before its host returns.

use std::time::{Duration, Instant};

use super::acquire::{client_of, describe};
use super::Owner;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::jobs::RETRY;
use crate::host::Request;

impl Owner {
    /// Breaks the lock of a dead owner, and requests it from nobody. Returns a pause if that has to be
    /// repeated: the owner is silent, or this client has no watch. Needs no guard.
    ///
    /// # Errors
    /// As [`Owner::doubt_watchers`] and [`Owner::break_lock`].
    pub(crate) async fn arrive(
        &self,
        rq: &Request,
        waits_for_space: bool,
    ) -> Result<Option<Duration>, Error> {
        let info = self.header.lock_info(rq).await?;
        let other = info.auto_owner().filter(|owner| !self.header.is_own(client_of(*owner).instance));
        let Some((owner, id)) = other.map(|owner| (owner.0, client_of(owner))) else { return Ok(None) };
        *self.other_owner.lock() = Some(describe(owner));
        let requested = Instant::now();
        let Some(roll) = self.roll(rq).await?.filter(|roll| !roll.silent.contains(&id)) else {
            return Ok(Some(RETRY));
        };
        if roll.has(id) {
            return Ok(None);
        }
        if let Some(pause) = self.doubt_watchers(rq, requested, Some(id), waits_for_space).await? {
            return Ok(Some(pause));
        }
        let is_done = !self.policy().wants_for_writer() || self.break_lock(rq, owner, &info, false).await?;
        Ok((!is_done).then_some(Duration::ZERO))
    }
}
