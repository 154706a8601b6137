// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The errors of the replication driver, and their errno values.

use super::machine::StageError;
use super::options::OptionsError;
use crate::errno::{Errno, ToErrno};
use crate::host::HostError;

/// An error of the replication driver.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options are wrong.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The operation is not allowed in this stage or mode.
    #[error(transparent)]
    Stage(#[from] StageError),
    /// The block layer has failed.
    #[error("{0}")]
    Host(HostError),
    /// A secondary's disks or top node are unsuitable.
    #[error("{0}")]
    Disks(&'static str),
    /// The node may not change its disks.
    #[error("The replication node is read-only or inactive, so its disks can't be changed")]
    NotWritable,
    /// The block layer can't empty a disk.
    #[error("{1}")]
    Empty(Errno, HostError),
    /// A disk that should be emptied has no medium.
    #[error("{0} disk {1} is ejected")]
    Ejected(&'static str, String),
    /// The length can't be changed.
    #[error(
        "a replication node can't be resized: the disks of both sides must keep the same length; \
         stop the replication, resize each disk, and start it anew"
    )]
    Resize,
    /// A plain error number.
    #[error("{0}")]
    Errno(Errno),
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        Self::Errno(errno)
    }
}

impl ToErrno for Error {
    fn errno(&self) -> Errno {
        match self {
            Self::Options(error) => error.errno(),
            Self::Stage(_) | Self::Host(_) | Self::Disks(_) => Errno::EINVAL,
            Self::NotWritable => Errno::EACCES,
            Self::Ejected(..) => Errno::ENOMEDIUM,
            Self::Resize => Errno::ENOTSUP,
            Self::Empty(errno, _) | Self::Errno(errno) => *errno,
        }
    }
}
