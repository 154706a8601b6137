// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The watchdog thread, which unblocks calls that hang although the bricks are up.
//!
//! Gluster's client acknowledges writes before they are on the bricks (write-behind). A failed write goes
//! back into a queue, and later calls that overlap it wait behind it. The client only processes the queue
//! when another call arrives. A guest that waits for a blocked call sends no other, and QEMU's monitor hangs
//! too. So the watchdog checks once a second for old calls, and sends an extra call. It never makes the
//! client drop a write: the bricks may return, or get space, at any time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use super::calls::Call;
use super::state::{State, open_files};
use crate::host::spawn_thread;

/// The interval between two checks.
const TICK: Duration = Duration::from_secs(1);
/// The watchdog exits after this many ticks with no call in flight.
const IDLE_TICKS: u32 = 5;

/// Whether the watchdog runs.
static WATCHING: AtomicBool = AtomicBool::new(false);

/// Counts a call as in flight until the guard is dropped, and starts the watchdog if needed.
pub(super) fn begin_call(state: &State) -> Call<'_> {
    // The call is counted first: either this function sees that the watchdog has exited, or the watchdog sees
    // the call before it exits.
    let call = state.calls.begin();
    if !WATCHING.load(Ordering::SeqCst) {
        start_watching();
    }
    call
}

/// Starts the watchdog. If the thread can't start, calls are not unblocked, and the next call tries again.
#[cold]
fn start_watching() {
    if !WATCHING.swap(true, Ordering::SeqCst) && spawn_thread("qbr-gluster-watch", watch).is_err() {
        WATCHING.store(false, Ordering::SeqCst);
    }
}

/// The body of the watchdog thread.
// DIVERGES: a call without an answer is helped by an extra call. With the C driver the call hangs for ever,
// and so does QEMU's monitor. Test: `a_request_without_an_answer_makes_the_client_look_at_its_queue`.
fn watch() {
    let mut idle_ticks: u32 = 0;
    loop {
        #[expect(clippy::disallowed_methods, reason = "what it looks for is that nothing happens")]
        std::thread::sleep(TICK);
        let files = open_files();
        idle_ticks = if has_work() { 0 } else { idle_ticks.saturating_add(1) };
        for (waiting, _) in &files {
            let ticks = waiting.calls.tick();
            // The call may be waiting for the writes of another node of the same image.
            for (state, file) in files.iter().filter(|(state, _)| ticks > 0 && state.is_same_file(waiting)) {
                // If the bricks are back, a retry unblocks the call.
                spawn_helper(state, file, |state| &state.is_retried, |file| file.retry_writes());
            }
        }
        if idle_ticks < IDLE_TICKS {
            continue;
        }
        WATCHING.store(false, Ordering::SeqCst);
        if !has_work() || WATCHING.swap(true, Ordering::SeqCst) {
            return;
        }
    }
}

/// Whether any call is in flight.
fn has_work() -> bool {
    open_files().iter().any(|(state, _)| state.calls.any())
}

/// Runs `work` for a file on a new thread, because `work` may hang too. Does nothing if the flag `is_running`
/// shows that an earlier thread has not finished. The returned channel disconnects when no work of this call
/// is left.
pub(super) fn spawn_helper<F: Send + Sync + ?Sized + 'static>(
    state: &Arc<State>,
    file: &Weak<F>,
    is_running: fn(&State) -> &AtomicBool,
    work: fn(&F),
) -> mpsc::Receiver<()> {
    let (working, done) = mpsc::channel();
    if is_running(state).swap(true, Ordering::Relaxed) {
        return done;
    }
    let (helped, file) = (Arc::clone(state), Weak::clone(file));
    let started = spawn_thread("qbr-gluster-help", move || {
        if let Some(file) = file.upgrade() {
            work(&*file);
        }
        is_running(&helped).store(false, Ordering::Relaxed);
        drop(working);
    });
    if started.is_err() {
        is_running(state).store(false, Ordering::Relaxed);
    }
    done
}
