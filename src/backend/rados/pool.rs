// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Pool handles (`rados_ioctx_t`). A handle fixes a pool, a namespace, the snapshot to read from, and the
//! snapshot context of writes.
//!
//! The library reads namespace and snapshots from the handle at each submission, so changing them would race
//! with submissions. A handle therefore never changes once it is in use; other settings need a new handle.

use std::ffi::{CStr, CString, c_int};
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::cancel::Canceller;
use super::cluster::Cluster;
use super::holes::Holes;
use super::pending::Cancellable;
use super::space::Space;
use crate::errno::Errno;
use crate::sys::rados::{
    rados_aio_cancel, rados_ioctx_create, rados_ioctx_create2, rados_ioctx_destroy, rados_ioctx_get_id,
    rados_ioctx_get_pool_name, rados_ioctx_selfmanaged_snap_rollback,
    rados_ioctx_selfmanaged_snap_set_write_ctx, rados_ioctx_set_namespace, rados_ioctx_snap_set_read,
    rados_ioctx_t, rados_set_pool_full_try,
};

/// The pause before operations are cancelled again, as some may have been waiting for their submission.
const CANCEL_PAUSE: Duration = Duration::from_millis(1);

/// A handle of a pool. A clone shares the library's handle.
#[derive(Debug, Clone)]
pub struct PoolHandle {
    context: Arc<IoContext>,
    namespace: Arc<CStr>,
    /// See [`PoolHandle::never_waiting`].
    space: Option<Arc<Space>>,
    /// See [`PoolHandle::also_when_full`].
    has_full_try: bool,
    /// See [`PoolHandle::impatient`].
    pub(super) patience: Option<Duration>,
    pub(super) holes: Arc<Holes>,
}

/// The library's handle. The completion of a read uses it, and has no reference of its own: it has to outlive
/// its operations.
///
/// # Invariants
/// `raw` is valid until drop.
#[derive(Debug)]
pub(super) struct IoContext {
    raw: NonNull<std::ffi::c_void>,
    pub(super) cluster: Arc<Cluster>,
    /// The name that the pool had when the handle was created. The OSD map forgets it with the pool.
    name: CString,
}

// SAFETY: librados.h allows a rados_ioctx_t to be used on any thread.
unsafe impl Send for IoContext {}
// SAFETY: as above; changing the snapshots would be a race, and is only done before the handle is shared.
unsafe impl Sync for IoContext {}

impl IoContext {
    /// Copies the pool's name from the client's OSD map. Returns its length, or `-errno`. Does not block.
    fn copy_name(&self, to: &mut [u8]) -> c_int {
        let length = to.len().try_into().unwrap_or(0);
        // SAFETY: the handle is valid (type invariant), and the library writes at most `length` bytes.
        unsafe { rados_ioctx_get_pool_name(self.raw.as_ptr(), to.as_mut_ptr().cast(), length) }
    }

    /// See [`PoolHandle::check_not_deleted`].
    fn check_not_deleted(&self) -> Result<(), Errno> {
        // No name fits, so a pool that exists gives `ERANGE`.
        if self.copy_name(&mut [0]) != Errno::ENOENT.to_ret() {
            return Ok(());
        }
        // SAFETY: the handle is valid (type invariant).
        let id = unsafe { rados_ioctx_get_id(self.raw.as_ptr()) };
        self.cluster.deleted_pools.lock().entry(id).or_insert_with(|| Some(self.name.clone()));
        Err(Errno::ENODEV)
    }

    /// What the library has returned for this handle, with `-ENODEV` instead of the `-ENOENT` of a deleted
    /// pool. The library gives that `-ENOENT` only when the client's OSD map lacks the pool. A comparison
    /// that has failed gives `-EILSEQ`. Any thread; does not block.
    pub(super) fn result(&self, ret: i64) -> i64 {
        // The library subtracts the offset of the difference from this value.
        if ret <= -4095 {
            return (-libc::EILSEQ).into();
        }
        if matches!(Errno::check(ret), Err(Errno::ECANCELED | Errno::ETIMEDOUT))
            && let Err(errno) = self.cluster.check_not_severed()
        {
            return errno.to_ret().into();
        }
        if Errno::check(ret) == Err(Errno::EIO) {
            // SAFETY: the handle is valid (type invariant).
            let id = unsafe { rados_ioctx_get_id(self.raw.as_ptr()) };
            self.cluster.failing_pools.lock().insert(id);
        }
        if Errno::check(ret) == Err(Errno::ENOENT) && self.check_not_deleted().is_err() {
            return Errno::ENODEV.to_ret().into();
        }
        ret
    }
}

impl PoolHandle {
    /// Opens a pool by name. Blocks on a monitor if the client doesn't know the pool.
    ///
    /// # Errors
    /// `ENOENT`.
    pub fn open(cluster: &Arc<Cluster>, name: &CStr) -> Result<Self, Errno> {
        // SAFETY: the cluster is valid, and the library copies the name.
        Self::create(cluster, |raw| unsafe { rados_ioctx_create(cluster.as_raw(), name.as_ptr(), raw) })
    }

    /// Opens a pool by id. Blocks on a monitor if the client doesn't know the pool.
    ///
    /// # Errors
    /// `ENODEV` if a handle has found the pool deleted; `ENOENT` for any other pool that does not exist.
    pub fn open_by_id(cluster: &Arc<Cluster>, id: i64) -> Result<Self, Errno> {
        if cluster.deleted_pools.lock().contains_key(&id) {
            return Err(Errno::ENODEV);
        }
        // SAFETY: the cluster is valid.
        Self::create(cluster, |raw| unsafe { rados_ioctx_create2(cluster.as_raw(), id, raw) })
    }

    /// Wraps the handle that the library call `create` makes.
    fn create(
        cluster: &Arc<Cluster>,
        create: impl FnOnce(*mut rados_ioctx_t) -> c_int,
    ) -> Result<Self, Errno> {
        let mut raw: rados_ioctx_t = ptr::null_mut();
        Errno::check(create(&raw mut raw).into())?;
        let raw = NonNull::new(raw).ok_or(Errno::ENOMEM)?;
        // INVARIANT: the library has just created the handle.
        let mut context = IoContext { raw, cluster: Arc::clone(cluster), name: CString::default() };
        let mut name = [0; 512];
        context.copy_name(&mut name);
        context.name = CStr::from_bytes_until_nul(&name).unwrap_or_default().to_owned();
        Ok(Self {
            holes: Arc::default(),
            context: Arc::new(context),
            namespace: Arc::default(),
            space: None,
            has_full_try: false,
            patience: None,
        })
    }

    /// A new handle of this pool for the namespace `name`. The empty name is the default namespace.
    ///
    /// # Errors
    /// `ENODEV` if the pool was deleted.
    pub fn in_namespace(&self, name: &CStr) -> Result<Self, Errno> {
        // The library would block on a monitor for a deleted pool.
        self.check_not_deleted()?;
        self.in_pool(self.id(), name).or_else(|errno| self.check_not_deleted().and(Err(errno)))
    }

    /// As [`PoolHandle::in_namespace`], in the pool `id`. Blocks on a monitor if the client doesn't know the
    /// pool.
    ///
    /// # Errors
    /// As [`PoolHandle::open_by_id`].
    pub fn in_pool(&self, id: i64, name: &CStr) -> Result<Self, Errno> {
        let mut handle = Self::open_by_id(&self.context.cluster, id)?;
        // SAFETY: the handle is valid (type invariant) and new, so nothing is submitted with it; the library
        // copies the name.
        unsafe { rados_ioctx_set_namespace(handle.context.raw.as_ptr(), name.as_ptr()) }
        handle.namespace = name.into();
        handle.space.clone_from(&self.space);
        Ok(handle)
    }

    /// A new handle of this pool and namespace that reads from the snapshot `id`. It can't write.
    ///
    /// # Errors
    /// `ENODEV` if the pool was deleted.
    pub fn at_snapshot(&self, id: u64) -> Result<Self, Errno> {
        let handle = self.in_namespace(&self.namespace)?;
        // SAFETY: the handle is valid (type invariant) and new, so nothing is submitted with it.
        unsafe { rados_ioctx_snap_set_read(handle.context.raw.as_ptr(), id) }
        Ok(handle)
    }

    /// A new handle of this pool and namespace whose writes preserve the data of the snapshots `ids` (newest
    /// first). `seq` is the id of the newest snapshot ever made.
    ///
    /// # Errors
    /// `ENODEV` if the pool was deleted, `EINVAL` if `ids` doesn't descend from `seq`.
    pub fn with_snapshots(&self, seq: u64, ids: &[u64]) -> Result<Self, Errno> {
        let handle = self.in_namespace(&self.namespace)?;
        let count = c_int::try_from(ids.len()).map_err(|_| Errno::EINVAL)?;
        let ids = ids.as_ptr().cast_mut();
        // SAFETY: the handle is valid (type invariant) and new, so nothing is submitted with it; the library
        // copies the numbers.
        let ret = unsafe {
            rados_ioctx_selfmanaged_snap_set_write_ctx(handle.context.raw.as_ptr(), seq, ids, count)
        };
        Errno::check(ret.into())?;
        Ok(handle)
    }

    /// Makes the operations of a new handle run in a full pool instead of waiting for space: `FULL_TRY`. An
    /// OSD refuses only those that make an object longer, and none for its own last limit. So these
    /// operations must bring no data, other than a few bytes of metadata.
    #[must_use]
    pub fn also_when_full(self) -> Self {
        // SAFETY: the handle is valid (type invariant), and is new, so no submission runs concurrently.
        unsafe { rados_set_pool_full_try(self.context.raw.as_ptr()) }
        Self { has_full_try: true, ..self }
    }

    /// The same handle, whose changes end with `ECANCELED` about two seconds after they have begun to wait
    /// for space. An OSD may have executed such a change, or may still do so. Handles that are made from this
    /// one inherit that.
    #[must_use]
    pub fn never_waiting(&self, space: &Arc<Space>) -> Self {
        Self { space: Some(Arc::clone(space)), ..self.clone() }
    }

    /// Whether [`PoolHandle::never_waiting`] holds.
    #[must_use]
    pub fn never_waits(&self) -> bool {
        self.space.is_some()
    }

    /// Before a change. Any thread; does not block.
    ///
    /// # Errors
    /// `ENOSPC` if the change would be cancelled, as the pool is known to be full.
    pub fn check_space(&self) -> Result<(), Errno> {
        if self.space().is_some_and(|space| space.is_full(self.id())) {
            return Err(Errno::ENOSPC);
        }
        Ok(())
    }

    /// What cancels the changes of this handle.
    fn space(&self) -> Option<&Arc<Space>> {
        self.space.as_ref().filter(|_| !self.has_full_try)
    }

    /// What the table of pending operations needs to cancel a change of this handle.
    pub(super) fn cancellable(&self) -> Option<Cancellable> {
        let space = Arc::clone(self.space()?);
        Some(Cancellable { space, pool: self.id(), namespace: Arc::clone(&self.namespace) })
    }

    /// Has a read of this connection end with `ECANCELED`, on a thread of the library. Does nothing if the
    /// read has ended, or still waits for its submission.
    pub fn cancel(&self, canceller: &Canceller) {
        canceller.with_completion(|completion| {
            // SAFETY: the handle is valid (type invariant), and so is the completion during this call.
            unsafe { rados_aio_cancel(self.as_raw(), completion) };
        });
    }

    /// Has this connection's changes of the objects that `is_wanted` accepts end with `ECANCELED`, and keeps
    /// the library from sending them again. An OSD may have executed such a change, or may still do so.
    pub fn cancel_changes(&self, is_wanted: impl Fn(&CStr) -> bool) {
        self.cluster().pending().cancel_changes(is_wanted, |completion| {
            // SAFETY: the handle is valid (type invariant), and so is the completion during this call.
            unsafe { rados_aio_cancel(self.as_raw(), completion) };
        });
    }

    /// Ends the operations of a [severed](Cluster::sever) connection, which would wait for ever.
    pub fn cancel_if_severed(&self) {
        if self.cluster().is_severed() {
            // SAFETY: the handle is valid (type invariant), and so is the completion during this call.
            let cancel = |completion| _ = unsafe { rados_aio_cancel(self.as_raw(), completion) };
            self.cluster().pending().cancel_if(|_| true, cancel);
        }
    }

    /// Cancels reads of this connection, and blocks until `in_flight` lists none.
    pub fn cancel_all(&self, in_flight: impl Fn() -> Vec<Canceller>) {
        while let Some(cancellers) = Some(in_flight()).filter(|cancellers| !cancellers.is_empty()) {
            cancellers.iter().for_each(|canceller| self.cancel(canceller));
            #[expect(clippy::disallowed_methods, reason = "the submit queue tells nobody of a submission")]
            thread::sleep(CANCEL_PAUSE);
        }
    }

    /// The same handle, on which [`PoolHandle::ask`] fails with `ETIMEDOUT` after `patience`. Until that read
    /// is answered, each further one of its object fails at once. [`PoolHandle::cancel_questions`] has to be
    /// called before the connection ends.
    #[must_use]
    pub fn impatient(&self, patience: Duration) -> Self {
        Self { patience: Some(patience), ..self.clone() }
    }

    /// Looks for the pool in the client's OSD map. [`Cluster::take_deleted_pools`] gets a deleted pool. Any
    /// thread; does not block.
    ///
    /// # Errors
    /// `ENODEV` if the pool was deleted.
    pub fn check_not_deleted(&self) -> Result<(), Errno> {
        self.context.check_not_deleted()
    }

    /// The id of the pool.
    #[must_use]
    pub fn id(&self) -> i64 {
        // SAFETY: the handle is valid (type invariant).
        unsafe { rados_ioctx_get_id(self.context.raw.as_ptr()) }
    }

    /// The namespace; empty for the default one.
    #[must_use]
    pub fn namespace(&self) -> &CStr {
        &self.namespace
    }

    /// The cluster of the pool.
    #[must_use]
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.context.cluster
    }

    /// Gives an object the content it had at a snapshot. Blocks on the network.
    ///
    /// # Errors
    /// The server's.
    pub fn roll_back(&self, object: &CStr, snapshot: u64) -> Result<(), Errno> {
        // SAFETY: the handle is valid (type invariant), and the library copies the name.
        let ret = unsafe {
            rados_ioctx_selfmanaged_snap_rollback(self.context.raw.as_ptr(), object.as_ptr(), snapshot)
        };
        Errno::check(self.context.result(ret.into())).map(drop)
    }

    /// A reference that keeps the library's handle, for an operation that may outlive this one.
    pub(super) fn context(&self) -> Arc<IoContext> {
        Arc::clone(&self.context)
    }

    /// The raw handle, for the other modules of this wrapper.
    pub(super) fn as_raw(&self) -> rados_ioctx_t {
        self.context.raw.as_ptr()
    }
}

impl Drop for IoContext {
    fn drop(&mut self) {
        let raw = self.raw.as_ptr();
        // SAFETY: the handle is valid (type invariant), and no call of ours uses it any more.
        let destroy = move || unsafe { rados_ioctx_destroy(raw) };
        match self.cluster.queue() {
            // SAFETY: the handle may be used on any thread. Only this job destroys it, after the queued jobs
            // that use it.
            Some(queue) => unsafe { queue.push(destroy) },
            None => destroy(),
        }
    }
}
