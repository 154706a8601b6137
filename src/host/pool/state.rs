// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The accounting of a pool: its free buffers, its memory use, and the requests that wait.

use std::collections::VecDeque;

use super::class::CLASSES;
use crate::errno::Errno;
use crate::host::token::Signal;

/// An item of a pool: one or more buffers of the same size, with any state that belongs to them.
pub trait Pooled: Default + Send + 'static {
    /// `count` buffers of `capacity` bytes each.
    ///
    /// # Errors
    /// `ENOMEM`.
    fn new(count: usize, capacity: usize) -> Result<Self, Errno>;

    /// The number of buffers; 0 for the default value.
    fn count(&self) -> usize;

    /// The total size of the buffers in bytes.
    fn footprint(&self) -> usize;
}

/// The state under a pool's mutex.
#[derive(Debug)]
pub(super) struct State<T> {
    /// Free buffers, by class.
    pub(super) free: [Vec<T>; CLASSES],
    /// For each class, how many free buffers have been unused since the last [`State::take_idle`].
    pub(super) idle: [usize; CLASSES],
    /// The bytes that requests use, and the bytes in free buffers.
    pub(super) in_use: usize,
    pub(super) free_bytes: usize,
    /// Bytes that requests may use together.
    pub(super) limit: usize,
    /// Requests that wait for memory, in FIFO order.
    pub(super) waiting: VecDeque<Waiter>,
    pub(super) has_reclaim_thread: bool,
    pub(super) closed: bool,
}

/// A request that waits for memory.
#[derive(Debug)]
pub(super) struct Waiter {
    bytes: usize,
    /// Dropping the signal wakes the request.
    _admitted: Signal,
}

impl Waiter {
    /// Dropping the result wakes the request.
    pub(super) fn new(bytes: usize, admitted: Signal) -> Self {
        Self { bytes, _admitted: admitted }
    }
}

impl<T> Default for State<T> {
    fn default() -> Self {
        Self {
            free: std::array::from_fn(|_| Vec::new()),
            idle: [0; CLASSES],
            in_use: 0,
            free_bytes: 0,
            limit: 0,
            waiting: VecDeque::new(),
            has_reclaim_thread: false,
            closed: false,
        }
    }
}

impl<T: Pooled> State<T> {
    /// Counts `bytes` as in use and returns true, unless the request has to wait.
    pub(super) fn admit(&mut self, bytes: usize) -> bool {
        let fits = bytes == 0 || (self.waiting.is_empty() && self.has_room_for(bytes));
        if fits {
            self.in_use = self.in_use.saturating_add(bytes);
        }
        fits
    }

    /// Whether the limit allows `bytes` more bytes. The limit doesn't apply to the only request.
    fn has_room_for(&self, bytes: usize) -> bool {
        self.in_use == 0 || self.in_use.saturating_add(bytes) <= self.limit
    }

    /// Admits the waiting requests that fit now, in FIFO order. Dropping the result wakes them.
    pub(super) fn admit_waiting(&mut self) -> Vec<Waiter> {
        let mut admitted = Vec::new();
        while self.waiting.front().is_some_and(|first| self.has_room_for(first.bytes)) {
            if let Some(first) = self.waiting.pop_front() {
                self.in_use = self.in_use.saturating_add(first.bytes);
                admitted.push(first);
            }
        }
        admitted
    }

    /// Pops free buffers of a class.
    pub(super) fn pop(&mut self, class: usize) -> Option<T> {
        let buffers = self.free.get_mut(class)?.pop()?;
        self.free_bytes = self.free_bytes.saturating_sub(buffers.footprint());
        self.update_idle(class);
        Some(buffers)
    }

    /// Pops an item of `count` buffers, and drops an item with another count. Such items remain after a
    /// quorum's children have changed. They have too few buffers, or more memory than the request is charged
    /// for.
    pub(super) fn pop_for(&mut self, class: usize, count: usize) -> Option<T> {
        self.pop(class).filter(|buffers| buffers.count() == count)
    }

    /// Keeps buffers for the next request.
    pub(super) fn push(&mut self, class: usize, buffers: T) {
        if buffers.count() > 0 {
            self.free_bytes = self.free_bytes.saturating_add(buffers.footprint());
            if let Some(free) = self.free.get_mut(class) {
                free.push(buffers);
            }
        }
    }

    /// Lowers the idle count of a class to its number of free buffers.
    fn update_idle(&mut self, class: usize) {
        let free = self.free.get(class).map_or(0, Vec::len);
        if let Some(idle) = self.idle.get_mut(class) {
            *idle = free.min(*idle);
        }
    }

    /// Removes free buffers, the largest first, until used and free memory together are within the limit. The
    /// caller drops them.
    pub(super) fn evict(&mut self) -> Vec<T> {
        let mut dropped = Vec::new();
        for class in (1..CLASSES).rev() {
            while self.in_use.saturating_add(self.free_bytes) > self.limit {
                let Some(buffers) = self.pop(class) else { break };
                dropped.push(buffers);
            }
        }
        dropped
    }

    /// Removes the buffers that have been unused since the last call.
    pub(super) fn take_idle(&mut self) -> Vec<T> {
        let mut taken = Vec::new();
        for (free, idle) in self.free.iter_mut().zip(&mut self.idle) {
            // The most recently used buffers are at the end.
            taken.extend(free.drain(..free.len().min(*idle)));
            *idle = free.len();
        }
        let bytes = taken.iter().map(T::footprint).fold(0, usize::saturating_add);
        self.free_bytes = self.free_bytes.saturating_sub(bytes);
        taken
    }
}
