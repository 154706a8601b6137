// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The [read-ahead](crate::driver::ahead) of an rbd image. Its own data has two more rules:
//!
//! - A client may miss the end of its [tenure](crate::driver::rbd::image::state::ImageState::tenure). So
//!   blocks are only fetched and read under a [`Lease`].
//! - An object is not fetched while an OSD may still execute a change of it that has timed out.

use std::ops::Range;
use std::sync::Arc;

use super::lease::Lease;
use super::pace::Pace;
use super::scan;
use super::source::Source;
use crate::backend::rados::{Canceller, PoolHandle};
use crate::driver::ahead::{self, Block, Blocks, Grid, Key, Object, Tenure};
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::owner::Owner;
use crate::errno::Errno;
use crate::host::stats::Count;
use crate::host::{Buffer, Request, clock};
use crate::iov::{ReadMemory, Span};
use crate::range::Exact;

/// The read-ahead of a node.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    blocks: Blocks<Canceller>,
    lease: Lease,
    pace: Pace,
}

/// See [`ReadAhead::begin_read`].
pub(crate) struct Reading<'a> {
    pace: &'a Pace,
    _depth: ahead::Reading<'a>,
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.pace.end(clock::coarse());
    }
}

impl ReadAhead {
    /// See [`Blocks::invalidate`].
    pub(crate) fn invalidate(&self, object: u64, changed: impl FnOnce() -> Range<u64>) {
        self.blocks.invalidate(object, changed);
    }

    /// Records a read of the guest of so many bytes, which lasts until the result is dropped.
    pub(crate) fn begin_read(&self, bytes: usize) -> Reading<'_> {
        self.pace.begin(clock::coarse());
        Reading { pace: &self.pace, _depth: self.blocks.begin_read(bytes) }
    }

    /// Whether the cluster has just confirmed the lock. Starts the next confirmation if it is due, and the
    /// pace of the reads pays for it.
    pub(crate) fn is_leased(&self, owner: &Owner, tenure: u64) -> bool {
        self.lease.is_valid(owner, tenure, &self.pace)
    }

    /// Reads a range of an object through its blocks. Returns the number of bytes, or `-ENOENT`; `None` if
    /// the caller has to ask the cluster.
    pub(super) async fn read(
        &self,
        rq: &Request,
        source: Source<'_>,
        range: &ObjectRange,
        to: Span<'_>,
    ) -> Option<i64> {
        if !source.is_short(range.length) {
            return None;
        }
        let place = (source.object(range.object)?, range.offset..range.offset.plus(range.length));
        match self.blocks.read(rq, Objects(self, source), place, ReadMemory::Buffer(to)).await? {
            Ok(served) => {
                source.state.requests().refund_read(&source.config.qos, range.length);
                source.state.stats().add(Count::ReadAheadHitBytes, range.length);
                i64::try_from(served.end).ok()
            }
            // A second attempt would double the user's timeout.
            Err(errno) if errno == Errno::ENOENT || errno.code() == libc::ETIMEDOUT => {
                Some(errno.to_ret().into())
            }
            Err(_) => None,
        }
    }

    /// Frees the blocks that nobody has read for some calls. The worker calls this each second.
    pub(crate) fn free_unused(&self) {
        self.blocks.free_unused();
    }

    /// Cancels all operations, and blocks until they have ended: the connection of `pool` must outlive its
    /// operations. No read may be in flight.
    pub(crate) fn cancel(&self, pool: &PoolHandle) {
        pool.cancel_all(|| {
            let mut in_flight = self.blocks.in_flight();
            in_flight.extend(self.lease.in_flight());
            in_flight
        });
    }
}

/// The objects of an image in the chain that is read.
#[derive(Clone, Copy)]
struct Objects<'a>(&'a ReadAhead, Source<'a>);

impl ahead::Source<Canceller> for Objects<'_> {
    fn tenure(self) -> Option<Tenure> {
        let (usual, object_size) = (self.1.config.read_ahead_block, self.1.data.layout().object_size());
        let grids =
            [usual, scan::block_size(usual, object_size)].map(|block_size| Grid { block_size, object_size });
        Some(Tenure { number: self.1.tenure?, grids })
    }

    fn grid(self) -> Grid {
        Grid { block_size: self.1.block_size(), object_size: self.1.data.layout().object_size() }
    }

    /// With striping each object of a set has a stream of its own.
    fn previous(self, key: Key) -> Option<Key> {
        let (layout, mut object, mut end) = (self.1.data.layout(), key.object, key.offset);
        if end == 0 {
            object = self.1.object(object.number().checked_sub(layout.stripe_count())?)?;
            end = layout.object_size();
        }
        Some(self.grid().block_at(object, end.checked_sub(1)?))
    }

    fn next(self, key: Key) -> Option<Key> {
        let (layout, mut object, mut offset) = (self.1.data.layout(), key.object, key.end());
        if offset >= layout.object_size() {
            object = self.1.object(object.number().checked_add(layout.stripe_count())?)?;
            offset = 0;
        }
        self.1.may_have_data(object.number(), offset).then(|| self.grid().block_at(object, offset))
    }

    fn is_leased(self) -> bool {
        self.1.tenure.is_none_or(|tenure| self.0.is_leased(self.1.state.owner(), tenure))
    }

    /// A change that times out from here on finds the block.
    fn admits(self, key: Key) -> bool {
        let Source { state, config, .. } = self.1;
        let may_change = matches!(key.object, Object::Own(number) if state.timed_out().has(number));
        !may_change && state.requests().admit_fetch(&config.qos, key.size)
    }

    fn fetch(self, key: Key, block: &Arc<Block<Canceller>>, buffer: Buffer) {
        let Self(_, source) = self;
        let (range, fetched) =
            (ObjectRange::of(key.object.number(), key.offset, key.size), Arc::clone(block));
        source.state.stats().add(Count::FetchedBytes, key.size);
        let ended = move |result| fetched.complete(result);
        if let Err(errno) =
            source.data.read_detached(source.mode(key.size), &range, buffer, &block.handle, ended)
        {
            block.complete(Err(errno));
        }
    }
}
