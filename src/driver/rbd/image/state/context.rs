// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The write context, and the guards that keep it constant while a change of a data object is in flight.
//!
//! In a full pool a write waits for space with its shared guard. A task that wants the exclusive guard waits
//! for that write, and keeps later requests out. A discard must still be admitted, as it frees the space. So
//! there are two reader-writer locks, always taken in this order: writes and the exclusive guard take both,
//! discards only the second one.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use crate::backend::rados::{PoolHandle, Space};
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::format::calls::SnapContext;
use crate::driver::rbd::format::features::{Features, Flags, OpFeatures};
use crate::driver::rbd::format::header::State;
use crate::driver::rbd::format::object_map::State as ObjectState;
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::journal::Journal;
use crate::driver::rbd::owner::object_map::LockedMap;
use crate::errno::Errno;
use crate::host::{ReadGuard, ReadShare, Request, RwLock, WriteGuard};

/// What every change of a data object depends on. Size, overlap and snapshots change only under the exclusive
/// guard, too, but are kept where a read can get them without a guard.
#[derive(Debug)]
pub(crate) struct WriteContext {
    writers: Writers,
    pub(crate) snap_context: SnapContext,
    pub(crate) features: Features,
    pub(crate) op_features: OpFeatures,
    /// Whether the object map is marked as invalid.
    pub(crate) flags: Flags,
    /// The parent of the image, or of its snapshots.
    pub(crate) parent: Option<ParentSpec>,
    /// Whether the image itself has that parent, and not only its snapshots.
    pub(crate) is_attached: bool,
    /// Whether the image is the target of a migration, and still needs its source.
    pub(crate) is_migrating: bool,
    /// The object map, while this client owns the exclusive lock.
    pub(crate) map: Option<LockedMap>,
    /// The journal, from the end of a replay to the beginning of the next one. No guard is given out in
    /// between, except for the replay.
    pub(crate) journal: Option<Arc<Journal>>,
}

impl WriteContext {
    /// The context of a header that has just been read, without an object map.
    ///
    /// # Errors
    /// The library's.
    pub(crate) fn new(
        data: &DataObjects,
        space: &Arc<Space>,
        header: &State,
        op_features: OpFeatures,
    ) -> Result<Self, Errno> {
        Ok(Self {
            writers: Writers::new(data, space, &header.snap_context)?,
            snap_context: header.snap_context.clone(),
            features: header.features,
            op_features,
            flags: header.flags,
            parent: header.parent.clone(),
            is_attached: header.parent_overlap.is_some(),
            is_migrating: header.migration_source().is_some(),
            map: None,
            journal: None,
        })
    }

    /// Takes over a header that has just been read.
    ///
    /// # Errors
    /// The library's; then nothing is changed.
    pub(crate) fn update(
        &mut self,
        data: &DataObjects,
        space: &Arc<Space>,
        header: &State,
        op_features: OpFeatures,
    ) -> Result<(), Errno> {
        if header.snap_context != self.snap_context {
            self.writers = Writers::new(data, space, &header.snap_context)?;
            self.snap_context.clone_from(&header.snap_context);
        }
        (self.features, self.op_features, self.flags) = (header.features, op_features, header.flags);
        (self.parent, self.is_attached) = (header.parent.clone(), header.parent_overlap.is_some());
        self.is_migrating = header.migration_source().is_some();
        if !header.features.contains(Features::EXCLUSIVE_LOCK) {
            self.map = None;
        }
        if !header.features.contains(Features::JOURNALING) {
            self.journal = None;
        }
        if let Some(map) = self.map.as_ref().filter(|_| !header.flags.object_map_is_valid()) {
            map.set_invalid();
        }
        Ok(())
    }

    /// Whether [`WriteContext::update`] would change nothing, and the context has a journal if the image has
    /// one.
    pub(crate) fn is_up_to_date(&self, header: &State, op_features: OpFeatures) -> bool {
        (&self.snap_context, self.features, self.op_features, self.flags)
            == (&header.snap_context, header.features, op_features, header.flags)
            && (&self.parent, self.is_attached) == (&header.parent, header.parent_overlap.is_some())
            && self.is_migrating == header.migration_source().is_some()
            && self.journal.is_some() == header.features.contains(Features::JOURNALING)
            && (self.valid_map().is_none() || header.flags.object_map_is_valid())
    }

    /// The handle that writes with the snapshot context.
    pub(crate) fn pool(&self, when_full: WhenFull) -> &PoolHandle {
        match when_full {
            WhenFull::Wait => &self.writers.waiting,
            WhenFull::Try => &self.writers.trying,
            WhenFull::Fail => &self.writers.failing,
        }
    }

    /// Whether the image has snapshots of any kind.
    pub(crate) fn has_snapshots(&self) -> bool {
        !self.snap_context.ids().is_empty()
    }

    /// The object map, unless it is marked as invalid.
    pub(crate) fn valid_map(&self) -> Option<&LockedMap> {
        self.map.as_ref().filter(|map| map.is_valid())
    }

    /// Whether the object map says that an object does not exist.
    pub(crate) fn is_absent(&self, object: u64) -> bool {
        self.map.as_ref().is_some_and(|map| map.is_absent(object))
    }

    /// Whether the object map has to be updated before an object is changed.
    pub(crate) fn needs_pre_update(&self, object: u64) -> bool {
        self.map.as_ref().is_some_and(|map| map.states().state(object) != Some(ObjectState::Exists))
    }
}

/// The handles that write with a snapshot context, one for each [`WhenFull`].
#[derive(Debug)]
struct Writers {
    waiting: PoolHandle,
    trying: PoolHandle,
    failing: PoolHandle,
}

impl Writers {
    fn new(data: &DataObjects, space: &Arc<Space>, snapshots: &SnapContext) -> Result<Self, Errno> {
        let writer = || match data.snapshot {
            Some(id) => data.pool.at_snapshot(id),
            None => data.pool.with_snapshots(snapshots.seq(), snapshots.ids()),
        };
        let waiting = writer()?;
        Ok(Self { failing: waiting.never_waiting(space), trying: writer()?.also_when_full(), waiting })
    }
}

/// What an operation does in a full pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenFull {
    /// It waits for space; with `abort_on_full` it fails.
    Wait,
    /// It succeeds if it needs no space, and fails otherwise: librados' `FULL_TRY`. Never for an operation
    /// that brings data.
    Try,
    /// It fails, at the latest after about two seconds.
    Fail,
}

impl WhenFull {
    /// The choice for an operation that brings data.
    pub(crate) fn with_data(self) -> Self {
        if self == Self::Try { Self::Fail } else { self }
    }
}

/// Why a request changes objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The request may wait for space.
    Write,
    /// The request frees space, so it must never wait for a write.
    Discard,
    /// The request replays the journal, which all others wait for.
    Replay,
    /// The request rolls the image back, so it takes the lock from no live owner.
    Rollback,
    /// As [`Purpose::Write`], for a tool that grows the image.
    Growth,
}

/// The write context behind its two locks.
#[derive(Debug)]
pub(crate) struct ContextLock {
    writes: RwLock<()>,
    context: RwLock<WriteContext>,
}

impl ContextLock {
    pub(super) fn new(context: WriteContext) -> Self {
        Self { writes: RwLock::new(()), context: RwLock::new(context) }
    }

    /// Takes a shared guard. A write queues behind tasks that wait for the exclusive guard; a discard only
    /// behind one that has it.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) async fn shared(&self, rq: &Request, purpose: Purpose) -> Result<SharedGuard<'_>, Errno> {
        let writes = match purpose {
            Purpose::Discard => None,
            _ => Some(self.writes.read(rq).await?),
        };
        Ok(SharedGuard { context: self.context.read(rq).await?, writes })
    }

    /// Takes a shared guard for a write, if that needs no waiting.
    pub(super) fn try_shared(&self) -> Option<SharedGuard<'_>> {
        let writes = self.writes.try_read()?;
        Some(SharedGuard { context: self.context.try_read()?, writes: Some(writes) })
    }

    /// Looks at the context; `None` while a task has the exclusive guard, or is about to.
    pub(crate) fn peek<T>(&self, look: impl FnOnce(&WriteContext) -> T) -> Option<T> {
        self.context.try_read().map(|context| look(&context))
    }

    /// Takes the exclusive guard: waits for the changes in flight, and blocks new ones.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) async fn block_writes(&self, rq: &Request) -> Result<ExclusiveGuard<'_>, Errno> {
        let writes = self.writes.write(rq).await?;
        Ok(ExclusiveGuard { context: self.context.write(rq).await?, _writes: writes })
    }

    /// Takes the exclusive guard, if that needs no waiting.
    pub(crate) fn try_block_writes(&self) -> Option<ExclusiveGuard<'_>> {
        let writes = self.writes.try_write()?;
        Some(ExclusiveGuard { context: self.context.try_write()?, _writes: writes })
    }
}

/// Keeps the write context constant. A request holds it until its operations have completed.
#[derive(Debug)]
pub(crate) struct SharedGuard<'a> {
    context: ReadGuard<'a, WriteContext>,
    writes: Option<ReadGuard<'a, ()>>,
}

impl SharedGuard<'_> {
    /// A share of the guard for a detached write, which outlives its request.
    #[must_use]
    pub(crate) fn share(&self) -> ReadShare {
        self.writes.as_ref().map_or_else(|| self.context.share(), ReadGuard::share)
    }
}

impl Deref for SharedGuard<'_> {
    type Target = WriteContext;

    fn deref(&self) -> &WriteContext {
        &self.context
    }
}

/// Allows changes of the write context. No other task has a change of a data object in flight.
#[derive(Debug)]
pub(crate) struct ExclusiveGuard<'a> {
    context: WriteGuard<'a, WriteContext>,
    _writes: WriteGuard<'a, ()>,
}

impl Deref for ExclusiveGuard<'_> {
    type Target = WriteContext;

    fn deref(&self) -> &WriteContext {
        &self.context
    }
}

impl DerefMut for ExclusiveGuard<'_> {
    fn deref_mut(&mut self) -> &mut WriteContext {
        &mut self.context
    }
}
