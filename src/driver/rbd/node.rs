// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A node that QEMU has open: an image, the options and connection with which it was opened, and the node's
//! access mode.

use std::ffi::CString;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::cluster::connect::Key;
use super::cluster::connect::text;
use super::cluster::share::Connection;
use super::error::Error;
use super::format::encryption::Probe;
use super::format::names;
use super::format::operation::{Operation, Quiesce, SnapshotName};
use super::image::{BlockStatus, Image};
use super::options::Options;
use super::refusal::{Access, Users};
use super::restart::Restart;
use crate::errno::{Errno, ToErrno};
use crate::host::Request;
use crate::host::qemu::Bs;
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// A name with this many bytes doesn't fit in QEMU's table of snapshots.
const NAME_SIZE: usize = 128;

/// What all nodes of an image share, beginning with the options and the connection of its open.
#[derive(Debug)]
pub(super) struct Origin {
    pub(super) options: Options,
    pub(super) connection: Connection,
    /// The secret key, for a new connection when this one was blocklisted.
    pub(super) key: Option<Key>,
    /// The encryption that the image's first bytes showed when it was opened.
    pub(super) probe: Option<Probe>,
    pub(super) last_write: Refused,
    pub(super) last_flush: Refused,
}

/// Whether the last request of a kind failed because of `abort_on_full`.
#[derive(Debug, Default)]
pub(super) struct Refused(AtomicBool);

/// An open node. All requests share it, on whatever thread. A reopen makes another node of the same image.
#[derive(Debug)]
pub struct Rbd {
    pub(super) image: Arc<Image>,
    pub(super) origin: Arc<Origin>,
    mode: Mode,
    /// The mode of the node that this node replaces in a reopen; [`Rbd::abort`] restores it.
    mode_before: Mode,
}

/// What a node may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mode {
    /// Whether the node is read-only or writable.
    pub access: Access,
    /// Whether writes may be acknowledged before they are durable.
    pub is_cached: bool,
    /// Whether that holds before the first flush, too: no guest relies on the node being without a cache.
    pub needs_no_flush: bool,
}

/// A snapshot as users see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapInfo {
    /// The name of the snapshot.
    pub name: CString,
    /// The size of the image at the snapshot, in bytes.
    pub size: u64,
}

impl Rbd {
    /// A node of an image that has just been opened.
    pub(super) fn new(image: Arc<Image>, origin: Origin, mode: Mode) -> Self {
        image.set_cached(mode.is_cached, mode.needs_no_flush);
        Self { image, origin: Arc::new(origin), mode, mode_before: mode }
    }

    /// Makes the node of the same image that replaces this node.
    ///
    /// # Errors
    /// As [`Image::change_access`].
    pub(super) fn reopen(&self, mode: Mode) -> Result<Self, Error> {
        // DIVERGES: a reopen changes whether writes are cached. The C driver follows `cache.direct` only at
        // the open. Test: `rbd_reopen_changes_whether_writes_are_cached`.
        self.image.change_access(mode.access)?;
        self.image.set_cached(mode.is_cached, mode.needs_no_flush);
        let (image, origin) = (Arc::clone(&self.image), Arc::clone(&self.origin));
        Ok(Self { image, origin, mode, mode_before: self.mode })
    }

    /// Aborts a reopen: restores the previous mode, and closes this node, which the reopen had prepared.
    pub fn abort(self) {
        self.image.state().set_access(self.mode_before.access);
        self.image.set_cached(self.mode_before.is_cached, self.mode_before.needs_no_flush);
        self.close();
    }

    /// Closes the node, and the image if no other node has it. Main loop; blocks for some seconds at most.
    pub fn close(self) {
        if let Some(origin) = Arc::into_inner(self.origin) {
            // A format driver writes its metadata when it is closed, and nobody repeats a write that fails
            // then.
            // qcow2 does not even send its tables if the flush before them fails.
            let (stats, name) = (self.image.state().stats(), self.image.state().header().text());
            if origin.last_write.0.into_inner() {
                stats.loss(&format!(
                    "rbd image '{name}' is closed without its last writes, as its pool is full"
                ));
            } else if origin.last_flush.0.into_inner() {
                stats.loss(&format!(
                    "rbd image '{name}' is closed after a flush that failed, as its pool is full; a format \
                     such as qcow2 has lost the writes since the last successful flush"
                ));
            }
            self.image.close(origin.connection);
        }
    }

    /// Refuses changes by a node that only reads.
    fn check_writable(&self) -> Result<(), Error> {
        match self.mode.access {
            Access::Write => Ok(()),
            Access::Read => Err(Errno::EROFS.into()),
        }
    }

    /// Precedes a write, zeroes and a discard.
    fn begin_change(&self, node: Bs) -> Result<(), Error> {
        self.check_writable().map(|()| self.image.notice_activity(node))
    }

    /// Passes the result of a write or a flush on, and records in `last` whether a full pool has refused the
    /// request.
    fn end_request(&self, last: &Refused, result: Result<(), Error>) -> Result<(), Error> {
        let result = result.map_err(|error| self.image.refused(error));
        let is_refused = matches!(result, Err(Error::Full(_)));
        // The load keeps the cache line shared among the threads of a busy disk.
        if last.0.load(Ordering::Relaxed) != is_refused {
            last.0.store(is_refused, Ordering::Relaxed);
        }
        result
    }

    /// The length in bytes.
    #[must_use]
    pub fn length(&self) -> i64 {
        self.image.report_size().saturating_sub(self.data_offset()).max(0)
    }

    /// Whether the image is encrypted, and this node decrypts reads and encrypts writes.
    #[must_use]
    pub fn is_decrypted(&self) -> bool {
        self.data_offset() > 0
    }

    /// The length of the LUKS header in bytes, if the node decrypts; else 0.
    fn data_offset(&self) -> i64 {
        self.image.state().data().data_offset()
    }

    /// Converts a range of the guest's disk to a range of the image, which may begin with a LUKS header.
    fn in_image(&self, range: ByteRange) -> ByteRange {
        range.shift(self.data_offset())
    }

    /// The size of an object in bytes.
    #[must_use]
    pub fn object_size(&self) -> u32 {
        u32::try_from(self.image.state().layout().object_size()).unwrap_or(u32::MAX)
    }

    /// How the image is encrypted, seen when it was opened.
    #[must_use]
    pub fn encryption(&self) -> Option<Probe> {
        self.origin.probe
    }

    /// Reads a range. Missing objects, and bytes beyond the end of an object, read as zeroes.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub async fn read(
        &self,
        rq: &Request,
        node: Bs,
        iov: &GuestIov<'_>,
        range: ByteRange,
    ) -> Result<(), Error> {
        self.image.read(rq, node, iov, self.in_image(range)).await
    }

    /// Writes a range; the image grows if the range ends beyond its end. With `is_durable` the bytes are
    /// durable on return.
    ///
    /// # Errors
    /// The librados error; `EROFS` if the node only reads; `ENOSPC` with `abort_on_full`.
    pub async fn write(
        &self,
        rq: &Request,
        node: Bs,
        iov: &GuestIov<'_>,
        range: ByteRange,
        is_durable: bool,
    ) -> Result<(), Error> {
        self.begin_change(node)?;
        self.end_request(
            &self.origin.last_write,
            self.image.write(rq, node, iov, self.in_image(range), is_durable).await,
        )
    }

    /// Makes everything that was acknowledged durable.
    ///
    /// # Errors
    /// The cluster's, as long as acknowledged data can't be written; `ESHUTDOWN` or `EROFS` if the node is
    /// fenced.
    pub async fn flush(&self, rq: &Request) -> Result<(), Error> {
        self.end_request(&self.origin.last_flush, self.image.flush(rq).await)
    }

    /// Writes zeroes without allocating space, as a pool can't reserve space. The image grows if the range
    /// ends beyond its end.
    ///
    /// # Errors
    /// As [`Rbd::write`]; `ENOTSUP` makes the block layer write the zeroes as data. That is the answer for an
    /// encrypted image, as librbd would decrypt unallocated zeroes to garbage.
    pub async fn write_zeroes(&self, rq: &Request, node: Bs, range: ByteRange) -> Result<(), Error> {
        self.begin_change(node)?;
        if self.is_decrypted() {
            return Err(Errno::ENOTSUP.into());
        }
        self.end_request(&self.origin.last_write, self.image.write_zeroes(rq, node, range).await)
    }

    /// Frees the whole blocks within a range. The content of the range is unspecified afterwards.
    ///
    /// # Errors
    /// As [`Rbd::write`].
    pub async fn discard(&self, rq: &Request, node: Bs, range: ByteRange) -> Result<(), Error> {
        self.begin_change(node)?;
        self.image.discard(rq, node, self.in_image(range)).await.map_err(|error| self.image.refused(error))
    }

    /// Sets the length to `size` bytes. What is added reads as zeroes; what is cut off is gone, except in
    /// snapshots.
    ///
    /// # Errors
    /// As [`Rbd::write`]; `EFBIG` for a size that no image can have.
    pub async fn truncate(&self, rq: &Request, size: u64) -> Result<(), Error> {
        self.check_writable()?;
        self.image.execute(rq, &Operation::Resize { size, allow_shrink: true }, None).await.map(drop)
    }

    /// The block status of the beginning of a range. Without `want_zero` everything may be reported as data.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub async fn block_status(
        &self,
        rq: &Request,
        want_zero: bool,
        range: ByteRange,
    ) -> Result<BlockStatus, Error> {
        self.image.block_status(rq, want_zero, self.in_image(range)).await
    }

    /// The user snapshots as of the last refresh, the oldest first. Never asks the cluster: QEMU's monitor
    /// must not wait.
    #[must_use]
    pub fn snapshot_list(&self) -> Vec<SnapInfo> {
        let snapshots = self.image.state().snapshots();
        let users = snapshots.iter().filter(|snapshot| snapshot.is_users()).map(|snapshot| &snapshot.info);
        users
            .filter_map(|info| {
                Some(SnapInfo { name: CString::new(info.name.clone()).ok()?, size: info.size })
            })
            .collect()
    }

    /// Creates a snapshot. The id that QEMU passes is ignored: `savevm` passes on the id that the previous
    /// disk has chosen. Main loop; blocks on the network.
    ///
    /// # Errors
    /// `EINVAL` without a name; `ERANGE` for a name that is too long; `EEXIST`; as [`Rbd::write`].
    // DIVERGES: the id of another disk's snapshot is ignored; the C driver refuses one that is not the name.
    // Test: `savevm_beside_a_qcow2_disk_works`.
    pub async fn snapshot_create(&self, rq: &Request, name: &[u8]) -> Result<(), Error> {
        match name.len() {
            0 => return Err(snapshot_error("create", name, Errno::EINVAL.into())),
            NAME_SIZE.. => return Err(snapshot_error("create", name, Errno::ERANGE.into())),
            _ => names::check_image(name)?,
        }
        let created = self
            .image
            .execute(rq, &Operation::SnapCreate(SnapshotName::user(name), Quiesce::Required), None)
            .await;
        created.map(drop).map_err(|error| snapshot_error("create", name, error))
    }

    /// Removes a snapshot, which may be named by its id. Main loop; blocks on the network.
    ///
    /// # Errors
    /// `EINVAL` without a name, or with an id that differs from the name; `ENOENT`; `EBUSY` if the snapshot
    /// is protected; as [`Rbd::write`].
    pub async fn snapshot_delete(
        &self,
        rq: &Request,
        id: Option<&[u8]>,
        name: Option<&[u8]>,
    ) -> Result<(), Error> {
        let failed = |error| snapshot_error("delete", name.or(id).unwrap_or_default(), error);
        let name = name.filter(|name| id.is_none_or(|id| id.is_empty() || id == *name));
        let operation =
            Operation::SnapRemove(SnapshotName::user(name.ok_or_else(|| failed(Errno::EINVAL.into()))?));
        if let Some(orphan) = self.image.execute(rq, &operation, None).await.map_err(failed)? {
            self.image.remove_orphan_later(orphan);
        }
        Ok(())
    }

    /// Rolls the image back to the content and the size of a snapshot. Main loop; blocks on the network.
    ///
    /// # Errors
    /// `ENOENT`; `EROFS` if a live client owns the lock; as [`Rbd::write`], and then some objects may have
    /// been rolled back and others not.
    pub async fn snapshot_goto(&self, rq: &Request, name: &[u8]) -> Result<(), Error> {
        let rolled_back = self.image.execute(rq, &Operation::Rollback(SnapshotName::user(name)), None).await;
        rolled_back.map(drop).map_err(|error| snapshot_error("go to", name, error))
    }

    /// Prepares a change of QEMU's permissions. A new writer looks for other writers, or acquires the
    /// exclusive lock if the image is to have one writer. Main loop; blocks for some seconds at most then.
    ///
    /// # Errors
    /// Only for a new writer, and at an activation: `EROFS` if another client uses the image; why the lock
    /// can't be acquired.
    pub fn check_perm(&self, node: Bs, users: Users) -> Result<(), Error> {
        if let Some(size) = users.remembers.then(|| self.image.take_size_over()).flatten() {
            node.set_length(size.saturating_sub(self.data_offset()).max(0));
        }
        self.image.check_perm(users)
    }

    /// Commits a change of QEMU's permissions. Main loop; does not block.
    pub fn set_perm(&self, users: Users) {
        self.image.set_perm(users);
    }

    /// Takes back what [`Rbd::check_perm`] has prepared. Main loop; does not block.
    pub fn abort_perm_update(&self) {
        self.image.abort_perm_update();
    }

    /// Records that the node was opened inactive, as on the target of a migration. Its reads leave the
    /// exclusive lock to the source.
    // DIVERGES: an inactive node takes no lock, also if the image has a journal. With librbd the target of a
    // migration takes the source's lock at its first read.
    // Test: `rbd_journal_is_not_replayed_before_a_node_that_was_opened_inactive_becomes_active`.
    pub fn begin_inactive(&self) {
        self.image.begin_inactive();
    }

    /// Releases the exclusive lock before another process takes over the image. Main loop; blocks until all
    /// acknowledged writes are durable, and then for some seconds at most.
    ///
    /// # Errors
    /// `EIO` or `ETIMEDOUT` if the node has to stay active; as a flush if the node is fenced.
    pub fn inactivate(&self, node: Bs) -> Result<(), Error> {
        self.image.inactivate(node)?;
        // The format has stored its metadata, and the next process repeats the guest's requests.
        for last in [&self.origin.last_write, &self.origin.last_flush] {
            last.0.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads the header again, as after a migration. Blocks on the network if another client may have changed
    /// the length.
    ///
    /// # Errors
    /// Why the header can't be read; another attempt may succeed.
    pub fn invalidate_cache(&self) -> Result<(), Error> {
        self.image.invalidate_cache()
    }
}

/// The error for the user: it names the snapshot, unless the message of `error` says more.
fn snapshot_error(what: &'static str, name: &[u8], error: Error) -> Error {
    match error {
        Error::Feature(_)
        | Error::SnapshotEncryption(_)
        | Error::LockHeld { .. }
        | Error::Rival(_)
        | Error::RollbackInUse { .. }
        | Error::Restart(Restart::LockLost)
        | Error::Blocklist { .. }
        | Error::Blocklisted(_) => error,
        error => Error::Snapshot {
            what,
            snapshot: text(&CString::new(name).unwrap_or_default()),
            errno: error.errno(),
        },
    }
}
