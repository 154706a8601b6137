// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Finds the request alignment that the bricks need when they bypass their page cache. Blocks on the network.
//!
//! An alignment that is too small fails requests. One that is too large makes QEMU read and rewrite the
//! neighbours of a small write, which can undo another host's write. So only a read that has reached a
//! brick's disk counts: ext4 reads any number of bytes from a hole.

use std::ffi::{CStr, CString};

use super::resize::{SECTOR, is_whole};
use crate::backend::gfapi::{File, Target};
use crate::errno::{Errno, ToErrno};
use crate::host::{qemu, random};

/// The other sector size that disks have.
const LARGE_SECTOR: u32 = 4096;

/// The alignment, in bytes, for the image at `path`, which is open with `O_DIRECT`.
// DIVERGES: the C driver takes 512 for granted, and can't use disks with larger sectors.
// Test: `limits_of_direct_access_follow_the_sectors_of_the_bricks`.
pub(super) fn direct_alignment(file: &File, path: &CStr, is_writable: bool) -> u32 {
    let elsewhere = || {
        // No other host writes to the target that a conversion has just created. So the alignment that suits
        // all bricks does no harm, and the search and the temporary file would take 20 round trips.
        if file.is_new() && qemu::is_qemu_img() {
            return Some(LARGE_SECTOR);
        }
        let data = file.seek(0, Target::Data).ok();
        data.and_then(|data| probe(file, data)).or_else(|| is_writable.then(|| probe_beside(file, path))?)
    };
    // With large sectors QEMU would refuse to write to an image that ends within one.
    probe(file, 0).or_else(|| is_whole(file.known_length(), LARGE_SECTOR).then(elsewhere)?).unwrap_or(SECTOR)
}

/// What reads at `offset` tell; `None` if there may be a hole.
fn probe(file: &File, offset: i64) -> Option<u32> {
    let mut sector = [0; 512];
    match file.try_read(&mut sector, offset) {
        Err(error) if error.errno() == Errno::EINVAL => Some(LARGE_SECTOR),
        Ok(()) if sector == [0; 512] && file.try_read(&mut [0], offset).is_ok() => None,
        // Other errors are not about alignment, and the first request will report them.
        Ok(()) | Err(_) => Some(SECTOR),
    }
}

/// Probes with a temporary file, for an image without data; `None` if the file can't be made.
fn probe_beside(image: &File, path: &CStr) -> Option<u32> {
    let path = temporary_name(path, random().ok()?)?;
    let file = File::create(image.connection(), &path, libc::O_RDWR | libc::O_EXCL | libc::O_DIRECT).ok()?;
    let alignment = file.try_write(&[1; 4096]).ok().and_then(|()| probe(&file, 0));
    drop(file);
    // A file that stays does no harm.
    drop(image.connection().unlink(&path));
    alignment
}

/// A name beside `path`, in the form that rsync uses. Gluster places such a file on the bricks of `path`.
fn temporary_name(path: &CStr, number: u128) -> Option<CString> {
    let bytes = path.to_bytes();
    let name = bytes.rsplit(|byte| *byte == b'/').next()?;
    CString::new([bytes.strip_suffix(name)?, b".", name, format!(".qbr{number:x}").as_bytes()].concat()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_name_is_hidden_in_the_same_directory() {
        assert_eq!(temporary_name(c"/vms/a.img", 255).unwrap().as_c_str(), c"/vms/.a.img.qbrff");
        assert_eq!(temporary_name(c"a", 1).unwrap().as_c_str(), c".a.qbr1");
    }
}
