// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One query to `ceph-immutable-object-cache`. Blocks, so it runs on a thread of the pool.
//!
//! Each query has a connection of its own. That costs some microseconds for each object, and leaves no state
//! that a restart of the daemon could make wrong.

use std::ffi::OsStr;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::backend::local;
use crate::driver::rbd::format::object_cache::{self, HEADER_SIZE, Object, Reply};

/// How long the daemon has for a question. It answers from memory.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Asks for the file of an object. `None` if the daemon has none; then it fetches the object for later
/// questions.
///
/// # Errors
/// The socket's; `TimedOut`; `InvalidData` for an answer that is malformed, or that names the file of another
/// object.
pub(super) fn lookup(socket: &Path, object: &Object) -> io::Result<Option<PathBuf>> {
    let deadline = Instant::now().checked_add(TIMEOUT).ok_or(ErrorKind::TimedOut)?;
    let mut session = Session { stream: local::connect(socket, TIMEOUT)?, deadline };
    if session.ask(&object_cache::register())? != Reply::Registered {
        return Err(nonsense("the answer to the registration is of the wrong type"));
    }
    match session.ask(&object.request())? {
        Reply::Registered => Err(nonsense("the answer to a read is of the wrong type")),
        Reply::NotCached => Ok(None),
        // The daemon says so of a missing object, but also of each object of a removed snapshot, or of
        // another cluster.
        Reply::Path(path) if path.is_empty() => Ok(None),
        Reply::Path(path) if object.is_its_path(&path) => Ok(Some(OsStr::from_bytes(&path).into())),
        Reply::Path(_) => Err(nonsense("the answer names the file of another object")),
    }
}

struct Session {
    stream: UnixStream,
    deadline: Instant,
}

impl Session {
    fn ask(&mut self, request: &[u8]) -> io::Result<Reply> {
        self.stream.write_all(request)?;
        let mut reply = vec![0; HEADER_SIZE];
        self.read_exact(&mut reply)?;
        reply.resize(Reply::size(&reply).map_err(nonsense)?, 0);
        self.read_exact(reply.get_mut(HEADER_SIZE..).unwrap_or_default())?;
        Reply::decode(&reply).map_err(nonsense)
    }
}

/// Reads end at the deadline, also if the bytes come one by one.
impl Read for Session {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let left = self.deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero());
        self.stream.set_read_timeout(Some(left.ok_or(ErrorKind::TimedOut)?))?;
        self.stream.read(bytes).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => ErrorKind::TimedOut.into(),
            _ => error,
        })
    }
}

fn nonsense(reason: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.to_string())
}
