// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Operations on the image as a whole. Those that change it own no state, and run under the exclusive guard. Source: RBD format document, sections
//! 17 to 19.

mod detach;
mod disk_usage;
mod layers;
mod resize;
mod rollback;
mod snapshot;

pub(super) use disk_usage::DiskUsage;
pub(super) use layers::Layers;

use std::ffi::CString;

use crate::driver::rbd::cluster::connect::text;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::format::FormatError;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::refusal::Access;
use crate::errno::ToErrno;

/// A change of the image as a whole.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation<'a> {
    /// Sets the raw size, in bytes.
    Resize(u64),
    /// Sets the raw size, in bytes, unless the image is that large already.
    Grow(i64),
    /// Creates a snapshot with this name.
    SnapshotCreate(&'a [u8]),
    /// Removes the snapshot with this name, or moves it to the trash if it has clones.
    SnapshotRemove(&'a [u8]),
    /// Removes the snapshot with this id from the trash, unless it has a clone or is gone.
    TrashRemove(u64),
    /// Gives the image the content and the size of the snapshot with this name.
    Rollback(&'a [u8]),
}

impl Operation<'_> {
    /// Whether the operation may start again after the lock was lost in its middle.
    pub(super) fn is_repeatable(self) -> bool {
        matches!(self, Self::Resize(_) | Self::Grow(_))
    }

    /// Runs the operation, and notifies the other clients. Returns the parent's snapshot if that has lost its last clone and is in the trash.
    ///
    /// # Errors
    /// Why the operation is refused or has failed; a restart.
    pub(super) async fn execute(self, layers: Layers<'_>) -> Result<Option<ParentSpec>, Error> {
        let Layers { rq, state, .. } = layers;
        // With an exclusive lock no other client has writes that are cached or in flight.
        let is_shared = state.access() == Access::Write && state.owner().lock.state() == Lock::Disabled;
        match self {
            Self::Resize(size) => resize::check(state, size)?,
            Self::SnapshotCreate(name) => snapshot::check_name(name)?,
            _ => {}
        }
        if !is_shared || !matches!(self, Self::SnapshotCreate(_)) {
            return self.execute_exclusively(layers).await;
        }
        let request = state.owner().new_request();
        let result = match state.owner().notify_quiesce(rq, request).await {
            Ok(()) => self.execute_exclusively(layers).await,
            Err(error) => Err(error),
        };
        state.owner().notify_unquiesce(rq, request).await;
        result
    }

    async fn execute_exclusively(self, layers: Layers<'_>) -> Result<Option<ParentSpec>, Error> {
        let mut guard = layers.lock.exclusive(layers.rq).await?;
        let context = &mut *guard;
        let result = match self {
            // Another request may have been faster.
            Self::Grow(size) if size <= layers.state.size() => return Ok(None),
            Self::Grow(size) => resize::run(layers, context, size.unsigned_abs()).await.map(|()| None),
            Self::Resize(size) => resize::run(layers, context, size).await.map(|()| None).map_err(|error| {
                if error.is_restart() {
                    error
                } else {
                    Error::Resize { size, errno: error.errno() }
                }
            }),
            Self::SnapshotCreate(name) => snapshot::create(layers, context, name).await.map(|()| None),
            Self::SnapshotRemove(name) => snapshot::remove_named(layers, context, name).await,
            Self::TrashRemove(id) => snapshot::remove_from_trash(layers, context, id).await,
            Self::Rollback(name) => rollback::run(layers, context, name).await.map(|()| None),
        };
        drop(guard);
        // Also after an error: an earlier step, or one whose answer was lost, may have changed the header.
        layers.refresh.notify_header_update(layers.rq).await;
        result
    }

    /// The error for the user: it names the snapshot, unless its own message says more.
    pub(crate) fn explain(self, error: Error) -> Error {
        let (what, name) = match self {
            Self::SnapshotCreate(name) => ("create", name),
            Self::SnapshotRemove(name) => ("delete", name),
            Self::Rollback(name) => ("go to", name),
            Self::Resize(_) | Self::Grow(_) | Self::TrashRemove(_) => return error,
        };
        match error {
            Error::Feature(_)
            | Error::Format(FormatError::Name(_))
            | Error::SnapshotEncryption(_)
            | Error::LockHeld { .. }
            | Error::LockRefused { .. }
            | Error::LockLost
            | Error::Blocklist { .. }
            | Error::Blocklisted(_) => error,
            error => Error::Snapshot {
                what,
                snapshot: text(&CString::new(name).unwrap_or_default()),
                errno: error.errno(),
            },
        }
    }
}
