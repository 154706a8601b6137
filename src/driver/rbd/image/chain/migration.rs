// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The target of a live migration, as long as it needs its source: which of its objects can be read. Source:
//! RBD format document, section 22.1.
//!
//! A deep copy writes one version of an object after the other, the oldest first. Between two of them, and
//! after a crash there, the object has the data of an old snapshot instead of the newer ones. So an object of
//! the target only counts once its copy is complete; until then the source has the right data.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::sync::{Arc, PoisonError, RwLock};

use crate::backend::rados::PoolHandle;
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Lookup;
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::calls::NO_SNAPSHOT;
use crate::driver::rbd::format::migration::{Migration, Source};
use crate::errno::Errno;
use crate::host::Request;

/// The target of a migration, at one snapshot or as it is now.
#[derive(Debug)]
pub(crate) struct MigrationTarget {
    /// The pool and the name of the target's header.
    header: (Arc<PoolHandle>, CString),
    source: Arc<Source>,
    /// The objects as they are now.
    head: DataObjects,
    /// The objects at the newest snapshot that the source has, too.
    newest: Option<DataObjects>,
    /// The objects at the snapshot that is read, if the source lacks that snapshot.
    later: Option<DataObjects>,
    /// The objects whose deep copy is known to be complete. That is final.
    copied: RwLock<Runs>,
}

/// A set of objects: the first and the last one of each run. `rbd migration execute` adds all objects of an
/// image, which may be billions.
#[derive(Debug, Default)]
struct Runs(BTreeMap<u64, u64>);

impl Runs {
    /// The first object of the run that has `object`.
    fn start_of(&self, object: u64) -> Option<u64> {
        self.0.range(..=object).next_back().filter(|(_, last)| **last >= object).map(|(first, _)| *first)
    }

    fn contains(&self, object: u64) -> bool {
        self.start_of(object).is_some()
    }

    fn insert(&mut self, object: u64) {
        if !self.contains(object) {
            let first = object.checked_sub(1).and_then(|before| self.start_of(before));
            let last = object.checked_add(1).and_then(|next| self.0.remove(&next));
            self.0.insert(first.unwrap_or(object), last.unwrap_or(object));
        }
    }
}

impl MigrationTarget {
    /// The target with that header, whose objects are read through `data`.
    ///
    /// # Errors
    /// `ENODEV` if the pool was deleted.
    pub(super) fn new(header: &Header, data: &DataObjects, source: &Arc<Source>) -> Result<Self, Errno> {
        let at = |id: Option<u64>| id.map(|id| data.at_snapshot(id)).transpose();
        Ok(Self {
            header: (Arc::clone(&header.pool), header.object.clone()),
            source: Arc::clone(source),
            head: DataObjects { snapshot: None, ..data.at_snapshot(NO_SNAPSHOT)? },
            newest: at(source.newest_snapshot())?,
            later: at(data.snapshot.filter(|id| source.original_of(*id).is_none()))?,
            copied: RwLock::default(),
        })
    }

    /// The record of the migration.
    pub(crate) fn source(&self) -> &Arc<Source> {
        &self.source
    }

    /// Whether the target still needs its source. Otherwise `rbd migration commit` may be removing the
    /// source.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(super) async fn needs_source(&self, rq: &Request) -> Result<bool, Error> {
        self.needs_source_by(Lookup { rq, pool: self.header_pool() }).await
    }

    /// The pool of the target's header.
    pub(super) fn header_pool(&self) -> &PoolHandle {
        &self.header.0
    }

    /// As [`MigrationTarget::needs_source`], with another handle of [`MigrationTarget::header_pool`].
    pub(super) async fn needs_source_by(&self, lookup: Lookup<'_>) -> Result<bool, Error> {
        let record = lookup.migration(&self.header.1).await?;
        Ok(record.as_ref().and_then(Migration::source) == Some(&self.source))
    }

    /// Whether the deep copy of an object is known to be complete.
    pub(crate) fn is_copied(&self, object: u64) -> bool {
        self.copied.read().unwrap_or_else(PoisonError::into_inner).contains(object)
    }

    /// Records that the deep copy of an object is complete, or that there is nothing to copy.
    pub(crate) fn set_copied(&self, object: u64) {
        self.copied.write().unwrap_or_else(PoisonError::into_inner).insert(object);
    }

    /// Whether a read has to call [`MigrationTarget::check_copied`] first. Without snapshots a deep copy is a
    /// single operation.
    pub(super) fn may_be_incomplete(&self, object: u64) -> bool {
        self.newest.is_some() && !self.is_copied(object)
    }

    /// Asks the cluster whether the deep copy of an object is complete, and records that. False also for some
    /// complete copies that no client has changed since; the source has the same data then.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn check_copied(&self, rq: &Request, object: u64) -> Result<bool, Errno> {
        let is_copied = match &self.newest {
            None => self.head.exists(rq, object).await?,
            Some(newest) => self.has_changed_since(rq, newest, object).await?,
        };
        if is_copied {
            self.set_copied(object);
        }
        Ok(is_copied)
    }

    /// Whether an object was changed after the snapshot `newest`. Only the last step of a deep copy does
    /// that, and the changes behind it.
    async fn has_changed_since(
        &self,
        rq: &Request,
        newest: &DataObjects,
        object: u64,
    ) -> Result<bool, Errno> {
        let version = async |rq: &Request, data: &DataObjects| data.version(rq, object).await;
        loop {
            let first = rq.join_all([newest, &self.head].into_iter().chain(&self.later), version).await;
            let first: Vec<Option<u64>> = first.into_iter().collect::<Result<_, _>>()?;
            let then = first.first().copied().flatten();
            if first.iter().all(|version| *version == then) {
                return Ok(false);
            }
            // A step of a deep copy between the answers makes them differ, too. It changes the version at
            // `newest`, which is constant otherwise.
            let differs = version(rq, &self.head).await? != then
                || match &self.later {
                    Some(later) => version(rq, later).await? != then,
                    None => false,
                };
            if version(rq, newest).await? == then {
                return Ok(differs);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_objects_make_one_run() {
        let mut runs = Runs::default();
        [3, 1, 7, 2, 0, 2, u64::MAX, 4].into_iter().for_each(|object| runs.insert(object));
        assert_eq!(Vec::from_iter(runs.0.clone()), [(0, 4), (7, 7), (u64::MAX, u64::MAX)]);
        assert_eq!(Vec::from_iter((0..9).filter(|object| runs.contains(*object))), [0, 1, 2, 3, 4, 7]);
    }
}
