// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Appends the changes of the lock's owner, and commits the position. Runs in coroutines, on any thread.
//!
//! No thread sends the appends: each request that waits for its entries submits whatever may go out, for the
//! other requests, too.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Instant, SystemTime};

use super::metadata::{JournalHeader, Metadata};
use super::queue::Queue;
use crate::backend::rados::{PoolHandle, WriteOp};
use crate::driver::rbd::cluster::TURN_PATIENCE;
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::cluster::window::for_each;
use crate::driver::rbd::error::{Error, cancelled_as_full, ignore, is_refusal, unless_object_or_pool_gone};
use crate::driver::rbd::format::encoding::Time;
use crate::driver::rbd::format::journal::entry::{self, EntryId, OVERHEAD};
use crate::driver::rbd::format::journal::event::{Event, WRITE_OVERHEAD};
use crate::driver::rbd::format::journal::header::{self, Layout, Position};
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::owner::Owner;
use crate::driver::rbd::restart::{Changed, Restart};
use crate::errno::{Errno, ToErrno};
use crate::host::stats::Wait;
use crate::host::{Completion, Mutex, RangeLock, Request, Signal};
use crate::range::{ByteRange, as_u64};

/// The sizes of a guest's sectors in bytes. An entry may have the smaller one, whatever
/// `rbd_journal_max_payload_bytes` says.
const SECTOR: usize = 512;
const LARGE_SECTOR: usize = 4096;

/// The journal of an image while this client appends to it, with one tag.
#[derive(Debug)]
pub(crate) struct Journal {
    owner: Arc<Owner>,
    header: JournalHeader,
    layout: Layout,
    pool: PoolHandle,
    /// The callbacks of appends share it.
    state: Arc<Mutex<State>>,
    /// Appends are submitted under this mutex, in the order in which they leave the queue.
    sending: Mutex<()>,
    /// Changes of the same bytes are applied in the order of their entries.
    ranges: RangeLock,
    /// The position that the header has, and when that was stored.
    committed: Mutex<(Position, Instant)>,
    /// A change of the journal has failed, and an OSD may still execute it.
    is_unsettled: AtomicBool,
}

#[derive(Debug)]
struct State {
    queue: Queue,
    /// Once set, nothing more goes out. The inner value is the error of the cluster, if one was the reason.
    abandoned: Option<Option<Errno>>,
    /// The appends and the change of the active set that are in flight.
    in_flight: usize,
    /// The requests that wait, each with the number behind its last entry.
    waiting: Vec<(u64, Signal)>,
}

/// What a request does next that waits for its entries.
enum Step {
    Done(Result<(), Error>),
    Activate(u64),
    Wait(Completion),
    Again,
}

impl State {
    /// Ends an operation that was in flight. Returns the requests to wake: those that are done, and one to
    /// submit the next operations.
    fn end(&mut self, result: Result<(), Errno>) -> Vec<Signal> {
        self.in_flight = self.in_flight.saturating_sub(1);
        if let Err(errno) = result {
            self.abandoned.get_or_insert(Some(errno));
        }
        let safe = if self.abandoned.is_some() { u64::MAX } else { self.queue.safe() };
        let mut needs_sender = self.queue.has_work();
        let is_woken = |(end, _): &(u64, Signal)| *end <= safe || mem::take(&mut needs_sender);
        let (woken, waiting): (Vec<_>, Vec<_>) = mem::take(&mut self.waiting).into_iter().partition(is_woken);
        self.waiting = waiting;
        woken.into_iter().map(|(_, signal)| signal).collect()
    }
}

impl Journal {
    /// Begins a new tag behind `position`, up to which the caller has replayed and committed. `sizes` are
    /// those of the objects in the active set. The caller owns the exclusive lock. Blocks on a monitor if the
    /// journal's pool isn't known.
    ///
    /// # Errors
    /// The librados error; [`Restart::Again`] if another tag has begun since `metadata` was read;
    /// [`Error::Journal`].
    pub(crate) async fn start(
        rq: &Request,
        owner: &Arc<Owner>,
        metadata: &Metadata,
        position: Position,
        sizes: &[usize],
    ) -> Result<Self, Error> {
        let (header, Metadata { layout, active_set, next_tag, tag_class, .. }) =
            (JournalHeader::of(&owner.header)?, metadata);
        match header.call(rq, &header::tag_create(*next_tag, *tag_class, position.last())).await {
            Err(errno) if errno == Errno::EEXIST || errno.code() == libc::ESTALE => {
                if header.read(rq).await?.next_tag == *next_tag {
                    return Err(header.damaged(format_args!("its next tag, {next_tag}, can't be created")));
                }
                return Err(Changed::Journal.into());
            }
            created => created?,
        }
        let queue = Queue::new(*layout, *next_tag, *active_set, sizes, position.clone());
        Ok(Self {
            owner: Arc::clone(owner),
            layout: *layout,
            pool: header.data_pool(*layout)?,
            header,
            state: Arc::new(Mutex::new(State { queue, abandoned: None, in_flight: 0, waiting: Vec::new() })),
            sending: Mutex::new(()),
            ranges: RangeLock::with_patience(TURN_PATIENCE),
            committed: Mutex::new((position, Instant::now())),
            is_unsettled: AtomicBool::new(false),
        })
    }

    /// The most bytes of a write that one event has. These are whole sectors, as a replay may find only the
    /// first events of a write.
    pub(crate) fn max_write(&self) -> usize {
        let payload = self.layout.object_size().saturating_sub(OVERHEAD);
        let data =
            payload.min(self.owner.settings.config().journal.max_payload).saturating_sub(WRITE_OVERHEAD);
        let sector = if data < LARGE_SECTOR { SECTOR } else { LARGE_SECTOR };
        data.saturating_sub(data.checked_rem(sector).unwrap_or(0)).max(SECTOR)
    }

    /// Appends the events of a change of the image's data within `ranges`, and calls `apply` when they are
    /// safe. The ranges are in ascending order, and don't overlap. The caller has a guard.
    ///
    /// # Errors
    /// The librados error; those of `apply`; [`Restart::ReplayDue`].
    pub(crate) async fn record<'e>(
        &self,
        rq: &Request,
        ranges: &[ByteRange],
        events: impl Iterator<Item = Event<'e>>,
        apply: impl AsyncFn() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let ranges = ranges.iter().map(|range| range.offsets());
        let _range_guard = self.ranges.lock_all(rq, ranges.collect()).await?;
        let applied = async {
            let Some(first) = self.append(rq, |_| events).await? else { return apply().await };
            // Another request has changed the object map meanwhile. A second attempt spares a replay.
            match apply().await {
                Err(Error::Restart(Restart::Again(_))) => apply().await,
                result => result,
            }
            .map(|()| self.state.lock().queue.set_applied(first))
        };
        applied.await.inspect_err(|_| self.abandon())
    }

    /// Appends the events of one change, and waits until they are safe. `events` gets the number of the first
    /// entry, which is returned unless there is no event. After an error the caller abandons the journal.
    async fn append<'e, E: Iterator<Item = Event<'e>>>(
        &self,
        rq: &Request,
        events: impl FnOnce(u64) -> E,
    ) -> Result<Option<u64>, Error> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time = Time {
            seconds: u32::try_from(now.as_secs()).unwrap_or(u32::MAX),
            nanoseconds: now.subsec_nanos(),
        };
        let (first, end) = {
            let mut state = self.state.lock();
            if state.abandoned.is_some() {
                return Err(Restart::ReplayDue.into());
            }
            let mut events = events(state.queue.end()).filter_map(|event| event.encode(time)).peekable();
            if events.peek().is_none() {
                return Ok(None);
            }
            let first = state.queue.begin_change();
            events.try_for_each(|event| state.queue.push(&event.parts()))?;
            (first, state.queue.end())
        };
        let _waiting = rq.wait_for(Wait::Journal);
        loop {
            self.send();
            match self.step(rq, end) {
                Step::Done(result) => return result.map(|()| Some(first)),
                Step::Activate(set) => self.activate(rq, set).await,
                Step::Wait(woken) => woken.await.map(drop)?,
                Step::Again => {}
            }
        }
    }

    /// Submits the appends that may go out.
    fn send(&self) {
        let take = || {
            let mut state = self.state.lock();
            let append = state.abandoned.is_none().then(|| state.queue.take()).flatten()?;
            state.in_flight = state.in_flight.saturating_add(1);
            Some(append)
        };
        let _sending = self.sending.lock();
        while let Some(append) = take() {
            let (state, start) = (Arc::clone(&self.state), append.start);
            let ended = move |result: Result<(), Errno>| {
                let mut state = state.lock();
                if result.is_ok() {
                    state.queue.set_durable(start);
                }
                let woken = state.end(result.map_err(cancelled_as_full));
                drop(state);
                drop(woken);
            };
            let name = self.header.data_object(self.layout.object(append.set, append.splay_offset));
            let submit = |mut op: WriteOp| {
                if let Some(before) = append.behind {
                    op = op.assert_bytes(&Vec::from_iter(entry::head(before.id)), as_u64(before.offset));
                }
                self.pool.change_detached(&name, op.append(&append.bytes), ended.clone())
            };
            if let Err(errno) = self.pool.check_space().and(WriteOp::new()).and_then(submit) {
                ended(Err(errno));
            }
            self.state.lock().queue.keep_buffer(append);
        }
    }

    /// Decides what a request does next whose entries end before the number `end`.
    fn step(&self, rq: &Request, end: u64) -> Step {
        let mut state = self.state.lock();
        match state.abandoned {
            _ if state.queue.safe() >= end => return Step::Done(Ok(())),
            // No operation outlives the requests that it was sent for.
            Some(errno) if state.in_flight == 0 => {
                // `EILSEQ`: an object does not have what this client has appended, as after
                // `rbd journal reset`.
                let errno = errno.filter(|errno| errno.code() != libc::EILSEQ);
                return Step::Done(Err(errno.map_or(Restart::ReplayDue.into(), Error::from)));
            }
            Some(_) => {}
            None => match state.queue.next_set() {
                Some(set) if state.in_flight == 0 => {
                    state.in_flight = 1;
                    return Step::Activate(set);
                }
                None if state.queue.has_work() => return Step::Again,
                _ => {}
            },
        }
        Step::Wait(rq.submit(|token| {
            state.waiting.push((end, token.signal()));
            Ok(())
        }))
    }

    /// Makes a set the active one, and tells the mirrors, which would not look for entries there.
    async fn activate(&self, rq: &Request, set: u64) {
        let result = self.header.call(rq, &header::set_active_set(set)).await;
        if result.is_ok() {
            self.header.notify(rq).await;
        }
        let mut state = self.state.lock();
        if result.is_ok() {
            state.queue.set_active_set(set);
        }
        let woken = state.end(result);
        drop(state);
        drop(woken);
    }

    /// Stops appending, and has the journal replayed before the next request. Any thread; does not block.
    pub(crate) fn abandon(&self) {
        let mut state = self.state.lock();
        if state.abandoned.get_or_insert(None).is_some() {
            self.is_unsettled.store(true, Ordering::Release);
        }
        let woken = mem::take(&mut state.waiting);
        drop(state);
        self.owner.header.readiness.set(Reason::NeedsReplay, true);
        drop(woken);
    }

    /// Whether this client has applied an entry to the image. No later entry has changed the bytes of one
    /// that is not applied.
    pub(crate) fn has_applied(&self, entry: EntryId) -> bool {
        self.state.lock().queue.is_applied(entry)
    }

    /// Waits until no change of an abandoned journal is on its way, so that the next owner of the lock
    /// replays all that it ever has.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn settle(&self, rq: &Request) -> Result<(), Errno> {
        let (set, is_sending) = {
            let state = self.state.lock();
            (state.queue.active_set(), state.in_flight > 0)
        };
        if !is_sending && !self.is_unsettled.load(Ordering::Acquire) {
            return Ok(());
        }
        let objects = (0..self.layout.splay_width.into()).map(|offset| self.layout.object(set, offset));
        let ask = |number: &u64| self.pool.exists_in_order(rq, &self.header.data_object(*number));
        for_each(rq, objects, ask, |_, ret| unless_object_or_pool_gone(Errno::check(ret)).map(drop)).await?;
        self.header.settle(rq).await
    }

    /// Stores the commit position, if it has moved. Returns whether it has. Also frees unused buffers. The
    /// caller has a guard, and is the only one who commits.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn commit(&self, rq: &Request) -> Result<bool, Errno> {
        self.state.lock().queue.free_buffers();
        let position = self.state.lock().queue.position();
        let committed = || self.committed.lock();
        if position == committed().0 {
            return Ok(false);
        }
        self.header
            .commit(rq, &position)
            .await
            .inspect_err(|_| self.is_unsettled.store(true, Ordering::Release))?;
        *committed() = (position, Instant::now());
        Ok(true)
    }

    /// Removes the journal. The caller has the exclusive guard.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn remove(&self, rq: &Request) -> Result<(), Error> {
        // After a crash no replay may apply the entries that are left over newer ones.
        self.commit(rq).await?;
        self.abandon();
        self.settle(rq).await?;
        self.header.remove(rq).await
    }

    /// Whether the position has moved, and the last commit is older than `rbd_journal_commit_age`.
    pub(crate) fn is_commit_due(&self) -> bool {
        let position = self.state.lock().queue.position();
        let (committed, at) = &*self.committed.lock();
        position != *committed && at.elapsed() >= self.owner.settings.config().journal.commit_age
    }

    /// Removes the entries that no client needs any more, and notifies the mirrors. Needs neither a guard nor
    /// the lock.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn trim(&self, rq: &Request) -> Result<(), Error> {
        self.header.trim(rq, self.owner.settings.config().journal.max_concurrent_object_sets).await
    }
}

/// An operation that the journal has as begun. Without [`OpRecord::finish`] the next replay completes the
/// operation, as a mirror does.
#[derive(Debug)]
#[must_use]
pub(crate) struct OpRecord(Option<(Arc<Journal>, u64)>);

impl OpRecord {
    /// Appends the beginning of an operation, if the image has a journal. The caller has the exclusive guard,
    /// and has checked what could refuse the operation: a mirror stops at an operation that has failed.
    ///
    /// # Errors
    /// The librados error; [`Restart::ReplayDue`].
    pub(crate) async fn begin(
        rq: &Request,
        journal: Option<&Arc<Journal>>,
        operation: Operation,
    ) -> Result<Self, Error> {
        let Some(journal) = journal else { return Ok(Self(None)) };
        // No replay may apply an older write on top of the operation.
        journal.commit(rq).await?;
        // librbd's numbers begin with 1.
        let start = |first: u64| [Event::OpStart(first.saturating_add(1), operation)].into_iter();
        let first = journal.append(rq, start).await.inspect_err(|_| journal.abandon())?;
        Ok(Self(first.map(|first| (Arc::clone(journal), first))))
    }

    /// As [`OpRecord::finish`], for an operation that may have changed the image before it has failed. Only a
    /// success is appended.
    ///
    /// # Errors
    /// That of `result`.
    pub(crate) async fn finish_steps<T>(self, rq: &Request, result: Result<T, Error>) -> Result<T, Error> {
        self.finish(rq, Ok(result?)).await
    }

    /// Appends the result of the operation, if that is certain, and passes it on. A refusal must have left
    /// the image unchanged. The caller has the exclusive guard.
    ///
    /// # Errors
    /// That of `result`.
    pub(crate) async fn finish<T>(mut self, rq: &Request, result: Result<T, Error>) -> Result<T, Error> {
        let errno = result.as_ref().err().map(ToErrno::errno);
        let is_certain = errno.is_none_or(|errno| is_refusal(errno) || errno == Errno::EBUSY);
        let Some((journal, start)) = self.0.clone().filter(|_| is_certain) else { return result };
        let event = Event::OpFinish(start.saturating_add(1), errno.map_or(0, Errno::to_ret));
        if let Ok(Some(finish)) = journal.append(rq, |_| [event].into_iter()).await {
            [start, finish].into_iter().for_each(|first| journal.state.lock().queue.set_applied(first));
            self.0 = None;
            // After an error the next commit catches up.
            ignore(journal.commit(rq).await.map(drop));
        }
        result
    }
}

impl Drop for OpRecord {
    fn drop(&mut self) {
        if let Some((journal, _)) = &self.0 {
            journal.abandon();
        }
    }
}
