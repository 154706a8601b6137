// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Connections that several nodes of a process share, if the user enables sharing.
//!
//! A connection has threads and sockets of its own, which add up with many disks. Nodes share a connection if they have the same connection
//! parameters and open different images: the cluster identifies a client by its connection, and two nodes of one image have to be two
//! clients. A blocklisted connection gets no new nodes.

use std::env;
use std::ffi::CString;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::connect::{connect, Key};
use crate::backend::rados::Cluster;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::options::Options;
use crate::errno::Errno;

/// The environment variable that enables sharing, if it is "1".
const VARIABLE: &str = "QBR_RBD_SHARE_CONNECTIONS";

/// The parameters that two nodes must have in common to share a connection: where and as which user to connect.
#[derive(Debug, PartialEq, Eq)]
struct ConnectParams {
    conf: Option<CString>,
    user: Option<CString>,
    pairs: Vec<(CString, CString)>,
    mon_host: Option<CString>,
    auth: Option<CString>,
    key: Option<Key>,
}

/// Pool, namespace and name of an image. A snapshot counts as its image.
type Name = (CString, CString, CString);

/// A connection, and the images that nodes use through it.
#[derive(Debug)]
struct Entry {
    params: ConnectParams,
    cluster: Weak<Cluster>,
    images: Vec<(Name, Weak<()>)>,
}

static SHARED: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

/// A node's connection.
#[derive(Debug, Clone)]
pub(crate) struct Connection {
    cluster: Arc<Cluster>,
    /// While this token is alive, no other node of the same image gets the connection.
    image: Arc<()>,
}

impl Connection {
    /// Connects, or shares an existing connection. Blocks on the network.
    ///
    /// # Errors
    /// As [`connect`].
    pub(crate) fn new(options: &Options, key: Option<&Key>) -> Result<Self, Error> {
        if env::var_os(VARIABLE).is_none_or(|value| value != "1") {
            return Self::private(options, key);
        }
        let image = (options.pool.clone(), options.namespace.clone(), options.image.clone());
        let params = ConnectParams {
            conf: options.conf.clone(),
            user: options.user.clone(),
            pairs: options.pairs.clone(),
            mon_host: options.mon_host.clone(),
            auth: options.auth.clone(),
            key: key.cloned(),
        };
        // Nodes are opened one after the other, in the main loop, so this mutex is not contended.
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        shared.retain(|entry| entry.cluster.strong_count() > 0);
        for entry in shared.iter_mut().filter(|entry| entry.params == params) {
            let Some(cluster) = entry.cluster.upgrade().filter(|cluster| !cluster.is_blocklisted()) else {
                continue;
            };
            entry.images.retain(|(_, image)| image.strong_count() > 0);
            if entry.images.iter().all(|(other, _)| *other != image) {
                let connection = Self { cluster, image: Arc::default() };
                entry.images.push((image, Arc::downgrade(&connection.image)));
                return Ok(connection);
            }
        }
        let connection = Self::private(options, key)?;
        let images = vec![(image, Arc::downgrade(&connection.image))];
        shared.push(Entry { params, cluster: Arc::downgrade(&connection.cluster), images });
        Ok(connection)
    }

    /// Makes a connection that no node shares. Blocks on the network.
    ///
    /// # Errors
    /// As [`connect`].
    pub(crate) fn private(options: &Options, key: Option<&Key>) -> Result<Self, Error> {
        let cluster = Arc::new(connect(options, key.map(|key| &key.0))?);
        Ok(Self { cluster, image: Arc::default() })
    }

    /// Whether nodes of other images use the connection.
    pub(crate) fn is_shared(&self) -> bool {
        let shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        let own = Arc::downgrade(&self.image);
        let is_other = |(_, image): &(Name, Weak<()>)| !image.ptr_eq(&own) && image.strong_count() > 0;
        let is_this = |entry: &&Entry| entry.cluster.as_ptr() == Arc::as_ptr(&self.cluster);
        shared.iter().find(is_this).is_some_and(|entry| entry.images.iter().any(is_other))
    }

    /// Marks the connection as blocklisted if the error of a failed open says so; no other node may have noticed yet. The next open then
    /// gets another connection.
    pub(crate) fn record_error(&self, errno: Errno) {
        if errno.code() == libc::ESHUTDOWN {
            self.cluster.mark_blocklisted();
        }
    }

    /// The connection itself.
    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }
}
