// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The I/O scheduler: lets small writes of a busy object wait, and merges them. [`Batches`] decides; this
//! file connects it to requests.

use super::batches::{Batch, Batches, Step};
use super::extents::Extents;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::restart::Changed;
use crate::errno::{Errno, ToErrno};
use crate::host::{Promise, Request};
use crate::iov::GuestIov;
use crate::range::as_len;

// A request is woken with the result of its batch, 0 or `-errno`, or with one of these.
/// Write the batch.
const LEAD: i64 = 1;
/// Let the event loop run, and then write the batch.
const GATHER: i64 = 2;
/// Write the own bytes.
const BEGIN: i64 = 3;
/// Start again.
const RESTART: i64 = 4;

/// The small writes of all objects of an image.
#[derive(Debug, Default)]
pub(super) struct Scheduler(Batches<Extents, Promise>);

/// What a request has to do with its write.
#[derive(Debug)]
pub(super) enum Role<'a> {
    /// Write its own bytes, and hold the slot meanwhile.
    Single(Option<Slot<'a>>),
    /// Nothing: the leader of its batch has written the bytes.
    Member,
    /// Write a batch, which has its own bytes, too.
    Leader(Leader<'a>),
}

impl Scheduler {
    /// Schedules a write of all of `iov` to one object. Waits if the object is busy.
    ///
    /// # Errors
    /// The error of the batch; a restart if its leader has to start again.
    pub(super) async fn schedule(
        &self,
        rq: &Request,
        range: &ObjectRange,
        iov: &GuestIov<'_>,
    ) -> Result<Role<'_>, Error> {
        let (object, length) = (range.object, as_len(range.length));
        let slot = |is_batch| Slot { scheduler: self, object, is_batch };
        if self.0.begin(object) {
            return Ok(Role::Single(Some(slot(false))));
        }
        let collect = |extents: &mut Extents| extents.put(range.offset, length, |to| iov.copy_to(0, to));
        let woken = rq.submit(|token| {
            let now = match self.0.enter(object, length, collect, || token.promise())? {
                Step::Wait => return Ok(()),
                Step::Begin => BEGIN,
                Step::Lead => LEAD,
                Step::Gather => GATHER,
            };
            token.promise().complete(now);
            Ok(())
        });
        match woken.await {
            Ok(BEGIN) => return Ok(Role::Single(Some(slot(false)))),
            Ok(LEAD) => {}
            Ok(GATHER) => rq.yield_now().await,
            Ok(RESTART) => return Err(Changed::Batch.into()),
            Ok(ret) => return Ok(Errno::check(ret).map(|_| Role::Member)?),
            // Without a copy, as when memory is short, the write goes out as it is.
            Err(_) => return Ok(Role::Single(None)),
        }
        let batch = self.0.lead(object);
        Ok(Role::Leader(Leader { slot: slot(!batch.waiting.is_empty()), batch }))
    }
}

/// Counts a write of an object as in flight until it is dropped.
#[derive(Debug)]
pub(super) struct Slot<'a> {
    scheduler: &'a Scheduler,
    object: u64,
    /// The write has the bytes of several requests.
    is_batch: bool,
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        if let Some(leader) = self.scheduler.0.end(self.object, self.is_batch) {
            leader.complete(LEAD);
        }
    }
}

/// The request that writes a batch.
#[derive(Debug)]
pub(super) struct Leader<'a> {
    slot: Slot<'a>,
    batch: Batch<Extents, Promise>,
}

impl Leader<'_> {
    pub(super) fn object(&self) -> u64 {
        self.slot.object
    }

    /// The bytes of all requests in the batch.
    pub(super) fn extents(&mut self) -> &mut Extents {
        &mut self.batch.content
    }

    /// Gives the other requests of the batch their result.
    pub(super) fn complete(self, result: &Result<(), Error>) {
        // The next batch goes out first. Otherwise the writes that follow these requests would join it, and
        // delay it.
        drop(self.slot);
        let ret = match result {
            Ok(()) => 0,
            Err(error) if error.is_restart() => RESTART,
            Err(error) => error.errno().to_ret().into(),
        };
        self.batch.waiting.into_iter().for_each(|request| request.complete(ret));
    }
}
