// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Takes objects out of the object map that were marked for a change, but do not exist. `rbd flatten` of Ceph
//! 16 trusts the map, and would lose their parent data.

use super::copyup::one;
use super::request::Objects;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::object_map::State;
use crate::driver::rbd::image::state::WriteContext;
use crate::driver::rbd::owner::snapshot_maps;
use crate::errno::Errno;
use crate::host::Request;

/// One request that corrects the map. It never waits for space.
#[derive(Clone, Copy)]
pub(crate) struct Unmark<'a> {
    pub(crate) rq: &'a Request,
    pub(crate) objects: &'a Objects,
    pub(crate) context: &'a WriteContext,
}

impl Unmark<'_> {
    /// Unmarks the missing objects whose change a full pool has refused. An object that is being written
    /// stays for the next call.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn refused(self) -> Result<(), Error> {
        let refused = self.objects.sender().refused();
        for object in refused.objects() {
            // Removed first, as the object may be refused again meanwhile.
            refused.remove(object);
            let is_settled = self.settle(object).await;
            if !matches!(is_settled, Ok(true)) {
                refused.insert(object);
            }
            is_settled?;
        }
        Ok(())
    }

    /// As [`Unmark::if_missing`], but changes the map only if that is likely to be due. True also if the
    /// object exists.
    async fn settle(self, object: u64) -> Result<bool, Error> {
        let Some(map) = self.context.map.as_ref().filter(|map| !map.is_absent(object)) else {
            return Ok(true);
        };
        if map.is_any_in_flight(&one(object)) {
            return Ok(false);
        }
        Ok(self.exists(object).await? || self.if_missing(object).await?)
    }

    /// Marks an object as absent if it is missing, and no write can still create it. Returns whether it is
    /// absent then.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn if_missing(self, object: u64) -> Result<bool, Error> {
        let (rq, owner) = (self.rq, self.objects.state().owner());
        let Some(map) = self.context.map.as_ref().filter(|map| !map.is_absent(object)) else {
            return Ok(true);
        };
        // No write is submitted while this runs.
        let check = async |is_being_written: bool| {
            if is_being_written || self.exists(object).await? {
                return Err(Errno::EEXIST.into());
            }
            if self.objects.chain().has_parent_data(object) {
                self.correct_snapshot_maps(object).await?;
            }
            Ok(())
        };
        if map.remove(owner, rq, one(object), check).await.is_err() {
            return map.pre_update(owner, rq, one(object)).await.map(|()| false);
        }
        Ok(true)
    }

    /// Whether an object exists, after all changes that were cancelled or have timed out.
    async fn exists(self, object: u64) -> Result<bool, Errno> {
        let (state, data) = (self.objects.state(), self.objects.state().data());
        if !state.timed_out().has(object) {
            return data.exists(self.rq, object).await;
        }
        Ok(data.version(self.rq, object).await?.is_some())
    }

    /// Undoes [`snapshot_maps::before_copyup`] for an object whose copyup was refused, in the opposite order.
    async fn correct_snapshot_maps(self, object: u64) -> Result<(), Error> {
        let (rq, state) = (self.rq, self.objects.state());
        for id in self.objects.copyup().snapshots_with_parent_data(object) {
            if !state.data().at_snapshot(id)?.exists(rq, object).await? {
                snapshot_maps::set(state.header(), rq, id, object, State::Absent).await?;
            }
        }
        Ok(())
    }
}
