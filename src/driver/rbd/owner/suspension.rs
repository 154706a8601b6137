// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Suspends the connection of an owner that is cut off with changes in flight. Source: RBD format document,
//! section 12.9.
//!
//! Whoever breaks the lock blocklists the owner, but the entry may expire before the owner's host returns,
//! and Ceph never extends an entry. So when the [trust] in the lock ends, the connection stops
//! using the network. A second connection asks who has the lock. If that is still this client, the first
//! connection continues. Otherwise it stays silent for good.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use super::trust;
use crate::backend::rados::{Cluster, PoolHandle};
use crate::driver::rbd::cluster::connect::{Key, connect};
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Lookup;
use crate::driver::rbd::cluster::{monitor, monmap, run};
use crate::driver::rbd::error::{Error, is_object_or_pool_gone};
use crate::driver::rbd::format::lock::{self, Info};
use crate::driver::rbd::options::Options;
use crate::errno::Errno;
use crate::host::stats::Stats;
use crate::host::{Mutex, clock};

/// The pause after a query has failed.
const RETRY: Duration = Duration::from_secs(5);
/// [`Suspension::earliest`] while the connection is suspended.
const SUSPENDED: u64 = u64::MAX;

/// The suspensions of one image.
#[derive(Debug, Default)]
pub(crate) struct Suspension {
    /// How to make the second connection.
    origin: OnceLock<(Options, Option<Key>)>,
    /// By [`clock::since_boot`]. The first connection needs time to reconnect, and to renew the trust.
    earliest: AtomicU64,
    /// The monitors as the first connection has last seen them.
    monitors: Mutex<Option<CString>>,
    /// When they are read next, by [`clock::since_boot`]. `None` before the first check.
    next_read: Mutex<Option<u64>>,
}

impl Suspension {
    /// Says how the image's connection was made.
    pub(crate) fn set_origin(&self, options: &Options, key: Option<&Key>) {
        self.origin.get_or_init(|| (options.clone(), key.cloned()));
    }

    /// Has the addresses of the monitors read once in the life of an `entry`, which is usually an hour. Does
    /// not block.
    // DIVERGES: an owner asks for the monitors once an hour. librbd never makes a second connection.
    // Test: `rbd_second_connection_finds_monitors_that_were_replaced_since_the_open`.
    pub(crate) fn follow_monitors(self: &Arc<Self>, header: &Header, entry: u32) {
        let (now, mut next) = (clock::since_boot(), self.next_read.lock());
        if now < *next.get_or_insert_with(|| trust::end_of_entry(now, entry)) {
            return;
        }
        let (this, cluster, stats) =
            (Arc::clone(self), Arc::clone(header.pool.cluster()), header.stats.clone());
        let started = monitor::start(move || {
            if let Some(monitors) = monmap::addresses(&cluster) {
                *this.monitors.lock() = Some(monitors);
                stats.event("the addresses of the monitors are read");
            }
            *this.next_read.lock() = None;
        });
        // One call at a time, as it lasts through an outage.
        *next = started.is_ok().then_some(u64::MAX);
    }
}

/// The query for the lock. It holds neither the image nor its connection, so no close waits for it.
struct Query {
    suspension: Arc<Suspension>,
    suspended: Weak<Cluster>,
    instance: u64,
    /// The pool, the namespace and the name of the header.
    header: (i64, CString, CString),
    /// `rbd_blocklist_expire_seconds`.
    entry: u32,
    image: String,
    stats: Stats,
}

impl Suspension {
    /// Suspends the connection, unless it is so already, or a second connection has lately confirmed the
    /// lock. `entry` is as in [`trust::deadline`]. The query ends early if the process `is_exiting`. Does not
    /// block.
    // DIVERGES: librbd sends its changes when its host returns, also after its blocklisting has expired.
    // Test: `rbd_writes_that_wait_for_a_socket_never_arrive_after_the_lock_was_broken`.
    pub(crate) fn begin(self: &Arc<Self>, header: &Header, entry: u32, is_exiting: fn() -> bool) {
        let pool = &header.pool;
        if clock::since_boot() < self.earliest.load(Ordering::Acquire) || self.origin.get().is_none() {
            return;
        }
        let query = Query {
            suspension: Arc::clone(self),
            suspended: Arc::downgrade(pool.cluster()),
            instance: pool.cluster().instance_id(),
            header: (pool.id(), pool.namespace().to_owned(), header.object.clone()),
            entry,
            image: header.text(),
            stats: header.stats.clone(),
        };
        self.earliest.store(SUSPENDED, Ordering::Release);
        if let Err(errno) = pool.cluster().suspend() {
            return header.stats.error(&format!(
                "rbd image '{}' is cut off, and librados can't hold its writes back: {errno}. Fence this \
                 host before its VM starts on another one",
                query.image
            ));
        }
        header.stats.event("the connection is suspended until a second one has confirmed the lock");
        // Without a thread the next check tries again.
        if monitor::start(move || query.run(is_exiting)).is_err() {
            header.ignore("the end of the suspension", pool.cluster().resume());
            self.earliest.store(0, Ordering::Release);
        }
    }
}

impl Query {
    /// Asks until the cluster answers, and resumes or severs the connection. Blocks.
    fn run(self, is_exiting: fn() -> bool) {
        let mut reported = BTreeSet::new();
        // In turn with the configured monitors, which the operator may correct meanwhile.
        let mut monitors = [self.suspension.monitors.lock().clone(), None].into_iter().cycle();
        while self.suspended.strong_count() > 0 && !is_exiting() {
            match self.ask(monitors.next().flatten()) {
                Ok(deadline) => return self.end(deadline),
                // The image is gone, so no write can harm it.
                Err(Error::Errno(errno)) if is_object_or_pool_gone(errno) => {
                    return self.end(Some(trust::deadline(clock::since_boot(), self.entry)));
                }
                Err(error) if !reported.insert(error.to_string()) => {}
                Err(error) => {
                    self.stats.warning(&format!(
                        "rbd image '{}': requests wait until a new connection confirms its lock: {error}",
                        self.image
                    ));
                }
            }
            // Only a lack of memory ends the pause early.
            drop(run(async |rq| Ok(rq.sleep(RETRY).await?)));
        }
    }

    /// Until when the lock may be trusted; `None` if it was broken.
    fn ask(&self, monitors: Option<CString>) -> Result<Option<u64>, Error> {
        let Some((options, key)) = self.suspension.origin.get() else { return Ok(None) };
        let options = Options { mon_host: monitors.or_else(|| options.mon_host.clone()), ..options.clone() };
        let cluster = Arc::new(connect(&options, key.as_ref().map(|key| &key.0))?);
        // Another cluster would lack the image, which passes for its removal.
        if cluster.fsid()? != self.suspended.upgrade().ok_or(Errno::ENOMEDIUM)?.fsid()? {
            return Err(Error::OtherCluster);
        }
        let (id, namespace, object) = &self.header;
        let pool = PoolHandle::open_by_id(&cluster, *id)?.in_namespace(namespace)?;
        loop {
            let deadline = trust::deadline(clock::since_boot(), self.entry);
            let replies =
                run(async |rq| Ok(Lookup { rq, pool: &pool }.ask(object, &[lock::get_info()]).await?))?;
            let owner = Info::decode(replies.bytes(0))?.auto_owner().map(|(owner, _)| owner.entity.number);
            if owner.and_then(|number| u64::try_from(number).ok()) != Some(self.instance) {
                return Ok(None);
            }
            // Otherwise the answer may have waited through another outage.
            if clock::since_boot() < deadline {
                return Ok(Some(deadline));
            }
        }
    }

    fn end(&self, deadline: Option<u64>) {
        let Some(cluster) = self.suspended.upgrade() else { return };
        let ended = match deadline {
            Some(deadline) => {
                self.stats.event("a second connection has confirmed the lock");
                self.suspension.earliest.store(deadline, Ordering::Release);
                cluster.resume()
            }
            None => cluster.sever(),
        };
        if let Err(errno) = ended {
            self.stats.error(&format!("rbd image '{}': its connection stays suspended: {errno}", self.image));
        }
    }
}
