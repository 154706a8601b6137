// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The objects with the image's state that go with a mirror snapshot. Source: RBD format document,
//! section 22.3.

use super::task::Task;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::{Error, unless_gone};
use crate::driver::rbd::format::allowance::Allowance;
use crate::driver::rbd::format::replies::Pairs;
use crate::driver::rbd::format::{calls, mirror, replies};
use crate::errno::Errno;

/// How many keys of the metadata one operation lists.
const KEYS: usize = 64;

/// Stores the state for a new primary mirror snapshot, and marks the snapshot as complete.
pub(super) async fn write_image_state(task: Task<'_>, snapshot: u64) -> Result<(), Error> {
    let (rq, header) = (task.rq, task.state.header());
    let Kind::Format2(image) = &header.kind else { return Err(Errno::EINVAL.into()) };
    let name = header.lookup(rq).name_of(image.as_str().as_bytes()).await?;
    let replies = header.ask(rq, &[calls::get_features(false), calls::snapshot_get_limit()]).await?;
    let state = mirror::ImageState {
        name: &name,
        features: replies::features(replies.bytes(0))?.0,
        snapshot_limit: replies::snapshot_limit(replies.bytes(1))?,
        snapshots: &task.state.snapshots(),
        metadata: &metadata(task).await?,
    };
    // A reader begins with the first object, so that is written last.
    for (index, bytes) in state.encode().iter().enumerate().rev() {
        header
            .change_object(rq, &mirror::state_object(image, snapshot, index), |op| op.write_full(bytes))
            .await?;
    }
    Ok(header.call(rq, &mirror::set_complete(snapshot)).await?)
}

/// Removes the state that goes with a mirror snapshot, if there is one.
pub(super) async fn remove_image_state(task: Task<'_>, snapshot: u64) -> Result<(), Errno> {
    let header = task.state.header();
    let Kind::Format2(image) = &header.kind else { return Ok(()) };
    let mut index: usize = 0;
    while unless_gone(header.remove_object(task.rq, &mirror::state_object(image, snapshot, index)).await)?
        .is_some()
    {
        index = index.saturating_add(1);
    }
    Ok(())
}

async fn metadata(task: Task<'_>) -> Result<Pairs, Error> {
    let (mut all, mut allowance) = (Pairs::new(), Allowance::new("keys in the metadata of the image"));
    loop {
        let call = calls::metadata_list(all.last().map_or(&[], |(key, _)| key), crate::range::as_u64(KEYS));
        let page = task.state.header().ask(task.rq, &[call]).await?;
        let pairs = replies::metadata(page.bytes(0))?;
        allowance.take(pairs.len(), page.bytes(0).len())?;
        let is_last = pairs.len() < KEYS;
        all.extend(pairs);
        if is_last {
            return Ok(all);
        }
    }
}
