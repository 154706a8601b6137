// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changes that fail in a full pool, although they don't have `FULL_TRY`.
//!
//! That flag also takes an operation past an OSD's last limit (`osd_failsafe_full_ratio`), so no operation that brings data may have it.
//! Without the flag librados holds the operation back while the pool is full, and does not say so. So when such an operation is slow, two
//! questions about its object are sent: one that waits for space, and behind it one that doesn't. If the second question overtakes the first
//! one, the pool is full until the first one is answered, and the operations in flight are cancelled.

use std::ffi::CString;
use std::ptr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cluster::Cluster;
use super::op::{ReadOp, WriteOp};
use super::pool::PoolHandle;
use super::question::Question;
use crate::errno::Errno;
use crate::host::Mutex;

/// By how much the second question has to be ahead. The callbacks of two replies may run in any order.
const LEAD: Duration = Duration::from_millis(100);

/// What is known of the space in the pools of some [handles that never wait](PoolHandle::never_waiting).
#[derive(Debug, Default)]
pub struct Space(Mutex<Vec<Probe>>);

/// The two questions about one pool.
#[derive(Debug)]
struct Probe {
    /// A handle without a [`Space`].
    pool: PoolHandle,
    object: CString,
    waits: Arc<Question>,
    overtakes: Arc<Question>,
    is_full: bool,
}

/// When an OSD has answered a question.
fn answered(question: &Question) -> Option<Instant> {
    question.ended().filter(|(_, result)| result.is_ok() || *result == Err(Errno::ENOENT)).map(|(at, _)| at)
}

impl Probe {
    fn send(pool: PoolHandle, object: CString, is_full: bool) -> Result<Self, Errno> {
        let leave = |question: &Arc<Question>| pool.cluster().questions.leave(Arc::clone(question));
        // A write that changes nothing.
        let waits =
            pool.submit_question(&object, (), WriteOp::new()?.assert_exists().into_call()).inspect(leave)?;
        let read = ReadOp::new()?.in_order().assert_exists();
        let overtakes = pool.submit_question(&object, (), read.into_call()).inspect(leave)?;
        Ok(Self { pool, object, waits, overtakes, is_full })
    }

    fn is_space_missing(&self) -> bool {
        self.is_full && answered(&self.waits).is_none()
    }

    /// Whether the second question has ended without an answer.
    fn has_no_witness(&self) -> bool {
        self.overtakes.ended().is_some() && answered(&self.overtakes).is_none()
    }

    fn is_held_back(&self, now: Instant) -> bool {
        self.waits.ended().is_none()
            && answered(&self.overtakes).is_some_and(|at| now.saturating_duration_since(at) >= LEAD)
    }
}

impl Space {
    /// Whether a pool is known to be full.
    pub(super) fn is_full(&self, pool: &PoolHandle) -> bool {
        self.0.lock().iter().any(|probe| probe.pool.id() == pool.id() && probe.is_space_missing())
    }

    /// Whether any of the pools is known to be full.
    #[must_use]
    pub fn is_any_full(&self) -> bool {
        self.0.lock().iter().any(Probe::is_space_missing)
    }

    /// Judges the probes, cancels what waits for a full pool, and probes the pools of slow operations. Call this about once a second, and
    /// [`PoolHandle::cancel_questions`] after the last time. Does not block.
    ///
    /// # Errors
    /// The library's; the next call tries again.
    pub fn tick(&self, cluster: &Cluster, now: Instant) -> Result<(), Errno> {
        let is_own = |pool: &PoolHandle| pool.space().is_some_and(|space| ptr::eq(space, self));
        let mut probes = self.0.lock();
        probes.retain(|probe| {
            probe.waits.ended().is_none() || probe.is_full && answered(&probe.waits).is_none()
        });
        for probe in probes.iter_mut() {
            if probe.is_held_back(now) {
                probe.is_full = true;
                cluster.pending().cancel(|pool| is_own(pool) && pool.id() == probe.pool.id());
            } else if probe.waits.ended().is_some() || probe.has_no_witness() {
                // A question has timed out, or was cancelled.
                *probe = Probe::send(probe.pool.clone(), probe.object.clone(), probe.is_space_missing())?;
            }
        }
        let is_probed = |pool: &PoolHandle| probes.iter().any(|probe| probe.pool.id() == pool.id());
        if let Some((pool, object)) = cluster.pending().slow_change(|pool| is_own(pool) && !is_probed(pool)) {
            probes.push(Probe::send(pool.without_space(), object, false)?);
        }
        drop(probes);
        Ok(())
    }
}
