// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Removing a parent's snapshot from the trash when its last clone has been detached. Runs in the main loop, outside of coroutines, and
//! blocks on the network. Source: RBD format document, section 19.4.

use super::cluster::connect::Key;
use super::cluster::header::Header;
use super::cluster::run;
use super::cluster::share::Connection;
use super::error::Error;
use super::format::operation::Operation;
use super::format::records::ParentSpec;
use super::load::{load, Keys};
use super::options::Options;
use super::refusal::Access;
use crate::host::qemu;

/// Removes the snapshot `orphan`, and then each snapshot further up the chain that thereby loses its last clone. An error only costs space,
/// so it is a warning. `options` and `key` say how to connect.
pub(super) fn remove_orphans(options: &Options, key: Option<&Key>, mut orphan: Option<ParentSpec>) {
    while let Some(spec) = orphan {
        orphan = remove(options, key, &spec).unwrap_or_else(|error| {
            qemu::report_warning(&format!(
                "rbd: snapshot {0} of the image with the id '{1}' in pool {2} has no clone any more, but stays in the trash \
                 ('rbd snap rm --snap-id {0}' removes it): {error}",
                spec.snapshot,
                String::from_utf8_lossy(&spec.image_id),
                spec.pool
            ));
            None
        });
    }
}

/// Opens the parent for writing, as a client of its own: a node may have the parent open, too. Returns the next orphan.
fn remove(options: &Options, key: Option<&Key>, spec: &ParentSpec) -> Result<Option<ParentSpec>, Error> {
    let connection = Connection::private(options, key)?;
    let header = Header::of_parent(connection.cluster(), spec)?;
    let parent = run(async |rq| load(rq, header, None, &Keys::Passphrases(Vec::new()), Access::Write).await)?
        .start()?;
    let removed = parent.watch().map_err(Error::from).and_then(|()| parent.refresh());
    let removed = removed.and_then(|()| {
        run(async |rq| parent.execute(rq, &Operation::TrashRemove(spec.snapshot), None).await)
    });
    parent.close(connection);
    removed
}
