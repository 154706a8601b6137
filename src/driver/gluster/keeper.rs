// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The threads that look after a node while its guest doesn't: the keeper for as long as the node has a
//! claim, and a helper for chores that can wait long. An outage has to be noticed at once, so a third thread
//! looks out for one while the keeper is in a step.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::image::{Effect, Image};
use super::ledger::{Actor, Event, Ledger, Step, Writing};
use super::steps::{drop_held_back, perform};
use crate::errno::Errno;
use crate::host::{Condvar, Mutex, Request, block_on, run_both, spawn_thread};

/// The interval between two rounds. A round has to fall into the three seconds before a reconnection.
const TICK: Duration = Duration::from_millis(500);
/// The memory for copies is freed after this time without a use.
const IDLE: Duration = Duration::from_secs(5);
/// How long the main loop waits for a round, which silent bricks can hold up.
const PATIENCE: Duration = Duration::from_secs(2);

/// Starts and wakes the threads of one node. If a thread can't start, the next change tries again.
#[derive(Debug)]
pub(super) struct Keeper {
    image: Weak<Image>,
    state: Mutex<State>,
    changed: Condvar,
    /// Spare the changes the mutex.
    is_running: AtomicBool,
    has_helper: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// Whether the next round begins at once.
    is_urgent: bool,
    is_in_round: bool,
    is_closed: bool,
    /// When the copies last took much memory, until that memory is freed.
    last_burst: Option<Instant>,
}

impl Keeper {
    pub(super) fn new(image: &Arc<Image>) -> Arc<Self> {
        Arc::new(Self {
            image: Arc::downgrade(image),
            state: Mutex::default(),
            changed: Condvar::new(),
            is_running: AtomicBool::new(false),
            has_helper: AtomicBool::new(false),
        })
    }

    /// Makes sure that the keeper runs, for a node with a claim.
    #[inline]
    pub(super) fn start(self: &Arc<Self>) {
        if !self.is_running.load(Ordering::Relaxed) {
            self.wake();
        }
    }

    /// Begins a round at once. Returns false if there is no thread for it.
    pub(super) fn wake(self: &Arc<Self>) -> bool {
        let mut state = self.state.lock();
        if !self.is_running.load(Ordering::Relaxed) {
            let this = Arc::clone(self);
            self.is_running
                .store(spawn_thread("qbr-gluster-keep", move || this.run()).is_ok(), Ordering::Relaxed);
        }
        state.is_urgent = self.is_running.load(Ordering::Relaxed);
        self.changed.notify_all();
        state.is_urgent
    }

    /// Waits until no round is due or under way, but not for long.
    pub(super) fn wait(&self) {
        let is_busy = |state: &mut State| state.is_in_round || state.is_urgent && !state.is_closed;
        drop(self.changed.wait_timeout_while(self.state.lock(), PATIENCE, is_busy));
    }

    /// Ends the rounds, as the node is closed. The process may exit next.
    pub(super) fn close(&self) {
        if !std::mem::replace(&mut self.state.lock().is_closed, true) {
            self.changed.notify_all();
            self.wait();
        }
    }

    fn run(self: &Arc<Self>) {
        let (mut next_tick, mut used) = (Instant::now().checked_add(TICK), None);
        loop {
            let left = next_tick.map_or(TICK, |tick| tick.saturating_duration_since(Instant::now()));
            let is_idle = |state: &mut State| !state.is_urgent && !state.is_closed;
            let (mut state, _) = self.changed.wait_timeout_while(self.state.lock(), left, is_idle);
            let Some(image) = self.image.upgrade().filter(|_| !state.is_closed) else { return };
            let (is_tick, ledger) = (!std::mem::take(&mut state.is_urgent), image.ledger());
            if is_tick && ledger.held() == Writing::None {
                image.kept.trim();
                return self.is_running.store(false, Ordering::Relaxed);
            }
            state.is_in_round = true;
            drop(state);
            if is_tick {
                next_tick = Instant::now().checked_add(TICK);
                image.apply(Event::Tick(image.sessions().is_some_and(|sessions| sessions.is_distributed())));
                // Not at each flush: a busy guest would pay for the page faults again and again.
                match used {
                    Some((position, since)) if position == ledger.mark().position => {
                        if Instant::now().saturating_duration_since(since) >= IDLE {
                            image.kept.trim();
                        }
                    }
                    _ => used = Some((ledger.mark().position, Instant::now())),
                }
            }
            if self.round(&image).is_err() {
                image.apply(Event::KeeperFailed);
            }
            drop(image);
            self.state.lock().is_in_round = false;
            self.changed.notify_all();
        }
    }

    fn round(self: &Arc<Self>, image: &Arc<Image>) -> Result<(), Errno> {
        while !self.state.lock().is_closed {
            let ledger = block_on(async |rq| image.look(rq).await).unwrap_or(Err(Errno::EIO))?;
            match ledger.step(Actor::Keeper) {
                Step::Go | Step::Fail(_) => {
                    if ledger.chore(image.kept.is_flush_due()).is_some() {
                        self.start_helper();
                    }
                    break;
                }
                step => take_step(image, &ledger, step)?,
            }
        }
        Ok(())
    }

    /// Reports that the copies have grown by much.
    pub(super) fn add_burst(&self) {
        self.state.lock().last_burst = Some(Instant::now());
    }

    /// Reports a flush. It frees the memory of a past burst, as a guest that writes a log is never idle.
    pub(super) fn add_flush(&self, image: &Image) {
        let mut state = self.state.lock();
        if state.last_burst.is_some_and(|burst| burst.elapsed() >= IDLE) {
            image.kept.trim();
            state.last_burst.take_if(|_| !image.kept.has_memory());
        }
    }

    /// Does the ledger's chores on another thread. After a failure the keeper's next round tries again.
    pub(super) fn start_helper(self: &Arc<Self>) {
        if self.has_helper.swap(true, Ordering::Acquire) {
            return;
        }
        let this = Arc::clone(self);
        let work = move || {
            if let Some(image) = this.image.upgrade() {
                drop(block_on(async |rq| this.chores(rq, &image).await));
            }
            this.has_helper.store(false, Ordering::Release);
        };
        if spawn_thread("qbr-gluster-sync", work).is_err() {
            self.has_helper.store(false, Ordering::Release);
        }
    }

    async fn chores(&self, rq: &Request, image: &Arc<Image>) -> Result<(), Errno> {
        while !self.state.lock().is_closed {
            let ledger = image.look(rq).await?;
            let Some(chore) = ledger.chore(image.kept.is_flush_due()) else { break };
            if image.work(rq, chore, ledger.mark()).await? == Effect::InDoubt {
                break;
            }
        }
        Ok(())
    }
}

/// Performs a step of the keeper, which may wait for other bricks than those of the unflushed changes, or
/// behind a change that only an fsync ends.
fn take_step(image: &Arc<Image>, ledger: &Ledger, step: Step) -> Result<(), Errno> {
    let (in_step, ended) = channel();
    let work = move || {
        let _in_step = in_step;
        block_on(async |rq| perform(rq, image, Actor::Keeper, step).await).unwrap_or(Err(Errno::EIO))
    };
    // The bricks have answered a moment ago, so each open is spared a thread.
    if ledger.is_claim_new() {
        return work();
    }
    let ended = Mutex::new(ended);
    run_both("qbr-gluster-look", work, || look_out(image, &ended.lock())).0
}

/// Has the client drop its writes during an outage, until the keeper's step has `ended`. Once is not enough,
/// as the client may yet take a write that is in flight.
fn look_out(image: &Image, ended: &Receiver<()>) {
    while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
        let look = async |rq: &Request| {
            if image.look(rq).await.is_ok_and(|ledger| ledger.has_to_drop()) {
                drop_held_back(rq, image).await;
            }
        };
        // A panic has been printed.
        block_on(look).unwrap_or_default();
    }
}
