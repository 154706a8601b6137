// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Further descriptors of an open file, for the concurrent zerofills of a client without our hooks (see
//! `translator.rs`). Each open of a file has a position of its own on the bricks (see `position.rs`).

use std::ptr::NonNull;
use std::time::{Duration, Instant};

use crate::host::Mutex;
use crate::sys::gfapi::glfs_fd;

/// The most spares of a file: enough for two backup jobs.
const MAX_SPARES: usize = 128;

/// An unused spare is closed after this time: it takes a descriptor on each brick.
const MAX_IDLE: Duration = Duration::from_secs(5);

/// A descriptor that only its holder uses.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) fd: NonNull<glfs_fd>,
    /// The number of the client's sessions before the open. A zerofill skips a brick that was down then.
    pub(super) sessions: u64,
}

// SAFETY: libgfapi takes a descriptor on any thread.
unsafe impl Send for Spare {}

/// The spares of one file. Any thread.
#[derive(Debug, Default)]
pub(super) struct Spares(Mutex<Pool>);

#[derive(Debug, Default)]
struct Pool {
    /// With the time of the last use, in that order.
    idle: Vec<(Spare, Instant)>,
    /// Includes the spares that are in use, or being opened.
    count: usize,
}

impl Spares {
    /// Takes an idle spare that is open on all connected bricks.
    pub(super) fn take(&self, sessions: u64) -> Option<Spare> {
        let idle = &mut self.0.lock().idle;
        let index = idle.iter().rposition(|(spare, _)| spare.sessions == sessions)?;
        Some(idle.remove(index).0)
    }

    /// Counts a spare that the caller will open; false if there are too many.
    pub(super) fn reserve(&self) -> bool {
        let mut pool = self.0.lock();
        let has_room = pool.count < MAX_SPARES;
        pool.count = pool.count.saturating_add(has_room.into());
        has_room
    }

    /// Returns a spare; `None` if it could not be opened.
    pub(super) fn put(&self, spare: Option<Spare>) {
        let mut pool = self.0.lock();
        match spare {
            Some(spare) => pool.idle.push((spare, Instant::now())),
            None => pool.count = pool.count.saturating_sub(1),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().count == 0
    }

    /// Whether a spare is due to be closed.
    pub(super) fn has_expired(&self) -> bool {
        self.0.lock().idle.first().is_some_and(|(_, used)| used.elapsed() >= MAX_IDLE)
    }

    /// Removes the spares that are due to be closed, or `all` idle ones.
    pub(super) fn remove(&self, all: bool) -> Vec<Spare> {
        let mut pool = self.0.lock();
        let due = pool.idle.partition_point(|(_, used)| all || used.elapsed() >= MAX_IDLE);
        pool.count = pool.count.saturating_sub(due);
        pool.idle.drain(..due).map(|(spare, _)| spare).collect()
    }
}
