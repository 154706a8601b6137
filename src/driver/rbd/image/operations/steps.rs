// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Which steps each operation has.

use super::task::Task;
use super::{features, flatten, migrate, mirror, protection, rebuild, rename, resize, rollback, snapshot};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::calls;
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::image::objects::sparsify;
use crate::errno::Errno;

/// The smallest block that a sparsify frees, in bytes; as in librbd.
const MIN_SPARSE_SIZE: u64 = 4096;

/// Runs an operation. Returns the parent's snapshot if that has lost its last clone and is in the trash.
pub(super) async fn run(task: Task<'_>, operation: &Operation) -> Result<Option<ParentSpec>, Error> {
    match operation {
        Operation::SnapRemove(name) => {
            return snapshot::remove_named(task, &mut *task.exclusive().await?, name).await;
        }
        Operation::TrashRemove(id) => {
            return snapshot::remove_from_trash(task, &mut *task.exclusive().await?, *id).await;
        }
        Operation::Flatten => return flatten::run(task).await,
        Operation::Resize { size, allow_shrink } => resize::run(task, *size, *allow_shrink).await?,
        Operation::Grow(size) => resize::grow(task, *size).await?,
        Operation::SnapCreate(name, _) => {
            let id = snapshot::create(task, &mut *task.exclusive().await?, name).await?;
            if name.kind.is_primary_mirror() {
                mirror::write_image_state(task, id).await?;
            }
        }
        Operation::Rollback(name) => {
            rollback::run(task, &mut *task.exclusive_for_rollback().await?, name).await?
        }
        Operation::Migrate => migrate::run(task).await?,
        Operation::RebuildObjectMap => rebuild::run(task).await?,
        Operation::Sparsify(block) => {
            if !block.is_power_of_two()
                || !(MIN_SPARSE_SIZE..=task.state.layout().object_size()).contains(block)
            {
                return Err(Errno::EINVAL.into());
            }
            // The exclusive guard writes the cache back, whose zeroes count, too.
            drop(task.exclusive().await?);
            let objects = 0..task.state.object_count();
            task.for_each_object(objects, async |task, context, object| {
                sparsify(task.discard(context), object, *block).await
            })
            .await?;
        }
        Operation::Rename(name) => rename::run(task, &*task.exclusive().await?, name).await?,
        Operation::UpdateFeatures { features, enable } => features::update(task, *features, *enable).await?,
        Operation::Metadata { key, value } => {
            task.call_beside_writes(operation, &calls::metadata_update(key, value.as_deref())).await?
        }
        Operation::SnapRename { id, name, .. } => {
            snapshot::rename(task, &mut *task.exclusive().await?, *id, name).await?
        }
        Operation::SnapProtect(name) => {
            protection::protect(task, &mut *task.exclusive().await?, name).await?
        }
        Operation::SnapUnprotect(name) => {
            protection::unprotect(task, &mut *task.exclusive().await?, name).await?
        }
        Operation::SnapLimit(limit) => {
            task.call(&mut *task.exclusive().await?, operation.clone(), &calls::snapshot_set_limit(*limit))
                .await?;
        }
    }
    Ok(None)
}
