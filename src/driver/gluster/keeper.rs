// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The threads that look after a node's unflushed changes while the guest doesn't flush. They never send a
//! copy: a paused VM may be about to start on another host.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::unflushed::Unflushed;
use crate::errno::Errno;
use crate::host::{Condvar, Mutex, Request, block_on, spawn_thread};

/// The interval between two rounds. A round has to fall into the three seconds before a reconnection.
const TICK: Duration = Duration::from_millis(500);
/// The thread exits after this many rounds without a change.
const IDLE_TICKS: u32 = 10;
/// After this many rounds at risk, the changes are synced: an idle guest need not flush, and an outage would
/// end its node for ever after. Linux writes dirty pages back after the same 30 s.
const RISK_TICKS: u32 = 60;

/// Starts and wakes the threads of one node. If a thread can't start, the next change tries again.
#[derive(Debug)]
pub(super) struct Keeper {
    unflushed: Weak<Unflushed>,
    state: Mutex<State>,
    woken: Condvar,
}

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
struct State {
    is_running: bool,
    is_making_room: bool,
    /// Whether a change was acknowledged since the last round.
    has_change: bool,
    /// Whether the next round begins at once.
    is_urgent: bool,
    is_closed: bool,
    /// When the copies last took much memory, until that memory is freed.
    last_burst: Option<Instant>,
}

impl Keeper {
    pub(super) fn new(unflushed: &Arc<Unflushed>) -> Arc<Self> {
        Arc::new(Self {
            unflushed: Arc::downgrade(unflushed),
            state: Mutex::default(),
            woken: Condvar::new(),
        })
    }

    /// Reports an acknowledged change.
    #[inline]
    pub(super) fn add_change(self: &Arc<Self>, unflushed: &Unflushed) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.has_change, true) && state.is_running {
            return;
        }
        // Without an answer of the bricks, the change would pass for another writer's.
        if unflushed.file.may_resend() && !unflushed.file.has_answer(TICK.saturating_mul(2)) {
            state.is_urgent = true;
            self.woken.notify_one();
        }
        if !state.is_running {
            let this = Arc::clone(self);
            state.is_running = spawn_thread("qbr-gluster-keep", move || this.run()).is_ok();
        }
    }

    /// Ends the rounds, as the node is closed.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        (state.is_closed, state.is_urgent) = (true, true);
        drop(state);
        self.woken.notify_one();
    }

    fn run(&self) {
        let (mut idle_ticks, mut risk_ticks, mut synced) = (0_u32, 0_u32, None);
        loop {
            let (mut state, _) =
                self.woken.wait_timeout_while(self.state.lock(), TICK, |state| !state.is_urgent);
            if state.is_closed {
                return;
            }
            let has_change = std::mem::take(&mut state.has_change);
            let unflushed = self.unflushed.upgrade().filter(|unflushed| unflushed.file.lost().is_none());
            let is_at_risk = unflushed.as_ref().is_some_and(|unflushed| unflushed.file.is_at_risk());
            idle_ticks = if is_at_risk || has_change { 0 } else { idle_ticks.saturating_add(1) };
            (state.is_urgent, state.is_running) = (false, unflushed.is_some() && idle_ticks < IDLE_TICKS);
            let is_running = state.is_running;
            drop(state);
            let Some(unflushed) = unflushed else { return };
            if !is_running {
                // Not at each flush: a busy guest would pay for the page faults again and again.
                return unflushed.kept.trim();
            }
            risk_ticks = if is_at_risk { (risk_ticks % RISK_TICKS).saturating_add(1) } else { 0 };
            if is_at_risk {
                let is_old = risk_ticks == RISK_TICKS;
                // A failure leaves the file in doubt or lost, and the guest's next request finds that.
                drop(block_on(async |rq| round(rq, &unflushed, has_change, is_old, &mut synced).await));
            }
        }
    }

    /// Reports a flush. It frees the memory of a past burst, as a guest that writes a log is never idle.
    pub(super) fn add_flush(&self, unflushed: &Unflushed) {
        let mut state = self.state.lock();
        if state.last_burst.is_some_and(|burst| burst.elapsed() >= TICK.saturating_mul(IDLE_TICKS)) {
            unflushed.kept.trim();
            state.last_burst.take_if(|_| !unflushed.kept.has_memory());
        }
    }

    /// Frees copies on another thread, so that a guest which doesn't flush rarely finds the memory full.
    pub(super) fn make_room(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.last_burst = Some(Instant::now());
        if state.is_making_room {
            return;
        }
        let this = Arc::clone(self);
        let work = move || {
            if let Some(unflushed) = this.unflushed.upgrade() {
                let is_due = || unflushed.kept.is_flush_due();
                drop(block_on(async |rq| while unflushed.free(rq, is_due).await == Ok(true) {}));
            }
            this.state.lock().is_making_room = false;
        };
        state.is_making_room = spawn_thread("qbr-gluster-sync", work).is_ok();
    }
}

/// Looks after changes that are at risk. `synced` are the connections for which a round has called fsync.
async fn round(
    rq: &Request,
    unflushed: &Unflushed,
    has_change: bool,
    is_old: bool,
    synced: &mut Option<u64>,
) -> Result<(), Errno> {
    let connections = unflushed.file.standing(rq).await?.new_connections;
    if connections.is_some() && std::mem::replace(synced, connections) != connections {
        // The fsync succeeds if the file's own bricks are still there. Otherwise the client drops the writes
        // that it holds back, which it would send unchecked when the bricks return.
        unflushed.cover(unflushed.file.fsync(rq)).await?;
    } else if has_change || is_old || unflushed.file.may_resend() {
        // The answer comes first: in a full volume it waits, where an fsync would fail.
        if unflushed.confirm(rq).await? && is_old {
            unflushed.cover(unflushed.file.fsync(rq)).await?;
        }
    }
    Ok(())
}
