// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Operations on the image as a whole, for QEMU and for other clients. Source: RBD format document,
//! sections 17 to 20.
//!
//! A short operation runs under the exclusive guard. A long one takes a shared guard for each object, so the
//! guest continues meanwhile. It takes the exclusive guard only for its first and last steps.
//!
//! A journal has an event before the first step that changes what a mirror has, and one after the last.

mod children;
mod detach;
mod features;
mod flatten;
mod migrate;
mod mirror;
mod protection;
mod rebuild;
mod rename;
mod replay;
mod resize;
mod rollback;
mod snapshot;
mod steps;
mod task;

pub(super) use replay::Replay;
pub(super) use snapshot::find as find_snapshot;
pub(super) use task::{Progress, Task};

use std::sync::Arc;

use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::operation::{Operation, Quiesce};
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::refusal::Access;
use crate::errno::Errno;
use crate::host::RangeLock;

/// Operations of one queue run one after the other. Those of different queues run side by side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Queue {
    /// A shrink, and the operations that must not see it half done.
    Size,
    Flatten,
    Rebuild,
    Sparsify,
}

/// Runs the operations of an image.
#[derive(Debug)]
pub(super) struct Operations {
    /// One number for each [`Queue`].
    queues: RangeLock,
    replay: Arc<Replay>,
}

impl Operations {
    pub(super) fn new(replay: Replay) -> Self {
        Self { queues: RangeLock::default(), replay: Arc::new(replay) }
    }

    pub(super) fn replay(&self) -> &Arc<Replay> {
        &self.replay
    }

    /// Runs an operation, and notifies the other clients. Returns the parent's snapshot if that has lost its
    /// last clone and is in the trash.
    ///
    /// # Errors
    /// Why the operation is refused or has failed; a `Restart`.
    pub(super) async fn execute(
        &self,
        task: Task<'_>,
        operation: &Operation,
    ) -> Result<Option<ParentSpec>, Error> {
        let Task { rq, state, progress, .. } = task;
        let queue = queue_of(operation);
        // QEMU's main loop must not wait for a long shrink.
        if queue == Some(Queue::Size)
            && !progress.is_remote()
            && !rq.is_coroutine()
            && state.size() < state.header_size()
        {
            return Err(Errno::EBUSY.into());
        }
        let _range_guard = match queue.map(|queue| queue as u64) {
            Some(number) => Some(self.queues.lock(rq, number..number.saturating_add(1)).await?),
            None => None,
        };
        // If the image has an exclusive lock, no other client has writes that are cached or in flight. A
        // requester may want more.
        let is_shared = state.access() == Access::Write && state.owner().lock.state() == Lock::Disabled;
        let quiesce = match operation {
            Operation::SnapCreate(_, quiesce) if is_shared || progress.is_remote() => *quiesce,
            _ => Quiesce::Skip,
        };
        if quiesce == Quiesce::Skip {
            return run_and_notify(task, operation).await;
        }
        let request = state.owner().new_request();
        let result = match state.owner().notify_quiesce(rq, request).await {
            Err(error) if quiesce == Quiesce::Required => Err(error),
            _ => run_and_notify(task, operation).await,
        };
        state.owner().notify_unquiesce(rq, request).await;
        result
    }
}

fn queue_of(operation: &Operation) -> Option<Queue> {
    match operation {
        Operation::Resize { .. }
        | Operation::Grow(_)
        | Operation::SnapCreate(..)
        | Operation::Rollback(_)
        | Operation::UpdateFeatures { .. } => Some(Queue::Size),
        Operation::Flatten | Operation::Migrate => Some(Queue::Flatten),
        Operation::RebuildObjectMap => Some(Queue::Rebuild),
        Operation::Sparsify(_) => Some(Queue::Sparsify),
        Operation::SnapRemove(_)
        | Operation::TrashRemove(_)
        | Operation::SnapRename { .. }
        | Operation::SnapProtect(_)
        | Operation::SnapUnprotect(_)
        | Operation::SnapLimit(_)
        | Operation::Rename(_)
        | Operation::Metadata { .. } => None,
    }
}

async fn run_and_notify(task: Task<'_>, operation: &Operation) -> Result<Option<ParentSpec>, Error> {
    // The write of another request may have grown the image while this one has waited in its queue.
    if matches!(operation, Operation::Grow(size) if resize::is_at_least(task.state, *size)) {
        return Ok(None);
    }
    let result = steps::run(task, operation).await;
    // Also after an error: an earlier step, or one whose answer was lost, may have changed the header.
    if task.progress.has_begun() {
        task.refresh.notify_header_update(task.rq).await;
    }
    result
}
