// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The errors of encrypted images.

use crate::errno::{Errno, ToErrno};

/// Why something can't be decrypted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CryptoError {
    /// The headers of the libraries were missing when the driver was compiled.
    #[error("this driver was built without libcryptsetup and OpenSSL, and can't use encryption")]
    NotBuilt,
    /// A library isn't installed.
    #[error("encryption needs a library that can't be loaded: {0}")]
    Library(String),
    /// No key slot of the header opens with the passphrase.
    #[error("the passphrase is wrong")]
    Passphrase,
    /// The header can't be read.
    #[error("the LUKS header is damaged")]
    Damaged,
    /// A feature of LUKS that this driver doesn't support.
    #[error("{0} is not supported")]
    Unsupported(String),
    /// A plain error number.
    #[error("{0}")]
    Errno(Errno),
}

impl ToErrno for CryptoError {
    fn errno(&self) -> Errno {
        match self {
            Self::NotBuilt | Self::Library(_) | Self::Unsupported(_) => Errno::ENOTSUP,
            Self::Passphrase => Errno::from_code(libc::EPERM),
            Self::Damaged => Errno::EINVAL,
            Self::Errno(errno) => *errno,
        }
    }
}

impl From<Errno> for CryptoError {
    fn from(errno: Errno) -> Self {
        Self::Errno(errno)
    }
}
