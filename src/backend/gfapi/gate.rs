// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Keeps a client's calls apart while the volume changes.
//!
//! After a change such as `add-brick`, the client builds a new graph of translators. Once that graph is
//! connected, the application's next call switches all descriptors to it. Two things go wrong then:
//!
//! - An asynchronous call that is in flight releases the new descriptor instead of its own, and the process
//!   crashes.
//! - A write that is in flight can be acknowledged by the old graph, which is then shut down.
//!
//! So each call first looks for a change. From a change until the switch, all calls are synchronous, and take
//! turns.
//!
//! The client starts a graph first, and shows its volfile afterwards. On a busy host the graph may be
//! connected by then. So one of our hooks reports each start, too.

use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use super::error::Error;
use super::graph::Graph;
use super::meta::Meta;
use crate::errno::Errno;
use crate::host::{Condvar, Mutex};

/// The longest wait for a turn. The call in flight may need another call to end (see `watch.rs`). A call to a
/// silent brick ends earlier, after `network.ping-timeout`. It also limits the wait for the first volfile.
const PATIENCE: Duration = Duration::from_secs(60);

/// The time for the library to release its descriptor, which it does after the callback has returned.
const GRACE: Duration = Duration::from_millis(100);

/// The asynchronous calls in flight in the process. A callback knows only its token, and it has to end the
/// call itself: the request's event loop may be waiting at the gate.
#[derive(Debug)]
struct Submitted {
    /// The addresses of each call's token and gate.
    calls: Vec<(usize, usize)>,
    /// How many threads wait for [`COMPLETED`].
    waiters: usize,
}

static SUBMITTED: Mutex<Submitted> = Mutex::new(Submitted { calls: Vec::new(), waiters: 0 });
static COMPLETED: Condvar = Condvar::new();

/// The clients that have started a graph which their gate doesn't know of, by [`Meta::id`].
static STARTED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

/// Records that a client is about to connect a graph other than its first. Runs on the library's threads.
pub(super) extern "C" fn report_new_graph(client: u64) {
    STARTED.lock().insert(client);
}

/// Whether the client has reported a graph since the last call of this function.
pub(super) fn take_new_graph(meta: Meta) -> bool {
    STARTED.lock().remove(&meta.id())
}

/// The way into one client. Any thread.
#[derive(Debug)]
pub(super) struct Gate {
    state: Mutex<State>,
    turn_ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The graph that the client is known to use.
    graph: Arc<Graph>,
    /// The volfile of `graph`.
    volfile: Vec<u8>,
    /// The buffer for the comparison.
    newest_volfile: Vec<u8>,
    is_changing: bool,
    /// How many calls have a turn. More than one only after [`PATIENCE`].
    turns: usize,
    /// Whether an asynchronous call may still use its descriptor.
    has_submitted: bool,
}

/// A call's turn, until it is dropped.
struct Turn<'a>(&'a Gate);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.turns = state.turns.saturating_sub(1);
        drop(state);
        self.0.turn_ended.notify_all();
    }
}

impl Gate {
    pub(super) fn new() -> Self {
        Self { state: Mutex::default(), turn_ended: Condvar::new() }
    }

    /// Records the first graph of a client that has just connected. Waits for the volfile, without which the
    /// volume would seem to have no shards or replicas.
    pub(super) fn open(&self, meta: Meta) -> Result<(), Error> {
        let (mut volfile, began) = (Vec::new(), Instant::now());
        meta.copy_volfile(&mut volfile);
        while volfile.is_empty() {
            if began.elapsed() >= PATIENCE {
                return Err(Error { op: "glfs_get_volfile", errno: Errno::ETIMEDOUT });
            }
            #[expect(clippy::disallowed_methods, reason = "the library tells nobody when it has done")]
            std::thread::sleep(Duration::from_millis(1));
            meta.copy_volfile(&mut volfile);
        }
        // If a second graph has started, the name is not that of the graph in use. Without a name, calls take
        // turns until the switch, and no brick counts as connected.
        let name = meta.newest_graph().ok().filter(|_| !STARTED.lock().contains(&meta.id()));
        self.settle(Graph::new(name.unwrap_or_default(), &volfile), volfile);
        Ok(())
    }

    /// The graph that the client is known to use.
    pub(super) fn graph(&self) -> Arc<Graph> {
        Arc::clone(&self.state.lock().graph)
    }

    /// Whether [`Gate::pass`] would block.
    pub(super) fn is_changing(&self, meta: Meta) -> bool {
        self.current(meta).is_changing
    }

    /// Locks the state, and looks for a change of the volume.
    fn current(&self, meta: Meta) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if !state.is_changing {
            meta.copy_volfile(&mut state.newest_volfile);
            state.is_changing = take_new_graph(meta) || state.newest_volfile != state.volfile;
        }
        state
    }

    /// Lets an asynchronous call in, until [`Gate::complete`] gets its `token`. Returns false while the
    /// volume changes.
    // DIVERGES: no asynchronous call is in flight when the client switches its graph. With the C driver a
    // change of the volume can crash QEMU. Test: `busy_guest_survives_changes_of_its_volume`.
    pub(super) fn admit(&self, meta: Meta, token: usize) -> bool {
        let mut state = self.current(meta);
        if !state.is_changing {
            state.has_submitted = true;
            SUBMITTED.lock().calls.push((token, self.id()));
        }
        !state.is_changing
    }

    /// Ends an asynchronous call; an unknown `token` is ignored.
    pub(super) fn complete(token: usize) {
        let mut submitted = SUBMITTED.lock();
        if let Some(index) = submitted.calls.iter().position(|(other, _)| *other == token) {
            submitted.calls.swap_remove(index);
        }
        if submitted.waiters > 0 {
            COMPLETED.notify_all();
        }
    }

    /// Runs synchronous calls of the library. Blocks while the volume changes.
    pub(super) fn pass<T>(&self, meta: Meta, calls: impl FnOnce() -> T) -> T {
        let state = self.current(meta);
        if !state.is_changing {
            drop(state);
            return calls();
        }
        let is_taken = |state: &mut State| state.turns > 0;
        let (mut state, _) = self.turn_ended.wait_timeout_while(state, PATIENCE, is_taken);
        if !state.is_changing {
            drop(state);
            return self.pass(meta, calls);
        }
        state.turns = state.turns.saturating_add(1);
        let (_turn, has_submitted) = (Turn(self), std::mem::take(&mut state.has_submitted));
        drop(state);
        if has_submitted {
            self.drain();
        }
        let result = calls();
        self.look_for_switch(meta);
        result
    }

    /// Waits until no asynchronous call uses its descriptor.
    fn drain(&self) {
        let mut submitted = SUBMITTED.lock();
        submitted.waiters = submitted.waiters.saturating_add(1);
        let is_busy = |submitted: &mut Submitted| submitted.calls.iter().any(|(_, gate)| *gate == self.id());
        let (mut submitted, _) = COMPLETED.wait_timeout_while(submitted, PATIENCE, is_busy);
        submitted.waiters = submitted.waiters.saturating_sub(1);
        drop(submitted);
        #[expect(clippy::disallowed_methods, reason = "the library tells nobody when it has done")]
        std::thread::sleep(GRACE);
    }

    /// Ends the change if the client uses its newest graph. A change of options needs no new graph.
    fn look_for_switch(&self, meta: Meta) {
        // The volfile comes first: the client shows a volfile only after it has built the graph. If the
        // volfile is late, the graph has the previous description until the next look.
        let mut volfile = Vec::new();
        meta.copy_volfile(&mut volfile);
        let Ok(name) = meta.newest_graph() else { return };
        let newest = Graph::new(name, &volfile);
        // No file names the graph in use. But only a graph that was switched to has open descriptors.
        let has_descriptor = |brick| meta.of_translator(&newest.name, brick, "private").contains("\nfd.0.");
        if newest.name == self.graph().name || newest.bricks().any(has_descriptor) {
            self.settle(newest, volfile);
        }
    }

    fn settle(&self, graph: Graph, volfile: Vec<u8>) {
        let mut state = self.state.lock();
        (state.graph, state.volfile, state.is_changing) = (Arc::new(graph), volfile, false);
    }

    fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }
}
