// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Exports of the replication driver: the callbacks of `struct BlockDriver` in their order there, the
//! callbacks of QEMU's replication core, and the completion callbacks of jobs.

use std::ffi::{CStr, c_int, c_uint, c_void};

use super::arg;
use super::guard::{self, Explain};
use super::out;
use crate::abi::{BlockReopenQueue, QBR_REQ_MAY_UNMAP, QBR_REQ_WRITE_UNCHANGED};
use crate::driver::replication::{Error as ReplicationError, Mode, Options, Replication, permissions};
use crate::errno::Errno;
use crate::host::options::take_from_qdict;
use crate::host::qemu::Bs;
use crate::host::stats::{RequestKind, Stats};
use crate::host::{Flags, HostError};
use crate::iov::GuestPart;
use crate::range::ByteRange;
use crate::sys::host::{
    BdrvChild, BlockDriverState, Error, QBR_CHILD_PRIMARY, QBR_REPLICATION_PRIMARY,
    QBR_REPLICATION_SECONDARY, QDict, QEMUIOVector,
};

/// The options that the driver takes, apart from the child. The block layer refuses any that are left over.
const RUNTIME_OPTIONS: [&CStr; 2] = [c"mode", c"top-id"];

/// The request flags that a node supports. The block layer drops a flag that a child lacks.
/// `BDRV_REQ_NO_FALLBACK` is left out: of a primary and the local disk beside it in the quorum, only one
/// might write the zeroes.
const FLAGS: Flags =
    Flags { write: QBR_REQ_WRITE_UNCHANGED, zero: QBR_REQ_WRITE_UNCHANGED | QBR_REQ_MAY_UNMAP, truncate: 0 };

impl Explain for ReplicationError {
    fn into_host(self) -> Option<HostError> {
        match self {
            ReplicationError::Host(error) | ReplicationError::Empty(_, error) => Some(error),
            _ => None,
        }
    }
}

/// `.bdrv_open`. Opens the child that @options describe or name as "file". Main loop, not in a coroutine. 0,
/// or -errno with @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_open(
    bs: *mut BlockDriverState,
    options: *mut QDict,
    _flags: c_int,
    errp: *mut *mut Error,
) -> c_int {
    let body = |bs: Bs, dict| {
        // SAFETY: the block layer lends the dictionary to this call, in the main loop.
        let mut map = unsafe { take_from_qdict(dict, &RUNTIME_OPTIONS) };
        let options = Options::parse(&mut map)?;
        // SAFETY: as above.
        let file = unsafe { bs.open_filtered(dict) }.map_err(ReplicationError::Host)?;
        let stats = Stats::new("replication", &bs.name());
        let replication = Replication::new(options, file, stats.clone());
        replication.set_registration(bs.register_replication());
        bs.set_flags(FLAGS);
        // SAFETY: the slot belongs to the node, and is NULL before open.
        unsafe { guard::store(bs.state(), replication, stats) };
        Ok(())
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::open::<Replication, ReplicationError>(c"qbr_replication_open", bs, options, errp, body) }
}

/// `.bdrv_close`. Cancels running jobs; the disks keep their content. Main loop; no request is in flight.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_close(bs: *mut BlockDriverState) {
    const EXPORT: &CStr = c"qbr_replication_close";
    let close = |bs: Bs| {
        // SAFETY: open stored a node of this type. The state stays stored while the completion callbacks of
        // jobs run.
        if let Some(replication) = unsafe { guard::closing::<Replication>(bs.state()) } {
            replication.close(bs);
        }
    };
    let free = |bs: Bs| {
        // SAFETY: as above, and no job is left that could call back.
        drop(unsafe { guard::take::<Replication>(bs.state()) });
    };
    // Jobs and QEMU's replication core point to the node, which QEMU frees after this call. So `close` runs
    // twice, in case the first run panics. The second run skips what the first has released.
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::call_with_bs::<Replication>(EXPORT, bs, close) };
    // SAFETY: as above.
    unsafe { guard::call_with_bs::<Replication>(EXPORT, bs, close) };
    // SAFETY: as above.
    unsafe { guard::call_with_bs::<Replication>(EXPORT, bs, free) };
}

/// `.bdrv_co_truncate`. The length can't be changed: -ENOTSUP with @errp set. Coroutine.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_co_truncate(
    bs: *mut BlockDriverState,
    _offset: i64,
    _exact: bool,
    _prealloc: c_uint,
    _flags: c_uint,
    errp: *mut *mut Error,
) -> c_int {
    // DIVERGES: a resize is refused; the C driver has no such callback, and QEMU aborts as it lacks the
    // permission to resize the child.
    // Test: `replication_resize_is_refused_in_each_stage_and_reaches_no_disk`.
    let body = async |_: &_, _: &Replication| Err(ReplicationError::Resize);
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::request_errp(c"qbr_replication_co_truncate", bs, errp, body) }
}

/// `.bdrv_co_getlength` (7.2: `.bdrv_getlength`). Length in bytes, or -errno. In a coroutine (7.2: or in the
/// main loop).
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_getlength(bs: *mut BlockDriverState) -> i64 {
    let body = |_: Bs, replication: &Replication| replication.length();
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query_bytes(c"qbr_replication_getlength", bs, body) }
}

/// `.bdrv_co_preadv_part` of the node whose state is at @state. Reads @bytes bytes at @offset into @qiov,
/// starting at byte @skip of the vector. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them to the adapter.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_co_preadv_part(
    state: *mut *mut c_void,
    offset: i64,
    bytes: i64,
    qiov: *mut QEMUIOVector,
    skip: usize,
    _flags: c_uint,
) -> c_int {
    let body = move |replication: &Replication| -> Result<c_int, Errno> {
        let range = ByteRange::new(offset, bytes)?;
        // SAFETY: the vector and its memory are valid until the request ends, within this call.
        let part = unsafe { GuestPart::from_raw(arg::not_null(qiov)?, skip) };
        replication.read(part, range).map(|()| 0)
    };
    // SAFETY: the adapter passes the state slot of a valid node.
    unsafe { guard::direct_at(c"qbr_replication_co_preadv_part", state, (RequestKind::Read, bytes), body) }
}

/// `.bdrv_co_pwritev_part` of the node whose state is at @state. Writes @bytes bytes at @offset from @qiov,
/// starting at byte @skip of the vector. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them to the adapter.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_co_pwritev_part(
    state: *mut *mut c_void,
    offset: i64,
    bytes: i64,
    qiov: *mut QEMUIOVector,
    skip: usize,
    flags: c_uint,
) -> c_int {
    let body = move |replication: &Replication| -> Result<c_int, Errno> {
        let range = ByteRange::new(offset, bytes)?;
        // SAFETY: the vector and its memory are valid until the request ends, within this call.
        let part = unsafe { GuestPart::from_raw(arg::not_null(qiov)?, skip) };
        replication.write(part, range, flags).map(|()| 0)
    };
    // SAFETY: the adapter passes the state slot of a valid node.
    unsafe { guard::direct_at(c"qbr_replication_co_pwritev_part", state, (RequestKind::Write, bytes), body) }
}

/// `.bdrv_co_pwrite_zeroes`. Writes @bytes zero bytes at @offset. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_co_pwrite_zeroes(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    flags: c_uint,
) -> c_int {
    let body = |replication: &Replication| -> Result<c_int, Errno> {
        replication.write_zeroes(ByteRange::new(offset, bytes)?, flags).map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::direct(c"qbr_replication_co_pwrite_zeroes", bs, (RequestKind::Zero, bytes), body) }
}

/// `.bdrv_co_flush`. Makes completed writes durable on all disks. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_co_flush(bs: *mut BlockDriverState) -> c_int {
    let body = |replication: &Replication| -> Result<c_int, Errno> {
        // SAFETY: the block layer passes a valid node.
        let bs = unsafe { arg::bs(bs) }?;
        replication.flush(bs).map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::direct(c"qbr_replication_co_flush", bs, (RequestKind::Flush, 0), body) }
}

/// `.bdrv_child_perm`. The permissions that the node takes on a child, and those that it shares. Main loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_child_perm(
    bs: *mut BlockDriverState,
    _child: *mut BdrvChild,
    role: c_uint,
    _queue: *mut BlockReopenQueue,
    _perm: u64,
    _shared: u64,
    nperm: *mut u64,
    nshared: *mut u64,
) {
    // The block layer also calls this while open attaches the child, so the answer must not depend on the
    // state.
    // SAFETY: the block layer passes a valid node.
    let is_writable = unsafe { arg::bs(bs) }.is_ok_and(Bs::is_writable);
    let own = permissions(role & QBR_CHILD_PRIMARY != 0, is_writable);
    let body = |_: Bs, _: &Replication| {};
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_replication_child_perm", bs, drop, body) }
    // SAFETY: the block layer passes valid out-parameters.
    unsafe { out::set_permissions(nperm, nshared, own) }
}

/// Runs a callback of the replication core with the node's state. A failure sets `*errp`.
///
/// # Safety
/// Pointers as the replication core passes them.
unsafe fn operation(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    errp: *mut *mut Error,
    body: impl FnOnce(Bs, &Replication) -> Result<(), ReplicationError>,
) {
    let work = || {
        // SAFETY: the node has registered itself, and is valid.
        let node = unsafe { arg::bs(bs) }?;
        // SAFETY: open stored a node of this type.
        let replication = unsafe { guard::state::<Replication>(bs) }?;
        body(node, replication).map(|()| 0)
    };
    // SAFETY: the replication core passes a valid errp.
    unsafe { guard::call_errp::<Replication, ReplicationError>(export, bs, errp, work) };
}

/// Starts the replication of @bs, if @mode (`QBR_REPLICATION_*`) is the node's mode. Main loop. On failure
/// @errp is set, and all resources acquired so far are released.
///
/// # Safety
/// Pointers as the replication core passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_start(
    bs: *mut BlockDriverState,
    mode: c_uint,
    errp: *mut *mut Error,
) {
    let body = |bs: Bs, replication: &Replication| {
        let mode = match mode {
            QBR_REPLICATION_PRIMARY => Mode::Primary,
            QBR_REPLICATION_SECONDARY => Mode::Secondary,
            _ => return Err(Errno::EINVAL.into()),
        };
        replication.start(bs, mode)
    };
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_replication_start", bs, errp, body) }
}

/// Checks that @bs would not refuse a start as a secondary, unless it is running or is a primary. Call it for
/// all nodes before such a start, which empties disks. Main loop. On failure @errp is set.
///
/// # Safety
/// Pointers as the replication core passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_check_start(bs: *mut BlockDriverState, errp: *mut *mut Error) {
    let body = |bs: Bs, replication: &Replication| replication.check_start(bs);
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_replication_check_start", bs, errp, body) }
}

/// Makes a checkpoint: a secondary drops its own guest's writes, and shows the primary's data. Main loop. On
/// failure @errp is set.
///
/// # Safety
/// Pointers as the replication core passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_checkpoint(bs: *mut BlockDriverState, errp: *mut *mut Error) {
    let body = |bs: Bs, replication: &Replication| replication.checkpoint(bs);
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_replication_checkpoint", bs, errp, body) }
}

/// Sets @errp if the replication does not run, or has lost a write. Main loop.
///
/// # Safety
/// Pointers as the replication core passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_get_error(bs: *mut BlockDriverState, errp: *mut *mut Error) {
    let body = |_: Bs, replication: &Replication| replication.get_error();
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_replication_get_error", bs, errp, body) }
}

/// Stops the replication. With @failover a secondary takes over, in a job that may outlast the call. Main
/// loop. On failure @errp is set.
///
/// # Safety
/// Pointers as the replication core passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_stop(
    bs: *mut BlockDriverState,
    failover: bool,
    errp: *mut *mut Error,
) {
    let body = |bs: Bs, replication: &Replication| replication.stop(bs, failover);
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_replication_stop", bs, errp, body) }
}

/// The job that `qbr_host_backup_start()` started has ended with @ret. Main loop, possibly nested in another
/// export.
///
/// # Safety
/// Pointers as they were passed to that service.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_backup_ended(bs: *mut BlockDriverState, _ret: c_int) {
    // SAFETY: the caller's promise.
    unsafe { job_ended(c"qbr_replication_backup_ended", bs, |_, replication| replication.backup_ended()) }
}

/// The job that `qbr_host_commit_start()` started has ended with @ret. Main loop, possibly nested in another
/// export.
///
/// # Safety
/// Pointers as they were passed to that service.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_replication_commit_ended(bs: *mut BlockDriverState, ret: c_int) {
    let result = Errno::check(i64::from(ret)).map(drop);
    // SAFETY: the caller's promise.
    unsafe {
        job_ended(c"qbr_replication_commit_ended", bs, |bs, replication| {
            replication.commit_ended(bs, result);
        });
    }
}

/// Runs the completion callback of a job. The driver must record the job's end even if the node is poisoned.
///
/// # Safety
/// As for the exports.
unsafe fn job_ended(export: &'static CStr, bs: *mut BlockDriverState, body: impl FnOnce(Bs, &Replication)) {
    let work = |bs: Bs| {
        // SAFETY: open stored a node of this type.
        if let Some(replication) = unsafe { guard::closing::<Replication>(bs.state()) } {
            body(bs, replication);
        }
    };
    // SAFETY: a node outlives its jobs.
    unsafe { guard::call_with_bs::<Replication>(export, bs, work) }
}
