// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Creating and removing snapshots. Source: RBD format document, section 18.

use super::detach::detach_child;
use super::layers::Layers;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::{ignore, is_refusal, Error};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::records::{ParentSpec, SnapshotKind};
use crate::driver::rbd::format::replies::{self, Protection};
use crate::driver::rbd::format::{calls, format1, names};
use crate::driver::rbd::image::state::{ImageState, WriteContext};
use crate::driver::rbd::owner::object_map::{is_full, load_unlocked};
use crate::driver::rbd::owner::snapshot_maps;
use crate::errno::Errno;

/// A name with this many bytes doesn't fit in QEMU's table of snapshots.
const NAME_SIZE: usize = 128;
/// How often another id is tried because another client has added a snapshot with a higher one.
const MAX_TRIES: u32 = 10;

/// Refuses a name that no snapshot can have.
pub(super) fn check_name(name: &[u8]) -> Result<(), Error> {
    match name.len() {
        0 => Err(Errno::EINVAL.into()),
        NAME_SIZE.. => Err(Errno::ERANGE.into()),
        _ => Ok(names::check_image(name).map(drop)?),
    }
}

/// The snapshot of that name that a user has made.
pub(super) fn find(state: &ImageState, name: &[u8]) -> Option<Snapshot> {
    state.snapshots().iter().find(|snapshot| snapshot.is_users() && snapshot.info.name == name).cloned()
}

/// Adds a snapshot under a new id, and refreshes, so that writes have it in their snapshot context.
pub(super) async fn create(layers: Layers<'_>, context: &mut WriteContext, name: &[u8]) -> Result<(), Error> {
    let Layers { rq, state, .. } = layers;
    if find(state, name).is_some() {
        return Err(Errno::EEXIST.into());
    }
    let mut tries: u32 = 0;
    let (id, has_map) = loop {
        // Ids belong to the data pool.
        let id = state.data().pool.create_snapshot_id(rq).await?;
        // The map is copied before any client knows the snapshot, so that a full pool can refuse the whole operation.
        let copied = match (&context.map, &state.header().kind) {
            (Some(map), Kind::Format2(image)) => {
                map.copy(state.owner(), rq, &image.object_map(Some(id))).await
            }
            _ => Ok(()),
        };
        if let Some(errno) = copied.err().filter(|errno| is_full(*errno)) {
            release_id(layers, context, id).await;
            return Err(errno.into());
        }
        let call = match &state.header().kind {
            Kind::Format1 { .. } => format1::snap_add(name, id),
            Kind::Format2(_) => calls::snapshot_add(name, id),
        };
        let Err(errno) = state.header().call(rq, &call).await else { break (id, copied.is_ok()) };
        if !is_refusal(errno) {
            // The snapshot may exist, and then the next write has to know it.
            state.require_refresh();
            return Err(errno.into());
        }
        release_id(layers, context, id).await;
        if errno.code() != libc::ESTALE || tries >= MAX_TRIES {
            return Err(errno.into());
        }
        tries = tries.saturating_add(1);
    };
    let fast_diff = context.features.contains(Features::FAST_DIFF);
    let mapped = match &context.map {
        Some(map) => map.snapshot(state.owner(), rq, id, has_map, fast_diff).await,
        None => Ok(()),
    };
    // The snapshot exists whatever has become of the map, and no write may go out before the refresh.
    layers.refresh.refresh(rq, context).await.and(mapped)
}

/// Frees the id and the object map of a snapshot that was not created. An error only leaks them.
async fn release_id(layers: Layers<'_>, context: &WriteContext, id: u64) {
    let Layers { rq, state, .. } = layers;
    if let (Some(_), Kind::Format2(image)) = (&context.map, &state.header().kind) {
        ignore(state.header().remove_object(rq, &image.object_map(Some(id))).await);
    }
    ignore(state.data().pool.remove_snapshot_id(rq, id).await);
}

/// See [`Operation::SnapshotRemove`](super::Operation::SnapshotRemove).
pub(super) async fn remove_named(
    layers: Layers<'_>,
    context: &mut WriteContext,
    name: &[u8],
) -> Result<Option<ParentSpec>, Error> {
    // An earlier attempt may have ended after it has moved the snapshot to the trash.
    let is_left_over = |snapshot: &&Snapshot| {
        matches!(&snapshot.info.kind, SnapshotKind::Trash { original_name, .. } if original_name == name)
            && snapshot.info.child_count == 0
    };
    let found =
        find(layers.state, name).or_else(|| layers.state.snapshots().iter().find(is_left_over).cloned());
    remove(layers, context, &found.ok_or(Errno::ENOENT)?).await
}

/// See [`Operation::TrashRemove`](super::Operation::TrashRemove).
pub(super) async fn remove_from_trash(
    layers: Layers<'_>,
    context: &mut WriteContext,
    id: u64,
) -> Result<Option<ParentSpec>, Error> {
    match layers.state.snapshots().iter().find(|snapshot| snapshot.info.id == id && snapshot.info.is_orphan())
    {
        Some(snapshot) => remove(layers, context, snapshot).await,
        None => Ok(None),
    }
}

/// Removes a snapshot, and refreshes. Returns the parent's snapshot if that is an orphan now.
async fn remove(
    layers: Layers<'_>,
    context: &mut WriteContext,
    snapshot: &Snapshot,
) -> Result<Option<ParentSpec>, Error> {
    // After an error only the header knows how far the removal has come.
    let orphan =
        remove_records(layers, context, snapshot).await.inspect_err(|_| layers.state.require_refresh())?;
    layers.refresh.refresh(layers.rq, context).await.map(|()| orphan)
}

async fn remove_records(
    layers: Layers<'_>,
    context: &WriteContext,
    snapshot: &Snapshot,
) -> Result<Option<ParentSpec>, Error> {
    let (Layers { rq, state, .. }, id) = (layers, snapshot.info.id);
    let (header, pool) = (state.header(), &state.data().pool);
    if snapshot.protection != Protection::Unprotected {
        return Err(Errno::EBUSY.into());
    }
    if let Kind::Format1 { .. } = header.kind {
        // Format 1 has no trash, and no client may open a snapshot whose data the OSDs are removing.
        header.call(rq, &format1::snap_remove(&snapshot.info.name)).await?;
        return Ok(pool.remove_snapshot_id(rq, id).await.map(|()| None)?);
    }
    match header.call(rq, &calls::snapshot_trash_add(id)).await {
        // The snapshot is in the trash already, or the cluster is older than Mimic and has no trash for snapshots.
        Err(errno) if errno != Errno::ENOTSUP && errno != Errno::EEXIST => return Err(errno.into()),
        _ => {}
    }
    if replies::snapshot(header.ask(rq, &[calls::snapshot_get(id)]).await?.bytes(0))?.child_count > 0 {
        // It stays in the trash until its last clone goes.
        return Ok(None);
    }
    let has_parent = |other: &Snapshot| other.parent_overlap.is_some();
    let is_last_with_parent = has_parent(snapshot)
        && !context.is_attached
        && !state.snapshots().iter().any(|other| other.info.id != id && has_parent(other));
    let orphan = if is_last_with_parent { detach_child(rq, header, context).await? } else { None };
    remove_map(layers, context, snapshot).await?;
    pool.remove_snapshot_id(rq, id).await?;
    match header.call(rq, &calls::snapshot_remove(id)).await {
        Err(errno) if errno != Errno::ENOENT => Err(errno.into()),
        _ => Ok(orphan),
    }
}

/// Removes the object map of a snapshot, after merging its record of changes into the next newer map.
async fn remove_map(layers: Layers<'_>, context: &WriteContext, snapshot: &Snapshot) -> Result<(), Error> {
    let (Layers { rq, state, .. }, id) = (layers, snapshot.info.id);
    // Snapshots may have maps although the image's own could not be loaded.
    let (Kind::Format2(image), true) =
        (&state.header().kind, context.features.contains(Features::OBJECT_MAP))
    else {
        return Ok(());
    };
    let (header, object) = (state.header(), image.object_map(Some(id)));
    if context.features.contains(Features::FAST_DIFF) {
        let removed = if snapshot.flags.fast_diff_is_valid() {
            load_unlocked(header, rq, &object).await?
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
    ignore(header.remove_object(rq, &object).await);
    Ok(())
}
