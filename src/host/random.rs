// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Random numbers from the kernel.

use crate::errno::Errno;

/// 128 random bits, for an identifier that no other host will choose. Any thread.
///
/// # Errors
/// `EIO` if the kernel refuses.
pub fn random() -> Result<u128, Errno> {
    let mut bytes = [0; 16];
    // SAFETY: the buffer is a local variable of that length.
    let ret = unsafe { libc::getentropy(bytes.as_mut_ptr().cast(), bytes.len()) };
    (ret == 0).then(|| u128::from_ne_bytes(bytes)).ok_or(Errno::EIO)
}
