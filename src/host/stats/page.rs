// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The memory of a node's statistics: a sealed memfd, which root and the process' own user find in
//! `/proc/PID/fd`.

use std::fs::File;
use std::os::fd::{AsRawFd, FromRawFd};
use std::ptr::{self, NonNull};
use std::time::{Duration, SystemTime};

use super::layout::{Layout, SIZE};
use crate::range::as_u64;

/// A mapped [`Layout`].
///
/// # Invariants
/// `layout` is the start of a mapping of [`SIZE`] bytes, whose file nobody can shrink.
#[derive(Debug)]
pub(super) struct Page {
    layout: NonNull<Layout>,
    file: Option<File>,
    /// The file's time of access before any reader could see the page.
    created: Option<SystemTime>,
}

// SAFETY: a layout has only atomics.
unsafe impl Send for Page {}
// SAFETY: as above.
unsafe impl Sync for Page {}

impl Page {
    /// Zeroes. Without a file descriptor to spare the memory is private; without memory there is no page.
    pub(super) fn new() -> Option<Self> {
        let shared = create().and_then(|file| Self::map(Some(file))).filter(Self::seal);
        shared.or_else(|| Self::map(None))
    }

    fn map(file: Option<File>) -> Option<Self> {
        let (flags, descriptor) = match &file {
            Some(file) => (libc::MAP_SHARED, file.as_raw_fd()),
            None => (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS, -1),
        };
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping overlaps no existing memory.
        let base = unsafe { libc::mmap(ptr::null_mut(), SIZE, protection, flags, descriptor, 0) };
        // INVARIANT: `new` drops a page whose file can't be sealed.
        let layout = NonNull::new(base.cast()).filter(|_| base != libc::MAP_FAILED)?;
        Some(Self { layout, created: file.as_ref().and_then(accessed), file })
    }

    /// Lets only the mapping change the file. Returns whether that has succeeded.
    fn seal(&self) -> bool {
        const SEALS: i32 =
            libc::F_SEAL_SHRINK | libc::F_SEAL_GROW | libc::F_SEAL_FUTURE_WRITE | libc::F_SEAL_SEAL;
        // SAFETY: the file is open, and the call takes only numbers.
        self.file
            .as_ref()
            .is_some_and(|file| unsafe { libc::fcntl(file.as_raw_fd(), libc::F_ADD_SEALS, SEALS) } == 0)
    }

    /// Whether another process can read the page.
    pub(super) fn is_shared(&self) -> bool {
        self.file.is_some()
    }

    /// How long ago a process has last read the file; `None` if none has.
    pub(super) fn since_read(&self) -> Option<Duration> {
        accessed(self.file.as_ref()?).filter(|time| Some(*time) != self.created)?.elapsed().ok()
    }

    #[inline]
    pub(super) fn layout(&self) -> &Layout {
        // SAFETY: the mapping is page-aligned and large enough (type invariant). Any bytes are a valid
        // layout, which has only atomics.
        unsafe { self.layout.as_ref() }
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // SAFETY: this value owns the mapping (type invariant), and no reference to the layout outlives it.
        unsafe { libc::munmap(self.layout.as_ptr().cast(), SIZE) };
    }
}

/// The kernel updates this time at each read of a memfd.
fn accessed(file: &File) -> Option<SystemTime> {
    file.metadata().and_then(|metadata| metadata.accessed()).ok()
}

/// A memfd of [`SIZE`] bytes.
fn create() -> Option<File> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a local variable.
    unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &raw mut limit) };
    // Beyond `ulimit -f` the process would get SIGXFSZ.
    if limit.rlim_cur < as_u64(SIZE) {
        return None;
    }
    let flags = libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING;
    // SAFETY: the name is a string.
    let descriptor = unsafe { libc::memfd_create(c"qemu-block-rs".as_ptr(), flags) };
    // SAFETY: the descriptor is new, and nobody else owns it.
    let file = (descriptor >= 0).then(|| unsafe { File::from_raw_fd(descriptor) })?;
    // Without overcommit, the first access to a page that is not allocated could end the process with SIGBUS.
    // SAFETY: the file is open, and the call takes only numbers.
    (unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, SIZE.try_into().ok()?) } == 0).then_some(file)
}
