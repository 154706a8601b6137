// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Going back to a snapshot. Runs in the main loop, outside of coroutines, and blocks on the network; the caller has drained the node.
//! Source: RBD format document, section 18.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};

use super::unlock::first_bytes;
use super::{Image, ParentLink, Parents, WriteContext};
use crate::driver::rbd::cluster::window::{join_each, WINDOW};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::encryption::{header_id, ID_SIZE};
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::object_map::{ObjectMap, State};
use crate::driver::rbd::owner::snapshot_maps;
use crate::errno::Errno;
use crate::host::{run_together, Request};

impl Image {
    /// Goes back to a snapshot, also of another size: all objects, those of the image as it is and those that it had.
    pub(super) async fn roll_back(
        &self,
        rq: &Request,
        context: &mut WriteContext,
        snapshot: &Snapshot,
    ) -> Result<(), Error> {
        let (id, size) = (snapshot.info.id, snapshot.info.size);
        let parents = self.parents_then(rq, context, snapshot).await?;
        self.check_encryption(rq, snapshot, parents.as_ref()).await?;
        let announced = self.announced_size.load(Ordering::Acquire);
        self.resize(rq, context, size).await?;
        // QEMU does not ask for the length after this.
        self.announced_size.fetch_max(announced, Ordering::AcqRel);
        self.complete_copyups(rq, context, id).await?;
        // Only now: both may have given the snapshot an object with its parent's data.
        let then = self.map_then(rq, id).await?;
        if let Some(map) = &context.map {
            // Without the map of then nothing is known of what will be there.
            let everything = ObjectMap::default();
            map.before_roll_back(&self.owner, rq, then.as_ref().unwrap_or(&everything)).await?;
        }
        let count = self.data.identity.layout.object_count(size);
        self.roll_objects_back(context, id, count)?;
        if let (Some(map), Some(then)) = (&context.map, &then) {
            map.after_roll_back(&self.owner, rq, then).await?;
        }
        match &parents {
            Some((link, parents)) => self.restore_parent_data(rq, context, link, parents, count).await,
            None => Ok(()),
        }
    }

    /// Completes the copyups that have reached the maps of newer versions, but not that of the snapshot `id`. The rollback would take such an
    /// object out of the image's map, and a fast diff from a newer snapshot would report zeroes for the parent's data.
    async fn complete_copyups(&self, rq: &Request, context: &WriteContext, id: u64) -> Result<(), Error> {
        let Some(map) = context.map.as_ref().filter(|_| self.shown() > 0) else { return Ok(()) };
        let Some(then) = self.map_then(rq, id).await? else { return Ok(()) };
        let may_be_begun = |object: &u64| {
            then.state(*object) == Some(State::Absent)
                && !map.is_absent(*object)
                && self.has_parent_data(*object)
        };
        let objects = (0..self.data.identity.layout.object_count(self.shown())).filter(may_be_begun);
        let copy = async |rq: &Request, object| self.copy_up_missing(rq, context, object).await;
        join_each(rq, self.most_copies(), objects, copy).await
    }

    /// Opens the parents of a snapshot if the rollback will read them. A snapshot whose parent is gone has all its data; see
    /// [`Parents::open_again`].
    async fn parents_then(
        &self,
        rq: &Request,
        context: &WriteContext,
        snapshot: &Snapshot,
    ) -> Result<Option<(ParentLink, Parents)>, Error> {
        let is_read = |link: &ParentLink| {
            self.data.layer.is_some() || link.overlap > self.overlap.load(Ordering::Acquire)
        };
        let link = ParentLink::new(context.state.parent.as_ref(), snapshot.parent_overlap);
        let Some(link) = link.filter(is_read) else { return Ok(None) };
        let parents = Parents::open_again(rq, self.header().pool.cluster(), &link, &self.layers).await?;
        if !parents.is_empty() {
            return Ok(Some((link, parents)));
        }
        match self.read_state(rq).await?.0.parent {
            // The parent was migrated just now.
            Some(other) if other != link.spec => Err(Errno::ENOENT.into()),
            _ => Ok(None),
        }
    }

    /// The object map of a snapshot as it is now, if there is one that is not marked as invalid.
    async fn map_then(&self, rq: &Request, id: u64) -> Result<Option<ObjectMap>, Error> {
        let (_, snapshots) = self.read_state(rq).await?;
        match snapshots.iter().find(|snapshot| snapshot.info.id == id) {
            Some(snapshot) => snapshot_maps::of_snapshot(self.header(), rq, snapshot).await,
            None => Err(Errno::ENOENT.into()),
        }
    }

    /// Refuses a snapshot that this node could not decrypt, before anything is changed: one from before the image was encrypted, or was
    /// encrypted anew. `parents_then` are the snapshot's.
    async fn check_encryption(
        &self,
        rq: &Request,
        snapshot: &Snapshot,
        parents_then: Option<&(ParentLink, Parents)>,
    ) -> Result<(), Error> {
        if self.data.layer.is_none() {
            return Ok(());
        }
        let (overlap, parents) = self.parents();
        let now = first_bytes(rq, &self.data, overlap, parents.as_deref(), ID_SIZE).await?;
        let data = self.data.at_snapshot(snapshot.info.id)?;
        let overlap = parents_then.map_or(0, |(link, parents)| parents.overlap(link, &data));
        let then = first_bytes(rq, &data, overlap, parents_then.map(|(_, parents)| parents), ID_SIZE).await?;
        if header_id(&then).is_none() || header_id(&then) != header_id(&now) {
            let name = String::from_utf8_lossy(&snapshot.info.name).into_owned();
            return Err(Error::SnapshotEncryption(name));
        }
        Ok(())
    }

    /// Rolls the first `count` objects back, but for those of which the map says that they neither are there nor were at the snapshot.
    fn roll_objects_back(&self, context: &WriteContext, snapshot: u64, count: u64) -> Result<(), Errno> {
        let snapshots = &context.state.snap_context;
        let pool = self.data.pool.with_snapshots(snapshots.seq(), snapshots.ids())?;
        let map = context.map.as_ref().filter(|map| map.is_trusted()).map(|map| map.states().clone());
        let is_absent =
            |object| map.as_ref().is_some_and(|map: &ObjectMap| map.state(object) == Some(State::Absent));
        let objects = || (0..count).filter(|object| !is_absent(*object));
        let todo = Mutex::new((objects(), Ok(())));
        let todo = || todo.lock().unwrap_or_else(PoisonError::into_inner);
        let next = || {
            let mut todo = todo();
            todo.1.is_ok().then(|| todo.0.next()).flatten()
        };
        // The library has no call for it that doesn't block.
        run_together("qbr-rbd-goto", objects().take(WINDOW).count(), || {
            while let Some(object) = next() {
                let done = pool.roll_back(self.data.identity.names.name(object).as_c_str(), snapshot);
                if let Err(errno) = self.timed_out.note(object, done) {
                    todo().1 = Err(errno);
                }
            }
        });
        let (_, result) = *todo();
        result
    }
}
