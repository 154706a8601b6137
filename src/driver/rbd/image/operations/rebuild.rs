// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Rebuilding the object map while the guest runs. Source: RBD format document, section 20.3.
//!
//! The guest's writes update the map all the time, also an invalid one. So the rebuild only has to add the
//! objects that exist already. A missing object that is marked as existing stays so: a write may be about to
//! create it.

use std::iter;

use super::task::Task;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::object_map::State;
use crate::driver::rbd::image::objects::Unmark;
use crate::driver::rbd::image::state::WriteContext;
use crate::driver::rbd::restart::Changed;
use crate::errno::Errno;

/// Flags the map as invalid, looks at each object, stores the map, and flags it as valid.
pub(super) async fn run(task: Task<'_>) -> Result<(), Error> {
    let Task { rq, state, .. } = task;
    let mut guard = task.exclusive().await?;
    if !guard.features.contains(Features::OBJECT_MAP) {
        return Err(Errno::EINVAL.into());
    }
    let Some(map) = guard.map.as_ref() else {
        // The map could not be loaded with the lock. To load it begins a new epoch.
        task.lock.load(rq, &mut guard).await?;
        return Err(if guard.map.is_some() { Changed::ObjectMap.into() } else { Errno::EIO.into() });
    };
    // Until the commit the map in memory says more than the stored one, so writes may skip an update that the
    // stored one needs.
    map.invalidate(state.owner(), rq).await?;
    let invalidations = map.invalidations();
    let count = state.object_count().max(map.states().len());
    drop(guard);
    task.for_each_object(0..count, verify).await?;
    let mut guard = task.exclusive().await?;
    let map =
        guard.map.as_ref().filter(|map| map.invalidations() == invalidations).ok_or(Changed::ObjectMap)?;
    map.commit_rebuild(state.owner(), rq, state.object_count())
        .await
        .inspect_err(|_| state.require_refresh())?;
    task.refresh.refresh(rq, &mut guard).await
}

async fn verify(task: Task<'_>, context: &WriteContext, object: u64) -> Result<(), Error> {
    let (rq, data) = (task.rq, task.state.data());
    let map = context.map.as_ref().ok_or(Changed::ObjectMap)?;
    let marked = map.states().state(object).unwrap_or(State::Absent);
    if object >= task.state.object_count() {
        // The new map will not list the object, whose data would be back when the image grows.
        if marked != State::Absent {
            task.discard(context).remove(|| iter::once(object), 1).await?;
        }
        return Ok(());
    }
    if !data.exists(rq, object).await? {
        // `rbd object-map check` rejects a pending object, and a diff omits the removal of a clean one. A
        // deep copy doesn't count as a write in flight, so its marks have to stay.
        if matches!(marked, State::Pending | State::Clean) && !context.is_migrating {
            Unmark { rq, objects: task.objects, context }.if_missing(object).await?;
        }
        return Ok(());
    }
    let newest =
        context.snap_context.ids().first().filter(|_| context.features.contains(Features::FAST_DIFF));
    let is_clean = async || {
        let Some(id) = newest else { return Ok(false) };
        let then = data.at_snapshot(*id)?.version(rq, object).await?;
        Ok(then.is_some() && then == data.version(rq, object).await?)
    };
    Ok(map.rebuild(rq, object, is_clean).await?)
}
