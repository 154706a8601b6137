// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The object map for a client that does not own the exclusive lock: the map of a snapshot, or of an image whose lock is free. Source: RBD
//! format document, sections 13.7 and 21.1.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::calls::{self, Version};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::object_map::{ObjectMap, State};
use crate::driver::rbd::format::{lock, replies};
use crate::driver::rbd::image::state::ImageState;
use crate::driver::rbd::owner::object_map::load_unlocked;
use crate::driver::rbd::owner::snapshot_maps;
use crate::errno::Errno;
use crate::host::Request;

/// How long a check of the header's version is valid. In this time no client can acquire the lock, update the map and write an object: these
/// are three changes in a row, and each reaches all replicas before the next one begins.
const VALIDITY: Duration = Duration::from_micros(200);

/// The map that was loaded last.
#[derive(Debug, Default)]
pub(super) struct UnlockedMap(Mutex<Option<Loaded>>);

#[derive(Debug, Clone)]
struct Loaded {
    map: Arc<ObjectMap>,
    /// The map is current while this value is. For an image it is the version of the header object, which changes when a client takes the
    /// lock. For a snapshot it is the overlap, which changes when a flatten gives the snapshot objects.
    version: u64,
    /// When the header last had that version.
    checked: Instant,
}

impl UnlockedMap {
    fn lock(&self) -> MutexGuard<'_, Option<Loaded>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn clear(&self) {
        *self.lock() = None;
    }

    /// Whether the loaded map of a snapshot with that overlap lacks an object.
    pub(super) fn snapshot_lacks(&self, overlap: u64, object: u64) -> bool {
        let lacks =
            |loaded: &Loaded| loaded.version == overlap && loaded.map.state(object) == Some(State::Absent);
        self.lock().as_ref().is_some_and(lacks)
    }

    /// A map that is current; `None` if the image has no valid map, or another client owns the lock. `overlap` is in bytes.
    pub(super) async fn current(
        &self,
        rq: &Request,
        state: &ImageState,
        overlap: u64,
    ) -> Result<Option<Arc<ObjectMap>>, Error> {
        let (header, last) = (state.header(), self.lock().clone());
        let Kind::Format2(id) = &header.kind else { return Ok(None) };
        if let Some(snapshot) = state.data().snapshot {
            if let Some(last) = last.filter(|last| last.version == overlap) {
                return Ok(Some(last.map));
            }
            let snapshots = state.snapshots();
            let snapshot = snapshots.iter().find(|other| other.info.id == snapshot);
            let Some(snapshot) = snapshot.filter(|_| has_map(state) == Some(true)) else { return Ok(None) };
            let map = snapshot_maps::of_snapshot(header, rq, snapshot).await?;
            return Ok(self.keep(state, map.map(Arc::new), overlap, Instant::now()));
        }
        if has_map(state) != Some(true) {
            return Ok(None);
        }
        let checked = Instant::now();
        if let Some(last) = last.as_ref().filter(|last| is_valid(last.checked, checked)) {
            return Ok(Some(Arc::clone(&last.map)));
        }
        let Some(version) = version_if_unlocked(rq, state).await? else { return Ok(None) };
        if let Some(last) = last.filter(|last| last.version == version) {
            return Ok(self.keep(state, Some(last.map), version, checked));
        }
        let map = load_unlocked(header, rq, &id.object_map(None)).await?;
        let checked = Instant::now();
        if version_if_unlocked(rq, state).await? != Some(version) {
            return Ok(None);
        }
        Ok(self.keep(state, map.map(Arc::new), version, checked))
    }

    /// Stores a map, and returns it, if it has an entry for each object.
    fn keep(
        &self,
        state: &ImageState,
        map: Option<Arc<ObjectMap>>,
        version: u64,
        checked: Instant,
    ) -> Option<Arc<ObjectMap>> {
        let map = map.filter(|map| map.len() >= state.object_count())?;
        *self.lock() = Some(Loaded { map: Arc::clone(&map), version, checked });
        Some(map)
    }
}

/// The map of the image as the cluster has it at some moment, also while another client changes it; `None` without a valid one.
///
/// # Errors
/// The cluster's; `EAGAIN` while a task has the exclusive guard.
pub(super) async fn sample(rq: &Request, state: &ImageState) -> Result<Option<ObjectMap>, Error> {
    let Kind::Format2(id) = &state.header().kind else { return Ok(None) };
    if !has_map(state).ok_or(Errno::EAGAIN)? {
        return Ok(None);
    }
    let replies = state.header().ask(rq, &[calls::get_flags(Version::Head)]).await?;
    if !replies::flags(replies.bytes(0))?.object_map_is_valid() {
        return Ok(None);
    }
    load_unlocked(state.header(), rq, &id.object_map(None)).await
}

/// Whether the image has the feature; `None` while a task has the exclusive guard.
fn has_map(state: &ImageState) -> Option<bool> {
    state.context().peek(|context| context.features.contains(Features::OBJECT_MAP))
}

/// The version of the header object, if the lock is free and the image has a valid map.
async fn version_if_unlocked(rq: &Request, state: &ImageState) -> Result<Option<u64>, Error> {
    let calls = [calls::get_flags(Version::Head), lock::get_info(), calls::get_features(true)];
    let replies = state.header().ask(rq, &calls).await?;
    let is_valid = replies::flags(replies.bytes(0))?.object_map_is_valid();
    let is_free = lock::Info::decode(replies.bytes(1))?.lockers.is_empty();
    // A client without a watch does not learn that the feature was disabled.
    let (features, _) = replies::features(replies.bytes(2))?;
    Ok((is_valid && is_free && features.contains(Features::OBJECT_MAP)).then(|| replies.version()))
}

/// Whether a check is still valid. The clocks of two processors may differ for a moment after a pause of the machine, so a check that
/// seems to lie in the future is not.
fn is_valid(checked: Instant, now: Instant) -> bool {
    now.checked_duration_since(checked).is_some_and(|age| age < VALIDITY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_of_the_header_is_valid_for_less_than_three_changes_take() {
        let checked = Instant::now();
        assert!(is_valid(checked, checked + VALIDITY / 2));
        assert!(!is_valid(checked, checked + VALIDITY));
        assert!(!is_valid(checked + VALIDITY / 2, checked));
    }
}
