// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! LUKS headers. libcryptsetup works on files, so the header is kept in an anonymous file in memory (a
//! memfd).

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::fs::File;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::ptr::{self, NonNull};

use super::cipher::Cipher;
use super::error::CryptoError;
use super::library::cryptsetup;
use super::secret::Secret;
use super::version::LuksVersion;
use crate::errno::Errno;
use crate::sys::cryptsetup::{
    CRYPT_ANY_SLOT, CRYPT_FLAGS_REQUIREMENTS, CRYPT_SLOT_INACTIVE, Cryptsetup, crypt_device,
    crypt_params_luks1, crypt_params_luks2,
};

/// The size of the largest header, in bytes: twice 4 MiB, and 128 MiB of key slots. The library refuses a
/// file that is shorter than its header.
const MAX_HEADER_SIZE: u64 = 136 << 20;
/// The size of the sectors in which the library counts, in bytes.
const SECTOR: u64 = 512;

/// A LUKS header.
///
/// # Invariants
/// `device` is valid until drop. One thread at a time uses it, because `Luks` is not `Sync`.
#[derive(Debug)]
pub struct Luks {
    device: NonNull<crypt_device>,
    version: LuksVersion,
    file: File,
}

// SAFETY: the library's contexts may be used on any thread, one at a time.
unsafe impl Send for Luks {}

impl LuksVersion {
    /// The library's name for the version.
    fn name(self) -> &'static CStr {
        match self {
            Self::One => c"LUKS1",
            Self::Two => c"LUKS2",
        }
    }
}

impl Luks {
    /// A libcryptsetup context for a new anonymous file of `size` bytes.
    fn new(version: LuksVersion, size: u64) -> Result<Self, CryptoError> {
        let library = cryptsetup()?;
        // SAFETY: the name is a C string.
        let fd = unsafe { libc::memfd_create(c"luks".as_ptr(), libc::MFD_CLOEXEC) };
        if fd < 0 {
            return Err(last_error());
        }
        // SAFETY: the descriptor is new, and has no other owner.
        let file = File::from(unsafe { OwnedFd::from_raw_fd(fd) });
        file.set_len(size).map_err(|_| last_error())?;
        let path = CString::new(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap_or_default();
        let mut device = ptr::null_mut();
        // SAFETY: the library copies the path.
        check(unsafe { library.crypt_init(&raw mut device, path.as_ptr()) })?;
        let device = NonNull::new(device).ok_or(Errno::ENOMEM)?;
        // SAFETY: the context is valid, and the callback ignores its arguments.
        unsafe { library.crypt_set_log_callback(device.as_ptr(), Some(ignore_message), ptr::null_mut()) }
        // INVARIANT: the library has just allocated `device`.
        Ok(Self { device, version, file })
    }

    /// Parses a header from `start`, the first bytes of an image. The caller can supply the key slots later,
    /// with [`Luks::add`].
    ///
    /// # Errors
    /// [`CryptoError::Damaged`]; [`CryptoError::Unsupported`] for another cipher than AES-XTS, or an image
    /// that is being encrypted anew.
    pub fn load(version: LuksVersion, start: &[u8]) -> Result<Self, CryptoError> {
        let library = cryptsetup()?;
        let luks = Self::new(version, MAX_HEADER_SIZE)?;
        luks.add(0, start)?;
        // SAFETY: the device is valid (type invariant), and loading a LUKS header needs no parameters.
        let loaded = unsafe { library.crypt_load(luks.raw(), version.name().as_ptr(), ptr::null_mut()) };
        check(loaded).map_err(|error| match error {
            CryptoError::Errno(errno) if errno == Errno::ENOMEM => error,
            _ => CryptoError::Damaged,
        })?;
        luks.check_supported(library)?;
        Ok(luks)
    }

    fn raw(&self) -> *mut crypt_device {
        self.device.as_ptr()
    }

    /// Refuses a header whose data this driver would decrypt to garbage.
    fn check_supported(&self, library: &Cryptsetup) -> Result<(), CryptoError> {
        // SAFETY: the device is valid (type invariant).
        let cipher = text(unsafe { library.crypt_get_cipher(self.raw()) });
        // SAFETY: as above.
        let mode = text(unsafe { library.crypt_get_cipher_mode(self.raw()) });
        if cipher != "aes" || mode != "xts-plain64" {
            return Err(CryptoError::Unsupported(format!("the cipher '{cipher}-{mode}'")));
        }
        if self.version == LuksVersion::Two {
            let mut flags: u32 = 0;
            // SAFETY: as above; the out-pointer is to a local variable.
            let got = unsafe {
                library.crypt_persistent_flags_get(self.raw(), CRYPT_FLAGS_REQUIREMENTS, &raw mut flags)
            };
            check(got)?;
            if flags != 0 {
                return Err(CryptoError::Unsupported(
                    "a LUKS2 header with requirements (is the image being encrypted anew?)".into(),
                ));
            }
        }
        Ok(())
    }

    /// Supplies more of the header: the bytes of the image from `offset` on, which hold key slots.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub fn add(&self, offset: u64, bytes: &[u8]) -> Result<(), CryptoError> {
        self.file.write_all_at(bytes, offset).map_err(|_| Errno::ENOMEM.into())
    }

    /// The offset in the image at which the last used key slot ends, in bytes.
    #[must_use]
    pub fn key_slots_end(&self) -> u64 {
        let Ok(library) = cryptsetup() else { return 0 };
        // SAFETY: the name is a C string.
        let count = unsafe { library.crypt_keyslot_max(self.version.name().as_ptr()) };
        let end = |slot: c_int| {
            // SAFETY: the device is valid (type invariant).
            if unsafe { library.crypt_keyslot_status(self.raw(), slot) } <= CRYPT_SLOT_INACTIVE {
                return None;
            }
            let (mut offset, mut length): (u64, u64) = (0, 0);
            // SAFETY: as above; the out-pointers are to local variables.
            let found =
                unsafe { library.crypt_keyslot_area(self.raw(), slot, &raw mut offset, &raw mut length) };
            (found == 0).then(|| offset.saturating_add(length))
        };
        (0..count).filter_map(end).max().unwrap_or(0)
    }

    /// Where in the image the data begins, in bytes.
    #[must_use]
    pub fn data_offset(&self) -> u64 {
        // SAFETY: the device is valid (type invariant).
        cryptsetup()
            .map_or(0, |library| unsafe { library.crypt_get_data_offset(self.raw()) }.saturating_mul(SECTOR))
    }

    /// Decrypts the volume key with the passphrase, and returns the cipher of the data. Needs a few seconds
    /// of CPU time, and up to 1 GiB of memory.
    ///
    /// # Errors
    /// [`CryptoError::Passphrase`]; [`CryptoError::Unsupported`] for keys of another size than AES-128 and
    /// AES-256 need.
    pub fn unlock(&mut self, passphrase: &Secret) -> Result<Cipher, CryptoError> {
        let library = cryptsetup()?;
        // SAFETY: the device is valid (type invariant).
        let size = unsafe { library.crypt_get_volume_key_size(self.raw()) };
        let mut key = Secret::new(vec![0; usize::try_from(size).unwrap_or(0)]);
        let (place, mut length) = (key.bytes_mut().as_mut_ptr().cast::<c_char>(), key.bytes().len());
        let words = passphrase.bytes();
        // SAFETY: as above; the key buffer has `length` bytes, and the library copies the passphrase.
        let opened = unsafe {
            library.crypt_volume_key_get(
                self.raw(),
                CRYPT_ANY_SLOT,
                place,
                &raw mut length,
                words.as_ptr().cast(),
                words.len(),
            )
        };
        check(opened).map_err(|error| match error {
            CryptoError::Errno(errno) if [libc::EPERM, libc::ENOENT].contains(&errno.code()) => {
                CryptoError::Passphrase
            }
            other => other,
        })?;
        // SAFETY: as above.
        let sector = unsafe { library.crypt_get_sector_size(self.raw()) };
        Cipher::new(&key, usize::try_from(sector).unwrap_or(0))
    }

    /// Makes the header of a new image, with a new key that the passphrase unlocks. The data begins at a
    /// multiple of `alignment` bytes. Needs a few seconds of CPU time.
    ///
    /// # Errors
    /// The library's.
    pub fn format(
        version: LuksVersion,
        key_bits: u16,
        alignment: u64,
        passphrase: &Secret,
    ) -> Result<Self, CryptoError> {
        let library = cryptsetup()?;
        // The library refuses an empty file, and extends the file as needed.
        let luks = Self::new(version, 4096)?;
        let data_alignment = usize::try_from(alignment / SECTOR).unwrap_or(usize::MAX);
        let mut one = crypt_params_luks1 { hash: ptr::null(), data_alignment, data_device: ptr::null() };
        let mut two = crypt_params_luks2 {
            pbkdf: ptr::null(),
            integrity: ptr::null(),
            integrity_params: ptr::null(),
            data_alignment,
            data_device: ptr::null(),
            sector_size: 4096,
            label: ptr::null(),
            subsystem: ptr::null(),
        };
        let parameters = match version {
            LuksVersion::One => (&raw mut one).cast(),
            LuksVersion::Two => (&raw mut two).cast(),
        };
        // XTS has two keys.
        let key_size = usize::from(key_bits / 4);
        // SAFETY: the device is valid (type invariant), the parameters match the version, and the library
        // generates the UUID and the key for NULL.
        let made = unsafe {
            library.crypt_format(
                luks.raw(),
                version.name().as_ptr(),
                c"aes".as_ptr(),
                c"xts-plain64".as_ptr(),
                ptr::null(),
                ptr::null(),
                key_size,
                parameters,
            )
        };
        check(made)?;
        let words = passphrase.bytes();
        // SAFETY: as above; the library has the key, and copies the passphrase.
        let added = unsafe {
            library.crypt_keyslot_add_by_volume_key(
                luks.raw(),
                CRYPT_ANY_SLOT,
                ptr::null(),
                0,
                words.as_ptr().cast(),
                words.len(),
            )
        };
        check(added)?;
        Ok(luks)
    }

    /// The bytes of the header, with its key slots, from the beginning of the image on.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub fn bytes(&self) -> Result<Vec<u8>, CryptoError> {
        let length = self.file.metadata().map_err(|_| last_error())?.len();
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
        self.file.read_exact_at(&mut bytes, 0).map_err(|_| last_error())?;
        Ok(bytes)
    }
}

impl Drop for Luks {
    fn drop(&mut self) {
        if let Ok(library) = cryptsetup() {
            // SAFETY: the device is valid (type invariant), and nobody uses it any more.
            unsafe { library.crypt_free(self.device.as_ptr()) }
        }
    }
}

/// Drops the library's log messages: they are about the anonymous file, and mean nothing to the user of an
/// image.
unsafe extern "C" fn ignore_message(_: c_int, _: *const c_char, _: *mut c_void) {}

/// Converts the library's return value, which is `-errno` on failure.
fn check(ret: c_int) -> Result<(), CryptoError> {
    Ok(Errno::check(ret.into()).map(drop)?)
}

fn last_error() -> CryptoError {
    let code = std::io::Error::last_os_error().raw_os_error();
    Errno::from_code(code.unwrap_or(libc::EIO)).into()
}

/// Copies a string that the library owns; empty for NULL.
fn text(name: *const c_char) -> String {
    if name.is_null() {
        return String::new();
    }
    // SAFETY: `name` is a C string that lives as long as the device.
    unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests;
