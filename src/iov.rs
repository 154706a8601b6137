// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Guest memory, as pointers and lengths that are only ever passed on.
//!
//! The guest may rewrite its memory at any moment, so this module never hands out a slice of that memory or a
//! reference into it.

use std::marker::PhantomData;
use std::ptr::NonNull;

use libc::iovec;

use crate::errno::Errno;
use crate::invariant::{OrBroken, check_within};
use crate::sys::host::{QEMUIOVector, qbr_host_qiov_elements, qbr_host_qiov_zero};

/// The memory of one request: QEMU's vector, borrowed for the request's life.
///
/// # Invariants
/// The vector and the memory it names stay valid for `'rq`, and `'rq` ends only after every operation of the
/// request has called back (`host::block_on` waits for them).
#[derive(Debug)]
pub struct GuestIov<'rq> {
    qiov: NonNull<QEMUIOVector>,
    elements: NonNull<iovec>,
    count: usize,
    bytes: usize,
    _request: PhantomData<&'rq ()>,
}

impl GuestIov<'_> {
    /// Wraps the vector that a callback received.
    ///
    /// # Safety
    /// `qiov` and the memory that it points to stay valid for the lifetime chosen by the caller.
    #[must_use]
    pub unsafe fn from_raw(qiov: NonNull<QEMUIOVector>) -> Self {
        let (mut count, mut bytes) = (0, 0);
        // SAFETY: the caller promises a valid vector; both out-pointers are local variables.
        let elements = unsafe { qbr_host_qiov_elements(qiov.as_ptr(), &raw mut count, &raw mut bytes) };
        let elements = NonNull::new(elements.cast_mut());
        if elements.is_none() {
            (count, bytes) = (0, 0);
        }
        Self { qiov, elements: elements.unwrap_or(NonNull::dangling()), count, bytes, _request: PhantomData }
    }

    /// Bytes that the vector can hold.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The elements, for a library call.
    #[must_use]
    pub fn as_ptr(&self) -> *const iovec {
        self.elements.as_ptr()
    }

    /// The vector itself, for the block layer.
    #[must_use]
    pub fn as_raw(&self) -> *mut QEMUIOVector {
        self.qiov.as_ptr()
    }

    /// The whole vector as a [`GuestPart`], for the block layer.
    #[must_use]
    pub fn part(&self) -> GuestPart<'_> {
        // INVARIANT: the part borrows `self`, so it can't outlive the vector.
        GuestPart { qiov: self.qiov, skip: 0, _request: PhantomData }
    }

    /// A writer that fills the vector from its start.
    #[must_use]
    pub fn writer(&self) -> IovWriter<'_> {
        IovWriter { iov: self, element: 0, skip: 0 }
    }

    /// How many elements there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Fills everything from byte `offset` on with zeroes.
    pub fn zero_from(&self, offset: usize) {
        let bytes = self.bytes.saturating_sub(offset);
        if bytes > 0 {
            // SAFETY: the vector is valid for 'rq (type invariant), and `offset + bytes` is its size.
            unsafe { qbr_host_qiov_zero(self.qiov.as_ptr(), offset, bytes) }
        }
    }

    /// The `length` bytes from byte `at` on, if they lie within one element.
    #[must_use]
    pub fn span(&self, at: usize, length: usize) -> Option<Span<'_>> {
        let mut at = at;
        for index in 0..self.count {
            let element = self.element(index);
            if at < element.iov_len {
                let fits = element.iov_len.saturating_sub(at) >= length;
                let start = element.iov_base.cast::<u8>().wrapping_add(at);
                // SAFETY: within an element, whose memory is valid for 'rq (type invariant).
                return fits.then(|| unsafe { Span::from_raw(start, length) });
            }
            at = at.saturating_sub(element.iov_len);
        }
        None
    }

    /// The element at `index`, which is below `count`.
    fn element(&self, index: usize) -> iovec {
        debug_assert!(index < self.count);
        // SAFETY: the callers stay below `count`, and the elements are valid for 'rq (type invariant).
        let element = unsafe { self.elements.as_ptr().add(index) };
        // SAFETY: as above; QEMU does not change the array while the request is in flight.
        unsafe { element.read() }
    }

    /// Copies `length` bytes from byte `at` on to `target`.
    ///
    /// # Errors
    /// `EIO` if the range exceeds the vector; then nothing is copied.
    ///
    /// # Safety
    /// `target` has room for `length` bytes, and nothing else accesses them during the call.
    #[track_caller]
    pub unsafe fn copy_out(&self, at: usize, target: *mut u8, length: usize) -> Result<(), Errno> {
        let mut done: usize = 0;
        for (start, bytes) in self.parts(at, length)? {
            // SAFETY: `bytes` fits in both; private memory and the guest's don't overlap. The guest may race
            // with us, as with any device.
            unsafe { target.wrapping_add(done).copy_from_nonoverlapping(start, bytes) }
            done = done.saturating_add(bytes);
        }
        Ok(())
    }

    /// Fills `target` with a copy of the bytes from byte `at` on.
    ///
    /// # Errors
    /// As for [`GuestIov::copy_out`].
    #[track_caller]
    pub fn copy_to(&self, at: usize, target: &mut [u8]) -> Result<(), Errno> {
        // SAFETY: pointer and length come from one exclusively borrowed slice.
        unsafe { self.copy_out(at, target.as_mut_ptr(), target.len()) }
    }

    /// Fills `length` bytes from byte `at` on with `bytes`, padded with zeroes.
    ///
    /// # Errors
    /// As for [`GuestIov::copy_out`].
    #[track_caller]
    pub fn copy_in(&self, at: usize, bytes: &[u8], length: usize) -> Result<(), Errno> {
        let mut rest = bytes;
        for (start, part) in self.parts(at, length)? {
            let (now, later) = rest.split_at_checked(part).unwrap_or((rest, &[]));
            // SAFETY: within an element, whose memory is valid for 'rq (type invariant); as in `copy_out`.
            unsafe { start.copy_from_nonoverlapping(now.as_ptr(), now.len()) }
            let zeroes = part.saturating_sub(now.len());
            // SAFETY: as above.
            unsafe { start.wrapping_add(now.len()).write_bytes(0, zeroes) }
            rest = later;
        }
        Ok(())
    }

    /// The pieces of memory that hold `length` bytes from byte `at` on.
    #[track_caller]
    fn parts(&self, at: usize, length: usize) -> Result<impl Iterator<Item = (*mut u8, usize)> + '_, Errno> {
        check_within(at, length, self.bytes)?;
        let (mut skip, mut left) = (at, length);
        Ok((0..self.count).filter_map(move |index| {
            let element = self.element(index);
            let cut = skip.min(element.iov_len);
            skip = skip.saturating_sub(cut);
            let now = element.iov_len.saturating_sub(cut).min(left);
            left = left.saturating_sub(now);
            (now > 0).then(|| (element.iov_base.cast::<u8>().wrapping_add(cut), now))
        }))
    }

    /// The elements without their first `skip` bytes: what is left to do after a short transfer.
    ///
    /// Allocates, and is therefore for the rare case only. `None` if memory is short.
    #[must_use]
    pub fn remainder(&self, skip: usize) -> Option<Vec<iovec>> {
        let mut rest = Vec::new();
        rest.try_reserve_exact(self.count).ok()?;
        let mut skip = skip;
        for index in 0..self.count {
            let element = self.element(index);
            let cut = skip.min(element.iov_len);
            skip = skip.saturating_sub(cut);
            let iov_len = element.iov_len.saturating_sub(cut);
            if iov_len > 0 {
                rest.push(iovec { iov_base: element.iov_base.wrapping_byte_add(cut), iov_len });
            }
        }
        Some(rest)
    }
}

/// QEMU's vector of one request and an offset into it. Rust only passes both on to the block layer.
///
/// # Invariants
/// As for [`GuestIov`].
#[derive(Debug, Clone, Copy)]
pub struct GuestPart<'rq> {
    qiov: NonNull<QEMUIOVector>,
    skip: usize,
    _request: PhantomData<&'rq ()>,
}

impl GuestPart<'_> {
    /// Wraps the vector that a callback received. The request's data begins at byte `skip` of the vector.
    ///
    /// # Safety
    /// As for [`GuestIov::from_raw`].
    #[must_use]
    pub unsafe fn from_raw(qiov: NonNull<QEMUIOVector>, skip: usize) -> Self {
        Self { qiov, skip, _request: PhantomData }
    }

    /// This part without its first `bytes` bytes.
    #[must_use]
    pub fn after(self, bytes: usize) -> Self {
        Self { skip: self.skip.saturating_add(bytes), ..self }
    }

    /// The vector, and the offset in bytes at which this part begins.
    #[must_use]
    pub fn as_raw(self) -> (*mut QEMUIOVector, usize) {
        (self.qiov.as_ptr(), self.skip)
    }
}

/// Contiguous memory that may be lent to a library until the request ends.
#[derive(Debug, Clone, Copy)]
pub struct Span<'rq> {
    start: *mut u8,
    length: usize,
    _request: PhantomData<&'rq ()>,
}

impl Span<'_> {
    /// Wraps memory.
    ///
    /// # Safety
    /// The memory stays valid for the lifetime chosen by the caller, and until every operation that uses it
    /// has called back.
    #[must_use]
    pub unsafe fn from_raw(start: *mut u8, length: usize) -> Self {
        Self { start, length, _request: PhantomData }
    }

    /// The span for another thread, or for a callback.
    ///
    /// # Safety
    /// The memory stays valid as long as the result is used.
    #[must_use]
    pub unsafe fn detach(&self) -> DetachedSpan {
        DetachedSpan(Span { start: self.start, length: self.length, _request: PhantomData })
    }

    /// The first byte, for a library call.
    #[must_use]
    pub fn as_ptr(&self) -> *mut u8 {
        self.start
    }

    /// How many bytes there are.
    #[must_use]
    pub fn length(&self) -> usize {
        self.length
    }

    /// The `length` bytes from byte `at` on; `None` if they reach beyond the span.
    #[must_use]
    pub fn part(&self, at: usize, length: usize) -> Option<Self> {
        let fits = at.checked_add(length).is_some_and(|end| end <= self.length);
        fits.then(|| Self { start: self.start.wrapping_add(at), length, _request: PhantomData })
    }

    /// A copy of the bytes as they are now; `None` if memory is short.
    #[must_use]
    pub fn to_vec(&self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(self.length).ok()?;
        let target: *mut u8 = bytes.as_mut_ptr();
        // SAFETY: source and target have `length` bytes, and the target is newly allocated. The guest may
        // race with us, as with any device.
        unsafe { target.copy_from_nonoverlapping(self.start, self.length) }
        // SAFETY: the copy above has initialised `length` bytes.
        unsafe { bytes.set_len(self.length) }
        Some(bytes)
    }

    /// Fills `target` with the first bytes of the span.
    ///
    /// # Errors
    /// `EIO` if the span is shorter; then nothing is copied.
    #[track_caller]
    pub fn copy_to(&self, target: &mut [u8]) -> Result<(), Errno> {
        check_within(0, target.len(), self.length)?;
        // SAFETY: source and target have that many bytes, and a span is never a Rust slice. The guest may
        // race with us, as with any device.
        unsafe { target.as_mut_ptr().copy_from_nonoverlapping(self.start, target.len()) }
        Ok(())
    }

    /// Whether all bytes are zeroes now.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        static ZEROES: [u8; 4096] = [0; 4096];
        (0..self.length).step_by(ZEROES.len()).all(|at| {
            let (start, length) =
                (self.start.wrapping_add(at), self.length.saturating_sub(at).min(ZEROES.len()));
            // SAFETY: both ranges have at least `length` bytes. The guest may race with us, as with any
            // device.
            unsafe { libc::memcmp(start.cast_const().cast(), ZEROES.as_ptr().cast(), length) == 0 }
        })
    }

    /// Fills everything from byte `from` on with zeroes.
    pub fn zero_from(&self, from: usize) {
        let rest = self.length.saturating_sub(from);
        // SAFETY: the range is within the span, which is valid (constructor). Only the guest may access the
        // memory concurrently.
        unsafe { self.start.wrapping_add(from.min(self.length)).write_bytes(0, rest) }
    }
}

/// A [`Span`] whose lifetime the compiler does not check.
#[derive(Debug)]
pub struct DetachedSpan(Span<'static>);

// SAFETY: a span is only accessed through raw pointers, on any thread.
unsafe impl Send for DetachedSpan {}

impl DetachedSpan {
    /// The memory.
    #[must_use]
    pub fn span(&self) -> Span<'_> {
        self.0
    }
}

/// Memory that a read fills: a guest's vector, or a contiguous buffer.
#[derive(Debug, Clone, Copy)]
pub enum ReadMemory<'a> {
    /// The guest's vector.
    Guest(&'a GuestIov<'a>),
    /// A buffer of the driver, or a contiguous piece of guest memory.
    Buffer(Span<'a>),
}

impl ReadMemory<'_> {
    /// The `length` bytes from byte `at` on, if they are contiguous.
    #[must_use]
    pub fn span(&self, at: usize, length: usize) -> Option<Span<'_>> {
        match self {
            Self::Guest(iov) => iov.span(at, length),
            Self::Buffer(span) => span.part(at, length),
        }
    }

    /// Fills `length` bytes from byte `at` on with `bytes`, padded with zeroes.
    ///
    /// # Errors
    /// `EIO` if the range exceeds the memory; then nothing is copied.
    #[track_caller]
    pub fn copy_in(&self, at: usize, bytes: &[u8], length: usize) -> Result<(), Errno> {
        match self {
            Self::Guest(iov) => iov.copy_in(at, bytes, length),
            Self::Buffer(span) => {
                let part = span.part(at, length).or_broken()?;
                let there = bytes.get(..length).unwrap_or(bytes);
                // SAFETY: the part has `length` bytes, and `there` has no more. They don't overlap: a buffer
                // that is lent out as a span can't also be borrowed as a slice.
                unsafe { part.start.copy_from_nonoverlapping(there.as_ptr(), there.len()) }
                part.zero_from(there.len());
                Ok(())
            }
        }
    }
}

/// A cursor that fills a vector sequentially.
#[derive(Debug)]
pub struct IovWriter<'rq> {
    iov: &'rq GuestIov<'rq>,
    /// The index of the current element; `skip` of its bytes are filled.
    element: usize,
    skip: usize,
}

impl IovWriter<'_> {
    /// Appends `bytes`.
    ///
    /// # Errors
    /// `EIO` if the vector ends first.
    #[track_caller]
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), Errno> {
        while !bytes.is_empty() && self.element < self.iov.count {
            let element = self.iov.element(self.element);
            let room = element.iov_len.saturating_sub(self.skip);
            let (now, later) = bytes.split_at_checked(room).unwrap_or((bytes, &[]));
            let target = element.iov_base.cast::<u8>().wrapping_add(self.skip);
            // SAFETY: `now` fits in the rest of the element, whose memory is valid for 'rq. No slice refers
            // to that memory, so the two don't overlap. The guest may race with us, as with any device.
            unsafe { target.copy_from_nonoverlapping(now.as_ptr(), now.len()) }
            bytes = later;
            self.skip = self.skip.saturating_add(now.len());
            if self.skip == element.iov_len {
                (self.element, self.skip) = (self.element.saturating_add(1), 0);
            }
        }
        bytes.is_empty().then_some(()).or_broken()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::breaks;

    /// Calls `test` with a vector of two elements that has `abcdef`. Returns the bytes afterwards.
    fn with_iov(test: impl FnOnce(&GuestIov<'_>)) -> [u8; 6] {
        let mut memory = *b"abcdef";
        let start = memory.as_mut_ptr();
        let mut elements = [0, 3].map(|at| iovec { iov_base: start.wrapping_add(at).cast(), iov_len: 3 });
        let elements = NonNull::from(&mut elements).cast();
        test(&GuestIov { qiov: NonNull::dangling(), elements, count: 2, bytes: 6, _request: PhantomData });
        memory
    }

    #[test]
    fn copy_from_beyond_the_memory_fails_and_copies_nothing() {
        with_iov(|iov| {
            let mut target = [0; 4];
            assert!(breaks(|| iov.copy_to(3, &mut target)));
            assert!(breaks(|| iov.span(0, 3).unwrap().copy_to(&mut target)));
            assert_eq!(target, [0; 4]);
            assert_eq!((iov.copy_to(2, &mut target), &target), (Ok(()), b"cdef"));
        });
    }

    #[test]
    fn copy_to_beyond_the_memory_fails_and_copies_nothing() {
        let memory = with_iov(|iov| {
            assert_eq!(iov.copy_in(2, b"XY", 4), Ok(()));
            for memory in [ReadMemory::Guest(iov), ReadMemory::Buffer(iov.span(0, 3).unwrap())] {
                assert!(breaks(|| memory.copy_in(1, b"Z", 6)));
            }
        });
        assert_eq!(&memory, b"abXY\0\0");
    }

    #[test]
    fn writer_fails_at_the_end_of_the_vector() {
        with_iov(|iov| {
            let mut writer = iov.writer();
            assert_eq!(writer.write(b"UVWXYZ"), Ok(()));
            assert!(breaks(|| writer.write(b"!")));
        });
    }
}
