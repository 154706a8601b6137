// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Errors in opening or creating an encrypted image.

use super::options::Format;
use crate::backend::crypto::{CryptoError, LuksVersion};
use crate::errno::{Errno, ToErrno};

/// What is wrong.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncryptionError {
    /// An error of the key, of the LUKS header, or of a cryptographic operation.
    #[error(transparent)]
    Crypto(#[from] CryptoError),
    /// The secret with this id opens no key slot.
    #[error(
        "the passphrase is wrong. Each byte of the secret '{0}' counts, also a space or a newline at the \
         end of its file, and a byte order mark"
    )]
    Passphrase(String),
    /// An image without a LUKS header.
    #[error("the image is not encrypted; open it without 'encrypt'")]
    Plain,
    /// Another version of LUKS than the user asks for.
    #[error("its format is '{}', and not '{}'", name(*found), wanted.name())]
    Format {
        /// The version in the header.
        found: LuksVersion,
        /// What was asked for.
        wanted: Format,
    },
    /// More passphrases than images.
    #[error("there are {given} formats in 'encrypt', and only {images} images in the chain")]
    Layers {
        /// The number of formats in the options.
        given: usize,
        /// The number of images in the chain: the image and its parents.
        images: usize,
    },
    /// The header is a clone's, but the image has no parent: it was flattened without its passphrase. A
    /// clone's passphrase covers only the clone's own data.
    #[error(
        "its header is that of a clone, which it is not any more: it was flattened without its passphrase"
    )]
    Flattened,
    /// The data offset is not at the start of an object set or is beyond the image, or a sector is larger
    /// than the stripe unit.
    #[error("its header doesn't fit to its size or its striping pattern")]
    Layout,
    /// The journal would hold a copy of the written data.
    #[error("images with a journal can't be encrypted: 'rbd feature disable' it")]
    Journal,
    /// A new image whose objects take turns.
    #[error(
        "librbd misreads an encrypted image with a stripe count above 1: set rbd_default_stripe_count to 1"
    )]
    Striping,
    /// Images of the old format.
    #[error("images of format 1 are not made with encryption")]
    Format1,
}

impl ToErrno for EncryptionError {
    fn errno(&self) -> Errno {
        match self {
            Self::Crypto(error) => error.errno(),
            Self::Passphrase(_) => CryptoError::Passphrase.errno(),
            Self::Plain | Self::Format { .. } | Self::Layers { .. } | Self::Flattened | Self::Layout => {
                Errno::EINVAL
            }
            Self::Journal | Self::Striping | Self::Format1 => Errno::ENOTSUP,
        }
    }
}

impl From<Errno> for EncryptionError {
    fn from(errno: Errno) -> Self {
        Self::Crypto(errno.into())
    }
}

/// The name of a version in QEMU's options.
fn name(version: LuksVersion) -> &'static str {
    match version {
        LuksVersion::One => Format::Luks.name(),
        LuksVersion::Two => Format::Luks2.name(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encryption_error_has_the_number_of_its_kind() {
        let wrong = EncryptionError::Format { found: LuksVersion::Two, wanted: Format::Luks };
        assert_eq!(wrong.to_string(), "its format is 'luks2', and not 'luks'");
        for error in [wrong, EncryptionError::Flattened, EncryptionError::Layout, CryptoError::Damaged.into()]
        {
            assert_eq!(error.errno(), Errno::EINVAL, "{error}");
        }
        for error in [EncryptionError::Journal, EncryptionError::Format1, CryptoError::NotBuilt.into()] {
            assert_eq!(error.errno(), Errno::ENOTSUP, "{error}");
        }
        assert_eq!(EncryptionError::from(Errno::ENOMEM).errno(), Errno::ENOMEM);
    }
}
