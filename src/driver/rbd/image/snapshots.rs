// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Internal snapshots. Runs in the main loop, outside of coroutines, and blocks on the network; the caller has drained the node. Source: RBD
//! format document, section 18.

use std::ffi::CString;

use super::{Image, WriteContext};
use crate::driver::rbd::cluster::connect::text;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::{ignore, is_refusal, Error};
use crate::driver::rbd::format::calls;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::records::{ParentSpec, SnapshotKind};
use crate::driver::rbd::format::replies::{self, Protection};
use crate::driver::rbd::format::{format1, names};
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::owner::object_map::{is_full, load_unlocked};
use crate::driver::rbd::owner::snapshot_maps;
use crate::driver::rbd::refusal::Access;
use crate::errno::{Errno, ToErrno};
use crate::host::Request;

/// A snapshot that has this many bytes in its name doesn't fit in QEMU's table.
const NAME_SIZE: usize = 128;
/// How often another number is tried for a snapshot because another client was faster.
const MAX_TRIES: u32 = 10;

/// A snapshot as users see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// Its name.
    pub name: CString,
    /// The size of the image then, in bytes.
    pub size: u64,
}

impl Image {
    /// See `Rbd::snapshot_list`.
    pub(crate) fn snapshot_list(&self) -> Vec<Listed> {
        let known = self.known_snapshots();
        let users = known.iter().filter(|snapshot| snapshot.is_users());
        let named = users.filter_map(|snapshot| {
            let name = CString::new(snapshot.info.name.clone()).ok()?;
            Some(Listed { name, size: snapshot.info.size })
        });
        named.collect()
    }

    /// See `Rbd::snapshot_create`.
    // DIVERGES: the id of another disk's snapshot is ignored; the C driver refuses one that is not the name.
    pub(crate) async fn snapshot_create(&self, rq: &Request, name: &[u8]) -> Result<(), Error> {
        check_name(name)?;
        // With an exclusive lock no other client has writes that are cached or in flight.
        let is_shared = self.access() == Access::Write && self.owner.lock.state() == Lock::Disabled;
        let request = is_shared.then(|| self.owner.new_request());
        let create = async {
            if let Some(request) = request {
                self.owner.notify_quiesce(rq, request).await?;
            }
            self.change_header(rq, async |context| self.add_snapshot(rq, context, name).await).await
        };
        let created = create.await;
        if let Some(request) = request {
            self.owner.notify_unquiesce(rq, request).await;
        }
        created.map_err(|error| failed_by("create", name, error))
    }

    /// Registers a snapshot under a new number and makes writes know it.
    async fn add_snapshot(&self, rq: &Request, context: &mut WriteContext, name: &[u8]) -> Result<(), Error> {
        if users_snapshot(&context.snapshots, name).is_some() {
            return Err(Errno::EEXIST.into());
        }
        let mut tries: u32 = 0;
        loop {
            // Numbers belong to the pool with the data.
            let id = self.data.pool.create_snapshot_id(rq).await?;
            // Before anybody knows of the snapshot: without space for the copy there is none.
            let copied = self.copy_map(rq, context, id).await;
            if let Err(errno) = copied {
                if is_full(errno) {
                    self.forget_number(rq, context, id).await;
                    return Err(errno.into());
                }
            }
            let call = match &self.header().kind {
                Kind::Format1 { .. } => format1::snap_add(name, id),
                Kind::Format2(_) => calls::snapshot_add(name, id),
            };
            // From here to the end of `read_header` no write may go out: it would change the snapshot.
            let added = self.header().call(rq, &call).await;
            if let Err(errno) = added {
                if !is_refusal(errno) {
                    // It may be there, and then the next write has to know it.
                    self.need_refresh();
                    return Err(errno.into());
                }
                self.forget_number(rq, context, id).await;
                if errno.code() != libc::ESTALE || tries >= MAX_TRIES {
                    return Err(errno.into());
                }
                // Another client has added one with a higher number.
                tries = tries.saturating_add(1);
                continue;
            }
            // Whatever becomes of the map, the snapshot is there.
            let mapped = self.map_snapshot(rq, context, id, copied.is_ok()).await;
            return self.read_header(rq, context).await.and(mapped);
        }
    }

    /// Gives back the number of a snapshot that was not made, and what there is of its map; what can't be given back is only lost.
    async fn forget_number(&self, rq: &Request, context: &WriteContext, id: u64) {
        if let (Some(_), Kind::Format2(image)) = (&context.map, &self.header().kind) {
            ignore(self.header().remove_object(rq, &image.object_map(Some(id))).await);
        }
        ignore(self.data.pool.remove_snapshot_id(rq, id).await);
    }

    /// Keeps the object map for a snapshot that is about to be made.
    async fn copy_map(&self, rq: &Request, context: &WriteContext, id: u64) -> Result<(), Errno> {
        let (Some(map), Kind::Format2(image)) = (&context.map, &self.header().kind) else { return Ok(()) };
        map.copy(&self.owner, rq, &image.object_map(Some(id))).await
    }

    /// Has the object map know a new snapshot.
    async fn map_snapshot(
        &self,
        rq: &Request,
        context: &WriteContext,
        id: u64,
        copied: bool,
    ) -> Result<(), Error> {
        let Some(map) = &context.map else { return Ok(()) };
        let fast_diff = context.state.features.contains(Features::FAST_DIFF);
        map.snapshot(&self.owner, rq, id, copied, fast_diff).await
    }

    /// Has the object maps forget a snapshot that is about to be removed.
    async fn unmap_snapshot(&self, rq: &Request, context: &WriteContext, id: u64) -> Result<(), Error> {
        let Kind::Format2(image) = &self.header().kind else { return Ok(()) };
        // Snapshots may have maps although the image has lost its own.
        if !context.state.features.contains(Features::OBJECT_MAP) {
            return Ok(());
        }
        let own = image.object_map(Some(id));
        if context.state.features.contains(Features::FAST_DIFF) {
            let says_what_changed = context
                .snapshots
                .iter()
                .any(|snapshot| snapshot.info.id == id && snapshot.flags.fast_diff_is_valid());
            let removed =
                if says_what_changed { load_unlocked(self.header(), rq, &own).await? } else { None };
            // The oldest one first, so the one behind it is the next newer one.
            let next = context.snapshots.iter().find(|other| other.info.id > id).map(|other| other.info.id);
            match (next, &context.map) {
                (Some(next), _) => snapshot_maps::merge(self.header(), rq, removed.as_ref(), next).await?,
                (None, Some(map)) => map.merge(&self.owner, rq, removed.as_ref()).await?,
                // It was marked when it could not be had.
                (None, None) => {}
            }
        }
        ignore(self.header().remove_object(rq, &own).await);
        Ok(())
    }

    /// See `Rbd::snapshot_delete`. Returns the parent's snapshot if that is an orphan now.
    pub(crate) async fn snapshot_delete(
        &self,
        rq: &Request,
        id: Option<&[u8]>,
        name: Option<&[u8]>,
    ) -> Result<Option<ParentSpec>, Error> {
        let Some(name) = name else {
            return Err(failed("delete", id.unwrap_or_default(), Errno::EINVAL));
        };
        if id.is_some_and(|id| !id.is_empty() && id != name) {
            return Err(failed("delete", name, Errno::EINVAL));
        }
        let remove = async |context: &mut WriteContext| {
            // One that is in the trash is there because an earlier attempt came to no end.
            let found = users_snapshot(&context.snapshots, name)
                .or_else(|| removed_snapshot(&context.snapshots, name));
            let snapshot = found.cloned().ok_or(Errno::ENOENT)?;
            // How far a removal came that has failed only the header knows.
            self.remove_snapshot(rq, context, &snapshot).await.inspect_err(|_| self.need_refresh())
        };
        self.change_header(rq, remove).await.map_err(|error| failed_by("delete", name, error))
    }

    /// Removes a snapshot from the trash, unless it has a clone or is gone. Returns the parent's snapshot if that is an orphan now.
    ///
    /// # Errors
    /// As for [`Image::snapshot_delete`].
    pub(crate) async fn remove_from_trash(&self, rq: &Request, id: u64) -> Result<Option<ParentSpec>, Error> {
        let remove = async |context: &mut WriteContext| {
            let is_it = |snapshot: &&Snapshot| snapshot.info.id == id && snapshot.info.is_orphan();
            let Some(snapshot) = context.snapshots.iter().find(is_it).cloned() else { return Ok(None) };
            self.remove_snapshot(rq, context, &snapshot).await
        };
        self.change_header(rq, remove).await
    }

    /// Takes a snapshot out of the header and has the pool forget it.
    async fn remove_snapshot(
        &self,
        rq: &Request,
        context: &mut WriteContext,
        snapshot: &Snapshot,
    ) -> Result<Option<ParentSpec>, Error> {
        let id = snapshot.info.id;
        if snapshot.protection != Protection::Unprotected {
            return Err(Errno::EBUSY.into());
        }
        let mut orphan = None;
        match &self.header().kind {
            Kind::Format1 { .. } => {
                // Format 1 has no trash, and nobody may open a snapshot whose data the OSDs are removing.
                self.header().call(rq, &format1::snap_remove(&snapshot.info.name)).await?;
                self.data.pool.remove_snapshot_id(rq, id).await?;
            }
            Kind::Format2(_) => {
                match self.header().call(rq, &calls::snapshot_trash_add(id)).await {
                    // It is there already; or the cluster is from before Mimic, and has no trash for snapshots.
                    Err(errno) if errno != Errno::ENOTSUP && errno != Errno::EEXIST => {
                        return Err(errno.into())
                    }
                    _ => {}
                }
                if self.has_clones(rq, id).await? {
                    // It stays in the trash until its last clone goes.
                    return self.read_header(rq, context).await.map(|()| None);
                }
                if is_last_clone(context, snapshot) {
                    orphan = self.detach_from_parent(rq, context).await?;
                }
                self.unmap_snapshot(rq, context, id).await?;
                self.data.pool.remove_snapshot_id(rq, id).await?;
                match self.header().call(rq, &calls::snapshot_remove(id)).await {
                    Err(errno) if errno != Errno::ENOENT => return Err(errno.into()),
                    _ => {}
                }
            }
        }
        self.read_header(rq, context).await.map(|()| orphan)
    }

    /// Whether a snapshot has clones that are registered with it.
    async fn has_clones(&self, rq: &Request, id: u64) -> Result<bool, Error> {
        let replies = self.header().ask(rq, &[calls::snapshot_get(id)]).await?;
        Ok(replies::snapshot(replies.bytes(0))?.child_count > 0)
    }

    /// See `Rbd::snapshot_goto`.
    // DIVERGES: going to a snapshot asks for the lock; the C driver fails while another client has it.
    pub(crate) async fn snapshot_goto(&self, rq: &Request, name: &[u8]) -> Result<(), Error> {
        let roll_back = async |context: &mut WriteContext| {
            let snapshot = users_snapshot(&context.snapshots, name).cloned().ok_or(Errno::ENOENT)?;
            self.roll_back(rq, context, &snapshot).await
        };
        let attempt = async || self.change_header(rq, &roll_back).await;
        self.with_parents(rq, attempt).await.map_err(|error| failed_by("go to", name, error))
    }
}

/// Whether a snapshot is the last thing that makes the image a clone.
fn is_last_clone(context: &WriteContext, snapshot: &Snapshot) -> bool {
    let mut others = context.snapshots.iter().filter(|other| other.info.id != snapshot.info.id);
    snapshot.parent_overlap.is_some()
        && context.state.parent_overlap.is_none()
        && others.all(|other| other.parent_overlap.is_none())
}

/// The snapshot of that name that a user has made.
fn users_snapshot<'a>(snapshots: &'a [Snapshot], name: &[u8]) -> Option<&'a Snapshot> {
    snapshots.iter().find(|snapshot| snapshot.is_users() && snapshot.info.name == name)
}

/// The snapshot that had that name, is in the trash, and has no clone for which it would have to stay.
fn removed_snapshot<'a>(snapshots: &'a [Snapshot], name: &[u8]) -> Option<&'a Snapshot> {
    snapshots.iter().find(|snapshot| match &snapshot.info.kind {
        SnapshotKind::Trash { original_name, .. } => original_name == name && snapshot.info.child_count == 0,
        _ => false,
    })
}

/// Whether a snapshot can have that name.
fn check_name(name: &[u8]) -> Result<(), Error> {
    if name.is_empty() {
        return Err(failed("create", name, Errno::EINVAL));
    }
    if name.len() >= NAME_SIZE {
        return Err(failed("create", name, Errno::ERANGE));
    }
    names::check_image(name)?;
    Ok(())
}

/// What goes wrong with a snapshot; a feature that stands against it has words of its own.
fn failed_by(what: &'static str, name: &[u8], error: Error) -> Error {
    match error {
        // Their words say more than any number.
        Error::Feature(_)
        | Error::SnapshotEncryption(_)
        | Error::LockHeld { .. }
        | Error::LockRefused { .. }
        | Error::LockLost
        | Error::Blocklist { .. }
        | Error::Blocklisted(_) => error,
        error => failed(what, name, error.errno()),
    }
}

/// What goes wrong with a snapshot.
fn failed(what: &'static str, name: &[u8], errno: Errno) -> Error {
    let snapshot = text(&CString::new(name).unwrap_or_default());
    Error::Snapshot { what, snapshot, errno }
}
