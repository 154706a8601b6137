// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changes that fail in a full pool, although they don't have `FULL_TRY`.
//!
//! That flag also takes an operation past an OSD's last limit (`osd_failsafe_full_ratio`), so no operation
//! that brings data may have it. Without the flag librados holds the operation back while the pool is full,
//! and does not say so. So when such an operation is slow, two probes are sent to its object: the first waits
//! for space, and the second doesn't. If the second probe overtakes the first, the pool counts as full until
//! the first completes, and the operations in flight are cancelled.

use std::ffi::CString;
use std::sync::Arc;
use std::time::Instant;

use super::cluster::Cluster;
use super::op::ReadOp;
use super::pool::PoolHandle;
use super::question::Question;
use super::space::{Place, Probe, Space};
use super::write_op::WriteOp;
use crate::errno::Errno;
use crate::sys::rados::rados_aio_cancel;

/// Judges the probes of `space`, cancels what waits for a full pool, and probes the pools of slow operations.
/// Call this about once a second, and [`PoolHandle::cancel_questions`] after the last time. Does not block.
///
/// # Errors
/// The library's; the next call tries again.
pub fn probe_space(space: &Space, cluster: &Arc<Cluster>, now: Instant) -> Result<(), Errno> {
    let mut probes = space.probes();
    probes.retain(Probe::is_open);
    for probe in probes.iter_mut() {
        if probe.is_held_back(now) {
            probe.is_full = true;
            let pool = PoolHandle::open_by_id(cluster, probe.place.pool)?;
            cluster.pending().cancel(space, probe.place.pool, |completion| {
                // SAFETY: the handle is valid, and so is the completion during this call.
                unsafe { rados_aio_cancel(pool.as_raw(), completion) };
            });
        } else if probe.is_broken() {
            *probe = send(cluster, probe.place.clone(), probe.is_space_missing())?;
        }
    }
    let is_probed = |pool| probes.iter().any(|probe| probe.place.pool == pool);
    if let Some(place) = cluster.pending().slow_change(space, |pool| !is_probed(pool)) {
        probes.push(send(cluster, place, false)?);
    }
    drop(probes);
    Ok(())
}

/// Sends a probe that cancels nothing, and only tells whether the pool of an object is full. Call
/// [`PoolHandle::cancel_questions`] after the last time. Does not block.
///
/// # Errors
/// The library's.
pub fn probe_object(pool: &PoolHandle, object: CString) -> Result<Probe, Errno> {
    send(pool.cluster(), Place { pool: pool.id(), namespace: pool.namespace().into(), object }, false)
}

/// Sends the two questions. The client knows the pool, so a handle needs no monitor.
fn send(cluster: &Arc<Cluster>, place: Place, is_full: bool) -> Result<Probe, Errno> {
    let pool = PoolHandle::open_by_id(cluster, place.pool)?.in_namespace(&place.namespace)?;
    let leave = |question: &Arc<Question>| cluster.questions.leave(Arc::clone(question));
    // A write that changes nothing.
    let write = WriteOp::new()?.assert_exists();
    let waits = pool.submit_question(&place.object, (), write.into_call()).inspect(leave)?;
    let read = ReadOp::new()?.in_order().assert_exists();
    let overtakes = pool.submit_question(&place.object, (), read.into_call()).inspect(leave)?;
    Ok(Probe { place, waits, overtakes, is_full })
}
