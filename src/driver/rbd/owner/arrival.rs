// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The *roll call* of a node that gets a writer: it finds the clients that were there first, and asks nobody
//! for the lock. Source: RBD format document, section 12.10.
//!
//! Two nodes that arrive at the same moment may both be refused, as with locks on files. A watch alone may be
//! that of an idle VM or of a reader. So its client refuses nobody, and gets the lock whenever it asks.

use std::time::{Duration, Instant};

use super::Owner;
use super::acquire::{NOTIFY_TIMEOUT, client_of, describe};
use super::policy::Role;
use crate::driver::rbd::error::{Error, Rival};
use crate::driver::rbd::format::lock::Info;
use crate::driver::rbd::format::notify::{ClientId, Message, Reply, decode_response};
use crate::driver::rbd::jobs::RETRY;
use crate::host::Request;

/// The result with which a client acknowledges a roll call. Any other acknowledgement is [`Role::Unknown`].
const ANSWERS: [(Role, i32); 4] = [
    (Role::Reader, 0),
    (Role::Writer, -libc::EBUSY),
    (Role::Alone, -libc::ETXTBSY),
    (Role::Keeper, -libc::EROFS),
];

impl Role {
    /// The result in the acknowledgement; `None` for an empty one.
    pub(crate) fn answer(self) -> Option<i32> {
        ANSWERS.iter().find(|(role, _)| *role == self).map(|(_, result)| *result)
    }

    fn decode(payload: &[u8]) -> Self {
        let answer = decode_response(payload).ok().flatten();
        ANSWERS.iter().find(|(_, result)| Some(*result) == answer).map_or(Self::Unknown, |(role, _)| *role)
    }
}

impl Owner {
    /// Makes the roll call as far as it is due, and decides on the admission. Returns a pause if that has to
    /// be repeated: the lock's owner is silent, and so is dead or slow; a full pool may hide other clients;
    /// or this client has no watch. Drops `waiter` before it waits for a dead owner. Needs no guard.
    ///
    /// # Errors
    /// `EROFS` if another client refuses the node; as [`Owner::doubt_watchers`] and [`Owner::break_lock`].
    // DIVERGES: a second writer is refused unless both share the image. With librbd both write in turn.
    // Test: `rbd_second_writer_is_refused_unless_both_share`.
    pub(crate) async fn call_roll<T>(
        &self,
        rq: &Request,
        waits_for_space: bool,
        waiter: T,
    ) -> Result<Option<Duration>, Error> {
        self.policy().check_admission()?;
        let (is_judged, is_exclusive) = (self.policy().is_judged(), self.settings.config().is_exclusive);
        if is_exclusive && self.policy().earlier.is_some() {
            return Ok(None);
        }
        let info =
            if is_judged || !is_exclusive { self.header.lock_info(rq).await? } else { Info::default() };
        let is_other = |id: &ClientId| !self.header.is_own(id.instance);
        let owner = info.auto_owner().map(|owner| (owner.0, client_of(owner))).filter(|(_, id)| is_other(id));
        if !is_judged && !is_exclusive && owner.is_none() && !self.policy().is_activating() {
            return Ok(None);
        }
        *self.other_owner.lock() = owner.map(|(owner, _)| describe(owner));
        let requested = Instant::now();
        let answers = self.header.notify(rq, &Message::RollCall, NOTIFY_TIMEOUT).await;
        let reply = Reply::decode(answers.bytes())?;
        // A list of watchers without this client may lack others, too.
        if !self.client().is_some_and(|client| reply.was_watching(client)) {
            return Ok(Some(RETRY));
        }
        if is_judged != self.policy().is_judged() {
            return Ok(Some(Duration::ZERO));
        }
        let as_owner = |who: &ClientId| owner.filter(|(_, id)| id.instance == who.instance).map(|it| it.0);
        let mut roles: Vec<_> = reply.acks.iter().map(|(who, ack)| (*who, Role::decode(ack))).collect();
        roles.retain(|(who, role)| is_other(who) && *role != Role::Reader);
        // The owner comes first, as the lock has its address.
        roles.sort_by_key(|(who, _)| as_owner(who).is_none());
        let is_rival = |(who, role): &&_| self.policy().is_refused_by(who, *role, as_owner(who).is_some());
        if let Some((who, role)) = roles.iter().find(is_rival).filter(|_| is_judged) {
            // That client may be a newcomer that has yet to see its own refusal.
            if self.policy().is_returning() && !self.has_refused_long(*who) {
                return Ok(Some(RETRY));
            }
            let image = self.header.text();
            let user = as_owner(who).map_or_else(|| format!("client.{}", who.instance), describe);
            return Err(self.policy().refuse(match role {
                _ if !is_exclusive => Rival::Writer { image, user },
                Role::Keeper => Rival::Keeper { image, user },
                _ => Rival::Earlier { image, user },
            }));
        }
        let silent = || reply.timeouts.iter().copied().filter(is_other);
        self.policy().await_answers(silent().chain(owner.map(|(_, id)| id)));
        if let Some((owner, id)) = owner.filter(|_| silent().any(|who| as_owner(&who).is_some())) {
            let is_dead = self.policy().is_failed_target(id);
            let is_broken = is_dead && self.break_lock(rq, owner, &info, false).await?;
            return Ok(Some(if is_broken { Duration::ZERO } else { RETRY }));
        }
        let absent = owner.filter(|(_, id)| !reply.was_watching(*id));
        let _waiter = absent.is_none().then_some(waiter);
        if absent.is_none() && is_judged {
            self.policy().find_no_owner();
        }
        if absent.is_some() || is_judged && is_exclusive {
            let absent = absent.map(|(_, id)| id);
            if let Some(pause) = self.doubt_watchers(rq, requested, absent, waits_for_space).await? {
                return Ok(Some(pause));
            }
        }
        // A VM that restarts after its host was cut off may only read for a long time. The old VM has to be
        // blocklisted all the same before its host returns.
        if let Some((owner, _)) = absent.filter(|_| self.policy().wants_for_writer()) {
            return self.break_lock(rq, owner, &info, false).await.map(|_| Some(Duration::ZERO));
        }
        let earlier: Vec<_> = roles.iter().map(|(who, _)| *who).chain(silent()).collect();
        self.header.stats.event(format_args!("{} other clients were there first", earlier.len()));
        self.policy().admit(earlier);
        Ok(None)
    }
}
