// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Calls that get no answer, though the bricks are there.
//!
//! Gluster's client acknowledges writes before they are on the bricks (write-behind). One that has failed goes back into a queue, and
//! later calls that overlap with it wait behind it. The client only looks at the queue when another call comes. A guest that waits for
//! the answer sends none, and QEMU's monitor waits with it. So a thread looks once a second for calls that are old, and sends one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::calls::Call;
use super::state::{open_files, State};
use crate::host::spawn_thread;

/// How often the thread looks.
const TICK: Duration = Duration::from_secs(1);
/// After so many ticks without anything in flight it goes.
const IDLE_TICKS: u32 = 5;
/// A call that is in flight for so many ticks may wait for a write that fails again and again; and so after as many more.
const HOPELESS_TICKS: u32 = 10;

/// Whether the thread runs.
static WATCHING: AtomicBool = AtomicBool::new(false);

/// Says that a call begins; it has ended when the answer is dropped.
pub(super) fn begin_call(state: &State) -> Call<'_> {
    // Either this sees that the thread is gone, or the thread sees this call before it goes.
    let call = state.calls.begin();
    if !WATCHING.load(Ordering::SeqCst) {
        start_watching();
    }
    call
}

/// Starts the thread. Without one nobody is helped; the next call tries again.
#[cold]
fn start_watching() {
    if !WATCHING.swap(true, Ordering::SeqCst) && spawn_thread("qbr-gluster-watch", watch).is_err() {
        WATCHING.store(false, Ordering::SeqCst);
    }
}

/// The life of the thread.
// DIVERGES: a call without an answer is helped. With the C driver it stays for ever, and QEMU's monitor with it.
fn watch() {
    let mut idle_ticks: u32 = 0;
    loop {
        #[expect(clippy::disallowed_methods, reason = "what it looks for is that nothing happens")]
        std::thread::sleep(TICK);
        let files = open_files();
        idle_ticks = if is_any_in_flight() { 0 } else { idle_ticks.saturating_add(1) };
        for (waiting, _) in &files {
            let ticks = waiting.calls.tick();
            // It may wait for writes of another node.
            for (state, file) in files.iter().filter(|(state, _)| ticks > 0 && state.is_same_file(waiting)) {
                // If the bricks are back all goes on.
                help(state, file, |state| &state.is_retried, |file| file.retry_writes());
                if ticks % HOPELESS_TICKS == 0 && !state.unflushed.span().is_empty() {
                    help(state, file, |state| &state.is_given_up, |file| file.give_up_writes());
                }
            }
        }
        if idle_ticks < IDLE_TICKS {
            continue;
        }
        WATCHING.store(false, Ordering::SeqCst);
        if !is_any_in_flight() || WATCHING.swap(true, Ordering::SeqCst) {
            return;
        }
    }
}

/// Whether any call is in flight.
fn is_any_in_flight() -> bool {
    open_files().iter().any(|(state, _)| state.calls.any())
}

/// Does something for a file on a thread of its own, as that may get no answer either; unless one is still at it.
pub(super) fn help<F: Send + Sync + ?Sized + 'static>(
    state: &Arc<State>,
    file: &Weak<F>,
    is_running: fn(&State) -> &AtomicBool,
    work: fn(&F),
) {
    if is_running(state).swap(true, Ordering::Relaxed) {
        return;
    }
    let (helped, file) = (Arc::clone(state), Weak::clone(file));
    let started = spawn_thread("qbr-gluster-help", move || {
        if let Some(file) = file.upgrade() {
            work(&*file);
        }
        is_running(&helped).store(false, Ordering::Relaxed);
    });
    if started.is_err() {
        is_running(state).store(false, Ordering::Relaxed);
    }
}
