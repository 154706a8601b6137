// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The caches for reads: the host's parent cache, and the node's read-ahead. [`Source::final_object`] says
//! what both may keep. The owner of the exclusive lock also reads the image's own data ahead.
//!
//! Neither cache ever says that an object is missing, as a flatten may still create it. The caller validates
//! a cached read as any other, so the removal of a snapshot is noticed in the same way. Both caches have the
//! bytes as they are stored, which may be encrypted.

mod daemon;
mod lease;
mod pace;
mod parent_cache;
mod read_ahead;
mod scan;
mod source;

pub(crate) use read_ahead::ReadAhead;
pub(super) use scan::Scan;
pub(super) use source::{Source, View};

use std::sync::Arc;

use crate::driver::rbd::cluster::window::ret_of;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::host::Request;
use crate::iov::Span;
use parent_cache::ParentCache;

/// The caches of one open image.
#[derive(Debug)]
pub(super) struct ReadCaches {
    parent_cache: ParentCache,
    read_ahead: Arc<ReadAhead>,
}

impl ReadCaches {
    /// Empty caches. `name` is the image's, for messages.
    pub(super) fn new(name: String) -> Self {
        Self { parent_cache: ParentCache::new(name), read_ahead: Arc::default() }
    }

    /// Reads a range of an object from the first cache that has it, or else from the cluster. Returns the
    /// number of bytes, or `-errno`.
    /// `is_guests` is false for a copyup, after which nobody reads the parent there.
    pub(super) async fn read(
        &self,
        rq: &Request,
        source: Source<'_>,
        range: &ObjectRange,
        to: Span<'_>,
        is_guests: bool,
    ) -> i64 {
        if source.parent.is_some() {
            // On the heap, which keeps the future of other reads small.
            if let Some(ret) = Box::pin(self.parent_cache.read(rq, source, range, to)).await {
                return ret;
            }
        }
        if is_guests && let Some(ret) = self.read_ahead.read(rq, source, range, to).await {
            return ret;
        }
        ret_of(source.data.read(rq, source.mode(range.length), range, to).await)
    }

    pub(super) fn read_ahead(&self) -> &Arc<ReadAhead> {
        &self.read_ahead
    }
}
