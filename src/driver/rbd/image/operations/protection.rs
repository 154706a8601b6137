// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Protecting and unprotecting a snapshot. Other clients only ask for these if the image has a journal.
//! Source: RBD format document, sections 18 and 19.2.

use std::sync::Arc;

use super::snapshot;
use super::task::Task;
use crate::backend::rados::PoolHandle;
use crate::driver::rbd::cluster::lookup::{Kind, Lookup};
use crate::driver::rbd::error::{unless_gone, unless_object_or_pool_gone, Error};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::operation::{Operation, SnapshotName};
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::format::replies::Protection;
use crate::driver::rbd::format::{calls, clones, names};
use crate::driver::rbd::image::state::WriteContext;
use crate::errno::Errno;
use crate::host::spawn_blocking;

/// See [`Operation::SnapProtect`]; `EBUSY` if the snapshot is protected already.
pub(super) async fn protect(
    task: Task<'_>,
    context: &mut WriteContext,
    name: &SnapshotName,
) -> Result<(), Error> {
    let snapshot = find(task, context, name)?;
    if snapshot.protection == Protection::Protected {
        return Err(Errno::EBUSY.into());
    }
    let call = calls::set_protection_status(snapshot.info.id, Protection::Protected.bits());
    task.call(context, Operation::SnapProtect(name.clone()), &call).await
}

/// See [`Operation::SnapUnprotect`]; `EINVAL` if the snapshot is not protected, and `EBUSY` if it has clones
/// of format 1.
pub(super) async fn unprotect(
    task: Task<'_>,
    context: &mut WriteContext,
    name: &SnapshotName,
) -> Result<(), Error> {
    let (rq, header, snapshot) = (task.rq, task.state.header(), find(task, context, name)?);
    if snapshot.protection == Protection::Unprotected {
        return Err(Errno::EINVAL.into());
    }
    let set = async |status: Protection| {
        header.call(rq, &calls::set_protection_status(snapshot.info.id, status.bits())).await
    };
    task.state.require_refresh();
    // From here on no new clone of format 1 succeeds.
    set(Protection::Unprotecting).await?;
    if let Err(error) = check_no_clones(task, snapshot.info.id).await {
        return set(Protection::Protected).await.map_err(Error::from).and(Err(error));
    }
    let call = calls::set_protection_status(snapshot.info.id, Protection::Unprotected.bits());
    task.call(context, Operation::SnapUnprotect(name.clone()), &call).await
}

fn find(task: Task<'_>, context: &WriteContext, name: &SnapshotName) -> Result<Snapshot, Errno> {
    if !context.features.contains(Features::LAYERING) {
        return Err(Errno::from_code(libc::ENOSYS));
    }
    snapshot::find(task.state, name).ok_or(Errno::ENOENT)
}

/// Looks for clones of format 1, which are listed in their own pools.
async fn check_no_clones(task: Task<'_>, snapshot: u64) -> Result<(), Error> {
    let (rq, header) = (task.rq, task.state.header());
    let Kind::Format2(id) = &header.kind else { return Ok(()) };
    let parent =
        ParentSpec { pool: header.pool.id(), namespace: Vec::new(), image_id: id.as_str().into(), snapshot };
    let cluster = Arc::clone(header.pool.cluster());
    let open_all = move || {
        let names = cluster.pool_names()?;
        names
            .iter()
            .map(|name| unless_gone(PoolHandle::open(&cluster, name)))
            .collect::<Result<Vec<_>, Errno>>()
    };
    for pool in spawn_blocking(rq, open_all).await??.iter().flatten() {
        if unless_object_or_pool_gone(
            Lookup { rq, pool }.ask(names::CHILDREN, &[clones::get_children(&parent)]).await,
        )?
        .is_some()
        {
            return Err(Errno::EBUSY.into());
        }
    }
    Ok(())
}
