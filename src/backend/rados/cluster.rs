// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A connection to a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString, c_char};
use std::ptr::{self, NonNull};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::notifiers::Notifiers;
use super::pending::{PendingOperations, Slow, Unanswered};
use super::question::Questions;
use super::queue::SubmitQueue;
use crate::errno::Errno;
use crate::host::{Mutex, with_thread_locals};
use crate::sys::rados::{
    rados_blocklist_add, rados_buffer_free, rados_cluster_fsid, rados_conf_get, rados_conf_parse_argv,
    rados_conf_read_file, rados_conf_set, rados_connect, rados_create, rados_get_instance_id,
    rados_get_min_compatible_osd, rados_mon_command, rados_pool_list, rados_pool_reverse_lookup,
    rados_shutdown, rados_t, rados_wait_for_latest_osdmap,
};

/// The settings that make the library block the submitting thread; 0 means no limit. The library reads them
/// once, when it connects.
const LIMITS: [&CStr; 2] = [c"objecter_inflight_ops", c"objecter_inflight_op_bytes"];

/// With the value 1 the library shuts each socket down before it sends or receives anything on it.
const SOCKET_FAILURES: &CStr = c"ms_inject_socket_failures";
/// The value after a suspension: one call in 2^31 ends its socket, which the library then replaces. The
/// library reads the setting twice, and would divide by a 0 that is set in between.
const RARE_FAILURES: &CStr = c"2147483648";

/// A client of a cluster, connected or about to be.
///
/// # Invariants
/// `raw` is valid until drop. Nothing uses it afterwards, because every pool handle holds an `Arc` of the
/// cluster.
#[derive(Debug)]
pub struct Cluster {
    raw: NonNull<std::ffi::c_void>,
    /// See [`Cluster::keep`].
    kept: BTreeMap<&'static CStr, Option<CString>>,
    blocklisted: AtomicBool,
    /// How often the client is [suspended](Cluster::suspend).
    suspensions: Mutex<usize>,
    pub(super) notifiers: Notifiers,
    severed: AtomicBool,
    /// The pools in which an operation has failed with `EIO`; see `PoolHandle::check_no_eio_flag`.
    pub(super) failing_pools: Mutex<BTreeSet<i64>>,
    /// Set when the client connects, if the library limits what is in flight.
    queue: OnceLock<SubmitQueue>,
    pending: PendingOperations,
    pub(super) questions: Questions,
    /// The ids of the pools that a handle has found deleted. Ceph never reuses an id. The name stays until
    /// [`Cluster::take_deleted_pools`] has returned it.
    pub(super) deleted_pools: Mutex<BTreeMap<i64, Option<CString>>>,
}

// SAFETY: librados.h allows a rados_t to be used on any thread.
unsafe impl Send for Cluster {}
// SAFETY: as above; it has its own locks.
unsafe impl Sync for Cluster {}

impl Cluster {
    /// A client that isn't connected, for the user "client.`user`", or for the default one.
    ///
    /// # Errors
    /// `ENOMEM`, or the library's error about its environment.
    pub fn new(user: Option<&CStr>) -> Result<Self, Errno> {
        let mut raw: rados_t = ptr::null_mut();
        // SAFETY: both pointers are valid; a NULL user is allowed.
        let ret = unsafe { rados_create(&raw mut raw, user.map_or(ptr::null(), CStr::as_ptr)) };
        Errno::check(ret.into())?;
        // INVARIANT: the library has just created the handle.
        let raw = NonNull::new(raw).ok_or(Errno::ENOMEM)?;
        Ok(Self {
            raw,
            kept: BTreeMap::new(),
            blocklisted: AtomicBool::new(false),
            suspensions: Mutex::default(),
            notifiers: Notifiers::default(),
            severed: AtomicBool::new(false),
            failing_pools: Mutex::default(),
            queue: OnceLock::new(),
            pending: PendingOperations::default(),
            questions: Questions::default(),
            deleted_pools: Mutex::default(),
        })
    }

    /// Reads a configuration file. With `None`, the library searches its default paths.
    ///
    /// # Errors
    /// `ENOENT`, or `EINVAL` if the file can't be parsed.
    pub fn read_conf(&self, file: Option<&CStr>) -> Result<(), Errno> {
        // SAFETY: the cluster is valid (type invariant); a NULL name is allowed.
        let ret = unsafe { rados_conf_read_file(self.raw.as_ptr(), file.map_or(ptr::null(), CStr::as_ptr)) };
        Errno::check(ret.into()).map(drop)
    }

    /// Changes a setting.
    ///
    /// # Errors
    /// `ENOENT` for a setting that doesn't exist, `EINVAL` for a value that it can't have.
    pub fn set(&self, key: &CStr, value: &CStr) -> Result<(), Errno> {
        // SAFETY: the cluster is valid (type invariant), and the library copies the strings.
        let ret = unsafe { rados_conf_set(self.raw.as_ptr(), key.as_ptr(), value.as_ptr()) };
        Errno::check(ret.into()).map(drop)
    }

    /// Changes the default of a setting. The monitors, the configuration file and [`Cluster::set`] all
    /// override a default. A setting that doesn't exist is ignored.
    ///
    /// # Errors
    /// `EINVAL` for an invalid value.
    pub fn set_default(&self, key: &CStr, value: &CStr) -> Result<(), Errno> {
        let argument = [b"--default-", key.to_bytes(), b"=", value.to_bytes()].concat();
        let argument = CString::new(argument).map_err(|_| Errno::EINVAL)?;
        let mut arguments = [c"qemu".as_ptr(), argument.as_ptr()];
        // SAFETY: the cluster is valid (type invariant), and the library copies the two strings.
        let ret = unsafe { rados_conf_parse_argv(self.raw.as_ptr(), 2, arguments.as_mut_ptr()) };
        Errno::check(ret.into()).map(drop)
    }

    /// The value of a setting, including those that only other clients use; `None` if there is no such
    /// setting.
    #[must_use]
    pub fn get(&self, key: &CStr) -> Option<CString> {
        self.with_value(key, |value| value.map(CStr::to_owned))
    }

    /// From now on [`Cluster::get`] returns the value that a setting has now. librados itself drops a value
    /// that the monitors remove, even for a setting that takes no new value at run time.
    pub fn keep(&mut self, key: &'static CStr) {
        self.kept.insert(key, self.get(key));
    }

    /// Whether [`Cluster::get`] would return `expected`. Allocates only for a long value.
    #[must_use]
    pub fn has_value(&self, key: &CStr, expected: Option<&CStr>) -> bool {
        self.with_value(key, |value| value == expected)
    }

    fn with_value<T>(&self, key: &CStr, look: impl FnOnce(Option<&CStr>) -> T) -> T {
        /// Enough for usual values.
        const SIZE: usize = 512;
        if let Some(kept) = self.kept.get(key) {
            return look(kept.as_deref());
        }
        let (mut short, mut long) = ([0; SIZE], Vec::new());
        let mut value = short.as_mut_slice();
        loop {
            let ret = with_thread_locals(|| {
                let place: *mut c_char = value.as_mut_ptr().cast();
                // SAFETY: the cluster is valid (type invariant), and the buffer has that length.
                unsafe { rados_conf_get(self.as_raw(), key.as_ptr(), place, value.len()) }
            });
            if ret != Some(-libc::ENAMETOOLONG) {
                return look(
                    CStr::from_bytes_until_nul(value).ok().filter(|_| ret.is_some_and(|ret| ret >= 0)),
                );
            }
            let length = value.len().saturating_mul(2);
            long.resize(length, 0);
            value = &mut long;
        }
    }

    /// The time after which the library gives up an operation that gets no answer; zero if the setting can't
    /// be read. The setting may change while the client is connected.
    #[must_use]
    pub fn op_timeout(&self) -> Option<Duration> {
        let seconds = self.get(c"rados_osd_op_timeout").and_then(|value| value.to_str().ok()?.parse().ok());
        match seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()) {
            Some(Duration::ZERO) => None,
            timeout => Some(timeout.unwrap_or_default()),
        }
    }

    /// Connects. Blocks until a monitor answers, or until `client_mount_timeout`.
    ///
    /// # Errors
    /// `ETIMEDOUT` if no monitor answers, `EACCES` or `EPERM` if authentication fails, `ENOENT` without a key
    /// or an address; the system's if the thread of the submit queue can't start.
    pub fn connect(&self) -> Result<(), Errno> {
        // SAFETY: the cluster is valid (type invariant).
        let ret = unsafe { rados_connect(self.raw.as_ptr()) };
        // The library returns 1, "in progress", if its timeout expires during the authentication. The client
        // is not connected then.
        if Errno::check(ret.into())? != 0 {
            return Err(Errno::from_code(libc::ETIMEDOUT));
        }
        // The settings that the monitors provide are known only after connecting.
        if LIMITS.iter().any(|limit| self.get(limit).is_some_and(|value| value.as_c_str() != c"0")) {
            let queue = SubmitQueue::start()?;
            self.queue.get_or_init(|| queue);
        }
        Ok(())
    }

    /// The queue through which operations have to be submitted, if there is one.
    pub(super) fn queue(&self) -> Option<&SubmitQueue> {
        self.queue.get()
    }

    pub(super) fn pending(&self) -> &PendingOperations {
        &self.pending
    }

    /// The oldest unanswered operation on an object that `is_wanted` accepts. An age counts from the first
    /// call that saw the operation.
    pub fn oldest_unanswered(&self, now: Instant, is_wanted: impl Fn(&CStr) -> bool) -> Option<Unanswered> {
        self.pending.oldest(now, is_wanted)
    }

    /// The slow operations on objects that `is_wanted` accepts: those that wait now, and those that have
    /// ended since the last call.
    pub fn take_slow(&self, is_wanted: impl Fn(&CStr) -> bool) -> Vec<Slow> {
        self.pending.take_slow(is_wanted)
    }

    /// Has [`Cluster::take_slow`] return the next few fast operations, too.
    pub fn keep_fast(&self) {
        self.pending.keep_fast();
    }

    /// The ids and names of the pools that handles have found deleted since the last call. Returns each pool
    /// once.
    pub fn take_deleted_pools(&self) -> Vec<(i64, CString)> {
        self.deleted_pools.lock().iter_mut().filter_map(|(id, name)| Some((*id, name.take()?))).collect()
    }

    /// Whether reads from replicas are safe: the cluster requires OSDs of Ceph 15 or later. Does not block
    /// once a pool has been opened.
    #[must_use]
    pub fn has_replica_reads(&self) -> bool {
        const OCTOPUS: i8 = 15;
        let mut release = 0;
        // SAFETY: the cluster is valid (type invariant), and the place is a local variable.
        let ret = unsafe { rados_get_min_compatible_osd(self.raw.as_ptr(), &raw mut release) };
        ret == 0 && release >= OCTOPUS
    }

    /// The number by which the cluster knows this client.
    #[must_use]
    pub fn instance_id(&self) -> u64 {
        // SAFETY: the cluster is valid (type invariant).
        unsafe { rados_get_instance_id(self.raw.as_ptr()) }
    }

    /// The UUID of the cluster, as text. The client is connected.
    ///
    /// # Errors
    /// The library's.
    pub fn fsid(&self) -> Result<CString, Errno> {
        let mut text = [0_u8; 64];
        // SAFETY: the cluster is valid (type invariant), and the library writes at most `text.len()` bytes.
        let ret = unsafe { rados_cluster_fsid(self.raw.as_ptr(), text.as_mut_ptr().cast(), text.len()) };
        Errno::check(ret.into())?;
        CStr::from_bytes_until_nul(&text).map(CStr::to_owned).map_err(|_| Errno::EIO)
    }

    /// Records that the cluster has blocklisted this client, which is final.
    pub fn mark_blocklisted(&self) {
        self.blocklisted.store(true, Ordering::Release);
    }

    /// Whether this client is known to be blocklisted.
    #[must_use]
    pub fn is_blocklisted(&self) -> bool {
        self.blocklisted.load(Ordering::Acquire)
    }

    /// Ends the client's sockets, and keeps it from using new ones until [`Cluster::resume`]. Its operations
    /// wait as in an outage. Does not block.
    ///
    /// Nothing else holds back an operation that waits for a socket: the library sends it even after its
    /// cancellation. A shutdown would drop it, but also the client's lock and the order of its operations.
    ///
    /// # Errors
    /// `ENOENT` if the library lacks the setting for this.
    pub fn suspend(&self) -> Result<(), Errno> {
        let mut count = self.suspensions.lock();
        if *count == 0 {
            self.set(SOCKET_FAILURES, c"1")?;
        }
        *count = count.saturating_add(1);
        Ok(())
    }

    /// Ends one [suspension](Cluster::suspend). Does not block.
    ///
    /// # Errors
    /// The library's.
    pub fn resume(&self) -> Result<(), Errno> {
        let mut count = self.suspensions.lock();
        *count = count.saturating_sub(1);
        if *count == 0 { self.set(SOCKET_FAILURES, RARE_FAILURES) } else { Ok(()) }
    }

    /// Whether the client is [suspended](Cluster::suspend), and may yet be resumed.
    pub(super) fn is_suspended(&self) -> bool {
        *self.suspensions.lock() > 0 && !self.is_severed()
    }

    /// Makes a [suspension](Cluster::suspend) last for good. From now on each new or cancelled operation
    /// fails with `ESHUTDOWN`, as for a blocklisted client. Does not block.
    ///
    /// The library can't cancel a notification, a new watch or a monitor's command. One that is in flight
    /// keeps the client until the process ends: its answer would need the sockets, which would also deliver
    /// the writes.
    ///
    /// # Errors
    /// The library's; then the end of a watch blocks.
    pub fn sever(&self) -> Result<(), Errno> {
        self.mark_blocklisted();
        self.severed.store(true, Ordering::Release);
        self.notifiers.wake_all();
        // For the calls that block.
        self.set(c"rados_osd_op_timeout", c"1")
    }

    /// Whether [`Cluster::sever`] was called.
    #[must_use]
    pub fn is_severed(&self) -> bool {
        self.severed.load(Ordering::Acquire)
    }

    /// Fails with `ESHUTDOWN` after [`Cluster::sever`].
    pub(super) fn check_not_severed(&self) -> Result<(), Errno> {
        if self.is_severed() { Err(Errno::from_code(libc::ESHUTDOWN)) } else { Ok(()) }
    }

    /// Whether a change has had no answer for so long that it may be waiting for a socket.
    #[must_use]
    pub fn has_stuck_change(&self) -> bool {
        self.pending.has_slow_change()
    }

    /// Blocklists the client at `address` for `seconds`, or with 0 for the monitors' default duration: the
    /// OSDs then ignore what that client has sent or will send. Blocks on the network.
    ///
    /// # Errors
    /// `EACCES` without the permission to blocklist, `EINVAL` for an invalid address.
    pub fn blocklist(&self, address: &CStr, seconds: u32) -> Result<(), Errno> {
        // SAFETY: the cluster is valid (type invariant), and the library only reads the string.
        let ret = unsafe { rados_blocklist_add(self.raw.as_ptr(), address.as_ptr().cast_mut(), seconds) };
        Errno::check(ret.into())?;
        // Wait for the new OSD map, so that no OSD handles our next operations before it knows the blocklist
        // entry.
        self.update_osd_map()
    }

    /// Fetches the monitors' newest OSD map. Blocks as long as no monitor answers, whatever the timeouts are.
    ///
    /// # Errors
    /// The library's.
    pub fn update_osd_map(&self) -> Result<(), Errno> {
        // SAFETY: the cluster is valid (type invariant).
        let ret = unsafe { rados_wait_for_latest_osdmap(self.raw.as_ptr()) };
        Errno::check(ret.into()).map(drop)
    }

    /// The names of all pools, by the newest OSD map. Blocks on a monitor.
    ///
    /// # Errors
    /// The monitor's.
    pub fn pool_names(&self) -> Result<Vec<CString>, Errno> {
        self.update_osd_map()?;
        let mut names = vec![0_u8; 1024];
        loop {
            // SAFETY: the cluster is valid (type invariant); the library writes at most `names.len()` bytes.
            let ret = unsafe { rados_pool_list(self.raw.as_ptr(), names.as_mut_ptr().cast(), names.len()) };
            let needed = usize::try_from(Errno::check(ret.into())?).map_err(|_| Errno::EIO)?;
            if needed <= names.len() {
                let names = names.split(|byte| *byte == 0).take_while(|name| !name.is_empty());
                return Ok(names.filter_map(|name| CString::new(name).ok()).collect());
            }
            names = vec![0; needed];
        }
    }

    /// The name of a pool. Blocks on a monitor if the client doesn't know the pool.
    ///
    /// # Errors
    /// `ENOENT`; `ERANGE` for a name of more than 511 bytes.
    pub fn pool_name(&self, id: i64) -> Result<CString, Errno> {
        let mut name = [0_u8; 512];
        // SAFETY: the cluster is valid (type invariant), and the library writes at most `name.len()` bytes.
        let ret =
            unsafe { rados_pool_reverse_lookup(self.raw.as_ptr(), id, name.as_mut_ptr().cast(), name.len()) };
        Errno::check(ret.into())?;
        CStr::from_bytes_until_nul(&name).map(CStr::to_owned).map_err(|_| Errno::EIO)
    }

    /// Sends a command in JSON to a monitor, and returns its output. Blocks as long as no monitor answers.
    ///
    /// # Errors
    /// The monitor's; `EACCES` without the capability.
    pub fn mon_command(&self, command: &CStr) -> Result<Vec<u8>, Errno> {
        let (mut commands, mut output, mut length) = ([command.as_ptr()], ptr::null_mut(), 0);
        let (raw, list, no_status) = (self.raw.as_ptr(), commands.as_mut_ptr(), ptr::null_mut());
        // SAFETY: the cluster is valid (type invariant), the command is copied, the places are local
        // variables, and those of the status may be NULL.
        let ret = unsafe {
            rados_mon_command(
                raw,
                list,
                1,
                c"".as_ptr(),
                0,
                &raw mut output,
                &raw mut length,
                no_status,
                ptr::null_mut(),
            )
        };
        let mut bytes = Vec::new();
        if !output.is_null() {
            bytes.resize(length, 0);
            // SAFETY: the library has stored `length` bytes there.
            unsafe { bytes.as_mut_ptr().copy_from_nonoverlapping(output.cast(), length) };
            // SAFETY: the output belongs to the caller, and is not used again.
            unsafe { rados_buffer_free(output) };
        }
        Errno::check(ret.into()).map(|_| bytes)
    }

    /// The raw handle, for the other modules of this wrapper.
    pub(super) fn as_raw(&self) -> rados_t {
        self.raw.as_ptr()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(queue) = self.queue() {
            queue.flush();
        }
        // SAFETY: nothing uses the handle any more (type invariant).
        unsafe { rados_shutdown(self.raw.as_ptr()) }
    }
}
