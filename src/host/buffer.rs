// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A bounce buffer that can be lent to a library.

use std::mem::{self, ManuallyDrop};
use std::sync::atomic::{AtomicBool, Ordering};

use super::memory::Memory;
use super::pool::{Pool, PoolGuard, Pooled};
use super::request::Request;
use crate::errno::Errno;
use crate::invariant::{broken, check_within};
use crate::iov::Span;

/// Private memory for one request.
///
/// # Invariants
/// While the buffer is lent, only the library accesses its memory. If [`Lent::returned`] is never called, the
/// memory is leaked.
#[derive(Debug, Default)]
pub struct Buffer {
    memory: Memory,
    lent: AtomicBool,
}

impl Pooled for Buffer {
    fn new(count: usize, capacity: usize) -> Result<Self, Errno> {
        let bytes = count.checked_mul(capacity).ok_or(Errno::ENOMEM)?;
        Ok(Self { memory: Memory::new(bytes)?, lent: AtomicBool::new(false) })
    }

    fn count(&self) -> usize {
        usize::from(self.memory.bytes() > 0 && !self.lent.load(Ordering::Relaxed))
    }

    fn footprint(&self) -> usize {
        self.memory.bytes()
    }
}

impl Pool<Buffer> {
    /// One buffer of at least `bytes` bytes. Waits while other requests use too much memory.
    ///
    /// # Errors
    /// `ENOMEM`; `EINVAL` for more than 2 GiB.
    pub async fn borrow(&self, rq: &Request, bytes: usize) -> Result<PoolGuard<'_, Buffer>, Errno> {
        match self.try_acquire(1, bytes)? {
            Some(buffer) => Ok(buffer),
            None => self.acquire(rq, 1, bytes).await,
        }
    }
}

impl Buffer {
    /// A buffer of `bytes` bytes that belongs to no pool.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub fn with_length(bytes: usize) -> Result<Self, Errno> {
        Self::new(1, bytes)
    }

    /// Lends the memory to operations that are about to be submitted.
    pub fn lend(&mut self) -> Lent<'_> {
        self.lent.store(true, Ordering::Relaxed);
        Lent(self)
    }

    /// The first `length` bytes, for an operation that owns the buffer; `None` if the buffer is shorter.
    ///
    /// # Safety
    /// The buffer is neither accessed nor dropped while the span is in use. It may be moved.
    #[must_use]
    pub unsafe fn detached_span(&mut self, length: usize) -> Option<Span<'static>> {
        // SAFETY: the range is within the mapping, which does not move; the caller promises the rest.
        (length <= self.memory.bytes())
            .then(|| unsafe { Span::from_raw(self.memory.base().as_ptr(), length) })
    }

    /// The mutable form of [`Buffer::bytes`].
    ///
    /// # Errors
    /// As for [`Buffer::bytes`].
    #[track_caller]
    pub fn bytes_mut(&mut self, at: usize, length: usize) -> Result<&mut [u8], Errno> {
        let start = self.start_of(at, length)?;
        #[expect(clippy::disallowed_methods, reason = "private memory")]
        // SAFETY: the range is within the mapping, which the kernel has zeroed. The buffer is borrowed
        // mutably, and not lent.
        Ok(unsafe { std::slice::from_raw_parts_mut(start, length) })
    }

    /// `length` bytes from offset `at`.
    ///
    /// # Errors
    /// `EIO` if the range exceeds the buffer, or the buffer is lent.
    #[track_caller]
    pub fn bytes(&self, at: usize, length: usize) -> Result<&[u8], Errno> {
        let start = self.start_of(at, length)?;
        #[expect(clippy::disallowed_methods, reason = "private memory")]
        // SAFETY: the range is within the mapping, which the kernel has zeroed. The buffer is not lent (type
        // invariant).
        Ok(unsafe { std::slice::from_raw_parts(start, length) })
    }

    /// The first byte of a range that may be accessed.
    #[track_caller]
    fn start_of(&self, at: usize, length: usize) -> Result<*mut u8, Errno> {
        check_within(at, length, self.memory.bytes())?;
        if self.lent.load(Ordering::Relaxed) {
            return Err(broken());
        }
        Ok(self.memory.base().as_ptr().wrapping_add(at))
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if *self.lent.get_mut() {
            // A library may still access the memory.
            let _leaked = ManuallyDrop::new(mem::take(&mut self.memory));
        }
    }
}

/// A buffer that a library may access.
#[derive(Debug)]
#[must_use = "what isn't given back is leaked"]
pub struct Lent<'a>(&'a mut Buffer);

impl Lent<'_> {
    /// `length` bytes from offset `at`.
    ///
    /// # Errors
    /// `EIO` if the range exceeds the buffer.
    #[track_caller]
    pub fn span(&self, at: usize, length: usize) -> Result<Span<'_>, Errno> {
        check_within(at, length, self.0.memory.bytes())?;
        let start = self.0.memory.base().as_ptr().wrapping_add(at);
        // SAFETY: the range is within the mapping, which stays valid until `returned` finds no operation in
        // flight, or is leaked.
        Ok(unsafe { Span::from_raw(start, length) })
    }

    /// Waits until `rq` has no operation in flight, and makes the buffer accessible again.
    pub async fn returned(self, rq: &Request) {
        rq.wait_all().await;
        if !rq.in_flight() {
            self.0.lent.store(false, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::block_on;
    use crate::invariant::breaks;

    #[test]
    fn range_beyond_the_buffer_is_an_error() {
        let mut buffer = Buffer::with_length(8).unwrap();
        buffer.bytes_mut(6, 2).unwrap().fill(1);
        assert_eq!(buffer.bytes(5, 3), Ok([0, 1, 1].as_slice()));
        for (at, length) in [(6, 3), (9, 0), (usize::MAX, 2)] {
            assert!(breaks(|| buffer.bytes(at, length)));
            assert!(breaks(|| buffer.bytes_mut(at, length)));
        }
    }

    #[test]
    fn access_to_a_lent_buffer_is_an_error() {
        let mut buffer = Buffer::with_length(8).unwrap();
        drop(buffer.lend());
        assert!(breaks(|| buffer.bytes(0, 8)));
        assert!(breaks(|| buffer.bytes_mut(0, 8)));
        block_on(async |rq| buffer.lend().returned(rq).await).unwrap();
        assert!(buffer.bytes(0, 8).is_ok());
    }
}
