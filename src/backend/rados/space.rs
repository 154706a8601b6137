// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The known free-space state of pools, from the probes that [`probe_space`](super::probe_space) sends. No
//! I/O.

use std::ffi::{CStr, CString};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use super::question::Question;
use crate::errno::Errno;
use crate::host::Mutex;

/// By how much the second question has to be ahead. The callbacks of two replies may run in any order.
const LEAD: Duration = Duration::from_millis(100);

/// The probes of the pools of some [handles that never wait](super::PoolHandle::never_waiting).
#[derive(Debug, Default)]
pub struct Space(Mutex<Vec<Probe>>);

/// Where an object is.
#[derive(Debug, Clone)]
pub(super) struct Place {
    /// The id of the pool.
    pub(super) pool: i64,
    pub(super) namespace: Arc<CStr>,
    pub(super) object: CString,
}

/// Two questions about one object.
#[derive(Debug)]
pub struct Probe {
    pub(super) place: Place,
    /// Waits for space.
    pub(super) waits: Arc<Question>,
    /// Sent behind the first question, and does not wait for space.
    pub(super) overtakes: Arc<Question>,
    pub(super) is_full: bool,
}

/// When a question was answered. A refusal counts, as that of a blocklisted client: the library has not held
/// the question back.
fn answered(question: &Question) -> Option<Instant> {
    let is_given_up = |errno: Errno| [libc::ETIMEDOUT, libc::ECANCELED].contains(&errno.code());
    question.ended().filter(|(_, result)| !result.is_err_and(is_given_up)).map(|(at, _)| at)
}

impl Probe {
    /// The name of the object.
    #[must_use]
    pub fn object(&self) -> &CStr {
        &self.place.object
    }

    pub(super) fn is_space_missing(&self) -> bool {
        self.is_full && answered(&self.waits).is_none()
    }

    /// Whether the probe still has something to find out.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.waits.ended().is_none() || self.is_space_missing()
    }

    /// Whether a question of an open probe has timed out, or was cancelled.
    pub(super) fn is_broken(&self) -> bool {
        self.waits.ended().is_some()
            || self.overtakes.ended().is_some() && answered(&self.overtakes).is_none()
    }

    /// Whether the second question has overtaken the first one.
    #[must_use]
    pub fn is_held_back(&self, now: Instant) -> bool {
        self.waits.ended().is_none()
            && answered(&self.overtakes).is_some_and(|at| now.saturating_duration_since(at) >= LEAD)
    }
}

impl Space {
    pub(super) fn probes(&self) -> MutexGuard<'_, Vec<Probe>> {
        self.0.lock()
    }

    /// Whether the pool with this id is known to be full.
    pub(super) fn is_full(&self, pool: i64) -> bool {
        self.0.lock().iter().any(|probe| probe.place.pool == pool && probe.is_space_missing())
    }

    /// Whether any of the pools is known to be full.
    #[must_use]
    pub fn is_any_full(&self) -> bool {
        self.0.lock().iter().any(Probe::is_space_missing)
    }
}
