// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The error of a libgfapi call.

use crate::errno::{Errno, ToErrno};

/// A failed call: its name in `glfs.h` and the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{op}: {errno}")]
pub struct Error {
    /// The function that failed.
    pub op: &'static str,
    /// The errno of the call.
    pub errno: Errno,
}

impl Error {
    /// The error of the call that has just failed on this thread; must come directly after it.
    pub(super) fn last(op: &'static str) -> Self {
        let errno = Errno::last();
        Self { op, errno }
    }

    /// Checks a result that is negative on failure, with the reason in `errno`; must come directly after the
    /// call.
    pub(super) fn check(op: &'static str, ret: i64) -> Result<i64, Self> {
        if ret < 0 {
            return Err(Self::last(op));
        }
        Ok(ret)
    }

    /// Whether a server has answered without the volume's description. For a volume that it doesn't know,
    /// glusterd answers `ENOENT` or `ENOMEM`, depending on its version.
    #[must_use]
    pub fn is_unknown_volume(&self) -> bool {
        self.op == "glfs_init" && [Errno::ENOENT, Errno::ENOMEM].contains(&self.errno)
    }
}

/// Whether a call's bricks are unreachable, or have reconnected without the file being open there again.
#[must_use]
pub fn is_disconnected(errno: Errno) -> bool {
    [libc::ENOTCONN, libc::EBADFD].contains(&errno.code())
}

impl ToErrno for Error {
    fn errno(&self) -> Errno {
        self.errno
    }
}
