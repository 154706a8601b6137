// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Executing a live migration while the guest runs. The requester records the progress and the result in the
//! headers. Source: RBD format document, section 22.1.

use super::flatten::{own_luks_header, restore_luks_magic};
use super::task::Task;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::image::state::WriteContext;
use crate::errno::Errno;

/// Completes the deep copy of every object that the source has in any version.
pub(super) async fn run(task: Task<'_>) -> Result<(), Error> {
    let Task { state, chain, .. } = task;
    drop(task.exclusive().await?);
    let ancestry = chain.ancestry();
    let (parents, target) = ancestry.parents.as_ref().zip(ancestry.migration()).ok_or(Errno::EINVAL)?;
    let (record, has_key) = (target.source(), state.data().crypto.is_some());
    let reads_parent = task.objects.copyup().deep_copy().reads_parent(task.rq, parents, record).await?;
    if reads_parent && !has_key && own_luks_header(task).await?.is_some() {
        return Err(Error::FlattenWithoutKey);
    }
    let copy = async |task: Task<'_>, context: &WriteContext, object| {
        task.objects.copyup().deep_copy().complete(task.rq, context, object).await
    };
    let size = task.objects.copyup().deep_copy().largest_size(task.rq, record).await?;
    task.for_each_object(0..state.layout().object_count(size), copy).await?;
    if record.flatten && has_key {
        restore_luks_magic(task, &*task.exclusive().await?).await?;
    }
    Ok(())
}
