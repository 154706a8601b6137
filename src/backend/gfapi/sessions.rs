// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A client's connections to its bricks.
//!
//! The client reconnects, and opens its files again, without an error. But each connection to a brick has a
//! new name, its *session*.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::graph::Graph;
use super::meta::Meta;
use crate::host::Mutex;

/// How long a look is valid. The client waits three seconds before it reconnects, so a call that succeeds
/// within this time has used no new connection in place of one that the look has seen.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The connections at one time.
#[derive(Debug)]
pub(super) struct Sessions {
    /// Grows whenever a connection has ended or begun.
    pub(super) number: u64,
    graph: Arc<Graph>,
    /// The session of each connected brick.
    names: BTreeMap<String, String>,
}

/// The last look at a client's connections, and when it began. Any thread.
#[derive(Debug, Default)]
pub(super) struct LastLook(Mutex<Option<(Arc<Sessions>, Instant)>>);

impl LastLook {
    /// The sessions, if the last look is still valid for `graph`.
    pub(super) fn recent(&self, graph: &Graph) -> Option<Arc<Sessions>> {
        let last = self.0.lock();
        let (sessions, began) = last.as_ref()?;
        let recent = (sessions.graph.name == graph.name && began.elapsed() < MAX_AGE).then(|| Arc::clone(sessions));
        drop(last);
        recent
    }

    /// Looks at the connections of `graph`, which is in use.
    pub(super) fn look(&self, meta: Meta, graph: Arc<Graph>) -> Arc<Sessions> {
        let began = Instant::now();
        let names = graph
            .bricks()
            .filter_map(|brick| Some((brick.to_owned(), session(meta, &graph, brick)?)))
            .collect();
        let mut last = self.0.lock();
        let sessions = match &*last {
            Some((old, time)) if *time > began => return Arc::clone(old),
            Some((old, _)) if old.graph.name == graph.name && old.names == names => Arc::clone(old),
            Some((old, _)) => Arc::new(Sessions { number: old.number.saturating_add(1), graph, names }),
            None => Arc::new(Sessions { number: 0, graph, names }),
        };
        *last = Some((Arc::clone(&sessions), began));
        sessions
    }
}

/// The session of a brick; `None` if the brick is not connected.
pub(super) fn session(meta: Meta, graph: &Graph, brick: &str) -> Option<String> {
    /// The client leaves the state out while another thread has its lock.
    const ATTEMPTS: usize = 100;
    let mut states = (0..ATTEMPTS).map(|_| meta.of_translator(&graph.name, brick, "private"));
    let state = states.find(|state| state.contains("\nconnected = "))?;
    // A handshake replaces the name without a lock, so it may only be read while the brick is connected.
    state
        .contains("\nconnected = 1\n")
        .then(|| meta.of_translator(&graph.name, brick, "options/process-uuid"))
}
