// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The errors of the gluster driver, and the errno of each.

use super::options::{Options, OptionsError};
use crate::backend::gfapi;
use crate::errno::{Errno, ToErrno};

const ENDED: &str = "the node is unusable because it has lost writes, or another writer has taken its image";

/// What to do about another writer.
const IN_USE: &str = "Stop that process, or set share-rw=on for all writers. The lock of a dead host ends \
                      after the volume's server.tcp-user-timeout: 42 seconds, or 20 in the group virt.";

/// An error, with the details for its message.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options are wrong.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// No connection to the volume.
    #[error("cannot connect to gluster volume '{volume}' for image '{path}': {}", connect_reason(.source))]
    Connect {
        /// The volume.
        volume: String,
        /// The image.
        path: String,
        /// Which servers were asked.
        hint: String,
        /// The error of libgfapi.
        source: gfapi::Error,
    },
    /// The image can't be opened.
    #[error("cannot open image '{path}' on gluster volume '{volume}': {}", .source.errno)]
    Open {
        /// The volume.
        volume: String,
        /// The image.
        path: String,
        /// The error of libgfapi.
        source: gfapi::Error,
    },
    /// The image can't be created.
    #[error("cannot create image '{path}' on gluster volume '{volume}': {}", .source.errno)]
    Create {
        /// The volume.
        volume: String,
        /// The image.
        path: String,
        /// The error of libgfapi.
        source: gfapi::Error,
    },
    /// The image can't be claimed for writing.
    #[error("cannot write to image '{path}' on gluster volume '{volume}': {}", claim_reason(.source.errno))]
    Claim {
        /// The volume.
        volume: String,
        /// The image.
        path: String,
        /// The error of libgfapi.
        source: gfapi::Error,
    },
    /// No URI leads to the directory of the image.
    #[error(
        "a relative name, such as that of a backing file, needs a gluster server of the type inet, and a \
         path that stays in its volume; give the full name instead"
    )]
    NoDirectory,
    /// A length that no file can have.
    #[error("the size {0} is not allowed")]
    Size(i128),
    /// A preallocation mode that protocol drivers don't have.
    #[error("preallocation mode '{0}' is not supported by gluster")]
    Preallocation(String),
    /// Preallocation when an image shrinks.
    #[error("preallocation can't be used to shrink an image")]
    PreallocationShrink,
    /// See [`File::can_shrink_to`](gfapi::File::can_shrink_to).
    #[error(
        "cannot shrink the image to {0} bytes: without our hooks, Gluster would empty its last shard. Make \
         it 4096 bytes longer"
    )]
    EndOfShard(i64),
    /// The length can't be changed.
    #[error("cannot {what} to {length} bytes: {}", .source.errno)]
    Resize {
        /// The action that failed, for the message.
        what: &'static str,
        /// The new length.
        length: i64,
        /// The error of libgfapi.
        source: gfapi::Error,
    },
    /// The length is no multiple of the request alignment of a node that has `cache.direct=on`, or is
    /// reopened with it.
    #[error(
        "a length of {length} bytes does not go with cache.direct=on while the image is open: it is no \
         multiple of {alignment}, the sector size of the bricks"
    )]
    Sectors {
        /// The length.
        length: i64,
        /// The request alignment, in bytes.
        alignment: u32,
    },
    /// The node has ended: acknowledged changes are lost, or another writer has taken the image.
    #[error("{ENDED}")]
    Failed,
    /// Any other error of libgfapi.
    #[error(transparent)]
    Gfapi(#[from] gfapi::Error),
    /// A plain error number.
    #[error("{0}")]
    Errno(Errno),
}

/// Why there is no connection. The errno alone would mislead for a mistyped volume.
fn connect_reason(error: &gfapi::Error) -> String {
    let errno = error.errno;
    if error.is_unknown_volume() {
        format!("the servers have no such volume, or did not hand it out (libgfapi says: {errno})")
    } else if error.op == "glfs_new" && errno == Errno::EINVAL {
        format!("the name of a volume has only letters, digits, '-' and '_' (libgfapi says: {errno})")
    } else {
        errno.to_string()
    }
}

fn claim_reason(errno: Errno) -> String {
    match errno {
        Errno::EAGAIN => "another process is using the image, and holds its lock".to_owned(),
        _ => format!("its lock can't be taken: {errno}"),
    }
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        Self::Errno(errno)
    }
}

impl Error {
    /// The error of a claim on the image that `options` name.
    pub(super) fn claim(options: &Options, source: gfapi::Error) -> Self {
        let [volume, path] = [&options.volume, &options.path].map(|name| name.to_string_lossy().into_owned());
        Self::Claim { volume, path, source }
    }

    /// A hint that QEMU prints below the message.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        match self {
            Self::Options(_) => Some(super::options::USAGE),
            Self::Connect { hint, .. } => Some(hint),
            Self::Claim { source, .. } if source.errno == Errno::EAGAIN => Some(IN_USE),
            _ => None,
        }
    }
}

impl ToErrno for Error {
    fn errno(&self) -> Errno {
        match self {
            Self::Options(error) => error.errno(),
            Self::Connect { source, .. }
            | Self::Open { source, .. }
            | Self::Create { source, .. }
            | Self::Claim { source, .. }
            | Self::Resize { source, .. }
            | Self::Gfapi(source) => source.errno(),
            Self::Size(_) => Errno::EFBIG,
            Self::NoDirectory | Self::Preallocation(_) | Self::Sectors { .. } => Errno::EINVAL,
            Self::PreallocationShrink | Self::EndOfShard(_) => Errno::ENOTSUP,
            Self::Failed => Errno::ENOMEDIUM,
            Self::Errno(errno) => *errno,
        }
    }
}
