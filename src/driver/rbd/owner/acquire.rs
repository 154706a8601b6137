// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Acquiring and releasing the exclusive lock. Source: RBD format document, section 12.
//!
//! Only the lock keeps two clients from damaging an image. So this client acquires it in three cases only:
//! the lock is free, its owner has released it, or its owner is provably dead and was blocklisted before the
//! lock was broken. A lock that a user has set is never touched.

use std::ffi::CString;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::fence::Intent;
use super::lock::{Cookie, Event, State};
use super::policy::{Holder, Motive, Occasion, Step};
use super::{Owner, trust};
use crate::backend::rados::{Canceller, ReadOp};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::cluster::share;
use crate::driver::rbd::error::{Error, Rival, is_full};
use crate::driver::rbd::format::lock::{self, Info, Locker};
use crate::driver::rbd::format::notify::{ClientId, Message, Reply, decode_response};
use crate::driver::rbd::format::roll_call::{Card, Role};
use crate::driver::rbd::jobs::{Job, RETRY};
use crate::driver::rbd::restart::Restart;
use crate::errno::{Errno, ToErrno};
use crate::host::{Request, clock, spawn_blocking};

/// How long the other clients have to answer `RequestLock`, in milliseconds.
const REQUEST_TIMEOUT: u64 = 5000;
/// How long they have for any other notification, in milliseconds. librados counts whole seconds.
pub(super) const NOTIFY_TIMEOUT: u64 = 1000;
/// How long to wait for an owner that has promised to release the lock, before the request is repeated.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request for the lock is repeated after a refusal.
// DIVERGES: a short refusal fails no write. A mistaken `rbd rm` refuses while it looks for watchers. With
// librbd the write fails with EROFS. Test: `rbd_owner_that_refuses_for_a_moment_makes_no_write_fail`.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// For how long a dead owner is blocklisted at least. The entry names one process, and not its host.
// DIVERGES: librbd leaves the time to the monitors, whose default is an hour. A host that returns later
// overwrites flushed data. Test: `late_host_overwrites_nothing_after_the_default_time_of_the_monitors`.
const BLOCKLIST_SECONDS: u32 = 30 * 24 * 3600;
/// After how many handovers by the same client the user is warned. A migration and the way back take fewer.
const TURNS: u32 = 3;

/// The next step after an attempt to acquire the lock.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// This client has acquired the lock.
    Acquired,
    /// Try again after a notification about the lock, or after this timeout.
    Wait(Duration),
}

/// Try again at once.
pub(crate) const AGAIN: Next = Next::Wait(Duration::ZERO);

/// What the attempts of one acquisition have in common.
#[derive(Debug)]
pub(crate) struct Attempts {
    motive: Motive,
    /// The log has named the holder of a user's lock.
    has_named_holder: bool,
    /// An owner has promised to release the lock.
    is_promised: bool,
}

impl Attempts {
    /// Before the first attempt.
    pub(crate) fn new(motive: Motive) -> Self {
        Self { motive, has_named_holder: false, is_promised: false }
    }
}

impl Owner {
    /// Applies an event to the lock's state, and schedules the release of a lock that becomes stale. Returns
    /// the previous state.
    pub(crate) fn transition(&self, event: Event) -> State {
        let (before, after) = self.lock.transition(event, &self.header.readiness);
        if after != before {
            self.header.stats.event(format_args!("the exclusive lock is {}", after.name()));
            self.header.stats.set_state(format_args!("lock {}", after.name()));
        }
        if after == State::Locked {
            *self.refused.lock() = None;
        } else if after == State::Disabled {
            // Only the owner can disable the feature. So without this client, its lock was broken.
            let is_broken = !self.trust.is_valid();
            self.notice_loss(self.trust.end() && is_broken);
        }
        if after.is_stale() && !before.is_stale() {
            if before == State::Releasing {
                // A release has just failed, so pause before the next attempt.
                self.jobs.add_after(Job::ReleaseStale, RETRY);
            } else {
                self.jobs.add(Job::ReleaseStale);
            }
        }
        before
    }

    /// Records that the cluster has named this client as the owner, in answer to a query of the time `asked`.
    pub(crate) fn trust_lock(&self, asked: u64) {
        self.trust.begin(trust::deadline(asked, self.settings.config().blocklist_expire_seconds));
    }

    /// Has the trust in the lock follow the watch, which a blocklisting ends. Does not block.
    pub(crate) fn follow_watch(&self) {
        let entry = self.settings.config().blocklist_expire_seconds;
        let confirmed = self.watcher.confirmed();
        self.trust.follow(confirmed.map(|at| trust::deadline(at, entry)));
        self.news.follow(if self.lock.state() == State::Disabled { confirmed } else { None });
    }

    /// Asks the cluster whether the lock is still this client's, unless it is trusted. The caller has locked
    /// the cookie.
    ///
    /// # Errors
    /// [`Error::Blocklisted`] if the lock was broken, or [`Restart::LockLost`] for a node that has only read;
    /// the librados error.
    pub(crate) async fn renew_trust(&self, rq: &Request) -> Result<(), Error> {
        let asked = clock::since_boot();
        if !self.trust.is_valid() {
            if self.find_own_cookie(rq).await?.is_none() {
                // In this order: a change that has begun must find the node down, or the trust over.
                self.notice_loss(self.trust.is_held());
                self.trust.end();
                return self.header.check_not_blocklisted().and(Err(Restart::LockLost.into()));
            }
            self.trust_lock(asked);
        }
        self.header.check_not_blocklisted()
    }

    /// Records that the cluster doesn't list this client as the owner. If the lock `was_held`, it was broken.
    // DIVERGES: a writer whose lock was broken stays down. librbd takes the lock again, and overwrites the
    // data of the VM's successor. Test: `rbd_writer_whose_lock_was_broken_with_its_watch_stays_down`.
    fn notice_loss(&self, was_held: bool) {
        if !was_held {
            return;
        }
        self.transition(Event::Contest);
        if !self.policy().has_only_read() && !self.header.readiness.has(Reason::Blocklisted) {
            self.stay_down("has lost its exclusive lock, and stays down for writes: the lock was broken");
        }
    }

    /// Records that another client has the lock of the object map, and so may own that of the image. This
    /// client writes nothing until the cluster has confirmed its lock.
    pub(crate) fn lose_lock(&self) {
        if self.transition(Event::Contest) == State::Locked {
            self.header.stats.warning(&format!(
                "rbd image '{}' may have lost its exclusive lock to another client, and checks that before \
                 the next write",
                self.header.text()
            ));
        }
    }

    /// One attempt to acquire the lock: locks it if it is free, and otherwise follows [`Motive::step`].
    ///
    /// # Errors
    /// For [`Step::Fail`], `EBUSY` beside a user and `EROFS` beside a client; `EROFS` if the owner refuses,
    /// or a newcomer is refused; `EACCES` without the permission to blocklist a dead owner; `ECANCELED` if a
    /// claim has ended; `ENOSPC` unless [`Motive::waits_for_space`]; the librados error.
    pub(crate) async fn try_acquire(
        &self,
        rq: &Request,
        watch: u64,
        cookie: &mut Cookie,
        attempts: &mut Attempts,
    ) -> Result<Next, Error> {
        let (motive, withholds_lock) = (attempts.motive, self.policy().withholds_lock());
        if motive == Motive::Claim && !withholds_lock {
            return Err(Errno::ECANCELED.into());
        }
        let waits_for_space = motive.waits_for_space(self.settings.config().aborts_on_full);
        self.policy().check_admission()?;
        let occasion = Occasion { is_for_write: !motive.is_optional(), waits_for_space };
        if self.policy().is_judged_before(motive)
            && let Some(pause) = self.call_roll(rq, occasion, ()).await?
        {
            return Ok(Next::Wait(pause));
        }
        let may_wait = !motive.is_optional() || withholds_lock;
        let info = self.header.lock_info(rq).await?;
        *self.other_owner.lock() = info.lockers.first().map(describe);
        if self.own_cookie(&info).is_none() && self.trust.end() {
            *cookie = None;
            self.notice_loss(true);
            self.header.check_not_blocklisted()?;
        }
        // An optional attempt takes only a free lock, and a read may be waiting for it.
        let may_take = info.lockers.is_empty() || !motive.is_optional() && self.own_cookie(&info).is_none();
        if may_take && self.fence.is_due() {
            self.confirm_siblings(rq, Intent::Lock).await?;
        }
        if info.lockers.is_empty() {
            *cookie = None;
            return self.acquire_if_free(rq, watch, cookie, may_wait).await;
        }
        let Some((owner, owners_watch)) = info.auto_owner() else {
            *cookie = None;
            let (error, step) = (self.held_by_user(&info), motive.step(Holder::User));
            if step == Step::Wait && !mem::replace(&mut attempts.has_named_holder, true) {
                self.header.stats.warning(&format!("rbd: writes wait, as {error}"));
            }
            // Nobody notifies the removal of a user's lock.
            return if step == Step::Fail { Err(error) } else { Ok(Next::Wait(RETRY)) };
        };
        let owner_id = client_of((owner, owners_watch));
        let is_own = self.header.is_own(owner_id.instance);
        // Another node of this process is the same tool.
        let is_same_tool = motive == Motive::Growth && share::is_of_this_process(owner_id.instance);
        let motive = if is_same_tool { Motive::Write } else { motive };
        if motive.is_optional() {
            return Ok(Next::Wait(RETRY));
        }
        if !is_own {
            *cookie = None;
        } else if owners_watch == watch {
            *cookie = Some(watch);
            return Ok(Next::Acquired);
        }
        let is_foreign = !is_own && !self.fence.is_live_sibling(owner_id.instance);
        if is_foreign && self.policy().doubt_owner(owner_id.instance) {
            return Ok(AGAIN);
        }
        let (client, requested) = (self.header.client(watch), Instant::now());
        let is_request = motive.step(Holder::Live) == Step::Request;
        // The reply to any notification lists the watchers, and says which are silent.
        let (message, timeout) = if is_request {
            self.header.stats.event(format_args!("the lock is requested from {}", describe(owner)));
            (Message::RequestLock(client), REQUEST_TIMEOUT)
        } else {
            (Message::RollCall(Card::of(Role::Reader)), NOTIFY_TIMEOUT)
        };
        let answers = self.header.notify(rq, &message, timeout).await;
        let reply = Reply::decode(answers.bytes())?;
        // A list of watchers without this client proves nothing.
        if !reply.was_watching(client) {
            return Ok(Next::Wait(RETRY));
        }
        if let Some(answer) = reply.owner_answer().filter(|_| is_request) {
            return self.follow_answer(decode_response(answer)?.unwrap_or(0), owner, owner_id, attempts);
        }
        let is_idle =
            |(who, ack): &(ClientId, &[u8])| *who == owner_id && Card::from_answer(ack).role == Role::Idle;
        if motive == Motive::Growth && reply.acks.iter().any(is_idle) {
            // An export that has not written refuses nobody.
            attempts.motive = Motive::Write;
            return Ok(AGAIN);
        }
        let holder = match reply.was_watching(owner_id) {
            true if reply.timeouts.contains(&owner_id) => Holder::Silent,
            true => Holder::Live,
            false => Holder::Dead,
        };
        if holder == Holder::Dead
            && !is_own
            && let Some(pause) = self.doubt_watchers(rq, requested, Some(owner_id), waits_for_space).await?
        {
            return Ok(Next::Wait(pause));
        }
        let is_failed_target = holder == Holder::Silent && self.policy().is_failed_target(owner_id.instance);
        match motive.step(if is_failed_target { Holder::Dead } else { holder }) {
            Step::Skip | Step::Wait | Step::Request => Ok(Next::Wait(RETRY)),
            Step::Fail => {
                let (image, holder) = (self.header.text(), describe(owner));
                Err(match motive {
                    // The tool would request the lock for its tables, and so let its next run through.
                    Motive::Growth => self.refuse(Rival::Growth { image, holder }),
                    _ => Error::RollbackInUse { image, holder },
                })
            }
            // The lock of an earlier watch must never be free in between: an OSD may still execute a write of
            // this client that has timed out.
            Step::Break if is_own => {
                *cookie = Some(watch);
                let is_renewed = self.set_cookie(rq, &owner.cookie, watch).await?;
                Ok(if is_renewed { Next::Acquired } else { AGAIN })
            }
            Step::Break if self.fence.is_live_sibling(owner_id.instance) => Ok(Next::Wait(RETRY)),
            Step::Break if self.break_lock(rq, owner, &info, may_wait).await? => {
                self.acquire_if_free(rq, watch, cookie, may_wait).await
            }
            Step::Break => Ok(AGAIN),
        }
    }

    /// The next step after the owner has answered `RequestLock` with `code`.
    fn follow_answer(
        &self,
        code: i32,
        owner: &Locker,
        id: ClientId,
        attempts: &mut Attempts,
    ) -> Result<Next, Error> {
        if code == 0 {
            if !mem::replace(&mut attempts.is_promised, true) && !self.policy().is_read_only {
                self.count_turn(owner, id.instance);
            }
            return Ok(Next::Wait(RELEASE_TIMEOUT));
        }
        // After any other error the owner releases the lock later. `rbd group snap create` first makes the
        // snapshots of all images of the group.
        let is_refused = code.saturating_neg() == libc::EROFS;
        if is_refused && (attempts.motive == Motive::Claim || self.has_refused_long(id)) {
            let rival = Rival::Keeper { image: self.header.text(), user: describe(owner) };
            // `rbd` commands keep the lock for a while, so only a claim is refused for good.
            let is_claiming = self.policy().withholds_lock();
            return Err(if is_claiming { self.refuse(rival) } else { rival.into() });
        }
        Ok(Next::Wait(RETRY))
    }

    /// The error for a lock that a user has set.
    pub(super) fn held_by_user(&self, info: &Info) -> Error {
        let holder = info.lockers.first().map_or_else(|| "nobody".to_owned(), describe);
        Error::LockHeld { image: self.header.text(), holder }
    }

    /// Records a refusal by another client. True once that has refused for [`REFUSAL_TIMEOUT`].
    fn has_refused_long(&self, owner: ClientId) -> bool {
        let mut refused = self.refused.lock();
        refused.take_if(|(other, _)| *other != owner);
        refused.get_or_insert_with(|| (owner, Instant::now())).1.elapsed() >= REFUSAL_TIMEOUT
    }

    /// Counts that a client hands the lock over on request, and warns once at most.
    // DIVERGES: a lock that goes back and forth gives a warning. librbd says nothing.
    // Test: `rbd_lock_that_goes_back_and_forth_gives_each_writer_one_warning`.
    fn count_turn(&self, other: &Locker, instance: u64) {
        let mut last = self.turns.lock();
        let turns = if last.0 == instance || last.1 >= TURNS { last.1.saturating_add(1) } else { 1 };
        *last = (instance, turns);
        if turns != TURNS {
            return;
        }
        self.header.stats.warning(&format!(
            "rbd image '{}' passes its exclusive lock back and forth with {}. If that is a second VM, stop \
             one of them: together they destroy the file system. The setting \
             rbd_default_map_options=exclusive prevents this",
            self.header.text(),
            describe(other)
        ));
    }

    /// Acquires the lock if it is free. `may_wait` lets it wait in a full pool.
    async fn acquire_if_free(
        &self,
        rq: &Request,
        watch: u64,
        cookie: &mut Cookie,
        may_wait: bool,
    ) -> Result<Next, Error> {
        self.transition(Event::Acquire);
        let call = lock::lock(&lock::auto_cookie(watch), lock::AUTO_TAG);
        let result = match self.header.try_call(rq, &call, may_wait).await {
            Err(errno) if errno.is_denied() || is_full(errno) && !may_wait => return Err(errno.into()),
            Err(errno) if errno == Errno::EBUSY => return Ok(AGAIN),
            // An existing lock is held by exactly this client and watch.
            Err(errno) if errno != Errno::EEXIST => Err(errno.into()),
            _ => Ok(Next::Acquired),
        };
        // After an error, too: the OSD may have granted the lock although its reply was lost.
        *cookie = Some(watch);
        result
    }

    /// Breaks the lock of a dead owner. `seen` is the lock info from before the owner was notified. False if
    /// another client has broken or acquired the lock meanwhile.
    pub(super) async fn break_lock(
        &self,
        rq: &Request,
        owner: &Locker,
        seen: &Info,
        may_wait: bool,
    ) -> Result<bool, Error> {
        // The owner may be the successor of a sibling.
        self.confirm_siblings(rq, Intent::Lock).await?;
        if self.header.lock_info(rq).await? != *seen {
            return Ok(false);
        }
        // Or that of this node.
        self.header.check_not_blocklisted()?;
        self.header.stats.event(format_args!("blocklisting {}, to break its lock", describe(owner)));
        // The blocklist fences the owner's writes that are still in flight.
        let address = CString::new(owner.address.to_string()).map_err(|_| Errno::EIO)?;
        let cluster = Arc::clone(self.header.pool.cluster());
        let seconds = self.settings.config().blocklist_expire_seconds.max(BLOCKLIST_SECONDS);
        let blocklisted = spawn_blocking(rq, move || cluster.blocklist(&address, seconds)).await?;
        blocklisted.map_err(|errno| Error::Blocklist {
            image: self.header.text(),
            holder: describe(owner),
            errno,
        })?;
        match self.header.try_call(rq, &lock::break_lock(owner.entity, &owner.cookie), may_wait).await {
            Err(errno) if errno != Errno::ENOENT => Err(errno.into()),
            _ => Ok(true),
        }
    }

    /// Releases this client's lock in the cluster. Returns false if `cookie` says that there is none.
    ///
    /// # Errors
    /// If the cluster may still list this client as the owner.
    pub(crate) async fn unlock(&self, rq: &Request, cookie: &mut Cookie) -> Result<bool, Errno> {
        self.trust.release(async |was_held| self.send_unlock(rq, cookie, was_held).await).await
    }

    async fn send_unlock(&self, rq: &Request, cookie: &mut Cookie, was_held: bool) -> Result<bool, Errno> {
        let Some(watch) = *cookie else {
            self.notice_loss(was_held);
            return Ok(false);
        };
        let unlock = async |watch| self.header.call(rq, &lock::unlock(&lock::auto_cookie(watch))).await;
        let mut unlocked = unlock(watch).await;
        // A cookie update whose reply was lost may or may not have changed the cookie.
        if unlocked == Err(Errno::ENOENT) {
            unlocked = match self.find_own_cookie(rq).await {
                Ok(Some(watch)) => unlock(watch).await,
                other => other.map(|_| self.notice_loss(was_held)),
            };
        }
        // The next owner breaks the lock of a blocklisted client. A deleted pool has no lock.
        let is_over = |errno: Errno| [libc::ENOENT, libc::ESHUTDOWN, libc::ENODEV].contains(&errno.code());
        unlocked.or_else(|errno| if is_over(errno) { Ok(()) } else { Err(errno) })?;
        *cookie = None;
        Ok(true)
    }

    /// Asks the cluster whether this client owns the lock. If so, returns the watch handle in the lock's
    /// cookie.
    ///
    /// # Errors
    /// The librados error.
    pub(crate) async fn find_own_cookie(&self, rq: &Request) -> Result<Cookie, Errno> {
        Ok(self.own_cookie(&self.header.lock_info(rq).await.map_err(|error| error.errno())?))
    }

    /// The watch handle in the cookie, if the lock is this client's.
    pub(crate) fn own_cookie(&self, info: &Info) -> Cookie {
        info.auto_owner().map(client_of).filter(|id| self.header.is_own(id.instance)).map(|id| id.handle)
    }

    /// Replaces the cookie `old` by that of `watch`. False if this client has no lock with that cookie.
    async fn set_cookie(&self, rq: &Request, old: &[u8], watch: u64) -> Result<bool, Errno> {
        match self.header.call(rq, &lock::set_cookie(old, lock::AUTO_TAG, &lock::auto_cookie(watch))).await {
            Err(errno) if errno == Errno::EBUSY || errno == Errno::ENOENT => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Names `watch` in a lock that this client has owned all along, in one step with the check of that.
    /// False if the lock is not its own.
    ///
    /// # Errors
    /// The librados error.
    pub(crate) async fn confirm_lock(
        &self,
        rq: &Request,
        watch: u64,
        cookie: &mut Cookie,
    ) -> Result<bool, Errno> {
        *cookie = self.find_own_cookie(rq).await?;
        let Some(old) = cookie.filter(|old| *old != watch) else { return Ok(cookie.is_some()) };
        *cookie = self.set_cookie(rq, &lock::auto_cookie(old), watch).await?.then_some(watch);
        Ok(cookie.is_some())
    }

    /// Asks the cluster whether this client owns the lock with its present watch, for no request. Unless this
    /// fails, a thread of the library calls `ended` with the answer, which is `EBUSY` for no.
    ///
    /// # Errors
    /// `ENOTCONN` without a watch; the library's.
    pub(crate) fn assert_locked(
        &self,
        canceller: &Canceller,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) -> Result<(), Errno> {
        let watch = self.watcher.working_handle().ok_or(Errno::from_code(libc::ENOTCONN))?;
        let call = lock::assert_locked(&lock::auto_cookie(watch), lock::AUTO_TAG);
        let op = ReadOp::new()?.exec(call.class, call.method, &call.input);
        self.header.pool.ask_detached(&self.header.object, op, canceller, ended)
    }

    /// Puts the handle of a new watch into the lock's cookie, or detects that the lock was lost while this
    /// client had no watch.
    pub(crate) async fn renew_cookie(&self, rq: &Request, watch: u64) {
        let Ok(mut cookie) = self.cookie.write(rq).await else {
            self.transition(Event::Doubt);
            return;
        };
        let Some(old) = *cookie else { return };
        let asked = clock::since_boot();
        // A new watch may have the handle of the old one.
        let renewed = if old == watch {
            self.find_own_cookie(rq).await.map(|own| own == Some(watch))
        } else {
            self.set_cookie(rq, &lock::auto_cookie(old), watch).await
        };
        if renewed == Ok(true) {
            *cookie = Some(watch);
            if self.trust.is_held() {
                self.trust_lock(asked);
            }
        } else {
            // If the cookie differs, the lock was broken, or the reply to an earlier update was lost.
            self.transition(if renewed.is_ok() { Event::Contest } else { Event::Doubt });
        }
    }

    /// Notifies the other clients of a change of the lock. A client that misses the notification finds out
    /// when it queries the lock.
    pub(crate) async fn notify_lock(&self, rq: &Request, message: impl FnOnce(ClientId) -> Message) {
        if let Some(client) = self.client() {
            drop(self.header.notify(rq, &message(client), NOTIFY_TIMEOUT).await);
        }
    }

    /// Gives a final result to each requester that must not do its operation itself. Call this before the
    /// lock is released.
    pub(crate) async fn complete_requests_with_key(&self, rq: &Request) {
        for (request, result) in self.requests.results_before_release() {
            let result = result.map_or_else(Errno::to_ret, |()| 0);
            drop(self.header.notify(rq, &Message::AsyncComplete { request, result }, NOTIFY_TIMEOUT).await);
        }
    }

    /// The id by which the image's other clients know this client; `None` without a watch.
    pub(crate) fn client(&self) -> Option<ClientId> {
        self.watcher.handle().map(|watch| self.header.client(watch))
    }
}

/// The id by which the image's other clients know an [`Info::auto_owner`].
pub(super) fn client_of((owner, handle): (&Locker, u64)) -> ClientId {
    ClientId { instance: u64::try_from(owner.entity.number).unwrap_or(0), handle }
}

/// The name and address of a locker, for messages.
pub(super) fn describe(locker: &Locker) -> String {
    format!("client.{} at {}", locker.entity.number, locker.address)
}
