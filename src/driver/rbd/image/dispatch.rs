// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The path of each request through the layers. Runs in coroutines, on any thread. All offsets and sizes are
//! raw.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::Image;
use super::cache::{Admission, WriteBack};
use super::chain::{BlockStatus, read_start};
use super::objects::Journaled;
use super::operations::{Progress, Task, find_snapshot};
use super::state::{Purpose, SharedGuard};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::config::Config;
use crate::driver::rbd::error::{Error, Rival, is_full};
use crate::driver::rbd::format::encryption::{PROBE_SIZE, Probe};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::notify::RequestId;
use crate::driver::rbd::format::operation::{Operation, SnapshotName};
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::jobs::Job;
use crate::driver::rbd::owner::fence::{Intent, Length, Standing};
use crate::driver::rbd::refusal::Access;
use crate::driver::rbd::requests::{Io, Kind, Tracked};
use crate::driver::rbd::restart::{Changed, Restart};
use crate::errno::{Errno, ToErrno};
use crate::host::qemu::{self, Bs};
use crate::host::stats::{Count, Wait};
use crate::host::{Buffer, RangeGuard, Request};
use crate::iov::{GuestIov, ReadMemory};
use crate::range::ByteRange;

/// How often a request starts again before it fails with `EIO`.
const MAX_RESTARTS: u32 = 1000;
/// The unit in which the block layer counts, in bytes.
const SECTOR: i64 = 512;

impl Image {
    /// Runs `attempt` until it ends without asking for a restart. An attempt has dropped its guard when it
    /// returns, so the parents can be reopened, and the next attempt can refresh or acquire the lock. `needs`
    /// is as in [`Recovery::run`](super::blocklist::Recovery::run).
    async fn restart<T>(
        &self,
        rq: &Request,
        needs: Access,
        attempt: impl AsyncFn() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.state.header().readiness.has(Reason::Blocklisted) {
            Box::pin(self.recovery.run(rq, &self.state, &self.lock, needs)).await?;
        }
        for left in (0..MAX_RESTARTS).rev() {
            let restart = match attempt().await {
                Ok(value) => {
                    self.state.record_success(needs);
                    return Ok(value);
                }
                Err(Error::Restart(restart)) => restart,
                Err(error) => return Err(self.failed(error)),
            };
            self.state.record_restart(restart);
            match restart {
                _ if left == 0 => self.report_restarts(restart),
                // Rare branches are on the heap, which keeps the future of a request small.
                Restart::ParentMoved => Box::pin(self.refresh.reopen_parents(rq)).await?,
                Restart::ReplayDue => {
                    let _waiting = rq.wait_for(Wait::Lock);
                    Box::pin(self.operations.replay().run(rq, || true))
                        .await
                        .map_err(|error| self.failed(error))?;
                }
                Restart::LockLost | Restart::Again(_) => {}
            }
        }
        Err(Errno::EIO.into())
    }

    /// Passes the error of a request on. Logs the node's events if the cluster has answered what the driver
    /// can't use, or with `EIO`, which tells the user nothing.
    #[cold]
    fn failed(&self, error: Error) -> Error {
        if matches!(error, Error::Format(_) | Error::Errno(Errno::EIO)) {
            self.state.stats().event(format_args!("a request fails: {error}"));
            self.state.stats().log_events();
        }
        self.state.header().check_error(error)
    }

    /// Passes the error of a guest's change on. QEMU pauses a VM only for `ENOSPC`, so with `abort_on_full` a
    /// quota gives that, too.
    #[cold]
    pub(crate) fn refused(&self, error: Error) -> Error {
        if !is_full(error.errno()) || !self.state.config().aborts_on_full {
            return error;
        }
        let error = Error::Full(self.state.header().text());
        self.lock.report(&error);
        error
    }

    #[cold]
    fn report_restarts(&self, last: Restart) {
        self.state.stats().error(&format!(
            "rbd image '{}': a request fails after {MAX_RESTARTS} attempts; the last one ended because \
             {last}",
            self.state.header().text()
        ));
    }

    /// The beginning of a request that reads or changes data: counts it as in flight, and has the header's
    /// time follow.
    fn begin(&self, io: Io) -> (Tracked<'_>, Arc<Config>) {
        let (requests, config) = (self.state.requests(), self.state.config());
        if requests.timestamps().record(io.kind, &config) {
            self.state.owner().jobs.add(Job::Poll);
        }
        requests.count_traffic(io);
        (requests.track(io), config)
    }

    /// Waits for the limits. Callers first check that there are any, which spares other requests this future.
    fn throttle<'a>(
        &'a self,
        rq: &'a Request,
        node: Bs,
        io: Io,
        tracked: &'a Tracked<'a>,
    ) -> impl Future<Output = Result<(), Errno>> + 'a {
        Box::pin(self.state.requests().throttle(rq, node, self.state.settings(), io, tracked))
    }

    /// See [`Rbd::read`](crate::driver::rbd::Rbd::read).
    pub(crate) async fn read(
        &self,
        rq: &Request,
        node: Bs,
        iov: &GuestIov<'_>,
        range: ByteRange,
    ) -> Result<(), Error> {
        range.check_memory(iov.bytes())?;
        let io = Io::new(Kind::Read, range);
        let (tracked, config) = self.begin(io);
        if config.qos.is_limited {
            self.throttle(rq, node, io, &tracked).await?;
        }
        let dirty = self.cache.read(rq, range).await?;
        // Another client may have overwritten the dirty bytes of a blocklisted one.
        if dirty.covers(range.len()) && !self.state.header().readiness.has(Reason::Blocklisted) {
            self.state.stats().add(Count::CacheHitBytes, range.bytes().unsigned_abs());
        } else {
            let (replay, chain) = (self.operations.replay(), &self.chain);
            let attempt = async || {
                let read = async || chain.read(rq, range, ReadMemory::Guest(iov), &config).await;
                let sources = replay.guard_read(rq, read).await?;
                if sources.ancestry.is_some() {
                    self.writer.copy_on_read().record(range);
                }
                self.refresh.validate(rq, sources).await
            };
            let needs = if dirty.is_empty() { Access::Read } else { Access::Write };
            let _reading = chain.read_ahead().begin_read(range.len());
            self.restart(rq, needs, attempt).await?;
            self.refresh.validate_snapshot(rq).await?;
        }
        // After the read, which a shrink may have overtaken.
        if self.is_cut_off(range) {
            Box::pin(self.check_end(rq, range)).await?;
        }
        Ok(dirty.copy_to(iov)?)
    }

    /// The block layer counts in sectors, also where the image ends within one.
    fn is_past_end(&self, range: ByteRange) -> bool {
        range.end().saturating_sub(self.state.size()) >= SECTOR
    }

    /// Whether a range is past the end of an image that has shrunk without QEMU's knowledge.
    fn is_cut_off(&self, range: ByteRange) -> bool {
        self.is_past_end(range) && self.node.reported_size.load(Ordering::Acquire) > self.state.size()
    }

    /// Refreshes for a range past the end: another client may have grown the image, and have written there.
    ///
    /// # Errors
    /// `EINVAL` if the range is cut off, as a copy would take zeroes for its data; those of the refresh.
    async fn check_end(&self, rq: &Request, range: ByteRange) -> Result<(), Error> {
        self.refresh.doubt_size();
        self.refresh.block_and_refresh(rq).await?;
        if self.is_cut_off(range) {
            return Err(Errno::EINVAL.into());
        }
        Ok(())
    }

    /// See [`Rbd::write`](crate::driver::rbd::Rbd::write).
    pub(crate) async fn write(
        &self,
        rq: &Request,
        node: Bs,
        iov: &GuestIov<'_>,
        range: ByteRange,
        is_durable: bool,
    ) -> Result<(), Error> {
        range.check_memory(iov.bytes())?;
        let io = Io::new(Kind::Write, range);
        let (tracked, config) = self.begin(io);
        if config.qos.is_limited {
            self.throttle(rq, node, io, &tracked).await?;
        }
        let _sectors = self.lock_sectors(rq, range).await?;
        self.cache.complete_discards(rq, Some(range)).await?;
        let may_cache = Cell::new(!is_durable && self.cache.is_active());
        let (has_waited, has_written_back) = (Cell::new(false), Cell::new(false));
        let attempt = async || loop {
            let guard = self.guard_for(rq, range).await?;
            let admission = if may_cache.get() && self.state.owner().may_cache() {
                self.cache.write(&guard, iov, range)
            } else {
                Admission::WriteThrough
            };
            may_cache.set(admission != Admission::WriteThrough);
            match admission {
                Admission::Accepted => {
                    self.state.stats().add(Count::CachedWriteBytes, range.bytes().unsigned_abs());
                    return Ok(());
                }
                Admission::NoRoom => {
                    if has_waited.replace(true)
                        || !Box::pin(WriteBack::make_room_for(&self.cache, rq, &guard, range)).await
                    {
                        drop(guard);
                        self.cache.wait_for_room(rq).await?;
                    }
                }
                // Older bytes must not reach the cluster after these.
                Admission::WriteThrough if self.cache.overlaps(range) && !has_written_back.replace(true) => {
                    drop(guard);
                    Box::pin(self.write_back_range(rq, range)).await?;
                }
                Admission::WriteThrough => return self.writer.write(rq, &guard, iov, range).await,
            }
        };
        let result = self.restart(rq, Access::Write, attempt).await;
        self.cache.wrote(range);
        result?;
        // Another writer may have come just now, and have been told that the cache is clean.
        if may_cache.get() && !self.state.owner().may_cache() {
            Box::pin(self.write_back_range(rq, range)).await?;
        }
        Ok(())
    }

    /// See [`Rbd::write_zeroes`](crate::driver::rbd::Rbd::write_zeroes).
    pub(crate) async fn write_zeroes(&self, rq: &Request, node: Bs, range: ByteRange) -> Result<(), Error> {
        let io = Io::new(Kind::WriteZeroes, range);
        let (tracked, config) = self.begin(io);
        if config.qos.is_limited {
            self.throttle(rq, node, io, &tracked).await?;
        }
        self.cache.complete_discards(rq, Some(range)).await?;
        let rest = if self.is_admitted() { self.cache.skip_hole(range) } else { range };
        if rest.is_empty() && !range.is_empty() && range.end() <= self.state.size() {
            return Ok(());
        }
        let range = if rest.is_empty() { range } else { rest };
        self.write_back_range(rq, range).await?;
        let attempt = async || {
            let guard = self.guard_for(rq, range).await?;
            Journaled { rq, objects: &self.objects, context: &guard }.zero_blocks(range, 0).await
        };
        self.restart(rq, Access::Write, attempt).await
    }

    /// See [`Rbd::discard`](crate::driver::rbd::Rbd::discard).
    pub(crate) async fn discard(&self, rq: &Request, node: Bs, range: ByteRange) -> Result<(), Error> {
        let io = Io::new(Kind::Discard, range);
        let (tracked, config) = self.begin(io);
        if config.qos.is_limited {
            self.throttle(rq, node, io, &tracked).await?;
        }
        let _sectors = self.lock_sectors(rq, range).await?;
        self.write_back_range(rq, range).await?;
        let owner = self.state.owner();
        if self.cache.is_active() && self.is_admitted() && owner.may_cache() && self.cache.discard(range) {
            owner.begin_write();
            // As after a write, another writer may have come just now.
            if !owner.may_cache() {
                self.cache.complete_discards(rq, Some(range)).await?;
            }
            return Ok(());
        }
        let attempt = async || {
            self.admit(rq).await?;
            let guard = self.lock.shared(rq, Purpose::Discard).await?;
            Journaled { rq, objects: &self.objects, context: &guard }.discard(range).await
        };
        self.restart(rq, Access::Write, attempt).await
    }

    /// A write of a part of an encrypted sector reads the rest, and writes it again. That would undo another
    /// change of the sector, so such a write has its sectors alone. An image without a key needs no lock.
    async fn lock_sectors(&self, rq: &Request, range: ByteRange) -> Result<Option<RangeGuard<'_>>, Errno> {
        let data = self.state.data();
        if data.crypto.is_none() {
            Ok(None)
        } else if data.is_aligned(range) {
            self.sectors.lock_shared(rq, range.offsets()).await.map(Some)
        } else {
            Box::pin(self.sectors.lock(rq, data.whole_sectors(range).offsets())).await.map(Some)
        }
    }

    /// Precedes each change of data: another writer may refuse this node.
    async fn admit(&self, rq: &Request) -> Result<(), Error> {
        if !self.state.owner().is_admitted() {
            Box::pin(self.lock.admit(rq, true)).await?;
        }
        if !self.state.owner().fence.is_due() {
            return Ok(());
        }
        let has_lock = self.state.owner().lock.state().allows_writes();
        self.confirm_siblings(rq, if has_lock { Intent::Write } else { Intent::Lock }).await
    }

    /// Whether [`Image::admit`] has nothing to do.
    fn is_admitted(&self) -> bool {
        self.state.owner().is_admitted() && !self.state.owner().fence.is_due()
    }

    /// See [`Owner::confirm_siblings`](crate::driver::rbd::owner::Owner::confirm_siblings).
    async fn confirm_siblings(&self, rq: &Request, intent: Intent) -> Result<(), Error> {
        let confirmed = self.state.owner().confirm_siblings(rq, intent).await;
        confirmed.inspect_err(|error| self.lock.report(error))
    }

    /// Asks the cluster whether this node is fenced, if another node of the image has to know.
    pub(super) async fn testify(&self, rq: &Request) -> Standing {
        let fence = &self.state.owner().fence;
        let Some(question) = fence.question() else { return Standing::Good };
        let standing = self.standing(rq).await;
        fence.testify(question, standing);
        standing
    }

    /// Asks the cluster whether a writer of another process has taken over from this node's.
    async fn standing(&self, rq: &Request) -> Standing {
        let (owner, header) = (self.state.owner(), self.state.header());
        if !owner.policy().has_been_writer() {
            return Standing::Good;
        }
        // A blocklisted client can't read the header. If its entry has expired, so has its trust.
        let ask = async {
            header.lock_info(rq).await?;
            if header.readiness.has(Reason::Blocklisted) {
                self.recovery.run(rq, &self.state, &self.lock, Access::Write).await?;
            }
            self.lock.renew_trust(rq, Instant::now()).await
        };
        match ask.await.map_err(|error| header.check_error(error)) {
            _ if header.readiness.has(Reason::Down) || owner.policy().is_ousted() => Standing::Fenced,
            _ if header.readiness.has(Reason::Blocklisted) => Standing::Blocklisted,
            Err(error) if error.errno() == Errno::ETIMEDOUT => Standing::Unknown,
            _ => Standing::Good,
        }
    }

    /// Takes a shared guard for a write of a range. Grows the image first if the range ends past its end.
    async fn guard_for(&self, rq: &Request, range: ByteRange) -> Result<SharedGuard<'_>, Error> {
        self.admit(rq).await?;
        let is_growth = range.end() > self.node.reported_size.load(Ordering::Acquire);
        if range.end() > self.state.size() {
            Box::pin(self.grow(rq, range.end())).await?;
        }
        let guard = self.lock.shared(rq, Purpose::Write).await?;
        // Another client may have had the lock meanwhile, and have shrunk the image.
        if range.end() > self.state.size() {
            return Err(Changed::Size.into());
        }
        if is_growth {
            self.share_growth(range.end());
        }
        Ok(guard)
    }

    /// Records that a write has made QEMU's node longer.
    fn share_growth(&self, size: i64) {
        self.node.reported_size.fetch_max(size, Ordering::AcqRel);
        self.state.owner().fence.set_length(Length { size, is_exact: false });
    }

    async fn grow(&self, rq: &Request, size: i64) -> Result<(), Error> {
        // DIVERGES: only a node's first write can't grow the image beside another owner, and never that of
        // a running guest. With the C driver a write past the end fails whenever another client owns the
        // lock. Test: `rbd_first_write_does_not_grow_the_image_of_another_writer`.
        let is_vm_running = qemu::is_vm_running();
        let is_tool = self.state.owner().policy().is_tool(is_vm_running);
        // Another client may have grown the image already.
        self.refresh.doubt_size();
        drop(self.lock.shared(rq, if is_tool { Purpose::Growth } else { Purpose::Write }).await?);
        // Loaded before the size, as a request that grows the image meanwhile raises the size first.
        let reported_size = self.node.reported_size.load(Ordering::Acquire);
        if size <= self.state.size() {
            return Ok(());
        }
        // DIVERGES: a smaller image stays so. QEMU takes this range for a part of the image, so another
        // client has cut it off. The C driver returns librbd's error, or grows the image again.
        // Test: `rbd_write_that_finds_out_that_the_image_is_smaller_is_refused`.
        if size <= reported_size {
            return Err(Errno::EINVAL.into());
        }
        let grow = Operation::Grow(size.saturating_sub(self.state.data().data_offset()).unsigned_abs());
        self.execute(rq, &grow, None).await.map(|_| self.share_growth(size))
    }

    /// See [`Rbd::flush`](crate::driver::rbd::Rbd::flush).
    // DIVERGES: no flush succeeds as long as acknowledged bytes are missing. With librbd's cache one flush
    // reports a failed write, and the next ones succeed without its data.
    // Test: `rbd_flush_fails_until_what_was_acknowledged_is_durable`.
    pub(crate) async fn flush(&self, rq: &Request) -> Result<(), Error> {
        let _tracked = self.state.requests().track(Io::FLUSH);
        self.cache.saw_flush();
        self.make_durable(rq).await?;
        if self.is_admitted() && !self.state.header().readiness.has(Reason::Blocklisted) {
            return Ok(());
        }
        Box::pin(self.recover_writer(rq)).await
    }

    /// Makes a blocklisted writer usable again, if it can.
    ///
    /// # Errors
    /// As [`Image::check_not_fenced`]; the librados error.
    pub(super) async fn recover_writer(&self, rq: &Request) -> Result<(), Error> {
        if self.state.header().check_not_blocklisted().is_err()
            && self.state.owner().policy().has_been_writer()
        {
            self.recovery.run(rq, &self.state, &self.lock, Access::Write).await?;
        }
        self.check_not_fenced()
    }

    /// Fails if another writer may have taken over from the node's. The VM must not be saved or migrated
    /// then: its next process would write.
    ///
    /// # Errors
    /// [`Error::Blocklisted`]; [`Error::Rival`].
    // DIVERGES: a fenced writer fails each flush and inactivation. librbd's flush fails only while the
    // blocklist entry lasts. Test: `rbd_fenced_vm_is_neither_flushed_nor_inactivated`.
    pub(super) fn check_not_fenced(&self) -> Result<(), Error> {
        if self.state.owner().fence.inherited() == Standing::Fenced {
            return Err(Rival::Successor { image: self.state.header().text() }.into());
        }
        let policy = self.state.owner().policy();
        policy.check_admission()?;
        if policy.has_been_writer() { self.state.header().check_not_blocklisted() } else { Ok(()) }
    }

    /// Makes all acknowledged writes durable.
    ///
    /// # Errors
    /// The first one; what could not be written stays dirty.
    pub(crate) async fn make_durable(&self, rq: &Request) -> Result<(), Error> {
        let failed = self.cache.failed_write_arounds();
        let mut written = self.write_back(rq, None).await;
        self.cache.wait_for_early_changes(rq, None).await?;
        if written.is_ok() && self.cache.failed_write_arounds() != failed {
            // The bytes of a write-around are dirty now.
            written = self.write_back(rq, None).await;
        }
        written.and(self.cache.check_not_lost())
    }

    /// Waits until nothing that the cache has of a range can be overtaken.
    async fn write_back_range(&self, rq: &Request, range: ByteRange) -> Result<(), Error> {
        self.cache.wait_for_early_changes(rq, Some(range)).await?;
        self.write_back(rq, Some(range)).await
    }

    /// Writes back the dirty objects of a range; without a range, all. After an error it continues with the
    /// other objects.
    ///
    /// # Errors
    /// The first one.
    async fn write_back(&self, rq: &Request, range: Option<ByteRange>) -> Result<(), Error> {
        if self.cache.is_dirty() {
            self.run_write_back(rq, &WriteBack::new(&self.cache, range)).await?;
        }
        if range.is_none() {
            self.cache.reset_report();
        }
        Ok(())
    }

    /// Goes through all windows of a write-back, also after an error.
    ///
    /// # Errors
    /// The first one.
    pub(super) async fn run_write_back(&self, rq: &Request, write_back: &WriteBack<'_>) -> Result<(), Error> {
        let mut result = Ok(());
        for window in 0..write_back.windows() {
            let attempt = async || {
                while let Some(guard) =
                    self.lock.shared_if(rq, Purpose::Write, || self.cache.is_dirty()).await?
                {
                    if write_back.step(rq, guard, window).await? {
                        break;
                    }
                }
                Ok(())
            };
            result = result.and(self.restart(rq, Access::Write, attempt).await);
        }
        result.inspect_err(|_| WriteBack::report_if_blocklisted(&self.cache))
    }

    /// See [`Rbd::block_status`](crate::driver::rbd::Rbd::block_status).
    // DIVERGES: a range beyond the end is answered; the C driver aborts.
    // Test: `rbd_range_that_another_client_has_cut_off_is_not_zero`.
    pub(crate) async fn block_status(
        &self,
        rq: &Request,
        want_zero: bool,
        range: ByteRange,
    ) -> Result<BlockStatus, Error> {
        let _tracked = self.state.requests().track(Io::new(Kind::BlockStatus, range));
        if self.is_past_end(range) {
            self.check_end(rq, range).await?;
        }
        let inside = range.truncate(self.state.size().saturating_sub(range.offset()));
        if inside.is_empty() {
            return Ok(BlockStatus { bytes: range.bytes(), zero: true });
        }
        self.state.check_not_removed()?;
        let owner = self.state.owner();
        if self.state.data().snapshot.is_none() && owner.header.readiness.has(Reason::NotLocked) {
            let acquired = Box::pin(self.lock.acquire_for_status(rq, self.chain.may_have_valid_map())).await;
            owner.header.ignore("the lock for block status", acquired);
        }
        self.cache.complete_discards(rq, Some(inside)).await?;
        // The cache comes first, as in a read: it may write its bytes back meanwhile.
        let cached = self.cache.first_cached_set(inside);
        let stored = ByteRange::between(inside.offset(), cached.map_or(inside.end(), ByteRange::offset));
        let attempt = async || {
            let find = async || self.chain.block_status(rq, want_zero, stored).await;
            let (status, sources) = self.operations.replay().guard_read(rq, find).await?;
            self.refresh.validate(rq, sources).await.map(|()| status)
        };
        let status = match cached {
            Some(cached) if stored.is_empty() => BlockStatus { bytes: cached.bytes(), zero: false },
            _ => self.restart(rq, Access::Read, attempt).await?,
        };
        Ok(if status.bytes == inside.bytes() {
            BlockStatus { bytes: range.bytes(), ..status }
        } else {
            status
        })
    }

    /// Runs an operation for QEMU, or for the request of another client. See
    /// [`Operations::execute`](super::operations::Operations::execute).
    ///
    /// # Errors
    /// Why the operation is refused or has failed.
    pub(crate) async fn execute(
        &self,
        rq: &Request,
        operation: &Operation,
        requester: Option<RequestId>,
    ) -> Result<Option<ParentSpec>, Error> {
        let Self { state, chain, objects, refresh, lock, .. } = self;
        // A snapshot may exist already when the lock is lost, so it doesn't start again then.
        let is_repeatable =
            matches!(operation, Operation::Resize { .. } | Operation::Grow(_) | Operation::Rollback(_));
        let attempt = async || {
            if requester.is_none() {
                Box::pin(self.check_snapshot_name(rq, operation)).await?;
                // With a journal, a tool's first read has taken the lock from the VM.
                if matches!(operation, Operation::Rollback(_)) && !state.owner().is_admitted() {
                    Box::pin(lock.admit(rq, false)).await?;
                }
                self.confirm_siblings(rq, Intent::Lock).await?;
                // The owner would do it to the image of this node's successor.
                self.check_not_fenced()?;
                if Box::pin(self.forward(rq, operation)).await? {
                    return Ok(Ok(None));
                }
            }
            let task = Task { rq, state, chain, objects, refresh, lock, progress: &Progress::new(requester) };
            match self.operations.execute(task, operation).await {
                Err(Error::Restart(Restart::LockLost)) if requester.is_some() => {
                    Err(Errno::from_code(libc::ERESTART).into())
                }
                // The lock is never acquired for another client.
                Err(Error::Restart(Restart::ReplayDue)) if requester.is_some() => {
                    let is_serving = || state.is_serving();
                    self.operations.replay().run(rq, is_serving).await.and(Err(Changed::Journal.into()))
                }
                Err(Error::Restart(Restart::LockLost)) if !is_repeatable => Ok(Err(Restart::LockLost.into())),
                result => result.map(Ok),
            }
        };
        state.stats().event(format_args!("{operation} begins"));
        let result = self.restart(rq, Access::Write, attempt).await.and_then(|result| result);
        match &result {
            Ok(_) => state.stats().event(format_args!("{operation} is done")),
            Err(error) => state.stats().event(format_args!("{operation} has failed: {error}")),
        }
        match operation {
            // QEMU knows nothing of it.
            _ if requester.is_some() => {}
            Operation::Resize { .. } if result.is_ok() => {
                self.node.reported_size.store(state.size(), Ordering::Release);
                state.owner().fence.set_length(Length { size: state.size(), is_exact: true });
            }
            // QEMU does not ask for the length after these.
            Operation::Grow(_) | Operation::Rollback(_) => {
                self.node.reported_size.fetch_max(state.size(), Ordering::AcqRel);
            }
            _ => {}
        }
        result
    }

    /// Refuses a wrong name before the lock is acquired, as librbd does: a typing error must not blocklist a
    /// frozen VM. The operation checks the name again under the lock.
    async fn check_snapshot_name(&self, rq: &Request, operation: &Operation) -> Result<(), Error> {
        let exists = |name| find_snapshot(&self.state, name).is_some();
        let check = || match operation {
            Operation::SnapCreate(name, _) if exists(name) => Err(Errno::EEXIST),
            Operation::SnapRemove(name) | Operation::Rollback(name) if !exists(name) => Err(Errno::ENOENT),
            _ => Ok(()),
        };
        if check().is_err() {
            self.refresh.doubt_header();
            self.refresh.block_and_refresh(rq).await?;
        }
        Ok(check()?)
    }

    /// Has another client that owns the lock run an operation, and refreshes. False if this client has to run
    /// the operation.
    async fn forward(&self, rq: &Request, operation: &Operation) -> Result<bool, Error> {
        let (owner, has_key) = (self.state.owner(), self.state.data().crypto.is_some());
        // The owner knows nothing of cached writes.
        if !self.cache.is_clean() || !owner.policy().forwards(operation, has_key) {
            return Ok(false);
        }
        let is_done = match *operation {
            Operation::Resize { size, .. } => {
                owner.forward(rq, operation).await.map_err(|error| match error {
                    Error::Errno(errno) => Error::Resize { size, errno },
                    other => other,
                })?
            }
            Operation::TrashRemove(id) => {
                let snapshots = self.state.snapshots();
                let mut infos = snapshots.iter().map(|snapshot| &snapshot.info);
                let Some(info) = infos.find(|info| info.id == id && info.is_orphan()) else {
                    return Ok(false);
                };
                let name = SnapshotName { kind: info.kind.clone(), name: info.name.clone() };
                owner.forward(rq, &Operation::SnapRemove(name)).await?
            }
            _ => owner.forward(rq, operation).await?,
        };
        if is_done {
            self.refresh.invalidate();
            self.refresh.block_and_refresh(rq).await?;
        }
        Ok(is_done)
    }

    /// Whether the node has no key, and librbd may have encrypted the image, also since the open. Unlike
    /// [`Image::probe`] this doesn't take a removed grandparent for a hole.
    ///
    /// # Errors
    /// Those of a read.
    pub(super) async fn lacks_key(&self, rq: &Request) -> Result<bool, Error> {
        let features = self.state.context().shared(rq, Purpose::Write).await?.features;
        // librbd doesn't encrypt an image with a journal.
        if self.state.data().crypto.is_some() || features.contains(Features::JOURNALING) {
            return Ok(false);
        }
        let (range, config) = (ByteRange::between(0, SECTOR), self.state.config());
        let mut buffer = Buffer::with_length(range.len())?;
        let lent = buffer.lend();
        let attempt = async || {
            let memory = ReadMemory::Buffer(lent.span(0, range.len())?);
            self.refresh.validate(rq, self.chain.read(rq, range, memory, &config).await?).await
        };
        let read = self.restart(rq, Access::Read, attempt).await;
        lent.returned(rq).await;
        read?;
        Ok(buffer.bytes(0, PROBE_SIZE)?.first_chunk().and_then(Probe::new).is_some())
    }

    /// How the image is encrypted, also if this driver doesn't decrypt it.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn probe(&self, rq: &Request) -> Result<Option<Probe>, Error> {
        let start = read_start(rq, self.chain.ancestry().walk(self.state.data()), 0, PROBE_SIZE).await?;
        Ok(start.first_chunk().and_then(Probe::new))
    }
}
