// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Writing dirty bytes to the cluster. The caller holds the guard.
//!
//! A flush writes back in its own coroutine. The worker does it when much is dirty, or after the maximum age.
//! So does a task with the exclusive guard, before it changes the write context. Bytes that can't be written
//! stay dirty, and every flush tries them again.
//!
//! A write-back may wait for one object during a whole outage, and other requests then have to write the
//! other objects. So it updates the object map before it takes any bytes, takes an object only when its turn
//! has come, and gives it back as soon as it is written.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use super::dirty::{MAX_DETACHED_OPS, Next, Sending};
use super::store::{Cache, LARGE};
use crate::driver::rbd::cluster::window::WINDOW;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::objects::{Change, Extents, Journaled};
use crate::driver::rbd::image::state::{SharedGuard, WriteContext};
use crate::errno::Errno;
use crate::host::Request;
use crate::host::stats::Wait;
use crate::invariant::OrBroken;
use crate::range::ByteRange;

/// One write-back of the writes that were acknowledged before it began. It goes through their objects a
/// window at a time.
pub(crate) struct WriteBack<'a> {
    cache: &'a Cache,
    objects: Vec<u64>,
    /// The number of the newest write that has to become durable.
    last: u64,
    /// No request waits for this write-back, so it detaches all that it can.
    is_unawaited: bool,
}

impl<'a> WriteBack<'a> {
    /// A write-back of the dirty objects of a range; without a range, of all.
    pub(crate) fn new(cache: &'a Cache, range: Option<ByteRange>) -> Self {
        let mut objects = cache.dirty().objects();
        objects.retain(|object| cache.touches(range, *object));
        Self { cache, objects, last: cache.dirty().last(), is_unawaited: false }
    }

    /// The worker's write-back of all dirty objects.
    pub(crate) fn unawaited(cache: &'a Cache) -> Self {
        Self { is_unawaited: true, ..Self::new(cache, None) }
    }

    /// How many windows of objects there are.
    pub(crate) fn windows(&self) -> usize {
        self.objects.len().div_ceil(WINDOW)
    }

    /// Takes one step with a window: writes its objects, or drops the guard and waits for another request
    /// that writes them. True when the window is durable; otherwise the caller repeats the call with a new
    /// guard.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn step(
        &self,
        rq: &Request,
        guard: SharedGuard<'_>,
        window: usize,
    ) -> Result<bool, Error> {
        let rest = self.objects.get(window.saturating_mul(WINDOW)..).or_broken()?;
        let (now, later) = rest.split_at_checked(WINDOW).unwrap_or((rest, &[]));
        let objects = self.cache.objects();
        let needs = |object: &u64| objects.object_needs(&guard, *object);
        // Later windows begin now as far as they need no waiting, or a large flush would take a round trip
        // for each window.
        let is_prepared = |object: &u64| {
            let needs = needs(object);
            !needs.map_update && !needs.copies()
        };
        let ahead: Vec<_> = later.iter().copied().take(MAX_DETACHED_OPS).filter(is_prepared).collect();
        let mut now = now.to_vec();
        if now.first().is_some_and(|object| needs(object).journal) {
            // A write that waits for the journal can't be detached.
            now.extend(self.cache.dirty().ready(&ahead));
        } else {
            self.detach(&guard, &ahead);
            let mut plain = self.cache.dirty().ready(&now);
            plain.retain(|object| needs(object).may_detach());
            plain.sort_unstable();
            objects.pre_update(rq, &guard, plain.iter().copied()).await?;
            if self.is_unawaited {
                self.detach(&guard, &plain);
            }
        }
        match self.cache.dirty().next(rq, &now, self.last) {
            Next::Nothing => return Ok(true),
            Next::Write(waiting) => self.write(rq, &guard, &waiting).await?,
            Next::Wait(ended) => {
                let _waiting =
                    now.iter().any(|object| needs(object).copies()).then(|| rq.wait_for(Wait::Copyup));
                drop(guard);
                ended.await?;
            }
        }
        Ok(false)
    }

    /// Writes objects side by side, so that an object that waits for a parent or an OSD holds no other one.
    /// With a journal the objects that need no copyup are written together, as they share the appends.
    async fn write(&self, rq: &Request, context: &WriteContext, objects: &[u64]) -> Result<(), Error> {
        if objects.len() == 1 {
            return send(self.cache, rq, context, objects, self.last).await;
        }
        let needs = |object: &u64| self.cache.objects().object_needs(context, *object);
        let (copyups, plain): (Vec<u64>, Vec<u64>) =
            objects.iter().partition(|object| needs(object).copies());
        let together =
            if plain.first().is_some_and(|object| needs(object).journal) { plain.len() } else { 1 };
        let copiers = self.cache.objects().copyup().concurrency().min(copyups.len());
        let (queue, is_stopped) = (RefCell::new(copyups.chunks(1)), Cell::new(false));
        let next_copyup = || queue.borrow_mut().next();
        let work = async |rq: &Request, lane: Lane<'_>| match lane {
            Lane::Plain(objects) => send(self.cache, rq, context, objects, self.last).await,
            Lane::Copyups => {
                let mut result = Ok(());
                while let Some(object) = next_copyup() {
                    let sent = send(self.cache, rq, context, object, self.last).await;
                    is_stopped.set(is_stopped.get() || sent.as_ref().is_err_and(concerns_all_objects));
                    result = result.and(sent);
                    // Only after the lane's first object, so that one object doesn't keep all others from
                    // being tried.
                    if is_stopped.get() {
                        break;
                    }
                }
                result
            }
        };
        let lanes = plain.chunks(together).map(Lane::Plain).chain((0..copiers).map(|_| Lane::Copyups));
        let errors = Box::pin(rq.join_all(lanes, work)).await.into_iter().filter_map(Result::err);
        // A failure comes before a restart, which it may have caused by abandoning the journal, and would
        // cause again.
        errors.min_by_key(Error::is_restart).map_or(Ok(()), Err)
    }

    /// Starts detached operations for objects that need neither an update of the map nor a copyup.
    fn detach(&self, guard: &SharedGuard<'_>, objects: &[u64]) {
        for sending in self.cache.dirty().take_detached(objects, self.last, || guard.share()) {
            // After an error the bytes are dirty again, and their window writes them.
            self.cache
                .state()
                .header()
                .ignore("the start of a write-back", send_detached(self.cache, guard, sending));
        }
    }

    /// Tries each dirty object once, for a caller with the exclusive guard.
    ///
    /// # Errors
    /// The first librados error; a `Restart`.
    pub(crate) async fn all(cache: &Cache, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        let mut result = Ok(());
        for objects in cache.dirty().objects().chunks(WINDOW) {
            let written = match cache.dirty().next(rq, objects, u64::MAX) {
                Next::Nothing => Ok(()),
                // Can't happen: every write-back holds a guard.
                Next::Wait(_) => Err(Errno::EBUSY.into()),
                Next::Write(waiting) => send(cache, rq, context, &waiting, u64::MAX).await,
            };
            result = result.and(written);
        }
        result
    }

    /// Starts to write the objects that are due, without waiting for them, so that the cluster is never idle.
    /// False if nothing is in flight afterwards, if that has failed, or in a stall: then the worker writes
    /// everything back.
    pub(crate) async fn make_room(cache: &Cache, rq: &Request) -> bool {
        cache.begin_making_room();
        let Some(guard) = cache.state().try_shared().filter(|_| !cache.dirty().is_stalled()) else {
            return false;
        };
        let mut due = cache.dirty().due();
        due.retain(|object| cache.objects().object_needs(&guard, *object).may_detach());
        if !due.is_empty() {
            cache.dirty().record_progress();
        }
        start(cache, rq, &guard, due).await && cache.dirty().has_detached()
    }

    /// For a large write that has found no room, and has to wait for the object map anyway: marks its objects
    /// together with those that are due, and starts to write the latter. The worker may be a round trip away
    /// from that. False if the write is of another kind, or after a failure.
    pub(crate) async fn make_room_for(
        cache: &Cache,
        rq: &Request,
        guard: &SharedGuard<'_>,
        range: ByteRange,
    ) -> bool {
        let is_ready = |object: &u64| {
            cache.objects().object_needs(guard, *object).may_detach()
                && !guard.map.as_ref().is_some_and(|map| map.is_changing(*object))
        };
        let own = cache.state().layout().objects(range).map(|range| range.object);
        let mut objects: Vec<u64> =
            own.filter(|object| guard.needs_pre_update(*object)).filter(is_ready).collect();
        if range.len() < LARGE || objects.is_empty() {
            return false;
        }
        objects.extend(cache.dirty().due().into_iter().filter(is_ready));
        start(cache, rq, guard, objects).await
    }

    /// Whether a detached write-back is in flight.
    pub(crate) fn has_detached(cache: &Cache) -> bool {
        cache.dirty().has_detached()
    }

    /// Waits until no detached write-back is in flight. No new one may begin meanwhile.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) async fn wait_for_detached(cache: &Cache, rq: &Request) -> Result<(), Errno> {
        cache.dirty().wait_for_detached(rq).await
    }

    /// After an error: tells the user once that acknowledged bytes can't be written, if this client is
    /// blocklisted.
    pub(crate) fn report_if_blocklisted(cache: &Cache) {
        if cache.state().header().check_not_blocklisted().is_err() {
            cache.report("can't be written while this client is blocklisted");
        }
    }
}

/// Marks objects, and starts detached operations for their dirty bytes. False after a failure.
async fn start(cache: &Cache, rq: &Request, guard: &SharedGuard<'_>, mut objects: Vec<u64>) -> bool {
    objects.sort_unstable();
    objects.dedup();
    cache.objects().pre_update(rq, guard, objects.iter().copied()).await.is_ok()
        && cache
            .dirty()
            .take_detached(&objects, u64::MAX, || guard.share())
            .into_iter()
            .all(|sending| send_detached(cache, guard, sending).is_ok())
}

/// One sub-request of [`WriteBack::write`].
enum Lane<'a> {
    /// Writes these objects, which need no copyup.
    Plain(&'a [u64]),
    /// Writes one object that needs a copyup after the other, as long as any is left.
    Copyups,
}

/// Whether the other copyups would end like the one with this error, or could all take as long.
fn concerns_all_objects(error: &Error) -> bool {
    !matches!(error, Error::Errno(errno) if errno.code() != libc::ETIMEDOUT)
}

/// Takes the waiting bytes of objects, which are in ascending order, writes them, and records the outcome of
/// each object.
async fn send(
    cache: &Cache,
    rq: &Request,
    context: &WriteContext,
    objects: &[u64],
    last: u64,
) -> Result<(), Error> {
    let sending = cache.dirty().take_waiting(objects, last);
    if sending.is_empty() {
        return Ok(());
    }
    let objects: Vec<(u64, &[Arc<Extents>])> =
        sending.iter().map(|one| (one.object(), one.generations())).collect();
    let outcome = |object: u64, is_durable| {
        let index = sending.binary_search_by_key(&object, Sending::object);
        index.ok().and_then(|index| sending.get(index)).inspect(|one| one.set_durable(is_durable));
    };
    let result = Journaled { rq, objects: cache.objects(), context }.write_extents(&objects, &outcome).await;
    // An error before any operation, as of a deep copy, counts for all objects. Otherwise writes would
    // continue waiting for their room.
    if result.as_ref().is_err_and(|error| !error.is_restart())
        && sending.iter().all(|one| one.is_durable() != Some(false))
    {
        sending.iter().filter(|one| one.is_durable().is_none()).for_each(|one| one.set_durable(false));
    }
    result
}

/// Starts to write one object. If the operation needs more by now, or a clone lacks the object after all, the
/// bytes are dirty again.
fn send_detached(cache: &Cache, context: &WriteContext, sending: Sending) -> Result<(), Errno> {
    let (range, generations) = (ObjectRange::of(sending.object(), 0, 0), sending.generations().to_vec());
    let ended = move |result: Result<(), Errno>| sending.set_durable(result.is_ok());
    cache.objects().change_detached(context, range, Change::Extents(&generations), None, ended).map(drop)
}
