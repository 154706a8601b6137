// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One client of one volume: a `glfs_t`.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::mem::MaybeUninit;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::error::Error;
use super::frames;
use super::gate::{Gate, take_new_graph};
use super::graph::Graph;
use super::meta::Meta;
use super::owner::Owner;
use super::server::{Family, Server};
use super::sessions::{LastLook, Sessions, session};
use super::translator;
use crate::errno::Errno;
use crate::host::Mutex;
use crate::sys::gfapi::{
    glfs, glfs_creat, glfs_fd, glfs_fini, glfs_init, glfs_new, glfs_open, glfs_set_logging,
    glfs_set_volfile_server, glfs_set_xlator_option, glfs_stat, glfs_unlink,
};

/// Everything that makes one connection differ from another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeSpec {
    /// Name of the volume.
    pub volume: CString,
    /// Servers, tried in this order.
    pub servers: Vec<Server>,
    /// Where the library logs; "-" is standard error.
    pub logfile: CString,
    /// The library's log level, 0 to 9.
    pub debug: i32,
}

impl VolumeSpec {
    /// The servers, for a message.
    #[must_use]
    pub fn server_list(&self) -> String {
        self.servers.iter().map(Server::to_string).collect::<Vec<_>>().join("; ")
    }
}

/// The options that switch off the client's caches of attributes, missing names and data: translator, option
/// and value.
const NO_CACHES: [(&CStr, &CStr, &CStr); 5] = [
    (c"*-md-cache", c"pass-through", c"true"),
    (c"*-nl-cache", c"pass-through", c"true"),
    (c"*-io-cache", c"pass-through", c"true"),
    (c"*-read-ahead", c"pass-through", c"true"),
    // This translator has no pass-through.
    (c"*-quick-read", c"max-file-size", c"0"),
];

/// The longest wait for a client to finish its background work. `glfs_fini` waits as long.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for work on a dispersed volume, which `glfs_fini` waits for without a limit: the size of a file
/// depends on it. The client gives up a brick that is silent for 42 seconds (`network.ping-timeout`).
pub(super) const DISPERSED_TIMEOUT: Duration = Duration::from_secs(60);

/// The library's name of a log level (`glusterfs/logging.h`). A level that the option `log-level` can't name
/// gets the nearest name.
fn level_name(level: i32) -> &'static CStr {
    match level {
        ..=0 => c"NONE",
        1..=3 => c"CRITICAL",
        4 => c"ERROR",
        5 => c"WARNING",
        6..=7 => c"INFO",
        8 => c"DEBUG",
        9.. => c"TRACE",
    }
}

/// The attributes that show whether a file has changed: its length, and the seconds and nanoseconds of its
/// ctime.
pub(super) type Version = (i64, i64, i64);

/// A live client of a volume.
///
/// # Invariants
/// `fs` is valid until `fini`.
#[derive(Debug)]
pub(super) struct Volume {
    fs: NonNull<glfs>,
    /// Every call after `init` goes through it.
    gate: Gate,
    last_look: LastLook,
    /// Whether a file may have been changed through this client.
    is_changed: AtomicBool,
    /// The last version that this client has seen of each file, by path.
    pub(super) versions: Mutex<BTreeMap<CString, Version>>,
    /// The path of the last file that this client has created.
    pub(super) last_created: Mutex<CString>,
    /// Whether its replicate translator has our fix; unset until `missed.rs` has asked.
    pub(super) records_missed_writes: OnceLock<bool>,
}

// SAFETY: libgfapi serialises on its own locks: glfs.h offers one glfs_t to all threads of a program (its
// asynchronous calls and their callbacks run on different threads by design).
unsafe impl Send for Volume {}
// SAFETY: as above.
unsafe impl Sync for Volume {}

impl Volume {
    /// Makes a client that has not talked to any server yet.
    pub(super) fn new(spec: &VolumeSpec) -> Result<Self, Error> {
        translator::load();
        // SAFETY: the name is a C string; the library copies it.
        let fs = unsafe { glfs_new(spec.volume.as_ptr()) };
        // INVARIANT: a new handle is valid until glfs_fini().
        let volume = |fs| Self {
            fs,
            gate: Gate::new(),
            last_look: LastLook::default(),
            is_changed: AtomicBool::new(false),
            versions: Mutex::default(),
            last_created: Mutex::default(),
            records_missed_writes: OnceLock::new(),
        };
        NonNull::new(fs).map(volume).ok_or_else(|| Error::last("glfs_new"))
    }

    /// Fetches the volfile from the first server that answers on `family`, and connects to the bricks.
    ///
    /// Blocks on the network.
    pub(super) fn init(&self, spec: &VolumeSpec, family: Family) -> Result<(), Error> {
        let fs = self.fs.as_ptr();
        for server in spec.servers.iter().filter(|server| server.literal_family().is_none_or(|f| f == family))
        {
            let (transport, address, port) = server.arguments();
            // SAFETY: `fs` is valid (type invariant); the library copies the strings.
            let ret = unsafe { glfs_set_volfile_server(fs, transport.as_ptr(), address.as_ptr(), port) };
            Error::check("glfs_set_volfile_server", ret.into())?;
        }
        // SAFETY: as above.
        let ret = unsafe { glfs_set_logging(fs, spec.logfile.as_ptr(), spec.debug) };
        Error::check("glfs_set_logging", ret.into())?;
        // DIVERGES: `debug` holds. Without this option the translator that has the name of the volume would
        // log its messages of success, and a level that is set for the volume would override `debug`. The C
        // driver has both effects. Test: `a_successful_open_prints_nothing`.
        self.set_option(&spec.volume, c"log-level", level_name(spec.debug))?;
        // DIVERGES: requests skip the client's io-threads, which would hand each request to another thread of
        // the library. A submission never waits, and the hand-over costs more processor time than the work
        // that it would spread. The C driver uses the io-threads if the volume has them on.
        // Test: `requests_take_no_hop_to_another_thread_of_the_client`.
        self.set_option(c"*-io-threads", c"pass-through", c"true")?;
        // DIVERGES: the client caches nothing that it has read. No call empties these caches, so with the C
        // driver a node that is activated or opened may get the length or the data from before another host's
        // writes. Test: `growing_qcow2_image_is_migrated_to_a_polled_target`.
        for (xlator, key, value) in NO_CACHES {
            self.set_option(xlator, key, value)?;
        }
        // DIVERGES: a name that its bricks lack is looked up on all bricks. With the C driver a shard that
        // was created after a rebalance can read as zeroes. Test: `new_shards_are_found_after_a_rebalance`.
        self.set_option(c"*-dht", c"lookup-optimize", c"off")?;
        // This option would leave a file with locks closed after a reconnection. The driver checks for itself
        // whether it still has the image.
        self.set_option(c"*-client-*", c"strict-locks", c"off")?;
        // With this option no fsync would drop the writes that the client can't send, and they would reach
        // the image of a successor. The driver has its own copies.
        self.set_option(c"*-write-behind", c"resync-failed-syncs-after-fsync", c"off")?;
        if family == Family::Ipv6 {
            // DIVERGES: the C driver leaves the library at IPv4, and reaches no server with IPv6.
            // Test: `server_is_reached_with_ipv6`.
            self.set_option(c"gfapi", c"address-family", c"inet6")?;
        }
        // SAFETY: as above.
        let ret = unsafe { glfs_init(fs) };
        if ret < 0 {
            // The library can fail without setting errno, for example when a server doesn't know the volume.
            let errno = Errno::last_or(Errno::EINVAL);
            return Err(Error { op: "glfs_init", errno });
        }
        translator::warn_of_missing_hooks();
        self.gate.open(self.meta())
    }

    fn meta(&self) -> Meta {
        // SAFETY: `fs` is valid (type invariant), and no caller keeps the result.
        unsafe { Meta::new(self.fs) }
    }

    /// Runs synchronous calls of the library: see [`Gate::pass`].
    pub(super) fn pass<T>(&self, calls: impl FnOnce() -> T) -> T {
        self.gate.pass(self.meta(), calls)
    }

    /// Runs the synchronous call `op`, whose result is negative on failure.
    pub(super) fn call<T: TryInto<i64>>(
        &self,
        op: &'static str,
        call: impl FnOnce() -> T,
    ) -> Result<i64, Error> {
        self.pass(|| Error::check(op, call().try_into().unwrap_or(-1)))
    }

    /// Runs the synchronous call `op`, which returns a new descriptor. The caller closes it.
    pub(super) fn descriptor(
        &self,
        op: &'static str,
        call: impl FnOnce() -> *mut glfs_fd,
    ) -> Result<NonNull<glfs_fd>, Error> {
        let fd = self.pass(|| NonNull::new(call()).ok_or_else(|| Error::last(op)))?;
        // SAFETY: the descriptor is new.
        unsafe { Owner::new().assign(fd) };
        Ok(fd)
    }

    /// Lets an asynchronous call in: see [`Gate::admit`].
    pub(super) fn admit(&self, token: usize) -> bool {
        self.gate.admit(self.meta(), token)
    }

    /// Sets an option of the translators that `xlator` matches; takes effect in `glfs_init`.
    fn set_option(&self, xlator: &CStr, key: &CStr, value: &CStr) -> Result<(), Error> {
        // SAFETY: `fs` is valid (type invariant); the library copies the strings.
        let ret = unsafe {
            glfs_set_xlator_option(self.fs.as_ptr(), xlator.as_ptr(), key.as_ptr(), value.as_ptr())
        };
        Error::check("glfs_set_xlator_option", ret.into()).map(drop)
    }

    /// Opens an existing file. The caller closes it. Blocks on the network.
    pub(super) fn open(&self, path: &CStr, flags: i32) -> Result<NonNull<glfs_fd>, Error> {
        // SAFETY: `fs` is valid (type invariant); the library copies the path.
        self.descriptor("glfs_open", || unsafe { glfs_open(self.fs.as_ptr(), path.as_ptr(), flags) })
    }

    /// Creates a file that only its owner may use. The caller closes it. Blocks on the network.
    pub(super) fn create(&self, path: &CStr, flags: i32) -> Result<NonNull<glfs_fd>, Error> {
        /// Only the owner may read or write an image.
        const MODE: libc::mode_t = 0o600;
        let flags = flags | libc::O_CREAT;
        // SAFETY: as in `open`.
        self.descriptor("glfs_creat", || unsafe { glfs_creat(self.fs.as_ptr(), path.as_ptr(), flags, MODE) })
    }

    /// Looks a file up on all its bricks. Blocks on the network.
    pub(super) fn look_up(&self, path: &CStr) -> Result<(), Error> {
        let mut stat = MaybeUninit::<libc::stat>::uninit();
        // SAFETY: as in `open`; `stat` is a writable struct stat.
        let look_up = || unsafe { glfs_stat(self.fs.as_ptr(), path.as_ptr(), stat.as_mut_ptr()) };
        self.call("glfs_stat", look_up).map(drop)
    }

    /// Removes a file. Blocks on the network.
    pub(super) fn unlink(&self, path: &CStr) -> Result<(), Error> {
        // SAFETY: as in `open`.
        self.call("glfs_unlink", || unsafe { glfs_unlink(self.fs.as_ptr(), path.as_ptr()) }).map(drop)
    }

    /// Records that a file is about to be changed through this client.
    pub(super) fn mark_changed(&self) {
        self.is_changed.store(true, Ordering::Relaxed);
    }

    /// Waits until the client has finished the background work for changes of closed files. Returns false if
    /// the time limit, which counts from `begun`, passes first.
    pub(super) fn settle(&self, begun: Instant) -> bool {
        const MAX_PAUSE: Duration = Duration::from_millis(16);
        let mut pause = Duration::from_millis(1);
        while self.is_changed.load(Ordering::Relaxed) {
            let calls = self.pass(|| self.meta().read(frames::FILE)).unwrap_or_default();
            // The list includes the read that fetched it.
            if frames::in_flight(&calls) <= 1 {
                break;
            }
            let timeout = if frames::has_dispersed(&calls) { DISPERSED_TIMEOUT } else { SETTLE_TIMEOUT };
            if begun.elapsed() >= timeout {
                return false;
            }
            #[expect(clippy::disallowed_methods, reason = "the client tells nobody when it has done")]
            std::thread::sleep(pause);
            pause = pause.saturating_mul(2).min(MAX_PAUSE);
        }
        true
    }

    /// Whether the client is connected to each of its bricks. Does not contact a brick.
    pub(super) fn has_all_bricks(&self) -> bool {
        self.pass(|| {
            let graph = self.gate.graph();

            graph.bricks().all(|brick| session(self.meta(), &graph, brick).is_some())
        })
    }

    /// As [`Volume::sessions`]; `None` if the answer has to wait for a change of the volume.
    pub(super) fn try_sessions(&self) -> Option<Arc<Sessions>> {
        let look = || (!self.gate.is_changing(self.meta())).then(|| self.sessions());
        self.last_look.recent(&self.gate.graph()).or_else(look)
    }

    /// The connections to the bricks. Does not contact a brick, but blocks while the volume changes.
    pub(super) fn sessions(&self) -> Arc<Sessions> {
        loop {
            let graph = self.gate.graph();
            let look = || self.pass(|| self.last_look.look(self.meta(), Arc::clone(&graph)));
            let sessions = self.last_look.recent(&graph).unwrap_or_else(look);
            // The look itself may have switched the graph.
            if Arc::ptr_eq(&graph, &self.gate.graph()) {
                return sessions;
            }
        }
    }

    /// The graph that the client is known to use.
    pub(super) fn graph(&self) -> Arc<Graph> {
        self.gate.graph()
    }

    /// What a translator of `graph` says about itself; empty if that can't be read. Does not contact a brick.
    pub(super) fn private_state(&self, graph: &Graph, translator: &str) -> String {
        self.pass(|| self.meta().of_translator(&graph.name, translator, "private"))
    }

    /// Ends the client. Takes 5 to 10 seconds, so only a reaper should call it.
    pub(super) fn fini(self) {
        take_new_graph(self.meta());
        // During `glfs_fini` the client would log the disconnection of its bricks as an error. The log level
        // applies only to this client.
        // SAFETY: `fs` is valid (type invariant).
        unsafe { glfs_set_logging(self.fs.as_ptr(), ptr::null(), 0) };
        // SAFETY: as above; `self` is consumed, so nobody uses the handle again.
        unsafe { glfs_fini(self.fs.as_ptr()) };
    }
}
