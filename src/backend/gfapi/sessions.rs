// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A client's connections to its bricks.
//!
//! The client reconnects, and opens its files again, without an error. But each connection to a brick has a
//! new name, its *session*.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::graph::{Graph, Set};
use super::meta::Meta;
use crate::host::Mutex;

/// How long a look is valid. The client waits three seconds before it reconnects, so a call that succeeds
/// within this time has used no new connection in place of one that the look has seen. But a brick that
/// is down may return at any time, so a look that finds a set down is never used again.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The connections at one time.
#[derive(Debug)]
pub struct Sessions {
    /// Grows whenever a connection has ended or begun.
    pub number: u64,
    /// Whether a set of bricks lacks its quorum.
    pub is_set_down: bool,
    graph: Arc<Graph>,
    /// The session of each connected brick.
    names: BTreeMap<String, String>,
}

/// How the connections have changed, from the least to the most serious change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SessionChange {
    /// Bricks have gone or come, and each set that had a quorum has kept one without a break.
    Bricks,
    /// A set has lost its quorum, or has one again.
    Quorum,
    /// A set has a quorum, but only with bricks that have reconnected.
    Outage,
    /// The client uses another graph, which has connections of its own.
    Graph,
}

impl Sessions {
    fn new(number: u64, graph: Arc<Graph>, names: BTreeMap<String, String>) -> Self {
        let is_set_down = graph.sets().iter().any(|set| !set.has_quorum(|brick| names.contains_key(brick)));
        Self { number, is_set_down, graph, names }
    }

    /// Compares these connections with earlier ones that differ.
    #[must_use]
    pub fn change_since(&self, earlier: &Self) -> SessionChange {
        if self.graph.name != earlier.graph.name {
            return SessionChange::Graph;
        }
        let is_same =
            |brick: &str| self.names.get(brick).is_some_and(|name| earlier.names.get(brick) == Some(name));
        let change = |set: &Set<'_>| {
            let [had, has] =
                [earlier, self].map(|when| set.has_quorum(|brick| when.names.contains_key(brick)));
            if had != has {
                SessionChange::Quorum
            } else if has && !set.has_quorum(is_same) {
                SessionChange::Outage
            } else {
                SessionChange::Bricks
            }
        };
        self.graph.sets().iter().map(change).max().unwrap_or(SessionChange::Bricks)
    }

    /// Whether a rebalance can move a file to other bricks.
    #[must_use]
    pub fn is_distributed(&self) -> bool {
        self.graph.sets().len() > 1
    }
}

/// The last look at a client's connections, and when it began. Any thread.
#[derive(Debug, Default)]
pub(super) struct LastLook(Mutex<Option<(Arc<Sessions>, Instant)>>);

impl LastLook {
    /// The sessions, if the last look is still valid for `graph`.
    pub(super) fn recent(&self, graph: &Graph) -> Option<Arc<Sessions>> {
        let last = self.0.lock();
        let (sessions, began) = last.as_ref()?;
        let is_valid =
            sessions.graph.name == graph.name && !sessions.is_set_down && began.elapsed() < MAX_AGE;
        let recent = is_valid.then(|| Arc::clone(sessions));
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
        self.record(graph, names, began)
    }

    fn record(&self, graph: Arc<Graph>, names: BTreeMap<String, String>, began: Instant) -> Arc<Sessions> {
        let mut last = self.0.lock();
        let sessions = match &*last {
            Some((old, time)) if *time > began => return Arc::clone(old),
            // A late volfile changes the description of a graph, but not its name.
            Some((old, _)) if old.graph == graph && old.names == names => Arc::clone(old),
            Some((old, _)) => Arc::new(Sessions::new(old.number.saturating_add(1), graph, names)),
            None => Arc::new(Sessions::new(0, graph, names)),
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

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for the session of each of three replicas; a dash for none.
    fn sessions(text: &str) -> Sessions {
        let graph = Graph::new(String::new(), b"volume set\ntype cluster/replicate\nsubvolumes 0 1 2\n");
        let connected = text.char_indices().filter(|(_, session)| *session != '-');
        let names = connected.map(|(brick, session)| (brick.to_string(), session.to_string()));
        Sessions::new(0, Arc::new(graph), names.collect())
    }

    #[test]
    fn change_depends_on_the_bricks_that_have_stayed_connected() {
        use SessionChange::{Bricks, Outage, Quorum};
        for (before, now, change) in [
            ("aaa", "aa-", Bricks),
            ("aaa", "aab", Bricks),
            ("a--", "--b", Bricks),
            ("aaa", "---", Quorum),
            ("aaa", "b--", Quorum),
            ("---", "bbb", Quorum),
            ("aaa", "bbb", Outage),
            ("aaa", "ab-", Outage),
            ("aa-", "-ab", Outage),
            ("aa-", "abb", Outage),
        ] {
            assert_eq!(sessions(now).change_since(&sessions(before)), change, "{before} {now}");
        }
    }

    #[test]
    fn removed_brick_is_not_down_once_the_volfile_shows() {
        let last = LastLook::default();
        let is_set_down = |bricks: &[&str]| {
            let volfile: Vec<_> =
                bricks.iter().map(|name| format!("volume {name}\ntype protocol/client\n")).collect();
            let graph = Arc::new(Graph::new(String::new(), volfile.concat().as_bytes()));
            last.record(graph, [("0".to_owned(), "a".to_owned())].into(), Instant::now()).is_set_down
        };
        assert_eq!([is_set_down(&["0", "1"]), is_set_down(&["0"])], [true, false]);
    }

    #[test]
    fn set_is_down_without_a_quorum() {
        assert_eq!(["aaa", "a-a", "-a-"].map(|text| sessions(text).is_set_down), [false, false, true]);
    }
}
