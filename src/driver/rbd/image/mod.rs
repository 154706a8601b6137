// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! An open image: what its node and its other clients do with it.
//!
//! Imports in this folder run one way: `background -> snapshots, resize -> write, zero -> session -> refresh -> status, read -> data`.

mod allocated;
mod background;
mod belief;
mod buffers;
mod cache;
mod change;
mod context;
mod copied;
mod copy_up;
mod data;
mod detach;
mod dirty;
mod early;
mod extents;
mod known;
mod known_map;
mod layer;
mod new_object;
mod objects;
mod parent;
mod queue;
mod read;
mod read_clone;
mod read_dirty;
mod read_one;
mod refresh;
mod removed;
mod resize;
mod roll_back;
mod seen;
mod session;
mod snapshots;
mod spare;
mod status;
mod timed_out;
mod turns;
mod unlock;
mod usage;
mod write;
mod write_back;
mod write_behind;
mod write_early;
mod write_part;
mod zero;

pub(crate) use context::WriteContext;
pub use read::SingleRead;
pub use snapshots::Listed;
pub use status::BlockStatus;
pub(crate) use unlock::{has_same_key, unlock, Passphrase};
pub use write::SingleWrite;

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use super::cluster::header::Header;
use super::format::encryption::{Probe, PROBE_SIZE};
use super::format::header::Snapshot;
use super::owner::Owner;
use super::refusal::Access;
use crate::errno::Errno;
use crate::host::{Claims, Request};
use crate::range::ByteRange;
use belief::Belief;
use buffers::Buffers;
use cache::{Cache, Settings};
use context::SharedContext;
use copied::Copied;
pub(crate) use data::DataObjects;
use known_map::KnownMap;
pub(crate) use layer::Layers;
pub(crate) use parent::{ParentLink, Parents};
use queue::WriteQueue;
use seen::Seen;
use timed_out::TimedOut;
use usage::Usage;

/// An open image, or a snapshot of one.
#[derive(Debug)]
pub(crate) struct Image {
    owner: Arc<Owner>,
    data: DataObjects,
    /// Whether its node may write.
    is_writable: AtomicBool,
    context: SharedContext,
    parents: Mutex<Option<Arc<Parents>>>,
    /// Taken by who opens the parents again.
    reopening: Claims,
    layers: Arc<Layers>,
    /// How many bytes of the direct parent show where the image has no object; 0 without a parent.
    overlap: AtomicI64,
    /// The size in bytes.
    size: AtomicI64,
    /// The largest size that QEMU may know, in bytes.
    announced_size: AtomicI64,
    /// QEMU has made the node inactive, so it was active here, and no other client has changed the image since.
    was_active: AtomicBool,
    /// All snapshots, for those who may not wait for the context.
    snapshots: Mutex<Arc<Vec<Snapshot>>>,
    /// Objects that get the data of their parent.
    copying: Claims,
    copied: Copied,
    seen: Seen,
    timed_out: Arc<TimedOut>,
    /// An object map that was read without the lock.
    known_map: Mutex<Option<KnownMap>>,
    /// How much space the image takes.
    usage: Usage,
    /// What the user was told last of why nothing can be written.
    reported: Mutex<Option<String>>,
    /// Another client has removed the image, or the snapshot that is read: no object of it exists.
    is_removed: AtomicBool,
    /// Until when the header is believed that what is read here is still there.
    belief: Belief,
    /// How many notifications of this client's own are under way that the header has changed.
    announcing: AtomicU32,
    /// What a discard gives back is a multiple of that within an object, in bytes; 0: it is exact.
    discard_granularity: u64,
    buffers: Buffers,
    queue: WriteQueue,
    cache: Cache,
}

impl Image {
    /// An image whose header has just been read.
    pub(crate) fn new(
        header: Header,
        data: DataObjects,
        parents: Option<(ParentLink, Parents)>,
        layers: Arc<Layers>,
        context: WriteContext,
        access: Access,
        size: i64,
    ) -> Self {
        let overlap = parents.as_ref().map_or(0, |(link, parents)| parents.overlap(link, &data));
        Self {
            discard_granularity: zero::discard_granularity(header.pool.cluster()),
            cache: Cache::new(Settings::new(header.pool.cluster())),
            owner: Arc::new(Owner::new(header)),
            parents: Mutex::new(parents.map(|(_, parents)| Arc::new(parents))),
            reopening: Claims::default(),
            layers,
            overlap: AtomicI64::new(overlap),
            data,
            is_writable: AtomicBool::new(access == Access::Write),
            size: AtomicI64::new(size),
            announced_size: AtomicI64::new(size),
            was_active: AtomicBool::new(false),
            snapshots: Mutex::new(Arc::new(context.snapshots.clone())),
            context: SharedContext::new(context),
            copying: Claims::default(),
            copied: Copied::default(),
            seen: Seen::default(),
            timed_out: Arc::default(),
            known_map: Mutex::new(None),
            usage: Usage::new(),
            reported: Mutex::new(None),
            is_removed: AtomicBool::new(false),
            belief: Belief::new(Instant::now()),
            announcing: AtomicU32::new(0),
            buffers: Buffers::default(),
            queue: WriteQueue::default(),
        }
    }

    /// The header.
    fn header(&self) -> &Header {
        &self.owner.header
    }

    /// The size in bytes, as far as it is known.
    pub(crate) fn size(&self) -> i64 {
        self.size.load(Ordering::Acquire)
    }

    /// How many bytes of the direct parent show where the image has no object, and the chain that begins with it. There is a chain as long as
    /// there is a parent: an outdated one stays until the new one is open.
    fn parents(&self) -> (i64, Option<Arc<Parents>>) {
        let parents = self.parents.lock().unwrap_or_else(PoisonError::into_inner);
        (self.overlap.load(Ordering::Acquire), parents.clone())
    }

    /// How the images of the chain are encrypted.
    pub(crate) fn layers(&self) -> Arc<Layers> {
        Arc::clone(&self.layers)
    }

    /// Where the data begins that a disk shows, in bytes.
    pub(crate) fn data_start(&self) -> i64 {
        self.data.start()
    }

    /// See `Rbd::sector_to_share`.
    pub(crate) fn sector_to_share(&self, range: ByteRange) -> Option<u32> {
        let sector = self.data.layer.as_ref()?.sector_size();
        (self.data.whole_sectors(range) != range).then(|| u32::try_from(sector).unwrap_or(u32::MAX))
    }

    /// How the image is encrypted, also if it isn't decrypted here.
    pub(crate) async fn probe(&self, rq: &Request) -> Result<Option<Probe>, Errno> {
        let (overlap, parents) = self.parents();
        let start = unlock::first_bytes(rq, &self.data, overlap, parents.as_deref(), PROBE_SIZE).await?;
        Ok(start.first_chunk().and_then(Probe::new))
    }

    /// The size in bytes, for QEMU.
    pub(crate) fn announce_size(&self) -> i64 {
        let size = self.size();
        self.announced_size.store(size, Ordering::Release);
        size
    }

    /// Takes over what QEMU knows of a node that this one replaces.
    pub(crate) fn take_over(&self, old: &Self) {
        self.announced_size.fetch_max(old.announced_size.load(Ordering::Acquire), Ordering::AcqRel);
        self.was_active.fetch_or(old.was_active.load(Ordering::Acquire), Ordering::AcqRel);
    }

    /// Whether these are the objects of the same image, and of the same snapshot.
    pub(crate) fn is_same(&self, data: &DataObjects) -> bool {
        self.data.identity == data.identity && self.data.snapshot == data.snapshot
    }

    /// The size of an object in bytes.
    pub(crate) fn object_size(&self) -> u64 {
        self.data.identity.layout.object_size()
    }

    /// All snapshots as far as they are known, the oldest first. Does not wait.
    fn known_snapshots(&self) -> Arc<Vec<Snapshot>> {
        Arc::clone(&self.snapshots.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// For what the image is open.
    fn access(&self) -> Access {
        if self.is_writable.load(Ordering::Acquire) {
            Access::Write
        } else {
            Access::Read
        }
    }

    /// Whether the connection serves for further nodes: this client is not blocklisted, and need not be before another one writes.
    pub(crate) fn is_usable(&self) -> bool {
        self.header().check_not_blocklisted().is_ok() && !self.timed_out.is_full()
    }
}
