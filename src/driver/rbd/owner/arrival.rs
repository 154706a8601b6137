// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The *roll call*, by which a writer finds the image's other writers. It asks nobody for the lock. This file
//! collects the answers, and does what the [policy](super::policy) concludes from them. Source: RBD format
//! document, section 12.10.

use std::time::{Duration, Instant};

use super::Owner;
use super::acquire::{NOTIFY_TIMEOUT, client_of, describe};
use super::fence::Intent;
use super::lock::State;
use super::policy::{Answer, Holder, Occasion, Roll, Verdict};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::cluster::share;
use crate::driver::rbd::error::{Error, Rival};
use crate::driver::rbd::format::lock::Info;
use crate::driver::rbd::format::notify::{ClientId, Message, Reply};
use crate::driver::rbd::format::roll_call::{Card, Role};
use crate::driver::rbd::jobs::{Job, RETRY};
use crate::host::{Request, qemu};

/// How many roll calls in a row QEMU's main loop may be waiting for.
const ATTEMPTS: usize = 4;

impl Owner {
    /// Makes the roll call as far as it is due, and decides on the admission. Returns a pause if that has to
    /// be repeated: the lock's owner doesn't answer; a full pool may hide other clients; or this client has
    /// no watch. Drops `waiter` before it waits for a dead owner. Needs no guard.
    ///
    /// # Errors
    /// `EROFS` if another client refuses the node; `ESHUTDOWN` if it stays down; as
    /// [`Owner::confirm_siblings`], [`Owner::doubt_watchers`] and [`Owner::break_lock`].
    // DIVERGES: a second writer is refused unless both share the image. With librbd both write in turn.
    // Test: `rbd_second_writer_is_refused_unless_both_share`.
    pub(crate) async fn call_roll<T>(
        &self,
        rq: &Request,
        occasion: Occasion,
        waiter: T,
    ) -> Result<Option<Duration>, Error> {
        // A node that stays down must neither refuse nor blocklist its successor.
        if self.header.readiness.has(Reason::Down) {
            self.header.check_not_blocklisted()?;
        }
        {
            let policy = self.policy();
            policy.check_admission()?;
            let is_due = policy.needs_call() || policy.watches_owner();
            if !is_due || policy.is_settled() {
                return Ok(None);
            }
        }
        let (mut waiter, backup) = (Some(waiter), self.policy().backup_claim());
        if self.fence.is_due() {
            self.confirm_siblings(rq, Intent::Lock).await?;
        }
        if self.policy().admit_by_unused_roll() {
            return Ok(None);
        }
        for _ in 0..ATTEMPTS {
            let info = self.header.lock_info(rq).await?;
            if self.other_owner_in(&info).is_none() && !self.policy().needs_call() {
                return Ok(None);
            }
            let requested = Instant::now();
            let Some(mut roll) = self.collect(rq, &info, backup).await? else { break };
            let mut verdict = self.policy().conclude(&roll, occasion.is_for_write);
            if verdict == Verdict::Verify {
                let absent = roll.owner.filter(|(_, holder)| *holder == Holder::Dead).map(|(owner, _)| owner);
                drop(waiter.take_if(|_| absent.is_some()));
                if let Some(pause) =
                    self.doubt_watchers(rq, requested, absent, occasion.waits_for_space).await?
                {
                    return Ok(Some(pause));
                }
                roll.is_complete = true;
                verdict = self.policy().conclude(&roll, occasion.is_for_write);
            }
            match (verdict, info.auto_owner()) {
                (Verdict::Admit, _) => {
                    let count = roll.answers.len().saturating_add(roll.silent.len());
                    self.header.stats.event(format_args!("a roll call finds {count} other clients"));
                    return Ok(None);
                }
                (Verdict::Refuse(rival), _) => return Err(self.refuse(self.name_rival(&rival, &info))),
                (Verdict::Repeat(pause), _) => rq.sleep(pause).await?,
                (Verdict::Wait(pause), _) => return Ok(Some(pause)),
                (Verdict::Break, Some(it)) if self.fence.is_live_sibling(client_of(it).instance) => break,
                (Verdict::Break, Some((owner, _))) => {
                    return self.break_lock(rq, owner, &info, false).await.map(|_| Some(Duration::ZERO));
                }
                (Verdict::Break | Verdict::Verify, _) => break,
            }
        }
        Ok(Some(RETRY))
    }

    fn other_owner_in(&self, info: &Info) -> Option<ClientId> {
        info.auto_owner().map(client_of).filter(|owner| !self.header.is_own(owner.instance))
    }

    /// Notifies the other clients. `info` is from before. `None` if this client had no watch: the list of
    /// watchers may lack others, too.
    async fn collect(&self, rq: &Request, info: &Info, backup: Option<Role>) -> Result<Option<Roll>, Error> {
        let owner = self.other_owner_in(info);
        *self.other_owner.lock() = owner.and(info.auto_owner()).map(|(owner, _)| describe(owner));
        let (card, roll) = self.policy().begin_call(backup);
        let answers = self.header.notify(rq, &Message::RollCall(self.sign(card)), NOTIFY_TIMEOUT).await;
        let reply = Reply::decode(answers.bytes())?;
        if !self.client().is_some_and(|client| reply.was_watching(client)) {
            return Ok(None);
        }
        let is_other = |client: &u64| !self.header.is_own(*client);
        let silent: Vec<u64> = reply.timeouts.iter().map(|who| who.instance).filter(is_other).collect();
        let holder = |owner: ClientId| match () {
            () if silent.contains(&owner.instance) => Holder::Silent,
            () if reply.was_watching(owner) => Holder::Live,
            () => Holder::Dead,
        };
        let acks = reply.acks.iter().filter(|(who, _)| is_other(&who.instance));
        Ok(Some(Roll {
            owner: owner.map(|owner| (owner, holder(owner))),
            answers: acks.map(|(who, ack)| self.identify(who.instance, Card::from_answer(ack))).collect(),
            silent,
            ..roll
        }))
    }

    fn sign(&self, card: Card) -> Card {
        Card { process: self.process.clone(), ..card }
    }

    /// Clusters number their clients independently, so the name of the process has to match, too.
    fn identify(&self, client: u64, card: Card) -> Answer {
        let is_local = share::is_of_this_process(client) && card.process == self.process;
        Answer { client, card, is_local }
    }

    fn name_rival(&self, rival: &Answer, info: &Info) -> Rival {
        let owner = info.auto_owner().filter(|owner| client_of(*owner).instance == rival.client);
        let mut user = owner.map_or_else(|| format!("client.{}", rival.client), |(owner, _)| describe(owner));
        if !rival.card.process.is_empty() {
            user = format!("{user} ({})", rival.card.process);
        }
        let image = self.header.text();
        match rival.card.role {
            _ if !self.settings.config().is_exclusive => Rival::Writer { image, user },
            Role::Keeper => Rival::Keeper { image, user },
            _ => Rival::Earlier { image, user },
        }
    }

    /// Records a refusal, and returns it. The node's rival needs the lock, unless it is a base too.
    pub(crate) fn refuse(&self, rival: Rival) -> Error {
        let error = self.policy().refuse(rival);
        if self.lock.state() == State::Locked && !self.policy().is_former_writers_base() {
            self.jobs.add(Job::Release);
        }
        error
    }

    /// The acknowledgement of another client's roll call. `is_dirty` looks at the cache, after that has
    /// stopped taking writes. Any thread; does not block.
    pub(crate) fn answer_roll_call(&self, client: u64, call: Card, is_dirty: impl Fn() -> bool) -> Vec<u8> {
        let (call, mut policy) = (self.identify(client, call), self.policy());
        if qemu::is_vm_running() {
            policy.run();
        }
        let card = policy.answer_roll_call(&call);
        let (gives_way, may_cache) = (policy.gives_way_to(&call.card), policy.may_cache());
        drop(policy);
        let is_dirty = !may_cache && card.role != Role::Reader && is_dirty();
        if is_dirty {
            self.jobs.add(Job::WriteBack);
        }
        if gives_way {
            self.jobs.add(Job::Release);
        }
        self.sign(Card { is_dirty, ..card }).to_answer()
    }
}
