// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The calls of a guest's requests. They are asynchronous, except while the volume changes (see `gate.rs`).

use std::ffi::{c_int, c_void};
use std::ptr::{self, NonNull};
use std::sync::Arc;

use libc::{iovec, ssize_t};

use super::connection::Connection;
use super::gate::Gate;
use super::state::State;
use crate::errno::Errno;
use crate::host::{Request, Token, spawn_blocking};
use crate::range::ByteRange;
use crate::sys::gfapi::{
    glfs_discard, glfs_discard_async, glfs_fd, glfs_fsync, glfs_fsync_async, glfs_preadv, glfs_preadv_async,
    glfs_pwritev, glfs_pwritev_async, glfs_stat, glfs_zerofill, glfs_zerofill_async,
};

/// An array of `iovec`, and the offset in the file at which its bytes begin.
#[derive(Debug, Clone, Copy)]
pub(super) struct Vector {
    pub(super) elements: *const iovec,
    pub(super) count: c_int,
    pub(super) offset: i64,
}

/// What a transfer does.
#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    /// A read or a write has the flags of `open(2)` that apply to it alone.
    Read(Vector, c_int),
    Write(Vector, c_int),
    Sync,
    Discard(ByteRange),
    Zero(ByteRange),
}

/// An operation on a descriptor.
///
/// # Invariants
/// The descriptor, and the array and memory of a [`Vector`], are valid until the operation has ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer(NonNull<glfs_fd>, Operation);

// SAFETY: libgfapi takes a descriptor and its memory on any thread.
unsafe impl Send for Transfer {}

impl Transfer {
    /// # Safety
    /// The type's invariants hold.
    pub(super) unsafe fn new(fd: NonNull<glfs_fd>, operation: Operation) -> Self {
        Self(fd, operation)
    }

    /// Runs the operation for the file with `state`. Returns the library's count.
    pub(super) async fn run(
        self,
        request: &Request,
        connection: &Connection,
        state: &Arc<State>,
    ) -> Result<i64, Errno> {
        let volume = connection.volume().map_err(|error| error.errno)?;
        let mut is_admitted = true;
        let submitted = request.submit(|token| {
            let data = token.as_raw();
            is_admitted = volume.admit(data.addr());
            if !is_admitted {
                return Err(Errno::EAGAIN);
            }
            self.begin(state, data.addr());
            let result = Errno::check(result(self.submit(data))).map(drop);
            result.inspect_err(|errno| {
                self.end(data.addr(), Some(*errno));
                Gate::complete(data.addr());
            })
        });
        let submitted = submitted.await;
        if is_admitted {
            return Errno::check(submitted?);
        }
        // The file's requests wait here, in the order of their arrival, and not each on a thread.
        let _turn = state.turn.write(request).await?;
        let (connection, state) = (connection.share(), Arc::clone(state));
        spawn_blocking(request, move || {
            connection.volume().map_err(|error| error.errno)?.pass(|| {
                let id = ptr::from_ref(&self).addr();
                self.begin(&state, id);
                let result = Errno::check(result(self.call()));
                self.end(id, result.err());
                result
            })
        })
        .await?
    }

    /// For a write with `O_DSYNC` a brick syncs the whole file, so that write gets the error of any other.
    fn syncs(self) -> bool {
        matches!(self.1, Operation::Sync | Operation::Write(_, libc::O_DSYNC))
    }

    fn begin(self, state: &Arc<State>, id: usize) {
        if self.syncs() {
            State::begin_sync(state, id, matches!(self.1, Operation::Write(..)));
        }
    }

    fn end(self, id: usize, error: Option<Errno>) {
        if self.syncs() {
            State::end_sync(id, error);
        }
    }

    /// Starts the operation, which completes the token `data`.
    fn submit(self, data: *mut c_void) -> ssize_t {
        let (fd, written) = (self.0.as_ptr(), if self.syncs() { synced } else { completed });
        let ret = match self.1 {
            // SAFETY: the descriptor and the memory are valid (type invariant).
            Operation::Read(Vector { elements, count, offset }, flags) => unsafe {
                glfs_preadv_async(fd, elements, count, offset, flags, Some(completed), data)
            },
            // SAFETY: as above.
            Operation::Write(Vector { elements, count, offset }, flags) => unsafe {
                glfs_pwritev_async(fd, elements, count, offset, flags, Some(written), data)
            },
            // SAFETY: as above.
            Operation::Sync => unsafe { glfs_fsync_async(fd, Some(synced), data) },
            // SAFETY: as above.
            Operation::Discard(range) => unsafe {
                glfs_discard_async(fd, range.offset(), range.len(), Some(completed), data)
            },
            // SAFETY: as above.
            Operation::Zero(range) => unsafe {
                glfs_zerofill_async(fd, range.offset(), range.bytes(), Some(completed), data)
            },
        };
        widen(ret)
    }

    /// Performs the operation. Blocks.
    fn call(self) -> ssize_t {
        let fd = self.0.as_ptr();
        match self.1 {
            // SAFETY: the descriptor and the memory are valid (type invariant).
            Operation::Read(Vector { elements, count, offset }, flags) => unsafe {
                glfs_preadv(fd, elements, count, offset, flags)
            },
            // SAFETY: as above.
            Operation::Write(Vector { elements, count, offset }, flags) => unsafe {
                glfs_pwritev(fd, elements, count, offset, flags)
            },
            // SAFETY: as above; the attributes are not wanted.
            Operation::Sync => widen(unsafe { glfs_fsync(fd, ptr::null_mut(), ptr::null_mut()) }),
            // SAFETY: as above.
            Operation::Discard(range) => widen(unsafe { glfs_discard(fd, range.offset(), range.len()) }),
            // SAFETY: as above.
            Operation::Zero(range) => widen(unsafe { glfs_zerofill(fd, range.offset(), range.bytes()) }),
        }
    }
}

fn widen(ret: c_int) -> ssize_t {
    ret.try_into().unwrap_or(-1)
}

/// The callback of every asynchronous call that syncs nothing. libgfapi calls it on one of its threads.
unsafe extern "C" fn completed(
    _fd: *mut glfs_fd,
    ret: ssize_t,
    _before: *mut glfs_stat,
    _after: *mut glfs_stat,
    data: *mut c_void,
) {
    let result = result(ret);
    Gate::complete(data.addr());
    // SAFETY: `data` is what `Request::submit` gave to the call.
    unsafe { Token::complete(data, result) }
}

/// The callback of the others. It records the result at once, without waiting for the request to resume.
unsafe extern "C" fn synced(
    _fd: *mut glfs_fd,
    ret: ssize_t,
    _before: *mut glfs_stat,
    _after: *mut glfs_stat,
    data: *mut c_void,
) {
    let result = result(ret);
    State::end_sync(data.addr(), Errno::check(result).err());
    Gate::complete(data.addr());
    // SAFETY: as above.
    unsafe { Token::complete(data, result) }
}

/// The result of a call: a count, or `-errno`. Reads `errno`, so it must directly follow the call.
pub(super) fn result(ret: ssize_t) -> i64 {
    if ret < 0 {
        return Errno::last().to_ret().into();
    }
    i64::try_from(ret).unwrap_or(i64::MAX)
}
