// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a node remembers of a *walk*: a job's queries for block status, at rising offsets. No I/O.
//!
//! | remembered | answers a query | because |
//! | --- | --- | --- |
//! | data | yes | "data" is never wrong |
//! | a hole that was found ahead of the walk | never | another client may have written there since |
//! | the rest of the hole of the last query | during a backup, for [`HOLE_AGE`] | see [`Walk::recall`] |
//!
//! A walk ends with a query that doesn't lie behind the last one, with a pause, and with any change of the
//! file by this process. The next walk knows nothing, so it sees all discards.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::backend::gfapi::Target;
use crate::range::ByteRange;

/// A longer time between two queries ends a walk.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a backup gets the rest of a hole from memory.
const HOLE_AGE: Duration = Duration::from_millis(50);
/// The most searches at a time. Two of them find extents as quickly as the walk passes them.
const PROBES: usize = 4;
/// How many extents and holes are searched ahead: for each extent that the walk has passed, and at most.
const LEAD: (usize, usize) = (16, 128);
/// The most extents that are expected between two concurrent searches. Each such gap wastes one search.
const MAX_GAP: i64 = 8;

/// The data or the hole that begins at an offset, with its end offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    Data(i64),
    /// [`i64::MAX`] if the hole reaches to the end of the file, or the offset is beyond the end.
    Hole(i64),
}

impl Extent {
    fn end(self) -> i64 {
        match self {
            Self::Data(end) | Self::Hole(end) => end,
        }
    }
}

/// A query for block status.
#[derive(Debug, Clone, Copy)]
pub(super) struct Query {
    pub(super) range: ByteRange,
    /// [`File::changes`](crate::backend::gfapi::File::changes) before any search for the query.
    pub(super) changes: u64,
    /// Whether a backup of the node runs.
    pub(super) is_in_backup: bool,
}

/// A search ahead of the walk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Probe {
    pub(super) offset: i64,
    pub(super) target: Target,
}

/// The last query of a walk, and its answer.
#[derive(Debug, Clone, Copy)]
struct Step {
    query: Query,
    extent: Extent,
    /// When the query was answered, and when the last answer came from the bricks.
    answered: Instant,
    searched: Instant,
}

/// The present walk of a node.
#[derive(Debug, Default)]
pub(super) struct Walk {
    /// Tells the results for this walk from those for an earlier one.
    number: u64,
    last: Option<Step>,
    /// What was found from the last query on, by offset. Entries may overlap. An empty hole says that its
    /// offset has data.
    found: BTreeMap<i64, Extent>,
    /// How many extents of data the walk has passed, and the end of the last one.
    passed: (usize, i64),
    /// The usual distance between the last extents, in bytes; 0 until two are known.
    distance: i64,
    /// A search ahead has failed.
    has_failed: bool,
}

impl Walk {
    /// Ends the walk.
    pub(super) fn end(&mut self) {
        *self = Self { number: self.number.wrapping_add(1), ..Self::default() };
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Begins a query. Returns its answer if it needs no search.
    // DIVERGES: a backup gets the rest of a hole from memory. QEMU asks for it MiB by MiB, and the C driver
    // searches each time. The hole was found after the backup had begun, and a backup must have no later
    // write. Test: `block_status_in_a_backup_searches_a_hole_once`.
    pub(super) fn recall(&mut self, query: Query, now: Instant) -> Option<Extent> {
        let offset = query.range.offset();
        let continues = |last: &Step| {
            offset > last.query.range.offset()
                && query.changes == last.query.changes
                && now.saturating_duration_since(last.answered) < PAUSE
        };
        let Some(last) = self.last.filter(continues) else {
            self.end();
            return None;
        };
        let is_rest_of_hole = matches!(last.extent, Extent::Hole(end) if offset < end)
            && offset == last.query.range.end()
            && query.is_in_backup
            && last.query.is_in_backup
            && now.saturating_duration_since(last.searched) < HOLE_AGE;
        let extent = if is_rest_of_hole {
            last.extent
        } else {
            self.before(offset).filter(|extent| matches!(extent, Extent::Data(end) if offset < *end))?
        };
        self.advance(Step { query, extent, answered: now, ..last });
        Some(extent)
    }

    /// Records the answer of the bricks to a query of the walk `number`.
    pub(super) fn record(&mut self, number: u64, query: Query, extent: Extent, now: Instant) {
        if number == self.number {
            self.found.insert(query.range.offset(), extent);
            self.advance(Step { query, extent, answered: now, searched: now });
        }
    }

    fn advance(&mut self, step: Step) {
        let (offset, (count, last_end)) = (step.query.range.offset(), self.passed);
        // A reader that jumps has no use for what lies between its queries.
        let is_adjacent = self.last.is_none_or(|last| offset <= last.extent.end());
        if matches!(step.extent, Extent::Data(end) if is_adjacent && end > last_end) {
            let distance = if count == 0 { 0 } else { step.extent.end().saturating_sub(last_end) };
            self.passed = (count.saturating_add(1), step.extent.end());
            self.distance = match self.distance {
                0 => distance,
                // One large hole says little about the next extents.
                old => old.saturating_sub(old / 4).saturating_add((distance / 4).min(old)),
            };
        }
        while self.found.range(..=offset).nth(1).is_some() {
            self.found.pop_first();
        }
        self.last = Some(step);
    }

    /// The last entry that begins at `offset` or earlier.
    fn before(&self, offset: i64) -> Option<Extent> {
        self.found.range(..=offset).next_back().map(|(_, extent)| *extent)
    }

    /// Whether it is time to begin to search ahead in a file of this length.
    pub(super) fn needs_probes(&self, length: i64) -> bool {
        !self.probes_within(self.lead() / 2, length).is_empty()
    }

    /// The next concurrent searches in a file of this length; none if enough is known.
    pub(super) fn probes(&self, length: i64) -> Vec<Probe> {
        self.probes_within(self.lead(), length)
    }

    fn lead(&self) -> usize {
        self.passed.0.saturating_mul(LEAD.0).min(LEAD.1)
    }

    /// Searches for the first unknown ranges, unless `lead` entries come before them.
    fn probes_within(&self, mut lead: usize, length: i64) -> Vec<Probe> {
        let mut probes = Vec::new();
        let Some(last) = self.last.filter(|_| self.distance > 0 && !self.has_failed) else { return probes };
        let mut offset = last.extent.end();
        while offset < length && lead > 0 && probes.len() < PROBES {
            match self.before(offset) {
                Some(known) if known.end() > offset => (offset, lead) = (known.end(), lead.saturating_sub(1)),
                before => {
                    let target =
                        if before == Some(Extent::Hole(offset)) { Target::Hole } else { Target::Data };
                    probes.push(Probe { offset, target });
                    let next = self.found.range(offset.saturating_add(1)..).next();
                    // One search at a time has to cross the gap before the walk arrives, at half its speed.
                    let gap = (offset.saturating_sub(last.extent.end()) / 2)
                        .clamp((self.distance / 2).max(1), self.distance.saturating_mul(MAX_GAP));
                    offset = offset.saturating_add(gap).min(next.map_or(length, |(start, _)| *start));
                }
            }
        }
        probes
    }

    /// Records what a search ahead of the walk `number` has found: the offset of its target, or nothing.
    pub(super) fn record_probe(&mut self, number: u64, Probe { offset, target }: Probe, found: Option<i64>) {
        if number != self.number {
            return;
        }
        let extent = match target {
            Target::Data => found.filter(|data| *data >= offset).map(Extent::Hole),
            Target::Hole => found.filter(|hole| *hole > offset).map(Extent::Data),
        };
        self.has_failed |= extent.is_none();
        self.found.extend(extent.map(|extent| (offset, extent)));
    }
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KIB: i64 = 1 << 10;

    /// A file, as the ends of its holes and its data in turn.
    struct Disk(Vec<i64>);

    impl Disk {
        fn of(lengths: impl IntoIterator<Item = i64>) -> Self {
            let ends = lengths.into_iter().scan(0, |end, length| {
                *end += length * KIB;
                Some(*end)
            });
            Self(ends.collect())
        }

        fn length(&self) -> i64 {
            *self.0.last().unwrap()
        }

        fn at(&self, offset: i64) -> Extent {
            let index = self.0.partition_point(|end| *end <= offset);
            let kind = if index % 2 == 0 { Extent::Hole } else { Extent::Data };
            kind(*self.0.get(index).unwrap())
        }

        fn seek(&self, Probe { offset, target }: Probe) -> i64 {
            match (self.at(offset), target) {
                (Extent::Hole(end), Target::Data) | (Extent::Data(end), Target::Hole) => end,
                _ => offset,
            }
        }

        /// Walks through the file, with one round of searches ahead beside each search of the walk. Returns
        /// the searches of the walk, and those ahead.
        fn walk(&self) -> (usize, usize) {
            let (mut walk, now, mut offset, mut counts) = (Walk::default(), Instant::now(), 0, (0, 0));
            while offset < self.length() {
                let (query, extent) = (query(offset, self.length() - offset), self.at(offset));
                if let Some(recalled) = walk.recall(query, now) {
                    assert_eq!(recalled, extent);
                    assert!(matches!(recalled, Extent::Data(_)));
                } else {
                    let probes = walk.probes(self.length());
                    counts = (counts.0 + 1, counts.1 + probes.len());
                    for probe in probes {
                        walk.record_probe(walk.number(), probe, Some(self.seek(probe)));
                    }
                    walk.record(walk.number(), query, extent, now);
                }
                assert!(walk.found.len() <= 4 * LEAD.1);
                offset = extent.end();
            }
            counts
        }
    }

    fn query(offset: i64, bytes: i64) -> Query {
        Query { range: ByteRange::new(offset, bytes).unwrap(), changes: 0, is_in_backup: false }
    }

    fn in_backup(offset: i64) -> Query {
        Query { is_in_backup: true, ..query(offset, KIB) }
    }

    /// A walk whose first query has had this answer.
    fn after(first: Query, extent: Extent, now: Instant) -> Walk {
        let mut walk = Walk::default();
        walk.record(walk.number(), first, extent, now);
        walk
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn walk_gets_exact_extents_and_never_a_hole_from_memory(
            lengths in prop::collection::vec(prop_oneof![9 => 1..100_i64, 1 => 1..1_000_000_i64], 1..1000),
        ) {
            let (_, ahead) = Disk::of(lengths.iter().copied()).walk();
            prop_assert!(ahead <= 2 * lengths.len() + LEAD.1);
        }
    }

    #[test]
    fn walk_waits_for_one_search_for_each_extent() {
        let (own, ahead) = Disk::of((0..1000).flat_map(|n| [1 + n * 7919 % 14_000, 128])).walk();
        assert!(own < 1010 && ahead < 2300, "{own} and {ahead}");
    }

    #[test]
    fn rest_of_a_hole_is_only_for_the_next_query_of_a_backup() {
        let (now, hole) = (Instant::now(), Extent::Hole(4 * KIB));
        let recall = |first, second, age| after(first, hole, now).recall(second, now + age);
        assert_eq!(recall(in_backup(0), in_backup(KIB), HOLE_AGE / 2), Some(hole));
        assert_eq!(recall(in_backup(0), in_backup(KIB), HOLE_AGE), None);
        for (first, second) in [
            (query(0, KIB), in_backup(KIB)),
            (in_backup(0), query(KIB, KIB)),
            (in_backup(0), in_backup(0)),
            (in_backup(0), in_backup(2 * KIB)),
            (in_backup(3 * KIB), in_backup(4 * KIB)),
            (in_backup(0), Query { changes: 1, ..in_backup(KIB) }),
        ] {
            assert_eq!(recall(first, second, Duration::ZERO), None, "{first:?}, {second:?}");
        }
    }

    #[test]
    fn use_of_a_hole_does_not_renew_it() {
        let now = Instant::now();
        let mut walk = after(in_backup(0), Extent::Hole(i64::MAX), now);
        assert!(walk.recall(in_backup(KIB), now + HOLE_AGE / 2).is_some());
        assert_eq!(walk.recall(in_backup(2 * KIB), now + HOLE_AGE), None);
    }

    #[test]
    fn data_is_forgotten_after_a_pause_or_a_step_back() {
        let (now, data) = (Instant::now(), Extent::Data(4 * KIB));
        let recall = |offset, age| after(query(KIB, KIB), data, now).recall(query(offset, KIB), now + age);
        let recalled = [recall(2 * KIB, PAUSE / 2), recall(2 * KIB, PAUSE), recall(KIB, Duration::ZERO)];
        assert_eq!(recalled, [Some(data), None, None]);
    }

    #[test]
    fn answer_for_an_earlier_walk_is_dropped() {
        let (mut walk, now) = (Walk::default(), Instant::now());
        let number = walk.number();
        walk.end();
        walk.record(number, in_backup(0), Extent::Hole(i64::MAX), now);
        walk.record_probe(number, Probe { offset: 0, target: Target::Hole }, Some(KIB));
        assert!(walk.last.is_none() && walk.found.is_empty());
    }
}
