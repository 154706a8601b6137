// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The write-back cache of an image: its settings, and what is in it. No I/O.

use std::ffi::CStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::dirty::{DirtyObjects, Piece, Taken};
use super::early::{EarlyWrite, EarlyWrites};
use crate::backend::rados::Cluster;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::errno::Errno;

/// Early writes leave so many bytes of the cache to the others: room for any write that is not large.
const RESERVED: usize = 1 << 20;

/// Ceph's settings of the cache, as the cluster's client was given them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    /// How many bytes may be dirty, or in flight as early writes; 0: every write is written through.
    most: usize,
    /// How long bytes wait without a flush.
    age: Duration,
    /// Whether writes are written through until the first flush: who never flushes would lose data without an error.
    until_flush: bool,
}

impl Settings {
    /// The settings; Ceph's defaults where there are none.
    pub(super) fn new(cluster: &Cluster) -> Self {
        let text = |key: &CStr| cluster.get(key).and_then(|value| value.into_string().ok());
        let bytes = |key, usual| text(key).and_then(|value| value.parse().ok()).unwrap_or(usual);
        let most = bytes(c"rbd_cache_max_dirty", 24 << 20).min(bytes(c"rbd_cache_size", 32 << 20));
        let is_through = text(c"rbd_cache_policy").is_some_and(|policy| policy == "writethrough");
        let age = text(c"rbd_cache_max_dirty_age").and_then(|value| value.parse().ok());
        Self {
            most: if is_through { 0 } else { most },
            age: age.and_then(|age| Duration::try_from_secs_f64(age).ok()).unwrap_or(Duration::from_secs(1)),
            until_flush: text(c"rbd_cache_writethrough_until_flush").is_none_or(|value| value != "false"),
        }
    }
}

/// The cache. It only has bytes that are to be written; nothing is kept for reads.
#[derive(Debug)]
pub(super) struct Cache {
    settings: Settings,
    /// The node was opened with `cache.direct=off`.
    is_wanted: AtomicBool,
    /// Whoever uses the node flushes.
    has_flushed: AtomicBool,
    /// The image's thread will write what waits.
    pub(super) is_due: AtomicBool,
    /// The image's thread will make room.
    pub(super) is_asked: AtomicBool,
    /// The user was told what becomes of acknowledged bytes.
    pub(super) is_reported: AtomicBool,
    /// Held while a write takes room, which dirty bytes and early writes share.
    room: Mutex<()>,
    pub(super) dirty: Arc<DirtyObjects>,
    /// What librados has of acknowledged writes, and nobody else.
    pub(super) early: Arc<EarlyWrites>,
}

impl Cache {
    /// An empty cache, which takes nothing yet.
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            is_wanted: AtomicBool::new(false),
            has_flushed: AtomicBool::new(!settings.until_flush),
            is_due: AtomicBool::new(false),
            is_asked: AtomicBool::new(false),
            is_reported: AtomicBool::new(false),
            room: Mutex::new(()),
            dirty: Arc::default(),
            early: Arc::default(),
        }
    }

    /// Chooses whether writes may be acknowledged before they are durable.
    pub(super) fn want(&self, is_wanted: bool) {
        self.is_wanted.store(is_wanted, Ordering::Relaxed);
    }

    /// Notes a flush of whoever uses the node.
    pub(super) fn note_flush(&self) {
        self.has_flushed.store(true, Ordering::Relaxed);
    }

    /// Whether writes are acknowledged before they are durable.
    pub(super) fn is_active(&self) -> bool {
        self.has_flushed.load(Ordering::Relaxed)
            && self.is_wanted.load(Ordering::Relaxed)
            && self.settings.most > 0
    }

    /// Whether acknowledged bytes are not durable.
    pub(super) fn is_dirty(&self) -> bool {
        self.dirty.bytes() > 0
    }

    /// Copies the bytes of a write if there is room for them; see [`DirtyObjects::take`].
    ///
    /// # Errors
    /// `ENOMEM`; then a part of the bytes may be dirty.
    pub(super) fn take(
        &self,
        pieces: impl Iterator<Item = Piece> + Clone,
        copy: impl Fn(usize, &mut [u8]),
    ) -> Result<Taken, Errno> {
        let _room = self.room.lock().unwrap_or_else(PoisonError::into_inner);
        // A quarter, in whole MiB, stays free for early writes. More copies would only cost processor time: librados makes one more of each.
        let free = (self.settings.most / 4) >> 20 << 20;
        let early = self.early.bytes();
        let taken = self.dirty.take(self.settings.most.saturating_sub(early.max(free)), pieces, copy)?;
        Ok(if taken == Taken::No && early > free { Taken::NoBesideEarly } else { taken })
    }

    /// Begins an early write if there is room for it; see [`EarlyWrites::begin`].
    pub(super) fn begin_early(&self, range: &ObjectRange) -> Option<EarlyWrite> {
        let _room = self.room.lock().unwrap_or_else(PoisonError::into_inner);
        let write =
            self.early.begin(self.settings.most.saturating_sub(self.dirty.bytes().max(RESERVED)), range)?;
        self.dirty.trim_spare(self.settings.most.saturating_sub(self.early.bytes()));
        Some(write)
    }

    /// Whether a large write of `bytes` bytes may be copied: all acknowledged bytes together stay within a quarter of the cache.
    pub(super) fn has_room_for_large(&self, bytes: usize) -> bool {
        self.dirty.bytes().saturating_add(self.early.bytes()).saturating_add(bytes) <= self.settings.most / 4
    }

    /// How long bytes wait without a flush.
    pub(super) fn age(&self) -> Duration {
        self.settings.age
    }
}
