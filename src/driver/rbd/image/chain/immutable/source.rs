// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the caches read from.

use crate::backend::rados::ReadMode;
use crate::driver::rbd::config::{Config, Origin};
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::image::chain::parent::Parent;

/// A snapshot that is read: a parent, or the open snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) data: &'a DataObjects,
    pub(crate) parent: Option<&'a Parent>,
    pub(crate) config: &'a Config,
}

/// An object of a snapshot. The ids of snapshots are unique in their data pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ObjectId {
    pub(super) pool: i64,
    pub(super) snapshot: u64,
    pub(super) number: u64,
}

impl Source<'_> {
    /// Whether a cache may serve a read of `length` bytes. False for an image that is no snapshot.
    pub(crate) fn is_cached(&self, length: u64) -> bool {
        self.data.snapshot.is_some()
            && (length <= self.config.read_ahead_bytes
                || self.parent.is_some() && self.config.parent_cache.is_some())
    }

    pub(super) fn object(&self, number: u64) -> ObjectId {
        ObjectId { pool: self.data.pool.id(), snapshot: self.data.snapshot.unwrap_or(0), number }
    }

    pub(super) fn mode(&self, length: u64) -> ReadMode {
        let origin = if self.parent.is_some() { Origin::Parent } else { Origin::Snapshot };
        self.config.read_policy.mode(origin, length, self.data.layout().object_size())
    }
}
