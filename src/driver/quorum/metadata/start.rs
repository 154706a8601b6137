// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Postpones the session of a set that another VM may have, until the VM runs or the node is written.
//!
//! A session takes the set from any other VM, and a QEMU that has opened its disks may still fail to start.
//! Until the session begins, the node reads as a read-only node does.

use std::sync::atomic::{AtomicBool, Ordering};

use super::observation::Observation;
use super::open::{self, Opening};
use super::store::Metadata;
use crate::driver::quorum::error::Error;
use crate::errno::Errno;
use crate::host::qemu::{is_vm_in_prelaunch, is_vm_running};
use crate::host::{ReadGuard, Request, RwLock};
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// The start of a node's session. Any thread.
#[derive(Debug)]
pub(crate) struct Start {
    is_pending: AtomicBool,
    /// Each request before the start has a read lock. The value is the last error that was logged.
    lock: RwLock<String>,
    observation: Observation,
}

impl Start {
    pub(crate) fn new() -> Self {
        Self {
            is_pending: AtomicBool::new(false),
            lock: RwLock::new(String::new()),
            observation: Observation::default(),
        }
    }

    /// Reads the superblocks, and begins the session of a writable node unless the session is postponed.
    pub(crate) async fn open(&self, rq: &Request, metadata: &Metadata) -> Result<(), Error> {
        let opening =
            if is_vm_in_prelaunch() { Opening::BeforeVm(&self.observation) } else { Opening::Fresh };
        metadata.mirror().set_observing(false);
        let result = open::open(metadata, rq, opening).await;
        self.is_pending.store(metadata.mirror().is_observing(), Ordering::Release);
        result
    }

    /// Like [`Start::before_query`]. With a guard, the caller has to call [`Start::note_read`].
    ///
    /// # Errors
    /// As for [`Start::before_change`].
    #[inline]
    pub(crate) async fn before_read(
        &self,
        rq: &Request,
        metadata: &Metadata,
        range: ByteRange,
    ) -> Result<Option<ReadGuard<'_, String>>, Errno> {
        if self.is_pending.load(Ordering::Acquire) && !self.observation.reserve(range) {
            return self.before_change(rq, metadata).await.map(|()| None);
        }
        self.before_query(rq, metadata).await
    }

    /// Remembers the result of a read before the session.
    #[cold]
    pub(crate) fn note_read(&self, iov: &GuestIov<'_>, range: ByteRange) -> Result<(), Errno> {
        self.observation.note_read(iov, range)
    }

    /// Begins the session before a write or a resize.
    ///
    /// # Errors
    /// `EIO` if the set can't be opened now; the log has the reason.
    #[inline]
    pub(crate) async fn before_change(&self, rq: &Request, metadata: &Metadata) -> Result<(), Errno> {
        if self.is_pending.load(Ordering::Acquire) {
            Box::pin(async { self.begin(rq, metadata, &mut *self.lock.write(rq).await?).await }).await?;
        }
        Ok(())
    }

    /// Before any other request: begins the session if the VM runs. Otherwise the result keeps it from
    /// beginning.
    ///
    /// # Errors
    /// As for [`Start::before_change`].
    #[inline]
    pub(crate) async fn before_query(
        &self,
        rq: &Request,
        metadata: &Metadata,
    ) -> Result<Option<ReadGuard<'_, String>>, Errno> {
        if !self.is_pending.load(Ordering::Acquire) {
            return Ok(None);
        }
        if is_vm_running() {
            return self.before_change(rq, metadata).await.map(|()| None);
        }
        let guard = self.lock.read(rq).await?;
        Ok(self.is_pending.load(Ordering::Acquire).then_some(guard))
    }

    /// Begins the session of a VM that runs, and doesn't use its disk.
    pub(crate) async fn poll(&self, rq: &Request, metadata: &Metadata) {
        if let Some(mut logged) = self.lock.try_write().filter(|_| is_vm_running()) {
            let _begun = self.begin(rq, metadata, &mut logged).await;
        }
    }

    async fn begin(&self, rq: &Request, metadata: &Metadata, logged: &mut String) -> Result<(), Errno> {
        let mirror = metadata.mirror();
        if !self.is_pending.load(Ordering::Acquire) || !mirror.bs().is_writable() {
            return Ok(());
        }
        if mirror.is_superseded() {
            return Err(Errno::EIO);
        }
        mirror.set_observing(false);
        let Err(error) = open::open(metadata, rq, Opening::AfterReads(&self.observation)).await else {
            self.observation.end();
            self.is_pending.store(false, Ordering::Release);
            return Ok(());
        };
        mirror.set_observing(true);
        let message = format!("quorum node '{}': {error}", mirror.bs().name());
        if message != *logged {
            mirror.stats().warning(&message);
            *logged = message;
        }
        Err(Errno::EIO)
    }
}
