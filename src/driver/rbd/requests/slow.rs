// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The objects of an image whose operations were slow lately, some that were fast at the same time, and which
//! of them a monitor is asked about. No I/O.
//!
//! `qemu-block-rs top` compares the OSDs of the two sets. So no choice here depends on where an object is.
//! When a cluster is slow, all its clients ask at once. So an image has a small budget of look-ups, and asks
//! hardly anything unless some operations are fast.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::ffi::CStr;

use crate::driver::rbd::cluster::placement::{Address, Placement};
use crate::host::stats::{SlowOperation, Stats};

/// All times are nanoseconds of `clock::coarse`.
const SECOND: u64 = 1_000_000_000;
/// An operation is slow if it has a quarter of the worst latency of its round, and this much. It is fast if
/// it has an eighth at most.
const LEAST_SLOW: u64 = SECOND / 50;
/// The worst latency counts up to this limit, so that a stuck operation makes no slow one look fast.
const WORST: u64 = 2 * SECOND;
/// A round counts if its slow operations have taken this long together. An operation that takes this long
/// alone needs no fast one beside it.
const TROUBLE: u64 = SECOND / 5;
/// How many objects a round adds, of slow and fast reads and writes each. One hiccup delays many operations,
/// and must not weigh as many.
const NEW_PER_ROUND: usize = 3;
/// How long an object is kept after its last operation, and how many slow and fast ones each: before the
/// look-up, and after it.
const KEPT: [(u64, usize); 2] = [(12 * SECOND, 20), (120 * SECOND, 24)];
/// How long an answer is valid.
const VALID: u64 = 300 * SECOND;
/// The budget: so many look-ups at once, and then one in each period.
const BURST: u64 = 32;
const PERIOD: u64 = 4 * SECOND;
/// How many look-ups begin together.
const BATCH: usize = 12;
/// How many objects are looked up while none is fast.
const WITHOUT_FAST: usize = 2;
/// The object that has waited longest is looked up again after this time, as OSDs may have gone down since.
/// So its answer is never much older.
const AGAIN: u64 = 5 * SECOND;
/// The least time between two look-ups for the log.
const LOG_PERIOD: u64 = 300 * SECOND;

/// An operation on an object.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(crate) struct Observation {
    pub(crate) address: Address,
    /// When it ended, or else the time of the search.
    pub(crate) seen: u64,
    pub(crate) latency: u64,
    pub(crate) has_change: bool,
    /// Whether a read of the object needs no other OSD than the primary.
    pub(crate) needs_only_primary: bool,
    pub(crate) is_answered: bool,
    /// Whether it is one of the watchdog's samples, which are the same few objects in each round.
    pub(crate) is_sample: bool,
}

impl Observation {
    /// A sample that was sent and answered at these times.
    pub(crate) fn sample(address: Address, sent: u64, seen: u64) -> Self {
        let latency = seen.saturating_sub(sent);
        Self {
            address,
            seen,
            latency,
            has_change: false,
            needs_only_primary: true,
            is_answered: true,
            is_sample: true,
        }
    }

    /// Whether this operation was in flight for all the time of `other`.
    fn spans(&self, other: &Self) -> bool {
        other.seen <= self.seen
            && self.seen.saturating_sub(self.latency) <= other.seen.saturating_sub(other.latency)
    }

    /// Whether it has needed only the primary OSD, and so tells more than one that has needed all.
    fn tells_one_osd(&self) -> bool {
        self.needs_only_primary && !self.has_change
    }
}

#[derive(Debug)]
struct Entry {
    last: Observation,
    is_slow: bool,
    is_held_back: bool,
    /// When the object was last looked up.
    asked: Option<u64>,
    placement: Option<Placement>,
}

impl Entry {
    fn shown(&self, now: u64) -> SlowOperation<'_> {
        let Observation { seen, latency, has_change, is_answered, .. } = self.last;
        let (group, osds) =
            self.placement.as_ref().map_or(("", &[][..]), |found| (&found.group, &found.osds));
        let is_inactive = self.placement.as_ref().is_some_and(|found| found.is_inactive)
            && self.asked.is_some_and(|asked| now.saturating_sub(asked) <= 3 * AGAIN);
        let (kind, suspects) = match () {
            () if self.is_held_back => ("held-back", &[][..]),
            () if is_inactive && !is_answered => ("inactive", &[][..]),
            () if has_change => ("write", osds),
            () if self.last.tells_one_osd() => ("read", osds.get(..1).unwrap_or_default()),
            () => ("read", osds),
        };
        let object = self.last.address.object.to_str().unwrap_or("?");
        SlowOperation { seen, latency, kind, object, group, osds, suspects }
    }
}

/// The slow objects of an image, and the fast ones.
#[derive(Debug, Default)]
pub(crate) struct SlowObjects {
    entries: Vec<Entry>,
    /// When the budget is whole again.
    refilled: u64,
    /// When an object was last looked up for the log.
    asked_for_log: Option<u64>,
}

impl SlowObjects {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds the operations of one round. Returns whether the next round should have fast ones, too.
    pub(crate) fn add(&mut self, round: Vec<Observation>) -> bool {
        self.entries.iter_mut().for_each(|entry| entry.last.is_answered = true);
        let worst = round.iter().map(|one| one.latency).max().unwrap_or(0).min(WORST);
        let (mut slow, mut fast): (Vec<_>, Vec<_>) =
            round.into_iter().partition(|one| one.latency >= LEAST_SLOW.max(worst / 4));
        if slow.iter().map(|one| one.latency).fold(0, u64::saturating_add) < TROUBLE {
            return false;
        }
        slow.sort_by_key(|one| Reverse(one.latency));
        fast.retain(|one| {
            one.is_answered && one.latency <= worst / 8 && slow.iter().any(|long| long.spans(one))
        });
        if worst < TROUBLE && fast.is_empty() {
            return true;
        }
        // A read waits behind a change of its object, and so tells as little about the primary OSD.
        let changed: HashSet<_> =
            slow.iter().filter(|one| one.has_change).map(|one| one.address.clone()).collect();
        slow.iter_mut().for_each(|one| one.has_change = changed.contains(&one.address));
        let mut known = HashSet::new();
        for (is_slow, operations) in [(true, slow), (false, fast)] {
            let (mut reads, mut changes) = (NEW_PER_ROUND, NEW_PER_ROUND);
            for one in operations.into_iter().filter(|one| known.insert(one.address.clone())) {
                let room = if one.has_change { &mut changes } else { &mut reads };
                self.add_one(one, is_slow, room);
            }
        }
        true
    }

    /// `room`: how many more objects may be new.
    fn add_one(&mut self, last: Observation, is_slow: bool, room: &mut usize) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.last.address == last.address) {
            // An OSD that hangs again and again is fast in between.
            if is_slow || !entry.is_slow || last.seen.saturating_sub(entry.last.seen) > KEPT[0].0 {
                entry.is_held_back &= last.has_change && !last.is_answered;
                (entry.last, entry.is_slow) = (last, is_slow);
            }
        } else if *room > 0 || last.is_sample {
            *room = room.saturating_sub((!last.is_sample).into());
            self.entries.push(Entry { last, is_slow, is_held_back: false, asked: None, placement: None });
        }
    }

    /// Records that librados holds the changes of an object back, so no OSD is to blame.
    pub(crate) fn set_held_back(&mut self, object: &CStr) {
        self.entries
            .iter_mut()
            .filter(|entry| *entry.last.address.object == *object)
            .for_each(|entry| entry.is_held_back = true);
    }

    /// Forgets what is old or too much, and puts the newest objects first.
    pub(crate) fn prune(&mut self, now: u64) {
        self.entries.sort_by_key(|entry| Reverse((entry.last.seen, entry.last.latency)));
        let mut counts = [[0_usize; 2]; 2];
        self.entries.retain_mut(|entry| {
            // The cluster may have moved the object.
            if entry.asked.take_if(|asked| now.saturating_sub(*asked) > VALID).is_some() {
                entry.placement = None;
            }
            let ([slow, fast], [before, after]) = (&mut counts, KEPT);
            let [unplaced, placed] = if entry.is_slow { slow } else { fast };
            let (count, (time, most)) =
                if entry.asked.is_some() { (placed, after) } else { (unplaced, before) };
            *count = count.saturating_add(1);
            *count <= most && now.saturating_sub(entry.last.seen) <= time
        });
    }

    /// The objects that are to be looked up now. They count as asked about.
    pub(crate) fn take_due(&mut self, now: u64) -> Vec<Address> {
        let mut due = Vec::new();
        while due.len() < BATCH && self.refilled.saturating_sub(now) <= (BURST - 1) * PERIOD {
            let Some(entry) = self.most_telling(now).and_then(|index| self.entries.get_mut(index)) else {
                break;
            };
            entry.asked = Some(now);
            due.push(entry.last.address.clone());
            self.refilled = self.refilled.max(now).saturating_add(PERIOD);
        }
        due
    }

    /// The object that has waited longest, unless the log has had a look-up lately. It counts as asked about.
    pub(crate) fn take_due_for_log(&mut self, now: u64) -> Option<Address> {
        if self.asked_for_log.is_some_and(|asked| now.saturating_sub(asked) < LOG_PERIOD) {
            return None;
        }
        let index = self.longest_waiting()?.0;
        let entry = self.entries.get_mut(index)?;
        (entry.asked, self.asked_for_log) = (Some(now), Some(now));
        Some(entry.last.address.clone())
    }

    /// Whether the object that has waited longest has too few OSDs, which needs no comparison with other
    /// objects.
    pub(crate) fn waits_for_inactive_group(&self) -> bool {
        self.longest_waiting()
            .and_then(|(_, entry)| entry.placement.as_ref())
            .is_some_and(|found| found.is_inactive)
    }

    /// The entry whose operation has waited longest for an OSD, and its index. In a tie, one that was looked
    /// up.
    fn longest_waiting(&self) -> Option<(usize, &Entry)> {
        let waiting = self
            .entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| !entry.is_held_back && !entry.last.is_answered);
        waiting.max_by_key(|(_, entry)| (entry.last.latency, entry.asked.is_some()))
    }

    /// The index of the object whose look-up tells most.
    fn most_telling(&self, now: u64) -> Option<usize> {
        let all = || self.entries.iter().enumerate().filter(|(_, entry)| !entry.is_held_back);
        let oldest = self.longest_waiting();
        if let Some((index, _)) =
            oldest.filter(|(_, entry)| entry.asked.is_none_or(|asked| now.saturating_sub(asked) >= AGAIN))
        {
            return Some(index);
        }
        let side = |is_slow| all().filter(move |(_, entry)| entry.is_slow == is_slow);
        let recent =
            |is_slow| side(is_slow).filter(|(_, entry)| now.saturating_sub(entry.last.seen) <= KEPT[0].0);
        let placed = |is_slow| recent(is_slow).filter(|(_, entry)| entry.asked.is_some()).count();
        let next = |is_slow| {
            let unplaced = side(is_slow).filter(|(_, entry)| entry.asked.is_none());
            unplaced.min_by_key(|(_, entry)| !entry.last.tells_one_osd()).map(|(index, _)| index)
        };
        if recent(false).next().is_none() {
            return next(true)
                .filter(|_| side(true).filter(|(_, entry)| entry.asked.is_some()).count() < WITHOUT_FAST);
        }
        let wants_slow = placed(true) <= placed(false);
        next(wants_slow).or_else(|| next(!wants_slow))
    }

    /// Records the answer of a look-up.
    pub(crate) fn set_placement(&mut self, address: &Address, placement: Placement) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.last.address == *address) {
            entry.placement = Some(placement);
        }
    }

    /// The object that has waited longest, which is looked up first, and its placement if that is known.
    pub(crate) fn longest_waiting_object(&self) -> Option<(&CStr, Option<&Placement>)> {
        self.longest_waiting().map(|(_, entry)| (&*entry.last.address.object, entry.placement.as_ref()))
    }

    /// Shows the objects in the node's statistics: first those that are held back or were looked up, and the
    /// newest first.
    pub(crate) fn publish(&self, stats: &Stats, now: u64) {
        for is_slow in [true, false] {
            let mut side: Vec<_> = self.entries.iter().filter(|entry| entry.is_slow == is_slow).collect();
            side.sort_by_key(|entry| entry.placement.is_none() && !entry.is_held_back);
            stats.set_operations(is_slow, side.iter().map(|entry| entry.shown(now)));
        }
    }
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use super::*;

    const MILLISECOND: u64 = SECOND / 1000;

    /// How many look-ups there are in each second, if each one has reads of new objects with these latencies
    /// in milliseconds.
    fn look_ups(seconds: usize, latencies: &[u64]) -> Vec<usize> {
        let (mut objects, mut numbers, mut now) = (SlowObjects::default(), 0.., 1000 * SECOND);
        let round = |_| {
            now += SECOND;
            let read = |(latency, number)| Observation {
                is_sample: false,
                ..Observation::sample(Address::numbered(number), now - latency * MILLISECOND, now)
            };
            objects.add(latencies.iter().zip(&mut numbers).map(read).collect());
            objects.prune(now);
            objects.take_due(now).len()
        };
        (0..seconds).map(round).collect()
    }

    #[test]
    fn operations_that_are_slow_only_in_comparison_are_looked_up_with_fast_ones() {
        assert_eq!(look_ups(2, &[[30; 10], [1; 10]].concat()), [6, 6]);
    }

    #[test]
    fn even_latencies_and_rare_outliers_are_not_looked_up() {
        assert_eq!([look_ups(3, &[30; 20]), look_ups(3, &[100, 1, 1])], [[0; 3]; 2]);
    }

    #[test]
    fn cluster_that_is_slow_as_a_whole_gets_two_look_ups_in_two_minutes() {
        assert_eq!(look_ups(120, &[500; 20]).iter().sum::<usize>(), 2);
    }

    #[test]
    fn object_that_was_looked_up_for_the_log_stays_the_first_of_many_with_the_same_latency() {
        let (mut objects, begun) = (SlowObjects::default(), 1000 * SECOND);
        let wait = |objects: &mut SlowObjects, now| {
            let read = |number| Observation {
                is_sample: false,
                is_answered: false,
                ..Observation::sample(Address::numbered(number), begun, now)
            };
            objects.add((0..32).map(read).collect());
            objects.prune(now);
        };
        (1..20).for_each(|seconds| wait(&mut objects, begun + seconds * SECOND));
        let asked = objects.take_due_for_log(begun + 19 * SECOND).unwrap();
        wait(&mut objects, begun + 20 * SECOND);
        assert_eq!(objects.longest_waiting_object().unwrap().0, &*asked.object);
    }

    #[test]
    fn lasting_trouble_gets_one_look_up_in_four_seconds() {
        let counts = look_ups(220, &[[300; 10], [1; 10]].concat());
        assert_eq!(counts.iter().skip(20).sum::<usize>(), 50);
    }
}
