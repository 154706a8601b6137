// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The object maps of snapshots. Creating a snapshot copies the head's map, removing a snapshot merges its
//! map into the next newer map, and a rollback restores the snapshot's map. Source: RBD format document,
//! section 13.

use std::ffi::CStr;

use super::Owner;
use super::object_map::{INVALID, LockedMap, load_unlocked};
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::cluster::window::{WINDOW, join_each};
use crate::driver::rbd::error::{Error, unless_gone};
use crate::driver::rbd::format::calls::{self, Version};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::header::{Snapshot, State as HeaderState};
use crate::driver::rbd::format::object_map::{self, ObjectMap, State};
use crate::driver::rbd::format::replies;
use crate::errno::Errno;
use crate::host::Request;

impl LockedMap {
    /// Copies the map for a new snapshot.
    pub(crate) async fn copy(&self, owner: &Owner, rq: &Request, copy: &CStr) -> Result<(), Errno> {
        owner.header.change_object(rq, copy, |op| op.write_full(&self.states().encode())).await
    }

    /// Updates the maps after the snapshot `id` was created. With `fast_diff` the head's objects become
    /// clean. Unless the map was `copied`, the snapshot's map is flagged as invalid.
    pub(crate) async fn snapshot(
        &self,
        owner: &Owner,
        rq: &Request,
        id: u64,
        copied: bool,
        fast_diff: bool,
    ) -> Result<(), Error> {
        if !copied {
            invalidate(&owner.header, rq, id).await?;
        }
        if fast_diff {
            self.guarded(owner, rq, &object_map::snap_add()).await?;
            self.states_mut().snap_add();
        }
        Ok(())
    }

    /// Merges `removed`, the map of the newest snapshot, into the head's map before that snapshot is removed:
    /// objects that were dirty in the snapshot become dirty again. Without `removed` these objects are
    /// unknown, so the head's map is flagged as invalid.
    pub(crate) async fn merge(
        &self,
        owner: &Owner,
        rq: &Request,
        removed: Option<&ObjectMap>,
    ) -> Result<(), Error> {
        let Some(removed) = removed else { return self.invalidate(owner, rq).await };
        self.guarded(owner, rq, &object_map::snap_remove(removed)).await?;
        self.states_mut().snap_remove(removed);
        Ok(())
    }

    /// Before a rollback, marks every object as existing that exists now or in `then`, the snapshot's map.
    pub(crate) async fn before_rollback(
        &self,
        owner: &Owner,
        rq: &Request,
        then: &ObjectMap,
    ) -> Result<(), Error> {
        let mut both = then.all_exist();
        let now = self.states().clone();
        for object in (0..now.len()).filter(|object| now.state(*object) != Some(State::Absent)) {
            both.set(object, State::Exists);
        }
        self.replace(owner, rq, both).await
    }

    /// After a rollback, marks exactly the objects of `then`, the snapshot's map, as existing.
    pub(crate) async fn after_rollback(
        &self,
        owner: &Owner,
        rq: &Request,
        then: &ObjectMap,
    ) -> Result<(), Error> {
        self.replace(owner, rq, then.all_exist()).await
    }

    /// Replaces the states, and keeps the number of objects.
    async fn replace(&self, owner: &Owner, rq: &Request, mut states: ObjectMap) -> Result<(), Error> {
        let count = self.states().len();
        if !states.resize(count, State::Exists) {
            return Err(Errno::EFBIG.into());
        }
        self.guarded(owner, rq, &object_map::save(&states)).await?;
        *self.states_mut() = states;
        Ok(())
    }
}

/// As [`LockedMap::merge`], for a snapshot that is not the newest: merges `removed` into the map of `next`,
/// the next newer snapshot.
pub(crate) async fn merge(
    header: &Header,
    rq: &Request,
    removed: Option<&ObjectMap>,
    next: u64,
) -> Result<(), Error> {
    let Kind::Format2(id) = &header.kind else { return Ok(()) };
    if let Some(removed) = removed {
        let call = object_map::snap_remove(removed);
        if header.call_object(rq, &id.object_map(Some(next)), &call).await.is_ok() {
            return Ok(());
        }
    }
    invalidate(header, rq, next).await
}

/// Whether a map is known not to exist.
pub(crate) async fn is_missing(header: &Header, rq: &Request, object: &CStr) -> bool {
    header.ask_object(rq, object, &[object_map::load()]).await.is_err_and(|errno| errno == Errno::ENOENT)
}

/// Marks the map of a snapshot as invalid.
async fn invalidate(header: &Header, rq: &Request, snapshot: u64) -> Result<(), Error> {
    Ok(header.call(rq, &calls::set_snapshot_flags(snapshot, INVALID, INVALID)).await?)
}

/// The map of a snapshot; `None` if it is missing, unreadable or flagged as invalid.
pub(crate) async fn of_snapshot(
    header: &Header,
    rq: &Request,
    snapshot: &Snapshot,
) -> Result<Option<ObjectMap>, Error> {
    let Kind::Format2(id) = &header.kind else { return Ok(None) };
    if !snapshot.flags.object_map_is_valid() {
        return Ok(None);
    }
    Ok(load_unlocked(header, rq, &id.object_map(Some(snapshot.info.id))).await?.map(|(map, _)| map))
}

/// As [`of_snapshot`], for a client without the exclusive lock. `rbd feature enable` flags the maps and then
/// creates empty ones, so the flags are read again after the map.
pub(crate) async fn of_parent(
    header: &Header,
    rq: &Request,
    snapshot: &Snapshot,
) -> Result<Option<ObjectMap>, Error> {
    let Some(map) = of_snapshot(header, rq, snapshot).await? else { return Ok(None) };
    let flags = [calls::get_flags(Version::Snapshot(snapshot.info.id))];
    let Some(flags) = unless_gone(header.ask(rq, &flags).await)? else { return Ok(None) };
    Ok(replies::flags(flags.bytes(0))?.object_map_is_valid().then_some(map))
}

/// As [`of_snapshot`], for an image as it is now that no client may write.
pub(crate) async fn of_head(
    header: &Header,
    rq: &Request,
    state: &HeaderState,
) -> Result<Option<ObjectMap>, Error> {
    match &header.kind {
        Kind::Format2(id)
            if state.features.contains(Features::OBJECT_MAP) && state.flags.object_map_is_valid() =>
        {
            Ok(load_unlocked(header, rq, &id.object_map(None)).await?.map(|(map, _)| map))
        }
        _ => Ok(None),
    }
}

/// Marks an object as existing in the maps of `snapshots` before a copyup creates it for them: each has its
/// id, and whether the object differs from that of the snapshot before; the oldest is first. The image's own
/// map already has the object. A map that can't be updated is marked as invalid.
///
/// A fast diff reports zeroes for an object that is in an older map and not in a newer map, although a clone
/// shows its parent's data there. So with `fast_diff` the updates go out one after the other, the newest
/// first. Once an update has failed on a map that a diff could use, the older maps are only flagged as
/// invalid.
// DIVERGES: the maps of snapshots are updated in order; librbd updates ten at a time, and a diff in between
// reports zeroes. Test: `rbd_diffs_stay_right_when_the_map_of_one_snapshot_cannot_be_updated`.
pub(crate) async fn before_copyup(
    header: &Header,
    rq: &Request,
    snapshots: &[(u64, bool)],
    object: u64,
    fast_diff: bool,
) -> Result<(), Error> {
    if !fast_diff {
        let update =
            async |rq: &Request, (id, _): &(u64, bool)| match set(header, rq, *id, object, State::Exists)
                .await
            {
                Ok(()) => Ok(()),
                Err(_) => invalidate_unless_removed(header, rq, *id).await,
            };
        return join_each(rq, WINDOW, snapshots.iter(), update).await;
    }
    let mut is_newer_map_behind = false;
    for (id, differs) in snapshots.iter().rev() {
        if !is_newer_map_behind {
            let state = if *differs { State::Exists } else { State::Clean };
            let Err(errno) = set(header, rq, *id, object, state).await else { continue };
            // No diff uses a map that is missing, damaged or too short.
            is_newer_map_behind = ![libc::ENOENT, libc::EINVAL, libc::ERANGE].contains(&errno.code());
        }
        invalidate_unless_removed(header, rq, *id).await?;
    }
    Ok(())
}

/// Sets the state of one object in the map of a snapshot. Only an absent object becomes clean: a deep copy
/// may be repeated after the guest has changed the object.
pub(crate) async fn set(
    header: &Header,
    rq: &Request,
    snapshot: u64,
    object: u64,
    state: State,
) -> Result<(), Errno> {
    let Kind::Format2(id) = &header.kind else { return Ok(()) };
    let current = (state == State::Clean).then_some(State::Absent);
    let call = object_map::update(object, object.saturating_add(1), state, current);
    header.call_object(rq, &id.object_map(Some(snapshot)), &call).await
}

/// As [`invalidate`], for a snapshot that another client may have removed.
async fn invalidate_unless_removed(header: &Header, rq: &Request, snapshot: u64) -> Result<(), Error> {
    match invalidate(header, rq, snapshot).await {
        Err(Error::Errno(errno)) if errno == Errno::ENOENT => Ok(()),
        done => done,
    }
}
