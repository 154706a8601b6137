// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Taking the exclusive lock from the cluster, and giving it back. Source: RBD format document, section 12.
//!
//! Nothing but the lock stands between two clients and a damaged image. So there are three ways to it only: nobody has it, its owner has
//! given it back, or its owner is provably gone and was blocklisted before its lock was broken. A lock that a user has set is never
//! touched.

use std::ffi::CString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::lock::{Cookie, Event, State};
use super::Owner;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::lock::{self, Info, Locker};
use crate::driver::rbd::format::notify::{decode_response, ClientId, Message, Reply};
use crate::driver::rbd::jobs::{self, Job};
use crate::errno::{Errno, ToErrno};
use crate::host::{qemu, spawn_blocking, Request};

/// How long the others have to answer a request for the lock, in milliseconds.
const REQUEST_TIMEOUT: u64 = 5000;
/// How long the others have to acknowledge what they are told about the lock, in milliseconds.
const NOTIFY_TIMEOUT: u64 = 1000;
/// How long to wait for an owner that has promised to give the lock back, before it is asked again.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before an owner that hasn't answered is asked again.
const RETRY: Duration = Duration::from_secs(1);
/// How long an owner that refuses to give the lock back (`EROFS`) is asked again. One that has it for a maintenance operation may refuse, too,
/// and is done soon: a guest's write must not fail because of that.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// What to do about the lock next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// The cluster has given it to this client.
    Taken,
    /// Look again at once.
    Again,
    /// Look again after a notification about the lock, or after that time.
    Wait(Duration),
}

impl Owner {
    /// Notes what has happened to the lock.
    pub(crate) fn transition(&self, event: Event) -> State {
        let (before, after) = self.lock.transition(event, &self.header.readiness);
        if after.is_stale() && !before.is_stale() {
            if before == State::Releasing {
                // That was an attempt to settle it.
                self.jobs.add_after(Job::ReleaseStale, jobs::RETRY);
            } else {
                self.jobs.add(Job::ReleaseStale);
            }
        }
        before
    }

    /// Another client has the lock, or says so: this one writes nothing before it has taken it again.
    pub(crate) fn lose_lock(&self) {
        if self.transition(Event::Claim) == State::Locked {
            qemu::report_warning(&format!(
                "rbd image '{}' has lost its exclusive lock to another client, and takes it again before the next write",
                self.header.text()
            ));
        }
    }

    /// Looks who has the lock, and takes it, asks for it, or breaks it. `refused_since` is when its owner first refused to give it back.
    ///
    /// # Errors
    /// `EBUSY` for a lock that a user has set, `EROFS` if its owner refuses for longer than [`REFUSAL_TIMEOUT`], `EACCES` without the
    /// right to blocklist an owner that is gone; the cluster's.
    pub(crate) async fn try_take(
        &self,
        rq: &Request,
        watch: u64,
        cookie: &mut Cookie,
        refused_since: &mut Option<Instant>,
    ) -> Result<Next, Error> {
        let info = self.header.lock_info(rq).await?;
        if info.lockers.is_empty() {
            *cookie = None;
            return self.take_free(rq, watch, cookie).await;
        }
        let Some((owner, owners_watch)) = info.auto_owner() else {
            *cookie = None;
            // DIVERGES: a lock that a user has set is an error; the C driver waits until it is gone.
            let holder = info.lockers.first().map_or_else(|| "nobody".to_owned(), describe);
            return Err(Error::LockHeld { image: self.header.text(), holder });
        };
        let owner_id =
            ClientId { instance: u64::try_from(owner.entity.number).unwrap_or(0), handle: owners_watch };
        if !self.header.is_own(owner_id.instance) {
            *cookie = None;
        } else if owners_watch == watch {
            *cookie = Some(watch);
            return Ok(Next::Taken);
        }
        let client = self.header.client(watch);
        let answers = self.header.notify(rq, &Message::RequestLock(client), REQUEST_TIMEOUT).await;
        let reply = Reply::decode(answers.bytes())?;
        if !reply.was_watching(client) {
            // Every client that watches is in the reply, and that includes this one. So nobody was asked.
            return Ok(Next::Wait(RETRY));
        }
        if let Some(answer) = reply.owner_answer() {
            let code = decode_response(answer)?.unwrap_or(0);
            if code == 0 {
                return Ok(Next::Wait(RELEASE_TIMEOUT));
            }
            if code.saturating_neg() != libc::EROFS {
                // It gives the lock back later. `rbd group snap create` first makes the snapshots of all images of the group.
                return Ok(Next::Wait(RETRY));
            }
            if refused_since.get_or_insert_with(Instant::now).elapsed() < REFUSAL_TIMEOUT {
                return Ok(Next::Wait(RETRY));
            }
            let errno = Errno::from_code(code.saturating_neg());
            return Err(Error::LockRefused { image: self.header.text(), holder: describe(owner), errno });
        }
        if reply.was_watching(owner_id) {
            // The owner lives, or has died so lately that the cluster does not know yet.
            return Ok(Next::Wait(RETRY));
        }
        self.break_lock(rq, owner, &info).await
    }

    /// Takes the lock, if nobody has it.
    pub(crate) async fn take_free(
        &self,
        rq: &Request,
        watch: u64,
        cookie: &mut Cookie,
    ) -> Result<Next, Error> {
        match self.header.call(rq, &lock::lock(&lock::auto_cookie(watch), lock::AUTO_TAG)).await {
            Err(errno) if errno == Errno::EBUSY => Ok(Next::Again),
            // An existing lock is held by exactly this client and watch.
            Err(errno) if errno != Errno::EEXIST => {
                // The answer that was lost may have been a yes.
                *cookie = Some(watch);
                Err(errno.into())
            }
            _ => {
                *cookie = Some(watch);
                Ok(Next::Taken)
            }
        }
    }

    /// Breaks the lock of an owner that is gone. `seen` is what the cluster said of the lock before the owner was asked.
    async fn break_lock(&self, rq: &Request, owner: &Locker, seen: &Info) -> Result<Next, Error> {
        // Another client may have done it meanwhile.
        if self.header.lock_info(rq).await? != *seen {
            return Ok(Next::Again);
        }
        // Writes of the owner that are still on their way must never arrive. An earlier watch of this client is no such danger.
        if !self.header.is_own(u64::try_from(owner.entity.number).unwrap_or(0)) {
            let address = CString::new(owner.address.to_string()).map_err(|_| Errno::EIO)?;
            let cluster = Arc::clone(self.header.pool.cluster());
            let blocklisted = spawn_blocking(rq, move || cluster.blocklist(&address)).await?;
            blocklisted.map_err(|errno| Error::Blocklist {
                image: self.header.text(),
                holder: describe(owner),
                errno,
            })?;
        }
        match self.header.call(rq, &lock::break_lock(owner.entity, &owner.cookie)).await {
            Err(errno) if errno != Errno::ENOENT => Err(errno.into()),
            _ => Ok(Next::Again),
        }
    }

    /// Gives back the lock that the cluster has of this client. False if it had none.
    ///
    /// # Errors
    /// If it may still have one.
    pub(crate) async fn unlock(&self, rq: &Request, cookie: &mut Cookie) -> Result<bool, Errno> {
        let Some(watch) = *cookie else { return Ok(false) };
        let unlocked = match self.header.call(rq, &lock::unlock(&lock::auto_cookie(watch))).await {
            // A renewal of the watch that was not answered may or may not have changed the cookie.
            Err(errno) if errno == Errno::ENOENT => self.unlock_whatever_is_there(rq).await,
            done => done,
        };
        match unlocked {
            // The next owner breaks the lock of a blocklisted client.
            Err(errno) if errno.code() != libc::ESHUTDOWN => Err(errno),
            _ => {
                *cookie = None;
                Ok(true)
            }
        }
    }

    /// Gives back a lock that this client has under any other watch.
    async fn unlock_whatever_is_there(&self, rq: &Request) -> Result<(), Errno> {
        let Some(cookie) = self.find_own(rq).await? else { return Ok(()) };
        match self.header.call(rq, &lock::unlock(&lock::auto_cookie(cookie))).await {
            Err(errno) if errno != Errno::ENOENT => Err(errno),
            _ => Ok(()),
        }
    }

    /// Asks the cluster whether it has a lock of this client; by the handle of which watch.
    ///
    /// # Errors
    /// The cluster's.
    pub(crate) async fn find_own(&self, rq: &Request) -> Result<Cookie, Errno> {
        let info = self.header.lock_info(rq).await.map_err(|error| error.errno())?;
        let is_own = |owner: &Locker| self.header.is_own(u64::try_from(owner.entity.number).unwrap_or(0));
        Ok(info.auto_owner().filter(|(owner, _)| is_own(owner)).map(|(_, watch)| watch))
    }

    /// Puts the handle of a new watch into the cookie of the lock, or finds that the lock was lost while there was none.
    pub(crate) async fn renew_cookie(&self, rq: &Request, watch: u64) {
        let Ok(mut cookie) = self.cookie.write(rq).await else {
            self.transition(Event::Doubt);
            return;
        };
        let Some(old) = cookie.filter(|old| *old != watch) else { return };
        let (old, new) = (lock::auto_cookie(old), lock::auto_cookie(watch));
        match self.header.call(rq, &lock::set_cookie(&old, lock::AUTO_TAG, &new)).await {
            Ok(()) => *cookie = Some(watch),
            // The cookie is another one: the lock is another client's, or still this one's, if an earlier renewal was not answered.
            Err(errno) if errno == Errno::EBUSY || errno == Errno::ENOENT => self.lose_lock(),
            Err(_) => {
                self.transition(Event::Doubt);
            }
        }
    }

    /// Tells the other clients about the lock. Those that don't hear it find out by asking.
    pub(crate) async fn notify_lock(&self, rq: &Request, message: impl FnOnce(ClientId) -> Message) {
        if let Some(client) = self.client() {
            drop(self.header.notify(rq, &message(client), NOTIFY_TIMEOUT).await);
        }
    }

    /// This client, as the image's other clients know it; `None` if it watches nothing.
    pub(crate) fn client(&self) -> Option<ClientId> {
        self.watcher.handle().map(|watch| self.header.client(watch))
    }
}

/// Who has a lock, for messages.
fn describe(locker: &Locker) -> String {
    format!("client.{} at {}", locker.entity.number, locker.address)
}
