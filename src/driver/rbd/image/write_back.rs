// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Writes dirty bytes: those of writes that were acknowledged before they are durable. Runs in coroutines, and on the image's thread.
//!
//! A flush does it in its own coroutine; the image's thread does it when there is much to write, or when it has waited long enough. Whoever
//! is about to change the write context does it, too. That one has the context alone, so nobody else writes meanwhile.
//!
//! A flush succeeds when everything is durable that was acknowledged before. Bytes that can't be written stay, and every flush tries again.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Instant;

use super::change::Change;
use super::context::Purpose;
use super::dirty::{Next, Sending, IDLE, MOST_OPERATIONS};
use super::objects::is_noted;
use super::{Image, WriteContext};
use crate::backend::rados::WriteOp;
use crate::driver::rbd::cluster::window::WINDOW;
use crate::driver::rbd::error::{ignore, Error};
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::errno::{Errno, ToErrno};
use crate::host::{qemu, Request};
use crate::range::ByteRange;

impl Image {
    /// See `Rbd::flush`.
    // DIVERGES: no flush succeeds as long as acknowledged bytes are missing.
    pub(crate) async fn flush(&self, rq: &Request) -> Result<(), Error> {
        self.cache.note_flush();
        self.write_back(rq).await
    }

    /// Makes everything durable that was acknowledged.
    ///
    /// # Errors
    /// The first one; what could not be written stays dirty.
    pub(super) async fn write_back(&self, rq: &Request) -> Result<(), Error> {
        let written = self.write_back_dirty(rq).await;
        written.and(self.finish_early(rq).await)
    }

    /// The same without early writes, which need nobody to write them.
    async fn write_back_dirty(&self, rq: &Request) -> Result<(), Error> {
        if !self.cache.is_dirty() {
            return Ok(());
        }
        self.write_back_objects(rq, self.cache.dirty.objects()).await?;
        self.cache.is_reported.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Has the image's thread write what waits when it is old enough.
    pub(super) fn write_back_later(&self) {
        if !self.cache.is_due.load(Ordering::Relaxed) && !self.cache.is_due.swap(true, Ordering::Relaxed) {
            self.owner.jobs.write_back_later(self.cache.age());
        }
    }

    /// Writes the dirty objects of a range, before something is done with them that has to come later.
    pub(crate) async fn write_back_range(&self, rq: &Request, range: ByteRange) -> Result<(), Error> {
        self.wait_for_early(rq, range).await?;
        if !self.cache.is_dirty() || range.is_empty() {
            return Ok(());
        }
        let is_near = self.near(range);
        let mut objects = self.cache.dirty.objects();
        objects.retain(|object| is_near(*object));
        self.write_back_objects(rq, objects).await
    }

    /// Whether an object belongs to the sets of objects that a range touches.
    pub(super) fn near(&self, range: ByteRange) -> impl Fn(u64) -> bool {
        let layout = self.data.identity.layout;
        let set_of = move |object: u64| object.checked_div(layout.stripe_count()).unwrap_or(0);
        let at = |byte: i64| set_of(layout.locate(u64::try_from(byte).unwrap_or(0)).0);
        let sets = at(range.offset())..=at(range.end().saturating_sub(1));
        move |object| sets.contains(&set_of(object))
    }

    async fn write_back_objects(&self, rq: &Request, objects: Vec<u64>) -> Result<(), Error> {
        let last = self.cache.dirty.last();
        let mut written = Ok(());
        let mut later = &objects[..];
        for objects in objects.chunks(WINDOW) {
            later = later.get(WINDOW..).unwrap_or_default();
            self.write_ahead(later, last);
            // What can be written is, also after an error.
            written = written.and(self.write_back_some(rq, objects, last).await);
        }
        written.inspect_err(|_| self.report_lost())
    }

    /// Begins to write the first of the objects that a flush will wait for later, as far as that needs no waiting. So a flush of many objects
    /// doesn't take one round trip for each window of them.
    fn write_ahead(&self, objects: &[u64], last: u64) {
        if objects.is_empty() {
            return;
        }
        let Some(context) = self.try_enter() else { return };
        let is_prepared =
            |object: &u64| is_noted(&context, *object) && !self.may_need_copy(&context, *object);
        let objects: Vec<_> = objects.iter().copied().take(MOST_OPERATIONS).filter(is_prepared).collect();
        for sending in self.cache.dirty.take_alone(&objects, last, || context.share()) {
            // The bytes wait again then, and the flush writes them itself.
            ignore(self.write_alone(&context, sending));
        }
    }

    /// Writes objects until their writes up to number `last` are durable.
    async fn write_back_some(&self, rq: &Request, objects: &[u64], last: u64) -> Result<(), Error> {
        let attempt = async || loop {
            let Some(context) = self.enter_if(rq, Purpose::Write, || self.cache.is_dirty()).await? else {
                return Ok(());
            };
            match self.cache.dirty.next(rq, objects, last) {
                Next::Nothing => return Ok(()),
                Next::Wait(ended) => {
                    drop(context);
                    ended.await?;
                }
                Next::Write(sending) => self.send(rq, &context, sending).await?,
            }
        };
        self.with_lock(rq, attempt).await
    }

    /// Writes everything that is dirty, for who has the write context alone and is about to give the lock back. Dirty bytes are as good as a
    /// write that waits for the lock: if that was lost meanwhile it is taken again.
    ///
    /// # Errors
    /// The first one; what could not be written stays dirty.
    pub(super) async fn write_back_alone(
        &self,
        rq: &Request,
        context: &mut WriteContext,
    ) -> Result<(), Error> {
        while self.cache.is_dirty() {
            // Without a lock another client may have cut the image.
            if self.owner.lock.state() != Lock::Locked {
                self.make_ready(rq, context).await?;
            }
            match self.write_back_with(rq, context).await {
                Err(Error::LockLost) => {}
                done => return done,
            }
        }
        Ok(())
    }

    /// The same for who has the lock, too, if there is one.
    ///
    /// # Errors
    /// The same, and [`Error::LockLost`].
    pub(super) async fn write_back_with(
        &self,
        rq: &Request,
        context: &mut WriteContext,
    ) -> Result<(), Error> {
        while self.cache.is_dirty() {
            let mut written = Ok(());
            for objects in self.cache.dirty.objects().chunks(WINDOW) {
                let done = match self.cache.dirty.next(rq, objects, u64::MAX) {
                    Next::Nothing => Ok(()),
                    // Whoever writes has the context.
                    Next::Wait(_) => Err(Errno::EBUSY.into()),
                    // On the heap, as it is rare: the future of nearly all writes stays small.
                    Next::Write(sending) => Box::pin(self.send(rq, context, sending)).await,
                };
                written = written.and(done);
            }
            match written {
                Err(Error::ParentMoved) => {
                    if !self.try_to_reopen_parents(rq, context).await? {
                        return Err(Errno::ENOENT.into());
                    }
                }
                Err(error) => {
                    let error = self.header().check_error(error);
                    self.report_lost();
                    return Err(error);
                }
                // What has failed before may be left.
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Writes dirty bytes of objects, given in ascending order. Those of an object that fails wait again.
    async fn send(&self, rq: &Request, context: &WriteContext, sending: Vec<Sending>) -> Result<(), Error> {
        let objects = || sending.iter().map(|one| (one.object(), one.layers()));
        let tried = |object: u64, is_durable| {
            let index = sending.binary_search_by_key(&object, Sending::object);
            if let Some(one) = index.ok().and_then(|index| sending.get(index)) {
                one.note(is_durable);
            }
        };
        self.write_layers(rq, context, objects, tried).await
    }

    /// Has the image's thread write some of what waits.
    pub(super) fn ask_for_room(&self) {
        if !self.cache.is_asked.swap(true, Ordering::Relaxed) {
            self.owner.jobs.add(|jobs| jobs.make_room = true);
        }
    }

    /// The image's thread: begins to write what is enough for that. If nothing is under way then it writes everything.
    pub(super) async fn make_room(&self, rq: &Request) {
        // What is dirty from here on may need another round.
        self.cache.is_asked.store(false, Ordering::Relaxed);
        if self.write_many(rq).await.is_err() || !self.cache.dirty.is_any_alone() {
            self.write_back_due(rq).await;
        }
    }

    /// Begins to write dirty objects, and doesn't wait for the end of that. So the cluster has something to do all the time.
    async fn write_many(&self, rq: &Request) -> Result<(), Error> {
        // Who has to wait for it, or for the lock, had better write everything.
        let context = self.try_enter().ok_or(Error::LockLost)?;
        let mut due = self.cache.dirty.due();
        due.retain(|object| !self.may_need_copy(&context, *object));
        let many = self.cache.dirty.take_alone(&due, u64::MAX, || context.share());
        let ranges = || many.iter().map(|one| ObjectRange::of(one.object(), 0, 0));
        self.note_in_map(rq, &context, ranges).await?;
        many.into_iter().try_for_each(|sending| Ok(self.write_alone(&context, sending)?))
    }

    /// Writes dirty bytes of an object, and doesn't wait for the end of that. They wait again if that fails.
    fn write_alone(&self, context: &WriteContext, sending: Sending) -> Result<(), Errno> {
        let number = sending.object();
        let range = ObjectRange::of(number, 0, 0);
        // If a clone lacks the object after all this fails, and the next attempt copies it up.
        let op = if self.has_parent_data(number) { WriteOp::new()?.assert_exists() } else { WriteOp::new()? };
        let op = Change::WriteAll(sending.layers()).add_to(op, &range, &self.data)?;
        let ended = move |result: Result<(), Errno>| sending.note(result.is_ok());
        self.submit_alone(context, number, op, ended).unwrap_or(Ok(()))
    }

    /// The image's thread: writes what has waited long enough.
    pub(super) async fn write_back_due(&self, rq: &Request) {
        self.cache.is_asked.store(false, Ordering::Relaxed);
        self.cache.is_due.store(false, Ordering::Relaxed);
        // This takes a lock that every write takes: a write whose bytes are not seen below finds that nothing is due.
        self.cache.dirty.begin_round();
        if !self.cache.is_dirty() {
            self.release_when_idle();
            return;
        }
        if let Err(error) = self.write_back_dirty(rq).await {
            self.cache.dirty.refuse_waiting(error.errno());
        }
        if self.header().check_not_blocklisted().is_ok() {
            self.write_back_later();
        }
    }

    /// The image's thread: gives the cache's memory back, or looks again later.
    fn release_when_idle(&self) {
        if self.cache.dirty.release_if_idle(Instant::now()) {
            return;
        }
        self.owner.jobs.write_back_later(IDLE);
        // A write has just set the same timer, and its time counts.
        if self.cache.is_due.load(Ordering::Relaxed) {
            self.owner.jobs.write_back_later(self.cache.age());
        }
    }

    /// Writes what waits before the image is closed. What can't be written is lost.
    pub(super) async fn write_back_at_last(&self, rq: &Request) {
        let write_back = async || {
            let written = self.write_back(rq).await;
            // Without memory to wait with this begins again: the connection must not end before the operations.
            while self.cache.dirty.wait_for_alone(rq).await.is_err() {
                thread::yield_now();
            }
            written
        };
        // An attempt that fails leaves out the newer bytes of objects that were being written.
        let may_leave_some = self.cache.dirty.is_any_alone();
        let mut written = write_back().await;
        if written.is_err() && may_leave_some {
            written = write_back().await;
        }
        if written.is_err() {
            self.report_dirty("are lost, as the image is closed and they can't be written");
            self.cache.dirty.forget();
            while self.cache.early.wait(rq, |_| true).await.is_err() {
                thread::yield_now();
            }
            self.cache.early.forget_loss();
        }
    }

    /// Tells the user once that acknowledged bytes are lost, if this client is blocklisted.
    fn report_lost(&self) {
        if self.header().check_not_blocklisted().is_err() {
            self.report_dirty("can't be written any more, as this client was blocklisted");
        }
    }

    /// Tells the user once what becomes of acknowledged bytes.
    pub(super) fn report_dirty(&self, what: &str) {
        let bytes = self.cache.dirty.bytes().saturating_add(self.cache.early.bytes());
        if bytes > 0 && !self.cache.is_reported.swap(true, Ordering::Relaxed) {
            let name = self.header().text();
            qemu::report_error(&format!("rbd image '{name}': {bytes} bytes of acknowledged writes {what}"));
        }
    }
}
