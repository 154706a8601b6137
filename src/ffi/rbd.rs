// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Exports of the rbd driver: the callbacks of `struct BlockDriver`, in their order there.

use std::ffi::{CStr, CString, c_char, c_int, c_uint};
use std::ptr::{self, NonNull};

use super::arg;
use super::guard::{self, Explain};
use super::out;
use super::reopen;
use crate::abi::{
    QBR_O_INACTIVE, QBR_O_NO_FLUSH, QBR_O_NOCACHE, QBR_O_RDWR, QBR_PERM_WRITE, QBR_PREALLOC_FALLOC,
    QBR_PREALLOC_FULL, QBR_PREALLOC_METADATA, QBR_PREALLOC_OFF, QBR_REQ_FUA, QBR_REQ_MAY_UNMAP,
    QBR_REQ_NO_FALLBACK, QBR_REQ_ZERO_WRITE, QBR_WANT_ZERO,
};
use crate::driver::rbd::create_options::CreateOptions;
use crate::driver::rbd::options::{OptionsError, PAIRS, SECRET_PAIRS};
use crate::driver::rbd::{self, Access, Error as RbdError, Mode, Rbd, Users, Writing};
use crate::errno::{Errno, ToErrno};
use crate::host::image::{
    RbdEncryption, rbd_info, secret_base64, set_cluster_size, snapshot_name, snapshot_table,
};
use crate::host::options::{CreateOpts, from_create_options, put_into_qdict, take_from_qdict};
use crate::host::qemu::{Bs, DrainedSection, is_migration_ending, is_qemu_img, report_error};
use crate::host::stats::{RequestKind, Stats};
use crate::host::{Flags, HostError, set_error};
use crate::iov::GuestIov;
use crate::options::OptionMap;
use crate::range::ByteRange;
use crate::sys::host::{
    BDRVReopenState, BlockDriverInfo, BlockDriverState, BlockdevCreateOptions, Error, ImageInfoSpecific,
    QDict, QEMUIOVector, QEMUSnapshotInfo, QemuOpts,
};

/// The options that the driver takes. The block layer refuses any that are left over.
const RUNTIME_OPTIONS: [&CStr; 13] = [
    c"pool",
    c"namespace",
    c"image",
    c"snapshot",
    c"conf",
    c"user",
    c"server.",
    c"auth-client-required.",
    c"key-secret",
    c"password-secret",
    c"encrypt.",
    c"=keyvalue-pairs",
    c"=secret-keyvalue-pairs",
];

/// The options of `qemu-img create` that correspond to the structure `encrypt` of `blockdev-create`.
const ENCRYPTION_OPTIONS: [&CStr; 3] = [c"encrypt.format", c"encrypt.cipher-alg", c"encrypt.key-secret"];

/// The request flags that a node supports. Write-zeroes is always durable, and the new part of a grown image
/// always reads as zeroes.
fn flags_of(node: &Rbd) -> Flags {
    // An encrypted image writes zeroes as ordinary data.
    let quick = if node.is_decrypted() { 0 } else { QBR_REQ_MAY_UNMAP | QBR_REQ_NO_FALLBACK };
    Flags { write: QBR_REQ_FUA, zero: QBR_REQ_FUA | quick, truncate: QBR_REQ_ZERO_WRITE }
}

impl Explain for RbdError {
    fn hint(&self) -> Option<&str> {
        RbdError::hint(self)
    }

    fn into_host(self) -> Option<HostError> {
        match self {
            RbdError::Secret(error) => Some(error),
            _ => None,
        }
    }
}

/// Converts the flags of an open or a reopen. Without `cache.direct` the driver uses its write-back cache.
fn mode(flags: c_int) -> Mode {
    let access = if flags & QBR_O_RDWR == 0 { Access::Read } else { Access::Write };
    // DIVERGES: `qemu-img`, and a node with `cache.no-flush`, cache from their first write. librbd waits for
    // a flush, which comes at the end or never.
    // Test: `rbd_writes_that_no_guest_relies_on_are_cached_at_once`.
    let needs_no_flush = flags & QBR_O_NO_FLUSH != 0 || is_qemu_img();
    Mode { access, is_cached: flags & QBR_O_NOCACHE == 0, needs_no_flush }
}

/// The value of a secret object, in base64.
fn secret(id: &CStr) -> Result<CString, RbdError> {
    Ok(secret_base64(id)?)
}

/// `.bdrv_parse_filename`. Parses @filename into @options. On failure @options are unchanged and @errp is
/// set. Main loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_parse_filename(
    filename: *const c_char,
    options: *mut QDict,
    errp: *mut *mut Error,
) {
    let body = || {
        // SAFETY: the block layer passes a valid string.
        let name = unsafe { arg::text(filename) }?;
        let dict = arg::not_null(options)?;
        let found = rbd::parse_filename(name.to_bytes())?;
        // SAFETY: the block layer lends the dictionary to this call, in the main loop.
        unsafe { put_into_qdict(dict, found) }?;
        Ok::<_, RbdError>(0)
    };
    // SAFETY: the block layer passes a valid errp.
    unsafe { guard::call_errp::<Rbd, _>(c"qbr_rbd_parse_filename", ptr::null_mut(), errp, body) };
}

/// `.bdrv_open` (7.2: `.bdrv_file_open`). Opens the image that @options name, and removes the driver's
/// options from the dictionary. Main loop, not in a coroutine; blocks on the network. 0, or -errno with @errp
/// set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_open(
    bs: *mut BlockDriverState,
    options: *mut QDict,
    flags: c_int,
    errp: *mut *mut Error,
) -> c_int {
    let body = |bs: Bs, dict| {
        // SAFETY: the block layer lends the dictionary to this call, in the main loop.
        let mut map = unsafe { take_from_qdict(dict, &RUNTIME_OPTIONS) };
        if !map.contains(PAIRS) && !map.contains(SECRET_PAIRS) {
            // Take a file name that `parse_filename` has not seen. If the options came from a parsed name,
            // "filename" stays in the dictionary, and the block layer refuses it.
            // SAFETY: as above.
            let name = unsafe { take_from_qdict(dict, &[c"filename"]) };
            map.extend(name);
        }
        let stats = Stats::new("rbd", &bs.name());
        let state = rbd::open(map, mode(flags), &stats, secret, |reason| bs.apply_auto_read_only(reason))?;
        if flags & QBR_O_INACTIVE != 0 {
            state.begin_inactive();
        }
        if state.is_decrypted() {
            bs.set_encrypted();
        }
        bs.set_flags(flags_of(&state));
        // SAFETY: the slot belongs to the node, and is NULL before open.
        unsafe { guard::store(bs.state(), state, stats) };
        Ok(())
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::open::<Rbd, RbdError>(c"qbr_rbd_open", bs, options, errp, body) }
}

/// `.bdrv_reopen_prepare`. Opens the node's image again with the flags of the reopen; options can't be
/// changed.
/// Main loop; blocks on the network. 0, or -errno with @errp set and nothing to undo.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_reopen_prepare(
    state: *mut BDRVReopenState,
    _queue: *mut crate::abi::BlockReopenQueue,
    errp: *mut *mut Error,
) -> c_int {
    let open = |old: &Rbd, flags| rbd::reopen(old, mode(flags));
    // SAFETY: the block layer passes a valid reopen, and its errp.
    unsafe { reopen::prepare(c"qbr_rbd_reopen_prepare", state, errp, open) }
}

/// `.bdrv_reopen_commit`. The node switches to the state that prepare has opened. Main loop; the node is
/// drained.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_reopen_commit(state: *mut BDRVReopenState) {
    // SAFETY: the block layer passes a valid reopen.
    unsafe { reopen::commit(c"qbr_rbd_reopen_commit", state, |_, old: Rbd, _| old.close()) }
}

/// `.bdrv_reopen_abort`. Closes the state that prepare has opened. Main loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_reopen_abort(state: *mut BDRVReopenState) {
    // SAFETY: the block layer passes a valid reopen.
    unsafe { reopen::abort(c"qbr_rbd_reopen_abort", state, Rbd::abort) }
}

/// `.bdrv_close`. Closes the image. Main loop; no request is in flight.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_close(bs: *mut BlockDriverState) {
    let body = |bs: Bs| {
        // SAFETY: open stored a node of this type, and no request uses it any more.
        if let Some(node) = unsafe { guard::take_to_close::<Rbd>(bs.state()) } {
            node.into_state().close();
        }
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::call_with_bs::<Rbd>(c"qbr_rbd_close", bs, body) }
}

/// `.bdrv_co_create`. Creates an image for blockdev-create. Coroutine; does not block. 0, or -errno with
/// @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_create(
    options: *mut BlockdevCreateOptions,
    errp: *mut *mut Error,
) -> c_int {
    let body = async |rq: &_| {
        // SAFETY: the block layer passes valid options.
        let mut map = unsafe { from_create_options(arg::not_null(options)?) };
        let create = CreateOptions::from_blockdev(&mut map)?;
        rbd::create(rq, create, secret).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid errp.
    unsafe { guard::create_errp::<RbdError>(c"qbr_rbd_co_create", errp, body) }
}

/// `.bdrv_co_create_opts`. Creates an image for qemu-img create. Coroutine; does not block. 0, or -errno with
/// @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_create_opts(
    _drv: *mut crate::abi::BlockDriver,
    filename: *const c_char,
    opts: *mut QemuOpts,
    errp: *mut *mut Error,
) -> c_int {
    let body = async |rq: &_| {
        // SAFETY: the block layer passes a valid string.
        let name = unsafe { arg::text(filename) }?;
        // SAFETY: the block layer passes valid options, for this call alone.
        let mut opts = unsafe { CreateOpts::from_raw(arg::not_null(opts)?) };
        let mut encryption = OptionMap::default();
        for key in ENCRYPTION_OPTIONS {
            if let Some(value) = opts.take(key) {
                encryption.insert(key.to_string_lossy().into_owned(), value);
            }
        }
        let create = CreateOptions::from_create_opts(
            name.to_bytes(),
            opts.take_size(c"size", 0),
            opts.take_size(c"cluster_size", 0),
            opts.take(c"password-secret"),
            &mut encryption,
        )?;
        rbd::create(rq, create, secret).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid errp.
    unsafe { guard::create_errp::<RbdError>(c"qbr_rbd_co_create_opts", errp, body) }
}

/// `.bdrv_co_truncate`. Sets the length to @offset bytes; @exact and @flags are ignored. Coroutine. 0, or
/// -errno with @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_truncate(
    bs: *mut BlockDriverState,
    offset: i64,
    _exact: bool,
    prealloc: c_uint,
    _flags: c_uint,
    errp: *mut *mut Error,
) -> c_int {
    let body = async |rq: &_, state: &Rbd| -> Result<c_int, RbdError> {
        let length = u64::try_from(offset).map_err(|_| Errno::EINVAL)?;
        match prealloc {
            QBR_PREALLOC_OFF => state.truncate(rq, length).await.map(|()| 0),
            QBR_PREALLOC_METADATA => Err(preallocation("metadata")),
            QBR_PREALLOC_FALLOC => Err(preallocation("falloc")),
            QBR_PREALLOC_FULL => Err(preallocation("full")),
            other => Err(preallocation(&other.to_string())),
        }
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::request_errp(c"qbr_rbd_co_truncate", bs, errp, body) }
}

/// `.bdrv_co_getlength` (7.2: `.bdrv_getlength`). Length of the image in bytes, or -errno. In a coroutine or
/// in the main loop; does no I/O.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_getlength(bs: *mut BlockDriverState) -> i64 {
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query_bytes(c"qbr_rbd_getlength", bs, |_, state: &Rbd| Ok(state.length())) }
}

/// `.bdrv_co_get_info` (7.2: `.bdrv_get_info`). Reports the object size as the cluster size. In a coroutine
/// or in the main loop; does no I/O. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_get_info(bs: *mut BlockDriverState, info: *mut BlockDriverInfo) -> c_int {
    let body = |_, state: &Rbd| {
        let Some(info) = NonNull::new(info) else { return Errno::EINVAL.to_ret() };
        // SAFETY: the block layer passes a valid structure, which only this call uses.
        unsafe { set_cluster_size(info, state.object_size()) };
        0
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_rbd_get_info", bs, Errno::to_ret, body) }
}

/// `.bdrv_get_specific_info`. The rbd-specific image information, which the caller frees; or NULL with @errp
/// set. Main loop; does no I/O.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_get_specific_info(
    bs: *mut BlockDriverState,
    errp: *mut *mut Error,
) -> *mut ImageInfoSpecific {
    let failed = |errno: Errno| {
        // SAFETY: the block layer passes a valid errp, which nothing else sets.
        unsafe { set_error(errp, &format!("nothing is known about the image: {errno}"), None) };
        ptr::null_mut()
    };
    let body = |_, state: &Rbd| {
        rbd_info(state.encryption().map(|probe| match probe.version {
            1 => RbdEncryption::Luks,
            _ => RbdEncryption::Luks2,
        }))
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_rbd_get_specific_info", bs, failed, body) }
}

/// `.bdrv_co_preadv`. Reads @bytes bytes at @offset into @qiov. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_preadv(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    qiov: *mut QEMUIOVector,
    _flags: c_uint,
) -> c_int {
    let (Ok(range), Ok(qiov)) = (ByteRange::new(offset, bytes), arg::not_null(qiov)) else {
        return Errno::EINVAL.to_ret();
    };
    // SAFETY: the vector and its memory are valid until the request ends, and `block_on` waits for all
    // operations.
    let iov = unsafe { GuestIov::from_raw(qiov) };
    let body = async |rq: &_, state: &Rbd| {
        // SAFETY: the block layer passes a valid node.
        let node = unsafe { arg::bs(bs) }?;
        state.read(rq, node, &iov, range).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_rbd_co_preadv", bs, (RequestKind::Read, bytes), body) }
}

/// `.bdrv_co_pwritev`. Writes @bytes bytes of @qiov at @offset. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_pwritev(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    qiov: *mut QEMUIOVector,
    flags: c_uint,
) -> c_int {
    let (Ok(range), Ok(qiov)) = (ByteRange::new(offset, bytes), arg::not_null(qiov)) else {
        return Errno::EINVAL.to_ret();
    };
    // SAFETY: the vector and its memory are valid until the request ends, and `block_on` waits for all
    // operations.
    let iov = unsafe { GuestIov::from_raw(qiov) };
    let is_durable = flags & QBR_REQ_FUA != 0;
    let body = async |rq: &_, state: &Rbd| {
        // SAFETY: the block layer passes a valid node.
        let node = unsafe { arg::bs(bs) }?;
        state.write(rq, node, &iov, range, is_durable).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_rbd_co_pwritev", bs, (RequestKind::Write, bytes), body) }
}

/// `.bdrv_co_pwrite_zeroes`. Zeroes @bytes bytes at @offset, and deallocates their space. Coroutine. 0 or
/// -errno; -ENOTSUP for an encrypted image.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_pwrite_zeroes(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    _flags: c_uint,
) -> c_int {
    let body = async |rq: &_, state: &Rbd| -> Result<c_int, RbdError> {
        // SAFETY: the block layer passes a valid node.
        let node = unsafe { arg::bs(bs) }?;
        state.write_zeroes(rq, node, ByteRange::new(offset, bytes)?).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_rbd_co_pwrite_zeroes", bs, (RequestKind::Zero, bytes), body) }
}

/// `.bdrv_co_pdiscard`. Discards @bytes bytes at @offset. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_pdiscard(bs: *mut BlockDriverState, offset: i64, bytes: i64) -> c_int {
    let body = async |rq: &_, state: &Rbd| -> Result<c_int, RbdError> {
        // SAFETY: the block layer passes a valid node.
        let node = unsafe { arg::bs(bs) }?;
        state.discard(rq, node, ByteRange::new(offset, bytes)?).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_rbd_co_pdiscard", bs, (RequestKind::Discard, bytes), body) }
}

/// `.bdrv_co_flush_to_disk`. Makes acknowledged writes durable. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_flush_to_disk(bs: *mut BlockDriverState) -> c_int {
    let body = async |rq: &_, state: &Rbd| -> Result<c_int, RbdError> { state.flush(rq).await.map(|()| 0) };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_rbd_co_flush_to_disk", bs, (RequestKind::Flush, 0), body) }
}

/// `.bdrv_co_block_status`. The status at @offset, which holds for @pnum bytes; they are stored at @map in
/// @file. Coroutine.
/// @mode is `BDRV_WANT_*` of QEMU 10.1 (older: `BDRV_WANT_PRECISE` for `want_zero`, else 0). `BDRV_BLOCK_*`
/// or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_block_status(
    bs: *mut BlockDriverState,
    mode: c_uint,
    offset: i64,
    bytes: i64,
    pnum: *mut i64,
    map: *mut i64,
    file: *mut *mut BlockDriverState,
) -> c_int {
    let body = async |rq: &_, state: &Rbd| -> Result<c_int, RbdError> {
        let range = ByteRange::new(offset, bytes)?;
        // A caller that asks only for zeroes will skip them when it copies to this node. In an encrypted
        // image librbd would decrypt the remaining holes to garbage, so such a caller is not told of zeroes.
        let is_target = mode == QBR_WANT_ZERO && state.is_decrypted();
        let status = state.block_status(rq, mode & QBR_WANT_ZERO != 0, range).await?;
        let zero = status.zero && !is_target;
        // SAFETY: the block layer passes valid out-parameters.
        Ok(unsafe { out::BlockStatus { pnum, map, file }.set(bs, offset, status.bytes, zero) })
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::request(c"qbr_rbd_co_block_status", bs, body) }
}

/// Drains the node before a callback blocks the main loop, which requests in flight may need in order to
/// complete. QEMU drains only the node that its command names, and a node below that one can have other
/// parents that write.
///
/// # Safety
/// `bs` is NULL, or a node that is valid until the result is dropped.
unsafe fn drain(bs: *mut BlockDriverState) -> Option<DrainedSection> {
    // SAFETY: the caller's promise.
    unsafe { arg::bs(bs) }.ok().map(Bs::drain)
}

/// `.bdrv_snapshot_create`. Creates the snapshot that @info names. Main loop, not in a coroutine; blocks on
/// the network. 0 or -errno; the reason is printed, as the callback has no errp.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_snapshot_create(
    bs: *mut BlockDriverState,
    info: *mut QEMUSnapshotInfo,
) -> c_int {
    // SAFETY: the block layer passes a valid node.
    let _drained = unsafe { drain(bs) };
    let body = async |rq: &_, state: &Rbd| -> Result<c_int, RbdError> {
        // SAFETY: the block layer passes a valid description, for this call.
        let name = unsafe { snapshot_name(arg::not_null(info)?) };
        state.snapshot_create(rq, name.to_bytes()).await.map_err(printed).map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::request(c"qbr_rbd_snapshot_create", bs, body) }
}

/// `.bdrv_snapshot_goto`. Rolls the image back to the snapshot @id. Main loop, not in a coroutine; blocks on
/// the network. 0 or -errno; the reason is printed, as the callback has no errp.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_snapshot_goto(bs: *mut BlockDriverState, id: *const c_char) -> c_int {
    // SAFETY: the block layer passes a valid node.
    let _drained = unsafe { drain(bs) };
    let body = async |rq: &_, state: &Rbd| -> Result<c_int, RbdError> {
        // SAFETY: the block layer passes a valid string.
        let id = unsafe { arg::text(id) }?;
        state.snapshot_goto(rq, id.to_bytes()).await.map_err(printed).map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::request(c"qbr_rbd_snapshot_goto", bs, body) }
}

/// `.bdrv_snapshot_delete`. Deletes the snapshot with that @id and @name, either of which may be NULL. Main
/// loop, not in a coroutine; blocks on the network. 0, or -errno with @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_snapshot_delete(
    bs: *mut BlockDriverState,
    id: *const c_char,
    name: *const c_char,
    errp: *mut *mut Error,
) -> c_int {
    // SAFETY: the block layer passes a valid node.
    let _drained = unsafe { drain(bs) };
    let body = async |rq: &_, state: &Rbd| -> Result<c_int, RbdError> {
        // SAFETY: the block layer passes a valid string, or NULL.
        let id = unsafe { arg::text(id) }.ok();
        // SAFETY: as above.
        let name = unsafe { arg::text(name) }.ok();
        state.snapshot_delete(rq, id.map(CStr::to_bytes), name.map(CStr::to_bytes)).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::request_errp(c"qbr_rbd_snapshot_delete", bs, errp, body) }
}

/// `.bdrv_snapshot_list`. Stores the snapshots in @table, which the caller frees; NULL if there are none.
/// Returns their number, or -errno. Main loop, not in a coroutine; does not block.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_snapshot_list(
    bs: *mut BlockDriverState,
    table: *mut *mut QEMUSnapshotInfo,
) -> c_int {
    // SAFETY: the block layer passes a valid out-parameter.
    let Some(place) = (unsafe { table.as_mut() }) else { return Errno::EINVAL.to_ret() };
    *place = ptr::null_mut();
    let body = async |_: &_, state: &Rbd| -> Result<c_int, RbdError> {
        let listed = state.snapshot_list();
        let count = c_int::try_from(listed.len()).map_err(|_| Errno::EFBIG)?;
        let rows: Vec<_> = listed.iter().map(|listed| (listed.name.as_c_str(), listed.size)).collect();
        *place = snapshot_table(&rows)?;
        Ok(count)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::request(c"qbr_rbd_snapshot_list", bs, body) }
}

/// `.bdrv_inactivate`. Releases the exclusive lock before another process takes the image over. Main loop.
/// Drains the node and waits for the cluster if acknowledged writes are not durable; waits for the release
/// with a timeout. 0 or -errno; after a failure the node stays active. A writer that is blocklisted, or has
/// lost its lock, always fails.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_inactivate(bs: *mut BlockDriverState) -> c_int {
    let body = |node, state: &Rbd| state.inactivate(node).map_or_else(|error| error.errno().to_ret(), |()| 0);
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_rbd_inactivate", bs, Errno::to_ret, body) }
}

/// `.bdrv_co_invalidate_cache`. Refreshes the image, which another process has owned until now. Coroutine,
/// but waits for the cluster without yielding: for a second, or as long as the length is in doubt. On failure
/// @errp is set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_co_invalidate_cache(bs: *mut BlockDriverState, errp: *mut *mut Error) {
    let body = async |_: &_, state: &Rbd| state.invalidate_cache().map(|()| 0);
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::request_errp(c"qbr_rbd_co_invalidate_cache", bs, errp, body) };
}

/// `.bdrv_check_perm`. If @perm has `QBR_PERM_WRITE` for a new device or backup, after an activation, or for
/// a first writer whose @shared lacks it, fails beside another writer unless both share the image. If the
/// image is to have one writer, acquires the exclusive lock. Main loop; blocks for a few seconds at most. 0,
/// or -errno with @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_check_perm(
    bs: *mut BlockDriverState,
    perm: u64,
    shared: u64,
    errp: *mut *mut Error,
) -> c_int {
    let body = || {
        let check = |node, state: &Rbd| state.check_perm(node, users(node, perm, shared));
        // QEMU relies on it that permissions can be given up, also after a panic.
        // SAFETY: the block layer passes a valid node.
        unsafe { guard::query(c"qbr_rbd_check_perm", bs, |_| Ok(()), check) }.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::call_errp::<Rbd, RbdError>(c"qbr_rbd_check_perm", bs, errp, body) }
}

/// `.bdrv_set_perm`. The node has the permissions @perm from here on. Main loop; does not block.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_set_perm(bs: *mut BlockDriverState, perm: u64, shared: u64) {
    let body = |node, state: &Rbd| state.set_perm(users(node, perm, shared));
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_rbd_set_perm", bs, drop, body) }
}

/// `.bdrv_abort_perm_update`. The node keeps the permissions that it had before the last check. Main loop;
/// does not block.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_rbd_abort_perm_update(bs: *mut BlockDriverState) {
    // SAFETY: the block layer passes a valid node.
    unsafe {
        guard::query(c"qbr_rbd_abort_perm_update", bs, drop, |_, state: &Rbd| state.abort_perm_update())
    }
}

/// The filter of a backup shares less than its guest, and that of a mirror more. Other clients stay or come
/// during such a job, so only the guest counts.
fn users(node: Bs, perm: u64, shared: u64) -> Users {
    let devices = node.devices();
    let is_base = devices.is_base();
    let writing = match () {
        () if perm & QBR_PERM_WRITE == 0 => Writing::None,
        () if devices.is_alone || node.shared_by_users(shared) & QBR_PERM_WRITE == 0 => Writing::Alone,
        () if devices.writes => Writing::Device,
        // An active commit shares the base, but no other writer may change it below the guest.
        () if is_base => Writing::Alone,
        () => Writing::Shared,
    };
    Users {
        writing,
        is_plugged: devices.is_new,
        is_backup: devices.is_backup,
        is_loose_backup: devices.is_loose_backup,
        has_guest: devices.writes && !devices.is_new || devices.has_format,
        remembers: devices.writes || devices.is_format || devices.has_overlay,
        is_copied: devices.is_only_backup || is_qemu_img(),
        is_base,
        is_format: devices.is_format,
        wants_write: devices.wants_write,
        is_resuming: is_migration_ending(),
    }
}

/// The error for a preallocation mode: Ceph supports none.
fn preallocation(mode: &str) -> RbdError {
    OptionsError::Unsupported { key: "preallocation".into(), value: mode.into() }.into()
}

/// Prints an error, for a callback that can only return an errno.
fn printed(error: RbdError) -> RbdError {
    report_error(&match error.hint() {
        Some(hint) => format!("{error}. {hint}"),
        None => error.to_string(),
    });
    error
}
