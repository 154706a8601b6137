// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Notices that a client has lost so many bricks that they may have lost its unflushed writes.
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

/// What has happened to a client's connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    /// How often a set has lost or regained its quorum, or has kept it only through new connections.
    pub(super) outages: u64,
    /// How often any connection has ended or begun.
    pub(super) reconnections: u64,
}

/// The session of each connected brick.
type Sessions = BTreeMap<String, String>;

#[derive(Debug)]
struct Look {
    began: Instant,
    graph: Arc<Graph>,
    sessions: Sessions,
    counts: Counts,
}

/// The last look at a client's connections. Any thread.
#[derive(Debug, Default)]
pub(super) struct Outages(Mutex<Option<Look>>);

impl Outages {
    /// The counts, if the last look is still valid for `graph`.
    pub(super) fn recent(&self, graph: &Arc<Graph>) -> Option<Counts> {
        let is_valid = |look: &&Look| Arc::ptr_eq(&look.graph, graph) && look.began.elapsed() < MAX_AGE;
        self.0.lock().as_ref().filter(is_valid).map(|look| look.counts)
    }

    /// Looks at the connections of `graph`, which is in use.
    pub(super) fn look(&self, meta: Meta, graph: Arc<Graph>) -> Counts {
        let began = Instant::now();
        let sessions: Sessions = graph
            .bricks()
            .filter_map(|brick| Some((brick.to_owned(), session(meta, &graph, brick)?)))
            .collect();
        let mut last = self.0.lock();
        let counts = match &*last {
            None => Counts::default(),
            Some(last) if last.began > began => return last.counts,
            Some(Look { sessions: before, counts, .. }) => Counts {
                outages: counts.outages.saturating_add(has_outage(&graph, before, &sessions).into()),
                reconnections: counts.reconnections.saturating_add((*before != sessions).into()),
            },
        };
        *last = Some(Look { began, graph, sessions, counts });
        counts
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

/// Whether a set that had or has a quorum has not kept it throughout.
fn has_outage(graph: &Graph, before: &Sessions, now: &Sessions) -> bool {
    graph.sets().iter().any(|set| {
        let has_quorum = |counts: &dyn Fn(&str) -> bool| {
            set.bricks.iter().filter(|brick| counts(brick)).count() >= set.quorum
        };
        let has_stayed = |brick: &str| now.contains_key(brick) && now.get(brick) == before.get(brick);
        let is_used = [before, now].iter().any(|sessions| has_quorum(&|brick| sessions.contains_key(brick)));
        is_used && !has_quorum(&has_stayed)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for the session of each of three replicas; a dash for none.
    fn is_outage(before: &str, now: &str) -> bool {
        let graph = Graph::new(String::new(), b"volume set\ntype cluster/replicate\nsubvolumes 0 1 2\n");
        let sessions = |text: &str| {
            let connected = text.char_indices().filter(|(_, session)| *session != '-');
            connected.map(|(brick, session)| (brick.to_string(), session.to_string())).collect()
        };
        has_outage(&graph, &sessions(before), &sessions(now))
    }

    #[test]
    fn outage_is_the_loss_of_a_quorum_or_its_return() {
        for (before, now) in [("aaa", "aaa"), ("aaa", "aa-"), ("aa-", "aab"), ("aaa", "aab"), ("a--", "---")]
        {
            assert!(!is_outage(before, now), "{before} {now}");
        }
        for (before, now) in [("aaa", "a--"), ("a--", "ab-"), ("aaa", "abb"), ("aa-", "-ab")] {
            assert!(is_outage(before, now), "{before} {now}");
        }
    }
}
