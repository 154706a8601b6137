// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads that belong to no request.

use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;

use libc::{iovec, ssize_t};
use once_cell::sync::OnceCell;

use super::file::File;
use super::gate::Gate;
use super::transfer::result;
use crate::errno::Errno;
use crate::host::{Buffer, unwind};
use crate::invariant::OrBroken;
use crate::sys::gfapi::{glfs_fd, glfs_preadv_async, glfs_stat};

/// Starts the reads of a file. Dropping this blocks until they have ended: the library drops the callback of
/// a read whose file is closed, and a close on the callback's thread would wait for itself.
#[derive(Debug)]
pub struct Fetcher {
    file: Arc<File>,
    /// `None` only during the drop.
    running: Option<Arc<Running>>,
    ended: Arc<OnceCell<()>>,
}

/// Sets its cell when the fetcher and all reads have dropped it.
#[derive(Debug)]
struct Running(Arc<OnceCell<()>>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.get_or_init(|| ());
    }
}

/// A read in flight. The library has the buffer's memory.
struct Fetch<F> {
    element: iovec,
    buffer: Buffer,
    ended: F,
    _running: Option<Arc<Running>>,
}

impl Fetcher {
    /// A fetcher without reads.
    #[must_use]
    pub fn new(file: Arc<File>) -> Self {
        let ended = Arc::default();
        Self { file, running: Some(Arc::new(Running(Arc::clone(&ended)))), ended }
    }

    /// The file that is read.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Reads up to `length` bytes from `offset` on into `buffer`. `ended` gets the buffer and the number of
    /// bytes, on any thread, and must not block.
    ///
    /// # Errors
    /// The library's; `EAGAIN` while the volume changes. Then `ended` is not called.
    pub fn read<F>(&self, offset: i64, length: usize, mut buffer: Buffer, ended: F) -> Result<(), Errno>
    where
        F: FnOnce(Result<(Buffer, usize), Errno>) + Send + 'static,
    {
        let volume = self.file.connection().volume().map_err(|error| error.errno)?;
        // SAFETY: the fetch owns the buffer, and nobody touches it until the callback.
        let span = unsafe { buffer.detached_span(length) }.or_broken()?;
        let element = iovec { iov_base: span.as_ptr().cast(), iov_len: length };
        let fetch = Box::into_raw(Box::new(Fetch { element, buffer, ended, _running: self.running.clone() }));
        let submitted = if volume.admit(fetch.addr()) {
            // SAFETY: the fetch is alive.
            let element = unsafe { ptr::addr_of!((*fetch).element) };
            let (fd, data) = (self.file.fd().as_ptr(), fetch.cast());
            // SAFETY: the file stays open, and the element and its memory stay valid, until the callback.
            let ret = unsafe { glfs_preadv_async(fd, element, 1, offset, 0, Some(fetched::<F>), data) };
            if ret < 0 { Err(Errno::last()) } else { Ok(()) }
        } else {
            Err(Errno::EAGAIN)
        };
        submitted.inspect_err(|_| {
            Gate::complete(fetch.addr());
            // SAFETY: the library has not taken the fetch.
            drop(unsafe { Box::from_raw(fetch) });
        })
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        self.running = None;
        if self.ended.get().is_none() {
            let _call = self.file.begin_wait();
            self.ended.wait();
        }
    }
}

/// libgfapi calls this on one of its threads.
unsafe extern "C" fn fetched<F: FnOnce(Result<(Buffer, usize), Errno>)>(
    _fd: *mut glfs_fd,
    ret: ssize_t,
    _before: *mut glfs_stat,
    _after: *mut glfs_stat,
    data: *mut c_void,
) {
    let count = Errno::check(result(ret));
    Gate::complete(data.addr());
    // SAFETY: `data` is the box of `Fetcher::read`, and the library calls back once.
    let Fetch { element, buffer, ended, _running } = *unsafe { Box::from_raw(data.cast::<Fetch<F>>()) };
    let length = |count| usize::try_from(count).ok().filter(|length| *length <= element.iov_len);
    let read = count.and_then(|count| Ok((buffer, length(count).ok_or(Errno::EIO)?)));
    drop(unwind::catch(|| ended(read)));
}
