// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Caches for the objects of snapshots, which never change: the host's parent cache, and the node's read-ahead.
//!
//! Neither cache ever says that an object is missing, as a flatten may still create it. The caller validates a cached read as any other, so
//! the removal of a snapshot is noticed in the same way. Both caches have the bytes as they are stored, which may be encrypted.

mod block;
mod daemon;
mod parent_cache;
mod read_ahead;
mod table;

use super::parent::Parent;
use crate::backend::rados::ReadMode;
use crate::driver::rbd::cluster::window::ret_of;
use crate::driver::rbd::config::{Config, Origin};
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::host::Request;
use crate::iov::Span;
use parent_cache::ParentCache;
use read_ahead::ReadAhead;

/// The caches of one open image.
#[derive(Debug)]
pub(super) struct ImmutableCaches {
    parent_cache: ParentCache,
    read_ahead: ReadAhead,
}

/// A snapshot that is read: a parent, or the open snapshot.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) data: &'a DataObjects,
    pub(super) parent: Option<&'a Parent>,
    pub(super) config: &'a Config,
}

/// An object of a snapshot. The ids of snapshots are unique in their data pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ObjectId {
    pool: i64,
    snapshot: u64,
    number: u64,
}

impl Source<'_> {
    /// Whether a cache may serve a read of `length` bytes. False for an image that is no snapshot.
    pub(super) fn is_cached(&self, length: u64) -> bool {
        self.data.snapshot.is_some()
            && (length <= self.config.read_ahead_bytes
                || self.parent.is_some() && self.config.parent_cache.is_some())
    }

    fn object(&self, number: u64) -> ObjectId {
        ObjectId { pool: self.data.pool.id(), snapshot: self.data.snapshot.unwrap_or(0), number }
    }

    fn mode(&self, length: u64) -> ReadMode {
        let origin = if self.parent.is_some() { Origin::Parent } else { Origin::Snapshot };
        self.config.read_policy.mode(origin, length, self.data.layout().object_size())
    }
}

impl ImmutableCaches {
    /// Empty caches. `name` is the image's, for messages.
    pub(super) fn new(name: String) -> Self {
        Self { parent_cache: ParentCache::new(name), read_ahead: ReadAhead::default() }
    }

    /// Reads a range of an object from the first cache that has it, or else from the cluster. Returns the number of bytes, or `-errno`.
    /// `is_guests` is false for a copyup, after which nobody reads the parent there.
    pub(super) async fn read(
        &self,
        rq: &Request,
        source: Source<'_>,
        range: &ObjectRange,
        to: Span<'_>,
        is_guests: bool,
    ) -> i64 {
        if let Some(ret) = self.parent_cache.read(rq, source, range, to).await {
            return ret;
        }
        if is_guests {
            if let Some(ret) = self.read_ahead.read(rq, source, range, to).await {
                return ret;
            }
        }
        ret_of(source.data.read(rq, source.mode(range.length), range, to).await)
    }

    /// See [`ReadAhead::free_if_idle`].
    pub(super) fn free_if_idle(&self) {
        self.read_ahead.free_if_idle();
    }

    /// See [`ReadAhead::wait_for_fetches`].
    pub(super) async fn wait_for_fetches(&self, rq: &Request) {
        self.read_ahead.wait_for_fetches(rq).await;
    }
}
