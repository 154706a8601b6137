// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One child of a node: its properties, and operations that run in the request's own coroutine.

use std::ffi::{CStr, c_char, c_int};
use std::ptr::{self, NonNull};
use std::time::Duration;

use crate::errno::Errno;
use crate::host::error::HostError;
use crate::host::qemu::{Flags, take_string};
use crate::iov::GuestPart;
use crate::range::ByteRange;
use crate::sys::host as raw;
use crate::sys::host::{BdrvChild, BlockDriverState, QbrChildIo, QbrFlags};

/// A child, as an opaque handle. Valid from attach to detach; QEMU does neither while a request is in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Child(NonNull<BdrvChild>);

// SAFETY: the pointer is only passed to QEMU, whose functions accept it on every thread that runs callbacks.
unsafe impl Send for Child {}
// SAFETY: as above.
unsafe impl Sync for Child {}

/// Identifies the image of a child. The value changes when another node replaces the child's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageId(usize);

/// The arguments of a truncate.
#[derive(Debug, Clone, Copy)]
pub struct NewLength {
    /// The new length in bytes.
    pub bytes: i64,
    /// Whether the child must have exactly this length; otherwise it may be longer.
    pub exact: bool,
    /// A `PreallocMode`.
    pub preallocation: u32,
    /// Request flags.
    pub flags: u32,
}

/// Permissions (`BLK_PERM_*`) on a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permissions {
    /// The permissions that the parent takes.
    pub wanted: u64,
    /// The permissions that the parent allows other users of the child's node.
    pub shared: u64,
}

/// A drained section of a child. The drop ends the section, also during a panic.
struct DrainedSection(Child);

impl DrainedSection {
    fn begin(child: Child) -> Self {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_drained_begin(child.as_raw()) }
        Self(child)
    }
}

impl Drop for DrainedSection {
    fn drop(&mut self) {
        // SAFETY: `begin` has started the section, and the child is still attached.
        unsafe { raw::qbr_host_child_drained_end(self.0.as_raw()) }
    }
}

impl Child {
    /// Wraps a child that QEMU has attached.
    ///
    /// # Safety
    /// `child` stays attached as long as the wrapper is used.
    #[must_use]
    pub unsafe fn from_raw(child: NonNull<BdrvChild>) -> Self {
        Self(child)
    }

    /// The handle for C.
    #[must_use]
    pub fn as_raw(self) -> *mut BdrvChild {
        self.0.as_ptr()
    }

    /// The name that the parent has for the child, such as "children.0".
    #[must_use]
    pub fn name(self) -> String {
        // SAFETY: valid by the constructor's contract.
        let name = unsafe { raw::qbr_host_child_name(self.as_raw()) };
        // SAFETY: the string is valid as long as the child.
        unsafe { copy_string(name) }
    }

    /// The name of the child's node.
    #[must_use]
    pub fn node_name(self) -> String {
        // SAFETY: valid by the constructor's contract.
        let name = unsafe { raw::qbr_host_child_node_name(self.as_raw()) };
        // SAFETY: the string is valid until the next graph change.
        unsafe { copy_string(name) }
    }

    /// The absolute file name or the URI of the child's image. Main loop.
    #[must_use]
    pub fn filename(self) -> String {
        // SAFETY: valid by the constructor's contract.
        let name = unsafe { raw::qbr_host_child_filename(self.as_raw()) };
        // SAFETY: the service passes the ownership of the string to its caller.
        unsafe { take_string(name) }.unwrap_or_default().to_string_lossy().into_owned()
    }

    /// The length of the child's node in bytes, as the block layer has cached it: a multiple of 512. Does no
    /// I/O.
    #[must_use]
    pub fn known_length(self) -> i64 {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_length(self.as_raw()) }
    }

    /// The identity of the child's current image.
    #[must_use]
    pub fn image_id(self) -> ImageId {
        // SAFETY: valid by the constructor's contract.
        ImageId(unsafe { raw::qbr_host_child_image(self.as_raw()) }.addr())
    }

    /// The request flags that the child's node supports.
    #[must_use]
    pub fn flags(self) -> Flags {
        let mut flags = QbrFlags::default();
        // SAFETY: valid by the constructor's contract; `flags` is a local variable.
        unsafe { raw::qbr_host_child_flags(self.as_raw(), &raw mut flags) }
        Flags { write: flags.write, zero: flags.zero, truncate: flags.truncate }
    }

    /// Whether the parent currently has the write permission on the child.
    #[must_use]
    pub fn may_be_written(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_may_be_written(self.as_raw()) }
    }

    /// Whether the parent currently has the permission to resize the child, and so to write beyond its end.
    #[must_use]
    pub fn may_grow(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_may_grow(self.as_raw()) }
    }

    /// Whether the child's node, or a node below it, is a replication node.
    #[must_use]
    pub fn is_replication(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_is_replication(self.as_raw()) }
    }

    /// Allows reads of a child that was opened for its properties only, if that is possible. Returns whether
    /// the child can be read. In the parent's open.
    #[must_use]
    pub fn allow_reads(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_allow_reads(self.as_raw()) }
    }

    /// Whether the child's data is reached through anything but files and devices of this host. Main loop, or
    /// in a request.
    #[must_use]
    pub fn is_remote(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_is_remote(self.as_raw()) }
    }

    /// Whether an NBD node below the child repeats requests after it has reconnected, instead of failing
    /// them. Main loop, or in a request.
    #[must_use]
    pub fn hides_reconnects(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_hides_reconnects(self.as_raw()) }
    }

    /// Whether the child's server can lose its cache without any request failing. Main loop, or in a request.
    #[must_use]
    pub fn hides_crashes(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        self.hides_reconnects() || unsafe { raw::qbr_host_child_is_on_gluster(self.as_raw()) }
    }

    /// Ends the child's NBD connection for good, so that its operations in flight fail. Returns false if the
    /// child has no such connection. Main loop, outside of coroutines.
    #[must_use]
    pub fn yank(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_yank(self.as_raw()) }
    }

    /// Ends the child's current NBD connection, if the caller's operation is the only one in flight. The
    /// child connects again later. Returns whether a connection was ended. In the request that has started
    /// the operation.
    #[must_use]
    pub fn disconnect(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_disconnect(self.as_raw()) }
    }

    /// Whether a format that caches its tables, such as qcow2, is above a remote node.
    #[must_use]
    pub fn has_remote_format(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_has_remote_format(self.as_raw()) }
    }

    /// Has the kernel discard the requests that the server of an NBD child has not received, when the current
    /// connection is closed, the process dies, or the server's host is unreachable for `timeout`. Returns
    /// whether the connection has that timeout. If the host answers, but its server has stopped reading, the
    /// timeout is off until the next call. In a request, while the child has no other operation that could
    /// make it reconnect.
    pub fn set_socket_options(self, timeout: Duration) -> bool {
        let milliseconds = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_set_socket_options(self.as_raw(), milliseconds) }
    }

    /// Ends the connection of an NBD child whose server has stopped reading, and discards what the server has
    /// not received. In a request that has an operation in flight on the child.
    pub fn reset_if_stalled(self) {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_reset_if_stalled(self.as_raw()) }
    }

    /// Whether the child's node, or a node below it, has `cache.no-flush`.
    #[must_use]
    pub fn ignores_flushes(self) -> bool {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_ignores_flushes(self.as_raw()) }
    }

    /// Turns `cache.no-flush` off for these nodes. In the parent's open.
    pub fn allow_flushes(self) {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_allow_flushes(self.as_raw()) }
    }

    /// The alignment in bytes that the child's node needs for fast write-zeroes, if it supports them.
    #[must_use]
    pub fn zero_alignment(self) -> u32 {
        // SAFETY: valid by the constructor's contract.
        unsafe { raw::qbr_host_child_zero_alignment(self.as_raw()) }
    }

    /// Whether this child points to `node`, and `node` has no other parent.
    #[must_use]
    pub fn is_only_parent_of(self, node: NonNull<BlockDriverState>) -> bool {
        // SAFETY: valid by the constructor's contract; the caller got the node from QEMU.
        unsafe { raw::qbr_host_child_is_only_parent_of(self.as_raw(), node.as_ptr()) }
    }

    /// Runs `work` while the child's node and all nodes above it are drained. `work` must not detach the
    /// child. Call this in the main loop, which may process events meanwhile.
    pub fn drained<T>(self, work: impl FnOnce() -> T) -> T {
        let _section = DrainedSection::begin(self);
        work()
    }

    /// Reads into guest memory. The coroutine may sleep.
    ///
    /// # Errors
    /// The child's.
    #[inline]
    pub fn read(self, to: GuestPart<'_>, range: ByteRange) -> Result<(), Errno> {
        let (qiov, skip) = to.as_raw();
        // SAFETY: child and vector are valid until the call returns, and the block layer stays within the
        // vector.
        to_result(unsafe {
            raw::qbr_host_child_read(self.as_raw(), range.offset(), range.bytes(), qiov, skip, 0)
        })
    }

    /// Writes guest memory. The coroutine may sleep.
    ///
    /// # Errors
    /// The child's.
    #[inline]
    pub fn write(self, from: GuestPart<'_>, range: ByteRange, flags: u32) -> Result<(), Errno> {
        let (qiov, skip) = from.as_raw();
        // SAFETY: as in `read`.
        to_result(unsafe {
            raw::qbr_host_child_write(self.as_raw(), range.offset(), range.bytes(), qiov, skip, flags)
        })
    }

    /// Writes zeroes. The coroutine may sleep.
    ///
    /// # Errors
    /// The child's.
    pub fn write_zeroes(self, range: ByteRange, flags: u32) -> Result<(), Errno> {
        let mut io = QbrChildIo { op: raw::QBR_CHILD_WRITE_ZEROES, flags, ..range_io(range) };
        self.run(&mut io).map(drop)
    }

    /// Whether the start of the range is allocated in the child's backing chain above `base`, and for how
    /// many bytes the answer holds. The coroutine may sleep.
    ///
    /// # Errors
    /// The child's.
    pub fn allocated_above(self, base: Self, range: ByteRange) -> Result<(bool, i64), Errno> {
        let mut pnum = 0;
        let mut io = QbrChildIo {
            op: raw::QBR_CHILD_ALLOCATED_ABOVE,
            base: base.as_raw(),
            pnum: &raw mut pnum,
            ..range_io(range)
        };
        let answer = self.run(&mut io)?;
        Ok((answer > 0, pnum))
    }

    /// The child's length in bytes. The coroutine may sleep.
    ///
    /// # Errors
    /// The child's.
    pub fn length(self) -> Result<i64, Errno> {
        self.run(&mut QbrChildIo { op: raw::QBR_CHILD_LENGTH, ..QbrChildIo::default() })
    }

    /// Sets the child's length. The coroutine may sleep.
    ///
    /// # Errors
    /// The child's errno and message.
    pub fn truncate(self, length: NewLength) -> Result<(), (Errno, HostError)> {
        let mut error = ptr::null_mut();
        let mut io = QbrChildIo {
            op: raw::QBR_CHILD_TRUNCATE,
            flags: length.flags,
            offset: length.bytes,
            errp: &raw mut error,
            preallocation: length.preallocation,
            exact: length.exact,
            ..QbrChildIo::default()
        };
        let result = self.run(&mut io);
        // SAFETY: the service passes the ownership of any error to its caller.
        let error = unsafe { HostError::from_raw(error) };
        result.map(drop).map_err(|errno| (errno, error))
    }

    /// Runs an operation in the calling coroutine.
    fn run(self, io: &mut QbrChildIo) -> Result<i64, Errno> {
        io.child = self.as_raw();
        // SAFETY: `io` and all that it points to are valid until the call returns.
        Errno::check(unsafe { raw::qbr_host_child_run(ptr::from_mut(io)) })
    }
}

/// Converts the return value of a read or write.
#[inline]
fn to_result(ret: c_int) -> Result<(), Errno> {
    if ret >= 0 {
        return Ok(());
    }
    Err(to_errno(ret))
}

/// A separate function keeps the error path out of the inlined fast path.
#[cold]
fn to_errno(ret: c_int) -> Errno {
    Errno::from_code(ret.saturating_neg())
}

/// A descriptor with only the offset and length set.
fn range_io(range: ByteRange) -> QbrChildIo {
    QbrChildIo { offset: range.offset(), bytes: range.bytes(), ..QbrChildIo::default() }
}

/// A copy of a string from C; NULL is empty.
///
/// # Safety
/// `text` is NULL or a valid string.
unsafe fn copy_string(text: *const c_char) -> String {
    if text.is_null() {
        return String::new();
    }
    // SAFETY: the caller's promise.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}
