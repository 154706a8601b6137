// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the caches read from, and the rule for which of its objects they may keep.

use super::scan;
use crate::backend::rados::ReadMode;
use crate::driver::ahead::{Grid, Object, ObjectId};
use crate::driver::rbd::config::{Config, Origin};
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::image::chain::migration::MigrationTarget;
use crate::driver::rbd::image::chain::parent::Parent;
use crate::driver::rbd::image::chain::walk::Walk;
use crate::driver::rbd::image::state::ImageState;

/// The open image as one read sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) state: &'a ImageState,
    pub(crate) config: &'a Config,
    /// The [tenure](ImageState::tenure) in which the read has begun, if it may use blocks of the image's own
    /// data.
    pub(crate) tenure: Option<u64>,
    /// Whether the read continues a [`Scan`](super::Scan).
    pub(crate) is_scan: bool,
}

/// An image in the chain that is read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(super) data: &'a DataObjects,
    pub(super) parent: Option<&'a Parent>,
    pub(super) state: &'a ImageState,
    pub(super) config: &'a Config,
    /// See [`View::tenure`]; `None` for all but the open image.
    pub(super) tenure: Option<u64>,
    is_scan: bool,
    origin: Origin,
    /// Set while the image needs the source of a migration.
    target: Option<&'a MigrationTarget>,
}

impl<'a> Source<'a> {
    /// The image at a depth of a walk.
    pub(crate) fn new(
        walk: &Walk<'a>,
        depth: usize,
        View { state, config, tenure, is_scan }: View<'a>,
    ) -> Self {
        let origin = walk.origin(depth);
        let tenure = tenure.filter(|_| origin == Origin::Head);
        Self {
            data: walk.data(depth),
            parent: walk.parent(depth),
            state,
            config,
            tenure,
            is_scan,
            origin,
            target: walk.migration(depth),
        }
    }

    /// The size of the blocks for this read.
    pub(super) fn block_size(&self) -> u64 {
        let usual = self.config.read_ahead_block;
        if self.is_scan { scan::block_size(usual, self.data.layout().object_size()) } else { usual }
    }

    /// Whether the read-ahead may serve a read of `length` bytes. A whole block of a scan gains nothing.
    pub(super) fn is_short(&self, length: u64) -> bool {
        let (block_size, object_size) = (self.config.read_ahead_block, self.data.layout().object_size());
        Grid { block_size, object_size }.is_short(length) || length < self.block_size()
    }

    /// Whether a cache may serve a read of `length` bytes.
    pub(crate) fn is_cached(&self, length: u64) -> bool {
        let is_short = self.is_short(length);
        match self.data.snapshot {
            Some(_) => is_short || self.parent.is_some() && self.config.parent_cache.is_some(),
            None => is_short && self.tenure.is_some(),
        }
    }

    /// The key of an object whose bytes are final: they can't change any more, if the object exists. Only a
    /// deep copy changes an existing object of a snapshot. A cache needs the key before it fetches, so it
    /// never gets bytes that are not final.
    pub(super) fn final_object(&self, number: u64) -> Option<ObjectId> {
        let snapshot = self.data.snapshot?;
        let is_complete = self.target.is_none_or(|target| !target.may_be_incomplete(number));
        is_complete.then(|| ObjectId { pool: self.data.pool.id(), snapshot, number })
    }

    /// The key of an object that is final, or that only this client can change.
    pub(super) fn object(&self, number: u64) -> Option<Object> {
        match self.tenure {
            Some(_) => Some(Object::Own(number)),
            None => self.final_object(number).map(Object::Final),
        }
    }

    /// Whether an object may have data from `offset` on. Only a hint.
    pub(super) fn may_have_data(&self, number: u64, offset: u64) -> bool {
        let is_within = |size: i64| offset < self.data.layout().object_length(number, size.unsigned_abs());
        match self.parent {
            Some(parent) => !parent.is_absent(number) && is_within(parent.size()),
            None => {
                is_within(self.state.size())
                    && self.state.context().peek(|context| context.is_absent(number)) != Some(true)
            }
        }
    }

    /// How `length` bytes of an object are read.
    pub(crate) fn mode(&self, length: u64) -> ReadMode {
        self.config.read_policy.mode(self.origin, length, self.data.layout().object_size())
    }
}
