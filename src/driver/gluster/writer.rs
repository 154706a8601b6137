// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The way of a node's requests past its unflushed changes. Runs in coroutines, on any thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use super::error::Error;
use super::keeper::Keeper;
use super::unflushed::{Kind, Unflushed};
use crate::backend::gfapi::{Change, File, Source};
use crate::errno::Errno;
use crate::host::stats::Stats;
use crate::host::{KEPT_LIMIT, Request, Room};
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// The most bytes of one kept write: [`Arena::BLOCK`](crate::host::Arena::BLOCK).
const PIECE: i64 = 4 << 20;
/// The memory for the copies of a shared node, such as the target of a job: a backup alone has
/// [`KEPT_LIMIT`] in flight. These copies wait for no disk, so other writers use little of it.
const SHARED_LIMIT: usize = 2 * KEPT_LIMIT;

/// Makes a node's changes, and lets no other request miss one.
#[derive(Debug)]
pub(super) struct Writer {
    unflushed: Arc<Unflushed>,
    keeper: Arc<Keeper>,
    /// False for a node that never calls fsync, and so promises nothing about outages.
    keeps: bool,
    /// Whether QEMU's permissions allow other writers. Those of tools and exports do, below a raw image.
    is_shared: AtomicBool,
}

impl Writer {
    pub(super) fn new(file: Arc<File>, keeps: bool, path: String, stats: Stats) -> Self {
        if keeps {
            file.look_for_outages();
        }
        let unflushed = Arc::new(Unflushed::new(file, path, stats));
        Self { keeper: Keeper::new(&unflushed), unflushed, keeps, is_shared: AtomicBool::new(true) }
    }

    pub(super) fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::Relaxed)
    }

    /// Says whether others may write to the image from now on.
    pub(super) fn set_shared(&self, is_shared: bool) {
        let file = &self.unflushed.file;
        if self.is_shared.swap(is_shared, Ordering::Relaxed) && !is_shared {
            // Until now others were allowed to write, such as the source of a migration.
            file.settle(SystemTime::now());
        }
        file.set_resendable(self.keeps && !is_shared);
        self.unflushed.kept.set_limit(if is_shared { SHARED_LIMIT } else { KEPT_LIMIT });
    }

    /// Changes a range, which is not empty. `data` is for [`Kind::Data`].
    pub(super) async fn change(
        &self,
        rq: &Request,
        kind: Kind,
        range: ByteRange,
        data: Option<&GuestIov<'_>>,
        has_fua: bool,
    ) -> Result<(), Error> {
        let unflushed @ Unflushed { file, kept, .. } = &*self.unflushed;
        // The client would acknowledge a write to bricks that are down, and send it whenever they return.
        let is_durable = unflushed.recover(rq).await?.is_set_down || has_fua;
        // A copy has to follow each change of its bytes, or a comparison with the bricks would find a loss.
        if !self.keeps || is_durable && !kept.overlaps(range) {
            let source = data.map_or(Source::Copy(&[]), Source::Guest);
            return self
                .change_without_copy(rq, async || Ok(unflushed.send(rq, kind, range, source).await?))
                .await;
        }
        for piece in range.chunks(if kind == Kind::Data { PIECE } else { i64::MAX }) {
            let skip = ByteRange::between(range.offset(), piece.offset()).len();
            let (room, change) = self.room(rq, piece, data.map(|iov| (iov, skip))).await?;
            unflushed.send(rq, kind, piece, Source::Copy(room.data.as_slice())).await?;
            file.acknowledge(&change)?;
            if kept.add(&room, piece, kind) {
                self.keeper.make_room();
            }
            self.keeper.add_change(unflushed);
        }
        if is_durable {
            self.flush(rq).await?;
        }
        Ok(())
    }

    /// Makes a change of which no copy is kept. So the change is made durable, unless the node never calls
    /// fsync. After a switch of the client's graph `send` is called again.
    // DIVERGES: the driver implements FUA. QEMU emulates FUA with a write and a flush. If that flush fails, a
    // driver can't tell that the failure concerns only a write that the guest will repeat. With the C driver
    // the node ends then. Test: `a_node_that_writes_with_fua_survives_a_failed_fsync`.
    pub(super) async fn change_without_copy(
        &self,
        rq: &Request,
        send: impl AsyncFn() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let unflushed @ Unflushed { file, kept, .. } = &*self.unflushed;
        loop {
            unflushed.recover(rq).await?;
            let _guard = kept.begin_change(rq).await?;
            let Some(change) = file.begin_change() else { continue };
            send().await?;
            if !self.keeps {
                return Ok(file.acknowledge(&change)?);
            }
            if unflushed.commit(rq, &change).await? {
                return Ok(());
            }
        }
    }

    /// Forgets the copies beyond the new end of the file.
    pub(super) fn truncate(&self, length: i64) {
        self.unflushed.kept.truncate(length);
    }

    /// Copies the data of a change, and begins the change. Waits if the memory for copies is full.
    async fn room(
        &self,
        rq: &Request,
        range: ByteRange,
        source: Option<(&GuestIov<'_>, usize)>,
    ) -> Result<(Room<'_>, Change), Errno> {
        let unflushed @ Unflushed { file, kept, .. } = &*self.unflushed;
        loop {
            if let Some(room) = kept.take_room(rq, range, source).await? {
                if let Some(change) = file.begin_change() {
                    return Ok((room, change));
                }
            } else {
                // Only the room of the writes that have ended can be freed.
                drop(kept.exclude_changes(rq).await?);
                Box::pin(unflushed.free(rq, || !kept.has_room())).await?;
            }
            unflushed.recover(rq).await?;
        }
    }

    /// Makes everything that was acknowledged durable.
    pub(super) async fn flush(&self, rq: &Request) -> Result<(), Errno> {
        let unflushed = &*self.unflushed;
        loop {
            let before = unflushed.recover(rq).await?;
            match unflushed.cover(unflushed.file.fsync(rq)).await {
                Ok(true) => {
                    self.keeper.add_flush(unflushed);
                    return Ok(());
                }
                Ok(false) => {}
                // After a failure of the fsync itself, the copies are sent again at most once.
                Err(errno) if unflushed.file.standing(rq).await.is_ok_and(|now| !now.continues(before)) => {
                    unflushed.recover(rq).await.map_err(|_| errno)?;
                    let is_durable = unflushed.cover(unflushed.file.fsync(rq)).await?;
                    return if is_durable { Ok(()) } else { Err(errno) };
                }
                Err(errno) => return Err(errno),
            }
        }
    }

    /// Runs `read` so that its result has all acknowledged changes. After a doubt `read` is called again.
    pub(super) async fn read<T>(
        &self,
        rq: &Request,
        read: impl AsyncFn() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let unflushed = &*self.unflushed;
        if !unflushed.file.is_at_risk() {
            return read().await;
        }
        loop {
            let (before, value) = (unflushed.recover(rq).await?, read().await?);
            if unflushed.file.standing(rq).await?.continues(before) {
                return Ok(value);
            }
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.keeper.close();
    }
}
