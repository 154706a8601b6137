// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Keeps what children have missed over a close or a migration, in QEMU's dirty bitmaps.
//!
//! Each child gets one bitmap for each child that is stale or was removed. A qcow2 image stores its bitmaps; other nodes keep them
//! in memory while they are open. The *holder* of a bitmap is the child that has it, and its *subject* is the child that lacks the
//! ranges. The name of a bitmap is one of:
//!
//! - `quorum/GENERATION/self`: the subject is the holder.
//! - `quorum/GENERATION/child/KEY`: the subject is another child, identified by its file name.
//! - `quorum/GENERATION/removed/KEY`: the subject was removed.
//!
//! Only the highest generation counts, like the event count of Linux's md: a holder that was away at the last close has older ones.
//! Bitmaps stay until the node is whole again. So after a crash QEMU finds them inconsistent, and their subjects lack everything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::SystemTime;

use super::ledger::{ChildId, Event, Ranges};
use super::mirror::{key_of, Member, Mirror};
use crate::host::qemu::report_warning;
use crate::range::ByteRange;

const PREFIX: &str = "quorum/";

/// Granularities in bytes. The coarse one needs a working child that lacks nothing; otherwise two children may lack different parts of one
/// granule, and neither would count as in sync there.
const COARSE: u32 = 64 << 10;
const FINE: u32 = 512;

/// qcow2 stores no bitmap with more bits.
const MAX_BITS: i64 = 1 << 32;

/// The smallest granularity from `finest` on with which qcow2 stores a bitmap of `length` bytes.
fn storable_granularity(finest: u32, length: i64) -> u32 {
    let mut granularities = std::iter::successors(Some(finest), |granularity| granularity.checked_mul(2));
    granularities
        .find(|granularity| length <= MAX_BITS.saturating_mul((*granularity).into()))
        .unwrap_or(finest)
}

/// Whose ranges a bitmap has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// The child with this index, which holds the bitmap itself.
    Holder(usize),
    /// The child with this key.
    Child(String),
    /// The removed child with this key.
    Removed(String),
}

impl Subject {
    fn bitmap_name(&self, generation: u64) -> String {
        match self {
            Self::Holder(_) => format!("{PREFIX}{generation}/self"),
            Self::Child(key) => format!("{PREFIX}{generation}/child/{key}"),
            Self::Removed(key) => format!("{PREFIX}{generation}/removed/{key}"),
        }
    }

    /// The generation and the subject of a bitmap of the child `holder`; `None` if the bitmap is not a record.
    fn parse(name: &str, holder: usize) -> Option<(u64, Self)> {
        let (generation, rest) = name.strip_prefix(PREFIX)?.split_once('/')?;
        let subject = match rest.split_once('/') {
            None if rest == "self" => Self::Holder(holder),
            Some(("child", key)) => Self::Child(key.to_owned()),
            Some(("removed", key)) => Self::Removed(key.to_owned()),
            _ => return None,
        };
        Some((generation.parse().ok()?, subject))
    }
}

/// What one child lacks at a close.
#[derive(Debug)]
struct Record {
    /// The child's index; `None` if it was removed.
    index: Option<usize>,
    key: String,
    ranges: Ranges,
    /// Whether an image that works will store the record.
    is_kept: bool,
}

/// The records of the highest generation that children hold.
#[derive(Debug, Default)]
struct Found {
    generation: u64,
    holders: BTreeSet<usize>,
    records: BTreeMap<Subject, Ranges>,
}

/// What a node knows of the records in its children. Main loop.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// The generation of the records that were last loaded or stored.
    generation: AtomicU64,
    /// Whether children may have bitmaps with records.
    has_bitmaps: AtomicBool,
    /// Whether the records were loaded since the node was opened or became active.
    are_loaded: AtomicBool,
}

impl Records {
    /// Replaces the children's bitmaps by the current records, and warns of each stale child whose record no image stores. Outside of
    /// coroutines; the node is drained.
    // DIVERGES: what children have missed is stored in dirty bitmaps of qcow2 children, or a warning says that it is lost; the C driver
    // takes all children for up to date at each open.
    pub(super) fn store(&self, mirror: &Mirror) {
        self.are_loaded.store(false, Ordering::Relaxed);
        if !mirror.bs().is_writable() {
            return;
        }
        self.remove_all(mirror);
        mirror.apply(Event::HandedOver);
        let mut records = current_records(mirror);
        if records.is_empty() {
            return;
        }
        // The clock keeps the generation above that of an old holder, also after all current ones were removed.
        let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        let generation = self.generation.load(Ordering::Relaxed).saturating_add(1).max(now);
        self.generation.store(generation, Ordering::Relaxed);
        self.has_bitmaps.store(true, Ordering::Relaxed);
        let members = || mirror.members().iter().enumerate();
        let is_complete = |(index, member): (usize, &Member)| {
            member.works() && !records.iter().any(|record| record.index == Some(index))
        };
        let finest = if members().any(is_complete) { COARSE } else { FINE };
        let longest = members().map(|(_, member)| member.child.known_length()).max().unwrap_or(0);
        let granularity = storable_granularity(finest, longest);
        for holder in members().filter(|(_, member)| !mirror.leads_to_secondary(member)) {
            give_records(mirror, holder, &mut records, generation, granularity);
        }
        for record in records.iter().filter(|record| !record.is_kept && !record.ranges.is_empty()) {
            warn_of_lost_record(mirror, record);
        }
    }

    /// Removes the bitmaps about the present children, which are all in sync. The others stay while a removed child may come back.
    /// Only at the beginning of a round of the resync.
    pub(super) fn remove_obsolete(&self, mirror: &Mirror) {
        if mirror.vacancies().is_empty() {
            return self.remove_all(mirror);
        }
        if !mirror.bs().is_writable() || !self.has_bitmaps.load(Ordering::Relaxed) {
            return;
        }
        let is_about_absent = |name: &String| match Subject::parse(name, 0) {
            Some((_, Subject::Child(key) | Subject::Removed(key))) => {
                !mirror.members().iter().any(|member| member.key == key)
            }
            Some((_, Subject::Holder(_))) | None => false,
        };
        for Member { child, .. } in mirror.members() {
            let names = child.bitmaps(PREFIX).into_iter().map(|(name, _)| name);
            let (kept, obsolete): (Vec<String>, Vec<String>) = names.partition(is_about_absent);
            // The host removes all bitmaps that begin with a name.
            for name in obsolete.iter().filter(|name| !kept.iter().any(|kept| kept.starts_with(*name))) {
                child.remove_bitmaps(name);
            }
        }
    }

    /// Removes the children's bitmaps. In a coroutine only at the beginning of a round of the resync.
    fn remove_all(&self, mirror: &Mirror) {
        if mirror.bs().is_writable() && self.has_bitmaps.load(Ordering::Relaxed) {
            mirror.members().iter().for_each(|member| member.child.remove_bitmaps(PREFIX));
            // A child that fails keeps its bitmaps until the next attempt.
            let are_left = mirror.members().iter().any(|member| !member.child.bitmaps(PREFIX).is_empty());
            self.has_bitmaps.store(are_left, Ordering::Relaxed);
        }
    }

    /// Takes over the records that the children hold, once after the node was opened or has become active. Records in memory stay
    /// if no other process has stored newer ones, as after a failed migration. `whole` is the whole node. Returns whether records were
    /// taken over.
    pub(super) fn load(&self, mirror: &Mirror, whole: ByteRange) -> bool {
        if mirror.bs().is_inactive() || self.are_loaded.swap(true, Ordering::Relaxed) {
            return false;
        }
        let found = Found::in_children(mirror);
        if !found.holders.is_empty() {
            self.has_bitmaps.store(true, Ordering::Relaxed);
            mirror.wake_resync();
        }
        let own = self.generation.fetch_max(found.generation, Ordering::Relaxed);
        if own >= found.generation {
            return false;
        }
        if own > 0 {
            // Another process has worked on the children since this one stored its records.
            mirror.forget_vacancies();
            for member in mirror.members() {
                mirror.apply(Event::Trusted {
                    child: member.id,
                    range: whole.truncate(member.child.known_length()),
                });
            }
        }
        let mut unassigned = Vec::new();
        for (subject, ranges) in &found.records {
            match (found.subject_of(mirror, subject), subject) {
                (Some(member), _) => {
                    mirror.apply(Event::Lacks { child: member.id, ranges: &ranges.within(whole).collect() })
                }
                (None, Subject::Child(key) | Subject::Removed(key)) => {
                    let is_present = mirror.members().iter().any(|member| member.key == *key);
                    if !is_present {
                        mirror.restore_vacancy(key, ranges);
                    }
                    if is_present || matches!(subject, Subject::Child(_)) {
                        unassigned.push((key, ranges));
                    }
                }
                (None, Subject::Holder(_)) => {}
            }
        }
        for (key, ranges) in unassigned {
            found.distrust_all_but_holders(mirror, key, &ranges.within(whole).collect());
        }
        true
    }

    /// Takes over what a child that was just added says about itself.
    pub(super) fn load_own(&self, mirror: &Mirror, member: &Member) {
        let witnesses: Vec<ChildId> = mirror.members().iter().map(|member| member.id).collect();
        for (name, ranges) in member.child.bitmaps(PREFIX) {
            self.has_bitmaps.store(true, Ordering::Relaxed);
            if matches!(Subject::parse(&name, 0), Some((_, Subject::Holder(_)))) {
                let ranges = Ranges::from_iter(ranges).within(mirror.bs().whole()).collect();
                mirror.apply(Event::Distrusted { child: member.id, ranges: &ranges, witnesses: &witnesses });
            }
        }
    }
}

/// The records of the stale children, and of the removed ones. An open finds the end of a short child by itself.
fn current_records(mirror: &Mirror) -> Vec<Record> {
    let whole = mirror.bs().whole();
    let present = mirror.members().iter().enumerate().filter_map(|(index, member)| {
        let ranges = mirror.ledger().lacking(member.id, whole.truncate(member.child.known_length()));
        (!ranges.is_empty()).then(|| Record {
            index: Some(index),
            key: key_of(member.child),
            ranges,
            is_kept: false,
        })
    });
    let absent = mirror.vacancies().into_iter().map(|vacancy| {
        let ranges = mirror.ledger().lacking(vacancy.id, whole);
        Record { index: None, key: vacancy.key, ranges, is_kept: false }
    });
    present.chain(absent).collect()
}

/// Whether the subject of a record leads to a secondary of COLO.
fn is_about_secondary(mirror: &Mirror, record: &Record) -> bool {
    record
        .index
        .and_then(|index| mirror.members().get(index))
        .is_some_and(|member| mirror.leads_to_secondary(member))
}

/// Gives one child a bitmap for each record. A holder without a bitmap about itself counts as in sync, so that one comes first.
fn give_records(
    mirror: &Mirror,
    (holder, member): (usize, &Member),
    records: &mut [Record],
    generation: u64,
    granularity: u32,
) {
    let (own, others): (Vec<_>, Vec<_>) = records.iter_mut().partition(|record| record.index == Some(holder));
    for record in own.into_iter().chain(others) {
        let subject = match record.index {
            Some(index) if index == holder => Subject::Holder(holder),
            // A secondary may fail over, so it must not be resynced after the next open.
            Some(_) if is_about_secondary(mirror, record) => continue,
            Some(_) => Subject::Child(record.key.clone()),
            None => Subject::Removed(record.key.clone()),
        };
        match member.child.add_bitmap(&subject.bitmap_name(generation), granularity, record.ranges.iter()) {
            Ok(is_persistent) => record.is_kept |= is_persistent && member.works(),
            Err(_) if subject == Subject::Holder(holder) => return,
            Err(_) => {}
        }
    }
}

fn warn_of_lost_record(mirror: &Mirror, record: &Record) {
    let (name, bytes) = (mirror.bs().name(), record.ranges.bytes_within(ByteRange::ALL));
    let member = record.index.and_then(|index| mirror.members().get(index));
    let child = member.map_or_else(|| "a removed child".to_owned(), |member| member.label());
    let advice = if is_about_secondary(mirror, record) {
        "it is a secondary of COLO: unless it has failed over, copy the disk to it before it is used again"
            .to_owned()
    } else {
        format!(
            "no child can store that, as none is a qcow2 image that works. THE NEXT OPEN MAY TAKE ITS OLD DATA FOR CURRENT: before \
             a guest runs on it again, copy an up-to-date child over it, or name it with 'qom-set /quorum/{name} resync CHILD'"
        )
    };
    report_warning(&format!(
        "quorum node '{name}': {child}, '{}', lacks {bytes} bytes; {advice}",
        record.key
    ));
}

impl Found {
    fn in_children(mirror: &Mirror) -> Self {
        let mut found = Self::default();
        for (holder, member) in mirror.members().iter().enumerate() {
            for (name, ranges) in member.child.bitmaps(PREFIX) {
                let Some((generation, subject)) = Subject::parse(&name, holder) else { continue };
                if generation > found.generation {
                    found = Self { generation, ..Self::default() };
                }
                if generation == found.generation {
                    found.holders.insert(holder);
                    found.records.entry(subject).or_default().extend(ranges);
                }
            }
        }
        found
    }

    /// The child that is the subject of a record; `None` unless exactly one fits. A holder that has no record about itself is in
    /// sync, whatever its file name is now.
    fn subject_of<'a>(&self, mirror: &'a Mirror, subject: &Subject) -> Option<&'a Member> {
        let key = match subject {
            Subject::Holder(index) => return mirror.members().get(*index),
            Subject::Child(key) | Subject::Removed(key) => key,
        };
        let mut named = mirror.members().iter().enumerate().filter(|(_, member)| member.key == *key);
        let (Some((index, member)), None) = (named.next(), named.next()) else { return None };
        let is_own = |ranges: &Ranges| self.records.get(subject) == Some(ranges);
        let fits =
            !self.holders.contains(&index) || self.records.get(&Subject::Holder(index)).is_some_and(is_own);
        fits.then_some(member)
    }

    /// Handles the record of a child that can't be identified. It may be any child that holds no records, under another file name.
    fn distrust_all_but_holders(&self, mirror: &Mirror, key: &str, ranges: &Ranges) {
        let holders = self.holders.iter().filter_map(|index| mirror.members().get(*index));
        let witnesses: Vec<ChildId> = holders.map(|member| member.id).collect();
        for member in mirror.members().iter().filter(|member| !witnesses.contains(&member.id)) {
            mirror.apply(Event::Distrusted { child: member.id, ranges, witnesses: &witnesses });
        }
        report_warning(&format!(
            "quorum node '{}': '{key}' lacks {} bytes, and is not among the children by that name; each child that is no qcow2 image \
             with current records counts as stale there",
            mirror.bs().name(),
            ranges.bytes_within(ByteRange::ALL)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_gives_back_the_subject_of_a_name() {
        for subject in
            [Subject::Holder(2), Subject::Child("nbd://b/x".to_owned()), Subject::Removed("/a".to_owned())]
        {
            assert_eq!(Subject::parse(&subject.bitmap_name(7), 2), Some((7, subject)));
        }
    }

    #[test]
    fn storable_granularity_grows_above_2_tib() {
        assert_eq!(storable_granularity(FINE, 2 << 40), 512);
        assert_eq!(storable_granularity(FINE, (2 << 40) + 512), 1024);
        assert_eq!(storable_granularity(COARSE, 16 << 40), COARSE);
    }

    #[test]
    fn parse_ignores_other_bitmaps() {
        for name in ["backup", "quorum/", "quorum/x/self", "quorum/1/other", "quorum/1/self/a"] {
            assert_eq!(Subject::parse(name, 0), None, "{name}");
        }
    }
}
