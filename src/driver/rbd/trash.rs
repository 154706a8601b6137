// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Removing a parent's snapshot from the trash when its last clone has been detached. Blocks on the network
//! and on the parent's lock, so it runs on a thread of the clone. Source: RBD format document, section 19.4.

use std::sync::Arc;

use super::cluster::header::Header;
use super::cluster::run;
use super::cluster::share::Connection;
use super::error::Error;
use super::format::operation::Operation;
use super::format::records::ParentSpec;
use super::load::{Keys, load};
use super::refusal::Access;
use crate::backend::rados::Cluster;
use crate::errno::Errno;
use crate::host::qemu;

/// Removes the snapshot `orphan`, and then each snapshot further up the chain that thereby loses its last
/// clone. An error only costs space, so it is a warning.
pub(super) fn remove_orphans(cluster: &Arc<Cluster>, orphan: ParentSpec) {
    let mut orphan = Some(orphan);
    while let Some(spec) = orphan {
        orphan = remove(cluster, &spec).unwrap_or_else(|error| {
            qemu::report_warning(&format!(
                "rbd: snapshot {0} of the image with the id '{1}' in pool {2} has no clone any more, but \
                 stays in the trash ('rbd snap rm --snap-id {0}' removes it): {error}",
                spec.snapshot,
                String::from_utf8_lossy(&spec.image_id),
                spec.pool
            ));
            None
        });
    }
}

/// Opens the parent for writing, on the clone's connection: librados aborts if a new client lacks a thread or
/// a file descriptor. Returns the next orphan.
fn remove(cluster: &Arc<Cluster>, spec: &ParentSpec) -> Result<Option<ParentSpec>, Error> {
    let (connection, header) = (Connection::of(cluster), Header::of_parent(cluster, spec)?);
    if !connection.claim(&header) {
        // A node that shares the connection has the parent open, and the lock could not tell the two apart.
        return Err(Errno::EBUSY.into());
    }
    let parent = run(async |rq| load(rq, header, None, &Keys::Passphrases(Vec::new()), Access::Write).await)?
        .start()?;
    let removed = parent.watch().map_err(Error::from).and_then(|()| parent.refresh());
    let removed = removed.and_then(|()| {
        run(async |rq| parent.execute(rq, &Operation::TrashRemove(spec.snapshot), None).await)
    });
    parent.close(connection);
    removed
}
