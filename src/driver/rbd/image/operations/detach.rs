// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Taking a clone off the list of its parent's children. Source: RBD format document, section 19.

use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::{Error, is_object_or_pool_gone, unless_gone, unless_object_or_pool_gone};
use crate::driver::rbd::format::features::OpFeatures;
use crate::driver::rbd::format::records::{ChildSpec, ParentSpec};
use crate::driver::rbd::format::{calls, clones, names, replies};
use crate::driver::rbd::image::state::WriteContext;
use crate::host::Request;

/// Takes the image off the list of its parent's children. Returns the parent's snapshot if that is an orphan
/// now: in the trash, and without a clone.
pub(super) async fn detach_child(
    rq: &Request,
    header: &Header,
    context: &WriteContext,
) -> Result<Option<ParentSpec>, Error> {
    let (Some(spec), Kind::Format2(id)) = (&context.parent, &header.kind) else { return Ok(None) };
    let (pool, id) = (&header.pool, id.as_str().as_bytes());
    if context.op_features.0 & OpFeatures::CLONE_CHILD == 0 {
        unless_gone(header.call_object(rq, names::CHILDREN, &clones::remove_child(spec, id)).await)?;
        return Ok(None);
    }
    let child =
        ChildSpec { pool: pool.id(), image_id: id.to_vec(), namespace: pool.namespace().to_bytes().to_vec() };
    let parent = match Header::of_parent(pool.cluster(), spec) {
        Err(Error::Errno(errno)) if is_object_or_pool_gone(errno) => return Ok(None),
        parent => parent?,
    };
    unless_object_or_pool_gone(parent.call(rq, &clones::child_detach(spec.snapshot, &child)).await)?;
    // The parent may be removed from here on, so no error must keep the clone attached to it.
    let is_orphan = is_orphan(rq, &parent, spec.snapshot).await.unwrap_or_else(|error| {
        header.stats.warning(&format!(
            "rbd image '{}': if snapshot {1} of its former parent is in the trash, it stays there ('rbd snap \
             rm --snap-id {1}' removes it), as it can't be read: {error}",
            header.text(),
            spec.snapshot
        ));
        false
    });
    Ok(is_orphan.then(|| spec.clone()))
}

async fn is_orphan(rq: &Request, parent: &Header, snapshot: u64) -> Result<bool, Error> {
    match unless_object_or_pool_gone(parent.ask(rq, &[calls::snapshot_get(snapshot)]).await)? {
        Some(replies) => Ok(replies::snapshot(replies.bytes(0))?.is_orphan()),
        None => Ok(false),
    }
}
