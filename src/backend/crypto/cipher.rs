// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The cipher of the data: AES-XTS, with the sector number as the tweak.

use std::ffi::c_int;
use std::ptr::{self, NonNull};

use super::error::CryptoError;
use super::library::crypto;
use super::secret::Secret;
use crate::errno::Errno;
use crate::host::Mutex;
use crate::sys::crypto::{Crypto, EVP_CIPHER_CTX};

/// The tweak counts in units of this many bytes, whatever the size of the encrypted sectors.
const TWEAK_UNIT: u64 = 512;

/// A key, ready for use on any thread.
#[derive(Debug)]
pub struct Cipher {
    sector_size: usize,
    encrypt: Contexts,
    decrypt: Contexts,
}

impl Cipher {
    /// A cipher for sectors of `sector_size` bytes.
    ///
    /// # Errors
    /// [`CryptoError::Unsupported`] for keys and sectors of a size that LUKS doesn't have.
    pub fn new(key: &Secret, sector_size: usize) -> Result<Self, CryptoError> {
        if !sector_size.is_power_of_two() || !(512..=4096).contains(&sector_size) {
            return Err(CryptoError::Unsupported(format!("a sector size of {sector_size} bytes")));
        }
        let direction = |encrypt| {
            Ok::<_, CryptoError>(Contexts { first: Context::new(key, encrypt)?, idle: Mutex::default() })
        };
        Ok(Self { sector_size, encrypt: direction(true)?, decrypt: direction(false)? })
    }

    /// The size of a sector, which is the unit of encryption, in bytes.
    #[must_use]
    pub fn sector_size(&self) -> usize {
        self.sector_size
    }

    /// Encrypts whole sectors in place. `offset` is the position of the first sector in the data, in bytes.
    ///
    /// # Errors
    /// `EINVAL` for a part of a sector; `ENOMEM`.
    pub fn encrypt(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        self.run(&self.encrypt, offset, bytes)
    }

    /// Decrypts whole sectors in place; see [`Cipher::encrypt`].
    ///
    /// # Errors
    /// As [`Cipher::encrypt`].
    pub fn decrypt(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        self.run(&self.decrypt, offset, bytes)
    }

    fn run(&self, contexts: &Contexts, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        let size = u64::try_from(self.sector_size).unwrap_or(TWEAK_UNIT);
        let mut sectors = bytes.chunks_exact_mut(self.sector_size);
        if offset.checked_rem(size) != Some(0) {
            return Err(Errno::EINVAL);
        }
        let context = contexts.take()?;
        let mut number = offset / TWEAK_UNIT;
        let mut done = Ok(());
        for sector in sectors.by_ref() {
            done = done.and_then(|()| context.run(number, sector));
            number = number.saturating_add(size / TWEAK_UNIT);
        }
        contexts.put(context);
        if !sectors.into_remainder().is_empty() {
            return Err(Errno::EINVAL);
        }
        done
    }
}

/// Contexts of one key and direction; each is used by one thread at a time.
#[derive(Debug)]
struct Contexts {
    /// The template from which the other contexts are copied. It never encrypts or decrypts.
    first: Context,
    idle: Mutex<Vec<Context>>,
}

impl Contexts {
    fn take(&self) -> Result<Context, Errno> {
        let idle = self.idle.lock().pop();
        idle.map_or_else(|| self.first.copy(), Ok)
    }

    fn put(&self, context: Context) {
        self.idle.lock().push(context);
    }
}

/// An OpenSSL cipher context. It holds the key, and wipes the key when it is freed.
///
/// # Invariants
/// `raw` is valid until drop.
#[derive(Debug)]
struct Context {
    raw: NonNull<EVP_CIPHER_CTX>,
    library: &'static Crypto,
}

// SAFETY: a context may be used on any thread, by one at a time.
unsafe impl Send for Context {}
// SAFETY: threads share only `Contexts::first`, and only copy it, which doesn't change it.
unsafe impl Sync for Context {}

impl Context {
    fn empty() -> Result<Self, CryptoError> {
        let library = crypto()?;
        // SAFETY: no precondition.
        let raw = NonNull::new(unsafe { library.EVP_CIPHER_CTX_new() }).ok_or(Errno::ENOMEM)?;
        // INVARIANT: the library has just allocated the context.
        Ok(Self { raw, library })
    }

    fn new(key: &Secret, encrypt: bool) -> Result<Self, CryptoError> {
        let context = Self::empty()?;
        let library = context.library;
        let cipher = match key.bytes().len() {
            // SAFETY: no precondition.
            32 => unsafe { library.EVP_aes_128_xts() },
            // SAFETY: no precondition.
            64 => unsafe { library.EVP_aes_256_xts() },
            other => return Err(CryptoError::Unsupported(format!("a key of {other} bytes"))),
        };
        let (none, key) = (ptr::null_mut(), key.bytes().as_ptr());
        // SAFETY: the context is valid (type invariant), and the key has the length that the cipher needs.
        let ret = unsafe {
            library.EVP_CipherInit_ex(context.raw.as_ptr(), cipher, none, key, ptr::null(), encrypt.into())
        };
        Ok(check(ret).map(|()| context)?)
    }

    fn copy(&self) -> Result<Self, Errno> {
        let copy = Self::empty().map_err(|_| Errno::ENOMEM)?;
        // SAFETY: both contexts are valid (type invariant).
        let ret = unsafe { self.library.EVP_CIPHER_CTX_copy(copy.raw.as_ptr(), self.raw.as_ptr()) };
        check(ret).map(|()| copy)
    }

    /// Encrypts or decrypts one sector.
    fn run(&self, number: u64, sector: &mut [u8]) -> Result<(), Errno> {
        let mut tweak = [0; 16];
        tweak[..8].copy_from_slice(&number.to_le_bytes());
        let (raw, none) = (self.raw.as_ptr(), ptr::null_mut());
        // SAFETY: the context is valid (type invariant), keeps cipher, key and direction, and copies the
        // tweak, which has 16 bytes.
        let ret = unsafe {
            self.library.EVP_CipherInit_ex(raw, ptr::null(), none, ptr::null(), tweak.as_ptr(), -1)
        };
        check(ret)?;
        let length = c_int::try_from(sector.len()).map_err(|_| Errno::EINVAL)?;
        let (place, mut written) = (sector.as_mut_ptr(), 0);
        // SAFETY: as above; the cipher can work in place, and writes as many bytes as it reads.
        let ret = unsafe { self.library.EVP_CipherUpdate(raw, place, &raw mut written, place, length) };
        check(ret)
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: the context is valid (type invariant), and nobody uses it any more.
        unsafe { self.library.EVP_CIPHER_CTX_free(self.raw.as_ptr()) }
    }
}

/// Converts OpenSSL's return value, where 1 is success. The reason of a failure is only in OpenSSL's error
/// queue, and can only be a lack of memory.
fn check(ret: c_int) -> Result<(), Errno> {
    if ret == 1 { Ok(()) } else { Err(Errno::ENOMEM) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fourth vector of IEEE 1619: AES-128, and bytes that count up.
    #[test]
    fn cipher_does_what_the_standard_says() {
        let key = b"\x27\x18\x28\x18\x28\x45\x90\x45\x23\x53\x60\x28\x74\x71\x35\x26\
         \x31\x41\x59\x26\x53\x58\x97\x93\x23\x84\x62\x64\x33\x83\x27\x95";
        let cipher = Cipher::new(&Secret::new(key.to_vec()), 512).unwrap();
        let plain: Vec<u8> = (0..=255).cycle().take(1024).collect();
        let mut bytes = plain.clone();
        cipher.encrypt(0, &mut bytes).unwrap();
        assert_eq!(bytes[..16], *b"\x27\xa7\x47\x9b\xef\xa1\xd4\x76\x48\x9f\x30\x8c\xd4\xcf\xa6\xe2");
        assert_ne!(bytes[..512], bytes[512..]);
        cipher.decrypt(0, &mut bytes).unwrap();
        assert_eq!(bytes, plain);
    }

    #[test]
    fn large_sectors_are_numbered_as_small_ones_are() {
        let key = Secret::new((0..64).collect());
        let (small, large) = (Cipher::new(&key, 512).unwrap(), Cipher::new(&key, 4096).unwrap());
        let (mut one, mut other) = (vec![7; 4096], vec![7; 4096]);
        small.encrypt(8192, &mut one).unwrap();
        large.encrypt(8192, &mut other).unwrap();
        assert_eq!(one[..512], other[..512]);
        assert_ne!(one, other);
    }

    #[test]
    fn parts_of_sectors_are_refused() {
        let cipher = Cipher::new(&Secret::new((0..64).collect()), 4096).unwrap();
        assert_eq!(cipher.encrypt(512, &mut [0; 4096]), Err(Errno::EINVAL));
        assert_eq!(cipher.decrypt(0, &mut [0; 512]), Err(Errno::EINVAL));
    }

    #[test]
    fn keys_and_sectors_of_other_sizes_are_refused() {
        for (key, sector) in [(16, 512), (96, 512), (64, 256), (64, 8192), (64, 1000), (64, 0)] {
            let cipher = Cipher::new(&Secret::new((0..key).collect()), sector);
            assert!(matches!(cipher, Err(CryptoError::Unsupported(_))), "{key} {sector}");
        }
    }
}
