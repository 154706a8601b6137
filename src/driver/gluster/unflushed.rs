// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Sends a node's changes, keeps copies of the unflushed ones, and ends the file's doubts with them.
//! Runs in coroutines, on any thread.
//!
//! An old change must never land on another writer's data: a host that was only cut off may have a
//! successor by now. So the copies are sent again only if both of these hold, and else count as lost:
//!
//! - The node's writer has not shared the image since the first of the changes.
//! - The file's last change is the node's own (see `gfapi/own_times.rs`). With shards that is never known.
//!
//! A read that finds the copies on the bricks proves neither: a successor may have written elsewhere.
//!
//! A switch of the client's graph sends nothing. The copies only show whether it has dropped a write.

use std::sync::Arc;
use std::time::SystemTime;

use super::zeroes::Zerofills;
use crate::backend::gfapi::{Change, Doubt, File, LastWriter, Source, Standing};
use crate::errno::Errno;
use crate::host::stats::Stats;
use crate::host::{Kept, KeptWrite, Request, RwLock, spawn_blocking};
use crate::range::ByteRange;

/// How many copies are sent or compared at a time.
const BATCH: usize = 16;

/// What a change does to its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Data,
    Zeroes,
    Discard,
}

/// The changes of a file that no fsync has covered yet.
#[derive(Debug)]
pub(super) struct Unflushed {
    pub(super) file: Arc<File>,
    pub(super) kept: Kept<Kind>,
    zerofills: Zerofills,
    /// Held during [`Unflushed::free`].
    freeing: RwLock<()>,
    /// The image, for messages.
    path: String,
    stats: Stats,
}

impl Unflushed {
    pub(super) fn new(file: Arc<File>, path: String, stats: Stats) -> Self {
        Self {
            file,
            kept: Kept::default(),
            zerofills: Zerofills::default(),
            freeing: RwLock::new(()),
            path,
            stats,
        }
    }

    /// Sends a change once.
    pub(super) async fn send(
        &self,
        rq: &Request,
        kind: Kind,
        range: ByteRange,
        source: Source<'_>,
    ) -> Result<(), Errno> {
        match kind {
            Kind::Data => self.write(rq, range, source).await,
            Kind::Zeroes => self.zerofills.write(rq, &self.file, range).await,
            Kind::Discard => self.file.discard(rq, range).await,
        }
    }

    async fn write(&self, rq: &Request, range: ByteRange, source: Source<'_>) -> Result<(), Errno> {
        let mut rest = range;
        // DIVERGES: a short write goes on, so the next call returns the real error; the C driver returns EIO.
        // Test: `short_writes_go_on_where_they_stopped`.
        while !rest.is_empty() {
            let done = self.file.pwritev(rq, source, range.len().saturating_sub(rest.len()), rest).await?;
            if !(1..=rest.bytes()).contains(&done) {
                return Err(Errno::EIO);
            }
            rest = rest.advance(done);
        }
        Ok(())
    }

    /// Runs `sync`, which returns whether it has made the acknowledged changes durable, and forgets their
    /// copies then.
    pub(super) async fn cover(&self, sync: impl Future<Output = Result<bool, Errno>>) -> Result<bool, Errno> {
        let (covered, began) = (self.kept.begin_flush(), SystemTime::now());
        let is_durable = sync.await?;
        if is_durable {
            self.kept.end_flush(covered);
            self.file.settle(began);
        }
        Ok(is_durable)
    }

    /// Makes a change durable whose calls have succeeded. Returns false if the file is in doubt.
    pub(super) async fn commit(&self, rq: &Request, change: &Change) -> Result<bool, Errno> {
        self.cover(self.file.commit(rq, change)).await
    }

    /// Frees the copies: by an fsync if they may be sent again. Callers take turns, as an earlier one may
    /// free enough. Returns false if nothing `is_needed` by then, or if the file is in doubt.
    pub(super) async fn free(&self, rq: &Request, is_needed: impl Fn() -> bool) -> Result<bool, Errno> {
        let _turn = self.freeing.write(rq).await?;
        if !is_needed() {
            return Ok(false);
        }
        if self.file.may_resend() {
            return self.cover(self.file.fsync(rq)).await;
        }
        self.confirm(rq).await
    }

    /// Waits until the client has sent the writes that it holds back. That is an answer of the bricks. The
    /// copies are then needed no more, unless they may be sent again. Returns false if the file is in doubt.
    pub(super) async fn confirm(&self, rq: &Request) -> Result<bool, Errno> {
        let (before, began) = (self.file.standing(rq).await?, SystemTime::now());
        if before.doubt.is_some() {
            return Ok(false);
        }
        let covered = (!self.file.may_resend()).then(|| self.kept.begin_flush());
        let changed = self.last_change(rq).await?;
        if !self.file.standing(rq).await?.continues(before) {
            return Ok(false);
        }
        self.file.record_answer(began);
        if let Some(covered) = covered {
            self.file.outdate_changes();
            self.kept.end_flush(covered);
        } else if self.file.last_writer(changed) == LastWriter::Other {
            // The node's next write would hide the other writer, whose data the copies may be older than.
            return self.cover(self.file.fsync(rq)).await;
        }
        Ok(true)
    }

    async fn last_change(&self, rq: &Request) -> Result<Option<SystemTime>, Errno> {
        let file = Arc::clone(&self.file);
        spawn_blocking(rq, move || file.last_change()).await?.map_err(|error| error.errno)
    }

    /// Returns once the file is not in doubt. After an error, the next request tries again.
    #[inline]
    pub(super) async fn recover(&self, rq: &Request) -> Result<Standing, Errno> {
        loop {
            let standing = self.file.standing(rq).await?;
            if standing.doubt.is_none() {
                return Ok(standing);
            }
            // Boxed, as the futures of all requests would otherwise have its size.
            Box::pin(self.end_doubt(rq)).await?;
        }
    }

    /// Tries to end a doubt.
    async fn end_doubt(&self, rq: &Request) -> Result<(), Errno> {
        let _alone = self.kept.exclude_changes(rq).await?;
        let standing = self.file.standing(rq).await?;
        match standing.doubt {
            None => {}
            Some(Doubt::Failure(errno)) => self.resend(rq, errno).await?,
            Some(Doubt::Switch) if self.are_on_bricks(rq).await? => self.file.end_doubt(standing),
            Some(Doubt::Switch) => {
                return Err(self.give_up("are not on the bricks after a change of the volume", Errno::EIO));
            }
        }
        Ok(())
    }

    /// Sends the copies again, and syncs them. No change is in flight.
    // DIVERGES: no flush succeeds after an outage has lost acknowledged changes; they are sent again where
    // that is safe. With the C driver the flush succeeds, and reads return old data.
    // Test: `guest_reads_all_that_was_acknowledged_before_a_power_cut`.
    async fn resend(&self, rq: &Request, failure: Errno) -> Result<(), Errno> {
        // This fsync can't count. It makes the client drop the writes that it can't send, and replaces a
        // descriptor that no longer works.
        self.file.fsync(rq).await.unwrap_or_default();
        let (standing, began) = (self.file.standing(rq).await?, SystemTime::now());
        if !self.file.may_resend() || self.file.last_writer(self.last_change(rq).await?) != LastWriter::Own {
            return Err(
                self.give_up("are not sent again, as another writer may have changed the image", failure)
            );
        }
        self.file.settle(began);
        let writes = self.kept.newest();
        let sent = self.send_copies(rq, &writes, standing).await;
        if sent != Ok(true) {
            // The client would keep the copies that it has acknowledged, and send them unchecked at any time.
            self.file.fsync(rq).await.unwrap_or_default();
        } else if self.cover(self.file.fsync_resent(rq, standing)).await? {
            self.stats.event(format_args!("{} unflushed changes were sent again", writes.len()));
        }
        sent.map(drop)
    }

    /// Returns false after another outage, beyond which the check for other writers doesn't hold.
    async fn send_copies(
        &self,
        rq: &Request,
        writes: &[KeptWrite<Kind>],
        standing: Standing,
    ) -> Result<bool, Errno> {
        for batch in writes.chunks(BATCH) {
            if !self.file.standing(rq).await?.continues(standing) {
                return Ok(false);
            }
            let send = async |rq: &Request, write: &KeptWrite<Kind>| {
                self.send(rq, write.kind, write.range, Source::Copy(write.data.as_slice())).await
            };
            rq.join_all(batch.iter(), send).await.into_iter().try_for_each(|sent| sent)?;
        }
        Ok(true)
    }

    /// Whether reads return the data of all copies. The client holds no other kind of change back.
    async fn are_on_bricks(&self, rq: &Request) -> Result<bool, Errno> {
        let mut writes = self.kept.newest();
        writes.retain(|write| write.kind == Kind::Data && self.file.is_at_risk());
        let compare = async |rq: &Request, write: &KeptWrite<Kind>| {
            let mut found = Vec::new();
            found.try_reserve_exact(write.range.len()).map_err(|_| Errno::ENOMEM)?;
            found.resize(write.range.len(), 0);
            let read = self.file.pread(rq, &mut found, write.range.offset()).await?;
            Ok::<_, Errno>(read == write.range.bytes() && write.data.as_slice().starts_with(&found))
        };
        for batch in writes.chunks(BATCH) {
            for is_there in rq.join_all(batch.iter(), compare).await {
                if !is_there? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Records that the changes are lost.
    fn give_up(&self, reason: &str, errno: Errno) -> Errno {
        self.stats.error(&format!("gluster: the unflushed changes of '{}' {reason}", self.path));
        self.file.lose(errno);
        errno
    }
}
