// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Sends a node's changes, keeps copies until an fsync has covered them, and sends the copies again after an
//! outage. Runs in coroutines, on any thread.
//!
//! A host that was only cut off must not send old changes: its VM may run elsewhere by now. So a copy is sent
//! again only if nobody else has written to the image, or if the bricks have the same bytes anyway. Otherwise
//! the changes count as lost.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::Arc;

use super::error::Error;
use crate::backend::gfapi::{File, Source, Standing};
use crate::errno::Errno;
use crate::host::stats::Stats;
use crate::host::{block_on, qemu, spawn_blocking, spawn_thread, Kept, KeptWrite, Request, Room};
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// The most bytes of one kept write: [`Arena::BLOCK`](crate::host::Arena::BLOCK).
const PIECE: i64 = 4 << 20;

/// How many copies are sent or compared at a time.
const BATCH: usize = 16;

/// What a change does to its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Data,
    Zeroes,
    Discard,
}

/// The way of all changes to a node's file.
#[derive(Debug)]
pub(super) struct Writer {
    file: Arc<File>,
    /// Empty without `keeps`.
    kept: Kept<Kind>,
    /// False for a node that never calls fsync, and so could never forget a copy.
    keeps: bool,
    /// Whether a thread flushes, to make room for copies.
    is_making_room: AtomicBool,
    /// Whether the copies have taken so much memory that it should be freed.
    has_grown: AtomicBool,
    /// Whether QEMU's permissions allow other writers. Those of tools and exports always do.
    pub(super) is_shared: AtomicBool,
    /// Whether a guest has written while the node was shared, so that other hosts may write at any time.
    has_partners: AtomicBool,
    /// The image, for messages.
    path: String,
    stats: Stats,
}

impl Writer {
    pub(super) fn new(file: Arc<File>, keeps: bool, path: String, stats: Stats) -> Arc<Self> {
        if keeps {
            file.keep_changes();
        }
        let (kept, is_making_room, has_grown, is_shared, has_partners) = Default::default();
        Arc::new(Self { file, kept, keeps, is_making_room, has_grown, is_shared, has_partners, path, stats })
    }

    /// Changes a range, which is not empty. `data` is for [`Kind::Data`].
    pub(super) async fn change(
        self: &Arc<Self>,
        rq: &Request,
        kind: Kind,
        range: ByteRange,
        data: Option<&GuestIov<'_>>,
        is_durable: bool,
    ) -> Result<(), Error> {
        if self.keeps && self.is_shared.load(Ordering::Relaxed) && qemu::is_vm_running() {
            self.has_partners.store(true, Ordering::Relaxed);
            self.file.expect_other_writers();
        }
        // A copy has to follow each change of its bytes, or a comparison with the bricks would find a loss.
        if !self.keeps || is_durable && !self.kept.overlaps(range) {
            let source = data.map_or(Source::Copy(&[]), Source::Guest);
            return self
                .change_without_copy(rq, async || Ok(self.send(rq, kind, range, source).await?))
                .await;
        }
        for piece in range.chunks(if kind == Kind::Data { PIECE } else { i64::MAX }) {
            self.recover(rq).await?;
            let skip = ByteRange::between(range.offset(), piece.offset()).len();
            let room = self.room(rq, piece, data.map(|iov| (iov, skip))).await?;
            let change = self.file.begin_change();
            self.send(rq, kind, piece, Source::Copy(room.data.as_slice())).await?;
            self.file.acknowledge(&change)?;
            if self.kept.add(&room, piece, kind) {
                self.make_room();
            }
        }
        if is_durable {
            self.sync(rq).await?;
        }
        Ok(())
    }

    /// Makes a change of which no copy is kept. So the change is made durable, unless the node never calls
    /// fsync. After an outage `send` is called again.
    // DIVERGES: the driver implements FUA. QEMU emulates FUA with a write and a flush. If that flush fails, a
    // driver can't tell that the failure concerns only a write that the guest will repeat. With the C driver
    // the node ends then. Test: `a_node_that_writes_with_fua_survives_a_failed_fsync`.
    pub(super) async fn change_without_copy(
        &self,
        rq: &Request,
        send: impl AsyncFn() -> Result<(), Error>,
    ) -> Result<(), Error> {
        loop {
            self.recover(rq).await?;
            let (_guard, change) = (self.kept.begin_change(rq).await?, self.file.begin_change());
            send().await?;
            if !self.keeps {
                return Ok(self.file.acknowledge(&change)?);
            }
            let covered = self.kept.begin_flush();
            if self.file.commit(rq, &change).await? {
                self.kept.end_flush(covered);
                return Ok(());
            }
        }
    }

    /// Forgets the copies beyond the new end of the file.
    pub(super) fn truncate(&self, length: i64) {
        self.kept.truncate(length);
    }

    /// Sends a change once.
    async fn send(
        &self,
        rq: &Request,
        kind: Kind,
        range: ByteRange,
        source: Source<'_>,
    ) -> Result<(), Errno> {
        match kind {
            Kind::Zeroes => return self.file.zerofill(rq, range).await,
            Kind::Discard => return self.file.discard(rq, range).await,
            Kind::Data => {}
        }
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

    /// Copies the data of a change. Flushes if the memory for copies is full.
    async fn room(
        &self,
        rq: &Request,
        range: ByteRange,
        source: Option<(&GuestIov<'_>, usize)>,
    ) -> Result<Room<'_>, Error> {
        loop {
            if let Some(room) = self.kept.take_room(rq, range, source).await? {
                return Ok(room);
            }
            // A flush frees only the room of the writes that have ended.
            drop(self.kept.exclude_changes(rq).await?);
            if !self.kept.has_room() {
                self.sync(rq).await?;
            }
        }
    }

    /// Flushes on another thread, so that a guest which doesn't flush rarely finds the memory full.
    fn make_room(self: &Arc<Self>) {
        self.has_grown.store(true, Ordering::Relaxed);
        if self.is_making_room.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = Arc::clone(self);
        let flush = move || {
            // A failure leaves the file in doubt or lost, and the guest's next request finds that.
            drop(block_on(async |rq| while this.kept.is_flush_due() && this.sync(rq).await.is_ok() {}));
            this.is_making_room.store(false, Ordering::Release);
        };
        if spawn_thread("qbr-gluster-sync", flush).is_err() {
            self.is_making_room.store(false, Ordering::Release);
        }
    }

    /// Makes everything that was acknowledged durable, for the guest.
    pub(super) async fn flush(&self, rq: &Request) -> Result<(), Errno> {
        self.sync(rq).await?;
        if self.has_grown.load(Ordering::Relaxed) {
            self.kept.trim();
            self.has_grown.store(self.kept.has_memory(), Ordering::Relaxed);
        }
        Ok(())
    }

    // DIVERGES: no flush succeeds after an outage has lost acknowledged changes; they are sent again where
    // that is safe. With the C driver the flush succeeds, and reads return old data.
    // Test: `guest_reads_all_that_was_acknowledged_before_a_power_cut`.
    async fn sync(&self, rq: &Request) -> Result<(), Errno> {
        let covered = self.kept.begin_flush();
        match self.file.fsync(rq).await {
            Ok(true) => self.kept.end_flush(covered),
            // The end of a doubt makes all changes durable.
            Ok(false) => drop(self.recover(rq).await?),
            Err(errno)
                if self.file.lost().is_none() && self.file.standing(rq).await?.failed_sync.is_some() =>
            {
                self.recover(rq).await.map_err(|_| errno)?;
            }
            Err(errno) => return Err(errno),
        }
        Ok(())
    }

    /// Runs `read` so that its result has all acknowledged changes. After an outage `read` is called again.
    pub(super) async fn read<T>(
        &self,
        rq: &Request,
        read: impl AsyncFn() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if !self.file.is_at_risk() {
            return read().await;
        }
        loop {
            let (before, value) = (self.recover(rq).await?, read().await?);
            if self.file.standing(rq).await? == before {
                return Ok(value);
            }
        }
    }

    /// Returns once the file is not in doubt. After an error, the next request tries again.
    async fn recover(&self, rq: &Request) -> Result<Standing, Errno> {
        loop {
            let standing = self.file.standing(rq).await?;
            if !standing.is_doubted {
                return Ok(standing);
            }
            let _alone = self.kept.exclude_changes(rq).await?;
            if let Some(errno) = self.file.lost() {
                return Err(errno);
            }
            self.resend(rq).await?;
        }
    }

    /// Tries to end a doubt. No change is in flight.
    async fn resend(&self, rq: &Request) -> Result<(), Errno> {
        let standing = self.file.standing(rq).await?;
        if !standing.is_doubted {
            return Ok(());
        }
        if !self.file.is_at_risk() {
            return self.file.end_doubt(rq, standing).await.map(drop);
        }
        // During an outage the fsync makes the client drop the writes that it holds back. It would send them
        // unchecked when the bricks return.
        if self.file.may_resend() && self.file.fsync(rq).await == Err(Errno::from_code(libc::EBADF)) {
            let file = Arc::clone(&self.file);
            spawn_blocking(rq, move || file.renew()).await?;
        }
        let (standing, covered) = (self.file.standing(rq).await?, self.kept.begin_flush());
        let Some(writes) = self.safe_writes(rq, standing).await? else {
            self.stats.error(&format!(
                "gluster: the unflushed changes of '{}' are not sent again after an outage, as another \
                 writer may have changed the image",
                self.path
            ));
            let errno = standing.failed_sync.unwrap_or(Errno::EIO);
            self.file.lose(errno);
            return Err(errno);
        };
        for batch in writes.chunks(BATCH) {
            let send = async |rq: &Request, write: &KeptWrite<Kind>| {
                self.send(rq, write.kind, write.range, Source::Copy(write.data.as_slice())).await
            };
            rq.join_all(batch.iter(), send).await.into_iter().try_for_each(|sent| sent)?;
        }
        if self.file.end_doubt(rq, standing).await? {
            self.kept.end_flush(covered);
            self.stats.event(format_args!("{} unflushed changes were sent again", writes.len()));
        }
        Ok(())
    }

    /// The copies to send again; `None` if they might overwrite another writer's data.
    async fn safe_writes(
        &self,
        rq: &Request,
        standing: Standing,
    ) -> Result<Option<Vec<KeptWrite<Kind>>>, Errno> {
        if !self.file.keeps_all() {
            return Ok(None);
        }
        let (mut writes, file) = (self.kept.newest(), Arc::clone(&self.file));
        if spawn_blocking(rq, move || file.is_only_writer()).await?.map_err(|error| error.errno)? {
            return Ok(Some(writes));
        }
        // The VM was told of this failure, and may have been started elsewhere.
        if standing.failed_sync.is_some() {
            return Ok(None);
        }
        // A discard promises no content. The other changes are sent although the bricks have them, as a read
        // asks only one replica.
        writes.retain(|write| write.kind != Kind::Discard);
        for batch in writes.chunks(BATCH) {
            for is_there in
                rq.join_all(batch.iter(), async |rq, write| self.is_on_bricks(rq, write).await).await
            {
                if !is_there? {
                    return Ok(None);
                }
            }
        }
        // A partner may write between the comparison and the copy.
        if self.has_partners.load(Ordering::Relaxed) {
            writes.clear();
        }
        Ok(Some(writes))
    }

    /// Whether a read returns the bytes of a change.
    async fn is_on_bricks(&self, rq: &Request, write: &KeptWrite<Kind>) -> Result<bool, Errno> {
        for piece in write.range.chunks(PIECE) {
            let mut found = Vec::new();
            found.try_reserve_exact(piece.len()).map_err(|_| Errno::ENOMEM)?;
            found.resize(piece.len(), 0);
            let is_whole = self.file.pread(rq, &mut found, piece.offset()).await? == piece.bytes();
            let is_same = match write.kind {
                Kind::Data => write.data.as_slice().starts_with(&found),
                Kind::Zeroes | Kind::Discard => found.iter().all(|byte| *byte == 0),
            };
            if !(is_whole && is_same) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
