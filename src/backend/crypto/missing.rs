// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Stand-ins for a build without the encryption libraries. The constructors fail with
//! [`CryptoError::NotBuilt`].

use super::error::CryptoError;
use super::secret::Secret;
use super::version::LuksVersion;
use crate::errno::Errno;

/// A LUKS header. No value of this type can exist.
#[derive(Debug)]
pub enum Luks {}

/// A cipher. No value of this type can exist.
#[derive(Debug)]
pub enum Cipher {}

#[expect(missing_docs, clippy::missing_errors_doc, reason = "see luks.rs")]
impl Luks {
    pub fn load(_: LuksVersion, _: &[u8]) -> Result<Self, CryptoError> {
        Err(CryptoError::NotBuilt)
    }

    pub fn format(_: LuksVersion, _: u16, _: u64, _: &Secret) -> Result<Self, CryptoError> {
        Err(CryptoError::NotBuilt)
    }

    pub fn add(&self, _: u64, _: &[u8]) -> Result<(), CryptoError> {
        match *self {}
    }

    #[must_use]
    pub fn key_slots_end(&self) -> u64 {
        match *self {}
    }

    #[must_use]
    pub fn data_offset(&self) -> u64 {
        match *self {}
    }

    pub fn unlock(&mut self, _: &Secret) -> Result<Cipher, CryptoError> {
        match *self {}
    }

    pub fn bytes(&self) -> Result<Vec<u8>, CryptoError> {
        match *self {}
    }
}

#[expect(missing_docs, clippy::missing_errors_doc, reason = "see cipher.rs")]
impl Cipher {
    #[must_use]
    pub fn sector_size(&self) -> usize {
        match *self {}
    }

    pub fn encrypt(&self, _: u64, _: &mut [u8]) -> Result<(), Errno> {
        match *self {}
    }

    pub fn decrypt(&self, _: u64, _: &mut [u8]) -> Result<(), Errno> {
        match *self {}
    }
}
