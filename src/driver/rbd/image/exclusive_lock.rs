// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Gives out guards under which the image may be changed, and acquires and releases the exclusive lock for
//! that, as the [policy](crate::driver::rbd::owner::policy) decides. Source: RBD format document, section 12.
//!
//! After an acquisition the header and the object map are read again. Before a release all dirty bytes are
//! written, and no operation is on its way to an OSD. While a journal has to be replayed, only the replay
//! gets guards; others get [`Restart::ReplayDue`]. The lock order is: the write context, then the cookie of
//! the exclusive lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::cache::Cache;
use super::objects::{Objects, Unmark};
use super::refresh::Refresh;
use super::state::{ExclusiveGuard, ImageState, Purpose, SharedGuard, WriteContext};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::notify::Message;
use crate::driver::rbd::jobs::Job;
use crate::driver::rbd::journal::{self, JournalHeader};
use crate::driver::rbd::owner::Owner;
use crate::driver::rbd::owner::acquire::{AGAIN, Attempts, Next};
use crate::driver::rbd::owner::fence::Intent;
use crate::driver::rbd::owner::lock::{Event, GRACE, State};
use crate::driver::rbd::owner::object_map::LockedMap;
use crate::driver::rbd::owner::policy::{Motive, Occasion, Release};
use crate::driver::rbd::refusal::{self, Access};
use crate::driver::rbd::restart::Restart;
use crate::errno::{Errno, ToErrno};
use crate::host::stats::{Count, Wait};
use crate::host::{Mutex, Request, RwLock, clock};
use crate::invariant::OrBroken;

/// How long the main loop waits for another client to release the lock. The time that the cluster takes to
/// answer does not count. A request in a coroutine waits as long as the owner lives.
// DIVERGES: the main loop gives up on an owner that keeps the lock. It may be a node of this process, which
// needs the main loop. The C driver blocks the monitor until the owner releases the lock.
// Test: `rbd_snapshot_gives_up_on_a_node_of_this_process_that_keeps_the_lock`.
const MAIN_LOOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an acquisition waits for a watch before it checks why there is none.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a guard for this purpose needs the lock.
fn motive_of(purpose: Purpose) -> Motive {
    match purpose {
        Purpose::Write | Purpose::Discard => Motive::Write,
        Purpose::Replay => Motive::Replay,
        Purpose::Rollback => Motive::Rollback,
        Purpose::Growth => Motive::Growth,
    }
}

/// The exclusive lock of an open image.
#[derive(Debug)]
pub(super) struct ExclusiveLock {
    state: Arc<ImageState>,
    objects: Arc<Objects>,
    cache: Arc<Cache>,
    refresh: Arc<Refresh>,
    /// How often this client has acquired the lock.
    ownership: AtomicU64,
    /// The last message about why nothing can be written.
    reported: Mutex<Option<String>>,
    /// Locked while block status tries to acquire the lock.
    status_attempt: RwLock<()>,
    /// Locked during [`Owner::call_roll`]. Lock order: before the write context.
    arrival: RwLock<()>,
    /// When the last attempt to prepare a write began that has timed out.
    timed_out: Mutex<Option<Instant>>,
}

impl ExclusiveLock {
    pub(super) fn new(
        state: Arc<ImageState>,
        objects: Arc<Objects>,
        cache: Arc<Cache>,
        refresh: Arc<Refresh>,
    ) -> Self {
        let (ownership, reported, timed_out) = Default::default();
        let (status_attempt, arrival) = (RwLock::new(()), RwLock::new(()));
        Self { state, objects, cache, refresh, ownership, reported, status_attempt, arrival, timed_out }
    }

    fn owner(&self) -> &Arc<Owner> {
        self.state.owner()
    }

    /// Takes a shared guard to change objects. The header is current then, and this client owns the lock if
    /// the image has one.
    ///
    /// # Errors
    /// Why nothing can be written.
    pub(super) async fn shared(&self, rq: &Request, purpose: Purpose) -> Result<SharedGuard<'_>, Error> {
        let guard = match self.state.try_shared() {
            Some(guard) => guard,
            // On the heap, which keeps the future of a write small.
            None => Box::pin(self.shared_if(rq, purpose, || true)).await?.or_broken()?,
        };
        self.owner().begin_write();
        Ok(guard)
    }

    /// Runs [`Owner::call_roll`] for no request. A refusal is left to whoever wants to write.
    ///
    /// # Errors
    /// Those of that function.
    pub(super) async fn arrive<T>(&self, rq: &Request, waiter: T) -> Result<Option<Duration>, Error> {
        let _turn = self.arrival.write(rq).await?;
        match self.owner().call_roll(rq, Occasion::BACKGROUND, waiter).await {
            Err(Error::Rival(_)) => Ok(None),
            result => result.inspect_err(|error| self.report(error)),
        }
    }

    /// Returns when no other writer can refuse this node any more, or after one roll call unless it `waits`.
    /// The caller has no guard.
    ///
    /// # Errors
    /// As [`Owner::call_roll`].
    pub(super) async fn admit(&self, rq: &Request, waits: bool) -> Result<(), Error> {
        let (owner, came, _waiting) = (self.owner(), Instant::now(), rq.wait_for(Wait::Lock));
        let waits_for_space = waits && !self.state.config().aborts_on_full;
        let attempts = async {
            while !owner.policy().check_admission()? {
                owner.policy().begin_change();
                let seen = owner.watcher.lock_notifications();
                self.working_watch(rq).await?;
                match owner.call_roll(rq, Occasion { is_for_write: true, waits_for_space }, ()).await? {
                    Some(pause) if waits => owner.watcher.wait_for_lock_notification(rq, seen, pause).await?,
                    _ => return owner.policy().check_admission().map(drop),
                }
            }
            Ok(())
        };
        let _turn = self.arrival.write(rq).await?;
        self.unless_timed_out(came, Box::pin(attempts)).await.inspect_err(|error| self.report(error))
    }

    /// Tries to acquire the lock for block status, which `has_map` if it would use the owner's object map.
    /// Concurrent queries wait for one attempt.
    ///
    /// # Errors
    /// As [`ExclusiveLock::acquire_optional`].
    pub(super) async fn acquire_for_status(&self, rq: &Request, has_map: bool) -> Result<(), Error> {
        let (owner, _attempt) = (self.owner(), self.status_attempt.write(rq).await?);
        let features = self.state.context().peek(|context| context.features);
        if features.is_some_and(|features| owner.policy().want_for_status(features, has_map)) {
            self.acquire_optional(rq).await?;
        }
        Ok(())
    }

    /// As [`ExclusiveLock::shared`], for work that another request may do meanwhile. `None` as soon as
    /// `is_needed` is false, so that the lock is not requested for nothing.
    ///
    /// A write must know each snapshot that was complete when the write came. With a watch, a notification
    /// has announced the snapshot. Without a watch, a read of the header that began after the write came has
    /// the snapshot, so one such read allows the write. Each way through the loop includes that read:
    ///
    /// - [`Refresh::block_unless_unchanged`] and [`Refresh::can_be_skipped`] compare the header. Requests
    ///   share a comparison only if it began after they came.
    /// - [`Refresh::block_for_refresh`] sets [`Reason::NeedsRefresh`] before the request queues for the
    ///   exclusive guard. Only a read that begins later clears the reason, and a failed read sets it again.
    ///   So if the reason is gone, an earlier request in the queue has read the header for this one.
    ///
    /// # Errors
    /// Why nothing can be written.
    pub(super) async fn shared_if(
        &self,
        rq: &Request,
        purpose: Purpose,
        is_needed: impl Fn() -> bool,
    ) -> Result<Option<SharedGuard<'_>>, Error> {
        let (readiness, came) = (&self.state.header().readiness, Instant::now());
        let mut has_refreshed = false;
        let _waiting = rq.wait_for(Wait::Lock);
        while is_needed() {
            self.state.header().check_not_blocklisted()?;
            self.state.follow_news();
            let guard = self.state.context().shared(rq, purpose).await?;
            let allowed =
                [(purpose == Purpose::Replay, Reason::NeedsReplay), (has_refreshed, Reason::WatchLost)];
            if readiness.is_ready_but_for_any(
                allowed.into_iter().filter_map(|(is_allowed, reason)| is_allowed.then_some(reason)),
            ) || purpose == Purpose::Discard && self.refresh.can_be_skipped(rq, &guard).await
            {
                self.renew_trust(rq, came).await?;
                return Ok(Some(guard));
            }
            drop(guard);
            let guard = match purpose {
                // A discard has compared the header already.
                Purpose::Discard | Purpose::Replay => Some(self.refresh.block_for_refresh(rq).await?),
                _ => self.refresh.block_unless_unchanged(rq).await?,
            };
            if let Some(mut guard) = guard {
                if !is_needed() {
                    break;
                }
                // An earlier request in the queue may have done the work.
                if !readiness.is_ready_but_for(Reason::WatchLost) {
                    self.unless_timed_out(came, Box::pin(self.make_ready(rq, &mut guard, purpose))).await?;
                }
            }
            has_refreshed = true;
        }
        Ok(None)
    }

    /// See [`Owner::renew_trust`]. Concurrent requests share the answer.
    pub(super) async fn renew_trust(&self, rq: &Request, came: Instant) -> Result<(), Error> {
        if self.owner().trust.is_valid() {
            return self.state.header().check_not_blocklisted();
        }
        let _cookie = self.owner().cookie.write(rq).await?;
        self.unless_timed_out(came, Box::pin(self.owner().renew_trust(rq))).await
    }

    /// Makes an attempt for a request that `came` at that time. The request shares the timeout of an attempt
    /// that began later, so that queued requests don't time out one after the other.
    async fn unless_timed_out(
        &self,
        came: Instant,
        attempt: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        if self.timed_out.lock().is_some_and(|begun| begun > came) {
            return Err(Errno::ETIMEDOUT.into());
        }
        let (begun, result) = (Instant::now(), attempt.await);
        if result.as_ref().is_err_and(|error| error.errno() == Errno::ETIMEDOUT) {
            *self.timed_out.lock() = Some(begun);
        }
        result
    }

    /// Takes the exclusive guard to change the header. Then this client owns the lock, the header is current,
    /// and all acknowledged writes are durable. Outside of coroutines the node has to be drained, as the
    /// waiting thread would have to complete the writes in flight.
    /// `None` if `is_needed` is false once writes are blocked.
    ///
    /// # Errors
    /// `EROFS` if the image is open for reading; why nothing can be changed.
    pub(super) async fn exclusive_if(
        &self,
        rq: &Request,
        purpose: Purpose,
        is_needed: impl Fn() -> bool,
    ) -> Result<Option<ExclusiveGuard<'_>>, Error> {
        if self.state.access() == Access::Read && purpose != Purpose::Replay && !self.state.is_serving() {
            return if is_needed() { Err(Errno::EROFS.into()) } else { Ok(None) };
        }
        let mut guard = self.state.context().block_writes(rq).await?;
        if !is_needed() {
            return Ok(None);
        }
        if self.owner().lock.state() == State::Disabled {
            // Another client may have changed the header, and its notification may not have arrived yet.
            self.state.require_refresh();
        }
        self.make_ready(rq, &mut guard, purpose).await?;
        self.renew_trust(rq, Instant::now()).await?;
        // Dirty bytes are newer than all entries of the journal.
        if purpose != Purpose::Replay {
            refusal::check_maintenance(guard.op_features)?;
            self.refresh.write_back(rq, &mut guard).await?;
            self.cache.check_not_lost()?;
        }
        self.objects.sender().wait_for_timed_out(rq).await?;
        Unmark { rq, objects: &self.objects, context: &guard }.refused().await?;
        Ok(Some(guard))
    }

    /// Writes all dirty bytes back, for a caller with the exclusive guard. Acquires the lock again if it was
    /// lost.
    ///
    /// # Errors
    /// The librados error; what could not be written stays dirty.
    pub(super) async fn write_back(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        while self.cache.is_dirty() {
            // The entry may have expired, and the state of the lock is outdated.
            self.renew_trust(rq, Instant::now()).await?;
            // Unless this client owns the lock, another one may have shrunk the image.
            if self.owner().lock.state() != State::Locked {
                self.make_ready(rq, context, Purpose::Write).await?;
            }
            match self.refresh.write_back(rq, context).await {
                Err(Error::Restart(Restart::LockLost)) => {}
                result => return result,
            }
        }
        Ok(())
    }

    /// Acquires the lock before any write needs it, if this client has to keep it. For the worker; blocks,
    /// but does not wait for an owner that has not answered the roll call: the worker tries again later.
    ///
    /// # Errors
    /// Why nothing can be written.
    pub(super) async fn claim(&self, rq: &Request) -> Result<(), Error> {
        let is_due = || self.owner().policy().withholds_lock() && !self.owner().lock.state().allows_writes();
        if is_due() && self.state.needs_replay() {
            journal::check_primary(rq, self.state.header()).await?;
        }
        if self.owner().policy().withholds_lock()
            && let Some(pause) = self.owner().call_roll(rq, Occasion::BACKGROUND, ()).await?
        {
            self.owner().jobs.add_after(Job::Claim, pause);
            return Ok(());
        }
        if !is_due() {
            return Ok(());
        }
        let mut guard = self.state.context().block_writes(rq).await?;
        self.refresh_for_write(rq, &mut guard).await?;
        if is_due() {
            // The first request replays the journal.
            self.acquire(rq, &mut guard, Motive::Claim).await?;
        }
        Ok(())
    }

    /// Ends a blocklisting, if the lock is still this client's: watches the header again, names the new watch
    /// in the lock, and reads what an acquisition reads. False if another client has broken the lock. The
    /// caller has no guard.
    ///
    /// # Errors
    /// The librados error.
    pub(super) async fn resume(&self, rq: &Request) -> Result<bool, Error> {
        let (owner, mut guard) = (self.owner(), self.state.context().block_writes(rq).await?);
        owner.transition(Event::Free);
        owner.watcher.revive(&owner.header);
        loop {
            let Some(watch) = owner.watcher.wait_for_watch(rq, WATCH_TIMEOUT).await? else {
                self.state.check_not_removed()?;
                // This fails if the client was blocklisted again.
                owner.find_own_cookie(rq).await?;
                owner.watcher.revive(&owner.header);
                continue;
            };
            let mut cookie = owner.cookie.write(rq).await?;
            if owner.watcher.working_handle() == Some(watch) {
                if !owner.confirm_lock(rq, watch, &mut cookie).await? {
                    return Ok(false);
                }
                break;
            }
        }
        // From here on the lock has a live owner again, which no client breaks.
        owner.header.readiness.set(Reason::Blocklisted, false);
        *self.reported.lock() = None;
        self.cache.reset_report();
        self.acquire(rq, &mut guard, Motive::Write).await.map(|()| true)
    }

    /// Refreshes, as far as that is needed.
    async fn refresh_for_write(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        self.state.header().check_not_blocklisted()?;
        if self.state.header().readiness.has(Reason::WatchLost) {
            self.state.require_refresh();
        }
        self.refresh.refresh_if_required(rq, context).await.inspect_err(|error| match *error {
            // That is how an OSD answers for a header that it can't decode.
            Error::Errno(errno) if errno == Errno::EIO => {
                self.report(&Error::Open {
                    image: self.state.header().text(),
                    what: "reading its header again",
                    errno,
                });
            }
            _ => self.report(error),
        })
    }

    /// Refreshes and acquires the lock, as far as that is needed.
    async fn make_ready(
        &self,
        rq: &Request,
        context: &mut WriteContext,
        purpose: Purpose,
    ) -> Result<(), Error> {
        self.refresh_for_write(rq, context).await?;
        let motive = motive_of(purpose);
        // The replay acquires the lock itself, unless the journal says that the image is not primary.
        let may_acquire = !self.state.needs_replay() || motive.precedes_replay();
        if may_acquire && !self.owner().lock.state().allows_writes() {
            self.acquire(rq, context, motive).await.inspect_err(|error| self.report(error))?;
            self.owner().policy().want(motive);
            *self.reported.lock() = None;
        }
        if !may_acquire || self.state.needs_replay() && motive != Motive::Replay {
            return Err(Restart::ReplayDue.into());
        }
        Ok(())
    }

    /// How often this client has acquired the lock. While the number stays, no other client has had the lock.
    pub(super) fn ownership(&self) -> u64 {
        self.ownership.load(Ordering::Acquire)
    }

    /// Whether this client has owned the lock ever since [`ExclusiveLock::ownership`] was `ownership`.
    pub(super) fn is_held_since(&self, ownership: u64) -> bool {
        self.owner().lock.state() == State::Locked && self.ownership() == ownership
    }

    /// Tells the user once why nothing can be written, as a request only returns an errno.
    pub(super) fn report(&self, error: &Error) {
        // A reader continues on a mirror's copy, and beside a client that keeps the lock.
        let is_harmless = self.state.access() == Access::Read && error.errno() == Errno::EROFS;
        if is_harmless || matches!(error, Error::Errno(_) | Error::Blocklisted(_)) {
            return;
        }
        let text = error.to_string();
        let mut last = self.reported.lock();
        if last.as_ref() != Some(&text) {
            self.state.stats().error(&text);
            *last = Some(text);
        }
    }

    /// Tries to acquire the lock until that succeeds or fails.
    ///
    /// # Errors
    /// As [`Owner::try_acquire`]; `EBUSY` if the main loop has waited for [`MAIN_LOOP_TIMEOUT`].
    async fn acquire(&self, rq: &Request, context: &mut WriteContext, motive: Motive) -> Result<(), Error> {
        debug_assert!(!motive.is_optional(), "{motive:?} must not wait for the lock");
        let (mut attempts, mut waited) = (Attempts::new(motive), Duration::ZERO);
        // A map from an earlier ownership is outdated.
        context.map = None;
        let repeat = async {
            while rq.is_coroutine() || waited <= MAIN_LOOP_TIMEOUT {
                self.owner().transition(Event::Acquire);
                let seen = self.owner().watcher.lock_notifications();
                let Some(watch) = self.working_watch(rq).await? else { continue };
                let Next::Wait(timeout) = self.try_acquire(rq, context, watch, &mut attempts).await? else {
                    return Ok(());
                };
                let begun = Instant::now();
                self.owner().watcher.wait_for_lock_notification(rq, seen, timeout).await?;
                waited = waited.saturating_add(begun.elapsed());
            }
            Err(Errno::EBUSY.into())
        };
        let acquired = repeat.await;
        if acquired.is_err() {
            self.give_up_acquiring(rq).await;
        }
        acquired
    }

    async fn try_acquire(
        &self,
        rq: &Request,
        context: &mut WriteContext,
        watch: u64,
        attempts: &mut Attempts,
    ) -> Result<Next, Error> {
        let mut cookie = self.owner().cookie.write(rq).await?;
        if self.owner().watcher.working_handle() != Some(watch) {
            // The watcher has renewed the cookie already, and would not do so again for a lock with the old
            // handle.
            return Ok(AGAIN);
        }
        let asked = clock::since_boot();
        let taken = self.owner().try_acquire(rq, watch, &mut cookie, attempts).await;
        drop(cookie);
        match taken? {
            Next::Acquired => self.post_acquire(rq, context, asked).await,
            next => Ok(next),
        }
    }

    /// Asks the siblings, reads the header and the object map as the last owner has left them, and then
    /// allows writes. The cluster has granted the lock after the time `asked`.
    async fn post_acquire(
        &self,
        rq: &Request,
        context: &mut WriteContext,
        asked: u64,
    ) -> Result<Next, Error> {
        self.ownership.fetch_add(1, Ordering::AcqRel);
        self.state.stats().add(Count::LockAcquisitions, 1);
        context.journal.iter().for_each(|journal| journal.abandon());
        // This may take long, so the cookie is unlocked meanwhile. The lock has to name a new watch soon, or
        // other clients take this one for dead.
        let owner = self.owner();
        let load = async {
            // A lock that was held all along proves that no successor has written.
            if !owner.trust.is_held() {
                owner.confirm_siblings(rq, Intent::Write).await?;
            }
            self.load(rq, context).await
        };
        let loaded = load.await;
        let mut cookie = owner.cookie.write(rq).await?;
        if owner.lock.state() == State::Disabled {
            // The feature was disabled meanwhile. If it is enabled again, nobody would release this lock.
            owner.unlock(rq, &mut cookie).await?;
            return loaded.map(|()| Next::Acquired);
        }
        if loaded.is_ok() && cookie.is_some() && *cookie == owner.watcher.working_handle() {
            // The cookie is still locked, so the next renewal of the watch finds the lock held.
            owner.trust_lock(asked);
            owner.transition(Event::Acquired);
            drop(cookie);
            owner.jobs.add(Job::NotifyAcquired);
            return Ok(Next::Acquired);
        }
        drop(cookie);
        // The watch was lost meanwhile, so other clients may have taken this one for dead. The next attempt
        // finds a lock that is kept.
        if loaded.is_err() || !owner.policy().withholds_lock() {
            self.unlock(rq, context).await;
        }
        loaded.map(|()| AGAIN)
    }

    /// Refreshes, and loads the object map. The caller has the exclusive guard, and the cluster has granted
    /// the lock.
    ///
    /// # Errors
    /// The librados error.
    pub(super) async fn load(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        self.state.advance_epoch();
        self.refresh.refresh(rq, context).await?;
        if context.features.contains(Features::OBJECT_MAP) {
            context.map = LockedMap::load(self.owner(), rq, context.flags, self.state.object_count()).await?;
        }
        Ok(())
    }

    /// Makes one attempt to acquire the lock, if this client misses it. Requests it from no owner. The caller
    /// has no guard.
    ///
    /// # Errors
    /// The librados error.
    pub(super) async fn acquire_optional(&self, rq: &Request) -> Result<(), Error> {
        let owner = self.owner();
        if !owner.policy().misses() {
            return Ok(());
        }
        let mut guard = self.state.context().block_writes(rq).await?;
        // The last owner may have demoted the image.
        self.refresh.refresh_if_required(rq, &mut guard).await?;
        if self.state.needs_replay() {
            journal::check_primary(rq, self.state.header()).await?;
        }
        let Some(watch) = owner.watcher.working_handle() else { return Ok(()) };
        // A new lock would pass for the proof that no other client has had it.
        owner.header.check_not_blocklisted()?;
        if !owner.policy().misses() {
            return Ok(());
        }
        owner.policy().want(Motive::Use);
        guard.map = None;
        let taken = self.try_acquire(rq, &mut guard, watch, &mut Attempts::new(Motive::Use)).await;
        if !matches!(taken, Ok(Next::Acquired)) {
            self.give_up_acquiring(rq).await;
        }
        taken.map(drop)
    }

    /// The handle of a working watch; waits for one that is being registered. `None` after [`WATCH_TIMEOUT`].
    ///
    /// # Errors
    /// Why there will be no watch; `ETIMEDOUT` after the user's timeout for operations, if there is one.
    async fn working_watch(&self, rq: &Request) -> Result<Option<u64>, Error> {
        if let Some(watch) = self.owner().watcher.working_handle() {
            return Ok(Some(watch));
        }
        let header = self.state.header();
        let op_timeout = header.pool.cluster().op_timeout();
        let watch =
            self.owner().watcher.wait_for_watch(rq, op_timeout.unwrap_or_default().max(WATCH_TIMEOUT)).await;
        header.check_not_blocklisted()?;
        self.state.check_not_removed()?;
        let watch =
            watch.map_err(|errno| Error::Open { image: header.text(), what: "watching it", errno })?;
        if watch.is_none() && op_timeout.is_some() {
            return Err(Errno::from_code(libc::ETIMEDOUT).into());
        }
        Ok(watch)
    }

    /// Ends an acquisition that has failed. The cluster may have granted the lock all the same.
    async fn give_up_acquiring(&self, rq: &Request) {
        let is_free = self.owner().cookie.write(rq).await.is_ok_and(|cookie| cookie.is_none());
        self.owner().transition(if is_free { Event::Free } else { Event::Doubt });
    }

    /// Releases a stale lock. A lock that this client keeps must not be free for a moment, so it is confirmed
    /// instead.
    ///
    /// # Errors
    /// As [`ExclusiveLock::release`].
    pub(super) async fn release_stale(&self, rq: &Request) -> Result<(), Error> {
        if self.owner().policy().withholds_lock() && self.state.header().check_not_blocklisted().is_ok() {
            // After a failure the lock is stale again, or another client's.
            let claimed = self.claim(rq).await;
            return claimed
                .or_else(|error| if self.owner().lock.state().is_stale() { Err(error) } else { Ok(()) });
        }
        self.release(rq, Release::Stale).await
    }

    /// Releases the lock when the writes in flight have completed, if the reason still holds, and notifies
    /// the other clients. After a request writes stay blocked for [`GRACE`], or until another client has
    /// acquired the lock. Blocks.
    ///
    /// # Errors
    /// If dirty bytes can't be written; then the lock stays.
    pub(super) async fn release(&self, rq: &Request, reason: Release) -> Result<(), Error> {
        let mut guard = self.state.context().block_writes(rq).await?;
        self.write_back(rq, &mut guard).await?;
        let owner = self.owner();
        let seen = owner.watcher.lock_notifications();
        if owner.policy().releases(reason) && self.unlock(rq, &mut guard).await {
            let grace = if reason == Release::Requested { GRACE } else { Duration::ZERO };
            owner.notify_lock(rq, Message::ReleasedLock).await;
            owner.header.ignore(
                "the wait for the next owner",
                owner.watcher.wait_for_lock_notification(rq, seen, grace).await,
            );
        }
        Ok(())
    }

    /// Releases the locks of the object map and of the image, for a caller with the exclusive guard who has
    /// written the cache back. False if there was no lock, or if the cluster may still have it; then the
    /// worker tries again.
    pub(super) async fn unlock(&self, rq: &Request, context: &mut WriteContext) -> bool {
        let owner = self.owner();
        let is_trusted = self.renew_trust(rq, Instant::now()).await.is_ok();
        let was_owner = owner.transition(Event::Release) == State::Locked && is_trusted;
        owner.complete_requests_with_key(rq).await;
        let mut timed_out = self.objects.sender().wait_for_timed_out(rq).await;
        if was_owner {
            let unmarked = Unmark { rq, objects: &self.objects, context }.refused().await;
            owner.header.ignore("the correction of the object map", unmarked);
        }
        if let Some(journal) = &context.journal {
            // The position of an earlier ownership would undo the commits of other clients.
            if was_owner && !self.state.needs_replay() {
                // After an error the next owner replays some more entries.
                owner.header.ignore("the commit of the journal", journal.commit(rq).await);
            }
            journal.abandon();
            timed_out = timed_out.and(journal.settle(rq).await);
        } else if context.features.contains(Features::JOURNALING) {
            // The commit of a replay may have timed out.
            timed_out = timed_out.and(async { JournalHeader::of(&owner.header)?.settle(rq).await }.await);
        }
        if let Some(map) = context.map.take_if(|_| timed_out.is_ok()) {
            // As in `post_acquire`, slow steps run while the cookie is unlocked.
            map.unlock(owner, rq).await;
        }
        let Ok(mut cookie) = owner.cookie.write(rq).await else {
            owner.transition(Event::Doubt);
            return false;
        };
        if timed_out.is_err() {
            // An OSD could execute a write of this client after those of the next owner, so the lock stays,
            // if it is still there.
            *cookie = owner.find_own_cookie(rq).await.unwrap_or(*cookie);
            owner.transition(if cookie.is_some() { Event::Doubt } else { Event::Free });
            return false;
        }
        let unlocked = owner.unlock(rq, &mut cookie).await;
        owner.transition(if unlocked.is_ok() { Event::Free } else { Event::Doubt });
        unlocked.unwrap_or(false)
    }
}
