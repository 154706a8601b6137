// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changing the size. Source: RBD format document, sections 3.3 and 17.
//!
//! A shrink removes the data before it changes the header. A crash in between leaves holes, and never old
//! data in an image that grows again.
//!
//! The header of a migration's target has no overlap that could be lowered: the source shows in every missing
//! object below both sizes. So empty objects hide the source while the size changes, in either direction.

use std::collections::BTreeSet;
use std::ops::Range;

use super::task::Task;
use crate::backend::rados::WriteOp;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::cluster::window::{WINDOW, join_each};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::object_map::MAX_OBJECTS;
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::format::records::SnapshotKind;
use crate::driver::rbd::format::striping::{Layout, ObjectRange, check_size};
use crate::driver::rbd::format::{calls, format1, lock};
use crate::driver::rbd::image::state::{ImageState, WriteContext};
use crate::driver::rbd::journal::OpRecord;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::restart::Restart;
use crate::errno::{Errno, ToErrno};
use crate::host::{Mutex, Request};
use crate::range::ByteRange;

/// How many windows of removals a shrink beside the guest sends under one guard. They share the updates of
/// the object map.
const WINDOWS_PER_GUARD: usize = 16;
/// How many objects it looks at under one guard.
const OBJECTS_PER_GUARD: u64 = 1 << 16;

/// The raw size of an image that shows `size` bytes.
fn raw_size(state: &ImageState, size: u64) -> u64 {
    size.saturating_add(state.data().data_offset().unsigned_abs())
}

/// Whether the image shows at least `size` bytes.
pub(super) fn is_at_least(state: &ImageState, size: u64) -> bool {
    raw_size(state, size) <= state.size().unsigned_abs()
}

/// See [`Operation::Grow`].
pub(super) async fn grow(task: Task<'_>, size: u64) -> Result<(), Error> {
    let guard = task.exclusive().await?;
    if is_at_least(task.state, size) {
        return Ok(());
    }
    record_and_set(task, &guard, raw_size(task.state, size)).await
}

/// Checks a new raw size, and has the journal record it.
async fn record(task: Task<'_>, context: &WriteContext, size: u64) -> Result<OpRecord, Error> {
    let is_larger = check_size(size)? > task.state.header_size();
    if is_larger
        && task.state.layout().object_count(size) > MAX_OBJECTS
        && context.features.contains(Features::OBJECT_MAP)
    {
        return Err(Errno::EFBIG.into());
    }
    task.record(context, Operation::Resize { size, allow_shrink: true }).await
}

/// As [`set_raw_size`], for a resize that is an operation of its own.
pub(super) async fn record_and_set(task: Task<'_>, context: &WriteContext, size: u64) -> Result<(), Error> {
    let record = record(task, context, size).await?;
    record.finish_steps(task.rq, set_raw_size(task, context, size).await).await
}

/// See [`Operation::Resize`].
pub(super) async fn run(task: Task<'_>, size: u64, allow_shrink: bool) -> Result<(), Error> {
    let (state, size) = (task.state, raw_size(task.state, size));
    let new = check_size(size)?;
    // A cut within an encrypted sector would destroy the rest of that sector.
    let may_shrink = allow_shrink && state.data().is_aligned(ByteRange::new(0, new)?);
    let guard = task.exclusive().await?;
    let result = if new < state.size() && !may_shrink {
        Err(Errno::EINVAL.into())
    } else if new < state.size() && task.progress.is_remote() {
        let record = record(task, &guard, size).await?;
        // From here on no write creates an object behind the new end.
        state.set_size_limit(Some(new));
        drop(guard);
        let result = shrink_beside_guest(task, Shrink::new(state, size), record).await;
        state.set_size_limit(None);
        result.inspect_err(|_| state.require_refresh())
    } else {
        record_and_set(task, &guard, size).await
    };
    result.map_err(
        |error| if error.is_restart() { error } else { Error::Resize { size, errno: error.errno() } },
    )
}

/// Sets the raw size, for a caller with the exclusive guard.
pub(super) async fn set_raw_size(task: Task<'_>, context: &WriteContext, size: u64) -> Result<(), Error> {
    let source_size = task.chain.source_size();
    let steps = async {
        if size < task.state.size().unsigned_abs() {
            let shrink = Shrink::new(task.state, size);
            shrink.cut_last_objects(task, context).await?;
            if context.has_snapshots() {
                let objects = shrink.shown(task).filter(|object| shrink.is_gone(task, *object));
                task.objects.copyup().materialize_all(task.rq, context, objects).await?;
            }
            shrink.lower_overlap(task, context).await?;
            let gone = || shrink.objects.clone().filter(|object| shrink.is_gone(task, *object));
            free(task, context, gone, WINDOW).await?;
        }
        commit(task, context, size, source_size).await
    };
    // After an error only the header knows the size: a step whose answer was lost may have succeeded.
    steps.await.inspect_err(|_| task.state.require_refresh())
}

/// The steps of [`set_raw_size`] for a shrink, each under a guard of its own.
async fn shrink_beside_guest(task: Task<'_>, shrink: Shrink, record: OpRecord) -> Result<(), Error> {
    let guard = task.exclusive().await?;
    shrink.cut_last_objects(task, &guard).await?;
    let (has_snapshots, source_size) = (guard.has_snapshots(), task.chain.source_size());
    drop(guard);
    if has_snapshots {
        let keep = async |task: Task<'_>, context: &WriteContext, object| match shrink.is_gone(task, object) {
            true => task.objects.copyup().materialize(task.rq, context, object).await,
            false => Ok(()),
        };
        task.for_each_object(shrink.shown(task), keep).await?;
    }
    let guard = task.exclusive().await?;
    shrink.lower_overlap(task, &guard).await?;
    drop(guard);
    let mut rest = shrink.objects.clone();
    while !rest.is_empty() {
        let guard = task.shared().await?;
        // An object that a migration's target lacks may still have versions for the snapshots.
        let may_exist = |object: &u64| guard.is_migrating || !guard.is_absent(*object);
        let end = rest.end.min(rest.start.saturating_add(OBJECTS_PER_GUARD));
        let (mut some, is_gone) = (rest.start..end, |object: &u64| shrink.is_gone(task, *object));
        let most = task.concurrency().saturating_mul(WINDOWS_PER_GUARD);
        some.by_ref().filter(is_gone).filter(may_exist).take(most).for_each(drop);
        free(task, &guard, || (rest.start..some.start).filter(is_gone), task.concurrency()).await?;
        drop(guard);
        rest.start = some.start;
        task.notify_progress(&shrink.objects, rest.start).await;
    }
    let guard = task.exclusive().await?;
    record.finish_steps(task.rq, commit(task, &guard, shrink.size, source_size).await).await
}

/// Removes objects that a shrink cuts off. Those that hide the source of a migration only become empty.
async fn free<O: Iterator<Item = u64>>(
    task: Task<'_>,
    context: &WriteContext,
    objects: impl Fn() -> O,
    concurrency: usize,
) -> Result<(), Error> {
    if !context.is_migrating {
        return task.discard(context).remove(objects, concurrency).await;
    }
    let object_size = task.state.layout().object_size();
    task.discard(context).zero(|| objects().map(move |object| ObjectRange::of(object, 0, object_size))).await
}

/// The objects that an image of `larger` bytes has, and one of `smaller` bytes lacks.
fn objects_between(layout: Layout, smaller: u64, larger: u64) -> impl Iterator<Item = u64> {
    let first = layout.object_count(smaller).saturating_sub(layout.stripe_count());
    (first..layout.object_count(larger)).filter(move |object| layout.object_length(*object, smaller) == 0)
}

/// Changes the size in the header and in the object map. `source_size` is [`Chain::source_size`] when the
/// resize began.
///
/// [`Chain::source_size`]: crate::driver::rbd::image::chain::Chain::source_size
async fn commit(task: Task<'_>, context: &WriteContext, size: u64, source_size: u64) -> Result<(), Error> {
    let Task { rq, state, .. } = task;
    let (new, old, count) = (check_size(size)?, state.header_size(), state.layout().object_count(size));

    if let Some(map) = context.map.as_ref().filter(|_| new > old) {
        map.resize(state.owner(), rq, count).await?;
    }
    if new > old && context.is_migrating {
        // DIVERGES: what a shrink has cut off a migration's target reads as zeroes when the image grows
        // again.
        // The shrink has cut the objects that have bytes below the old end. With librbd the source's data is
        // back. Test: `rbd_migration_is_right_at_every_point_of_`.
        let shown = || objects_between(state.layout(), old.unsigned_abs(), size.min(source_size));
        task.discard(context).create_empty(shown).await?;
    }
    if new > old && state.has_mirror_snapshot() {
        Box::pin(replace_mirrored_objects(task, context, old.unsigned_abs()..size)).await?;
    }
    if new != old {
        let steps = |op: WriteOp| match &state.header().kind {
            Kind::Format1 { .. } => op.assert_exists().write(&size.to_le_bytes(), format1::SIZE_OFFSET),
            Kind::Format2(_) => set_size(op, size),
        };
        change_size(task, steps).await?;
        state.set_size(new);
        task.chain.limit_overlap(new);
        task.chain.restore_migration_overlap(new);
    }
    if new <= old {
        // An earlier shrink has removed the objects past the end of the map, and an update there would fail.
        let end = context.map.as_ref().map_or(u64::MAX, |map| map.states().len());
        let hiding =
            || objects_between(state.layout(), size, source_size).take_while(move |object| *object < end);
        task.discard(context).remove(hiding, WINDOW).await?;
    }
    // Also if an earlier attempt has set the size: the kernel's client refuses a map that is too long.
    let Some(map) = &context.map else { return Ok(()) };
    map.resize(state.owner(), rq, count).await
}

/// Before a growth over these raw sizes: replaces by holes the objects that a mirror snapshot has, and a
/// shrink has removed. rbd-mirror may never see the smaller size, and would miss their removal.
async fn replace_mirrored_objects(
    task: Task<'_>,
    context: &WriteContext,
    sizes: Range<u64>,
) -> Result<(), Error> {
    let (snapshots, found) = (task.state.snapshots(), Mutex::new(BTreeSet::new()));
    for snapshot in
        snapshots.iter().map(|it| &it.info).filter(|it| matches!(it.kind, SnapshotKind::Mirror(_)))
    {
        if snapshot.size <= sizes.start {
            continue;
        }
        let data = task.state.data().at_snapshot(snapshot.id)?;
        let objects = objects_between(task.state.layout(), sizes.start, sizes.end.min(snapshot.size));
        let look = async |rq: &Request, object| {
            let version = data.version(rq, object).await?;
            found.lock().extend(version.map(|_| object));
            Ok::<_, Error>(())
        };
        join_each(task.rq, WINDOW, objects, look).await?;
    }
    let objects: Vec<u64> = found.lock().iter().copied().collect();
    task.discard(context).create_holes(&objects).await
}

/// A shrink from the raw size `old` to `size`.
struct Shrink {
    size: u64,
    old: u64,
    /// The objects from the beginning of the object set that has the new end.
    objects: Range<u64>,
}

impl Shrink {
    fn new(state: &ImageState, size: u64) -> Self {
        let (layout, old) = (state.layout(), state.header_size().unsigned_abs());
        let last = layout.locate(size).0;
        let first = last.saturating_sub(last.checked_rem(layout.stripe_count()).unwrap_or(0));
        Self { size, old, objects: first..layout.object_count(old) }
    }

    /// Whether an object lies wholly behind the new end.
    fn is_gone(&self, task: Task<'_>, object: u64) -> bool {
        task.state.layout().object_length(object, self.size) == 0
    }

    /// Those of the objects that may have parent data, which the snapshots have to keep.
    fn shown(&self, task: Task<'_>) -> Range<u64> {
        self.objects.start..task.state.layout().object_count(task.chain.overlap())
    }

    /// Truncates the objects that have bytes on both sides of the new end.
    async fn cut_last_objects(&self, task: Task<'_>, context: &WriteContext) -> Result<(), Error> {
        let layout = task.state.layout();
        let tail = |object: u64| {
            let keep = layout.object_length(object, self.size);
            // The last sector of an encrypted image is whole in its object, also past the end.
            let had =
                layout.object_length(object, self.old).next_multiple_of(task.state.data().sector_size());
            (0 < keep && keep < had).then(|| ObjectRange::of(object, keep, had.saturating_sub(keep)))
        };
        let end = self.objects.end.min(self.objects.start.saturating_add(layout.stripe_count()));
        task.discard(context).zero(|| (self.objects.start..end).filter_map(tail)).await
    }

    /// Keeps the parent from showing again where objects are removed. The caller has the exclusive guard.
    async fn lower_overlap(&self, task: Task<'_>, context: &WriteContext) -> Result<(), Error> {
        if task.chain.overlap() > self.size {
            // Setting a smaller size for a moment lowers the overlap for good.
            change_size(task, |op| set_size(set_size(op, self.size), self.old)).await?;
            if !context.is_migrating {
                task.chain.limit_overlap(check_size(self.size)?);
            }
        }
        Ok(())
    }
}

/// Changes the header only if this client still owns the lock, if there is one.
// DIVERGES: a size that arrives after a long outage changes nothing. It would cut off what the next owner has
// added. Test: `rbd_returning_growth_does_not_cut_off_what_the_successor_has_written`.
async fn change_size(task: Task<'_>, steps: impl Fn(WriteOp) -> WriteOp) -> Result<(), Error> {
    let Task { rq, state, .. } = task;
    let cookie =
        state.owner().cookie.write(rq).await?.filter(|_| state.owner().lock.state() != Lock::Disabled);
    let guard = cookie.map(|watch| lock::assert_locked(&lock::auto_cookie(watch), lock::AUTO_TAG));
    let guarded =
        |op| steps(guard.iter().fold(op, |op: WriteOp, it| op.exec(it.class, it.method, &it.input)));
    match state.header().change(rq, guarded).await {
        Err(Errno::EBUSY) if guard.is_some() => {
            state.owner().lose_lock();
            Err(Restart::LockLost.into())
        }
        result => Ok(result?),
    }
}

fn set_size(op: WriteOp, size: u64) -> WriteOp {
    let call = calls::set_size(size);
    op.exec(call.class, call.method, &call.input)
}
