// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One writer: finds the clients that opened the image earlier. Source: RBD format document, section 12.10.
//!
//! The map option `exclusive` keeps out the clients that come later, and takes nothing from a client that was
//! there before. A *roll call* finds the earlier clients, and asks nobody for the lock. A *newcomer* is
//! refused if one of them is known to write. A watch alone may be that of an idle VM or of a reader. So its
//! client refuses no newcomer, and gets the lock whenever it asks.

use std::time::{Duration, Instant};

use super::acquire::{client_of, describe, ROLL_CALL_TIMEOUT};
use super::lock::State;
use super::policy::{Refusal, Role};
use super::Owner;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::notify::{decode_response, ClientId, Message, Reply};
use crate::driver::rbd::jobs::RETRY;
use crate::errno::Errno;
use crate::host::Request;

impl Role {
    /// The result in the acknowledgement; `None` for an empty one.
    pub(crate) fn answer(self) -> Option<Result<(), Errno>> {
        match self {
            Self::Reader => Some(Ok(())),
            Self::Writer => Some(Err(Errno::EBUSY)),
            Self::Alone => Some(Err(Errno::from_code(libc::ETXTBSY))),
            Self::Keeper => Some(Err(Errno::EROFS)),
            Self::Unknown => None,
        }
    }

    fn decode(payload: &[u8]) -> Self {
        match decode_response(payload).ok().flatten().map(i32::saturating_neg) {
            Some(0) => Self::Reader,
            Some(libc::EBUSY) => Self::Writer,
            Some(libc::ETXTBSY) => Self::Alone,
            Some(libc::EROFS) => Self::Keeper,
            _ => Self::Unknown,
        }
    }
}

/// The watchers that a roll call has found.
pub(super) struct Roll {
    pub(super) answered: Vec<(ClientId, Role)>,
    pub(super) silent: Vec<ClientId>,
}

impl Roll {
    pub(super) fn has(&self, id: ClientId) -> bool {
        self.silent.contains(&id) || self.answered.iter().any(|(who, _)| *who == id)
    }
}

impl Owner {
    /// Asks all watchers for their roles. `None` if this client is not among them: then others may be
    /// missing, too.
    pub(super) async fn roll(&self, rq: &Request) -> Result<Option<Roll>, Error> {
        let answers = self.header.notify(rq, &Message::RollCall, ROLL_CALL_TIMEOUT).await;
        let reply = Reply::decode(answers.bytes())?;
        let answered = reply.acks.iter().map(|(who, payload)| (*who, Role::decode(payload))).collect();
        let is_whole = self.client().is_some_and(|client| reply.was_watching(client));
        Ok(is_whole.then_some(Roll { answered, silent: reply.timeouts }))
    }

    /// Makes the roll call, unless that was done for the node's writer. Returns a pause if it has to be
    /// repeated: the lock's owner has not answered a newcomer, and is either dead or slow; a full pool may
    /// hide other clients from a newcomer; or this client has no watch.
    ///
    /// # Errors
    /// `EROFS` if a newcomer is refused; as [`Owner::doubt_watchers`].
    pub(crate) async fn call_roll(
        &self,
        rq: &Request,
        waits_for_space: bool,
    ) -> Result<Option<Duration>, Error> {
        self.check_not_refused()?;
        if self.policy().has_called_roll() {
            return Ok(None);
        }
        // A replay of the journal acquires the lock before the node has a writer.
        let is_newcomer = self.policy().is_newcomer() && self.lock.state() != State::Locked;
        let info = if is_newcomer { Some(self.header.lock_info(rq).await?) } else { None };
        let requested = Instant::now();
        let Some(roll) = self.roll(rq).await? else { return Ok(Some(RETRY)) };
        // A client that has not answered has no role.
        let answered = roll.answered.iter().map(|(who, role)| (who.instance, Some(*role)));
        let others: Vec<_> = answered
            .chain(roll.silent.iter().map(|who| (who.instance, None)))
            .filter(|(instance, role)| !self.header.is_own(*instance) && *role != Some(Role::Reader))
            .collect();
        if let Some(info) = info {
            let owner = info.auto_owner().and_then(|(owner, _)| {
                let is_owner = |instance: &u64| u64::try_from(owner.entity.number) == Ok(*instance);
                others
                    .iter()
                    .find(|(instance, _)| is_owner(instance))
                    .map(|(_, role)| (describe(owner), *role))
            });
            let writer = others
                .iter()
                .find(|(_, role)| matches!(role, Some(Role::Writer | Role::Alone | Role::Keeper)));
            let writer = writer.map(|(instance, role)| (format!("client.{instance}"), *role));
            // librbd may have taken the lock while this client waited for space, as `rbd snap purge` does.
            let is_later = self.policy().has_found_no_owner();
            let refuses = |role: Role| !is_later || role != Role::Unknown;
            // The owner comes first, as the lock has its address.
            match owner.clone().filter(|(_, role)| role.is_some_and(refuses)).or(writer) {
                Some((name, Some(Role::Keeper))) => return Err(self.refuse(Refusal::Kept(name))),
                Some((name, _)) => return Err(self.refuse(Refusal::InUse(name))),
                None => {}
            }
            if let Some((name, None)) = owner {
                *self.other_owner.lock() = Some(name);
                return Ok(Some(RETRY));
            }
            let is_absent = |id: &ClientId| !self.header.is_own(id.instance) && !roll.has(*id);
            let absent = info.auto_owner().map(client_of).filter(is_absent);
            if absent.is_none() {
                self.policy().find_no_owner();
            }
            if let Some(pause) = self.doubt_watchers(rq, requested, absent, waits_for_space).await? {
                return Ok(Some(pause));
            }
        }
        self.header.stats.event(format_args!("{} other clients were there first", others.len()));
        self.policy().set_earlier(others.into_iter().map(|(instance, _)| instance).collect());
        Ok(None)
    }

    /// Records a refusal, and returns its error.
    pub(super) fn refuse(&self, refusal: Refusal) -> Error {
        self.policy().refuse(&refusal);
        self.error_of(refusal)
    }

    fn error_of(&self, refusal: Refusal) -> Error {
        let image = self.header.text();
        match refusal {
            Refusal::Kept(holder) => Error::LockRefused { image, holder, errno: Errno::EROFS },
            Refusal::InUse(user) => Error::InUse { image, user },
        }
    }

    /// Checks that the node's writer was not refused.
    ///
    /// # Errors
    /// That refusal, as long as the setting is on.
    pub(crate) fn check_not_refused(&self) -> Result<(), Error> {
        let refusal = self.policy().refusal();
        refusal.map_or(Ok(()), |refusal| Err(self.error_of(refusal)))
    }
}
