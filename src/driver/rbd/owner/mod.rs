// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Coordination with the other clients of an open image: the watch, the exclusive lock, and the object map,
//! which only the lock's owner updates.

pub(super) mod acquire;
mod forward;
pub(super) mod lock;
pub(super) mod object_map;
pub(super) mod precedence;
mod quiesce;
mod read_lock;
pub(super) mod requests;
mod roll_call;
pub(super) mod snapshot_maps;
mod turns;
pub(super) mod watch;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use lock::{Cookie, ManagedLock};
use precedence::Precedence;
use requests::Requests;
use turns::Turns;
use watch::ImageWatcher;

use super::cluster::header::Header;
use super::config::Settings;
use super::format::notify::{ClientId, RequestId};
use super::jobs::JobQueue;
use crate::host::{Mutex, RwLock};

/// An open image as its other clients see it.
#[derive(Debug)]
pub(super) struct Owner {
    pub(super) header: Header,
    pub(super) settings: Settings,
    pub(super) lock: ManagedLock,
    /// Held during every lock operation in the cluster. Lock order: first the write context, then the cookie.
    pub(super) cookie: RwLock<Cookie>,
    pub(super) watcher: ImageWatcher,
    pub(super) jobs: JobQueue,
    /// The client that owned the lock at the last attempt to acquire it, for messages.
    other_owner: Mutex<Option<String>>,
    /// The owner that refuses to release the lock, and since when.
    refused: Mutex<Option<(ClientId, Instant)>>,
    precedence: Mutex<Precedence>,
    turns: Turns,
    /// The requests that this client has forwarded, each with its result once the owner has notified it.
    forwarded: Mutex<HashMap<RequestId, Option<i32>>>,
    pub(super) requests: Arc<Requests>,
}

impl Owner {
    /// Without a watch, and without the lock.
    pub(super) fn new(header: Header, settings: Settings) -> Self {
        Self {
            header,
            settings,
            lock: ManagedLock::default(),
            cookie: RwLock::new(None),
            watcher: ImageWatcher::default(),
            jobs: JobQueue::default(),
            other_owner: Mutex::default(),
            refused: Mutex::default(),
            precedence: Mutex::default(),
            turns: Turns::default(),
            forwarded: Mutex::default(),
            requests: Arc::default(),
        }
    }

    /// Whether this client withholds the lock from later clients, so that the image has one writer.
    pub(super) fn keeps_lock(&self) -> bool {
        self.lock.is_wanted_by_writer() && self.settings.config().is_exclusive
    }
}
