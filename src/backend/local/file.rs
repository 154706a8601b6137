// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A file that another program owns, and may remove or write anew at any time. All functions block.

use std::fs::{File, OpenOptions};
use std::hash::Hasher;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use twox_hash::XxHash64;

use crate::range::{as_len, as_u64};

/// How many bytes are hashed at a time; they stay in the processor's cache.
const PIECE: usize = 64 << 10;

/// A regular file as it was when it was first opened. Each read opens it again, so it takes no descriptor,
/// and its removal frees its space.
#[derive(Debug)]
pub struct LocalFile {
    path: PathBuf,
    version: Version,
}

/// What changes when a file is replaced or written.
#[derive(Debug, PartialEq, Eq)]
struct Version {
    device: u64,
    inode: u64,
    length: u64,
    changed: (i64, i64),
}

impl Version {
    fn of(file: &File) -> io::Result<Self> {
        let status = file.metadata()?;
        if !status.is_file() {
            return Err(io::Error::new(ErrorKind::InvalidData, "not a regular file"));
        }
        let changed = (status.ctime(), status.ctime_nsec());
        Ok(Self { device: status.dev(), inode: status.ino(), length: status.len(), changed })
    }
}

/// Follows no link, and does not wait for the writer of a pipe.
fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY)
        .open(path)
}

impl LocalFile {
    /// Looks at a file of `max_length` bytes at most.
    ///
    /// # Errors
    /// The system's, with the path; `InvalidData` for a file that is too long, or not regular.
    pub fn open(path: PathBuf, max_length: u64) -> io::Result<Self> {
        let version = open(&path).and_then(|file| Version::of(&file)).and_then(|version| {
            (version.length <= max_length)
                .then_some(version)
                .ok_or(io::Error::new(ErrorKind::InvalidData, "too long"))
        });
        match version {
            Ok(version) => Ok(Self { path, version }),
            Err(error) => Err(io::Error::new(error.kind(), format!("{path:?}: {error}"))),
        }
    }

    /// The XXH64 of the file with the seed 0. `None` if the file is gone, has changed, or can't be read.
    #[must_use]
    pub fn checksum(&self) -> Option<u64> {
        let mut file = open(&self.path).ok()?.take(self.version.length);
        let (mut hasher, mut piece) = (XxHash64::with_seed(0), vec![0; PIECE]);
        loop {
            match file.read(&mut piece).ok()? {
                0 => return self.is_unchanged(file.get_ref()).then(|| hasher.finish()),
                count => hasher.write(piece.get(..count)?),
            }
        }
    }

    /// Whether all that was read from `file` so far is of this version. A write changes the time before it
    /// changes a byte.
    fn is_unchanged(&self, file: &File) -> bool {
        Version::of(file).is_ok_and(|version| version == self.version)
    }

    /// Reads `length` bytes from `offset` on, or fewer if the file ends first. `None` as for
    /// [`LocalFile::checksum`], and if memory is short.
    #[must_use]
    pub fn read(&self, offset: u64, length: usize) -> Option<Vec<u8>> {
        let (mut file, mut bytes) = (open(&self.path).ok()?, Vec::new());
        let wanted = as_len(self.version.length.saturating_sub(offset)).min(length);
        bytes.try_reserve_exact(wanted).ok()?;
        file.seek(SeekFrom::Start(offset)).ok()?;
        (&file).take(as_u64(wanted)).read_to_end(&mut bytes).ok()?;
        (bytes.len() == wanted && self.is_unchanged(&file)).then_some(bytes)
    }
}
