// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Rolling the image back to a snapshot. Runs outside of coroutines, and blocks. Source: RBD format document,
//! section 18.

use std::sync::Arc;

use super::task::Task;
use super::{resize, snapshot};
use crate::driver::rbd::cluster::window::WINDOW;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::encryption::{header_id, key_id};
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::object_map::{ObjectMap, State};
use crate::driver::rbd::format::operation::{Operation, SnapshotName};
use crate::driver::rbd::image::chain::{Ancestry, ParentLink, Parents, read_luks_header};
use crate::driver::rbd::image::state::{WhenFull, WriteContext};
use crate::driver::rbd::owner::snapshot_maps;
use crate::driver::rbd::refusal::FeatureError;
use crate::errno::Errno;
use crate::host::{Mutex, run_parallel};

/// Gives the image the size and the objects of the snapshot with that name.
// DIVERGES: the target of a migration is not rolled back before the migration is executed. librbd rolls it
// back, and leaves wrong data. Test: `rollback_is_refused_until_the_migration_is_executed`.
pub(super) async fn run(
    task: Task<'_>,
    context: &mut WriteContext,
    name: &SnapshotName,
) -> Result<(), Error> {
    let snapshot = snapshot::find(task.state, name).ok_or(Errno::ENOENT)?;
    if context.is_migrating {
        // An object that the rollback removes would show the source as it is now.
        return Err(FeatureError::MigrationNotExecuted.into());
    }
    // DIVERGES: an image with mirror snapshots is neither rolled back nor sparsified. librbd does both, and
    // the copy keeps old data.
    // Test: `rbd_image_with_a_mirror_snapshot_is_neither_rolled_back_nor_sparsified`.
    if task.state.has_mirror_snapshot() {
        return Err(FeatureError::Mirrored("a rollback").into());
    }
    let ancestry = open_parents(task, context, &snapshot).await?;
    check_encryption(task, &snapshot, &ancestry).await?;
    let record = task.record(context, Operation::Rollback(name.clone())).await?;
    record.finish_steps(task.rq, roll_back(task, context, &snapshot, &ancestry).await).await
}

async fn roll_back(
    task: Task<'_>,
    context: &WriteContext,
    snapshot: &Snapshot,
    ancestry: &Ancestry,
) -> Result<(), Error> {
    let Task { rq, state, .. } = task;
    let (id, overlap) = (snapshot.info.id, snapshot.parent_overlap.unwrap_or(0));
    // A flatten or a rebuild that runs has to start again: objects may go.
    state.advance_epoch();
    resize::set_raw_size(task, context, snapshot.info.size).await?;
    complete_copyups(task, context, id).await?;
    // The map is loaded only now: both steps may have given the snapshot an object.
    let target = load_map(task, id).await?;
    if let Some(map) = &context.map {
        // Without the snapshot's map every object may exist afterwards.
        map.before_rollback(state.owner(), rq, target.as_ref().unwrap_or(&ObjectMap::default())).await?;
    }
    roll_objects_back(task, context, id)?;
    if let (Some(map), Some(target)) = (&context.map, &target) {
        map.after_rollback(state.owner(), rq, target).await?;
    }
    if ancestry.parents.is_some() && overlap > task.chain.overlap() {
        task.objects.copyup().restore_overlap(rq, context, ancestry, overlap).await?;
    }
    Ok(())
}

/// The ancestry of a snapshot, if the rollback will read its parents. A snapshot whose parent is gone has all
/// its data; see [`Parents::open`].
async fn open_parents(
    task: Task<'_>,
    context: &WriteContext,
    snapshot: &Snapshot,
) -> Result<Ancestry, Error> {
    let Task { rq, state, chain, .. } = task;
    let is_read =
        |link: &ParentLink| state.data().crypto.is_some() || link.overlap.unsigned_abs() > chain.overlap();
    let link = ParentLink::new(context.parent.as_ref(), snapshot.parent_overlap);
    let Some(link) = link.filter(is_read) else { return Ok(Ancestry::default()) };
    let parents = Parents::open(rq, state.header(), state.data(), &link, chain.crypto(), &mut 0).await?;
    if !parents.is_empty() {
        return Ok(Ancestry::new(state.data(), &link, Arc::new(parents)));
    }
    match task.refresh.read_header(rq).await?.0.parent {
        // The parent was migrated just now.
        Some(other) if other != link.spec => Err(Errno::ENOENT.into()),
        _ => Ok(Ancestry::default()),
    }
}

/// Refuses a snapshot that this node could not decrypt: one from before the image was formatted with its
/// present key.
async fn check_encryption(task: Task<'_>, snapshot: &Snapshot, ancestry: &Ancestry) -> Result<(), Error> {
    let (rq, data) = (task.rq, task.state.data());
    if data.crypto.is_none() {
        return Ok(());
    }
    let (own, snapshot_data) = (task.chain.ancestry(), data.at_snapshot(snapshot.info.id)?);
    let now = read_luks_header(rq, || own.walk(data)).await?;
    let then = read_luks_header(rq, || ancestry.walk(&snapshot_data)).await?;
    if key_id(&then).is_none() || (header_id(&then), key_id(&then)) != (header_id(&now), key_id(&now)) {
        return Err(Error::SnapshotEncryption(String::from_utf8_lossy(&snapshot.info.name).into_owned()));
    }
    Ok(())
}

/// Completes the copyups that have reached newer object maps, but not that of the snapshot `id`. The rollback
/// would take such an object out of the image's map, and a fast diff from a newer snapshot would report
/// zeroes for the parent's data.
async fn complete_copyups(task: Task<'_>, context: &WriteContext, id: u64) -> Result<(), Error> {
    let chain = task.chain;
    let Some(map) = context.map.as_ref().filter(|_| chain.overlap() > 0) else { return Ok(()) };
    let Some(target) = load_map(task, id).await? else { return Ok(()) };
    let may_have_begun = |object: &u64| {
        target.state(*object) == Some(State::Absent)
            && !map.is_absent(*object)
            && chain.has_parent_data(*object)
    };
    let objects = (0..task.state.layout().object_count(chain.overlap())).filter(may_have_begun);
    task.objects.copyup().materialize_all(task.rq, context, objects).await
}

/// The object map of a snapshot as it is now; `None` without a valid one.
async fn load_map(task: Task<'_>, id: u64) -> Result<Option<ObjectMap>, Error> {
    let (_, snapshots) = task.refresh.read_header(task.rq).await?;
    let snapshot = snapshots.iter().find(|snapshot| snapshot.info.id == id).ok_or(Errno::ENOENT)?;
    snapshot_maps::of_snapshot(task.state.header(), task.rq, snapshot).await
}

/// Rolls back the objects that exist, or existed at the snapshot, on several threads.
fn roll_objects_back(task: Task<'_>, context: &WriteContext, snapshot: u64) -> Result<(), Errno> {
    let (sender, pool) = (task.objects.sender(), context.pool(WhenFull::Wait));
    let objects = || (0..task.state.object_count()).filter(|object| !context.is_absent(*object));
    let progress = Mutex::new((objects(), Ok(())));
    let progress = || progress.lock();
    let next = || {
        let (objects, result) = &mut *progress();
        result.is_ok().then(|| objects.next()).flatten()
    };
    run_parallel("qbr-rbd-goto", objects().take(WINDOW).count(), || {
        while let Some(object) = next() {
            if let Err(errno) = sender.roll_back(pool, object, snapshot) {
                progress().1 = Err(errno);
            }
        }
    });
    let (_, result) = *progress();
    result
}
