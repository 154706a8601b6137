// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Freeing the zeroes of one object, concurrently with the guest's writes. Source: RBD format document,
//! section 20.5.
//!
//! An OSD checks and frees in one operation, so no write can get in between. The content stays the same, so
//! the object map is only updated afterwards.

use std::iter;

use super::change::{Change, Condition, Mutation};
use super::discard::Discard;
use super::unmark::Unmark;
use crate::backend::rados::ReadOp;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::object_map::State;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::state::WhenFull;
use crate::driver::rbd::refusal::FeatureError;
use crate::errno::Errno;
use crate::range::{as_len, as_u64};

/// Frees the blocks of `block` bytes in an object that are zeroes. An object that is all zeroes is removed,
/// unless it hides parent data.
///
/// # Errors
/// Returns the librados error, or a `Restart` if the request must be retried.
pub(crate) async fn sparsify(discard: Discard<'_>, object: u64, block: u64) -> Result<(), Error> {
    let Discard { rq, objects, context } = discard;
    if objects.state().has_mirror_snapshot() {
        return Err(FeatureError::Mirrored("what a sparsify frees").into());
    }
    if context.is_absent(object) {
        return Ok(());
    }
    objects.copyup().deep_copy().complete(rq, context, object).await?;
    let remove_empty = !objects.chain().has_parent_data(object);
    let range = ObjectRange::of(object, 0, objects.state().layout().object_size());
    let mutation = Mutation {
        range,
        condition: Condition::None,
        change: Some(Change::Sparsify { block, remove_empty }),
    };
    match objects.sender().send(rq, context, context.pool(WhenFull::Try), mutation).await? {
        Err(errno) if errno == Errno::ENOENT => return Ok(()),
        Err(errno) if errno == Errno::ENOTSUP => trim(discard, range, block, remove_empty).await?,
        result => result?,
    }
    let Some(map) = &context.map else { return Ok(()) };
    let is_clean = map.states().state(object) == Some(State::Clean);
    if !remove_empty && !is_clean {
        return Ok(());
    }
    let (data, newest) = (objects.state().data(), context.snap_context.ids().first());
    match (data.version(rq, object).await?, newest) {
        (None, _) if remove_empty => Unmark { rq, objects, context }.if_missing(object).await.map(drop),
        // `rbd object-map check` goes by versions, and not by content.
        (version, Some(id)) if is_clean && version != data.at_snapshot(*id)?.version(rq, object).await? => {
            objects.pre_update(rq, context, iter::once(object)).await
        }
        _ => Ok(()),
    }
}

/// For a pool with erasure coding, where an OSD can't read and write in one operation: cuts off the zeroes at
/// the end of an object. An object that changes between the read and the cut stays as it is.
async fn trim(discard: Discard<'_>, whole: ObjectRange, block: u64, remove_empty: bool) -> Result<(), Error> {
    let Discard { rq, objects, context } = discard;
    let (data, read) = (objects.state().data(), ReadOp::new()?.read(as_len(whole.length)));
    let replies = match data.pool.ask(rq, &data.object_name(whole.object), read).await {
        Err(errno) if errno == Errno::ENOENT => return Ok(()),
        replies => replies?,
    };
    let (bytes, version) = (replies.last(), replies.version());
    let end = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| as_u64(last).saturating_add(1).next_multiple_of(block));
    let change = match end {
        0 if remove_empty => Change::Remove,
        _ if end < as_u64(bytes.len()) => Change::Trim,
        _ => return Ok(()),
    };
    let range = ObjectRange::of(whole.object, end, whole.length.saturating_sub(end));
    let mutation = Mutation { range, condition: Condition::Version(version), change: Some(change) };
    match objects.sender().send(rq, context, context.pool(WhenFull::Try), mutation).await? {
        Err(errno) if [libc::ERANGE, libc::EOVERFLOW, libc::ENOENT].contains(&errno.code()) => Ok(()),
        result => Ok(result?),
    }
}
