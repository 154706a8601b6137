// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The reads that have left out a lagging child, and whose ranges are still to be compared on all children.
//!
//! No comparison is dropped. While the backlog is full, reads wait for all children.

use std::collections::VecDeque;

use crate::host::Mutex;
use crate::range::ByteRange;

/// A drain waits for the backlog, so it has only some batches. Its bytes leave half of the buffers to the
/// guest.
const READS: usize = 8 * BATCH;
const BYTES: i64 = 32 << 20;
/// An NBD client sends 16 requests at once, and the guest needs some of them.
const BATCH: usize = 14;

/// Any thread.
#[derive(Debug, Default)]
pub(super) struct Backlog(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<ByteRange>,
    /// The bytes that wait, or are being compared.
    bytes: i64,
    worker: Worker,
}

/// The request that makes the comparisons.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Worker {
    #[default]
    None,
    Wanted,
    Running,
}

impl Backlog {
    /// Whether a read may leave children out. Concurrent reads may exceed the limits a little.
    pub(super) fn has_room(&self, range: ByteRange) -> bool {
        let state = self.0.lock();
        state.waiting.len() < READS && state.bytes.saturating_add(range.bytes()) <= BYTES
    }

    /// Returns whether the caller has to start a worker.
    pub(super) fn add(&self, range: ByteRange) -> bool {
        let mut state = self.0.lock();
        state.waiting.push_back(range);
        state.bytes = state.bytes.saturating_add(range.bytes());
        state.change(Worker::None, Worker::Wanted)
    }

    /// Returns whether the caller is the worker now.
    pub(super) fn begin_work(&self) -> bool {
        self.0.lock().change(Worker::Wanted, Worker::Running)
    }

    /// The worker's batch after the one that is `done`. An empty one ends the work.
    pub(super) fn next_batch(&self, done: &[ByteRange]) -> Vec<ByteRange> {
        let mut state = self.0.lock();
        state.bytes = state.bytes.saturating_sub(done.iter().map(|range| range.bytes()).sum());
        let count = state.waiting.len().min(BATCH);
        if count == 0 {
            state.worker = Worker::None;
        }
        state.waiting.drain(..count).collect()
    }
}

impl State {
    fn change(&mut self, from: Worker, to: Worker) -> bool {
        let is_due = self.worker == from;
        if is_due {
            self.worker = to;
        }
        is_due
    }
}
