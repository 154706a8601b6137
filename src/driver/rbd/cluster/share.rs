// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Connections that several nodes of a process share, if the user enables sharing.
//!
//! A connection has threads and sockets of its own, which add up with many disks. Nodes share a connection if
//! they have the same connection parameters and open different images: the cluster identifies a client by its
//! connection, and two nodes of one image have to be two clients. A blocklisted connection gets no new nodes.
//!
//! A connection keeps the configuration and the key that it has read, and the capabilities of its tickets. So
//! a changed configuration file or keyring counts as different parameters. A node whose files are in doubt
//! shares nothing. If an open is denied on an older connection, it is retried on a new connection.
//!
//! A connection also keeps its OSD map, which has the names and flags of the pools. So a connection gets a
//! node only after it has fetched the newest map. If that fails, the connection gets no more nodes.

use std::ffi::{CString, OsStr};
use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{env, fs};

use sha2::{Digest, Sha256};

use super::connect::{Key, configure, connect, connect_configured, text};
use super::header::Header;
use super::{files, monitor};
use crate::backend::rados::Cluster;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::options::Options;
use crate::errno::Errno;
use crate::host::{Mutex, qemu};
use crate::options::parse_bool;

/// The environment variable that enables sharing.
const VARIABLE: &str = "QBR_RBD_SHARE_CONNECTIONS";
/// How long an open waits for the newest OSD map, before it makes a new connection. The wait of that
/// connection obeys the user's timeouts, and may find a monitor that the old connection does not reach.
const MAP_TIMEOUT: Duration = Duration::from_secs(1);

/// The parameters that two nodes must have in common to share a connection: where and as which user to
/// connect. They contain secrets, so they have no `Debug`.
#[derive(PartialEq, Eq)]
struct ConnectParams {
    conf: Option<CString>,
    configuration: File,
    user: Option<CString>,
    pairs: Vec<(CString, CString)>,
    mon_host: Option<CString>,
    auth: Option<CString>,
    key: CString,
    keyfile: File,
    keyring: File,
    monmap: File,
}

/// The file that librados reads for one purpose.
#[derive(PartialEq, Eq)]
enum File {
    Missing,
    /// Its path, and the hash of its content, which may have other users' keys.
    Found(PathBuf, [u8; 32]),
}

impl File {
    /// The configuration file. `None` in doubt.
    fn configuration(options: &Options) -> Option<Self> {
        match files::named_configuration(options.conf.as_deref()) {
            Some(list) => Self::first_in_list(list.as_bytes()),
            None => Self::first(files::usual_configuration()),
        }
    }

    /// As [`File::first`], for a list in Ceph's syntax. Also `None` if the list has a metavariable, or a
    /// character at which only some versions of librados split it.
    fn first_in_list(list: &[u8]) -> Option<Self> {
        if list.iter().any(|byte| b"$= \t".contains(byte)) {
            return None;
        }
        Self::first(files::in_list(list))
    }

    /// The first file that can be read. `None` after an error that may pass, and for anything but a regular
    /// file: a pipe must keep its content for librados.
    fn first(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Option<Self> {
        for path in paths {
            let path = path.as_ref();
            match fs::metadata(path).and_then(|file| file.is_file().then(|| fs::read(path)).transpose()) {
                Ok(content) => return Some(Self::Found(path.to_owned(), Sha256::digest(content?).into())),
                Err(error) if [NotFound, NotADirectory, PermissionDenied].contains(&error.kind()) => {}
                Err(_) => return None,
            }
        }
        Some(Self::Missing)
    }
}

/// Pool, namespace and name of an image. A snapshot counts as its image.
type Name = (CString, CString, CString);

/// A connection, and the images that nodes use through it.
struct Entry {
    params: ConnectParams,
    cluster: Weak<Cluster>,
    images: Vec<(Name, Weak<()>)>,
}

static SHARED: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

/// An image that is open on a connection. Unlike its name, the header identifies it also after a rename, and
/// as a parent.
#[derive(Debug)]
struct Claim {
    cluster: Weak<Cluster>,
    /// The instance id of `cluster`.
    instance: u64,
    /// Pool, namespace and name of the header object.
    header: (i64, CString, CString),
    image: Weak<()>,
}

static CLAIMS: Mutex<Vec<Claim>> = Mutex::new(Vec::new());

/// Whether the client with this instance id has an image open in this process.
pub(crate) fn is_of_this_process(instance: u64) -> bool {
    CLAIMS.lock().iter().any(|claim| claim.instance == instance && claim.image.strong_count() > 0)
}

/// The connection of one open image.
#[derive(Debug)]
pub(crate) struct Connection {
    cluster: Arc<Cluster>,
    /// While this token is alive, no other node of the same image gets the connection.
    image: Arc<()>,
}

/// The client that an image would get without sharing. It is configured, and not connected yet.
pub(crate) struct NewClient {
    cluster: Cluster,
    /// `None` unless sharing is enabled, and the files are known.
    params: Option<ConnectParams>,
}

/// Whether the user enables sharing. Logs a value that is neither yes nor no.
fn is_enabled() -> bool {
    let value = env::var_os(VARIABLE).unwrap_or_default();
    match value.as_bytes().trim_ascii().to_ascii_lowercase().as_slice() {
        b"1" => true,
        b"" | b"0" => false,
        word => parse_bool(word).unwrap_or_else(|| {
            let value = value.to_string_lossy();
            qemu::report_warning(&format!("rbd: {VARIABLE}={value} is ignored, as the value is not 1 or 0"));
            false
        }),
    }
}

fn name_of(options: &Options) -> Name {
    (options.pool.clone(), options.namespace.clone(), options.image.clone())
}

impl NewClient {
    /// Reads the configuration.
    ///
    /// # Errors
    /// As [`configure`].
    pub(crate) fn configure(options: &Options, key: Option<&Key>) -> Result<Self, Error> {
        let is_enabled = is_enabled();
        // Files are read before librados reads them, so the connection is never older than its parameters.
        let configuration = is_enabled.then(|| File::configuration(options)).flatten();
        let cluster = configure(options, key.map(|key| &key.0))?;
        let params = configuration.and_then(|configuration| {
            // librados has resolved the environment, the defaults and the metavariables in these settings.
            Some(ConnectParams {
                conf: options.conf.clone(),
                configuration,
                user: options.user.clone(),
                pairs: options.pairs.clone(),
                mon_host: options.mon_host.clone(),
                auth: options.auth.clone(),
                key: cluster.get(c"key")?,
                keyfile: File::first([OsStr::from_bytes(cluster.get(c"keyfile")?.to_bytes())])?,
                keyring: File::first_in_list(cluster.get(c"keyring")?.to_bytes())?,
                monmap: File::first([OsStr::from_bytes(cluster.get(c"monmap")?.to_bytes())])?,
            })
        });
        if is_enabled && params.is_none() {
            qemu::report_warning(&format!(
                "rbd image '{}' gets a connection of its own: sharing needs a configuration and a keyring \
                 in regular files, without a space, '=' or '$' in their paths",
                text(&options.image)
            ));
        }
        Ok(Self { cluster, params })
    }

    /// The newest existing connection that the image may share instead, if there is one. It has the newest
    /// OSD map. Blocks for [`MAP_TIMEOUT`] at most.
    pub(crate) fn existing(&self, options: &Options) -> Option<Connection> {
        let connection = Connection::join(self.params.as_ref()?, &name_of(options))?;
        if monitor::update_osd_map(&connection.cluster, MAP_TIMEOUT).is_err() {
            SHARED.lock().retain(|entry| entry.cluster.as_ptr() != Arc::as_ptr(&connection.cluster));
            return None;
        }
        Some(connection)
    }

    /// Makes a connection that later nodes may share. Blocks on the network.
    ///
    /// # Errors
    /// As [`connect_configured`].
    pub(crate) fn connect(self, options: &Options) -> Result<Connection, Error> {
        let connection = Connection::of(&Arc::new(connect_configured(self.cluster, options)?));
        if let Some(params) = self.params {
            let images = vec![(name_of(options), Arc::downgrade(&connection.image))];
            SHARED.lock().push(Entry { params, cluster: Arc::downgrade(&connection.cluster), images });
        }
        Ok(connection)
    }
}

impl Connection {
    /// Adds an image to the newest connection that has these parameters, and lacks the image.
    fn join(params: &ConnectParams, image: &Name) -> Option<Self> {
        // Nodes are opened one after the other, in the main loop, so this mutex is not contended.
        let mut shared = SHARED.lock();
        shared.retain(|entry| entry.cluster.strong_count() > 0);
        shared.iter_mut().rev().filter(|entry| entry.params == *params).find_map(|entry| {
            let cluster = entry.cluster.upgrade().filter(|cluster| !cluster.is_blocklisted())?;
            entry.images.retain(|(_, image)| image.strong_count() > 0);
            entry.images.iter().all(|(other, _)| other != image).then(|| {
                let connection = Self::of(&cluster);
                entry.images.push((image.clone(), Arc::downgrade(&connection.image)));
                connection
            })
        })
    }

    /// Makes a connection that no node shares. Blocks on the network.
    ///
    /// # Errors
    /// As [`connect`].
    pub(crate) fn private(options: &Options, key: Option<&Key>) -> Result<Self, Error> {
        Ok(Self::of(&Arc::new(connect(options, key.map(|key| &key.0))?)))
    }

    /// An existing connection, for one more image.
    pub(crate) fn of(cluster: &Arc<Cluster>) -> Self {
        Self { cluster: Arc::clone(cluster), image: Arc::default() }
    }

    /// Records that an image is open on the connection, until `self` is dropped. False if the image is open
    /// on the connection already.
    pub(crate) fn claim(&self, header: &Header) -> bool {
        let header = (header.pool.id(), header.pool.namespace().to_owned(), header.object.clone());
        let mut claims = CLAIMS.lock();
        claims.retain(|claim| claim.image.strong_count() > 0);
        let is_free = !claims.iter().any(|claim| self.is_beside(claim) && claim.header == header);
        if is_free {
            claims.push(Claim {
                cluster: Arc::downgrade(&self.cluster),
                instance: self.cluster.instance_id(),
                header,
                image: Arc::downgrade(&self.image),
            });
        }
        is_free
    }

    /// Whether other images are open on the connection.
    pub(crate) fn is_shared(&self) -> bool {
        CLAIMS.lock().iter().any(|claim| self.is_beside(claim))
    }

    /// Whether a claim is that of another open image on the connection.
    fn is_beside(&self, claim: &Claim) -> bool {
        claim.cluster.as_ptr() == Arc::as_ptr(&self.cluster)
            && claim.image.strong_count() > 0
            && claim.image.as_ptr() != Arc::as_ptr(&self.image)
    }

    /// Marks the connection as blocklisted if the error of a failed open says so; no other node may have
    /// noticed yet. The next open then gets another connection.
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
