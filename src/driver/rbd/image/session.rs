// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Before a change of the image: the header is known, and the exclusive lock is this client's. And before the lock goes back: nothing is
//! on its way to the OSDs any more.
//!
//! Locks are taken in this order: the write context, then the cookie of the exclusive lock.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use super::context::{Alone, Entered, Purpose};
use super::write_early::may_give_up;
use super::{Image, WriteContext};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::cluster::run;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::notify::Message;
use crate::driver::rbd::owner::acquire::Next;
use crate::driver::rbd::owner::lock::{Event, State};
use crate::driver::rbd::owner::object_map::LockedMap;
use crate::driver::rbd::refusal::{self, Access};
use crate::errno::Errno;
use crate::host::{qemu, spawn_waiting, Request};

/// How long the main loop waits for the lock. A request in a coroutine waits as long as the owner lives.
const MAIN_LOOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a write waits for a watch before it goes on to see why there is none.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the client that has requested the lock has to take it.
pub(super) const GRACE: Duration = Duration::from_millis(200);

impl Image {
    /// Takes the write context to change objects. The lock is this client's then, if the image has one.
    ///
    /// # Errors
    /// Why nothing can be written.
    pub(super) async fn enter(&self, rq: &Request, purpose: Purpose) -> Result<Entered<'_>, Error> {
        let entered = self.enter_if(rq, purpose, || true).await?;
        entered.ok_or_else(|| Errno::EIO.into())
    }

    /// The same for a write that another request may have done meanwhile: `None` if it is not `needed` any more. So nobody requests the lock
    /// for nothing.
    ///
    /// # Errors
    /// As [`Image::enter`].
    pub(super) async fn enter_if(
        &self,
        rq: &Request,
        purpose: Purpose,
        needed: impl Fn() -> bool,
    ) -> Result<Option<Entered<'_>>, Error> {
        let readiness = &self.header().readiness;
        // Without a watch every write has to read the header, as nobody tells of changes.
        let mut has_read_header = false;
        while needed() {
            self.header().check_not_blocklisted()?;
            let context = self.context.enter(rq, purpose).await?;
            if readiness.is_ready() || has_read_header && readiness.is_ready_but_for(Reason::WatchLost) {
                return Ok(Some(context));
            }
            if purpose == Purpose::Discard && self.is_as_known(rq, &context).await {
                return Ok(Some(context));
            }
            drop(context);
            let mut context = self.context.write(rq).await?;
            if !needed() {
                break;
            }
            self.make_ready(rq, &mut context).await?;
            has_read_header = true;
        }
        Ok(None)
    }

    /// Whether the header was only changed in what no discard has to know, such as a snapshot that was removed. To take over such a change one has
    /// to wait until nobody writes, and in a full pool those who write wait for discards.
    async fn is_as_known(&self, rq: &Request, context: &WriteContext) -> bool {
        self.header().readiness.is_ready_but_for(Reason::NeedsRefresh)
            && self.read_state(rq).await.is_ok_and(|(mut state, _)| {
                if state.snap_context.is_rest_of(&context.state.snap_context) {
                    state.snap_context.clone_from(&context.state.snap_context);
                }
                state == context.state
            })
    }

    /// Takes the write context for a write, if that needs no waiting.
    pub(super) fn try_enter(&self) -> Option<Entered<'_>> {
        self.context.try_enter().filter(|_| self.header().readiness.is_ready())
    }

    /// Takes the write context to change the header. No write is in flight then, and the header is known as it is now; without a lock, as
    /// it was a moment ago.
    ///
    /// Outside of coroutines the node has to be drained: the thread that waits here would have to complete a write in flight.
    ///
    /// # Errors
    /// `EROFS` if the image is open for reading; why nothing can be changed.
    pub(super) async fn enter_alone(&self, rq: &Request) -> Result<Alone<'_>, Error> {
        if self.access() == Access::Read {
            return Err(Errno::EROFS.into());
        }
        let mut context = self.context.write(rq).await?;
        if self.owner.lock.state() == State::Disabled {
            // Other clients may change the image, too, and this one may not have heard of it yet.
            self.need_refresh();
        }
        self.make_ready(rq, &mut context).await?;
        refusal::check_maintenance(context.operations)?;
        self.write_back_with(rq, &mut context).await?;
        // None is in flight, as nobody else has the context.
        self.check_early()?;
        self.wait_for_timed_out(rq).await?;
        Ok(context)
    }

    /// Changes the header with no write in flight, and notifies the other clients. It notifies them after an error, too: an earlier step, or
    /// one whose answer was lost, may have changed the header.
    ///
    /// # Errors
    /// Those of [`Image::enter_alone`] and of `change`.
    pub(super) async fn change_header<T>(
        &self,
        rq: &Request,
        change: impl AsyncFnOnce(&mut WriteContext) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut context = self.enter_alone(rq).await?;
        let changed = change(&mut context).await;
        drop(context);
        self.announce(rq).await;
        changed
    }

    /// Whether the lock is known to be this client's. Without a watch it can't be known.
    pub(super) fn has_lock(&self) -> bool {
        let readiness = &self.header().readiness;
        !readiness.has(Reason::NotLocked) && !readiness.has(Reason::WatchLost)
    }

    /// Reads the header if need be, and takes the lock.
    pub(super) async fn make_ready(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        self.header().check_not_blocklisted()?;
        if self.header().readiness.has(Reason::WatchLost) {
            self.need_refresh();
        }
        self.refresh_if_needed(rq, context).await.inspect_err(|error| self.report(error))?;
        if !self.owner.lock.state().allows_writes() {
            self.acquire(rq, context).await.inspect_err(|error| self.report(error))?;
        }
        Ok(())
    }

    /// Tells the user why nothing can be written, once: a request only has a number for that.
    fn report(&self, error: &Error) {
        if matches!(error, Error::Errno(_) | Error::Blocklisted(_)) {
            return;
        }
        let text = error.to_string();
        let mut last = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if last.as_ref() != Some(&text) {
            qemu::report_error(&text);
            *last = Some(text);
        }
    }

    /// Takes the lock, with no write in flight. The header is known as it is now when this returns.
    ///
    /// # Errors
    /// As `Owner::try_take`; `EBUSY` if the main loop has waited for [`MAIN_LOOP_TIMEOUT`].
    async fn acquire(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        // Outside of coroutines it is the main loop that waits, for a snapshot or the like.
        let deadline = (!rq.is_coroutine()).then(|| Instant::now().checked_add(MAIN_LOOP_TIMEOUT)).flatten();
        // What was known of the objects belongs to an earlier time.
        context.map = None;
        let acquired = self.acquire_until(rq, context, deadline).await;
        if acquired.is_err() {
            self.give_up_acquiring(rq).await;
            return acquired;
        }
        self.owner.lock.want(true);
        *self.reported.lock().unwrap_or_else(PoisonError::into_inner) = None;
        Ok(())
    }

    /// Tries to take the lock until that succeeds, fails, or the deadline is over.
    async fn acquire_until(
        &self,
        rq: &Request,
        context: &mut WriteContext,
        deadline: Option<Instant>,
    ) -> Result<(), Error> {
        let mut refused_since = None;
        loop {
            self.owner.note(Event::Acquire);
            let seen = self.owner.watcher.lock_news();
            match self.try_acquire(rq, context, &mut refused_since).await? {
                Next::Taken => return Ok(()),
                Next::Again => {}
                Next::Wait(timeout) => {
                    let owner = Arc::clone(&self.owner);
                    spawn_waiting(rq, move || owner.watcher.wait_for_lock_news(seen, timeout)).await?;
                }
            }
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(Errno::EBUSY.into());
            }
        }
    }

    /// Tries to take the lock once.
    async fn try_acquire(
        &self,
        rq: &Request,
        context: &mut WriteContext,
        refused_since: &mut Option<Instant>,
    ) -> Result<Next, Error> {
        let Some(watch) = self.working_watch(rq).await? else { return Ok(Next::Again) };
        let mut cookie = self.owner.cookie.write(rq).await?;
        if self.owner.watcher.working_handle() != Some(watch) {
            // Nobody would put the new watch into the cookie.
            return Ok(Next::Again);
        }
        let taken = self.owner.try_take(rq, watch, &mut cookie, refused_since).await;
        drop(cookie);
        match taken? {
            Next::Taken => self.begin_ownership(rq, context).await,
            next => Ok(next),
        }
    }

    /// Reads what the last owner has left, and relies on the lock from then on.
    async fn begin_ownership(&self, rq: &Request, context: &mut WriteContext) -> Result<Next, Error> {
        // This may take long. The cookie is free meanwhile: if the watch has to be registered again, the lock has to name the new one soon, or other
        // clients take this one for dead.
        let read = self.read_what_was_left(rq, context).await;
        let mut cookie = self.owner.cookie.write(rq).await?;
        if self.owner.lock.state() == State::Disabled {
            // The image had a lock until a moment ago. Once it has one again nobody would give this one back.
            self.owner.unlock(rq, &mut cookie).await?;
            return read.map(|()| Next::Taken);
        }
        if read.is_ok() && cookie.is_some() && *cookie == self.owner.watcher.working_handle() {
            // With the cookie still locked: whoever registers another watch from here on finds that the lock is held.
            self.owner.note(Event::Acquired);
            drop(cookie);
            self.owner.jobs.add(|jobs| jobs.announce_lock = true);
            return Ok(Next::Taken);
        }
        drop(cookie);
        // The watch by which the others know the owner was lost meanwhile: they may have taken this client for dead.
        self.give_back(rq, context).await;
        read.map(|()| Next::Again)
    }

    /// Takes the lock again that this client has given to another one, if nobody has it.
    pub(super) async fn reacquire(&self, rq: &Request) -> Result<(), Error> {
        // Further clients may wait for it.
        self.owner.watcher.wait_for_lock_news(self.owner.watcher.lock_news(), GRACE);
        if !self.owner.lock.is_missed() {
            return Ok(());
        }
        let mut context = self.context.write(rq).await?;
        let mut cookie = self.owner.cookie.write(rq).await?;
        let Some(watch) = self.owner.watcher.working_handle() else { return Ok(()) };
        if !self.owner.lock.is_missed() || !self.header().lock_info(rq).await?.lockers.is_empty() {
            return Ok(());
        }
        context.map = None;
        self.owner.note(Event::Acquire);
        let taken = self.owner.take_free(rq, watch, &mut cookie).await;
        drop(cookie);
        let taken = match taken {
            Ok(Next::Taken) => self.begin_ownership(rq, &mut context).await,
            other => other,
        };
        if !matches!(taken, Ok(Next::Taken)) {
            self.give_up_acquiring(rq).await;
        }
        taken.map(drop)
    }

    /// Reads what another owner may have changed, and the object map.
    async fn read_what_was_left(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        self.read_header(rq, context).await?;
        if context.state.features.contains(Features::OBJECT_MAP) {
            let size = u64::try_from(context.state.size).unwrap_or(0);
            let needed = self.data.identity.layout.object_count(size);
            context.map = LockedMap::load(&self.owner, rq, context.state.flags, needed).await?;
        }
        Ok(())
    }

    /// The handle of a watch that works; waits for one that is being registered. `None` if that takes long.
    ///
    /// # Errors
    /// `ETIMEDOUT` if operations are not to wait for ever.
    async fn working_watch(&self, rq: &Request) -> Result<Option<u64>, Error> {
        if let Some(watch) = self.owner.watcher.working_handle() {
            return Ok(Some(watch));
        }
        let owner = Arc::clone(&self.owner);
        let watch = spawn_waiting(rq, move || owner.watcher.wait_for_watch(WATCH_TIMEOUT)).await?;
        self.header().check_not_blocklisted()?;
        self.check_not_removed()?;
        let refused = |errno| Error::Open { image: self.header().text(), what: "watching it", errno };
        let watch = watch.map_err(refused)?;
        if watch.is_none() && may_give_up(self.header().pool.cluster()) {
            return Err(Errno::from_code(libc::ETIMEDOUT).into());
        }
        Ok(watch)
    }

    /// Notes that this client does not take the lock any more. The cluster may have given it the lock all the same.
    async fn give_up_acquiring(&self, rq: &Request) {
        let cookie = self.owner.cookie.write(rq).await;
        let is_free = cookie.is_ok_and(|cookie| cookie.is_none());
        self.owner.note(if is_free { Event::Free } else { Event::Doubt });
    }

    /// Gives the lock back once the writes in flight have completed, and tells the other clients. For `grace` no write of this client
    /// begins, unless another client has taken the lock before: the one that has requested the lock is to get it, and not this one again.
    ///
    /// # Errors
    /// If acknowledged bytes can't be written before; then the lock stays.
    pub(super) async fn release(&self, rq: &Request, grace: Duration) -> Result<(), Error> {
        let mut context = self.context.write(rq).await?;
        self.write_back_alone(rq, &mut context).await?;
        let seen = self.owner.watcher.lock_news();
        if self.give_back(rq, &mut context).await {
            self.owner.tell(rq, Message::ReleasedLock).await;
            self.owner.watcher.wait_for_lock_news(seen, grace);
        }
        Ok(())
    }

    /// Gives back a lock that the cluster may have of this client, unless a write has found meanwhile that it is held.
    ///
    /// # Errors
    /// As for [`Image::release`].
    pub(super) async fn settle(&self, rq: &Request) -> Result<(), Error> {
        let mut context = self.context.write(rq).await?;
        self.write_back_alone(rq, &mut context).await?;
        if self.owner.lock.state().is_left_over() && self.give_back(rq, &mut context).await {
            self.owner.tell(rq, Message::ReleasedLock).await;
        }
        Ok(())
    }

    /// Gives the lock back for a node that has no use for it.
    ///
    /// # Errors
    /// `ETIMEDOUT` if the cluster may still have a lock of this client; as for [`Image::release`].
    async fn release_for_good(&self, rq: &Request) -> Result<(), Error> {
        self.owner.lock.want(false);
        self.release(rq, Duration::ZERO).await?;
        if self.owner.lock.state().is_left_over() {
            return Err(Errno::from_code(libc::ETIMEDOUT).into());
        }
        Ok(())
    }

    /// Opens the image for other access: writes what was acknowledged, reads the header again, and gives the lock back before the image is
    /// only read. If that fails everything stays as it is.
    ///
    /// # Errors
    /// The cluster's; `ETIMEDOUT` if the lock can't be given back.
    // DIVERGES: a reopen for reading gives the lock back before, or fails. Nobody would do so afterwards.
    pub(crate) fn change_access(self: &Arc<Self>, access: Access) -> Result<(), Error> {
        let before = self.access();
        let failed = |what| {
            move |error: Error| match error {
                Error::Errno(errno) => Error::Open { image: self.header().text(), what, errno },
                other => other,
            }
        };
        let written = run(async |rq| self.write_back(rq).await);
        written.map_err(failed("writing what was acknowledged"))?;
        if access == Access::Read {
            let released = run(async |rq| self.release_for_good(rq).await);
            released.map_err(failed("giving its lock back"))?;
        } else {
            self.watch().map_err(|errno| failed("watching it")(errno.into()))?;
        }
        self.restore_access(access);
        let read = run(async |rq| self.read_header_again(rq).await);
        read.map_err(failed("reading its header")).inspect_err(|_| self.restore_access(before))
    }

    /// Notes what the image is open for.
    pub(crate) fn restore_access(&self, access: Access) {
        self.is_writable.store(access == Access::Write, Ordering::Release);
    }

    /// Gives the locks of the object map and of the image back, with no write in flight. False if there was none, or if the cluster may
    /// still have one: then this client gives it to whoever requests it.
    pub(super) async fn give_back(&self, rq: &Request, context: &mut WriteContext) -> bool {
        self.owner.note(Event::Release);
        let timed_out = self.wait_for_timed_out(rq).await;
        if let Some(map) = context.map.take_if(|_| timed_out.is_ok()) {
            // As in `begin_ownership`, before the cookie is locked.
            map.unlock(&self.owner, rq).await;
        }
        let Ok(mut cookie) = self.owner.cookie.write(rq).await else {
            self.owner.note(Event::Doubt);
            return false;
        };
        if timed_out.is_err() {
            // What was sent could still be done beside the next owner's writes. But there may be one already.
            *cookie = self.owner.find_own(rq).await.unwrap_or(*cookie);
            self.owner.note(if cookie.is_some() { Event::Doubt } else { Event::Free });
            return false;
        }
        let unlocked = self.owner.unlock(rq, &mut cookie).await;
        self.owner.note(if unlocked.is_ok() { Event::Free } else { Event::Doubt });
        unlocked.unwrap_or(false)
    }
}
