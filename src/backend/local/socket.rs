// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Connecting to a Unix socket with a timeout.

use std::ffi::c_char;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// Connects to a stream socket. Blocks for `timeout` at most, also if the server accepts no connection.
/// Writes have the same timeout.
///
/// # Errors
/// The system's; `InvalidInput` for a path that is too long.
pub fn connect(path: &Path, timeout: Duration) -> io::Result<UnixStream> {
    let family = libc::sa_family_t::try_from(libc::AF_UNIX).map_err(|_| ErrorKind::Unsupported)?;
    let mut address = libc::sockaddr_un { sun_family: family, sun_path: [0; 108] };
    let path = path.as_os_str().as_bytes();
    if path.len() >= address.sun_path.len() {
        return Err(io::Error::new(ErrorKind::InvalidInput, "the path is too long for a socket"));
    }
    for (place, byte) in address.sun_path.iter_mut().zip(path) {
        *place = c_char::from_ne_bytes([*byte]);
    }
    // SAFETY: no precondition.
    let fd = unsafe { libc::socket(libc::AF_UNIX, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and nothing else owns it.
    let stream = unsafe { UnixStream::from_raw_fd(fd) };
    // Linux applies this timeout to `connect`, too.
    stream.set_write_timeout(Some(timeout))?;
    let length = libc::socklen_t::try_from(size_of_val(&address)).map_err(|_| ErrorKind::Unsupported)?;
    // SAFETY: the descriptor is open, and the address has that length.
    if unsafe { libc::connect(stream.as_raw_fd(), (&raw const address).cast(), length) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(stream)
}
