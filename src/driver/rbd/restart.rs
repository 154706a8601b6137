// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Why a request starts again. A restart travels up the layers as an error, which drops the guards on its
//! way; `Image::restart` ends it.

use crate::errno::{Errno, ToErrno};

/// What has to happen before a request starts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Restart {
    /// This client has lost the exclusive lock in the middle of a change, and has to acquire it again.
    #[error(
        "the lock of the image was lost meanwhile: an administrator has ended it, or another client has \
         taken it"
    )]
    LockLost,
    /// A flatten or a migration has moved the data of a parent, so the chain has to be reopened.
    #[error("the parents of the image have changed meanwhile")]
    ParentMoved,
    /// The journal has to be replayed.
    #[error("the journal of the image has to be replayed first")]
    ReplayDue,
    /// Nothing: the next attempt finds the new state.
    #[error("{0} has changed meanwhile")]
    Again(Changed),
}

/// What an attempt has relied on, and another request or another client has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Changed {
    /// The image has shrunk.
    #[error("the size of the image")]
    Size,
    /// The image, or the source of its migration, has other parents.
    #[error("the chain of parents")]
    Parents,
    /// A removal has taken the object out of the map, or the map was loaded or invalidated.
    #[error("the object map")]
    ObjectMap,
    /// The sector of a read-modify-write was copied up, or another client has written it.
    #[error("an encrypted sector")]
    Sector,
    /// An object may have been copied up, and is still missing, or is missing again.
    #[error("the state of an object that needs a copyup")]
    Copyup,
    /// The write was merged with others, and the header or the lock changed while they waited, or their
    /// leader had to start again.
    #[error("the state of a merged write")]
    Batch,
    /// The journal was replayed, or has another tag or fewer entries than were counted.
    #[error("the journal")]
    Journal,
    /// The lock has had another owner, or is not wanted any more.
    #[error("the ownership of the lock")]
    Lock,
    /// The earlier steps of an operation are void; see `ImageState::epoch`.
    #[error("the result of the earlier steps")]
    Epoch,
}

impl ToErrno for Restart {
    fn errno(&self) -> Errno {
        match self {
            Self::LockLost => Errno::ENOLCK,
            Self::ParentMoved => Errno::from_code(libc::ESTALE),
            Self::ReplayDue | Self::Again(_) => Errno::EIO,
        }
    }
}
