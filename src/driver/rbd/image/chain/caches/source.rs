// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the caches read from, and the rule for which of its objects they may keep.

use crate::backend::rados::ReadMode;
use crate::driver::rbd::config::{Config, Origin};
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::image::chain::migration::MigrationTarget;
use crate::driver::rbd::image::chain::parent::Parent;
use crate::driver::rbd::image::chain::walk::Walk;

/// A snapshot that is read: a parent, or the open snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(super) data: &'a DataObjects,
    pub(super) parent: Option<&'a Parent>,
    pub(super) config: &'a Config,
    /// Set while the snapshot needs the source of a migration.
    target: Option<&'a MigrationTarget>,
}

/// The key of an object in the caches, from [`Source::final_object`]. The ids of snapshots are unique in their data pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ObjectId {
    pub(super) pool: i64,
    pub(super) snapshot: u64,
    pub(super) number: u64,
}

impl<'a> Source<'a> {
    /// The image at a depth of a walk.
    pub(crate) fn new(walk: &Walk<'a>, depth: usize, config: &'a Config) -> Self {
        Self { data: walk.data(depth), parent: walk.parent(depth), config, target: walk.migration(depth) }
    }

    /// Whether a cache may serve a read of `length` bytes. False for an image that is no snapshot.
    pub(crate) fn is_cached(&self, length: u64) -> bool {
        self.data.snapshot.is_some()
            && (length <= self.config.read_ahead_bytes
                || self.parent.is_some() && self.config.parent_cache.is_some())
    }

    /// The key of an object whose bytes are final: they can't change any more, if the object exists. Only a deep copy changes an existing
    /// object of a snapshot. A cache needs the key before it fetches, so it never gets bytes that are not final.
    pub(super) fn final_object(&self, number: u64) -> Option<ObjectId> {
        let snapshot = self.data.snapshot?;
        let may_change = self.target.is_some_and(|target| target.may_be_incomplete(number));
        (!may_change).then(|| ObjectId { pool: self.data.pool.id(), snapshot, number })
    }

    pub(super) fn mode(&self, length: u64) -> ReadMode {
        let origin = if self.parent.is_some() { Origin::Parent } else { Origin::Snapshot };
        self.config.read_policy.mode(origin, length, self.data.layout().object_size())
    }
}
