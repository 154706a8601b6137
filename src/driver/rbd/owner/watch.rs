// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The watch on an open image's header. The watch delivers the notifications of the image's other clients,
//! and its handle identifies the owner of the lock. Source: RBD format document, sections 11 and 12.8.
//!
//! Each image has a thread that registers a lost watch again. This file does not interpret notifications.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::backend::rados::{Watch, Watcher};
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::error::is_object_or_pool_gone;
use crate::errno::Errno;
use crate::host::{Alarm, Condvar, Mutex, Request, block_on, clock};

/// The pause after a failed attempt to register the watch.
const RETRY: Duration = Duration::from_secs(1);

/// The watch, its state, and a count of lock notifications.
#[derive(Debug, Default)]
pub(crate) struct ImageWatcher {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// `None` before the first registration, for a reader that may not watch, and during a re-registration.
    /// Never overwrite a watch under the mutex: dropping a watch waits for its callbacks, which need the
    /// mutex.
    watch: Option<Watch>,
    /// The first watch was registered. From then on only the watch thread registers watches.
    has_first: bool,
    is_lost: bool,
    /// No watch can be registered any more: the image was removed, or this client was blocklisted.
    is_unrecoverable: bool,
    /// The watch thread is to try again, as this client is no longer blocklisted.
    is_revived: bool,
    /// The error with which the cluster has denied the last registration, as the Ceph user has lost the
    /// permission to watch.
    refusal: Option<Errno>,
    /// Counts the notifications that may be about the lock.
    lock_notifications: u64,
    is_closed: bool,
    /// Wake the requests that wait for a change of this state.
    waiting: Vec<Alarm>,
}

impl State {
    /// The handle of the watch, unless the watch is lost.
    fn working_handle(&self) -> Option<u64> {
        self.watch.as_ref().filter(|_| !self.is_lost).map(Watch::handle)
    }
}

impl ImageWatcher {
    /// Wakes the watch thread and the waiting requests after a change of the state.
    fn wake(&self, state: &mut State) {
        state.waiting.clear();
        self.changed.notify_all();
    }

    /// Registers the first watch, unless that was done before. Blocks on the network.
    ///
    /// # Errors
    /// The librados error.
    pub(crate) fn register(&self, header: &Header, events: &Arc<dyn Watcher>) -> Result<(), Errno> {
        if self.state.lock().has_first {
            return Ok(());
        }
        let watch = Watch::new(&header.pool, &header.object, Arc::clone(events))?;
        let mut state = self.state.lock();
        state.watch = Some(watch);
        state.has_first = true;
        // The watch may be lost already, so wake the watch thread.
        self.wake(&mut state);
        Ok(())
    }

    /// Marks the watch as lost, which holds writes back. Any thread; does not block.
    pub(crate) fn lose(&self, header: &Header) {
        let mut state = self.state.lock();
        // Both under the mutex: the watch thread assumes that a watch that is not marked as lost receives
        // notifications.
        state.is_lost = true;
        header.readiness.set(Reason::WatchLost, true);
        self.wake(&mut state);
    }

    /// Has the watch registered again, also if that has failed for good: a blocklisting has ended it. Does
    /// not block.
    pub(crate) fn revive(&self, header: &Header) {
        let mut state = self.state.lock();
        if state.has_first {
            (state.is_lost, state.is_unrecoverable, state.is_revived) = (true, false, true);
            header.readiness.set(Reason::WatchLost, true);
            self.wake(&mut state);
        }
    }

    /// Clears [`Reason::WatchLost`] after a re-registration, unless the new watch is lost, too. The caller
    /// must have requested a refresh before: the header may have changed while there was no watch. Does not
    /// block.
    pub(crate) fn mark_restored(&self, header: &Header) {
        let state = self.state.lock();
        if !state.is_lost {
            header.readiness.set(Reason::WatchLost, false);
        }
    }

    /// The main loop of the watch thread: registers a lost watch again, until the watcher is closed.
    /// `renewed` is called with the handle of each new watch, and has to call
    /// [`ImageWatcher::mark_restored`]. `failed` is called with an error after which no watch can be
    /// registered any more.
    pub(crate) fn keep_registered(
        &self,
        header: &Header,
        events: &Arc<dyn Watcher>,
        renewed: impl Fn(u64),
        failed: impl Fn(Errno),
    ) {
        while self.wait_until_lost() {
            match self.register_again(header, events) {
                Ok(handle) => renewed(handle),
                Err(errno) => failed(errno),
            }
        }
        let watch = self.state.lock().watch.take();
        drop(watch);
    }

    /// Waits until the watch is lost; false when the watcher is closed.
    fn wait_until_lost(&self) -> bool {
        // `watch` is `None` during the first registration; `register` wakes this thread when it has stored
        // the watch.
        let works = |state: &mut State| {
            !state.is_closed && !state.is_revived && (!state.is_lost || state.watch.is_none())
        };
        let mut state = self.changed.wait_while(self.state.lock(), works);
        state.is_revived = false;
        !state.is_closed
    }

    /// Replaces the lost watch, and retries until that succeeds. Returns the new handle, even if the new
    /// watch is already lost.
    fn register_again(&self, header: &Header, events: &Arc<dyn Watcher>) -> Result<u64, Errno> {
        let mut state = self.state.lock();
        let old = state.watch.take();
        drop(state);
        drop(old);
        loop {
            // From here on `is_lost` refers to the new watch.
            state = self.state.lock();
            (state.is_lost, state.refusal) = (false, None);
            drop(state);
            let checked = block_on(async |rq| header.pool.check_no_eio_flag(rq, &header.object).await);
            let watch = checked
                .unwrap_or(Err(Errno::EIO))
                .and_then(|()| Watch::new(&header.pool, &header.object, Arc::clone(events)));
            state = self.state.lock();
            match watch {
                Ok(watch) => {
                    let handle = watch.handle();
                    state.watch = Some(watch);
                    self.wake(&mut state);
                    return Ok(handle);
                }
                Err(errno) if is_object_or_pool_gone(errno) || errno.code() == libc::ESHUTDOWN => {
                    state.is_unrecoverable = true;
                    self.wake(&mut state);
                    return Err(errno);
                }
                Err(errno) => {
                    state.is_lost = true;
                    state.refusal = Some(errno).filter(|errno| errno.is_denied());
                    self.wake(&mut state);
                    let retry = self.changed.wait_timeout_while(state, RETRY, |state| !state.is_closed);
                    if retry.0.is_closed {
                        return Err(errno);
                    }
                }
            }
        }
    }

    /// Fails with `ENOMEDIUM` once the image is being closed.
    pub(super) fn check_open(&self) -> Result<(), Errno> {
        (!self.state.lock().is_closed).then_some(()).ok_or(Errno::ENOMEDIUM)
    }

    /// Whether the first watch was registered. A reader may lack the permission.
    pub(crate) fn has_first(&self) -> bool {
        self.state.lock().has_first
    }

    /// The handle of the watch, even if the watch is lost.
    pub(crate) fn handle(&self) -> Option<u64> {
        self.state.lock().watch.as_ref().map(Watch::handle)
    }

    /// The handle of the watch, unless the watch is lost.
    pub(crate) fn working_handle(&self) -> Option<u64> {
        self.state.lock().working_handle()
    }

    /// When the cluster has last confirmed the watch, by [`clock::since_boot`]; `None` if the watch is lost.
    pub(super) fn confirmed(&self) -> Option<u64> {
        let (now, state) = (clock::since_boot(), self.state.lock());
        let age = state.watch.as_ref().filter(|_| !state.is_lost)?.age().ok()?;
        Some(now.saturating_sub(age.as_nanos().try_into().ok()?))
    }

    /// Waits for a working watch and returns its handle, though the watch may be lost again by then. `None`
    /// after `timeout`.
    ///
    /// # Errors
    /// This client has lost the permission to watch, or the image is being closed; `ENOMEM`.
    pub(crate) async fn wait_for_watch(&self, rq: &Request, timeout: Duration) -> Result<Option<u64>, Errno> {
        let decided = |state: &State| {
            let refusal = if state.is_closed { Some(Errno::ENOMEDIUM) } else { state.refusal };
            state.working_handle().map(Ok).or(refusal.map(Err))
        };
        self.wait(rq, timeout, decided).await?.transpose()
    }

    /// How many notifications there were that may be about the lock.
    pub(crate) fn lock_notifications(&self) -> u64 {
        self.state.lock().lock_notifications
    }

    /// Counts a notification that may be about the lock, and wakes the waiters.
    pub(crate) fn count_lock_notification(&self) {
        let mut state = self.state.lock();
        state.lock_notifications = state.lock_notifications.wrapping_add(1);
        self.wake(&mut state);
    }

    /// Waits until the count of lock notifications differs from `seen`, at most for `timeout`.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) async fn wait_for_lock_notification(
        &self,
        rq: &Request,
        seen: u64,
        timeout: Duration,
    ) -> Result<(), Errno> {
        self.wait(rq, timeout, |state| (state.lock_notifications != seen).then_some(())).await.map(drop)
    }

    /// Waits until `until` returns a value. `None` after `timeout`, or if the watcher is closed or no watch
    /// can be registered any more.
    async fn wait<T>(
        &self,
        rq: &Request,
        timeout: Duration,
        until: impl Fn(&State) -> Option<T>,
    ) -> Result<Option<T>, Errno> {
        let begun = Instant::now();
        loop {
            let woken = {
                let (mut state, left) = (self.state.lock(), timeout.saturating_sub(begun.elapsed()));
                let value = until(&state);
                if value.is_some() || left.is_zero() || state.is_closed || state.is_unrecoverable {
                    return Ok(value);
                }
                let (woken, alarm) = rq.sleep_with_alarm(left);
                state.waiting.retain(|alarm| !alarm.is_expired());
                state.waiting.push(alarm);
                woken
            };
            woken.await?;
        }
    }

    /// Wakes all waiters, and tells the watch thread to unregister the watch and exit. Does not block.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        self.wake(&mut state);
    }
}
