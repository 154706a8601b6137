// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Passphrases and keys.

use std::ffi::CString;
#[cfg(luks)]
use std::ffi::c_int;
use std::fmt;

use super::error::CryptoError;
#[cfg(luks)]
use crate::errno::Errno;

/// Secret bytes: never printed, never moved in memory, and wiped on drop.
pub struct Secret(Box<[u8]>);

impl Secret {
    /// Copies the bytes, and wipes the vector.
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Self {
        // `into_boxed_slice` may reallocate a vector with spare capacity, and would leave the old bytes
        // unwiped.
        let mut bytes = bytes;
        let secret = Self(bytes.as_slice().into());
        wipe(&mut bytes);
        secret
    }

    /// Decodes base64.
    ///
    /// # Errors
    /// [`CryptoError::NotBuilt`]; `EINVAL` if the text is not base64.
    pub fn from_base64(text: CString) -> Result<Self, CryptoError> {
        let text = Self::new(text.into_bytes());
        decode_base64(text.bytes())
    }

    /// The bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The bytes, for writing.
    #[cfg(luks)]
    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("Secret")
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        wipe(&mut self.0);
    }
}

/// Decodes base64.
#[cfg(luks)]
fn decode_base64(text: &[u8]) -> Result<Secret, CryptoError> {
    let library = super::library::crypto()?;
    // A `Secret`, so that the bytes are also wiped if decoding fails half-way.
    let mut bytes = Secret::new(vec![0; text.len()]);
    let length = c_int::try_from(text.len()).map_err(|_| Errno::EINVAL)?;
    // SAFETY: the buffer is as long as the text, and decoding yields fewer bytes.
    let decoded = unsafe { library.EVP_DecodeBlock(bytes.bytes_mut().as_mut_ptr(), text.as_ptr(), length) };
    // The library's count includes one byte for each padding character.
    let padding = text.iter().rev().take_while(|byte| **byte == b'=').count();
    let decoded = usize::try_from(decoded).ok().and_then(|length| length.checked_sub(padding));
    let decoded = decoded.and_then(|length| bytes.bytes().get(..length)).ok_or(Errno::EINVAL)?;
    Ok(Secret::new(decoded.to_vec()))
}

/// Fails: decoding base64 needs OpenSSL.
#[cfg(not(luks))]
fn decode_base64(_: &[u8]) -> Result<Secret, CryptoError> {
    Err(CryptoError::NotBuilt)
}

/// Overwrites bytes with zeroes, in a way that the compiler can't optimise away.
fn wipe(bytes: &mut [u8]) {
    // SAFETY: pointer and length come from one exclusively borrowed slice.
    unsafe { libc::explicit_bzero(bytes.as_mut_ptr().cast(), bytes.len()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_does_not_print_itself() {
        let secret = Secret::new(b"hunter2".to_vec());
        assert_eq!((secret.bytes(), format!("{secret:?}").as_str()), (&b"hunter2"[..], "Secret"));
    }

    #[cfg(luks)]
    #[test]
    fn secret_is_decoded_from_base64() {
        for (text, expected) in
            [(c"", &b""[..]), (c"YQ==", b"a"), (c"YWI=", b"ab"), (c"AAEC/w==", b"\0\x01\x02\xff")]
        {
            assert_eq!(Secret::from_base64(text.to_owned()).unwrap().bytes(), expected);
        }
        for text in [c"Y", c"!!!!", c"===="] {
            assert!(Secret::from_base64(text.to_owned()).is_err(), "{text:?}");
        }
    }
}
