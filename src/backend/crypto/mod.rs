// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Encryption of disks: LUKS headers (libcryptsetup) and the cipher of the data (AES-XTS of OpenSSL's
//! libcrypto).
//!
//! Both libraries are loaded when they are first needed. Nothing here does I/O, but deriving a key needs a
//! few seconds of CPU time. Passphrases and keys are wiped from memory when they are dropped.

mod error;
mod secret;
mod version;

#[cfg(luks)]
mod cipher;
#[cfg(luks)]
mod library;
#[cfg(luks)]
mod luks;

#[cfg(not(luks))]
mod missing;

pub use error::CryptoError;
pub use secret::Secret;
pub use version::LuksVersion;

#[cfg(luks)]
pub use {cipher::Cipher, luks::Luks};

#[cfg(not(luks))]
pub use missing::{Cipher, Luks};
