// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The searches for data and holes: those of a query, and those ahead of a [`Walk`].
//!
//! Only the bricks know whether a hole is still one, so a walk waits for one search for each hole. A thread
//! finds the ends of the data meanwhile, at several offsets at once.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::walk::{Extent, Probe, Query, Walk};
use crate::backend::gfapi::{Error, File, Target};
use crate::errno::{Errno, ToErrno};
use crate::host::{Condvar, Mutex, Request, RwLock, block_on, spawn_blocking, spawn_thread};
use crate::range::ByteRange;

/// How long a close waits for the searches ahead. The process may exit next.
const PATIENCE: Duration = Duration::from_millis(500);

/// The searches of one node.
#[derive(Debug)]
pub(super) struct Searches {
    shared: Arc<Shared>,
    /// Held by a query: a server that doesn't answer ties up only one thread for all of them.
    turn: RwLock<()>,
    /// The offset, in bytes, at which the last hole found ended and data began. Only a hint: it may be out of
    /// date.
    data_after_hole: AtomicI64,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    thread_ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    walk: Walk,
    has_thread: bool,
}

impl Searches {
    pub(super) fn new() -> Self {
        Self { shared: Arc::default(), turn: RwLock::new(()), data_after_hole: AtomicI64::new(-1) }
    }

    /// What begins at the start of `range`; `None` if the bricks can't tell.
    // DIVERGES: a walk through the image takes one round trip for each extent and its hole. The C driver
    // takes three. Test: `block_status_of_a_walk_finds_the_data_ahead`.
    pub(super) async fn find(
        &self,
        rq: &Request,
        file: &Arc<File>,
        range: ByteRange,
        is_in_backup: bool,
    ) -> Result<Option<Extent>, Errno> {
        let _turn = self.turn.write(rq).await?;
        let query = Query { range, changes: file.changes(), is_in_backup };
        let (mut extent, number) = {
            let walk = &mut self.shared.state.lock().walk;
            (walk.recall(query, Instant::now()), walk.number())
        };
        if extent.is_none() {
            extent = self.search(rq, file, range.offset()).await?;
            let walk = &mut self.shared.state.lock().walk;
            match extent {
                Some(extent) => walk.record(number, query, extent, Instant::now()),
                None => walk.end(),
            }
        }
        self.run_ahead(file);
        Ok(extent)
    }

    async fn search(&self, rq: &Request, file: &Arc<File>, offset: i64) -> Result<Option<Extent>, Errno> {
        let _position = file.share_position(rq).await?;
        let (file, known_data) = (Arc::clone(file), self.data_after_hole.load(Ordering::Relaxed) == offset);
        let extent = spawn_blocking(rq, move || find_extent(&file, offset, known_data)).await?;
        if let Some(Extent::Hole(end)) = extent {
            self.data_after_hole.store(end, Ordering::Relaxed);
        }
        Ok(extent)
    }

    /// Starts the thread if the walk needs it. Without a thread the queries search for themselves.
    fn run_ahead(&self, file: &Arc<File>) {
        let mut state = self.shared.state.lock();
        if !state.has_thread && state.walk.needs_probes(file.known_length()) {
            let (shared, file) = (Arc::clone(&self.shared), Arc::downgrade(file));
            state.has_thread = spawn_thread("qbr-gluster-seek", move || shared.run(&file)).is_ok();
        }
    }

    /// Forgets all that was found.
    pub(super) fn forget(&self) {
        self.shared.state.lock().walk.end();
    }
}

impl Drop for Searches {
    fn drop(&mut self) {
        self.forget();
        let Shared { state, thread_ended } = &*self.shared;
        drop(thread_ended.wait_timeout_while(state.lock(), PATIENCE, |state| state.has_thread));
    }
}

impl Shared {
    /// The body of the thread. It keeps the file open only during a round.
    fn run(&self, file: &Weak<File>) {
        while file.upgrade().is_some_and(|file| block_on(async |rq| self.round(rq, &file).await) == Ok(true))
        {
        }
        self.state.lock().has_thread = false;
        self.thread_ended.notify_all();
    }

    /// Makes the next searches ahead. Returns false if there were none.
    async fn round(&self, rq: &Request, file: &Arc<File>) -> bool {
        // First, as a resize holds this lock: no search may begin at the end of the file.
        let Ok(_position) = file.share_position(rq).await else { return false };
        let (probes, number) = {
            let walk = &self.state.lock().walk;
            (walk.probes(file.known_length()), walk.number())
        };
        let search = async |rq: &Request, probe: Probe| {
            let file = Arc::clone(file);
            let seek = move || found(file.seek_unconfirmed(probe.offset, probe.target), probe.target);
            let found = spawn_blocking(rq, seek).await;
            self.state.lock().walk.record_probe(number, probe, found.unwrap_or(None));
        };
        !rq.join_all(probes.into_iter(), search).await.is_empty()
    }
}

/// The offset of the next `target`; [`i64::MAX`] if no data follows, and `None` after an error.
fn found(result: Result<i64, Error>, target: Target) -> Option<i64> {
    match result {
        Err(error) if error.errno() == Errno::ENXIO && target == Target::Data => Some(i64::MAX),
        result => result.ok(),
    }
}

/// Asks the server what begins at `offset`. Blocks.
///
/// `known_data` says that there was data at `offset` a moment ago, which saves one seek. If the data is gone,
/// the seek for a hole shows it.
fn find_extent(file: &File, offset: i64, known_data: bool) -> Option<Extent> {
    let seek = |target| found(file.seek(offset, target), target);
    // The server may report both data and a hole at `offset`.
    let data = || seek(Target::Hole).filter(|hole| *hole > offset).map(Extent::Data);
    known_data.then(data).flatten().or_else(|| match seek(Target::Data)? {
        start if start > offset => Some(Extent::Hole(start)),
        start if start == offset => data(),
        // Old servers can answer with an offset before the one asked for.
        _ => None,
    })
}
