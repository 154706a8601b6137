// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Exports of the quorum driver: the callbacks of `struct BlockDriver`, in their order there, and then those
//! of `qbr_host_quorum_register()`.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::NonNull;

use super::arg;
use super::guard::{self, Explain};
use super::out;
use crate::abi::{BlockReopenQueue, QBR_BLOCK_DATA, QBR_BLOCK_ZERO};
use crate::driver::quorum::{Action, Children, Error as QuorumError, Options, Quorum, Settings, permissions};
use crate::errno::{Errno, ToErrno};
use crate::host::HostError;
use crate::host::graph::{Child, NewLength, Permissions, gather_children_options};
use crate::host::options::{array_entries, take_from_qdict};
use crate::host::qemu::Bs;
use crate::host::stats::{RequestKind, Stats};
use crate::iov::GuestIov;
use crate::range::ByteRange;
use crate::sys::host::{BdrvChild, BlockDriverState, Error, QBR_REPLICATION_PRIMARY, QDict, QEMUIOVector};

/// The options that the driver takes, apart from the children. The block layer refuses any that are left
/// over.
const RUNTIME_OPTIONS: [&CStr; 7] = [
    c"vote-threshold",
    c"read-pattern",
    c"blkverify",
    c"rewrite-corrupted",
    c"superblock",
    c"superblock-size",
    c"superblock-chunk-size",
];

impl Explain for QuorumError {
    fn into_host(self) -> Option<HostError> {
        match self {
            QuorumError::Child(error) => Some(error),
            _ => None,
        }
    }
}

/// `.bdrv_open`. Opens the children that @options describe or name. Main loop, not in a coroutine; children
/// may block.
/// 0, or -errno with @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_open(
    bs: *mut BlockDriverState,
    options: *mut QDict,
    _flags: c_int,
    errp: *mut *mut Error,
) -> c_int {
    let body = |bs: Bs, dict| {
        // SAFETY: the block layer lends the dictionary to this call, in the main loop.
        let count = unsafe { array_entries(dict, c"children.") };
        // SAFETY: as above.
        let mut map = unsafe { take_from_qdict(dict, &RUNTIME_OPTIONS) };
        let (options, action) = (Options::parse(&mut map, count)?, Action::parse(&mut map)?);
        let stats = Stats::new("quorum", &bs.name());
        let quorum = Quorum::new(bs, options, Settings::from_environment(&bs.name())?, stats.clone());
        // The block layer calls `child_perm` while it attaches the children, so the state must be stored
        // first.
        // SAFETY: the slot belongs to the node, and is NULL before open.
        unsafe { guard::store(bs.state(), quorum, stats) };
        // SAFETY: stored just now.
        let opened = unsafe { open_children(bs, dict, count.unwrap_or(0), action) };
        if opened.is_err() {
            // SAFETY: the state is of this type, and nobody uses the node yet.
            drop(unsafe { guard::take::<Quorum>(bs.state()) });
        }
        opened
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::open::<Quorum, QuorumError>(c"qbr_quorum_open", bs, options, errp, body) }
}

/// Opens the children of a new node, and the node. After a failure no child is attached.
///
/// # Safety
/// The node is in its open callback, and its state is stored.
unsafe fn open_children(
    bs: Bs,
    dict: NonNull<QDict>,
    count: usize,
    action: Option<Action>,
) -> Result<(), QuorumError> {
    // SAFETY: the caller's promise.
    let quorum = unsafe { guard::state::<Quorum>(bs.as_raw()) }?;
    let mut unopened = Vec::new();
    for _ in 0..count {
        let name = quorum.children().get().next_name()?;
        // SAFETY: the block layer lends the dictionary to this call, in the main loop.
        match unsafe { bs.open_child(dict, &name) } {
            // SAFETY: a node in its open callback has no requests, and no reference to the children is kept
            // here.
            Ok(child) => unsafe { quorum.children().update(|children| children.add(child)) },
            Err(error) => {
                // SAFETY: as above.
                unsafe { quorum.children().update(Children::skip_name) };
                unopened.push((name, error));
            }
        }
    }
    if let Err(error) = quorum.open(action, unopened) {
        // The close of a child may run the event loop, and no round of the resync may start then.
        let _drained = bs.drain();
        // SAFETY: nobody else uses the children of a node that isn't open yet.
        unsafe { bs.close_children(quorum.children().get().list()) };
        return Err(error);
    }
    bs.set_flags(quorum.flags());
    Ok(())
}

/// `.bdrv_close`. Updates the superblocks, and detaches the children. Main loop; no request is in flight.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_close(bs: *mut BlockDriverState) {
    let body = |bs: Bs| {
        // SAFETY: the block layer passes a valid node. A panic in there doesn't keep the children attached.
        unsafe { guard::query(c"qbr_quorum_close", bs.as_raw(), drop, |_, quorum: &Quorum| quorum.close()) }
        // SAFETY: open stored a node of this type. The state stays stored, as the block layer calls back
        // while it detaches children.
        if let Some(quorum) = unsafe { guard::closing::<Quorum>(bs.state()) } {
            // SAFETY: no request uses the children any more.
            unsafe { bs.close_children(quorum.children().get().list()) };
        }
        // SAFETY: as above, and no further callback comes.
        drop(unsafe { guard::take::<Quorum>(bs.state()) });
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::call_with_bs::<Quorum>(c"qbr_quorum_close", bs, body) }
}

/// `.bdrv_gather_child_options`. Adds the options of the children to @target, as the list "children". Main
/// loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_gather_child_options(
    bs: *mut BlockDriverState,
    target: *mut QDict,
    _backing_overridden: bool,
) {
    let body = |_: Bs, quorum: &Quorum| {
        let Some(target) = NonNull::new(target) else { return };
        // SAFETY: the block layer lends the dictionary to this call, in the main loop.
        unsafe { gather_children_options(target, quorum.children().get().list()) }
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_quorum_gather_child_options", bs, drop, body) }
}

/// `.bdrv_dirname`. Always NULL with @errp set: the children have no common directory. Main loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_dirname(bs: *mut BlockDriverState, errp: *mut *mut Error) -> *mut c_char {
    let body = || Err(QuorumError::NoDirectory);
    // SAFETY: the block layer passes a valid errp.
    unsafe { guard::call_errp::<Quorum, _>(c"qbr_quorum_dirname", bs, errp, body) };
    std::ptr::null_mut()
}

/// `.bdrv_co_truncate`. Sets the length of all children to @offset bytes, or of none. Coroutine. 0, or -errno
/// with @errp set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_truncate(
    bs: *mut BlockDriverState,
    offset: i64,
    exact: bool,
    prealloc: c_uint,
    flags: c_uint,
    errp: *mut *mut Error,
) -> c_int {
    let body = async |rq: &_, quorum: &Quorum| -> Result<c_int, QuorumError> {
        let bytes = ByteRange::new(0, offset)?.bytes();
        quorum.truncate(rq, NewLength { bytes, exact, preallocation: prealloc, flags }).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::request_errp(c"qbr_quorum_co_truncate", bs, errp, body) }
}

/// `.bdrv_co_getlength` (7.2: `.bdrv_getlength`). The length in the superblocks, or the greatest length in
/// bytes that at least vote-threshold plain children reach, or -errno. In a coroutine (7.2: or in the main
/// loop).
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_getlength(bs: *mut BlockDriverState) -> i64 {
    let body = |_: Bs, quorum: &Quorum| quorum.length().map_err(|error| error.errno());
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query_bytes(c"qbr_quorum_getlength", bs, body) }
}

/// `.bdrv_co_preadv`. Reads @bytes bytes at @offset into @qiov. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_preadv(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    qiov: *mut QEMUIOVector,
    _flags: c_uint,
) -> c_int {
    let body = async |rq: &_, quorum: &Quorum| -> Result<c_int, QuorumError> {
        let range = ByteRange::new(offset, bytes)?;
        // SAFETY: the vector and its memory are valid until the request ends, and `block_on` waits for all
        // operations.
        let iov = unsafe { GuestIov::from_raw(arg::not_null(qiov)?) };
        quorum.read(rq, &iov, range).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_quorum_co_preadv", bs, (RequestKind::Read, bytes), body) }
}

/// `.bdrv_co_pwritev`. Writes @bytes bytes of @qiov at @offset to all children. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_pwritev(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    qiov: *mut QEMUIOVector,
    flags: c_uint,
) -> c_int {
    let body = async |rq: &_, quorum: &Quorum| -> Result<c_int, QuorumError> {
        let range = ByteRange::new(offset, bytes)?;
        // SAFETY: the vector and its memory are valid until the request ends, and `block_on` waits for all
        // operations.
        let iov = unsafe { GuestIov::from_raw(arg::not_null(qiov)?) };
        quorum.write(rq, &iov, range, flags).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_quorum_co_pwritev", bs, (RequestKind::Write, bytes), body) }
}

/// `.bdrv_co_pwrite_zeroes`. Writes @bytes zero bytes at @offset to all children. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_pwrite_zeroes(
    bs: *mut BlockDriverState,
    offset: i64,
    bytes: i64,
    flags: c_uint,
) -> c_int {
    let body = async |rq: &_, quorum: &Quorum| -> Result<c_int, QuorumError> {
        quorum.write_zeroes(rq, ByteRange::new(offset, bytes)?, flags).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_quorum_co_pwrite_zeroes", bs, (RequestKind::Zero, bytes), body) }
}

/// `.bdrv_co_pdiscard`. Frees the range on members, and ignores it on plain children. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_pdiscard(bs: *mut BlockDriverState, offset: i64, bytes: i64) -> c_int {
    let body = async |rq: &_, quorum: &Quorum| -> Result<c_int, QuorumError> {
        quorum.discard(rq, ByteRange::new(offset, bytes)?).await.map(|()| 0)
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_quorum_co_pdiscard", bs, (RequestKind::Discard, bytes), body) }
}

/// `.bdrv_co_flush`. Flushes all children. Coroutine. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_flush(bs: *mut BlockDriverState) -> c_int {
    let body =
        async |rq: &_, quorum: &Quorum| -> Result<c_int, QuorumError> { quorum.flush(rq).await.map(|()| 0) };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::io(c"qbr_quorum_co_flush", bs, (RequestKind::Flush, 0), body) }
}

/// `.bdrv_co_block_status`. The status at @offset, which holds for @pnum bytes. Coroutine. @mode is
/// `BDRV_WANT_*` of QEMU 10.1 (older: `BDRV_WANT_PRECISE` for `want_zero`, else 0). `BDRV_BLOCK_*` or -errno;
/// @map and @file are not written.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_block_status(
    bs: *mut BlockDriverState,
    mode: c_uint,
    offset: i64,
    bytes: i64,
    pnum: *mut i64,
    _map: *mut i64,
    _file: *mut *mut BlockDriverState,
) -> c_int {
    let body = async |rq: &_, quorum: &Quorum| -> Result<c_int, QuorumError> {
        let status = quorum.block_status(rq, mode, ByteRange::new(offset, bytes)?).await?;
        // SAFETY: the block layer passes a valid out-parameter.
        unsafe { out::set(pnum, status.bytes) }
        Ok(if status.zero { QBR_BLOCK_ZERO } else { QBR_BLOCK_DATA })
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::request(c"qbr_quorum_co_block_status", bs, body) }
}

/// `.bdrv_co_invalidate_cache`. Reads the superblocks again, which another process may have changed.
/// Coroutine. On failure @errp is set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_invalidate_cache(bs: *mut BlockDriverState, errp: *mut *mut Error) {
    let body = async |rq: &_, quorum: &Quorum| quorum.activate(rq).await.map(|()| 0);
    // SAFETY: the block layer passes a valid node, and its errp.
    unsafe { guard::request_errp(c"qbr_quorum_co_invalidate_cache", bs, errp, body) };
}

/// `.bdrv_inactivate`. Waits for the driver's own operations, and updates the superblocks for the process
/// that takes the children over. Main loop, outside of coroutines. 0 or -errno.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_inactivate(bs: *mut BlockDriverState) -> c_int {
    let body =
        |_: Bs, quorum: &Quorum| quorum.inactivate().map_or_else(|error| error.errno().to_ret(), |()| 0);
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_quorum_inactivate", bs, Errno::to_ret, body) }
}

/// `.bdrv_add_child`. Attaches @node as another child. Main loop; no request is in flight. On failure @errp
/// is set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_add_child(
    bs: *mut BlockDriverState,
    node: *mut BlockDriverState,
    errp: *mut *mut Error,
) {
    let body = || {
        // SAFETY: the block layer passes a valid node.
        let parent = unsafe { arg::bs(bs) }?;
        let node = arg::not_null(node)?;
        // SAFETY: open stored a node of this type.
        let quorum = unsafe { guard::state::<Quorum>(bs) }?;
        // SAFETY: the block layer passes a valid node.
        let name = quorum.name_for_another_child(unsafe { Bs::from_raw(node) })?;
        // SAFETY: this is the `.bdrv_add_child` callback, and the node is valid.
        let child = unsafe { parent.attach_child(node, &name) }.map_err(QuorumError::Child)?;
        if let Err(error) = quorum.check_attached(child) {
            // SAFETY: this callback has the locks of `.bdrv_del_child`, and the child is in no list yet.
            unsafe { parent.detach_child(child) };
            return Err(error);
        }
        // SAFETY: the block layer holds requests back, and no reference to the children is kept here.
        unsafe { quorum.children().update(|children| children.add(child)) };
        quorum.child_added(child);
        parent.set_flags(quorum.flags());
        Ok(0)
    };
    // SAFETY: the block layer passes a valid errp.
    unsafe { guard::call_errp::<Quorum, QuorumError>(c"qbr_quorum_add_child", bs, errp, body) };
}

/// `.bdrv_del_child`. Detaches @child. Main loop; no request is in flight. On failure @errp is set.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_del_child(
    bs: *mut BlockDriverState,
    child: *mut BdrvChild,
    errp: *mut *mut Error,
) {
    let body = || {
        // SAFETY: the block layer passes a valid node.
        let parent = unsafe { arg::bs(bs) }?;
        // SAFETY: the block layer passes a child of the node.
        let child = unsafe { Child::from_raw(arg::not_null(child)?) };
        // SAFETY: open stored a node of this type.
        let quorum = unsafe { guard::state::<Quorum>(bs) }?;
        quorum.check_removal(child)?;
        let name = child.name();
        // SAFETY: the block layer holds requests back, and no reference to the children is kept here.
        let removed = unsafe { quorum.children().update(|children| children.remove(child, &name)) };
        quorum.child_removed(&removed.ok_or(QuorumError::NoSuchChild)?);
        // SAFETY: this is the `.bdrv_del_child` callback, and the child has been removed from the list.
        unsafe { parent.detach_child(child) };
        parent.set_flags(quorum.flags());
        Ok(0)
    };
    // SAFETY: the block layer passes a valid errp.
    unsafe { guard::call_errp::<Quorum, QuorumError>(c"qbr_quorum_del_child", bs, errp, body) };
}

/// `.bdrv_child_perm`. The permissions that the node takes on a child, and those that it shares. Main loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_child_perm(
    bs: *mut BlockDriverState,
    child: *mut BdrvChild,
    _role: c_uint,
    _queue: *mut BlockReopenQueue,
    perm: u64,
    shared: u64,
    nperm: *mut u64,
    nshared: *mut u64,
) {
    let parents = Permissions { wanted: perm, shared };
    // SAFETY: the block layer passes a child of the node, or NULL for one that it is about to attach.
    let child = NonNull::new(child).map(|child| unsafe { Child::from_raw(child) });
    let body = |_: Bs, quorum: &Quorum| quorum.permissions(child, parents);
    // The fallback, for a node that has panicked: it repairs nothing, so it needs no write permission beyond
    // that of its parents.
    // SAFETY: the block layer passes a valid node.
    let own = unsafe { guard::query(c"qbr_quorum_child_perm", bs, |_| permissions(false, parents), body) };
    // SAFETY: the block layer passes valid out-parameters.
    unsafe { out::set_permissions(nperm, nshared, own) }
}

/// `.bdrv_recurse_can_replace`. Whether a node with other data may replace @node: only if @node is a plain
/// child and has no other parent. Main loop.
///
/// # Safety
/// Pointers as the block layer passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_recurse_can_replace(
    bs: *mut BlockDriverState,
    node: *mut BlockDriverState,
) -> bool {
    let body = |_: Bs, quorum: &Quorum| {
        let Some(node) = NonNull::new(node) else { return false };
        let child = quorum.children().get().list().iter().find(|child| child.is_only_parent_of(node));
        child.is_some_and(|child| quorum.accept_copy(*child))
    };
    // SAFETY: the block layer passes a valid node.
    unsafe { guard::query(c"qbr_quorum_recurse_can_replace", bs, |_| false, body) }
}

/// Runs an export that can fail with a message, on an open node.
///
/// # Safety
/// `bs` is NULL or a quorum node, and `errp` is NULL or points to an error that is not set.
unsafe fn operation(
    export: &'static CStr,
    bs: *mut BlockDriverState,
    errp: *mut *mut Error,
    body: impl FnOnce(&Quorum) -> Result<(), QuorumError>,
) {
    let body = || {
        // SAFETY: the caller's promise.
        let quorum = unsafe { guard::state::<Quorum>(bs) }?;
        body(quorum).map(|()| 0)
    };
    // SAFETY: the caller's promise.
    unsafe { guard::call_errp::<Quorum, QuorumError>(export, bs, errp, body) };
}

/// COLO starts in @mode, a `ReplicationMode`. On a primary, all children but the first become secondaries if
/// vote-threshold is 1. Main loop. On failure @errp is set.
///
/// # Safety
/// Pointers as the replication core passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_start_replication(
    bs: *mut BlockDriverState,
    mode: c_uint,
    errp: *mut *mut Error,
) {
    let body = |quorum: &Quorum| {
        if mode == QBR_REPLICATION_PRIMARY { quorum.start_replication() } else { Ok(()) }
    };
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_quorum_start_replication", bs, errp, body) }
}

/// COLO makes a checkpoint, or asks for errors. Main loop. @errp is set if a secondary lacks a write.
///
/// # Safety
/// Pointers as the replication core passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_check_replication(bs: *mut BlockDriverState, errp: *mut *mut Error) {
    let body = |quorum: &Quorum| quorum.check_replication();
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_quorum_check_replication", bs, errp, body) }
}

/// COLO stops, or fails over. Main loop.
///
/// # Safety
/// Pointers as the replication core passes them.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_stop_replication(bs: *mut BlockDriverState) {
    let body = |_: Bs, quorum: &Quorum| quorum.stop_replication();
    // SAFETY: the replication core passes a valid node.
    unsafe { guard::query(c"qbr_quorum_stop_replication", bs, drop, body) }
}

/// The timer of `qbr_host_quorum_schedule_watch()` has expired. Main loop, outside of coroutines; also during
/// a drain.
///
/// # Safety
/// `bs` is NULL or a quorum node.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_watch(bs: *mut BlockDriverState) {
    let body = |bs: Bs| {
        // A poisoned node needs its timer too: its close waits for the abandoned operations.
        // SAFETY: open stored a node of this type, and a close can't run meanwhile.
        if let Some(quorum) = unsafe { guard::closing::<Quorum>(bs.state()) } {
            quorum.watch();
        }
    };
    // SAFETY: the caller's promise.
    unsafe { guard::call_with_bs::<Quorum>(c"qbr_quorum_watch", bs, body) }
}

/// The timer of `qbr_host_quorum_schedule_resync()` has expired, and the node is not drained. In a coroutine
/// of the main loop that counts as a request of the node. Returns whether `qbr_quorum_co_resync()` has to
/// follow in the same request.
///
/// # Safety
/// `bs` is NULL or a quorum node.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_prepare_resync(bs: *mut BlockDriverState) -> bool {
    let body = |_: Bs, quorum: &Quorum| quorum.prepare_resync();
    // SAFETY: the caller's promise.
    unsafe { guard::query(c"qbr_quorum_co_prepare_resync", bs, |_| false, body) }
}

/// Copies data to stale children for a moment, or until a drain begins. In a coroutine of the node's event
/// loop.
///
/// # Safety
/// `bs` is NULL or a quorum node.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_resync(bs: *mut BlockDriverState) {
    let body = async |rq: &_, quorum: &Quorum| -> Result<c_int, Errno> {
        quorum.resync(rq).await;
        Ok(0)
    };
    // SAFETY: the caller's promise.
    unsafe { guard::request(c"qbr_quorum_co_resync", bs, body) };
}

/// Checks that the members of a set answer, and identifies those that have failed. `is_periodic` is true for
/// the call that `qbr_host_quorum_schedule_probe()` has asked for. In a coroutine that counts as a request of
/// the node; several calls may be in flight.
///
/// # Safety
/// `bs` is NULL or a quorum node.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_co_probe(bs: *mut BlockDriverState, is_periodic: bool) {
    let body = async |rq: &_, quorum: &Quorum| -> Result<c_int, Errno> {
        quorum.probe(rq, is_periodic).await;
        Ok(0)
    };
    // SAFETY: the caller's promise.
    unsafe { guard::request(c"qbr_quorum_co_probe", bs, body) };
}

/// Whether a child of `qbr_host_quorum_await_child()` may be added now. Main loop, outside of coroutines.
///
/// # Safety
/// `bs` is NULL or a quorum node.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_wants_late_child(bs: *mut BlockDriverState) -> bool {
    let body = |_: Bs, quorum: &Quorum| quorum.wants_late_child();
    // SAFETY: the caller's promise.
    unsafe { guard::query(c"qbr_quorum_wants_late_child", bs, |_| false, body) }
}

/// Calls `qbr_host_quorum_report_child()` with @list for each child. Main loop. On failure @errp is set.
///
/// # Safety
/// `bs` is NULL or a quorum node, and `errp` is NULL or points to an error that is not set.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_query(
    bs: *mut BlockDriverState,
    list: *mut c_void,
    errp: *mut *mut Error,
) {
    let body = |quorum: &Quorum| {
        let list = arg::not_null(list)?;
        for report in quorum.report() {
            // SAFETY: this is the query that has received the list.
            unsafe { report.append_to(list) }
        }
        Ok(())
    };
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_quorum_query", bs, errp, body) }
}

/// Executes @name, a value of the property `resync`: `CHILD` has the resync overwrite that child; `new:NODE`
/// and `lost:CHILD` are in the manual. Main loop. On failure @errp is set.
///
/// # Safety
/// `bs` is NULL or a quorum node, `name` is NULL or a string, and `errp` is NULL or points to an error that
/// is not set.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_request_resync(
    bs: *mut BlockDriverState,
    name: *const c_char,
    errp: *mut *mut Error,
) {
    // SAFETY: the caller's promise.
    let name = unsafe { arg::text(name) };
    let body = |quorum: &Quorum| quorum.request_resync(&name?.to_string_lossy());
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_quorum_request_resync", bs, errp, body) }
}

/// Sets the speed of the resync to @speed bytes per second. With 0 the resync yields to the guest. Main loop.
/// On failure @errp is set.
///
/// # Safety
/// `bs` is NULL or a quorum node, and `errp` is NULL or points to an error that is not set.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_set_resync_speed(
    bs: *mut BlockDriverState,
    speed: u64,
    errp: *mut *mut Error,
) {
    let body = |quorum: &Quorum| quorum.set_resync_speed(speed);
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_quorum_set_resync_speed", bs, errp, body) }
}

/// Executes @value, a value of the property `scrub`: `check`, `repair` or `stop`. Main loop. On failure @errp
/// is set.
///
/// # Safety
/// `bs` is NULL or a quorum node, `value` is NULL or a string, and `errp` is NULL or points to an error that
/// is not set.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_request_scrub(
    bs: *mut BlockDriverState,
    value: *const c_char,
    errp: *mut *mut Error,
) {
    // SAFETY: the caller's promise.
    let value = unsafe { arg::text(value) };
    let body = |quorum: &Quorum| quorum.request_scrub(&value?.to_string_lossy());
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_quorum_request_scrub", bs, errp, body) }
}

/// Calls `qbr_host_quorum_report_scrub()` with @answer. Main loop. On failure @errp is set.
///
/// # Safety
/// `bs` is NULL or a quorum node, and `errp` is NULL or points to an error that is not set.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn qbr_quorum_query_scrub(
    bs: *mut BlockDriverState,
    answer: *mut c_void,
    errp: *mut *mut Error,
) {
    let body = |quorum: &Quorum| {
        let answer = arg::not_null(answer)?;
        // SAFETY: this is the query that has received the answer.
        unsafe { quorum.scrub_report().store_in(answer) };
        Ok(())
    };
    // SAFETY: the caller's promise.
    unsafe { operation(c"qbr_quorum_query_scrub", bs, errp, body) }
}
