// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One run of an operation: the layers that it works with, its guards, and its progress.

use std::cell::Cell;
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::calls::Call;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::notify::{Message, RequestId};
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::image::chain::Chain;
use crate::driver::rbd::image::exclusive_lock::ExclusiveLock;
use crate::driver::rbd::image::objects::{Discard, Journaled, Objects};
use crate::driver::rbd::image::refresh::Refresh;
use crate::driver::rbd::image::state::{ExclusiveGuard, ImageState, Purpose, SharedGuard, WriteContext};
use crate::driver::rbd::journal::OpRecord;
use crate::driver::rbd::refusal;
use crate::driver::rbd::restart::Changed;
use crate::errno::Errno;
use crate::host::Request;

/// The least time between two notifications of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// How long the other clients have to acknowledge one, in milliseconds.
const PROGRESS_TIMEOUT: u64 = 1000;
/// The most objects in flight, whatever `rbd_concurrent_management_ops` says.
const MAX_CONCURRENCY: usize = 256;

/// The request that runs an operation, and the layers below the operations.
#[derive(Clone, Copy)]
pub(crate) struct Task<'a> {
    pub(crate) rq: &'a Request,
    pub(crate) state: &'a ImageState,
    pub(crate) chain: &'a Chain,
    pub(crate) objects: &'a Objects,
    pub(crate) refresh: &'a Refresh,
    pub(crate) lock: &'a ExclusiveLock,
    pub(crate) progress: &'a Progress,
}

/// For whom an operation runs, and how far one attempt has come.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The request of another client; `None` for QEMU.
    requester: Option<RequestId>,
    /// For a replay of the journal: the ownership of the lock in which the journal was read.
    replay: Option<u64>,
    /// The image's epoch at the first guard.
    epoch: Cell<Option<u64>>,
    notified: Cell<Instant>,
}

impl Progress {
    pub(crate) fn new(requester: Option<RequestId>) -> Self {
        Self { requester, replay: None, epoch: Cell::new(None), notified: Cell::new(Instant::now()) }
    }

    /// For a step of a replay, which ends with the [`ExclusiveLock::ownership`] that it has begun in.
    pub(super) fn of_replay(ownership: u64) -> Self {
        Self { replay: Some(ownership), ..Self::new(None) }
    }

    fn purpose(&self) -> Purpose {
        if self.replay.is_some() { Purpose::Replay } else { Purpose::Write }
    }

    pub(super) fn is_remote(&self) -> bool {
        self.requester.is_some()
    }

    /// Whether the attempt has had a guard, and so may have changed the image.
    pub(super) fn has_begun(&self) -> bool {
        self.epoch.get().is_some()
    }
}

impl<'a> Task<'a> {
    /// Takes a shared guard for one step beside the guest's requests.
    ///
    /// # Errors
    /// As [`Task::exclusive`].
    pub(super) async fn shared(self) -> Result<SharedGuard<'a>, Error> {
        self.check(self.lock.shared_if(self.rq, self.progress.purpose(), || self.may_go_on()).await?)
    }

    /// Takes the exclusive guard for one step. For QEMU this acquires the lock; for another client it never
    /// does.
    ///
    /// # Errors
    /// `ERESTART` if this client does not serve other clients any more; a restart if the earlier steps are
    /// void; why nothing can be changed.
    pub(super) async fn exclusive(self) -> Result<ExclusiveGuard<'a>, Error> {
        self.check(self.lock.exclusive_if(self.rq, self.progress.purpose(), || self.may_go_on()).await?)
    }

    /// As [`Task::exclusive`], for QEMU's rollback.
    ///
    /// # Errors
    /// Also `EROFS` if another live client owns the lock.
    pub(super) async fn exclusive_for_rollback(self) -> Result<ExclusiveGuard<'a>, Error> {
        let purpose = if self.progress.replay.is_some() { Purpose::Replay } else { Purpose::Rollback };
        self.check(self.lock.exclusive_if(self.rq, purpose, || self.may_go_on()).await?)
    }

    fn may_go_on(self) -> bool {
        let owner = self.state.owner();
        self.progress.replay.is_none_or(|ownership| self.lock.is_held_since(ownership))
            && self
                .progress
                .requester
                .is_none_or(|id| self.state.is_serving() && !owner.requests.is_canceled(id))
    }

    fn check<G>(self, guard: Option<G>) -> Result<G, Error> {
        let guard = guard.filter(|_| self.may_go_on()).ok_or(Errno::from_code(libc::ERESTART))?;
        let epoch = self.progress.epoch.get().unwrap_or_else(|| self.state.epoch());
        self.progress.epoch.set(Some(epoch));
        if epoch == self.state.epoch() { Ok(guard) } else { Err(Changed::Epoch.into()) }
    }

    /// Has the journal, if there is one, record that an operation begins. See [`OpRecord::begin`].
    pub(super) async fn record(
        self,
        context: &WriteContext,
        operation: Operation,
    ) -> Result<OpRecord, Error> {
        OpRecord::begin(self.rq, context.journal.as_ref(), operation).await
    }

    /// Runs an operation that is one call on the header, and refreshes.
    pub(super) async fn call(
        self,
        context: &mut WriteContext,
        operation: Operation,
        call: &Call,
    ) -> Result<(), Error> {
        let record = self.record(context, operation).await?;
        // An answer that is lost may have been a success.
        self.state.require_refresh();
        record.finish(self.rq, self.state.header().call(self.rq, call).await.map_err(Error::from)).await?;
        self.refresh.refresh(self.rq, context).await
    }

    /// As [`Task::call`], for a call that changes nothing which a write depends on. Only a journal needs the
    /// exclusive guard for such a call, as an [`OpRecord`] does.
    pub(super) async fn call_beside_writes(self, operation: &Operation, call: &Call) -> Result<(), Error> {
        let guard = self.shared().await?;
        if guard.features.contains(Features::JOURNALING) {
            drop(guard);
            return self.call(&mut *self.exclusive().await?, operation.clone(), call).await;
        }
        refusal::check_maintenance(guard.op_features)?;
        let result = self.state.header().call(self.rq, call).await;
        // An answer that is lost may have been a success.
        self.state.require_refresh();
        drop(guard);
        result?;
        self.refresh.block_and_refresh(self.rq).await
    }

    /// Changes data under the caller's guard, as a guest does.
    pub(super) fn journaled<'b>(self, context: &'b WriteContext) -> Journaled<'b>
    where
        'a: 'b,
    {
        Journaled { rq: self.rq, objects: self.objects, context }
    }

    /// Frees space under the caller's guard.
    pub(super) fn discard<'b>(self, context: &'b WriteContext) -> Discard<'b>
    where
        'a: 'b,
    {
        Discard { rq: self.rq, objects: self.objects, context }
    }

    /// How many objects a long operation works on at a time.
    pub(super) fn concurrency(self) -> usize {
        self.state.config().concurrent_management_ops.min(MAX_CONCURRENCY)
    }

    /// Runs `work` for each of `objects` beside the guest's requests, [`Task::concurrency`] at a time, each
    /// under a shared guard of its own. Notifies the progress. After an error no further object is begun.
    ///
    /// # Errors
    /// The first one.
    pub(super) async fn for_each_object(
        self,
        objects: Range<u64>,
        work: impl AsyncFn(Task<'_>, &WriteContext, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (next, has_failed) = (Cell::new(objects.start), Cell::new(false));
        let lane = async |rq: &Request, _| {
            let task = Task { rq, ..self };
            while next.get() < objects.end && !has_failed.get() {
                let object = next.replace(next.get().saturating_add(1));
                let step = async { work(task, &*task.shared().await?, object).await };
                step.await.inspect_err(|_| has_failed.set(true))?;
                task.notify_progress(&objects, next.get()).await;
            }
            Ok(())
        };
        self.rq.join_all(0..self.concurrency(), lane).await.into_iter().collect()
    }

    /// Tells the requester that the objects before `next` are done, unless progress was just reported. The
    /// caller has no guard.
    pub(super) async fn notify_progress(self, objects: &Range<u64>, next: u64) {
        let notified = &self.progress.notified;
        let Some(request) = self.progress.requester.filter(|_| notified.get().elapsed() >= PROGRESS_INTERVAL)
        else {
            return;
        };
        // No other lane notifies meanwhile: a dead watcher delays each notification until its timeout.
        notified.set(
            Instant::now().checked_add(Duration::from_millis(PROGRESS_TIMEOUT)).unwrap_or_else(Instant::now),
        );
        let (done, total) = (next.saturating_sub(objects.start), objects.end.saturating_sub(objects.start));
        drop(
            self.state
                .header()
                .notify(self.rq, &Message::AsyncProgress { request, done, total }, PROGRESS_TIMEOUT)
                .await,
        );
        notified.set(Instant::now());
    }
}
