// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The end of a clone's tie to its parent. Source: RBD format document, section 19.

use super::{Image, WriteContext};
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::features::OpFeatures;
use crate::driver::rbd::format::records::{ChildSpec, ParentSpec};
use crate::driver::rbd::format::{calls, clones, names, replies};
use crate::errno::Errno;
use crate::host::Request;

impl Image {
    /// Takes the image off the list of its parent's clones, before the last of its snapshots goes that sees the parent. Returns the parent's
    /// snapshot if that is an orphan now: in the trash, and without a clone.
    pub(super) async fn detach_from_parent(
        &self,
        rq: &Request,
        context: &WriteContext,
    ) -> Result<Option<ParentSpec>, Error> {
        let (Some(parent), Kind::Format2(id)) = (&context.state.parent, &self.header().kind) else {
            return Ok(None);
        };
        let (own, id) = (&self.header().pool, id.as_str().as_bytes());
        if context.operations.0 & OpFeatures::CLONE_CHILD == 0 {
            let removed =
                self.header().call_object(rq, names::CHILDREN, &clones::remove_child(parent, id)).await;
            return Ok(unless_gone(removed).map(|_| None)?);
        }
        let child = ChildSpec {
            pool: own.id(),
            image_id: id.to_vec(),
            namespace: own.namespace().to_bytes().to_vec(),
        };
        let header = Header::of_parent(own.cluster(), parent)?;
        unless_gone(header.call(rq, &clones::child_detach(parent.snapshot, &child)).await)?;
        let Some(replies) = unless_gone(header.ask(rq, &[calls::snapshot_get(parent.snapshot)]).await)?
        else {
            return Ok(None);
        };
        Ok(replies::snapshot(replies.bytes(0))?.is_orphan().then(|| parent.clone()))
    }
}

/// `None` in the place of `ENOENT`: an earlier attempt has done it, or the parent is gone.
fn unless_gone<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(errno) if errno == Errno::ENOENT => Ok(None),
        result => result.map(Some),
    }
}
