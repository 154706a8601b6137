// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a node does about the other clients when it gets a writer, without the map option `exclusive`.
//!
//! A roll call finds a writer that was there first. Two nodes that arrive at the same moment may both be
//! refused, as with locks on files.
//!
//! A VM that restarts after its host was cut off may only read its disk for a long time. The old VM must be
//! blocklisted all the same before its host returns.

use std::time::{Duration, Instant};

use super::acquire::{client_of, describe};
use super::policy::Admission;
use super::Owner;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::notify::ClientId;
use crate::driver::rbd::jobs::RETRY;
use crate::host::Request;

impl Owner {
    /// Decides on the [`Admission`] if it is due, and breaks the lock of a dead owner. Returns a pause if
    /// that has to be repeated: the owner is silent, or this client has no watch. Drops `waiter` as soon as
    /// the other clients have answered. Needs no guard.
    ///
    /// # Errors
    /// As [`Owner::doubt_watchers`] and [`Owner::break_lock`].
    // DIVERGES: a second writer is refused unless both share the image. With librbd both write in turn.
    // Test: `rbd_second_writer_is_refused_unless_both_share`.
    pub(crate) async fn arrive<T>(
        &self,
        rq: &Request,
        waits_for_space: bool,
        waiter: T,
    ) -> Result<Option<Duration>, Error> {
        let admission = self.policy().admission();
        let info = self.header.lock_info(rq).await?;
        let is_other = |id: ClientId| !self.header.is_own(id.instance);
        let owner =
            info.auto_owner().map(|owner| (owner.0, client_of(owner))).filter(|(_, id)| is_other(*id));
        if admission != Admission::Due && (owner.is_none() || admission != Admission::Granted) {
            return Ok(None);
        }
        *self.other_owner.lock() = owner.map(|(owner, _)| describe(owner));
        let requested = Instant::now();
        let Some(roll) = self.roll(rq).await? else { return Ok(Some(RETRY)) };
        // The owner may answer a later roll call.
        let doubtful = owner.filter(|(_, id)| !roll.answered.iter().any(|(who, _)| who == id));
        {
            let mut policy = self.policy();
            // A later writer has the lock if this client was silent during its roll call.
            let counts =
                |who: ClientId| policy.may_be_earlier(who.instance) || owner.is_some_and(|(_, id)| id == who);
            let rival = roll
                .answered
                .iter()
                .find(|(who, role)| is_other(*who) && counts(*who) && policy.conflicts_with(*role));
            match rival.map(|(who, _)| *who) {
                _ if policy.admission != Admission::Due => {}
                Some(who) => {
                    let owner = owner.filter(|(_, id)| id.instance == who.instance);
                    let name =
                        owner.map_or_else(|| format!("client.{}", who.instance), |(it, _)| describe(it));
                    policy.admission = Admission::Refused(name);
                    return Ok(None);
                }
                None if doubtful.is_none() => policy.admission = Admission::Granted,
                None => {
                    let unanswered = roll.silent.iter().copied().chain(doubtful.map(|(_, id)| id));
                    policy.await_answers(unanswered.map(|id| id.instance));
                }
            }
        }
        drop(waiter);
        let Some((owner, id)) = doubtful else { return Ok(None) };
        if roll.has(id) {
            return Ok(Some(RETRY));
        }
        let pause = self.doubt_watchers(rq, requested, Some(id), waits_for_space).await?;
        if pause.is_none() {
            if !self.policy().wants_for_writer() {
                return Ok(None);
            }
            self.break_lock(rq, owner, &info, false).await?;
        }
        Ok(Some(pause.unwrap_or_default()))
    }

    /// Whether the node may change data. False until [`Owner::arrive`] has decided.
    ///
    /// # Errors
    /// [`Error::SecondWriter`].
    pub(crate) fn check_admission(&self) -> Result<bool, Error> {
        let admission = self.policy().admission();
        match admission {
            Admission::Refused(user) => Err(Error::SecondWriter { image: self.header.text(), user }),
            admission => Ok(admission == Admission::Granted),
        }
    }
}
