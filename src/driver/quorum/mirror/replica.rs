// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One attached child: its handle, its role, and what requests need to know of it without the ledger's mutex.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::lag::Lag;
use super::link::Link;
use crate::driver::quorum::ledger::{ChildId, Health, Ledger, Ranges, Stamp};
use crate::driver::quorum::roster::{Role, Roster};
use crate::errno::Errno;
use crate::host::Mutex;
use crate::host::graph::Child;
use crate::range::ByteRange;

/// How many failed reads of a child are remembered. A child that is unreachable fails all reads.
const UNREADABLE_RANGES: usize = 16;

/// The longest suspension, in timeouts. A child without a timeout for twice as long starts anew.
const MAX_SUSPENSION: u32 = 256;

/// A member that doesn't work at this many periodic probes in a row counts as unreachable. A member that only
/// reconnects after a failed read is back earlier.
const PROBES_UNTIL_AWAY: u32 = 15;

/// Within this many periodic probes the resync has made two attempts, which an NBD client needs to reconnect.
const PROBES_FOR_RESYNC: u32 = 4;

/// A child that has failed the block status this many times in a row is read instead. Each failure takes a
/// remote child out of use.
const STATUS_ATTEMPTS: u32 = 3;

/// A number that no child has had.
pub(crate) fn new_id() -> ChildId {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    ChildId(NEXT.fetch_add(1, Ordering::Relaxed))
}

/// The state of one child, plain or a member, from attach to detach. Any thread.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) id: ChildId,
    pub(crate) child: Child,
    /// The child's name, such as "children.0".
    pub(super) name: String,
    /// The child's row in the node's statistics.
    pub(crate) row: usize,
    /// The file name of the child's image when it was attached.
    pub(super) key: String,
    pub(crate) link: Link,
    pub(crate) lag: Lag,
    /// Copies of the answers of the ledger and the roster; see [`Replica::publish`].
    refusal: AtomicI32,
    works: AtomicBool,
    is_silent: AtomicBool,
    has_failed: AtomicBool,
    needs_identification: AtomicBool,
    /// The jobs that have waited for the member for half of the timeout, and for all of it.
    slow_jobs: AtomicU32,
    overdue_jobs: AtomicU32,
    /// The heartbeats that can make way for a drain by themselves.
    heartbeats: AtomicU32,
    /// The periodic probes since the member last worked.
    failed_probes: AtomicU32,
    /// Whether COLO has started with this child as a secondary's disk. It stays set after a stop.
    is_secondary: AtomicBool,
    /// The last answer of [`Child::is_remote`], which is too slow to ask in each request.
    is_remote: AtomicBool,
    /// No other lock is taken while this one is held.
    history: Mutex<History>,
}

/// Counts a job that waits for a member, until it is dropped.
#[derive(Debug)]
pub(crate) struct Delay<'a>(&'a AtomicU32);

impl Drop for Delay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What a child's failures leave to do.
#[derive(Debug, Default)]
struct History {
    /// The ranges of failed reads.
    unreadable: Ranges,
    /// The last error that no message has reported.
    error: Option<Errno>,
    /// How often the child has fallen silent, and when last.
    timeouts: Option<(u32, Instant)>,
    /// What is left of the child's suspension.
    suspension: Duration,
    /// How many of the driver's own queries of the block status have failed in a row, and when the last one.
    failed_statuses: (u32, Stamp),
    /// Whether the driver has ended the child's NBD connection.
    is_yanked: bool,
}

impl Replica {
    /// A child that works. Main loop.
    pub(super) fn new(child: Child, row: usize) -> Self {
        Self {
            id: new_id(),
            child,
            name: child.name(),
            row,
            key: child.filename(),
            link: Link::default(),
            lag: Lag::default(),
            refusal: AtomicI32::new(0),
            works: AtomicBool::new(true),
            is_silent: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            needs_identification: AtomicBool::new(false),
            slow_jobs: AtomicU32::new(0),
            overdue_jobs: AtomicU32::new(0),
            heartbeats: AtomicU32::new(0),
            failed_probes: AtomicU32::new(0),
            is_secondary: AtomicBool::new(false),
            is_remote: AtomicBool::new(child.is_remote()),
            history: Mutex::default(),
        }
    }

    /// How messages name the child.
    pub(crate) fn label(&self) -> String {
        format!("{} (node '{}')", self.child.name(), self.child.node_name())
    }

    /// Copies the state of the child's link from the ledger, and its role from the roster. The caller holds
    /// the ledger's mutex.
    // DIVERGES: a secondary that has failed once gets no further request; the C driver goes on writing when
    // the connection is back, although the secondary may have failed over meanwhile.
    // Test: `secondary_that_has_failed_gets_no_request_also_after_the_stop`.
    pub(super) fn publish(&self, ledger: &Ledger, roster: &Roster) {
        let (health, role) = (ledger.link(self.id), roster.role(self.id));
        let refusal = match health {
            // A late write must not overwrite a newer one.
            Health::Silent | Health::Suspended => Some(Errno::ETIMEDOUT),
            Health::Failed(errno) if self.is_secondary() || role != Role::Plain => Some(errno),
            Health::Failed(_) | Health::Excluded | Health::InSync | Health::Stale => roster.refusal(self.id),
        };
        let has_failed = matches!(health, Health::Failed(_) | Health::Excluded);
        // A secondary that has failed may have failed over.
        let is_in_doubt = has_failed && role != Role::Plain && !self.is_secondary();
        self.refusal.store(refusal.map_or(0, Errno::code), Ordering::Release);
        self.works.store(ledger.works(self.id), Ordering::Release);
        self.is_silent.store(health == Health::Silent, Ordering::Release);
        self.has_failed.store(has_failed, Ordering::Release);
        self.needs_identification.store(is_in_doubt || role == Role::Unread, Ordering::Release);
        if self.works() {
            self.failed_probes.store(0, Ordering::Relaxed);
        }
    }

    /// The error with which operations fail without reaching the child; `None` if they reach it.
    #[inline]
    pub(crate) fn refusal(&self) -> Option<Errno> {
        let code = self.refusal.load(Ordering::Acquire);
        (code != 0).then(|| Errno::from_code(code))
    }

    /// See [`Ledger::works`].
    #[inline]
    pub(crate) fn works(&self) -> bool {
        self.works.load(Ordering::Acquire)
    }

    /// Whether the child has failed or is excluded, and may be probed: it is neither silent nor suspended.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Whether only an identification keeps the child from getting requests.
    pub(crate) fn needs_identification(&self) -> bool {
        self.needs_identification.load(Ordering::Acquire)
    }

    /// Whether an operation that has timed out is still in flight.
    pub(crate) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Acquire)
    }

    /// Records a job that has waited for the member for half of the timeout, or that `is_overdue`.
    pub(crate) fn delay(&self, is_overdue: bool) -> Delay<'_> {
        let jobs = if is_overdue { &self.overdue_jobs } else { &self.slow_jobs };
        jobs.fetch_add(1, Ordering::Relaxed);
        Delay(jobs)
    }

    /// Records a heartbeat. Meanwhile the member is not yanked.
    pub(crate) fn heartbeat(&self) -> Delay<'_> {
        self.heartbeats.fetch_add(1, Ordering::Relaxed);
        Delay(&self.heartbeats)
    }

    /// Whether a job has waited for the member for at least half of the timeout.
    pub(crate) fn is_slow(&self) -> bool {
        self.slow_jobs.load(Ordering::Relaxed) > 0 || self.is_overdue()
    }

    /// Whether a job still waits for the member after the whole timeout.
    pub(crate) fn is_overdue(&self) -> bool {
        self.overdue_jobs.load(Ordering::Relaxed) > 0
    }

    /// Counts a periodic probe.
    pub(crate) fn count_probe(&self) {
        self.failed_probes.fetch_add((!self.works()).into(), Ordering::Relaxed);
    }

    /// Whether the member has been out of use for so long that the resync of other members doesn't wait for
    /// it.
    pub(crate) fn is_away(&self) -> bool {
        self.is_silent() || self.failed_probes.load(Ordering::Relaxed) >= PROBES_UNTIL_AWAY
    }

    /// Whether the member has just failed a read, so that the resync identifies it. The search for the bad
    /// sector has to follow at once, before the guest makes the member fail again.
    pub(crate) fn is_left_to_resync(&self) -> bool {
        self.failed_probes.load(Ordering::Relaxed) < PROBES_FOR_RESYNC && self.has_unreadable()
    }

    /// Whether the driver may ask the child for its block status.
    pub(crate) fn tells_status(&self) -> bool {
        self.history.lock().failed_statuses.0 < STATUS_ATTEMPTS
    }

    /// Records the result of such a query. Those that meet the same outage count once.
    pub(crate) fn count_status(&self, has_succeeded: bool, began: Stamp, now: Stamp) {
        let (count, last) = &mut self.history.lock().failed_statuses;
        if has_succeeded {
            *count = 0;
        } else if began >= *last {
            (*count, *last) = (count.saturating_add(1), now);
        }
    }

    /// The range that stands for this child in a [`RangeLock`](crate::host::RangeLock).
    pub(crate) fn lock_range(&self) -> Range<u64> {
        self.id.0..self.id.0.saturating_add(1)
    }

    /// Whether COLO has started with this child as a secondary's disk.
    pub(crate) fn is_secondary(&self) -> bool {
        self.is_secondary.load(Ordering::Acquire)
    }

    /// Makes the child a secondary's disk for as long as it is attached.
    pub(crate) fn become_secondary(&self) {
        self.is_secondary.store(true, Ordering::Release);
    }

    /// Whether the child's data is on another host.
    #[inline]
    pub(crate) fn is_remote(&self) -> bool {
        self.is_remote.load(Ordering::Relaxed)
    }

    /// Updates [`Replica::is_remote`], as a block job may have replaced the child's node. Main loop, or in a
    /// request.
    pub(crate) fn refresh_location(&self) {
        self.is_remote.store(self.child.is_remote(), Ordering::Relaxed);
    }

    /// Ends the child's NBD connection. Returns whether it had one, and this is the first time. Main loop.
    pub(crate) fn yank(&self) -> bool {
        self.heartbeats.load(Ordering::Relaxed) == 0
            && self.child.yank()
            && !std::mem::replace(&mut self.history.lock().is_yanked, true)
    }

    pub(super) fn note_error(&self, errno: Errno) {
        self.history.lock().error = Some(errno);
    }

    /// The child's last error since the last call.
    pub(crate) fn take_error(&self) -> Option<Errno> {
        self.history.lock().error.take()
    }

    pub(super) fn note_unreadable(&self, range: ByteRange) {
        let mut history = self.history.lock();
        if history.unreadable.len() < UNREADABLE_RANGES {
            history.unreadable.add(range);
        }
    }

    /// Whether a read has failed since [`Replica::take_unreadable`].
    pub(crate) fn has_unreadable(&self) -> bool {
        !self.history.lock().unreadable.is_empty()
    }

    /// The ranges of the failed reads since the last call.
    pub(crate) fn take_unreadable(&self) -> Ranges {
        std::mem::take(&mut self.history.lock().unreadable)
    }

    /// Records that the child has fallen silent. Returns whether it is suspended: for 4 timeouts the second
    /// time, then for 8, and so on.
    pub(super) fn count_timeout(&self, timeout: Duration) -> bool {
        let mut history = self.history.lock();
        let is_recent =
            |(_, last): &(u32, Instant)| last.elapsed() < timeout.saturating_mul(2 * MAX_SUSPENSION);
        let count = history.timeouts.filter(is_recent).map_or(1, |(count, _)| count.saturating_add(1));
        history.timeouts = Some((count, Instant::now()));
        history.suspension = timeout.saturating_mul(2_u32.saturating_pow(count).min(MAX_SUSPENSION));
        count > 1
    }

    /// Counts `elapsed` against the child's suspension. Returns whether the suspension is over.
    pub(crate) fn serve_suspension(&self, elapsed: Duration) -> bool {
        let mut history = self.history.lock();
        history.suspension = history.suspension.saturating_sub(elapsed);
        history.suspension.is_zero()
    }
}
