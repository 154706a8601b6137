// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Exports of the gluster driver: the callbacks of `struct BlockDriver`, in their order there.

use std::ffi::{CStr, c_char, c_int, c_uint};

use super::arg;
use super::guard::{self, Explain};
use super::out;
use super::reopen;
use crate::abi::{
    QBR_O_NO_FLUSH, QBR_O_NOCACHE, QBR_O_RDWR, QBR_PERM_WRITE, QBR_PREALLOC_FALLOC, QBR_PREALLOC_FULL,
    QBR_PREALLOC_METADATA, QBR_PREALLOC_OFF, QBR_REQ_FUA, QBR_REQ_MAY_UNMAP, QBR_WANT_ZERO,
};
use crate::driver::gluster::{
    self, Access, Error as GlusterError, Gluster, Preallocation, Truncate, Writing,
};
use crate::errno::Errno;
use crate::host::Flags;
use crate::host::options::{CreateOpts, from_create_options, take_from_qdict};
use crate::host::qemu::{Bs, Reopen};
use crate::host::stats::{RequestKind, Stats};
use crate::iov::GuestIov;
use crate::range::ByteRange;
use crate::sys::host::{
    BDRVReopenState, BlockDriverState, BlockdevCreateOptions, Error, QDict, QEMUIOVector, QbrLimits, QemuOpts,
};

/// The options that the driver takes. The block layer refuses any that are left over.
const RUNTIME_OPTIONS: [&CStr; 6] = [c"filename", c"debug", c"logfile", c"volume", c"path", c"server."];

/// The options that may be combined with a URI.
const URI_OPTIONS: [&CStr; 3] = [c"filename", c"debug", c"logfile"];

/// Several versions of Gluster fail with requests of 1 GiB and more.
const MAX_TRANSFER: i64 = 512 << 20;

impl Explain for GlusterError {
    fn hint(&self) -> Option<&str> {
        GlusterError::hint(self)
    }
}

/// Converts the flags of an open or a reopen.
fn access(flags: c_int) -> Access {
    Access {
        writable: flags & QBR_O_RDWR != 0,
        direct: flags & QBR_O_NOCACHE != 0,
        no_flush: flags & QBR_O_NO_FLUSH != 0,
    }
}

/// `.bdrv_open` (7.2: `.bdrv_file_open`). Opens the image that @options name, and removes the driver's
/// options from the dictionary. Main loop, not in a coroutine; blocks on the network. 0, or -errno with @errp
/// set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_open(
    bs: *mut BlockDriverState,
    options: *mut QDict,
    flags: c_int,
    errp: *mut *mut Error,
) -> c_int {
    let body = |bs: Bs, dict| {
        // SAFETY: the block layer lends the dictionary to this call, in the main loop.
        let mut map = unsafe { take_from_qdict(dict, &URI_OPTIONS) };
        if !map.contains("filename") {
            // Volume, path and servers are the alternative to a URI. With a URI they stay in the dictionary,
            // and the block layer refuses them.
            // SAFETY: as above.
            let members = unsafe { take_from_qdict(dict, &RUNTIME_OPTIONS) };
            map.extend(members);
        }
        let stats = Stats::new("gluster", &bs.name());
        let state = gluster::open(map, access(flags), &stats, |reason| bs.apply_auto_read_only(reason))?;
        bs.set_flags(Flags { write: QBR_REQ_FUA, zero: QBR_REQ_FUA | QBR_REQ_MAY_UNMAP, truncate: 0 });
        // SAFETY: the slot belongs to the node, and is NULL before open.
        unsafe { guard::store(bs.state(), state, stats) };
        Ok(())
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::open::<Gluster, GlusterError>(c"qbr_gluster_open", bs, options, errp, body) }
}

/// `.bdrv_reopen_prepare`. Opens the node's file again with the flags of the reopen. Ignores new servers.
/// Main loop; blocks on the network. 0, or -errno with @errp set and nothing to undo.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_reopen_prepare(
    state: *mut BDRVReopenState,
    _queue: *mut crate::abi::BlockReopenQueue,
    errp: *mut *mut Error,
) -> c_int {
    let open = |old: &Gluster, flags| {
        // SAFETY: the block layer passes a valid reopen.
        if let Some(options) = unsafe { Reopen::from_raw(arg::not_null(state)?) }.options() {
            // As in the C driver, other servers are accepted, and the node keeps its connection.
            // SAFETY: the block layer lends the dictionary to this call, in the main loop.
            drop(unsafe { take_from_qdict(options, &[c"server."]) });
        }
        gluster::reopen(old, access(flags))
    };
    // SAFETY: the block layer passes a valid reopen, and its errp.
    unsafe { reopen::prepare(c"qbr_gluster_reopen_prepare", state, errp, open) }
}

/// `.bdrv_reopen_commit`. The node uses its new file from here on. Main loop; the node is drained.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_reopen_commit(state: *mut BDRVReopenState) {
    let close = |bs: Bs, old: Gluster, new: &Gluster| old.close_for(new, || bs.name());
    // SAFETY: the block layer passes a valid reopen.
    unsafe { reopen::commit(c"qbr_gluster_reopen_commit", state, close) }
}

/// `.bdrv_reopen_abort`. Closes the file that prepare has opened. Main loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_reopen_abort(state: *mut BDRVReopenState) {
    // SAFETY: the block layer passes a valid reopen.
    unsafe { reopen::abort(c"qbr_gluster_reopen_abort", state, drop::<Gluster>) }
}

/// `.bdrv_close`. Closes the file; the connection ends in the background. Main loop; no request is in flight.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_close(bs: *mut BlockDriverState) {
    let body = |bs: Bs| {
        // SAFETY: open stored a node of this type, and no request uses it any more.
        let node = unsafe { guard::take_to_close::<Gluster>(bs.state()) };
        if let Some(node) = node {
            node.into_state().close(|| bs.name());
        }
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::call_with_bs::<Gluster>(c"qbr_gluster_close", bs, body) }
}

/// `.bdrv_dirname`. The URI of the image's directory, which the caller frees with `g_free()`. Main loop. NULL
/// with @errp set if no URI can name the directory.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_dirname(
    bs: *mut BlockDriverState,
    errp: *mut *mut Error,
) -> *mut c_char {
    let mut copy = std::ptr::null_mut();
    let body = || -> Result<c_int, GlusterError> {
        // SAFETY: the block layer passes a valid node.
        let directory = gluster::directory(unsafe { guard::state::<Gluster>(bs) }?)?;
        // SAFETY: the argument is a C string. GLib's allocator is the C library's.
        copy = unsafe { libc::strdup(directory.as_ptr()) };
        Ok(if copy.is_null() { Errno::ENOMEM.to_ret() } else { 0 })
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::call_errp::<Gluster, _>(c"qbr_gluster_dirname", bs, errp, body) };
    copy
}

/// `.bdrv_co_create`. Creates an image for blockdev-create. Coroutine; does not block. 0, or -errno with
/// @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_create(
    options: *mut BlockdevCreateOptions,
    errp: *mut *mut Error,
) -> c_int {
    let body = async |rq: &_| {
        // SAFETY: the block layer passes valid options.
        let map = unsafe { from_create_options(arg::not_null(options)?) };
        gluster::create(rq, gluster::parse_create_options(map)?).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid errp.
    unsafe { guard::create_errp::<GlusterError>(c"qbr_gluster_co_create", errp, body) }
}

/// `.bdrv_co_create_opts`. Creates an image for qemu-img create. Coroutine; does not block. 0, or -errno with
/// @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_create_opts(
    _drv: *mut crate::abi::BlockDriver,
    filename: *const c_char,
    opts: *mut QemuOpts,
    errp: *mut *mut Error,
) -> c_int {
    let body = async |rq: &_| {
        // SAFETY: the block layer passes a valid string.
        let uri = unsafe { arg::text(filename) }?;
        // SAFETY: the block layer passes valid options, for this call alone.
        let mut opts = unsafe { CreateOpts::from_raw(arg::not_null(opts)?) };
        let preallocation = opts.take(c"preallocation");
        let create = gluster::parse_create_opts(
            uri.to_bytes(),
            opts.take_size(c"size", 0),
            preallocation.as_deref(),
            opts.take(c"debug"),
            opts.take(c"logfile"),
        )?;
        gluster::create(rq, create).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid errp.
    unsafe { guard::create_errp::<GlusterError>(c"qbr_gluster_co_create_opts", errp, body) }
}

/// `.bdrv_co_truncate`. Sets the length to @offset bytes; @flags are ignored. With cache.direct=on and
/// sectors larger than QEMU's, the length is rounded up if necessary; if @exact is set, the call fails with
/// -EINVAL instead. Coroutine. 0, or -errno with @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_truncate(
    bs: *mut BlockDriverState,
    offset: i64,
    exact: bool,
    prealloc: c_uint,
    _flags: c_uint,
    errp: *mut *mut Error,
) -> c_int {
    let body = async |rq: &_, state: &Gluster| {
        let length = ByteRange::new(0, offset)?.bytes();
        let preallocation = match prealloc {
            QBR_PREALLOC_OFF => Preallocation::Off,
            QBR_PREALLOC_FALLOC => Preallocation::Falloc,
            QBR_PREALLOC_FULL => Preallocation::Full,
            QBR_PREALLOC_METADATA => return Err(GlusterError::Preallocation("metadata".into())),
            other => return Err(GlusterError::Preallocation(other.to_string())),
        };
        state.truncate(rq, Truncate { length, exact, preallocation }).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::request_errp(c"qbr_gluster_co_truncate", bs, errp, body) }
}

/// `.bdrv_co_getlength` (7.2: `.bdrv_getlength`). Length of the image in bytes, or -errno. In a coroutine or
/// in the main loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_getlength(bs: *mut BlockDriverState) -> i64 {
    let mut length = 0;
    let body = async |rq: &_, state: &Gluster| -> Result<c_int, GlusterError> {
        length = state.length(rq).await?;
        Ok(0)
    };
    // SAFETY: the block layer passes a valid node.
    match unsafe { guard::request(c"qbr_gluster_getlength", bs, body) } {
        0 => length,
        ret => ret.into(),
    }
}

/// `.bdrv_co_get_allocated_file_size` (7.2: `.bdrv_get_allocated_file_size`). Bytes on disk, or -errno. In a
/// coroutine or in the main loop; returns the last known value if the bricks are slow.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_get_allocated_file_size(bs: *mut BlockDriverState) -> i64 {
    let body = |_, state: &Gluster| Ok(state.allocated());
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query_bytes(c"qbr_gluster_get_allocated_file_size", bs, body) }
}

/// `.bdrv_co_preadv`. Reads @bytes bytes at @offset into @qiov. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_preadv(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    qiov: *mut QEMUIOVector,
    _flags: c_uint,
) -> c_int {
    let body = async |rq: &_, state: &Gluster| -> Result<c_int, GlusterError> {
        let range = ByteRange::new(offset, bytes)?;
        // SAFETY: the vector and its memory are valid until the request ends, and `block_on` waits for all
        // operations.
        let iov = unsafe { GuestIov::from_raw(arg::not_null(qiov)?) };
        state.read(rq, &iov, range).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_gluster_co_preadv", bs, (RequestKind::Read, bytes), body) }
}

/// `.bdrv_co_pwritev`. Writes @bytes bytes of @qiov at @offset; durably if @flags has `BDRV_REQ_FUA`.
/// Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_pwritev(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    qiov: *mut QEMUIOVector,
    flags: c_uint,
) -> c_int {
    let body = async |rq: &_, state: &Gluster| -> Result<c_int, GlusterError> {
        let range = ByteRange::new(offset, bytes)?;
        // SAFETY: the vector and its memory are valid until the request ends, and `block_on` waits for all
        // operations.
        let iov = unsafe { GuestIov::from_raw(arg::not_null(qiov)?) };
        state.write(rq, &iov, range, flags & QBR_REQ_FUA != 0).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_gluster_co_pwritev", bs, (RequestKind::Write, bytes), body) }
}

/// `.bdrv_co_pwrite_zeroes`. Writes @bytes zero bytes at @offset; durably if @flags has `BDRV_REQ_FUA`.
/// With `BDRV_REQ_MAY_UNMAP` they are a hole. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_pwrite_zeroes(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    flags: c_uint,
) -> c_int {
    let body = async |rq: &_, state: &Gluster| -> Result<c_int, GlusterError> {
        // SAFETY: the block layer passes a valid node.
        let may_unmap = flags & QBR_REQ_MAY_UNMAP != 0 || unsafe { arg::bs(bs) }?.is_thin_backup_target();
        let range = ByteRange::new(offset, bytes)?;
        state.write_zeroes(rq, range, flags & QBR_REQ_FUA != 0, may_unmap).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_gluster_co_pwrite_zeroes", bs, (RequestKind::Zero, bytes), body) }
}

/// `.bdrv_co_pdiscard`. Discards @bytes bytes at @offset. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_pdiscard(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
) -> c_int {
    let body = async |rq: &_, state: &Gluster| -> Result<c_int, GlusterError> {
        state.discard(rq, ByteRange::new(offset, bytes)?).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_gluster_co_pdiscard", bs, (RequestKind::Discard, bytes), body) }
}

/// `.bdrv_co_flush_to_disk`. Makes acknowledged writes durable. Coroutine. 0 or -errno; once an acknowledged
/// write may be lost, every flush fails.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_flush_to_disk(bs: *mut BlockDriverState) -> c_int {
    let body = async |rq: &_, state: &Gluster| -> Result<c_int, GlusterError> {
        // SAFETY: the block layer passes a valid node.
        state.flush(rq, || unsafe { name(bs) }).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_gluster_co_flush_to_disk", bs, (RequestKind::Flush, 0), body) }
}

/// `.bdrv_co_flush_to_os`. Fails if an acknowledged write may be lost; does no I/O. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_flush_to_os(bs: *mut BlockDriverState) -> c_int {
    let body = async |_: &_, state: &Gluster| -> Result<c_int, GlusterError> {
        // SAFETY: the block layer passes a valid node.
        state.check_writes(|| unsafe { name(bs) }).map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::request(c"qbr_gluster_co_flush_to_os", bs, body) }
}

/// The node's name for messages.
///
/// # Safety
/// `bs` is NULL or a valid node.
unsafe fn name(bs: *mut BlockDriverState) -> String {
    // SAFETY: the caller's promise.
    unsafe { arg::bs(bs) }.map(Bs::name).unwrap_or_default()
}

/// `.bdrv_co_block_status`. The status at @offset, which holds for @pnum bytes; they are stored at @map in
/// @file. Coroutine.
/// @mode is `BDRV_WANT_*` of QEMU 10.1 (older: `BDRV_WANT_PRECISE` for `want_zero`, else 0). `BDRV_BLOCK_*`
/// or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_block_status(
    bs: *mut BlockDriverState,
    mode: c_uint,
    offset: i64,
    bytes: i64,
    pnum: *mut i64,
    map: *mut i64,
    file: *mut *mut BlockDriverState,
) -> c_int {
    let body = async |rq: &_, state: &Gluster| -> Result<c_int, GlusterError> {
        let range = ByteRange::new(offset, bytes)?;
        // SAFETY: the block layer passes a valid node.
        let is_in_backup = unsafe { arg::bs(bs) }?.is_in_backup();
        let status = state.block_status(rq, mode & QBR_WANT_ZERO != 0, range, is_in_backup).await?;
        // SAFETY: the block layer passes valid out-parameters.
        Ok(unsafe { out::BlockStatus { pnum, map, file }.set(bs, offset, status.bytes, status.zero) })
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::request(c"qbr_gluster_co_block_status", bs, body) }
}

/// `.bdrv_co_invalidate_cache`. Looks the image up again, as another process may have changed it. Coroutine.
/// On failure @errp is set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_co_invalidate_cache(bs: *mut BlockDriverState, errp: *mut *mut Error) {
    let body = async |rq: &_, state: &Gluster| state.activate(rq).await.map(|()| 0);
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::request_errp(c"qbr_gluster_co_invalidate_cache", bs, errp, body) };
}

/// `.bdrv_refresh_limits`. Sets the node's request limits. Main loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_refresh_limits(bs: *mut BlockDriverState, _errp: *mut *mut Error) {
    let body = |bs: Bs, state: &Gluster| {
        bs.set_limits(&QbrLimits {
            request_alignment: state.alignment(),
            max_transfer: MAX_TRANSFER,
            max_pdiscard: i64::MAX,
            max_pwrite_zeroes: 0,
        });
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_gluster_refresh_limits", bs, drop, body) }
}

/// `.bdrv_check_perm`. If @perm has `QBR_PERM_WRITE`, claims the image, and fails with -EAGAIN beside another
/// writer unless both have that bit in @shared. Main loop; blocks on the network, and for two seconds before
/// a refusal. 0, or -errno with @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_check_perm(
    bs: *mut BlockDriverState,
    perm: u64,
    shared: u64,
    errp: *mut *mut Error,
) -> c_int {
    let body = || {
        let check = |node, state: &Gluster| state.check_perm(writing(node, perm, shared));
        // QEMU relies on it that permissions can be given up, also after a panic.
        // SAFETY: the block layer passes a valid node.
        unsafe { guard::query(c"qbr_gluster_check_perm", bs, |_| Ok(()), check) }.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::call_errp::<Gluster, GlusterError>(c"qbr_gluster_check_perm", bs, errp, body) }
}

/// `.bdrv_set_perm`. The node has the permissions @perm from here on. Without a check, its next change claims
/// the image; without this call, it claims the image as a writer that shares. Main loop; blocks for up to two
/// seconds while an inactive node gives up its claim.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_set_perm(bs: *mut BlockDriverState, perm: u64, shared: u64) {
    let body = |node: Bs, state: &Gluster| {
        let is_frozen = (perm | node.shared_by_users(shared)) & QBR_PERM_WRITE == 0;
        state.set_perm(writing(node, perm, shared), node.is_inactive(), is_frozen && node.is_backing());
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_gluster_set_perm", bs, drop, body) }
}

/// `.bdrv_abort_perm_update`. The node keeps the permissions that it had before the last check. Main loop;
/// does not block.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_gluster_abort_perm_update(bs: *mut BlockDriverState) {
    let body = |_, state: &Gluster| state.abort_perm_update();
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_gluster_abort_perm_update", bs, drop, body) }
}

/// The filter of a backup shares less than its guest, and that of a mirror more. Other writers stay or come
/// during such a job, so only the guest counts. No other writer may change its base, which a commit shares.
fn writing(node: Bs, perm: u64, shared: u64) -> Writing {
    match (perm & QBR_PERM_WRITE, node.shared_by_users(shared) & QBR_PERM_WRITE) {
        (0, _) => Writing::None,
        (_, 0) => Writing::Alone,
        _ if node.devices().is_base() => Writing::Alone,
        _ => Writing::Shared,
    }
}
