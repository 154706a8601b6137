// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The reads that have left out a lagging child, and whose ranges are still to be compared on all children.
//!
//! While the backlog is full, reads wait for all children. A drain only postpones the comparisons.

use std::collections::VecDeque;

use crate::host::Mutex;
use crate::range::ByteRange;

/// The close waits for the backlog, so it has only some batches.
const READS: usize = 8 * BATCH;
const BYTES: i64 = 32 << 20;
/// An NBD client sends 16 requests at once, and the guest needs some of them.
const BATCH: usize = 14;
/// A drain waits for the batch in flight. With so many bytes a batch takes no further read.
const BATCH_BYTES: i64 = 4 << 20;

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

    /// Returns whether the caller has to start a worker, as the last one has left ranges.
    pub(super) fn resume(&self) -> bool {
        let mut state = self.0.lock();
        !state.waiting.is_empty() && state.change(Worker::None, Worker::Wanted)
    }

    /// Returns whether the caller is the worker now.
    pub(super) fn begin_work(&self) -> bool {
        self.0.lock().change(Worker::Wanted, Worker::Running)
    }

    /// The worker's batch after the one that is `done`. An empty one ends the work.
    pub(super) fn next_batch(&self, done: &[ByteRange], may_go_on: bool) -> Vec<ByteRange> {
        let mut state = self.0.lock();
        state.bytes = state.bytes.saturating_sub(done.iter().map(|range| range.bytes()).sum());
        let (mut batch, mut bytes) = (Vec::new(), 0_i64);
        while may_go_on
            && batch.len() < BATCH
            && bytes < BATCH_BYTES
            && let Some(range) = state.waiting.pop_front()
        {
            bytes = bytes.saturating_add(range.bytes());
            batch.push(range);
        }
        if batch.is_empty() {
            state.worker = Worker::None;
        }
        batch
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().waiting.is_empty()
    }

    /// Drops the comparisons. No worker may run.
    pub(super) fn clear(&self) {
        *self.0.lock() = State::default();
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
