// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A guest's write that goes to the cluster before it is acknowledged.
//!
//! Nearly every write is sent straight from the guest's memory. A bounce buffer is needed if the bytes of an
//! object are scattered there, or have to be encrypted.

use std::sync::Arc;
use std::{iter, mem};

use super::change::{Change, changes};
use super::copy_on_read::CopyOnRead;
use super::journaled::Journaled;
use super::request::{Objects, Options, with_offsets};
use super::rmw;
use super::scheduler::{Leader, Role, Scheduler};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::state::WriteContext;
use crate::driver::rbd::restart::{Changed, Restart};
use crate::host::{Buffer, Pool, Request};
use crate::iov::GuestIov;
use crate::range::{ByteRange, Exact, as_len};

/// A write of this many bytes is not merged with others: the copy would cost more than it saves.
const MAX_MERGED: usize = 128 << 10;
/// Up to this length, a write with partial sectors reads all its sectors. That saves three operations.
const MAX_REWRITTEN: usize = 32 << 10;

/// Writes through to the cluster.
#[derive(Debug)]
pub(crate) struct Writer {
    objects: Arc<Objects>,
    scheduler: Scheduler,
    copy_on_read: CopyOnRead,
    /// Bounce buffers. A request takes them before those of a copyup or of a read. With one pool for all,
    /// requests that hold their first buffer could use all memory, and wait for their second one for ever.
    buffers: Pool<Buffer>,
}

impl Writer {
    pub(crate) fn new(objects: Arc<Objects>) -> Self {
        let copy_on_read = CopyOnRead::new(Arc::clone(&objects));
        Self { objects, scheduler: Scheduler::default(), copy_on_read, buffers: Pool::new() }
    }

    /// The writes that reads cause.
    pub(crate) fn copy_on_read(&self) -> &CopyOnRead {
        &self.copy_on_read
    }

    /// Writes a range within the image. If it is not aligned to encrypted sectors, the caller keeps other
    /// writes out of those sectors.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn write(
        &self,
        rq: &Request,
        context: &WriteContext,
        iov: &GuestIov<'_>,
        range: ByteRange,
    ) -> Result<(), Error> {
        let data = self.objects.state().data();
        // Rare branches are on the heap, which keeps the future of a write small.
        if !data.is_aligned(range) {
            return Box::pin(self.write_unaligned(rq, context, iov, range)).await;
        }
        let ranges = || data.layout().objects(range);
        let only = ranges().next().filter(|first| first.is_all_of(range));
        let _slot = match only.filter(|_| range.len() < MAX_MERGED) {
            None => None,
            Some(first) => match self.scheduler.schedule(rq, &first, iov).await? {
                Role::Single(slot) => slot,
                Role::Member => return Ok(()),
                Role::Leader(leader) => return Box::pin(self.write_batch(rq, context, leader)).await,
            },
        };
        let span = |range: &ObjectRange| iov.span(as_len(range.first), as_len(range.length));
        let change = |range: &ObjectRange, _| span(range).map(Change::Write);
        let is_direct =
            |range: &ObjectRange| data.crypto.is_none() && range.is_one_piece() && span(range).is_some();
        let journaled = Journaled { rq, objects: &self.objects, context };
        match only {
            // This saves computing the range again in each step.
            Some(only) if is_direct(&only) => {
                journaled.write(&Options::WRITE, &changes(|| iter::once(only), change)).await
            }
            None if ranges().all(|range| is_direct(&range)) => {
                journaled.write(&Options::WRITE, &changes(ranges, change)).await
            }
            _ => self.write_bounced(rq, context, iov, range, 0).await,
        }
    }

    /// False if the header has changed, or the lock has gone, while a request has waited with its guard.
    fn may_keep_guard(&self) -> bool {
        self.objects.state().header().readiness.is_ready_but_for(Reason::WatchLost)
    }

    /// Writes the merged bytes of several requests, and completes the other requests.
    async fn write_batch(
        &self,
        rq: &Request,
        context: &WriteContext,
        mut leader: Leader<'_>,
    ) -> Result<(), Error> {
        let extents = [Arc::new(mem::take(leader.extents()))];
        let result = if self.may_keep_guard() {
            let journaled = Journaled { rq, objects: &self.objects, context };
            journaled.write_extents(&[(leader.object(), &extents)], &|_, _| ()).await
        } else {
            Err(Changed::Batch.into())
        };
        leader.complete(&result);
        result
    }

    /// Writes whole sectors through a bounce buffer. The bytes begin at `at` in the guest's memory.
    async fn write_bounced(
        &self,
        rq: &Request,
        context: &WriteContext,
        iov: &GuestIov<'_>,
        range: ByteRange,
        at: usize,
    ) -> Result<(), Error> {
        let data = self.objects.state().data();
        let ranges = || data.layout().objects(range);
        let mut buffer = self.buffers.borrow(rq, range.len()).await?;
        for (range, start) in with_offsets(ranges()) {
            let mut to = start;
            for piece in range.pieces() {
                iov.copy_to(at.plus(as_len(piece.at)), buffer.bytes_mut(to, as_len(piece.length))?)?;
                to = to.plus(as_len(piece.length));
            }
            data.encrypt(range.object, range.offset, buffer.bytes_mut(start, as_len(range.length))?)?;
        }
        let lent = buffer.lend();
        let change =
            |range: &ObjectRange, start| lent.span(start, as_len(range.length)).ok().map(Change::Write);
        let journaled = Journaled { rq, objects: &self.objects, context };
        let result = journaled.write(&Options::WRITE, &changes(ranges, change)).await;
        lent.returned(rq).await;
        result
    }

    /// Writes a range that begins or ends within an encrypted sector.
    async fn write_unaligned(
        &self,
        rq: &Request,
        context: &WriteContext,
        iov: &GuestIov<'_>,
        range: ByteRange,
    ) -> Result<(), Error> {
        let data = self.objects.state().data();
        let (sectors, inner) = (data.whole_sectors(range), data.inner_sectors(range));
        let is_one_piece = |first: ObjectRange| first.is_all_of(sectors) && first.is_one_piece();
        if sectors.len() <= MAX_REWRITTEN && data.layout().objects(sectors).next().is_some_and(is_one_piece) {
            return self.rewrite(rq, context, iov, range, 0).await;
        }
        let head = range.truncate(inner.offset().minus(range.offset()));
        let tail = range.advance(inner.end().minus(range.offset()));
        let parts = [(head, 0), (inner, head.len()), (tail, range.len().minus(tail.len()))];
        let write = async |rq: &Request, (part, at): (ByteRange, usize)| {
            if data.is_aligned(part) {
                self.write_bounced(rq, context, iov, part, at).await
            } else {
                self.rewrite(rq, context, iov, part, at).await
            }
        };
        let results = rq.join_all(parts.into_iter().filter(|(part, _)| !part.is_empty()), write).await;
        // A failure comes before a restart, which it may have caused.
        results.into_iter().filter_map(Result::err).min_by_key(Error::is_restart).map_or(Ok(()), Err)
    }

    /// Reads the sectors of `part`, which are in one object, and writes them with the bytes that begin at
    /// `at` in the guest's memory.
    async fn rewrite(
        &self,
        rq: &Request,
        context: &WriteContext,
        iov: &GuestIov<'_>,
        part: ByteRange,
        at: usize,
    ) -> Result<(), Error> {
        let sectors = self.objects.state().data().whole_sectors(part);
        let before = ByteRange::between(sectors.offset(), part.offset()).len();
        let mut buffer = self.buffers.borrow(rq, sectors.len()).await?;
        loop {
            let modify = |buffer: &mut Buffer| iov.copy_to(at, buffer.bytes_mut(before, part.len())?);
            match rmw::write_sectors(rq, &self.objects, context, sectors, &mut buffer, modify).await {
                // Each lost attempt is another client's progress, so there is no limit.
                Err(Error::Restart(restart @ Restart::Again(Changed::Sector))) if self.may_keep_guard() => {
                    self.objects.state().record_restart(restart);
                }
                result => return result,
            }
        }
    }
}
