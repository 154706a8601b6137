// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Recovers failed children, and copies the missed writes to each stale child, in the background.
//!
//! A resync runs in *rounds*, which a timer starts while the node is not drained; `pace.rs` has the pauses
//! between them. A round begins in the main loop with [`Resync::prepare`], and continues in the node's event
//! loop with [`Resync::run`]. It counts as a request in flight. It first probes the children that have
//! failed, then reconciles the members after a crash, gives each working child a *turn*, continues the scrub
//! if nothing was copied, and ends with the upkeep of the superblocks.
//!
//! Each copy is a repair in the sense of `fanout/repair.rs`, so it never puts old data over a newer write.

mod compare;
mod pace;
mod permission;
mod progress;
mod scrub;
mod steps;
mod survey;
mod turn;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use compare::Comparison;
use pace::{MIN_SPEED, Pace};
use permission::Permission;
use progress::Progress;
use scrub::Scrub;
use steps::Target;
use turn::Turn;

pub use permission::permissions;

use super::error::Error;
use super::ledger::{ChildId, Event, Health};
use super::metadata::Metadata;
use super::mirror::{FIRST_DELAY, Mirror, Replica};
use super::report::Resynced;
use crate::host::graph::{Child, Permissions, ScrubReport};
use crate::host::{Mutex, Request};
use crate::range::ByteRange;

/// The resync of a node. Only one round is scheduled or running at a time.
#[derive(Debug, Default)]
pub(super) struct Resync {
    pace: Pace,
    permission: Permission,
    scrub: Scrub,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// A turn works on a copy of its child's progress.
    progress: BTreeMap<ChildId, Progress>,
    comparison: Comparison,
    /// The pause before the next round, if the last round has chosen it. Delays count pauses instead of time,
    /// as timeouts count ticks.
    pause: Option<Duration>,
    /// The pauses since the last upkeep of the superblocks.
    waited: Duration,
    /// Whether the operator has changed something since the last round, so that stalled ranges are worth
    /// another attempt.
    has_changed: bool,
}

impl Resync {
    /// Records a read or a write of the guest.
    #[inline]
    pub(super) fn note_guest(&self) {
        self.pace.note_guest();
    }

    /// Records that the operator has added, removed or named a child.
    pub(super) fn note_command(&self) {
        self.state.lock().has_changed = true;
    }

    /// Sets the speed in bytes per second, or with 0 lets the resync yield to the guest.
    pub(super) fn set_speed(&self, speed: u64) -> Result<(), Error> {
        if (1..MIN_SPEED).contains(&speed) {
            return Err(Error::SpeedTooLow(MIN_SPEED));
        }
        self.pace.set_speed(speed);
        Ok(())
    }

    /// Starts or stops a scrub.
    pub(super) fn request_scrub(&self, metadata: &Metadata, value: &str) -> Result<(), Error> {
        self.scrub.command(metadata, value)
    }

    /// The state of the running or the last scrub.
    pub(super) fn scrub_report(&self, mirror: &Mirror) -> ScrubReport {
        self.scrub.report(mirror)
    }

    /// The permissions that the node takes on a child, given the permissions of the node's parents.
    pub(super) fn permissions(
        &self,
        mirror: &Mirror,
        child: Option<Child>,
        parents: Permissions,
    ) -> Permissions {
        if !mirror.bs().is_inactive()
            && (mirror.may_differ(ByteRange::ALL)
                || !mirror.replicas().iter().all(Replica::works)
                || self.scrub.is_running())
        {
            // The node may have become active, or a short child may grow now.
            mirror.wake_resync();
        }
        self.permission.on_child(mirror, child, parents)
    }

    /// What the status says of a child's resync.
    pub(super) fn status(&self, metadata: &Metadata, replica: &Replica) -> Resynced {
        let has_work =
            Target::all(metadata).any(|target| target.replica.id == replica.id && self.needs_turn(target));
        Resynced {
            has_work,
            copied_bytes: self.state.lock().progress.get(&replica.id).map_or(0, |progress| progress.copied),
        }
    }

    /// Whether bad sectors are being searched for, which makes a child fail again and again.
    pub(super) fn is_searching(&self) -> bool {
        self.state.lock().progress.values().any(Progress::is_searching)
    }

    /// Begins a round, and takes the permission to write. Returns whether [`Resync::run`] has to follow;
    /// otherwise [`Resync::stop`] has to. In a coroutine of the main loop.
    pub(super) fn prepare(&self, metadata: &Metadata) -> bool {
        let mirror = metadata.mirror();
        self.count_pause(mirror);
        let has_work = self.has_work(metadata);
        if has_work && mirror.bs().is_writable() {
            self.permission.begin_round(mirror);
        } else if !has_work && !self.scrub.is_running() {
            if !mirror.options().rewrite_corrupted && mirror.ledger().unreconciled().is_empty() {
                metadata.fanout().repairs().stop_tracking();
            }
            self.permission.give_back(mirror);
        }
        has_work || self.has_chores(metadata)
    }

    /// Ends the rounds, unless work has come meanwhile.
    pub(super) fn stop(&self, metadata: &Metadata) {
        self.pace.stop();
        metadata.mirror().end_rounds();
        if self.has_work(metadata) || self.has_chores(metadata) {
            metadata.mirror().wake_resync();
        }
    }

    /// The rest of a round. Schedules the next one. In a coroutine of the node's event loop.
    // DIVERGES: a child that has missed writes gets them in the background; with the C driver it stays stale.
    // Test: `resync_copies_only_what_the_child_has_missed`.
    pub(super) async fn run(&self, rq: &Request, metadata: &Metadata) {
        let (began, node) = (Instant::now(), metadata.mirror().node());
        self.probe(rq, metadata).await;
        metadata.renew_lease(rq).await;
        let mut copied: i64 = 0;
        if self.permission.is_in_use() && metadata.fanout().repairs().start_tracking() {
            if !node.is_quiesced() {
                copied = self.compare(rq, metadata).await;
            }
            for target in
                Target::all(metadata).filter(|target| target.replica.works() && self.needs_turn(*target))
            {
                copied = copied.saturating_add(self.take_turn(rq, target).await);
            }
        }
        self.permission.end_round();
        let may_scrub = copied == 0 && self.scrub.is_running() && !node.is_quiesced();
        if may_scrub && metadata.fanout().repairs().start_tracking() {
            copied = self.scrub.run(rq, metadata, self.pace.budget(), self.has_work(metadata)).await;
        }
        if !node.is_quiesced() {
            let waited = std::mem::take(&mut self.state.lock().waited);
            metadata.upkeep(rq, waited.saturating_add(began.elapsed())).await;
        }
        let pause = self.pace.pause(copied, began.elapsed());
        self.state.lock().pause = Some(pause);
        node.schedule_resync(pause);
    }

    /// Probes the children that have failed. A member may be silent, so its probe is usually a request of its
    /// own.
    async fn probe(&self, rq: &Request, metadata: &Metadata) {
        let mirror = metadata.mirror();
        for target in Target::all(metadata).filter(|_| !mirror.node().is_quiesced()) {
            self.state.lock().progress.entry(target.replica.id).or_default().has_failed |=
                target.replica.has_failed();
            if !mirror.has_superblocks() || target.replica.is_left_to_resync() {
                target.probe(rq).await;
            }
        }
        if mirror.has_superblocks() && !mirror.node().is_quiesced() {
            mirror.start_probe();
        }
    }

    /// Returns how many bytes were reconciled.
    async fn compare(&self, rq: &Request, metadata: &Metadata) -> i64 {
        let mut comparison = std::mem::take(&mut self.state.lock().comparison);
        if metadata.mirror().ledger().unreconciled().is_empty() {
            return 0;
        }
        let (bytes, written) = compare::run(rq, metadata, &mut comparison, self.pace.budget()).await;
        let mut state = self.state.lock();
        state.comparison = comparison;
        written
            .into_iter()
            .for_each(|(child, bytes)| state.progress.entry(child).or_default().note_copy(bytes));
        bytes
    }

    /// Returns how many bytes were copied.
    async fn take_turn(&self, rq: &Request, target: Target<'_>) -> i64 {
        let child = target.replica.id;
        let mut progress = self.state.lock().progress.get(&child).cloned().unwrap_or_default();
        let before = progress.copied;
        Turn { target, pace: &self.pace, progress: &mut progress }.run(rq).await;
        if !target.fanout.mirror().ledger().lacks(child, ByteRange::ALL) {
            progress.forget_stalls();
        }
        let after = progress.copied;
        self.state.lock().progress.insert(child, progress);
        after.saturating_sub(before)
    }

    /// Lets the pause before this round pass for suspensions, flushes and retries.
    fn count_pause(&self, mirror: &Mirror) {
        let mut state = self.state.lock();
        let (pause, has_changed) =
            (state.pause.take().unwrap_or(FIRST_DELAY), std::mem::take(&mut state.has_changed));
        state.waited = state.waited.saturating_add(pause);
        state.progress.retain(|child, _| mirror.replica_by_id(*child).is_some());
        let State { progress, comparison, .. } = &mut *state;
        for progress in progress.values_mut().chain([&mut comparison.progress]) {
            progress.note_pause(pause);
            if has_changed {
                progress.forget_stalls();
            }
        }
        drop(state);
        for replica in mirror.replicas() {
            let is_suspended = mirror.ledger().link(replica.id) == Health::Suspended;
            if is_suspended && replica.serve_suspension(pause) {
                mirror.apply(Event::Readmitted(replica.id));
            }
        }
    }

    /// Whether a round has something to do, or a child to wait for.
    fn has_work(&self, metadata: &Metadata) -> bool {
        let mirror = metadata.mirror();
        mirror.catch_up();
        let is_unreconciled = mirror.bs().is_writable() && !mirror.ledger().unreconciled().is_empty();
        metadata.mirror().is_ready()
            && (is_unreconciled
                || Target::all(metadata).any(|target| !target.replica.works() || self.needs_turn(target)))
    }

    /// Whether rounds are needed although all children are in sync.
    fn has_chores(&self, metadata: &Metadata) -> bool {
        metadata.mirror().is_ready() && (metadata.needs_upkeep() || self.scrub.is_running())
    }

    /// Whether something is to be written to a child, or flushed.
    fn needs_turn(&self, target: Target<'_>) -> bool {
        let (mirror, child, range) = (target.fanout.mirror(), target.replica.id, target.writable_range());
        let may_have_bad_sectors = (mirror.has_superblocks() && target.replica.has_unreadable())
            || self.state.lock().progress.get(&child).is_some_and(Progress::is_searching);
        let ledger = mirror.ledger();
        mirror.bs().is_writable()
            && (may_have_bad_sectors
                || ledger.needs_flush(child)
                || ledger.first_lacking(child, range).is_some())
    }
}
