// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The objects of an image whose operations were slow lately, and which of them a monitor is asked about. No I/O.
//!
//! When a whole cluster is slow, all its clients ask at once. So an image has a small budget of look-ups.

use std::cmp::Reverse;
use std::ffi::CStr;

use crate::backend::rados::{Effect, Slow};
use crate::driver::rbd::cluster::placement::{Address, Placement};
use crate::host::stats::{SlowOperation, Stats, SLOW_OPERATIONS};

/// All times are nanoseconds of `clock::coarse`.
const SECOND: u64 = 1_000_000_000;
/// How long an object is kept after its last slow operation; and how long if it was looked up.
const KEPT: u64 = 12 * SECOND;
const KEPT_IF_PLACED: u64 = 60 * SECOND;
/// The budget: so many look-ups at once, and then one in each period.
const BURST: u64 = 8;
const PERIOD: u64 = 10 * SECOND;
/// The part of the budget that writes can't use. A slow read names one OSD, and a slow write all OSDs of its placement group.
const RESERVE: u64 = 4;
/// How many look-ups begin together. The rest of the budget is left for later operations, which may tell more.
const BATCH: usize = 2;
/// From this latency on an operation may get the log's line about a stall, and so is looked up first.
const STUCK: u64 = 5 * SECOND;

#[derive(Debug)]
struct Entry {
    address: Address,
    seen: u64,
    latency: u64,
    /// Whether a change was slow. A read waits behind it, so that read tells nothing about the primary OSD.
    has_change: bool,
    /// Whether reads of the object need no other OSD than the primary.
    reads_from_primary: bool,
    is_held_back: bool,
    /// When the object was looked up, and the answer.
    placement: Option<(u64, Option<Placement>)>,
}

impl Entry {
    fn blames_primary(&self) -> bool {
        self.reads_from_primary && !self.has_change
    }

    fn placement(&self) -> Option<&Placement> {
        self.placement.as_ref()?.1.as_ref()
    }
}

/// The slow objects of an image.
#[derive(Debug, Default)]
pub(crate) struct SlowObjects {
    entries: Vec<Entry>,
    /// When the budget is whole again.
    refilled: u64,
}

impl SlowObjects {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds an operation on the object at `address`. `reads_from_primary` is false for erasure coding, and for reads from replicas.
    pub(crate) fn add(&mut self, address: Address, operation: &Slow, reads_from_primary: bool) {
        let (seen, latency, has_change) =
            (operation.seen, operation.latency, operation.effect == Effect::Change);
        match self.entries.iter_mut().find(|entry| entry.address == address) {
            // An object that is slow again and again shows its recent latency.
            Some(entry) if seen.saturating_sub(entry.seen) > SECOND / 2 => {
                (entry.seen, entry.latency, entry.has_change) = (seen, latency, has_change);
                entry.is_held_back &= has_change;
            }
            Some(entry) => {
                (entry.seen, entry.latency) = (entry.seen.max(seen), entry.latency.max(latency));
                entry.has_change |= has_change;
            }
            None => self.entries.push(Entry {
                address,
                seen,
                latency,
                has_change,
                reads_from_primary,
                is_held_back: false,
                placement: None,
            }),
        }
    }

    /// Records that librados holds the changes of an object back, so no OSD is to blame.
    pub(crate) fn set_held_back(&mut self, object: &CStr) {
        self.entries
            .iter_mut()
            .filter(|entry| *entry.address.object == *object)
            .for_each(|entry| entry.is_held_back = true);
    }

    /// Forgets what is old or too much, and puts the objects that tell most first.
    pub(crate) fn prune(&mut self, now: u64) {
        for entry in &mut self.entries {
            // The cluster may have moved the object.
            entry.placement.take_if(|(asked, _)| now.saturating_sub(*asked) > KEPT_IF_PLACED);
        }
        self.entries.retain(|entry| entry.placement().is_some() || now.saturating_sub(entry.seen) <= KEPT);
        self.entries.sort_by_key(|entry| {
            Reverse((
                entry.placement.is_some(),
                entry.latency >= STUCK,
                entry.latency < STUCK && entry.blames_primary(),
                entry.latency,
            ))
        });
        self.entries.truncate(SLOW_OPERATIONS);
    }

    /// Whether a slow read would tell more than is known: only writes are slow, and the budget allows the look-up of a read.
    pub(crate) fn lacks_reads(&self, now: u64) -> bool {
        let is_write = |entry: &Entry| entry.has_change && entry.reads_from_primary && !entry.is_held_back;
        self.entries.iter().any(is_write)
            && !self.entries.iter().any(Entry::blames_primary)
            && self.refilled.saturating_sub(now) <= (BURST - 1) * PERIOD
    }

    /// The objects that are to be looked up now. They count as asked about.
    pub(crate) fn take_due(&mut self, now: u64) -> Vec<Address> {
        let unplaced =
            self.entries.iter_mut().filter(|entry| entry.placement.is_none() && !entry.is_held_back);
        let mut due = Vec::new();
        for entry in unplaced.take(BATCH) {
            let tells_much = entry.blames_primary() || entry.latency >= STUCK;
            let most_used = if tells_much { (BURST - 1) * PERIOD } else { (BURST - RESERVE - 1) * PERIOD };
            if self.refilled.saturating_sub(now) > most_used {
                break;
            }
            self.refilled = self.refilled.max(now).saturating_add(PERIOD);
            entry.placement = Some((now, None));
            due.push(entry.address.clone());
        }
        due
    }

    /// Records the answer of a look-up.
    pub(crate) fn set_placement(&mut self, address: &Address, placement: Placement) {
        let entry = self.entries.iter_mut().find(|entry| entry.address == *address);
        if let Some((_, answer)) = entry.and_then(|entry| entry.placement.as_mut()) {
            *answer = Some(placement);
        }
    }

    /// Where an object is, if it was looked up.
    pub(crate) fn placement(&self, object: &CStr) -> Option<&Placement> {
        self.entries.iter().find(|entry| *entry.address.object == *object)?.placement()
    }

    /// Shows the objects in the node's statistics.
    pub(crate) fn publish(&self, stats: &Stats) {
        stats.set_slow(self.entries.iter().map(|entry| {
            let (group, osds) = entry.placement().map_or(("", &[][..]), |found| (&found.group, &found.osds));
            let (kind, suspects) = match entry {
                Entry { is_held_back: true, .. } => ("held-back", &[][..]),
                Entry { has_change: true, .. } => ("write", osds),
                Entry { reads_from_primary: false, .. } => ("read", osds),
                _ => ("read", osds.get(..1).unwrap_or_default()),
            };
            let object = entry.address.object.to_str().unwrap_or("?");
            SlowOperation { seen: entry.seen, latency: entry.latency, kind, object, group, osds, suspects }
        }));
    }
}
