// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The [read-ahead](crate::driver::ahead) of a gluster node. The image is one object.
//!
//! A tenure needs one of two facts: the node has the claim alone, or it is a backing file that nobody may
//! write. It ends with each fault, resize and activation, and with each change of the permissions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use once_cell::sync::OnceCell;

use super::ledger::Ledger;
use crate::backend::gfapi::{Fetcher, File};
use crate::driver::ahead::{BLOCK_SIZE, Block, Blocks, Grid, Key, Object, Reading, Source, Tenure};
use crate::errno::Errno;
use crate::host::stats::{Count, Stats};
use crate::host::{Buffer, Request, Ticker};
use crate::iov::{GuestIov, ReadMemory};
use crate::range::{ByteRange, as_len, as_u64};

const GRID: Grid = Grid { block_size: BLOCK_SIZE, object_size: 1 << 63 };
const IMAGE: Object = Object::Own(0);

/// The read-ahead of a node. Dropping it blocks until its fetches have ended.
#[derive(Debug)]
pub(super) struct ReadAhead {
    blocks: Arc<Blocks<()>>,
    fetcher: Fetcher,
    /// Counts the ends of tenures that are no faults.
    generation: AtomicU64,
    is_backing: AtomicBool,
    /// Frees the unused blocks, from the first read in a tenure on.
    ticker: OnceCell<Ticker>,
    stats: Stats,
}

impl ReadAhead {
    pub(super) fn new(file: Arc<File>, stats: Stats) -> Self {
        Self {
            blocks: Arc::default(),
            fetcher: Fetcher::new(file),
            generation: AtomicU64::new(0),
            is_backing: AtomicBool::new(false),
            ticker: OnceCell::new(),
            stats,
        }
    }

    /// Drops all blocks.
    pub(super) fn forget(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Takes note of new permissions.
    pub(super) fn set_backing(&self, is_backing: bool) {
        self.forget();
        self.is_backing.store(is_backing, Ordering::SeqCst);
    }

    /// See [`Blocks::invalidate`].
    #[inline]
    pub(super) fn invalidate(&self, range: ByteRange) {
        self.blocks.invalidate(IMAGE.number(), || range.offsets());
    }

    /// See [`Blocks::begin_read`].
    #[inline]
    pub(super) fn begin_read(&self, range: ByteRange) -> Reading<'_> {
        self.blocks.begin_read(range.len())
    }

    /// Reads a range through its blocks. Returns false if the caller has to ask the bricks.
    // DIVERGES: the C driver reads nothing ahead. Test: `stream_is_read_ahead_while_the_node_writes_alone`.
    pub(super) async fn read(
        &self,
        rq: &Request,
        ledger: impl FnOnce() -> Ledger,
        iov: &GuestIov<'_>,
        range: ByteRange,
    ) -> bool {
        let Some(tenure) = self.tenure(ledger).filter(|_| GRID.is_short(as_u64(range.len()))) else {
            return false;
        };
        if self.ticker.get_or_try_init(|| self.start_ticker()).is_err() {
            return false;
        }
        let _call = self.fetcher.file().begin_wait();
        let served =
            self.blocks.read(rq, View(self, tenure), (IMAGE, range.offsets()), ReadMemory::Guest(iov));
        // A short fetch may have met the end of the file, but need not have.
        let is_served = matches!(served.await, Some(Ok(served)) if served.is_whole);
        if is_served {
            self.stats.add(Count::ReadAheadHitBytes, as_u64(range.len()));
        }
        is_served
    }

    /// The generation is read first. Otherwise the facts of one generation could get the number of the next.
    fn tenure(&self, ledger: impl FnOnce() -> Ledger) -> Option<u64> {
        let (generation, ledger) = (self.generation.load(Ordering::SeqCst), ledger());
        let is_exclusive = ledger.is_alone() || self.is_backing.load(Ordering::SeqCst);
        is_exclusive.then(|| generation.wrapping_add(ledger.faults()))
    }

    #[cold]
    fn start_ticker(&self) -> Result<Ticker, Errno> {
        let blocks = Arc::clone(&self.blocks);
        Ticker::start(move |_| {
            blocks.free_unused();
            Duration::from_secs(1)
        })
    }
}

/// The image in the tenure with this number.
#[derive(Clone, Copy)]
struct View<'a>(&'a ReadAhead, u64);

impl Source<()> for View<'_> {
    fn tenure(self) -> Option<Tenure> {
        Some(Tenure { number: self.1, grids: [GRID; 2] })
    }

    fn grid(self) -> Grid {
        GRID
    }

    fn previous(self, key: Key) -> Option<Key> {
        Some(GRID.block_at(IMAGE, key.offset.checked_sub(1)?))
    }

    fn next(self, key: Key) -> Option<Key> {
        let length = self.0.fetcher.file().known_length().unsigned_abs();
        (key.end() < length).then(|| GRID.block_at(IMAGE, key.end()))
    }

    fn fetch(self, key: Key, block: &Arc<Block<()>>, buffer: Buffer) {
        let (offset, fetched) = (key.offset.cast_signed(), Arc::clone(block));
        self.0.stats.add(Count::FetchedBytes, key.size);
        let ended = move |result| fetched.complete(result);
        if let Err(errno) = self.0.fetcher.read(offset, as_len(key.size), buffer, ended) {
            block.complete(Err(errno));
        }
    }
}
