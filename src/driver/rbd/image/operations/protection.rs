// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Protecting and unprotecting a snapshot. Other clients only ask for these if the image has a journal.
//! Source: RBD format document, sections 18 and 19.2.

use super::children::has_v1_clones;
use super::snapshot;
use super::task::Task;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::calls;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::operation::{Operation, SnapshotName};
use crate::driver::rbd::format::replies::Protection;
use crate::driver::rbd::image::state::WriteContext;
use crate::errno::Errno;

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
    let has_clones = has_v1_clones(rq, header, snapshot.info.id).await;
    if !matches!(has_clones, Ok(false)) {
        set(Protection::Protected).await?;
        return has_clones.and(Err(Errno::EBUSY.into()));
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
