// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The timer that looks for silent children, and the operations that requests have abandoned on these
//! children.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use crate::driver::quorum::ledger::ChildId;
use crate::errno::Errno;
use crate::host::graph::{Abandoned, NodeHold, QuorumNode, Watchlist};
use crate::host::{Mutex, Request, Signal};

/// The interval of the timer. It runs only while requests wait for children, or abandoned operations are in
/// flight. Timeouts count ticks instead of time, so they don't expire while the process is suspended.
pub(super) const TICK: Duration = Duration::from_millis(100);
pub(super) const TICKS_PER_SECOND: u32 = 10;

/// The operations that one request has abandoned.
#[derive(Debug)]
struct Orphan {
    operations: Abandoned,
    /// The operations in flight, by the index of their child.
    overdue: Vec<(usize, ChildId)>,
    /// Keeps the children attached, and their indices valid.
    _hold: NodeHold,
}

/// The state of a node's timer.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// The requests that a tick wakes.
    pub(super) waiting: Watchlist,
    /// Likewise those that have no operation in flight.
    idle: Mutex<Vec<Signal>>,
    is_scheduled: AtomicBool,
    /// The calls of [`Watch::count_second`].
    ticks: AtomicU32,
    /// Bounded, as a silent child gets no new operations.
    orphans: Mutex<Vec<Orphan>>,
}

impl Watch {
    /// Makes sure that a tick comes. Any thread.
    #[inline]
    pub(super) fn schedule(&self, node: &QuorumNode) {
        if !self.is_scheduled.load(Ordering::SeqCst) && !self.is_scheduled.swap(true, Ordering::SeqCst) {
            node.schedule_watch(TICK);
        }
    }

    /// Counts a tick, and returns true for one tick of each second.
    pub(super) fn count_second(&self) -> bool {
        self.ticks.fetch_add(1, Ordering::Relaxed).is_multiple_of(TICKS_PER_SECOND)
    }

    /// Waits until a tick has ended.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(super) async fn next_tick(&self, rq: &Request, node: &QuorumNode) -> Result<(), Errno> {
        let tick = rq.submit(|token| {
            self.idle.lock().push(token.signal());
            self.schedule(node);
            Ok(())
        });
        tick.await.map(drop)
    }

    /// Keeps abandoned operations until they end. Only in the request that has abandoned them.
    pub(super) fn adopt(&self, node: &QuorumNode, operations: Abandoned, overdue: Vec<(usize, ChildId)>) {
        let orphan = Orphan { operations, overdue, _hold: node.hold() };
        self.orphans.lock().push(orphan);
        self.schedule(node);
    }

    /// Wakes the waiting requests, and frees the abandoned operations that have ended. Calls `answered` for
    /// each of these, while it still keeps the children attached. Returns whether operations were in flight,
    /// in which case no change of the block graph is under way. Main loop.
    pub(super) fn tick(&self, node: &QuorumNode, answered: impl Fn(ChildId)) -> bool {
        // A request that falls asleep after this either is woken below, or schedules the next tick.
        self.is_scheduled.store(false, Ordering::SeqCst);
        // The drop wakes them, after `answered`.
        let _idle = std::mem::take(&mut *self.idle.lock());
        let has_woken = self.waiting.interrupt_all();
        let mut orphans = self.orphans.lock();
        let had_orphans = !orphans.is_empty();
        orphans.retain_mut(|orphan| {
            // Look at the whole first: an operation may end at any time.
            let has_ended = orphan.operations.has_ended();
            let overdue = std::mem::take(&mut orphan.overdue).into_iter();
            let (pending, ended): (Vec<_>, Vec<_>) =
                overdue.partition(|(index, _)| orphan.operations.is_pending(*index));
            orphan.overdue = pending;
            ended.into_iter().for_each(|(_, child)| answered(child));
            !has_ended
        });
        if !orphans.is_empty() {
            self.schedule(node);
        }
        has_woken || had_orphans
    }
}
