// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The object map for a client that does not own the exclusive lock. Source: RBD format document,
//! sections 13.7 and 21.1.
//!
//! An owner marks an object in the stored map before it writes the object, or else flags the map as invalid
//! in the header. So a map lists the objects of all writes that were acknowledged before it was loaded, if
//! the header had one version before and after the load. While the lock is free, the map stays current as
//! long as the header keeps that version.
//!
//! No map is final, not even a snapshot's: a copyup or a deep copy adds objects, and a rebuild replaces the
//! map. An older map is still right together with the parents of its time, which have the data of the added
//! objects. So a map is dropped before the image gets other parents, and whenever another client notifies a
//! change.

use std::ffi::CStr;
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::backend::rados::ReadOp;
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::calls::{self, Version};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::object_map::{ObjectMap, State};
use crate::driver::rbd::format::{lock, replies};
use crate::driver::rbd::image::state::ImageState;
use crate::driver::rbd::owner::object_map::load_unlocked;
use crate::host::{Mutex, Request};

/// How long a map is good for the answer "data". That answer is never wrong, but it should follow the
/// discards of an owner.
const RECENT: Duration = Duration::from_secs(1);

/// The map that was loaded last.
#[derive(Debug, Default)]
pub(super) struct UnlockedMap(Mutex<Slot>);

#[derive(Debug, Default, Clone)]
struct Slot {
    loaded: Option<Loaded>,
    /// Counts the calls of [`UnlockedMap::clear`].
    generation: u64,
}

/// A map, and what the header has said after it was loaded.
#[derive(Debug, Clone)]
pub(super) struct Loaded {
    pub(super) map: Arc<ObjectMap>,
    /// Whether another client owned the lock, and so may change the map at any time.
    pub(super) is_locked: bool,
    /// The version of the header object, which changes when a client takes the lock.
    version: u64,
    /// The version of the map's object.
    map_version: u64,
    /// When the header last had its version, and the map was current.
    checked: Instant,
}

impl UnlockedMap {
    /// Drops the map, and any map that is being loaded.
    pub(super) fn clear(&self) {
        let mut slot = self.0.lock();
        *slot = Slot { loaded: None, generation: slot.generation.wrapping_add(1) };
    }

    /// The map that was loaded last. A snapshot's stays right.
    pub(super) fn last(&self) -> Option<Arc<ObjectMap>> {
        self.0.lock().loaded.as_ref().map(|loaded| Arc::clone(&loaded.map))
    }

    /// Whether the loaded map of a snapshot lacks an object.
    pub(super) fn snapshot_lacks(&self, object: u64) -> bool {
        self.0.lock().loaded.as_ref().is_some_and(|loaded| loaded.map.state(object) == Some(State::Absent))
    }

    /// The last map, unless it is old. It may lack objects that exist.
    pub(super) fn recent(&self) -> Option<Loaded> {
        self.0.lock().loaded.clone().filter(|loaded| loaded.checked.elapsed() < RECENT)
    }

    /// A map that lists the objects of all writes that were acknowledged before this call; `None` if there is
    /// no valid map. The caller's map in `wanted` is returned if that holds for the objects beside it.
    pub(super) async fn current(
        &self,
        rq: &Request,
        state: &ImageState,
        wanted: Option<(&Arc<ObjectMap>, Range<u64>)>,
    ) -> Result<Option<Arc<ObjectMap>>, Error> {
        let (header, snapshot) = (state.header(), state.data().snapshot);
        let Slot { loaded: last, generation } = self.0.lock().clone();
        let Kind::Format2(id) = &header.kind else { return Ok(None) };
        if let Some(last) = last.as_ref().filter(|_| snapshot.is_some()) {
            return Ok(Some(Arc::clone(&last.map)));
        }
        if has_map(state) != Some(true) || lacks_valid_map(state) {
            return Ok(None);
        }
        let checked = Instant::now();
        let mut version = match last {
            Some(last) if last.is_locked => {
                let wanted =
                    wanted.filter(|(map, _)| Arc::ptr_eq(map, &last.map)).map(|(_, objects)| objects);
                let agreement = compare(rq, header, &id.object_map(None), &last, wanted).await;
                if agreement == Agreement::None {
                    last.version
                } else {
                    let Some((version, _)) = version_if_usable(rq, state).await? else { return Ok(None) };
                    if version == last.version {
                        let checked = if agreement == Agreement::Whole { checked } else { last.checked };
                        return Ok(self.keep(state, generation, Loaded { checked, ..last }));
                    }
                    version
                }
            }
            last => {
                let Some((version, _)) = version_if_usable(rq, state).await? else { return Ok(None) };
                if let Some(last) = last.filter(|last| last.version == version) {
                    return Ok(self.keep(state, generation, Loaded { checked, ..last }));
                }
                version
            }
        };
        // An owner changes the header now and then, for its timestamps.
        for _ in 0..2 {
            let Some((map, map_version)) = load_unlocked(header, rq, &id.object_map(snapshot)).await? else {
                break;
            };
            let checked = Instant::now();
            let Some((after, is_locked)) = version_if_usable(rq, state).await? else { break };
            if mem::replace(&mut version, after) == after {
                return Ok(self.keep(
                    state,
                    generation,
                    Loaded { map: Arc::new(map), is_locked, version, map_version, checked },
                ));
            }
        }
        self.clear();
        Ok(None)
    }

    /// Returns a map if it has an entry for each object, and stores it unless the slot was cleared since
    /// `generation`.
    fn keep(&self, state: &ImageState, generation: u64, loaded: Loaded) -> Option<Arc<ObjectMap>> {
        let map = Some(Arc::clone(&loaded.map)).filter(|map| map.len() >= state.object_count())?;
        let mut slot = self.0.lock();
        if slot.generation == generation {
            slot.loaded = Some(loaded);
        }
        Some(map)
    }
}

/// How much of a loaded map agrees with the stored one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Agreement {
    None,
    Wanted,
    Whole,
}

/// Compares a loaded map with the stored one, without moving the whole map. After an error a load follows,
/// which deals with it.
// DIVERGES: block status beside an owner loads the map once; librbd loads it for each query.
// Test: `rbd_status_beside_an_owner_loads_the_map_once`.
async fn compare(
    rq: &Request,
    header: &Header,
    object: &CStr,
    loaded: &Loaded,
    wanted: Option<Range<u64>>,
) -> Agreement {
    let read = async |(offset, length)| {
        header.pool.ask(rq, object, ReadOp::new().ok()?.read_from(offset, length)).await.ok()
    };
    if read((0, 1)).await.is_some_and(|replies| replies.version() == loaded.map_version) {
        return Agreement::Whole;
    }
    match wanted.map(|objects| loaded.map.stored(&objects)).filter(|(_, bytes)| !bytes.is_empty()) {
        Some((at, bytes)) if read((at, bytes.len())).await.is_some_and(|now| now.bytes(0) == bytes) => {
            Agreement::Wanted
        }
        _ => Agreement::None,
    }
}

/// Whether the header, as it was last read, shows that the image or the open snapshot has no valid object
/// map.
pub(super) fn lacks_valid_map(state: &ImageState) -> bool {
    let is_flagged = match state.data().snapshot {
        Some(id) => {
            state.snapshots().iter().any(|other| other.info.id == id && !other.flags.object_map_is_valid())
        }
        None => state.context().peek(|context| !context.flags.object_map_is_valid()) == Some(true),
    };
    is_flagged || has_map(state) == Some(false)
}

/// Whether the image has the feature; `None` while a task has the exclusive guard.
fn has_map(state: &ImageState) -> Option<bool> {
    state.context().peek(|context| context.features.contains(Features::OBJECT_MAP))
}

/// The version of the header object, and whether an owner may change the map; `None` unless the image or the
/// snapshot has a valid map.
async fn version_if_usable(rq: &Request, state: &ImageState) -> Result<Option<(u64, bool)>, Error> {
    let snapshot = state.data().snapshot;
    let flags = calls::get_flags(snapshot.map_or(Version::Head, Version::Snapshot));
    let calls = [flags, lock::get_info(), calls::get_features(true)];
    let replies = state.header().ask(rq, &calls).await?;
    let is_valid = replies::flags(replies.bytes(0))?.object_map_is_valid();
    let is_locked = snapshot.is_none() && !lock::Info::decode(replies.bytes(1))?.lockers.is_empty();
    // A client without a watch does not learn that the feature was disabled.
    let (features, _) = replies::features(replies.bytes(2))?;
    Ok((is_valid && features.contains(Features::OBJECT_MAP)).then(|| (replies.version(), is_locked)))
}
