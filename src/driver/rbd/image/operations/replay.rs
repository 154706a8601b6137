// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Replaying the journal: applies the entries after the commit position, whoever has appended them, and
//! begins a new tag. Source: RBD format document, section 22.4.
//!
//! Many of these entries were applied before. To apply some of them again and not the later ones would bring
//! old data back. So the replay first reads all entries, and applies none if one is damaged.
//!
//! With `abort_on_full` a replay fails halfway in a full pool, and the guest still has to read. So a client
//! that replays its own journal then leaves out the entries that it has applied. The other entries are failed
//! writes, whose bytes may be old or new.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::task::{Progress, Task};
use super::{resize, steps};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::cluster::run;
use crate::driver::rbd::error::{Error, is_full, is_refusal};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::journal::event::Event;
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::image::cache::Cache;
use crate::driver::rbd::image::chain::{Chain, read_raw};
use crate::driver::rbd::image::exclusive_lock::ExclusiveLock;
use crate::driver::rbd::image::objects::{Extents, Objects, Stored};
use crate::driver::rbd::image::refresh::Refresh;
use crate::driver::rbd::image::state::{ImageState, Purpose};
use crate::driver::rbd::jobs::Job;
use crate::driver::rbd::journal::{self, Journal, JournalHeader, Player};
use crate::driver::rbd::restart::{Changed, Restart};
use crate::errno::{Errno, ToErrno};
use crate::host::{Mutex, RangeLock, Request, spawn_blocking};
use crate::invariant::OrBroken;
use crate::range::ByteRange;

/// The most bytes of writes that are collected, and then applied together.
const MAX_BYTES: usize = 32 << 20;
/// The most extents of those; an operation has 65,535 steps at most.
const MAX_EXTENTS: usize = 16 << 10;
/// How long the lock stays after a replay, so that the requests that have waited get their guards.
const GRACE: Duration = Duration::from_millis(100);
/// How long requests fail without another attempt after a journal was refused.
const RETRY: Duration = Duration::from_secs(1);

/// The replays of an image, and the layers that they work with.
#[derive(Debug)]
pub(crate) struct Replay {
    state: Arc<ImageState>,
    chain: Arc<Chain>,
    objects: Arc<Objects>,
    cache: Arc<Cache>,
    refresh: Arc<Refresh>,
    lock: Arc<ExclusiveLock>,
    /// Lets one request at a time replay.
    running: RangeLock,
    /// When the last replay has ended, with its error if the journal was refused.
    last: Mutex<Option<(Instant, Result<(), Errno>)>>,
    /// With `abort_on_full`: the journal that the last replay has started, and the
    /// [`ExclusiveLock::ownership`] of that time.
    own: Mutex<Option<(Arc<Journal>, u64)>>,
    /// How many replays have begun to apply entries.
    count: AtomicU64,
    /// Reads continue without a replay, as the last one has found that the image can't be written.
    is_waived: AtomicBool,
}

impl Replay {
    pub(crate) fn new(
        state: Arc<ImageState>,
        chain: Arc<Chain>,
        objects: Arc<Objects>,
        cache: Arc<Cache>,
        refresh: Arc<Refresh>,
        lock: Arc<ExclusiveLock>,
    ) -> Self {
        let (running, last, own, count, is_waived) = Default::default();
        Self { state, chain, objects, cache, refresh, lock, running, last, own, count, is_waived }
    }

    /// Runs one attempt of a read or of block status, which no replay may follow or overlap: it would change
    /// what the guest has read.
    ///
    /// # Errors
    /// Those of `read`; a `Restart` after a replay; the librados error.
    pub(crate) async fn guard_read<T>(
        self: &Arc<Self>,
        rq: &Request,
        read: impl AsyncFnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let count = self.count.load(Ordering::Acquire);
        if self.is_due_for_read() {
            // On the heap, which keeps the future of a read small.
            return Err(Box::pin(self.run_for_read(rq)).await);
        }
        let result = read().await?;
        if self.count.load(Ordering::Acquire) != count {
            return Err(Changed::Journal.into());
        }
        Ok(result)
    }

    /// Whether a read has to wait for a replay.
    fn is_due_for_read(&self) -> bool {
        self.state.needs_replay()
            && !self.is_waived.load(Ordering::Acquire)
            && self.state.owner().policy().replays_for_reads()
    }

    /// Sets whether reads continue without a replay.
    pub(crate) fn set_waived(&self, is_waived: bool) {
        self.is_waived.store(is_waived, Ordering::Release);
    }

    /// Has the next read try a replay again, as the client that kept the lock may be gone, or the image be
    /// promoted. Any thread; does not block.
    pub(crate) fn end_waiver(&self) {
        let last = self.last.lock();
        // A read would get the error of a recent refusal.
        if last.is_none_or(|(ended, result)| result.is_ok() || ended.elapsed() >= RETRY) {
            self.set_waived(false);
        }
    }

    /// Whether a release of the lock should wait. Two clients would interrupt each other's replays for ever.
    pub(crate) fn needs_lock(&self) -> bool {
        self.running.try_lock(0..1).is_none()
            || self.last.lock().is_some_and(|(ended, result)| result.is_ok() && ended.elapsed() < GRACE)
    }

    /// As [`Replay::run`]. An image that can't be written is read as it is.
    /// Returns how the read's attempt ends: with [`Restart::Again`], unless the cluster has failed.
    async fn run_for_read(self: &Arc<Self>, rq: &Request) -> Error {
        match self.run(rq, || self.is_due_for_read()).await {
            Err(Error::Errno(errno)) if is_full(errno) && self.own_journal().is_some() => {
                self.set_waived(true)
            }
            // Half a replay may have brought old data back. QEMU would report an error of a read to the
            // guest, so the read waits for space.
            Err(Error::Errno(errno)) if is_full(errno) => {
                while self.is_due_for_read()
                    && self.run(rq, || true).await.is_err_and(|error| is_full(error.errno()))
                {
                    if let Err(errno) = rq.sleep(RETRY).await {
                        return errno.into();
                    }
                }
            }
            Err(Error::Errno(errno)) if self.is_due_for_read() => return errno.into(),
            Err(_) => self.set_waived(true),
            Ok(()) => {}
        }
        Changed::Journal.into()
    }

    /// The last journal, if it has all entries to replay, and knows which of them the image has.
    fn own_journal(&self) -> Option<Arc<Journal>> {
        let own = self.own.lock().clone();
        own.filter(|(_, ownership)| self.lock.is_held_since(*ownership)).map(|(journal, _)| journal)
    }

    /// Makes one attempt to replay, unless another request has replayed meanwhile. The caller has no guard,
    /// and starts again afterwards. The lock is only acquired while `is_needed` is true.
    ///
    /// # Errors
    /// Why nothing can be written.
    pub(crate) async fn run(
        self: &Arc<Self>,
        rq: &Request,
        is_needed: impl Fn() -> bool,
    ) -> Result<(), Error> {
        let _range_guard = self.running.lock(rq, 0..1).await?;
        if !self.state.needs_replay() {
            return Ok(());
        }
        self.last.lock().filter(|(ended, _)| ended.elapsed() < RETRY).map_or(Ok(()), |(_, result)| result)?;
        match self.attempt(rq, is_needed).await {
            Ok(()) => {
                *self.last.lock() = Some((Instant::now(), Ok(())));
                self.set_waived(false);
                Ok(())
            }
            Err(Error::Restart(Restart::ParentMoved)) => self.refresh.reopen_parents(rq).await,
            Err(error) if error.is_restart() || error.errno().code() == libc::ERESTART => Ok(()),
            Err(error @ (Error::Journal { .. } | Error::Feature(_))) => {
                self.lock.report(&error);
                *self.last.lock() = Some((Instant::now(), Err(error.errno())));
                self.set_waived(true);
                // The client that fixes the journal, or follows the new primary, needs the lock.
                self.state.owner().policy().give_up();
                self.state.owner().jobs.add(Job::Release);
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    async fn attempt(self: &Arc<Self>, rq: &Request, is_needed: impl Fn() -> bool) -> Result<(), Error> {
        if !self.state.is_lock_owner() {
            // `rbd-mirror` keeps the lock of an image that is not primary.
            journal::check_primary(rq, self.state.header()).await?;
        }
        let mut guard = self.lock.exclusive_if(rq, Purpose::Replay, is_needed).await?.ok_or(Changed::Lock)?;
        let ownership = self.lock.ownership();
        if let Some(old) = &guard.journal {
            if self.own_journal().is_some() {
                // Each request in a full pool tries a replay, which has few entries to read then.
                self.state.header().ignore("the commit of the journal", old.commit(rq).await);
            }
            old.abandon();
            old.settle(rq).await?;
        }
        guard.journal = None;
        if !guard.features.contains(Features::JOURNALING) {
            self.state.header().readiness.set(Reason::NeedsReplay, false);
            return Ok(());
        }
        // Ceph's tools make no such image. Without the lock nothing would tell a damaged journal from one
        // that another client is changing.
        if !guard.features.contains(Features::EXCLUSIVE_LOCK) {
            return Err(JournalHeader::of(self.state.header())?.damaged("the image lacks exclusive-lock"));
        }
        // An operation that was interrupted starts again, after the replay has completed it.
        self.state.advance_epoch();
        self.state.set_size_limit(None);
        drop(guard);
        // A rollback blocks its thread, and so does the open of a pool.
        let this = Arc::clone(self);
        let replayed = spawn_blocking(rq, move || run(async |rq| this.replay(rq, ownership).await)).await?;
        match replayed {
            // The next owner appends and trims, so the objects that were read need not fit together.
            Err(Error::Journal { .. }) if !self.lock.is_held_since(ownership) => Err(Changed::Lock.into()),
            replayed => replayed,
        }
    }

    /// Runs one step with guards of its own.
    async fn step<T>(&self, rq: &Request, ownership: u64, step: impl AsyncFnOnce(Task<'_>) -> T) -> T {
        let Self { state, chain, objects, refresh, lock, .. } = self;
        step(Task { rq, state, chain, objects, refresh, lock, progress: &Progress::of_replay(ownership) })
            .await
    }

    async fn replay(&self, rq: &Request, ownership: u64) -> Result<(), Error> {
        let header = JournalHeader::of(self.state.header())?;
        let metadata = header.read(rq).await?;
        header.check_primary(rq, &metadata).await?;
        let (mut player, mut count) = (Player::new(&header, &metadata)?, 0_u64);
        while player.next(rq).await?.is_some() {
            count = count.saturating_add(1);
        }
        self.state.stats().event(format_args!("the journal has {count} entries to replay"));
        let (sizes, position) = (player.active_sizes(rq).await?, player.position().clone());
        drop(player);
        if count > 0 {
            self.set_waived(false);
            self.count.fetch_add(1, Ordering::AcqRel);
            self.apply(rq, ownership, Player::new(&header, &metadata)?, count).await?;
        }
        let start = async |task: Task<'_>| {
            let mut guard = task.exclusive().await?;
            if count > 0 {
                header.commit(rq, &position).await?;
                self.cache.truncate(self.state.size().unsigned_abs());
            }
            let journal =
                Arc::new(Journal::start(rq, self.state.owner(), &metadata, position, &sizes).await?);
            *self.own.lock() = self.state.config().aborts_on_full.then(|| (Arc::clone(&journal), ownership));
            guard.journal = Some(journal);
            self.state.header().readiness.set(Reason::NeedsReplay, false);
            Ok::<_, Error>(())
        };
        self.step(rq, ownership, start).await?;
        self.state.owner().jobs.add(Job::TrimJournal);
        if count > 0 {
            self.state.stats().info(&format!(
                "rbd image '{}': {count} entries of its journal were replayed",
                self.state.header().text()
            ));
        }
        Ok(())
    }

    /// Applies the next `count` entries. An operation runs at its end, as on a mirror: at its result, or else
    /// at the end of its tag.
    async fn apply(
        &self,
        rq: &Request,
        ownership: u64,
        mut player: Player<'_>,
        count: u64,
    ) -> Result<(), Error> {
        let (mut writes, mut begun, mut tag) = (Writes::default(), BTreeMap::new(), None);
        let flush =
            async |writes: &mut Writes| self.step(rq, ownership, async |task| writes.apply(task).await).await;
        let own = self.own_journal();
        for number in 0..=count {
            let next =
                if number < count { Some(player.next(rq).await?.ok_or(Changed::Journal)?) } else { None };
            if mem::replace(&mut tag, next.as_ref().map(|(entry, _)| entry.tag)) != tag {
                flush(&mut writes).await?;
                for operation in mem::take(&mut begun).into_values() {
                    self.step(rq, ownership, async |task| execute(task, &operation).await).await?;
                }
            }
            let next = next.filter(|(entry, _)| !own.as_ref().is_some_and(|own| own.has_applied(*entry)));
            match next.map_or(Event::Nothing, |(_, event)| event) {
                Event::Write(range, bytes) => {
                    for range in
                        self.within_image(range).chunks(i64::try_from(bytes.len()).unwrap_or(1).max(1))
                    {
                        writes.add(&self.state, range, bytes)?;
                        if writes.is_full() {
                            flush(&mut writes).await?;
                        }
                    }
                }
                Event::CompareAndWrite(range, expected, bytes) => {
                    flush(&mut writes).await?;
                    let (ancestry, range) = (self.chain.ancestry(), self.within_image(range));
                    if read_raw(rq, ancestry.walk(self.state.data()), 0, range).await? == expected {
                        writes.add(&self.state, range, bytes)?;
                    }
                }
                Event::Discard(range, granularity) => {
                    flush(&mut writes).await?;
                    let discard = async |task: Task<'_>| {
                        task.journaled(&*task.shared().await?)
                            .zero_blocks(self.within_image(range), granularity.into())
                            .await
                    };
                    self.step(rq, ownership, discard).await?;
                }
                Event::OpStart(number, operation) => drop(begun.insert(number, operation)),
                // An operation with a result is done. Those that overwrite data run again, as earlier writes
                // may have been applied again.
                Event::OpFinish(number, result) => {
                    let overwrites = |operation: &Operation| {
                        matches!(operation, Operation::Resize { .. } | Operation::Rollback(_))
                    };
                    if let Some(operation) =
                        begun.remove(&number).filter(|operation| result >= 0 && overwrites(operation))
                    {
                        flush(&mut writes).await?;
                        self.step(rq, ownership, async |task| execute(task, &operation).await).await?;
                    }
                }
                Event::Nothing => {}
            }
        }
        Ok(())
    }

    /// The part of a range that the image has. A later entry may have shrunk the image.
    fn within_image(&self, range: ByteRange) -> ByteRange {
        let all = self.state.data().whole_sectors(ByteRange::between(0, self.state.size()));
        range.truncate(all.end().saturating_sub(range.offset()).max(0))
    }
}

/// Runs an operation of the journal. It may have been done before, so a refusal is no error.
async fn execute(task: Task<'_>, operation: &Operation) -> Result<(), Error> {
    let result = match operation {
        // The size in an event is raw.
        Operation::Resize { size, .. } => {
            resize::record_and_set(task, &*task.exclusive().await?, *size).await
        }
        _ => steps::run(task, operation).await.map(drop),
    };
    task.refresh.notify_header_update(task.rq).await;
    let Err(error) = result else { return Ok(()) };
    let errno = error.errno();
    let is_final = if errno == Errno::EDQUOT {
        // The limit of snapshots, which nobody can raise before the replay.
        matches!(operation, Operation::SnapCreate(..))
    } else {
        is_refusal(errno) || [libc::EBUSY, libc::EFBIG, libc::ERANGE, libc::ENOSYS].contains(&errno.code())
    };
    if !is_final {
        return Err(error);
    }
    if ![Errno::EEXIST, Errno::ENOENT, Errno::EINVAL].contains(&errno) {
        let image = task.state.header().text();
        task.state.stats().warning(&format!(
            "rbd image '{image}': the replay of its journal leaves out {operation}: {error}"
        ));
    }
    Ok(())
}

/// Writes that are applied together. A later one overwrites an earlier one.
#[derive(Default)]
struct Writes {
    objects: BTreeMap<u64, Extents>,
    bytes: usize,
    extents: usize,
}

impl Writes {
    /// Adds the beginning of `bytes` as a write of a range.
    fn add(&mut self, state: &ImageState, range: ByteRange, bytes: &[u8]) -> Result<(), Errno> {
        for object in state.layout().objects(range) {
            let (extents, mut offset) = (self.objects.entry(object.object).or_default(), object.offset);
            for piece in object.pieces() {
                extents.put_bytes(offset, piece.of(bytes).or_broken()?)?;
                offset = offset.saturating_add(piece.length);
                self.extents = self.extents.saturating_add(1);
            }
        }
        self.bytes = self.bytes.saturating_add(range.len());
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES || self.extents >= MAX_EXTENTS
    }

    async fn apply(&mut self, task: Task<'_>) -> Result<(), Error> {
        let objects = mem::take(self).objects.into_iter();
        let objects: Vec<Stored> =
            objects.map(|(object, extents)| (object, vec![Arc::new(extents)])).collect();
        if objects.is_empty() {
            return Ok(());
        }
        task.journaled(&*task.shared().await?).write_stored(&objects).await
    }
}
