// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changes of data objects, in step with the object map. Runs in coroutines, on any thread. Source: RBD format document, sections 13.4
//! and 16.1.
//!
//! The caller has the write context, and with it the exclusive lock if the image has one.

use std::cell::{Cell, RefCell};
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use super::change::Change;
use super::context::Purpose;
use super::copy_up::Missing;
use super::data::as_len;
use super::extents::Extents;
use super::read_one::is_missing;
use super::{Image, WriteContext};
use crate::backend::rados::{Operation, PoolHandle, WriteOp};
use crate::driver::rbd::cluster::window::{for_each, join_each, WINDOW};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::object_map::State;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::owner::object_map::is_full;
use crate::driver::rbd::owner::snapshot_maps;
use crate::errno::Errno;
use crate::host::Request;

/// How often a change begins again because its objects are being removed meanwhile.
pub(super) const MAX_TRIES: u32 = 1000;

/// Which objects a change is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Which {
    /// All of them: those that don't exist are created.
    All,
    /// Those that exist, and those that have to be created to hide the data of a parent.
    Visible,
    /// Those that exist.
    Existing,
}

/// How objects are changed.
#[derive(Clone, Copy)]
struct Way<'a> {
    /// Sends the changes.
    pool: &'a PoolHandle,
    purpose: Purpose,
    which: Which,
    /// Is told the number of each object that was tried, and whether it was changed. With it, an object that fails doesn't keep the others
    /// from being changed.
    tried: Option<&'a dyn Fn(u64, bool)>,
}

impl Way<'_> {
    /// Notes the result of an object, and passes it on.
    fn note<E>(&self, object: u64, result: Result<(), E>) -> Result<(), E> {
        if let Some(tried) = self.tried {
            tried(object, result.is_ok());
        }
        result
    }
}

impl Image {
    /// Writes objects. `objects` and `change` are as for [`Image::change_objects`].
    pub(super) async fn write_objects<'a, O: Iterator<Item = ObjectRange>>(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: impl Fn() -> O,
        change: impl Fn(&ObjectRange, usize) -> Result<Change<'a>, Errno>,
    ) -> Result<(), Error> {
        let way = Way { pool: &context.writer, purpose: Purpose::Write, which: Which::All, tried: None };
        self.change_objects(rq, context, way, objects, change).await
    }

    /// Changes objects that exist afterwards, once the object map says so. `objects` gives the same ranges each time. `change` says what to do
    /// with one; it also gets the number of bytes in the ranges before it.
    async fn change_objects<'a, O: Iterator<Item = ObjectRange>>(
        &self,
        rq: &Request,
        context: &WriteContext,
        way: Way<'_>,
        objects: impl Fn() -> O,
        change: impl Fn(&ObjectRange, usize) -> Result<Change<'a>, Errno>,
    ) -> Result<(), Error> {
        let Way { pool, purpose, which, .. } = way;
        let is_wanted = |object: &ObjectRange| match which {
            Which::All => true,
            Which::Visible => !is_absent(context, object.object) || self.has_parent_data(object.object),
            Which::Existing => !is_absent(context, object.object),
        };
        let is_guarded = |object: &ObjectRange| which != Which::Existing && self.is_guarded(context, object);
        let missing = Missing { newest_copy: self.copied.newest(), is_guess: false, purpose };
        // Objects with data in a parent that are not there. Those of which that is known are not tried.
        let to_copy = RefCell::new(Vec::new());
        let known = |object: &ObjectRange| is_absent(context, object.object) && is_guarded(object);
        // A removal in between makes it begin again, which is rare; nothing removes objects for ever.
        for _ in 0..MAX_TRIES {
            // Each time anew: a discard may have taken an object out of the map since.
            to_copy.replace(with_places(objects()).filter(|(object, _)| known(object)).collect());
            let is_tried = |object: &ObjectRange| is_wanted(object) && !known(object);
            self.note_in_map(rq, context, || objects().filter(is_tried)).await?;
            let numbers = || objects().map(|object| object.object);
            let _in_flight = context.map.as_ref().map(|map| map.begin(numbers));
            let is_removed = Cell::new(false);
            let start = |(object, place): &(ObjectRange, usize)| {
                let submitted = submit_noted(context, object.object, || {
                    self.submit_change(rq, context, pool, object, change(object, *place)?)
                });
                submitted.unwrap_or_else(|| {
                    is_removed.set(true);
                    Err(Errno::EAGAIN)
                })
            };
            let completed = |(object, place): &(ObjectRange, usize), ret| {
                let result = Errno::check(ret).map(drop);
                let is_missing = result == Err(Errno::ENOENT);
                if is_missing && is_guarded(object) {
                    to_copy.borrow_mut().push((*object, *place));
                    return Ok(());
                }
                if result.is_ok() {
                    self.note_changed(object.object, true);
                }
                let result = if is_missing && which != Which::All { Ok(()) } else { result };
                way.note(object.object, self.timed_out.note(object.object, result))
            };
            // In the order of `objects`, so one pass finds them.
            let mut skipped = to_copy.borrow().clone().into_iter().peekable();
            let objects = with_places(objects())
                .filter(|item| skipped.next_if_eq(item).is_none() && is_wanted(&item.0));
            let mut done = for_each(rq, objects, start, completed).await;
            if is_removed.get() {
                continue;
            }
            for some in to_copy.into_inner().chunks(self.most_copies()) {
                if way.tried.is_none() {
                    done?;
                }
                let copy = async |rq: &Request, (object, place): (ObjectRange, usize)| {
                    let change = Some(change(&object, place)?);
                    let copied = self.copy_up(rq, context, pool, &object, change, missing).await;
                    way.note(object.object, copied)
                };
                let mut is_late = false;
                for copied in rq.join_all(some.iter().copied(), copy).await {
                    match copied {
                        Err(Error::Errno(errno)) => {
                            done = done.and(Err(errno));
                            is_late |= errno.code() == libc::ETIMEDOUT;
                        }
                        // What else goes wrong concerns all of them.
                        copied => copied?,
                    }
                }
                if is_late {
                    // The others could take as long.
                    break;
                }
            }
            return Ok(done?);
        }
        Err(Errno::EIO.into())
    }

    /// Changes one object, also if it needs the data of a parent. False if the object map has to say before that it exists.
    pub(super) async fn change_known(
        &self,
        rq: &Request,
        context: &WriteContext,
        object: &ObjectRange,
        change: Change<'_>,
    ) -> Result<bool, Error> {
        let number = object.object;
        let is_guarded = self.is_guarded(context, object);
        let _in_flight = context.map.as_ref().map(|map| map.begin(move || iter::once(number)));
        let newest_copy = self.copied.newest();
        let is_known = is_guarded && is_absent(context, number);
        // With a map there is no need to guess.
        let is_guess = is_guarded && context.map.is_none() && self.seen.is_missing(number);
        if !is_known && !is_guess {
            let submit = || self.submit_change(rq, context, &context.writer, object, change);
            let Some(submitted) = submit_noted(context, number, submit) else { return Ok(false) };
            let changed = submitted?.await.and_then(Errno::check).map(drop);
            let is_missing = is_guarded && changed == Err(Errno::ENOENT);
            if is_missing || changed.is_ok() {
                self.note_changed(number, !is_missing);
            }
            if !is_missing {
                let changed = self.timed_out.note(number, changed);
                return Ok(changed.map(|()| true).map_err(|errno| self.header().check(errno))?);
            }
        }
        // On the heap, as that is rare: the future of nearly all writes stays small.
        let missing = Missing { newest_copy, is_guess, purpose: Purpose::Write };
        let copied = self.copy_up(rq, context, &context.writer, object, Some(change), missing);
        Box::pin(copied).await.map(|()| true).map_err(|error| self.header().check_error(error))
    }

    /// Notes whether an object exists that was to be changed, if a parent shows where it doesn't.
    pub(super) fn note_changed(&self, object: u64, exists: bool) {
        if self.has_parent_data(object) {
            self.note_seen(object, exists);
        }
    }

    /// Writes collected bytes of objects, given in ascending order; of each object the newest layer last. `tried` is told the number of each
    /// object that was tried, and whether it has them now.
    pub(super) async fn write_layers<'a, O: Iterator<Item = (u64, &'a [Arc<Extents>])>>(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: impl Fn() -> O,
        tried: impl Fn(u64, bool),
    ) -> Result<(), Error> {
        let range = |(object, layers): (u64, &[Arc<Extents>])| {
            // Only a layer that fills the object is as long as that.
            let length = layers.iter().map(|layer| layer.bytes()).max().unwrap_or(0);
            ObjectRange::of(object, 0, u64::try_from(length).unwrap_or(u64::MAX))
        };
        let mut all = objects();
        if let (Some(one), None) = (all.next(), all.next()) {
            let changed = self.change_known(rq, context, &range(one), Change::WriteAll(one.1)).await;
            if !matches!(changed, Ok(false)) {
                tried(one.0, changed.is_ok());
                return changed.map(drop);
            }
        }
        let all: Vec<_> = objects().collect();
        let change = |changed: &ObjectRange, _| {
            let index = all.binary_search_by_key(&changed.object, |(object, _)| *object);
            let layers = index.ok().and_then(|index| all.get(index)).ok_or(Errno::EINVAL)?.1;
            Ok(Change::WriteAll(layers))
        };
        let ranges = || all.iter().copied().map(range);
        let way =
            Way { pool: &context.writer, purpose: Purpose::Write, which: Which::All, tried: Some(&tried) };
        self.change_objects(rq, context, way, ranges, change).await
    }

    /// Whether an object has to exist before it is changed, as a parent shows there. A change of the whole object hides all of that, but the
    /// snapshots have to keep it.
    pub(super) fn is_guarded(&self, context: &WriteContext, object: &ObjectRange) -> bool {
        self.has_parent_data(object.object)
            && (object.length != self.object_size() || !context.snapshots.is_empty())
    }

    /// Whether a parent shows in an object, and nothing says that the image has the object. If this is false a change still needs its guard.
    pub(super) fn may_need_copy(&self, context: &WriteContext, object: u64) -> bool {
        self.has_parent_data(object)
            && match context.map.as_ref().filter(|map| map.is_trusted()) {
                Some(map) => map.is_absent(object),
                None => !self.seen.is_there(object),
            }
    }

    /// Sends the change of an object. If a parent has data for it the object has to exist: `ENOENT`.
    fn submit_change(
        &self,
        rq: &Request,
        context: &WriteContext,
        pool: &PoolHandle,
        object: &ObjectRange,
        change: Change<'_>,
    ) -> Result<Operation, Errno> {
        if !self.is_guarded(context, object) {
            return change.submit(rq, pool, &self.data, object);
        }
        let op = change.add_to(WriteOp::new()?.assert_exists(), object, &self.data)?;
        Ok(pool.change(rq, self.data.identity.names.name(object.object).as_c_str(), op))
    }

    /// Has the object map say that objects exist which are about to be written.
    pub(super) async fn note_in_map<O: Iterator<Item = ObjectRange>>(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: impl Fn() -> O,
    ) -> Result<(), Error> {
        let Some(map) = &context.map else { return Ok(()) };
        let unknown = objects().map(|object| object.object).filter(|object| !is_noted(context, *object));
        let note = async |rq: &Request, run| map.note(&self.owner, rq, run).await;
        join_each(rq, WINDOW, runs(unknown), note).await
    }

    /// Has ranges of objects read as zeroes, without the space. Objects that hide data of a parent stay, and are created for that, unless it is a
    /// discard in a full pool.
    pub(super) async fn unmap_objects<O: Iterator<Item = ObjectRange>>(
        &self,
        rq: &Request,
        context: &WriteContext,
        purpose: Purpose,
        objects: impl Fn() -> O,
    ) -> Result<(), Error> {
        let size = self.object_size();
        let is_removed = |object: &ObjectRange| object.length == size && !self.has_parent_data(object.object);
        self.cut_objects(rq, context, purpose, || objects().filter(|object| !is_removed(object))).await?;
        self.remove_objects(rq, context, objects().filter(is_removed).map(|object| object.object)).await
    }

    /// Cuts ranges out of objects, which stay.
    async fn cut_objects<O: Iterator<Item = ObjectRange>>(
        &self,
        rq: &Request,
        context: &WriteContext,
        purpose: Purpose,
        objects: impl Fn() -> O,
    ) -> Result<(), Error> {
        // Only an object with data in a parent is cut as a whole.
        let change = |part, whole| {
            move |object: &ObjectRange, _| Ok(if object.length == self.object_size() { whole } else { part })
        };
        let way = Way { pool: &context.remover, purpose, which: Which::Visible, tried: None };
        let done = self.change_objects(rq, context, way, &objects, change(Change::Cut, Change::Hide)).await;
        if !is_refused(&done) {
            return done;
        }
        // In a full pool nothing may get longer.
        if purpose == Purpose::Discard {
            // An object that isn't there has no space to give back, so it need not hide its parent.
            let way = Way { which: Which::Existing, ..way };
            let done =
                self.change_objects(rq, context, way, &objects, change(Change::Zero, Change::Zero)).await;
            return done.and(self.correct_map(rq, context, objects().map(|object| object.object)).await);
        }
        let change = || change(Change::Zero, Change::Hide);
        let done = self.change_objects(rq, context, way, &objects, change()).await;
        if !is_refused(&done) {
            return done;
        }
        // What hides a parent waits for space, as a write does.
        let way = Way { pool: &context.writer, ..way };
        self.change_objects(rq, context, way, &objects, change()).await
    }

    /// Has the object map say of objects that are not there, and should have hidden a parent, that they are absent. `rbd flatten` of Ceph 16 goes
    /// by the map, and would lose the parent's data.
    async fn correct_map(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: impl Iterator<Item = u64>,
    ) -> Result<(), Error> {
        let Some(map) = &context.map else { return Ok(()) };
        for object in objects.filter(|object| self.has_parent_data(*object) && !map.is_absent(*object)) {
            let range = object..object.saturating_add(1);
            // A write that has timed out may still make it.
            let may_come = || self.timed_out.is_full() || self.timed_out.objects().contains(&object);
            let check = async |is_written: bool| {
                if is_written || !is_missing(self.data.exists(rq, object).await) || may_come() {
                    return Err(Errno::EEXIST.into());
                }
                self.correct_snapshot_maps(rq, context, object).await
            };
            if map.removing(&self.owner, rq, range.clone(), check).await.is_err() {
                map.note(&self.owner, rq, range).await?;
            }
        }
        Ok(())
    }

    /// Undoes [`snapshot_maps::before_copyup`] for an object whose copyup was refused, in the opposite order.
    async fn correct_snapshot_maps(
        &self,
        rq: &Request,
        context: &WriteContext,
        object: u64,
    ) -> Result<(), Error> {
        for id in self.snapshots_with_parent_data(context, object) {
            let snapshot = self.data.at_snapshot(id)?;
            match snapshot.exists(rq, object).await.and_then(Errno::check) {
                Err(errno) if errno == Errno::ENOENT => {
                    snapshot_maps::set(self.header(), rq, id, object, State::Absent).await?;
                }
                exists => drop(exists?),
            }
        }
        Ok(())
    }

    /// Removes objects, given in ascending order.
    pub(super) async fn remove_objects(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: impl Iterator<Item = u64>,
    ) -> Result<(), Error> {
        let start = |object: &u64| {
            let name = self.data.identity.names.name(*object);
            Ok(context.remover.remove(rq, name.as_c_str()))
        };
        let completed = |object: &u64, ret| self.timed_out.note(*object, changed(ret));
        let Some(map) = &context.map else { return Ok(for_each(rq, objects, start, completed).await?) };
        for run in runs(objects.filter(|object| !map.is_absent(*object))) {
            let remove = async |_| {
                let existing = run.clone().filter(|object| !map.is_absent(*object));
                Ok(for_each(rq, existing, start, completed).await?)
            };
            map.removing(&self.owner, rq, run.clone(), remove).await?;
        }
        Ok(())
    }

    /// Submits the change of an object that no request waits for, if the object map says that it exists; else `None`. `ended` is told how that
    /// has ended, on a thread of the library's, where it must not block. If nothing is submitted it is dropped.
    ///
    /// # Errors
    /// The library's.
    pub(super) fn submit_alone(
        &self,
        context: &WriteContext,
        object: u64,
        op: WriteOp,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) -> Option<Result<(), Errno>> {
        let timed_out = Arc::clone(&self.timed_out);
        let in_flight = context.map.as_ref().map(|map| map.begin_one(object));
        let ended = move |result| {
            let result = timed_out.note(object, result);
            // Who waits for this change may go on as if it had never been.
            drop(in_flight);
            ended(result);
        };
        let name = self.data.identity.names.name(object);
        submit_noted(context, object, || context.writer.change_alone(name.as_c_str(), op, ended))
    }

    /// Waits until no change that has timed out is on its way any more. No write may be in flight.
    ///
    /// # Errors
    /// `ETIMEDOUT` if that can't be found out, or takes too long; the cluster's.
    pub(super) async fn wait_for_timed_out(&self, rq: &Request) -> Result<(), Errno> {
        let objects = self.timed_out.objects().clone();
        if objects.is_empty() {
            return Ok(());
        }
        if self.timed_out.is_full() {
            return Err(Errno::from_code(libc::ETIMEDOUT));
        }
        let start = |object: &u64| {
            let name = self.data.identity.names.name(*object);
            self.data.pool.exists_in_order(rq, name.as_c_str())
        };
        let answered = |object: &u64, ret| match Errno::check(ret) {
            Err(errno) if errno != Errno::ENOENT => Err(self.header().check(errno)),
            _ => {
                self.timed_out.objects().remove(object);
                Ok(())
            }
        };
        for_each(rq, objects.into_iter(), start, answered).await
    }
}

/// The ranges of numbers that follow one another.
fn runs(objects: impl Iterator<Item = u64>) -> impl Iterator<Item = Range<u64>> {
    let mut objects = objects.peekable();
    iter::from_fn(move || {
        let first = objects.next()?;
        let mut run = first..first.saturating_add(1);
        while objects.next_if_eq(&run.end).is_some() {
            run.end = run.end.saturating_add(1);
        }
        Some(run)
    })
}

/// Whether a change was refused for want of space.
fn is_refused(done: &Result<(), Error>) -> bool {
    matches!(done, Err(Error::Errno(errno)) if is_full(*errno))
}

/// Whether the object map says that an object exists, if there is one.
pub(super) fn is_noted(context: &WriteContext, object: u64) -> bool {
    context.map.as_ref().is_none_or(|map| map.states().state(object) == Some(State::Exists))
}

/// Submits the change of an object if the object map says that it exists; else `None`.
fn submit_noted<T>(context: &WriteContext, object: u64, submit: impl FnOnce() -> T) -> Option<T> {
    let Some(map) = &context.map else { return Some(submit()) };
    // Submitted under the lock of the states: no removal of this object has begun.
    let states = map.states();
    (states.state(object) == Some(State::Exists)).then(submit)
}

/// Whether an object is known not to exist.
fn is_absent(context: &WriteContext, object: u64) -> bool {
    context.map.as_ref().is_some_and(|map| map.is_absent(object))
}

/// Adds to each range how many bytes the ranges before it have.
fn with_places(objects: impl Iterator<Item = ObjectRange>) -> impl Iterator<Item = (ObjectRange, usize)> {
    let mut next: usize = 0;
    objects.map(move |object| {
        let place = next;
        next = next.saturating_add(as_len(object.length));
        (object, place)
    })
}

/// Whether an object was changed, or there was nothing to be changed.
pub(super) fn changed(ret: i64) -> Result<(), Errno> {
    match Errno::check(ret) {
        Err(errno) if errno != Errno::ENOENT => Err(errno),
        _ => Ok(()),
    }
}
