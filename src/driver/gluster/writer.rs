// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The way of a node's requests and of QEMU's permissions past its ledger.

use std::sync::Arc;

use super::copies::Kind;
use super::error::Error;
use super::image::{Effect, Image};
use super::keeper::Keeper;
use super::ledger::{Actor, Event, Ledger, Mark, Step, Writing};
use super::read_ahead::ReadAhead;
use super::steps::{hold, presume_claim, ready, take_claim};
use crate::backend::gfapi::{self, File, Source};
use crate::errno::{Errno, ToErrno};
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
    image: Arc<Image>,
    keeper: Arc<Keeper>,
}

/// Tells a change that has had to wait whether the image may be a successor's by now.
#[derive(Debug)]
pub(super) struct Watch {
    image: Arc<Image>,
    mark: Mark,
}

impl Watch {
    pub(super) fn has_seen_fault(&self) -> bool {
        !self.image.ledger().is_current(self.mark)
    }
}

impl Writer {
    /// `keeps` is false for a node that never calls fsync.
    pub(super) fn new(file: Arc<File>, keeps: bool, path: String, stats: Stats) -> Self {
        let image = Arc::new(Image::new(file, keeps, path, stats));
        Self { keeper: Keeper::new(&image), image }
    }

    /// The ledger as it is now.
    #[inline]
    pub(super) fn ledger(&self) -> Ledger {
        self.image.ledger()
    }

    #[inline]
    pub(super) fn ahead(&self) -> &ReadAhead {
        &self.image.ahead
    }

    // The main loop's calls. They block, and never wait for a coroutine.

    /// Claims the image if the permissions need more than the present claim.
    ///
    /// # Errors
    /// `EAGAIN` if another writer is in the way; the server's.
    pub(super) fn check_perm(&self, writing: Writing) -> Result<(), gfapi::Error> {
        if let Step::Claim(writing) = self.image.apply(Event::Checks(writing)).check(writing) {
            take_claim(&self.image, writing)
                .or_else(|error| presume_claim(&self.image, writing, error))
                .inspect_err(|_| self.abort_perm_update())?;
            self.settle();
        }
        Ok(())
    }

    /// The keeper gives up what the permissions no longer need. For an inactive node this call waits for
    /// that, as the target of a migration is about to claim the image.
    pub(super) fn set_perm(&self, writing: Writing, is_inactive: bool) {
        self.image.apply(Event::Sets(writing));
        self.image.kept.set_limit(if writing == Writing::Alone { KEPT_LIMIT } else { SHARED_LIMIT });
        if is_inactive && self.image.apply(Event::Leaves).held() != Writing::None {
            self.settle();
            self.keeper.wait();
        }
    }

    pub(super) fn abort_perm_update(&self) {
        self.image.apply(Event::Aborts);
    }

    /// Has the locks put into the form that the ledger asks for.
    fn settle(&self) {
        if !self.keeper.wake() {
            // After an error the locks are taken again, or end with the file.
            drop(hold(&self.image));
        }
    }

    /// Takes over from the writer before a reopen, whose locks end with its file.
    pub(super) fn inherit(&self, old: &Self, is_writable: bool) {
        if !is_writable {
            old.try_token();
        }
        old.keeper.close();
        // Write locks would keep the new file's locks out.
        drop(hold(&old.image));
        let claim = old.image.claim.lock();
        old.image.wait_and_look().map(drop).unwrap_or_default();
        self.image.inherit(&old.image, is_writable);
        self.image.claim.lock().clone_from(&claim);
        drop(claim);
        if self.ledger().held() != Writing::None {
            drop(hold(&self.image));
            self.keeper.wake();
        }
    }

    /// Ends the node, as the close of its previous file has lost writes.
    pub(super) fn lose(&self, errno: Errno) {
        self.image.apply(Event::Ends(errno));
    }

    /// Makes a last renewal if the bricks have refused the token, and doesn't wait long for it.
    fn try_token(&self) {
        if self.ledger().owes_token() {
            self.image.apply(Event::LocksUnsure);
            self.keeper.wake();
            self.keeper.wait();
        }
    }

    /// Ends the threads, and returns the last ledger.
    pub(super) fn close(self) -> Ledger {
        self.try_token();
        self.keeper.close();
        self.ledger()
    }

    // Requests. They run in coroutines, on any thread.

    /// Changes a range, which is not empty. `data` is for [`Kind::Data`].
    pub(super) async fn change(
        &self,
        rq: &Request,
        kind: Kind,
        range: ByteRange,
        data: Option<&GuestIov<'_>>,
        has_fua: bool,
    ) -> Result<(), Error> {
        let image = &self.image;
        let ledger = self.ready(rq, Actor::Change).await?;
        let is_durable = has_fua || self.may_lack_shards();
        let directly = async || match data {
            Some(iov) if has_fua => Ok(image.send_stable(rq, range, iov).await?),
            _ => {
                image.send(rq, kind, range, data.map_or(Source::Copy(&[]), Source::Guest)).await?;
                Ok(false)
            }
        };
        // A copy has to follow each change of its bytes, or a comparison with the bricks would find a loss.
        if !ledger.keeps() || is_durable && !image.kept.overlaps(range) {
            return self.change_without_copy(rq, (kind, range), directly).await;
        }
        for piece in range.chunks(if kind == Kind::Data { PIECE } else { i64::MAX }) {
            let skip = ByteRange::between(range.offset(), piece.offset()).len();
            if !self.change_with_copy(rq, kind, piece, data.map(|iov| (iov, skip))).await? {
                // DIVERGES: without memory for a copy, a change is made durable at once. The C driver keeps
                // no copies. Test: `writes_go_on_without_memory_for_their_copies`.
                self.flush(rq).await?;
                return self.change_without_copy(rq, (kind, range), directly).await;
            }
        }
        if is_durable {
            self.flush(rq).await?;
        }
        Ok(())
    }

    /// Whether a set of bricks is down that may have shards. The client would acknowledge a write to them,
    /// and all requests would fail after the next flush.
    fn may_lack_shards(&self) -> bool {
        self.image.sessions().is_some_and(|sessions| sessions.is_set_down)
            && self.image.file.shard_size().is_some()
    }

    /// Returns false, without a change, if the system has no memory for the copy.
    async fn change_with_copy(
        &self,
        rq: &Request,
        kind: Kind,
        range: ByteRange,
        source: Option<(&GuestIov<'_>, usize)>,
    ) -> Result<bool, Error> {
        let image = &self.image;
        loop {
            let room = match image.kept.take_room(rq, range, source).await {
                Err(Errno::ENOMEM) => return Ok(false),
                room => room?,
            };
            if let Some(room) = room {
                if let Some(mark) = image.begin() {
                    let sent = image.send(rq, kind, range, Source::Copy(room.data.as_slice())).await;
                    if self.end(mark, (kind, range), Some(&room), sent)?.is_some() {
                        return Ok(true);
                    }
                }
            } else {
                Box::pin(self.make_room(rq)).await?;
            }
            self.ready(rq, Actor::Change).await?;
        }
    }

    async fn make_room(&self, rq: &Request) -> Result<(), Error> {
        // Only the room of the writes that have ended can be freed.
        drop(self.image.kept.exclude_changes(rq).await?);
        let ledger = self.ready(rq, Actor::Change).await?;
        if !self.image.kept.has_room() {
            // In doubt, the recovery frees the copies.
            self.image.work(rq, ledger.chore_for_room(), ledger.mark()).await.map(drop)?;
        }
        Ok(())
    }

    /// As [`Image::end`], and starts the chores that the change has made due.
    #[inline]
    fn end(
        &self,
        mark: Mark,
        change: (Kind, ByteRange),
        room: Option<&Room<'_>>,
        sent: Result<(), Errno>,
    ) -> Result<Option<Ledger>, Errno> {
        let Some((ledger, is_memory_due)) = self.image.end(mark, change, room, sent)? else {
            return Ok(None);
        };
        if is_memory_due {
            self.keeper.add_burst();
        }
        if room.is_some() && ledger.chore(is_memory_due).is_some() {
            self.keeper.start_helper();
        }
        Ok(Some(ledger))
    }

    /// Makes a change of which no copy is kept. So the change is made durable, unless the node never calls
    /// fsync. `send` returns whether it has synced the change, and is called again after a fault.
    // DIVERGES: the driver implements FUA. QEMU emulates FUA with a write and a flush. If that flush fails, a
    // driver can't tell that the failure concerns only a write that the guest will repeat. With the C driver
    // the node ends then. Test: `a_node_that_writes_with_fua_survives_a_failed_fsync`.
    async fn change_without_copy(
        &self,
        rq: &Request,
        change: (Kind, ByteRange),
        send: impl AsyncFn() -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let image = &self.image;
        loop {
            let guard = image.kept.begin_change(rq).await?;
            if let Some(mark) = image.begin() {
                let sent = send().await;
                let ended = self.end(mark, change, None, sent.as_ref().map(drop).map_err(ToErrno::errno));
                let is_done = match (sent?, ended?) {
                    (_, None) => false,
                    (true, Some(_)) => image.look(rq).await?.is_current(mark),
                    (false, Some(ledger)) => {
                        !ledger.keeps() || image.commit(rq, ledger.mark()).await? == Effect::Certain
                    }
                };
                if is_done {
                    return Ok(());
                }
            }
            drop(guard);
            self.ready(rq, Actor::Change).await?;
        }
    }

    /// Runs `resize`, which returns the file's new length: `length`, or more. Once its [`Watch`] has seen a
    /// fault it has to change nothing, and is called again.
    pub(super) async fn resize(
        &self,
        rq: &Request,
        length: i64,
        resize: impl AsyncFn(Watch) -> Result<i64, Error>,
    ) -> Result<(), Error> {
        self.ready(rq, Actor::Change).await?;
        if self.image.kept.overlaps(ByteRange::between(length, i64::MAX)) {
            // A recovery could not tell a shrink that has failed half-way from a loss. Nor could it read a
            // copy that ends within a sector.
            self.flush(rq).await?;
        }
        let send = async || {
            let watch = Watch { image: Arc::clone(&self.image), mark: self.ledger().mark() };
            let _alone = self.image.resizing.write(rq).await?;
            self.image.apply(Event::Truncates(length));
            let resized = resize(watch).await;
            self.image.ahead.forget();
            self.image.kept.truncate(resized?);
            Ok(false)
        };
        // For the ledger it is a change of no bytes.
        self.change_without_copy(rq, (Kind::Discard, ByteRange::between(length, length)), send).await
    }

    /// Makes everything that was acknowledged durable.
    pub(super) async fn flush(&self, rq: &Request) -> Result<(), Errno> {
        let (image, mut failure) = (&self.image, None);
        loop {
            let mark = ready(rq, image, Actor::Flush).await.map_err(|errno| failure.unwrap_or(errno))?.mark();
            match image.sync(rq, mark).await {
                Ok(Effect::Certain) => {
                    self.keeper.add_flush(image);
                    return Ok(());
                }
                Ok(Effect::InDoubt) => {}
                // After a failure of the fsync itself, the copies are sent again at most once.
                Err(errno) if failure.is_none() && image.ledger().is_at_risk() => failure = Some(errno),
                Err(errno) => return Err(errno),
            }
        }
    }

    /// Runs `read` so that its result has all acknowledged changes, and none of a successor. After a fault
    /// `read` is called again.
    pub(super) async fn read<T>(
        &self,
        rq: &Request,
        read: impl AsyncFn() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.ledger().held() == Writing::None {
            return read().await;
        }
        loop {
            let (mark, value) = (self.ready(rq, Actor::Read).await?.mark(), read().await?);
            if self.image.look(rq).await?.is_current(mark) {
                return Ok(value);
            }
        }
    }

    /// Whether a read has ended at `offset` only because the client has cached an old length, which this call
    /// drops. With shards, the client caches the bricks' length also while its own update is on the way.
    // DIVERGES: with the C driver a query during a write that grows the file can hide that write from reads.
    // Test: `write_is_read_back_after_a_query_has_met_its_update_of_the_size`.
    pub(super) async fn is_false_end(&self, rq: &Request, offset: i64) -> Result<bool, Errno> {
        let file = &self.image.file;
        let is_early =
            file.shard_size().is_some() && offset < self.ledger().written_length().max(file.known_length());
        Ok(is_early && offset < self.image.length(rq).await?)
    }

    #[inline]
    async fn ready(&self, rq: &Request, actor: Actor) -> Result<Ledger, Error> {
        let ledger = ready(rq, &self.image, actor).await?;
        if actor == Actor::Change {
            self.keeper.start();
        }
        Ok(ledger)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.keeper.close();
    }
}
