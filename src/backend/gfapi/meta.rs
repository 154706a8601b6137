// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a client says about itself. No call contacts a brick, unless it switches the graph (see `gate.rs`).

use std::ffi::{CStr, CString};
use std::ptr::{self, NonNull};

use super::error::Error;
use crate::errno::Errno;
use crate::sys::gfapi::{glfs, glfs_close, glfs_fd, glfs_get_volfile, glfs_open, glfs_pread, glfs_readlink};

/// A client's volfile, and its virtual files below `/.meta`.
///
/// # Invariants
/// The handle is valid as long as this value is used.
#[derive(Debug, Clone, Copy)]
pub(super) struct Meta(NonNull<glfs>);

impl Meta {
    /// # Safety
    /// `fs` stays valid as long as the result is used.
    pub(super) unsafe fn new(fs: NonNull<glfs>) -> Self {
        Self(fs)
    }

    /// The address of the client, by which our hooks name it.
    pub(super) fn id(self) -> u64 {
        u64::try_from(self.0.addr().get()).unwrap_or_default()
    }

    /// Fills `text` with the newest volfile that the client has received. Never switches the graph.
    pub(super) fn copy_volfile(self, text: &mut Vec<u8>) {
        loop {
            // The library copies as many bytes as the buffer has, so the buffer needs the exact length. For
            // a buffer that is too short, the result is the negative number of missing bytes.
            // SAFETY: the handle is valid (type invariant), and no byte is copied.
            let length = unsafe { glfs_get_volfile(self.0.as_ptr(), text.as_mut_ptr().cast(), 0) };
            text.resize(length.unsigned_abs(), 0);
            // SAFETY: as above; the buffer has that length.
            if unsafe { glfs_get_volfile(self.0.as_ptr(), text.as_mut_ptr().cast(), text.len()) } >= 0 {
                return;
            }
        }
    }

    /// The name of the newest graph. The client may still use an older one.
    pub(super) fn newest_graph(self) -> Result<String, Error> {
        let (link, mut name) = (c"/.meta/graphs/active", [0_u8; 512]);
        // SAFETY: the handle is valid (type invariant), and the buffer has that length.
        let ret =
            unsafe { glfs_readlink(self.0.as_ptr(), link.as_ptr(), name.as_mut_ptr().cast(), name.len()) };
        let length = usize::try_from(Error::check("glfs_readlink", ret.into())?).unwrap_or(0);
        Ok(String::from_utf8_lossy(name.get(..length).unwrap_or_default()).into_owned())
    }

    /// The text of a file in the directory of a graph's translator; empty if it can't be read.
    pub(super) fn of_translator(self, graph: &str, translator: &str, file: &str) -> String {
        let path = CString::new(format!("/.meta/graphs/{graph}/{translator}/{file}")).unwrap_or_default();
        self.read(&path).unwrap_or_default()
    }

    /// The text of a virtual file.
    pub(super) fn read(self, path: &CStr) -> Result<String, Error> {
        // SAFETY: the handle is valid (type invariant); the library copies the path.
        let fd = unsafe { glfs_open(self.0.as_ptr(), path.as_ptr(), libc::O_RDONLY) };
        let fd = NonNull::new(fd).ok_or_else(|| Error::last("glfs_open"))?;
        let text = read_all(fd);
        // SAFETY: `fd` was opened above, and is not used again.
        unsafe { glfs_close(fd.as_ptr()) };
        Ok(String::from_utf8_lossy(&text?).into_owned())
    }
}

/// Reads an open file to its end.
fn read_all(fd: NonNull<glfs_fd>) -> Result<Vec<u8>, Error> {
    const PIECE: usize = 16 << 10;
    let mut text = Vec::new();
    loop {
        let end = text.len();
        text.try_reserve(PIECE).map_err(|_| Error { op: "glfs_pread", errno: Errno::ENOMEM })?;
        text.resize(end.saturating_add(PIECE), 0_u8);
        let piece = text.get_mut(end..).unwrap_or_default();
        let offset = i64::try_from(end).unwrap_or(i64::MAX);
        // SAFETY: the caller has opened `fd`, and the buffer has that size.
        let ret =
            unsafe { glfs_pread(fd.as_ptr(), piece.as_mut_ptr().cast(), PIECE, offset, 0, ptr::null_mut()) };
        let read = Error::check("glfs_pread", i64::try_from(ret).unwrap_or(-1))?;
        text.truncate(end.saturating_add(usize::try_from(read).unwrap_or(0)));
        if text.len() == end {
            return Ok(text);
        }
    }
}
