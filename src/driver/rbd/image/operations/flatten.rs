// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Flattening a clone while the guest runs. Source: RBD format document, sections 19.4 and 22.6.
//!
//! While the parent is attached, no request removes an object with parent data. So an object that was copied
//! up stays until the detach.

use super::detach::detach_child;
use super::task::Task;
use crate::driver::rbd::error::{Error, unless_gone};
use crate::driver::rbd::format::clones;
use crate::driver::rbd::format::encryption::{Probe, START_SIZE, header_size, restore_magic};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::image::chain::read_start;
use crate::driver::rbd::image::state::WriteContext;
use crate::errno::Errno;

/// Copies the parents' data, and detaches the image. Returns the parent's snapshot if that is an orphan now.
pub(super) async fn run(task: Task<'_>) -> Result<Option<ParentSpec>, Error> {
    let Task { rq, state, chain, .. } = task;
    if !task.exclusive().await?.is_attached {
        return Err(Errno::EINVAL.into());
    }
    // DIVERGES: a clone with a key of its own is not flattened without that key; librbd destroys it.
    // Test: `rbd_clone_with_a_key_of_its_own_is_not_flattened_without_the_key`.
    if state.data().crypto.is_none() && own_luks_header(task).await?.is_some() {
        return Err(Error::FlattenWithoutKey);
    }
    let objects = 0..state.layout().object_count(chain.overlap());
    let copy = async |task: Task<'_>, context: &WriteContext, object| {
        task.objects.copyup().materialize(task.rq, context, object).await
    };
    task.for_each_object(objects, copy).await?;
    let mut guard = task.exclusive().await?;
    // The copyups have changed nothing that a mirror has to follow.
    let record = task.record(&guard, Operation::Flatten).await?;
    // After an error only the header knows how far the detach has come.
    let detached = detach(task, &guard).await.inspect_err(|_| state.require_refresh());
    let orphan = record.finish_steps(rq, detached).await?;
    task.refresh.refresh(rq, &mut guard).await.map(|()| orphan)
}

async fn detach(task: Task<'_>, context: &WriteContext) -> Result<Option<ParentSpec>, Error> {
    let (rq, header) = (task.rq, task.state.header());
    restore_luks_magic(task, context).await?;
    let is_last_link = context.features.contains(Features::DEEP_FLATTEN)
        || task.state.snapshots().iter().all(|snapshot| snapshot.parent_overlap.is_none());
    let orphan = if is_last_link { detach_child(rq, header, context).await? } else { None };
    unless_gone(header.call(rq, &clones::parent_detach()).await)?;
    Ok(orphan)
}

/// Gives a clone with a key of its own the magic of LUKS, before the clone loses its parent. Without a parent
/// librbd accepts no other magic.
pub(super) async fn restore_luks_magic(task: Task<'_>, context: &WriteContext) -> Result<(), Error> {
    let Some(mut luks) = own_luks_header(task).await? else { return Ok(()) };
    restore_magic(&mut luks);
    task.journaled(context).write_raw(0, &luks).await
}

/// The LUKS header of a clone that has a key of its own, without the key slots.
pub(super) async fn own_luks_header(task: Task<'_>) -> Result<Option<Vec<u8>>, Error> {
    let read =
        async |length| read_start(task.rq, task.chain.ancestry().walk(task.state.data()), 0, length).await;
    let start = read(START_SIZE).await?;
    let probe = start.first_chunk().and_then(Probe::new).filter(|probe| probe.is_layer);
    match probe.and_then(|probe| header_size(probe, &start)) {
        Some(size) => read(size).await.map(Some),
        None => Ok(None),
    }
}
