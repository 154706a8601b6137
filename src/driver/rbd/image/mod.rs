// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! An open image, in layers. Each layer owns its state, and calls only layers below it:
//!
//! | layer | job |
//! | --- | --- |
//! | [`worker`] | the image's threads and notifications; open, reopen, migration and close |
//! | [`dispatch`] | the path of each request through the layers; the one loop that starts a request again |
//! | [`operations`] | resize, snapshots, flatten and other maintenance; the replay of a journal |
//! | [`blocklist`] | continuing after a blocklisting that has ended |
//! | [`exclusive_lock`] | guards under which the image may be changed; acquire and release |
//! | [`refresh`] | reading the header again; validating reads |
//! | [`cache`] | write-back and write-around |
//! | [`objects`] | changes of data objects, with journal, object map, copyup and deep copy |
//! | [`chain`] | reads and block status of the image and its parents |
//! | [`state`] | the header as it was last read; the write context and its guards |
//!
//! A layer that needs the lock, new parents or a replay, returns a [`Restart`](super::restart::Restart).

mod blocklist;
mod cache;
mod chain;
mod dispatch;
mod exclusive_lock;
mod objects;
mod operations;
mod refresh;
mod state;
mod worker;

pub use chain::BlockStatus;
pub(crate) use chain::{
    Ancestry, ParentLink, Parents, Walk, parent_error, read_luks_header, read_raw, read_start,
};
pub(crate) use state::{ImageState, WriteContext};

use std::mem;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};

use super::cluster::readiness::Reason;
use super::data::ChainCrypto;
use super::error::Error;
use super::format::records::ParentSpec;
use super::jobs::Job;
use super::refusal::Access;
use crate::backend::rados::Cluster;
use crate::host::{Mutex, RangeLock, Request, qemu};
use blocklist::Recovery;
use cache::Cache;
use chain::Chain;
use exclusive_lock::ExclusiveLock;
use objects::{Objects, Writer};
use operations::{Operations, Replay};
use refresh::Refresh;

/// An open image, or a snapshot of one.
#[derive(Debug)]
pub(crate) struct Image {
    state: Arc<ImageState>,
    chain: Arc<Chain>,
    objects: Arc<Objects>,
    writer: Writer,
    cache: Arc<Cache>,
    refresh: Arc<Refresh>,
    lock: Arc<ExclusiveLock>,
    recovery: Recovery,
    operations: Operations,
    /// The encrypted sectors that the guest is changing.
    sectors: RangeLock,
    node: NodeState,
}

/// Removes a parent's snapshot from the trash that has lost its last clone. Blocks on the network.
pub(crate) type RemoveOrphan = fn(&Arc<Cluster>, ParentSpec);

/// What the image knows of its node.
#[derive(Debug)]
struct NodeState {
    /// The largest raw size that QEMU may know, in bytes.
    reported_size: AtomicI64,
    /// QEMU has inactivated the node, and no other client has changed the image since.
    was_active: AtomicBool,
    /// The main loop waits until the next [`Job::Arrive`] drops this.
    arrival: Mutex<Option<Sender<()>>>,
    /// Only the node knows how to open another image.
    remove_orphan: OnceLock<RemoveOrphan>,
    /// The orphans that [`Job::RemoveOrphans`] has to remove.
    orphans: Mutex<Vec<ParentSpec>>,
}

impl Image {
    /// Builds the layers of an image whose header has just been read.
    pub(crate) fn new(state: ImageState, ancestry: Ancestry, crypto: Arc<ChainCrypto>) -> Self {
        let state = Arc::new(state);
        let chain = Arc::new(Chain::new(Arc::clone(&state), ancestry, crypto));
        let objects = Arc::new(Objects::new(Arc::clone(&state), Arc::clone(&chain)));
        let cache = Arc::new(Cache::new(Arc::clone(&state), Arc::clone(&objects)));
        let refresh = Arc::new(Refresh::new(Arc::clone(&state), Arc::clone(&chain), Arc::clone(&cache)));
        let lock = Arc::new(ExclusiveLock::new(
            Arc::clone(&state),
            Arc::clone(&objects),
            Arc::clone(&cache),
            Arc::clone(&refresh),
        ));
        let replay = Replay::new(
            Arc::clone(&state),
            Arc::clone(&chain),
            Arc::clone(&objects),
            Arc::clone(&cache),
            Arc::clone(&refresh),
            Arc::clone(&lock),
        );
        Self {
            writer: Writer::new(Arc::clone(&objects)),
            recovery: Recovery::default(),
            operations: Operations::new(replay),
            sectors: RangeLock::default(),
            node: NodeState {
                reported_size: AtomicI64::new(state.size()),
                was_active: AtomicBool::new(false),
                arrival: Mutex::default(),
                remove_orphan: OnceLock::new(),
                orphans: Mutex::default(),
            },
            state,
            chain,
            objects,
            cache,
            refresh,
            lock,
        }
    }

    /// The handles of the image, and its header as it was last read.
    pub(crate) fn state(&self) -> &ImageState {
        &self.state
    }

    /// The ciphers of the image and its parents.
    pub(crate) fn crypto(&self) -> &Arc<ChainCrypto> {
        self.chain.crypto()
    }

    /// See [`Cache::set_enabled`].
    pub(crate) fn set_cached(&self, is_cached: bool, needs_no_flush: bool) {
        // DIVERGES: `qemu-img convert` caches also with `-t none`, as it waits for each write in turn, and
        // its exit status covers them all. With librbd it doesn't.
        // Test: `convert_caches_unless_it_is_synchronous`.
        // With `abort_on_full` it has to fail in a full pool, where the close of a cache would wait.
        let is_import = qemu::is_convert() && !self.state.config().aborts_on_full;
        self.cache.set_enabled(is_cached || is_import, needs_no_flush);
        self.state.settings().set_cached((self.state.access() == Access::Write).then_some(is_cached));
    }

    /// Says how orphans are removed that an operation leaves.
    pub(crate) fn set_remove_orphan(&self, remove: RemoveOrphan) {
        self.node.remove_orphan.get_or_init(|| remove);
    }

    /// Has a background job remove an orphan. The main loop must not wait for the parent's lock: its owner
    /// may be another node of this process, whose writes need the main loop.
    pub(crate) fn remove_orphan_later(&self, orphan: ParentSpec) {
        self.node.orphans.lock().push(orphan);
        self.state.owner().jobs.add(Job::RemoveOrphans);
    }

    /// Removes the orphans of [`Image::remove_orphan_later`]. Blocks.
    fn remove_queued_orphans(&self) {
        let orphans = mem::take(&mut *self.node.orphans.lock());
        orphans.into_iter().for_each(|orphan| self.remove_orphan(orphan));
    }

    /// See [`RemoveOrphan`].
    fn remove_orphan(&self, orphan: ParentSpec) {
        if let Some(remove) = self.node.remove_orphan.get() {
            remove(self.state.header().pool.cluster(), orphan);
        }
    }

    /// See [`Rbd::begin_inactive`](crate::driver::rbd::Rbd::begin_inactive).
    pub(crate) fn begin_inactive(&self) {
        self.state.owner().policy().inactivate();
        self.operations.replay().set_waived(false);
    }

    /// Takes over what QEMU knows of the image `old`, which this one replaces. A writer whose lock still
    /// names its old connection has to keep that connection, and the result is false. Only that lock shows
    /// that no successor has written, so any other writer that was blocklisted stays down.
    ///
    /// # Errors
    /// The librados error.
    pub(crate) async fn take_over(&self, rq: &Request, old: &Self) -> Result<bool, Error> {
        let (header, owner) = (old.state.header(), old.state.owner());
        let is_in_doubt = owner.trust.is_held() || header.check_not_blocklisted().is_err();
        if is_in_doubt && owner.policy().has_been_writer() {
            let info = self.state.header().lock_info(rq).await?;
            if !header.readiness.has(Reason::Down) && owner.own_cookie(&info).is_some() {
                return Ok(false);
            }
            self.state.header().stay_down("is reopened, but stays down for writes: it was fenced");
        }
        self.node.reported_size.fetch_max(old.node.reported_size.load(Ordering::Acquire), Ordering::AcqRel);
        self.node.was_active.fetch_or(old.node.was_active.load(Ordering::Acquire), Ordering::AcqRel);
        self.state.owner().fence.take_over(&old.state.owner().fence);
        self.state.owner().policy().take_over(&old.state.owner().policy());
        Ok(true)
    }

    /// Whether the connection can serve further nodes: this client is not blocklisted, and the next owner of
    /// the lock need not blocklist it.
    pub(crate) fn is_usable(&self) -> bool {
        self.state.header().check_not_blocklisted().is_ok() && !self.state.timed_out().has_lost_track()
    }
}
