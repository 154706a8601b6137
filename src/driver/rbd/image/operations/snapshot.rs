// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Creating and removing snapshots. Source: RBD format document, section 18.

use super::children::has_v2_clones;
use super::detach::detach_child;
use super::mirror;
use super::task::Task;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::{Error, is_refusal, unless_gone, unless_object_or_pool_gone};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::operation::{Operation, Quiesce, SnapshotName};
use crate::driver::rbd::format::records::{ParentSpec, SnapshotKind};
use crate::driver::rbd::format::replies::{self, Protection};
use crate::driver::rbd::format::{calls, format1};
use crate::driver::rbd::image::state::{ImageState, WriteContext};
use crate::driver::rbd::owner::object_map::load_unlocked;
use crate::driver::rbd::owner::snapshot_maps;
use crate::errno::{Errno, ToErrno};
use crate::range::as_u64;

/// How often another id is tried because another client has added a snapshot with a higher one.
const MAX_TRIES: u32 = 10;

/// The snapshot of that name and namespace.
pub(crate) fn find(state: &ImageState, wanted: &SnapshotName) -> Option<Snapshot> {
    let is_it =
        |snapshot: &&Snapshot| snapshot.info.kind.is_same(&wanted.kind) && snapshot.info.name == wanted.name;
    state.snapshots().iter().find(is_it).cloned()
}

/// Adds a snapshot under a new id, and refreshes, so that writes have it in their snapshot context. Returns
/// the id.
pub(super) async fn create(
    task: Task<'_>,
    context: &mut WriteContext,
    name: &SnapshotName,
) -> Result<u64, Error> {
    let Task { rq, state, .. } = task;
    if name.name.is_empty() || matches!(name.kind, SnapshotKind::Trash { .. } | SnapshotKind::Other(..)) {
        return Err(Errno::EINVAL.into());
    }
    if find(state, name).is_some() {
        return Err(Errno::EEXIST.into());
    }
    if context.journal.is_some() {
        let limit =
            replies::snapshot_limit(state.header().ask(rq, &[calls::snapshot_get_limit()]).await?.last())?;
        if as_u64(state.snapshots().len()) >= limit {
            return Err(Errno::EDQUOT.into());
        }
    }
    let record = task.record(context, Operation::SnapCreate(name.clone(), Quiesce::Skip)).await?;
    record.finish(rq, add(task, context, name).await).await?
}

/// The inner error is that of a step after the snapshot was added.
async fn add(
    task: Task<'_>,
    context: &mut WriteContext,
    name: &SnapshotName,
) -> Result<Result<u64, Error>, Error> {
    let Task { rq, state, .. } = task;
    let mut tries: u32 = 0;
    let (id, copied) = loop {
        // Ids belong to the data pool.
        let id = state.data().pool.create_snapshot_id(rq).await?;
        // The map is copied before any client knows the snapshot, so that no snapshot lacks its map while the
        // copy waits for space.
        let copied = match (&context.map, &state.header().kind) {
            (Some(map), Kind::Format2(image)) => {
                map.copy(state.owner(), rq, &image.object_map(Some(id))).await
            }
            _ => Ok(()),
        };
        let call = match &state.header().kind {
            Kind::Format1 { .. } => format1::snap_add(&name.name, id),
            Kind::Format2(_) => calls::snapshot_add(&name.name, id, &name.kind),
        };
        let Err(errno) = state.header().call(rq, &call).await else { break (id, copied) };
        if !is_refusal(errno) {
            // The snapshot may exist, and then the next write has to know it.
            state.require_refresh();
            return Err(errno.into());
        }
        release_id(task, context, id).await;
        if errno.code() != libc::ESTALE || tries >= MAX_TRIES {
            return Err(errno.into());
        }
        tries = tries.saturating_add(1);
    };
    if let Err(errno) = copied {
        state.stats().warning(&format!(
            "rbd image '{}': the object map of the new snapshot '{}' is invalid until 'rbd object-map \
             rebuild', as it can't be written: {errno}",
            state.header().text(),
            name.name.escape_ascii()
        ));
    }
    let fast_diff = context.features.contains(Features::FAST_DIFF);
    let mapped = match &context.map {
        Some(map) => map.snapshot(state.owner(), rq, id, copied.is_ok(), fast_diff).await,
        None => Ok(()),
    };
    // The snapshot exists whatever has become of the map, and no write may go out before the refresh.
    Ok(task.refresh.refresh(rq, context).await.and(mapped).map(|()| id))
}

/// Frees the id and the object map of a snapshot that was not created. An error only leaks them.
async fn release_id(task: Task<'_>, context: &WriteContext, id: u64) {
    let Task { rq, state, .. } = task;
    if let (Some(_), Kind::Format2(image)) = (&context.map, &state.header().kind) {
        state.header().ignore(
            "the removal of a snapshot's map",
            state.header().remove_object(rq, &image.object_map(Some(id))).await,
        );
    }
    state
        .header()
        .ignore("the release of a snapshot's id", state.data().pool.remove_snapshot_id(rq, id).await);
}

/// See [`Operation::SnapRename`]; `EEXIST` if the name is taken.
pub(super) async fn rename(
    task: Task<'_>,
    context: &mut WriteContext,
    id: u64,
    name: &[u8],
) -> Result<(), Error> {
    let snapshots = task.state.snapshots();
    let snapshot = snapshots.iter().find(|snapshot| snapshot.info.id == id).ok_or(Errno::ENOENT)?;
    if name.is_empty() || !snapshot.is_users() {
        return Err(Errno::EINVAL.into());
    }
    if find(task.state, &SnapshotName::user(name)).is_some() {
        return Err(Errno::EEXIST.into());
    }
    let operation = Operation::SnapRename { id, name: name.to_vec(), old: snapshot.info.name.clone() };
    task.call(context, operation, &calls::snapshot_rename(id, name)).await
}

/// See [`Operation::SnapRemove`].
pub(super) async fn remove_named(
    task: Task<'_>,
    context: &mut WriteContext,
    name: &SnapshotName,
) -> Result<Option<ParentSpec>, Error> {
    // An earlier attempt may have ended after it has moved the snapshot to the trash.
    let is_left_over = |snapshot: &&Snapshot| {
        matches!(&snapshot.info.kind, SnapshotKind::Trash { original_name, original_type: 0 }
            if *original_name == name.name)
            && name.kind == SnapshotKind::User
            && snapshot.info.child_count == 0
    };
    let found = find(task.state, name).or_else(|| task.state.snapshots().iter().find(is_left_over).cloned());
    remove(task, context, &found.ok_or(Errno::ENOENT)?).await
}

/// See [`Operation::TrashRemove`].
pub(super) async fn remove_from_trash(
    task: Task<'_>,
    context: &mut WriteContext,
    id: u64,
) -> Result<Option<ParentSpec>, Error> {
    match task.state.snapshots().iter().find(|snapshot| snapshot.info.id == id && snapshot.info.is_orphan()) {
        Some(snapshot) => remove(task, context, snapshot).await,
        None => Ok(None),
    }
}

/// Removes a snapshot, and refreshes. Returns the parent's snapshot if that is an orphan now.
async fn remove(
    task: Task<'_>,
    context: &mut WriteContext,
    snapshot: &Snapshot,
) -> Result<Option<ParentSpec>, Error> {
    let is_in_trash = matches!(snapshot.info.kind, SnapshotKind::Trash { .. });
    if snapshot.protection != Protection::Unprotected
        || is_in_trash && has_v2_clones(task.rq, task.state.header(), snapshot.info.id).await?
    {
        return Err(Errno::EBUSY.into());
    }
    let name = SnapshotName { kind: snapshot.info.kind.clone(), name: snapshot.info.name.clone() };
    let record = task.record(context, Operation::SnapRemove(name)).await?;
    // After an error only the header knows how far the removal has come.
    let removed = remove_records(task, context, snapshot).await.inspect_err(|_| task.state.require_refresh());
    let orphan = record.finish_steps(task.rq, removed).await?;
    match task.refresh.refresh(task.rq, context).await {
        // The snapshot is gone, although no write context can be made for a data pool that was deleted.
        Err(error) if error.errno() == Errno::ENODEV => task.state.require_refresh(),
        refreshed => refreshed?,
    }
    Ok(orphan)
}

async fn remove_records(
    task: Task<'_>,
    context: &WriteContext,
    snapshot: &Snapshot,
) -> Result<Option<ParentSpec>, Error> {
    let (Task { rq, state, .. }, id) = (task, snapshot.info.id);
    let header = state.header();
    // A pool that `rados cppool` has made doesn't know the id.
    let free_id = async || unless_object_or_pool_gone(state.data().pool.remove_snapshot_id(rq, id).await);
    if let Kind::Format1 { .. } = header.kind {
        // Format 1 has no trash, and no client may open a snapshot whose data the OSDs are removing.
        header.call(rq, &format1::snap_remove(&snapshot.info.name)).await?;
        return Ok(free_id().await.map(|_| None)?);
    }
    if let SnapshotKind::Mirror(_) = snapshot.info.kind {
        // In the trash the snapshot would not be known as a mirror snapshot any more.
        mirror::remove_image_state(task, id).await?;
    }
    match header.call(rq, &calls::snapshot_trash_add(id)).await {
        // The snapshot is in the trash already, or the cluster is older than Mimic and has no trash for
        // snapshots.
        Err(errno) if errno != Errno::ENOTSUP && errno != Errno::EEXIST => return Err(errno.into()),
        _ => {}
    }
    if has_v2_clones(rq, header, id).await? {
        // It stays in the trash until its last clone goes.
        return Ok(None);
    }
    let has_parent = |other: &Snapshot| other.parent_overlap.is_some();
    let is_last_with_parent = has_parent(snapshot)
        && !context.is_attached
        && !state.snapshots().iter().any(|other| other.info.id != id && has_parent(other));
    let orphan = if is_last_with_parent { detach_child(rq, header, context).await? } else { None };
    remove_map(task, context, snapshot).await?;
    free_id().await?;
    unless_gone(header.call(rq, &calls::snapshot_remove(id)).await)?;
    Ok(orphan)
}

/// Removes the object map of a snapshot, after merging its record of changes into the next newer map.
async fn remove_map(task: Task<'_>, context: &WriteContext, snapshot: &Snapshot) -> Result<(), Error> {
    let (Task { rq, state, .. }, id) = (task, snapshot.info.id);
    // Snapshots may have maps although the image's own could not be loaded.
    let (Kind::Format2(image), true) =
        (&state.header().kind, context.features.contains(Features::OBJECT_MAP))
    else {
        return Ok(());
    };
    let (header, object) = (state.header(), image.object_map(Some(id)));
    // An earlier attempt has moved the snapshot to the trash, and has merged the map before it removed it.
    // DIVERGES: if the map of a snapshot outside the trash is missing, the next newer map is flagged as
    // invalid. librbd leaves it valid, and a diff then omits changes.
    // Test: `rbd_delete_of_a_snapshot_without_a_map_marks_the_next_one`.
    let may_be_merged =
        matches!(snapshot.info.kind, SnapshotKind::Trash { .. }) && snapshot.flags.fast_diff_is_valid();
    if context.features.contains(Features::FAST_DIFF)
        && !(may_be_merged && snapshot_maps::is_missing(header, rq, &object).await)
    {
        let removed = if snapshot.flags.fast_diff_is_valid() {
            load_unlocked(header, rq, &object).await?.map(|(map, _)| map)
        } else {
            None
        };
        let next = state.snapshots().iter().map(|other| other.info.id).find(|other| *other > id);
        match (next, &context.map) {
            (Some(next), _) => snapshot_maps::merge(header, rq, removed.as_ref(), next).await?,
            (None, Some(map)) => map.merge(state.owner(), rq, removed.as_ref()).await?,
            // The image's map was marked as invalid when it could not be loaded.
            (None, None) => {}
        }
    }
    // Without the snapshot nobody would find its map any more.
    unless_gone(header.remove_object(rq, &object).await)?;
    Ok(())
}
