// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Submits the operations that change data objects, notifies the read-ahead of their completion, and
//! remembers those that have timed out.
//!
//! With `rados_osd_op_timeout` librados gives an operation up, but an OSD may still execute it later. So
//! before another client gets the lock, or a snapshot is made, this client sends a read to each such object
//! that is ordered with writes. An OSD executes the operations of one client on one object in order, so after
//! its answer no older change is on its way.

use std::collections::BTreeSet;
use std::ffi::CStr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::change::{Change, Condition, Mutation, WHOLE_OBJECT};
use super::hints::Hints;
use super::started::{Started, detach_all};
use crate::backend::rados::{AllocHint, Payload, PoolHandle, Space, WriteOp};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::cluster::window::for_each;
use crate::driver::rbd::error::{Error, cancelled_as_full, is_full, is_object_or_pool_gone};
use crate::driver::rbd::format::object_map::State;
use crate::driver::rbd::image::chain::ReadAhead;
use crate::driver::rbd::image::state::{ImageState, TimedOut, WhenFull, WriteContext};
use crate::driver::rbd::restart::{Changed, Restart};
use crate::errno::{Errno, ToErrno};
use crate::host::{Mutex, Request};

/// The only code that changes data objects.
#[derive(Debug)]
pub(crate) struct Sender {
    state: Arc<ImageState>,
    hints: Hints,
    listeners: Arc<Listeners>,
}

/// Who has to learn of the end of each operation. Holds no connection, so a thread of the library may drop
/// it.
#[derive(Debug)]
struct Listeners {
    timed_out: Arc<TimedOut>,
    read_ahead: Arc<ReadAhead>,
    space: Arc<Space>,
    /// Changes are being cancelled, as the client is cut off.
    is_cut_off: AtomicBool,
    refused: Refused,
}

/// The objects whose change a full pool has refused, and that the object map may list although they are
/// missing.
#[derive(Debug, Default)]
pub(crate) struct Refused(Mutex<BTreeSet<u64>>);

impl Refused {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(super) fn objects(&self) -> BTreeSet<u64> {
        self.0.lock().clone()
    }

    pub(super) fn insert(&self, object: u64) {
        self.0.lock().insert(object);
    }

    pub(super) fn remove(&self, object: u64) {
        self.0.lock().remove(&object);
    }
}

impl Listeners {
    /// Records the end of an operation, and returns its result. An operation that has failed may have been
    /// executed all the same.
    fn ended(
        &self,
        object: u64,
        footprint: impl FnOnce() -> Range<u64>,
        result: Result<(), Errno>,
    ) -> Result<(), Errno> {
        // In this order: no fetch may begin between the two.
        let result = self.timed_out.record(object, result);
        self.read_ahead.invalidate(object, footprint);
        let result = result.map_err(|errno| match errno {
            Errno::ECANCELED if self.is_cut_off.load(Ordering::Acquire) || !self.space.is_any_full() => {
                Restart::LockLost.errno()
            }
            errno => cancelled_as_full(errno),
        });
        if result.is_err_and(is_full) {
            self.refused.insert(object);
        }
        result
    }
}

impl Sender {
    pub(super) fn new(state: Arc<ImageState>, read_ahead: Arc<ReadAhead>) -> Self {
        let listeners = Arc::new(Listeners {
            timed_out: Arc::clone(state.timed_out()),
            read_ahead,
            space: Arc::clone(&state.header().space),
            is_cut_off: AtomicBool::new(false),
            refused: Refused::default(),
        });
        Self { hints: Hints::new(state.object_count()), state, listeners }
    }

    pub(crate) fn refused(&self) -> &Refused {
        &self.listeners.refused
    }

    /// Refuses an operation that a full pool would cancel, or that may overwrite the data of the next owner:
    /// its request may have waited for a parent, the journal or the object map during a whole outage.
    fn check(&self, pool: &PoolHandle, object: u64) -> Result<(), Errno> {
        self.check_lock()?;
        pool.check_space().inspect_err(|_| self.listeners.refused.insert(object))
    }

    fn check_lock(&self) -> Result<(), Errno> {
        if self.state.owner().trust.is_over() {
            return Err(Restart::LockLost.errno());
        }
        if self.state.header().readiness.has(Reason::Down) {
            return Err(Errno::from_code(libc::ESHUTDOWN));
        }
        Ok(())
    }

    /// Cancels the changes in flight if the cluster has not confirmed the lock for many minutes, and one of
    /// them may be waiting for a socket; `suspend` is called first. Their requests start again, and so wait
    /// for a confirmation. Any thread; does not block.
    // DIVERGES: librbd sends such changes again when its host returns, also after its blocklisting.
    // Test: `rbd_changes_in_flight_never_arrive_after_a_long_outage_in_which_the_lock_was_broken`.
    pub(crate) fn cancel_if_cut_off(&self, suspend: impl FnOnce()) {
        let (data, is_cut_off) = (self.state.data(), self.state.owner().trust.is_over());
        self.listeners.is_cut_off.store(is_cut_off, Ordering::Release);
        // If only the header is away, the changes end by themselves, and reads continue.
        if is_cut_off && (self.state.timed_out().has_any() || data.pool.cluster().has_stuck_change()) {
            suspend();
            data.pool.cancel_changes(|name| data.identity.names.contains(name.to_bytes()));
        }
    }

    /// Asks the cluster whether the pool of an object has space, with a write that changes nothing.
    ///
    /// # Errors
    /// `ENOSPC` if the pool is full; the librados error.
    pub(super) async fn probe_space(
        &self,
        rq: &Request,
        context: &WriteContext,
        object: u64,
    ) -> Result<(), Errno> {
        let (pool, name) = (context.pool(WhenFull::Fail), self.state.data().identity.names.name(object));
        match Errno::check(pool.change(rq, name.as_c_str(), WriteOp::new()?.assert_exists()).await?) {
            Err(errno) if errno != Errno::ENOENT => Err(cancelled_as_full(errno)),
            _ => Ok(()),
        }
    }

    fn hint(&self, mutation: &Mutation<'_>) -> Option<AllocHint> {
        self.hints.next(&self.state.config(), self.state.layout().object_size(), mutation)
    }

    /// Calls `call` with the name of an object, if its state in the object map is one of `allowed`.
    ///
    /// # Errors
    /// If a removal has begun since the caller's update of the map.
    fn submit<T>(
        &self,
        context: &WriteContext,
        object: u64,
        allowed: &[State],
        call: impl FnOnce(&CStr) -> T,
    ) -> Result<T, Changed> {
        // The read lock is held during the call, so a write that finds its object in the map is sent before
        // any removal.
        let states = context.map.as_ref().map(|map| map.states());
        if states
            .as_ref()
            .is_some_and(|states| !allowed.contains(&states.state(object).unwrap_or(State::Absent)))
        {
            return Err(Changed::ObjectMap);
        }
        Ok(call(self.state.data().identity.names.name(object).as_c_str()))
    }

    /// Starts an operation of a request, which passes the result to [`Sender::finish`].
    ///
    /// # Errors
    /// A restart; those of [`Mutation::into_ops`].
    pub(super) fn start(
        &self,
        rq: &Request,
        context: &WriteContext,
        pool: &PoolHandle,
        mutation: Mutation<'_>,
    ) -> Result<Started, Error> {
        self.check(pool, mutation.range.object)?;
        let (range, allowed) = (mutation.range, mutation.allowed_states());
        let is_whole = range.length == self.state.layout().object_size();
        let hint = self.hint(&mutation);
        // The library's plain calls are cheaper than a compound operation.
        Ok(match (&mutation.condition, mutation.change) {
            (Condition::None, Some(Change::Write(span))) if hint.is_none() => {
                self.submit(context, range.object, allowed, |name| {
                    if is_whole {
                        pool.write_full(rq, name, span).into()
                    } else {
                        pool.write(rq, name, span, range.offset).into()
                    }
                })
            }
            (Condition::None, Some(Change::Remove)) => {
                self.submit(context, range.object, allowed, |name| pool.remove(rq, name).into())
            }
            _ => {
                let (first, others) = mutation.into_ops(self.state.data(), hint)?;
                self.submit(context, range.object, allowed, |name| {
                    let change = |op| pool.change(rq, name, op);
                    Started::new(change(first), others.into_iter().map(change).collect())
                })
            }
        }?)
    }

    /// Ends an operation of [`Sender::start`], and turns what the library has returned into a result. See
    /// [`Change::footprint`].
    pub(super) fn finish(
        &self,
        object: u64,
        footprint: impl FnOnce() -> Range<u64>,
        ret: i64,
    ) -> Result<(), Errno> {
        self.listeners.ended(object, footprint, Errno::check(ret).map(drop))
    }

    /// Starts one operation, and waits for its result, which is the inner one.
    ///
    /// # Errors
    /// As [`Sender::start`].
    pub(super) async fn send(
        &self,
        rq: &Request,
        context: &WriteContext,
        pool: &PoolHandle,
        mutation: Mutation<'_>,
    ) -> Result<Result<(), Errno>, Error> {
        let (object, footprint) = (mutation.range.object, mutation.footprint());
        let ret = self.start(rq, context, pool, mutation)?.await?;
        Ok(self.finish(object, || footprint, ret))
    }

    /// Starts an operation that no request waits for. A thread of the library calls `ended`, which must not
    /// block. False if the object map does not allow the operation. Then, and after an error, `ended` is
    /// dropped without a call. `payload` has the bytes of a mutation that is a write without a condition, and
    /// is sent in their place.
    ///
    /// # Errors
    /// Those of [`Mutation::into_ops`]; the library's.
    pub(super) fn start_detached(
        &self,
        context: &WriteContext,
        mutation: Mutation<'_>,
        payload: Option<Arc<Payload>>,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) -> Result<bool, Errno> {
        let pool = context.pool(WhenFull::Wait);
        self.check(pool, mutation.range.object)?;
        let (object, footprint, listeners) =
            (mutation.range.object, mutation.footprint(), Arc::clone(&self.listeners));
        let (allowed, hint) = (mutation.allowed_states(), self.hint(&mutation));
        let offset = mutation.range.offset;
        let in_flight = context.map.as_ref().map(|map| map.begin_one(object));
        let ended = move |result| {
            let result = listeners.ended(object, || footprint, result);
            // A request that `ended` wakes must not find the write in flight any more.
            drop(in_flight);
            ended(result);
        };
        let submitted = if let Some(payload) = payload {
            self.submit(context, object, allowed, |name| {
                pool.write_detached(name, payload, offset, hint, ended)
            })
        } else {
            let (first, others) = mutation.into_ops(self.state.data(), hint)?;
            self.submit(context, object, allowed, |name| detach_all(pool, name, first, others, ended))
        };
        submitted.map_or(Ok(false), |started| started.map(|()| true))
    }

    /// Rolls an object back to a snapshot. Blocks the thread, as the library has no asynchronous call for
    /// this. The caller has the exclusive guard, and has updated the object map.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) fn roll_back(&self, pool: &PoolHandle, object: u64, snapshot: u64) -> Result<(), Errno> {
        self.check_lock().and(pool.check_space())?;
        let name = self.state.data().identity.names.name(object);
        self.listeners.ended(object, || WHOLE_OBJECT, pool.roll_back(name.as_c_str(), snapshot))
    }

    /// Waits until no operation that has timed out is on its way. The caller has the exclusive guard.
    ///
    /// # Errors
    /// `ETIMEDOUT` if the OSDs don't answer, or if too many operations have timed out; the librados error.
    pub(crate) async fn wait_for_timed_out(&self, rq: &Request) -> Result<(), Errno> {
        if self.state.timed_out().has_lost_track() {
            return Err(Errno::from_code(libc::ETIMEDOUT));
        }
        let (data, objects) = (self.state.data(), self.state.timed_out().objects());
        let start =
            |object: &u64| data.pool.exists_in_order(rq, data.identity.names.name(*object).as_c_str());
        let completed = |object: &u64, ret| match Errno::check(ret) {
            Err(errno) if !is_object_or_pool_gone(errno) => Err(self.state.header().check(errno)),
            _ => {
                self.state.timed_out().remove(*object);
                Ok(())
            }
        };
        for_each(rq, objects.into_iter(), start, completed).await
    }
}
