// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Switching features on and off. Source: RBD format document, sections 20.1 and 20.2.
//!
//! The object maps are flagged as invalid while they are created or removed, so a crash between two steps
//! misleads no client.

use std::iter;

use super::task::Task;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::{Error, unless_gone};
use crate::driver::rbd::format::features::{Features, Flags};
use crate::driver::rbd::format::names::ImageId;
use crate::driver::rbd::format::notify::Message;
use crate::driver::rbd::format::object_map::{MAX_OBJECTS, ObjectMap, State};
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::format::{calls, mirror};
use crate::driver::rbd::image::state::WriteContext;
use crate::driver::rbd::owner::lock::Event;
use crate::driver::rbd::owner::object_map::{self, INVALID};
use crate::errno::Errno;

/// These two are always switched together, as in librbd.
const MAPS: Features = Features::OBJECT_MAP.union(Features::FAST_DIFF);
/// The features that a user may switch on.
const MUTABLE: Features = MAPS.union(Features::EXCLUSIVE_LOCK).union(Features::JOURNALING);

/// Switches features on or off.
///
/// # Errors
/// `EINVAL` for a feature that can't be switched, or that another one or a mirror needs. After `ENOTSUP` the
/// requester does the work itself: only it has the settings of a new journal, and can end the mirroring of an
/// old one.
pub(super) async fn update(task: Task<'_>, features: Features, enable: bool) -> Result<(), Error> {
    let Task { rq, state, .. } = task;
    let allowed = if enable { MUTABLE } else { MUTABLE.union(Features::DEEP_FLATTEN) };
    let (Kind::Format2(image), true) = (&state.header().kind, allowed.contains(features)) else {
        return Err(Errno::EINVAL.into());
    };
    if enable && features.contains(Features::JOURNALING) {
        return Err(Errno::ENOTSUP.into());
    }
    let mut guard = task.exclusive().await?;
    let (old, features) =
        (guard.features, if features.intersects(MAPS) { features.union(MAPS) } else { features });
    let new = if enable { old.union(features) } else { old.without(features) };
    if new.intersects(MUTABLE) && !new.contains(Features::EXCLUSIVE_LOCK) {
        return Err(Errno::EINVAL.into());
    }
    if new.without(old).intersects(MAPS) && versions(task).iter().any(|(_, objects)| *objects > MAX_OBJECTS) {
        return Err(Errno::EINVAL.into());
    }
    if let Some(journal) = guard.journal.as_ref().filter(|_| !new.contains(Features::JOURNALING)) {
        check_not_mirrored(task, image).await?;
        // In this order the requester can complete the work after a crash, as after one of librbd.
        journal.remove(rq).await?;
        guard.journal = None;
    }
    let record = task.record(&guard, Operation::UpdateFeatures { features, enable }).await?;
    let steps = async {
        let (added, removed) = (new.without(old), old.without(new));
        if added.union(removed).intersects(MAPS) {
            replace_maps(task, &mut guard, image, enable).await?;
        }
        state.header().call(rq, &calls::set_features(new, added.union(removed))).await?;
        if removed.intersects(MAPS) {
            set_flags(task, Flags::default()).await?;
        }
        if removed.contains(Features::EXCLUSIVE_LOCK) && task.lock.unlock(rq, &mut guard).await {
            state.owner().notify_lock(rq, Message::ReleasedLock).await;
        }
        if added.intersects(MAPS) {
            return task.lock.load(rq, &mut guard).await;
        }
        task.refresh.refresh(rq, &mut guard).await
    };
    // After an error only the header knows whether there is a map to maintain. The next acquisition of the
    // lock finds out.
    let result = steps.await.inspect_err(|_| {
        state.require_refresh();
        state.owner().transition(Event::Doubt);
    });
    record.finish_steps(rq, result).await
}

/// Checks that no mirror may need the journal.
async fn check_not_mirrored(task: Task<'_>, image: &ImageId) -> Result<(), Error> {
    let calls = [mirror::mode_get(), mirror::image_get(image)];
    let asked = task.state.header().lookup(task.rq).ask(mirror::DIRECTORY, &calls).await;
    let Some(replies) = unless_gone(asked)? else { return Ok(()) };
    let is_needed = !mirror::is_pool_mode(replies.bytes(0)) && mirror::is_by_journal(replies.last())?;
    Err(if is_needed { Errno::EINVAL } else { Errno::ENOTSUP }.into())
}

/// The image and its snapshots, each with its number of objects.
fn versions(task: Task<'_>) -> Vec<(Option<u64>, u64)> {
    let (state, snapshots) = (task.state, task.state.snapshots());
    let sizes = snapshots.iter().map(|snapshot| (Some(snapshot.info.id), snapshot.info.size));
    iter::once((None, state.header_size().unsigned_abs()))
        .chain(sizes)
        .map(|(snapshot, size)| (snapshot, state.layout().object_count(size)))
        .collect()
}

/// Flags the maps of the image and of its snapshots as invalid, and then creates empty ones, or removes them.
async fn replace_maps(
    task: Task<'_>,
    context: &mut WriteContext,
    image: &ImageId,
    create: bool,
) -> Result<(), Error> {
    let Task { rq, state, .. } = task;
    set_flags(task, INVALID).await?;
    state.advance_epoch();
    if let Some(map) = context.map.take() {
        map.unlock(state.owner(), rq).await;
    }
    for (snapshot, objects) in versions(task) {
        let object = image.object_map(snapshot);
        let mut map = ObjectMap::default();
        if create && !map.resize(objects, State::Absent) {
            return Err(Errno::EINVAL.into());
        }
        match snapshot {
            None => object_map::replace(state.header(), rq, &object, create.then_some(&map)).await?,
            Some(_) if create => {
                state.header().change_object(rq, &object, |op| op.write_full(&map.encode())).await?;
            }
            Some(_) => drop(unless_gone(state.header().remove_object(rq, &object).await)?),
        }
    }
    Ok(())
}

/// Sets the flags of the image and of all its snapshots.
async fn set_flags(task: Task<'_>, flags: Flags) -> Result<(), Errno> {
    let (rq, header) = (task.rq, task.state.header());
    header.call(rq, &calls::set_flags(flags, INVALID)).await?;
    for snapshot in task.state.snapshots().iter() {
        // Without fast-diff other clients remove snapshots without the lock.
        unless_gone(header.call(rq, &calls::set_snapshot_flags(snapshot.info.id, flags, INVALID)).await)?;
    }
    Ok(())
}
