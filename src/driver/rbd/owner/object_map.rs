// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The object map of the image's head, maintained by the owner of the exclusive lock. Source: RBD format
//! document, section 13.
//!
//! The map may list an object that does not exist, but never omits an existing object. So an object is marked
//! as existing before its first write (pre-update), and as absent after its removal (post-update). If an
//! update fails, the map is flagged as invalid instead.
//!
//! A write looks up its object and is submitted under one read guard of the states. A removal changes the
//! state first, under the write guard. So a write that has found its object in the map was sent before the
//! removal.

use std::ffi::{CStr, CString};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::Owner;
use super::lock::Event;
use crate::backend::rados::WriteOp;
use crate::driver::rbd::cluster::TURN_PATIENCE;
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::cluster::window::{WINDOW, join_each};
use crate::driver::rbd::error::{Error, is_full};
use crate::driver::rbd::format::calls;
use crate::driver::rbd::format::features::Flags;
use crate::driver::rbd::format::lock;
use crate::driver::rbd::format::object_map::{self, ObjectMap, State};
use crate::driver::rbd::restart::Restart;
use crate::errno::Errno;
use crate::host::stats::Wait;
use crate::host::{RangeLock, Request};

/// The number of counters for writes in flight: enough that few requests share a counter.
const COUNTERS: usize = 1024;
/// How many objects one operation changes at most.
const CHUNK: u64 = 262_144;
/// Both flags that mark a map as invalid.
pub(crate) const INVALID: Flags = Flags(Flags::OBJECT_MAP_INVALID | Flags::FAST_DIFF_INVALID);

/// The object map, while this client holds the lock on the map's object.
#[derive(Debug)]
pub(crate) struct LockedMap {
    object: CString,
    states: RwLock<ObjectMap>,
    /// Whether an object that is absent in the map does not exist.
    is_valid: AtomicBool,
    /// How often this client has flagged the map as invalid since it was loaded.
    invalidations: AtomicU32,
    /// Ranges of objects whose states are being updated.
    changing: RangeLock,
    /// How many writes are in flight, by the numbers of their objects modulo [`COUNTERS`].
    in_flight: Arc<[AtomicU32; COUNTERS]>,
}

/// A guard that counts writes of several objects as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlight<'a, O: Iterator<Item = u64>, F: Fn() -> O> {
    map: &'a LockedMap,
    objects: F,
}

impl<O: Iterator<Item = u64>, F: Fn() -> O> Drop for InFlight<'_, O, F> {
    fn drop(&mut self) {
        for object in (self.objects)() {
            self.map.counter(object).fetch_sub(1, Ordering::Release);
        }
    }
}

/// A guard that counts a write of one object as in flight until it is dropped. The guard may outlive the map.
#[derive(Debug)]
pub(crate) struct OneInFlight {
    in_flight: Arc<[AtomicU32; COUNTERS]>,
    object: u64,
}

impl Drop for OneInFlight {
    fn drop(&mut self) {
        counter(&self.in_flight, self.object).fetch_sub(1, Ordering::Release);
    }
}

/// The counter of an object's writes in flight. Several objects share each counter.
fn counter(in_flight: &[AtomicU32; COUNTERS], object: u64) -> &AtomicU32 {
    let index = usize::try_from(object).unwrap_or(usize::MAX) % COUNTERS;
    #[expect(clippy::indexing_slicing, reason = "a remainder is less than its divisor")]
    &in_flight[index]
}

impl LockedMap {
    /// Locks and loads the map, after this client has acquired the exclusive lock. `flags` are the header's
    /// flags, and `needed` is how many objects the image can have. Returns `None` if the map can be neither
    /// loaded nor recreated; it is flagged as invalid then.
    pub(crate) async fn load(
        owner: &Owner,
        rq: &Request,
        flags: Flags,
        needed: u64,
    ) -> Result<Option<Self>, Error> {
        let header = &owner.header;
        let Kind::Format2(id) = &header.kind else { return Ok(None) };
        let object = id.object_map(None);
        let mut is_valid = flags.object_map_is_valid();
        let states = match load_locked(header, rq, &object).await {
            Ok(Some(states)) if states.len() >= needed => Ok(states),
            // Another client holds the map's lock, and so the exclusive lock, too; or this client was
            // blocklisted.
            Err(errno) if errno == Errno::EBUSY || errno.code() == libc::ESHUTDOWN => {
                return Err(errno.into());
            }
            // The stored map is unreadable or too short: assume that every object may exist.
            wrong => {
                invalidate(header, rq).await?;
                is_valid = false;
                match wrong {
                    Ok(states) => recreate(header, rq, &object, needed, states.is_none()).await,
                    Err(errno) => Err(errno),
                }
            }
        };
        match states {
            Ok(states) => Ok(Some(Self {
                object,
                states: RwLock::new(states),
                is_valid: AtomicBool::new(is_valid),
                invalidations: AtomicU32::new(0),
                changing: RangeLock::with_patience(TURN_PATIENCE),
                in_flight: Arc::new([const { AtomicU32::new(0) }; COUNTERS]),
            })),
            Err(errno) if errno.code() == libc::ESHUTDOWN => Err(errno.into()),
            Err(_) => {
                // A client that rebuilds the map may need the map's lock.
                header.ignore(
                    "the unlock of the object map",
                    header.call_object(rq, &object, &lock::unlock(b"")).await,
                );
                Ok(None)
            }
        }
    }

    /// Releases the map's lock.
    pub(crate) async fn unlock(&self, owner: &Owner, rq: &Request) {
        owner.header.ignore(
            "the unlock of the object map",
            owner.header.call_object(rq, &self.object, &lock::unlock(b"")).await,
        );
    }

    /// A read guard of the states.
    pub(crate) fn states(&self) -> RwLockReadGuard<'_, ObjectMap> {
        self.states.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// A write guard of the states.
    pub(crate) fn states_mut(&self) -> RwLockWriteGuard<'_, ObjectMap> {
        self.states.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether an object that is absent in the map does not exist.
    pub(crate) fn is_valid(&self) -> bool {
        self.is_valid.load(Ordering::Acquire)
    }

    /// Records in memory that the map is flagged as invalid.
    pub(crate) fn set_invalid(&self) {
        self.is_valid.store(false, Ordering::Release);
    }

    /// Whether an object is known not to exist.
    pub(crate) fn is_absent(&self, object: u64) -> bool {
        self.is_valid() && self.states().state(object) == Some(State::Absent)
    }

    /// Whether an update of an object's state would have to wait for another one.
    pub(crate) fn is_changing(&self, object: u64) -> bool {
        self.changing.try_lock(object..object.saturating_add(1)).is_none()
    }

    /// Marks objects as existing, before they are written.
    pub(crate) async fn pre_update(
        &self,
        owner: &Owner,
        rq: &Request,
        range: Range<u64>,
    ) -> Result<(), Error> {
        let _waiting = rq.wait_for(Wait::ObjectMap);
        let _range_guard = self.changing.lock(rq, range.clone()).await?;
        self.update(owner, rq, &range, State::Exists, None).await
    }

    /// Marks an object as existing, before a copyup creates it. With `is_clean` an absent object is marked as
    /// unchanged since the newest snapshot. With `waits` this waits for space in a full pool, so that a
    /// client that is killed there leaves no false mark.
    pub(crate) async fn pre_update_copyup(
        &self,
        owner: &Owner,
        rq: &Request,
        object: u64,
        is_clean: bool,
        waits: bool,
    ) -> Result<(), Error> {
        let range = object..object.saturating_add(1);
        let _range_guard = self.changing.lock(rq, range.clone()).await?;
        let (new, current) =
            if is_clean { (State::Clean, Some(State::Absent)) } else { (State::Exists, None) };
        self.update_if(owner, rq, &range, (new, current), waits && self.is_absent(object)).await
    }

    /// Sets the state of an existing object in memory, for a rebuild. No write of the object is submitted
    /// while `is_clean` runs.
    pub(crate) async fn rebuild(
        &self,
        rq: &Request,
        object: u64,
        is_clean: impl AsyncFnOnce() -> Result<bool, Errno>,
    ) -> Result<(), Errno> {
        let _range_guard = self.changing.lock(rq, object..object.saturating_add(1)).await?;
        self.states_mut().set(object, State::Pending);
        let is_clean = is_clean().await;
        self.states_mut().set(object, if is_clean == Ok(true) { State::Clean } else { State::Exists });
        is_clean.map(drop)
    }

    /// How often this client has flagged the map as invalid since it was loaded. A rebuild that began before
    /// the last time is void.
    pub(crate) fn invalidations(&self) -> u32 {
        self.invalidations.load(Ordering::Acquire)
    }

    /// Stores a map that was rebuilt in memory, with `count` objects, and flags it as valid. No write is in
    /// flight.
    pub(crate) async fn commit_rebuild(&self, owner: &Owner, rq: &Request, count: u64) -> Result<(), Error> {
        let mut states = self.states().clone();
        if !states.resize(count, State::Exists) {
            return Err(Errno::EFBIG.into());
        }
        if let Err(errno) = self.locked(owner, rq, &object_map::save(&states), false).await? {
            // The save may still be executed, after later updates.
            return self.invalidate(owner, rq).await.and(Err(errno.into()));
        }
        *self.states_mut() = states;
        owner.header.call(rq, &calls::set_flags(Flags::default(), INVALID)).await?;
        self.is_valid.store(true, Ordering::Release);
        Ok(())
    }

    /// Counts writes of objects as in flight; call this before the writes look up their objects' states. The
    /// guard calls `objects` again when it is dropped, and must get the same objects then; so `objects` must
    /// not depend on the map.
    pub(crate) fn begin<O: Iterator<Item = u64>, F: Fn() -> O>(&self, objects: F) -> InFlight<'_, O, F> {
        for object in objects() {
            self.counter(object).fetch_add(1, Ordering::Relaxed);
        }
        InFlight { map: self, objects }
    }

    /// As [`Self::begin`], for one write that may outlive the request that submits it.
    pub(crate) fn begin_one(&self, object: u64) -> OneInFlight {
        self.counter(object).fetch_add(1, Ordering::Relaxed);
        OneInFlight { in_flight: Arc::clone(&self.in_flight), object }
    }

    fn counter(&self, object: u64) -> &AtomicU32 {
        counter(&self.in_flight, object)
    }

    /// Whether a write of any of these objects may be in flight.
    pub(crate) fn is_any_in_flight(&self, objects: &Range<u64>) -> bool {
        objects.clone().take(COUNTERS).any(|object| self.is_in_flight(object))
    }

    fn is_in_flight(&self, object: u64) -> bool {
        self.counter(object).load(Ordering::Acquire) > 0
    }

    /// Removes objects with `remove`, marking them as pending before and as absent afterwards. In a full pool
    /// an OSD executes a removal at once, while an earlier write waits for space and then creates the object
    /// again. So an object is marked as existing afterwards if a write of it may be in flight; the argument
    /// of `remove` says whether that is so for any object.
    pub(crate) async fn remove(
        &self,
        owner: &Owner,
        rq: &Request,
        range: Range<u64>,
        remove: impl AsyncFnOnce(bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let _range_guard = self.changing.lock(rq, range.clone()).await?;
        self.update(owner, rq, &range, State::Pending, Some(State::Exists)).await?;
        // From here on no write of these objects is submitted.
        let overtakes = self.is_any_in_flight(&range);
        let is_written =
            |object: &u64| self.is_in_flight(*object) && self.states().state(*object) == Some(State::Pending);
        let written: Vec<u64> =
            if overtakes { range.clone().filter(is_written).collect() } else { Vec::new() };
        remove(overtakes).await?;
        let keep = async |rq: &Request, object: u64| {
            self.update(owner, rq, &(object..object.saturating_add(1)), State::Exists, Some(State::Pending))
                .await
        };
        join_each(rq, WINDOW, written.into_iter(), keep).await?;
        self.update(owner, rq, &range, State::Absent, Some(State::Pending)).await
    }

    /// Changes the states of objects that the caller has locked: first in the cluster, then in memory.
    async fn update(
        &self,
        owner: &Owner,
        rq: &Request,
        range: &Range<u64>,
        new: State,
        current: Option<State>,
    ) -> Result<(), Error> {
        self.update_if(owner, rq, range, (new, current), false).await
    }

    /// As [`Self::update`]. With `needs_space` the update waits for space in a full pool.
    async fn update_if(
        &self,
        owner: &Owner,
        rq: &Request,
        range: &Range<u64>,
        (new, current): (State, Option<State>),
        needs_space: bool,
    ) -> Result<(), Error> {
        let mut start = range.start;
        while start < range.end {
            let end = range.end.min(start.saturating_add(CHUNK));
            let needed = (start..end).any(|object| changes(self.states().state(object), new, current));
            if needed {
                let _waiting = rq.wait_for(Wait::ObjectMap);
                let call = object_map::update(start, end, new, current);
                self.settle(owner, rq, self.locked(owner, rq, &call, needs_space).await?).await?;
                let mut states = self.states_mut();
                for object in start..end {
                    if changes(states.state(object), new, current) {
                        states.set(object, new);
                    }
                }
            }
            start = end;
        }
        Ok(())
    }

    /// Updates the map in the cluster; [`Restart::LockLost`] if this client has lost the lock. An update that
    /// fails otherwise may still be applied, so the map is flagged as invalid then.
    pub(crate) async fn guarded(&self, owner: &Owner, rq: &Request, call: &calls::Call) -> Result<(), Error> {
        self.settle(owner, rq, self.locked(owner, rq, call, false).await?).await
    }

    /// Handles the OSD's answer to an update; see [`Self::guarded`].
    async fn settle(&self, owner: &Owner, rq: &Request, answer: Result<(), Errno>) -> Result<(), Error> {
        match answer {
            Ok(()) => Ok(()),
            // The update has changed nothing.
            Err(errno) if is_full(errno) => Err(errno.into()),
            Err(errno) => {
                owner.header.stats.event(format_args!(
                    "the object map is flagged as invalid, as an update has failed: {errno}"
                ));
                self.invalidate(owner, rq).await
            }
        }
    }

    /// Changes the map in the cluster, if this client has the lock; else [`Restart::LockLost`]. The inner
    /// result is the OSD's answer.
    async fn locked(
        &self,
        owner: &Owner,
        rq: &Request,
        call: &calls::Call,
        needs_space: bool,
    ) -> Result<Result<(), Errno>, Error> {
        let steps = |op| while_locked(op).exec(call.class, call.method, &call.input);
        let answer = match needs_space {
            true => owner.header.change_object_with_space(rq, &self.object, steps).await,
            false => owner.header.change_object(rq, &self.object, steps).await,
        };
        match answer {
            Err(errno) if errno == Errno::EBUSY => {
                owner.lose_lock();
                Err(Restart::LockLost.into())
            }
            Err(errno) if errno.code() == libc::ESHUTDOWN => Err(errno.into()),
            answer => Ok(answer),
        }
    }

    /// Changes the number of objects in the map. Objects that are cut off have to be absent; added objects
    /// start as absent.
    pub(crate) async fn resize(&self, owner: &Owner, rq: &Request, count: u64) -> Result<(), Error> {
        if count == self.states().len() {
            return Ok(());
        }
        self.guarded(owner, rq, &object_map::resize(count, State::Absent)).await?;
        if self.states_mut().resize(count, State::Absent) { Ok(()) } else { Err(Errno::EFBIG.into()) }
    }

    /// Flags the map as invalid. If that fails, the state of the stored map is unknown, and this client has
    /// to acquire the lock again.
    pub(crate) async fn invalidate(&self, owner: &Owner, rq: &Request) -> Result<(), Error> {
        self.set_invalid();
        self.invalidations.fetch_add(1, Ordering::AcqRel);
        invalidate(&owner.header, rq).await.inspect_err(|_| {
            owner.transition(Event::Doubt);
        })
    }
}

/// Reads a map and the version of its object without locking it; `None` if the map is missing or unreadable.
pub(crate) async fn load_unlocked(
    header: &Header,
    rq: &Request,
    object: &CStr,
) -> Result<Option<(ObjectMap, u64)>, Error> {
    match header.ask_object(rq, object, &[object_map::load()]).await {
        Ok(replies) => Ok(ObjectMap::decode(replies.bytes(0)).ok().map(|map| (map, replies.version()))),
        Err(errno) if errno.code() == libc::ESHUTDOWN => Err(errno.into()),
        Err(_) => Ok(None),
    }
}

/// Whether an update changes an object's state. As in the OSD, a `current` of `Exists` also matches `Clean`.
fn changes(state: Option<State>, new: State, current: Option<State>) -> bool {
    let Some(state) = state else { return false };
    let matches = match current {
        None => true,
        Some(State::Exists) => matches!(state, State::Exists | State::Clean),
        Some(current) => state == current,
    };
    matches && state != new
}

/// Marks the image's map as invalid.
async fn invalidate(header: &Header, rq: &Request) -> Result<(), Error> {
    Ok(header.call(rq, &calls::set_flags(INVALID, INVALID)).await?)
}

/// Locks the map and reads it; `None` if it is damaged.
async fn load_locked(header: &Header, rq: &Request, object: &CStr) -> Result<Option<ObjectMap>, Errno> {
    lock_map(header, rq, object).await?;
    match header.ask_object(rq, object, &[object_map::load()]).await {
        Ok(replies) => Ok(ObjectMap::decode(replies.bytes(0)).ok()),
        Err(errno) if errno == Errno::EINVAL => Ok(None),
        Err(errno) => Err(errno),
    }
}

/// Acquires the map's lock. Only the owner of the exclusive lock calls this, so any other holder of the map's
/// lock is stale, and its lock is broken.
async fn lock_map(header: &Header, rq: &Request, object: &CStr) -> Result<(), Errno> {
    let mut again = true;
    loop {
        match header.call_object(rq, object, &lock::lock(b"", b"")).await {
            Err(errno) if errno == Errno::EEXIST => return Ok(()),
            Err(errno) if errno == Errno::EBUSY && again => {
                again = false;
                let replies = header.ask_object(rq, object, &[lock::get_info()]).await?;
                let info = lock::Info::decode(replies.bytes(0)).map_err(|_| Errno::EIO)?;
                for locker in info.lockers {
                    let broken = lock::break_lock(locker.entity, &locker.cookie);
                    match header.call_object(rq, object, &broken).await {
                        Err(errno) if errno != Errno::ENOENT => return Err(errno),
                        _ => {}
                    }
                }
            }
            done => return done,
        }
    }
}

/// The beginning of each change of the map. An OSD may execute a change that has timed out after the next
/// owner has taken over; that owner breaks the map's lock first, so the change fails.
fn while_locked(op: WriteOp) -> WriteOp {
    let assert = lock::assert_locked(b"", b"");
    op.exec(assert.class, assert.method, &assert.input)
}

/// Locks the map of an image, and gives it a new content; without one, removes it. For the owner of the
/// exclusive lock.
///
/// # Errors
/// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
/// blocklisting.
pub(crate) async fn replace(
    header: &Header,
    rq: &Request,
    object: &CStr,
    map: Option<&ObjectMap>,
) -> Result<(), Errno> {
    lock_map(header, rq, object).await?;
    let steps = |op| match map {
        Some(map) => while_locked(op).write_full(&map.encode()),
        None => while_locked(op).remove(),
    };
    header.change_object(rq, object, steps).await
}

/// Recreates an unusable map, with every object marked as existing.
async fn recreate(
    header: &Header,
    rq: &Request,
    object: &CStr,
    count: u64,
    is_damaged: bool,
) -> Result<ObjectMap, Errno> {
    let call = object_map::resize(count, State::Exists);
    let steps = |op| {
        let op = if is_damaged { while_locked(op).truncate(0) } else { while_locked(op) };
        op.exec(call.class, call.method, &call.input)
    };
    header.change_object(rq, object, steps).await?;
    let mut map = ObjectMap::default();
    if map.resize(count, State::Exists) { Ok(map) } else { Err(Errno::EFBIG) }
}
