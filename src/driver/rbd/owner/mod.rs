// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Coordination with the other clients of an open image: the watch, the exclusive lock, and the object map,
//! which only the lock's owner updates.

mod absence;
pub(super) mod acquire;
mod arrival;
pub(super) mod fence;
mod forward;
pub(super) mod lock;
pub(super) mod object_map;
pub(super) mod policy;
mod quiesce;
pub(super) mod requests;
mod siblings;
pub(super) mod snapshot_maps;
mod suspension;
mod trust;
pub(super) mod watch;

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard};
use std::time::Instant;

use fence::Fence;
use lock::{Cookie, ManagedLock, State};
use policy::{Facts, Policy};
use requests::Requests;
use suspension::Suspension;
use trust::{News, Trust};
use watch::ImageWatcher;

use super::cluster::header::Header;
use super::cluster::readiness::Reason;
use super::config::Settings;
use super::format::notify::{ClientId, RequestId};
use super::jobs::JobQueue;
use crate::host::{Mutex, RwLock, qemu};

/// What this client knows of the other clients' chance to renew their watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Renewal {
    Unknown,
    /// The pool was full, and they have not had the time to renew since.
    Blocked,
    /// They had that time until this moment.
    Done(Instant),
}

/// An open image as its other clients see it.
#[derive(Debug)]
pub(super) struct Owner {
    pub(super) header: Header,
    pub(super) settings: Settings,
    pub(super) lock: ManagedLock,
    pub(super) trust: Trust,
    pub(super) news: News,
    pub(super) fence: Fence,
    pub(super) suspension: Arc<Suspension>,
    /// Held during every lock operation in the cluster. Lock order: first the write context, then the cookie.
    pub(super) cookie: RwLock<Cookie>,
    pub(super) watcher: ImageWatcher,
    pub(super) jobs: JobQueue,
    /// The client that owned the lock at the last attempt to acquire it, for messages.
    pub(super) other_owner: Mutex<Option<String>>,
    /// The client that refuses this one, and since when.
    refused: Mutex<Option<(ClientId, Instant)>>,
    /// Held while a list of watchers is judged. Lock order: after the cookie.
    renewal: RwLock<Renewal>,
    policy: Mutex<Policy>,
    /// The instance id of this client.
    instance: u64,
    /// The name of this process, for other clients.
    process: String,
    /// The client that has last handed the lock over on request, and how often it has done so.
    turns: Mutex<(u64, u32)>,
    /// The requests that this client has forwarded, each with its result once the owner has notified it.
    forwarded: Mutex<HashMap<RequestId, Option<i32>>>,
    pub(super) requests: Arc<Requests>,
}

impl Owner {
    /// Without a watch, and without the lock.
    pub(super) fn new(header: Header, settings: Settings) -> Self {
        Self {
            instance: header.pool.cluster().instance_id(),
            header,
            settings,
            lock: ManagedLock::default(),
            trust: Trust::new(),
            news: News::new(),
            fence: Fence::default(),
            suspension: Arc::default(),
            cookie: RwLock::new(None),
            watcher: ImageWatcher::default(),
            jobs: JobQueue::default(),
            other_owner: Mutex::default(),
            refused: Mutex::default(),
            renewal: RwLock::new(Renewal::Unknown),
            policy: Mutex::default(),
            process: qemu::process_name(),
            turns: Mutex::default(),
            forwarded: Mutex::default(),
            requests: Arc::default(),
        }
    }

    /// Locks the policy for one decision. Any thread; does not block.
    pub(super) fn policy(&self) -> MutexGuard<'_, Policy> {
        let (config, readiness) = (self.settings.config(), &self.header.readiness);
        let mut policy = self.policy.lock();
        // Under the mutex, so that a motive for a free lock can't replace that of a later acquisition.
        let state = self.lock.state();
        policy.update(Facts {
            state,
            instance: self.instance,
            is_exclusive: config.is_exclusive,
            is_shared: state == State::Disabled || config.is_shared && !config.is_exclusive,
            is_down: readiness.has(Reason::Down) || self.fence.is_down(),
            needs_replay: readiness.has(Reason::NeedsReplay),
            is_current: readiness.is_ready_but_for_any([Reason::NotLocked, Reason::NeedsReplay].into_iter()),
        });
        policy
    }

    /// Whether two clients give the same name for their process.
    pub(super) fn is_in_process_of(&self, other: &Self) -> bool {
        self.process == other.process
    }

    /// Whether the node may change data without another look at the policy. Cheap enough for each write.
    pub(super) fn is_admitted(&self) -> bool {
        self.policy.lock().is_admitted()
    }

    /// See [`Policy::is_inactive`]. Cheap enough for each write.
    pub(super) fn is_inactive(&self) -> bool {
        self.policy.lock().is_inactive()
    }

    /// See [`Policy::may_cache`]. Cheap enough for each write.
    pub(super) fn may_cache(&self) -> bool {
        self.policy.lock().may_cache()
    }

    /// See [`Policy::begin_write`]. Cheap enough for each write.
    pub(super) fn begin_write(&self) {
        self.policy.lock().begin_write();
    }
}
