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
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use super::member::{key_of, Member};
use super::ranges::Ranges;
use super::state::Quorum;
use crate::host::graph::Child;
use crate::host::qemu::{report_warning, Bs};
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

impl Quorum {
    /// Replaces the children's bitmaps by the current records, and warns of each stale child whose record no image stores. Main
    /// loop, outside of coroutines; the node is drained.
    // DIVERGES: what children have missed is stored in dirty bitmaps of qcow2 children, or a warning says that it is lost; the C driver
    // takes all children for up to date at each open.
    pub fn store_records(&self, bs: Bs) {
        if !bs.is_writable() {
            return;
        }
        self.remove_records(bs);
        for (index, member) in self.members().iter().enumerate() {
            // An inactivation flushes nothing, and whoever comes next doesn't know what the resync has left unflushed.
            let needs_flush = member.history().needs_flush;
            if needs_flush {
                self.missed.note_loss(
                    self.list(),
                    member.child,
                    &self.working_children_besides(index),
                    false,
                );
            }
        }
        let mut records = self.current_records(bs);
        if records.is_empty() {
            return;
        }
        // The clock keeps the generation above that of an old holder, also after all current ones were removed.
        let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        let generation = self.generation.load(Ordering::Relaxed).saturating_add(1).max(now);
        self.generation.store(generation, Ordering::Relaxed);
        self.has_bitmaps.store(true, Ordering::Relaxed);
        let is_complete = |(index, member): (usize, &Member)| {
            !member.is_faulty() && !records.iter().any(|record| record.index == Some(index))
        };
        let finest = if self.members().iter().enumerate().any(is_complete) { COARSE } else { FINE };
        let longest = self.list().iter().map(|child| child.known_length()).max().unwrap_or(0);
        let granularity = storable_granularity(finest, longest);
        for holder in (0..self.list().len()).filter(|index| !self.leads_to_secondary(*index)) {
            self.give_records(holder, &mut records, generation, granularity);
        }
        for record in records.iter().filter(|record| !record.is_kept && !record.ranges.is_empty()) {
            self.warn_of_lost_record(bs, record);
        }
    }

    /// The records of the stale children, and of the removed ones. An open finds the end of a short child by itself.
    fn current_records(&self, bs: Bs) -> Vec<Record> {
        let present = self.list().iter().enumerate().filter_map(|(index, child)| {
            let ranges = self.missed.lacking(*child, bs.whole().truncate(child.known_length()));
            (!ranges.is_empty()).then(|| Record {
                index: Some(index),
                key: key_of(*child),
                ranges,
                is_kept: false,
            })
        });
        let absent = self.missed.absent(bs.whole()).into_iter().filter(|(.., is_replaced)| !is_replaced);
        present
            .chain(absent.map(|(key, ranges, _)| Record { index: None, key, ranges, is_kept: false }))
            .collect()
    }

    /// Gives one child a bitmap for each record. A holder without a bitmap about itself counts as in sync, so that one comes first.
    fn give_records(&self, holder: usize, records: &mut [Record], generation: u64, granularity: u32) {
        let Some(member) = self.members().get(holder) else { return };
        let (own, others): (Vec<_>, Vec<_>) =
            records.iter_mut().partition(|record| record.index == Some(holder));
        for record in own.into_iter().chain(others) {
            let subject = match record.index {
                Some(index) if index == holder => Subject::Holder(holder),
                // A secondary may fail over, so it must not be resynced after the next open.
                Some(index) if self.leads_to_secondary(index) => continue,
                Some(_) => Subject::Child(record.key.clone()),
                None => Subject::Removed(record.key.clone()),
            };
            let ranges = record.ranges.within(ByteRange::ALL);
            match member.child.add_bitmap(&subject.bitmap_name(generation), granularity, ranges) {
                Ok(is_persistent) => record.is_kept |= is_persistent && !member.is_faulty(),
                Err(_) if subject == Subject::Holder(holder) => return,
                Err(_) => {}
            }
        }
    }

    fn warn_of_lost_record(&self, bs: Bs, record: &Record) {
        let (name, bytes) = (bs.name(), record.ranges.bytes_within(ByteRange::ALL));
        let member = record.index.and_then(|index| self.members().get(index));
        let child = member.map_or_else(|| "a removed child".to_owned(), |member| member.label());
        let advice = if record.index.is_some_and(|index| self.leads_to_secondary(index)) {
            "it is a secondary of COLO: unless it has failed over, copy the disk to it before it is used again".to_owned()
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

    /// Removes the bitmaps about the present children, which are all in sync. The others stay while a removed child may come back.
    /// Only as a part of [`Quorum::prepare_resync`].
    pub(super) fn remove_obsolete_records(&self, bs: Bs) {
        if !self.missed.awaits_child() {
            return self.remove_records(bs);
        }
        if !bs.is_writable() || !self.has_bitmaps.load(Ordering::Relaxed) {
            return;
        }
        let is_about_absent = |name: &String| match Subject::parse(name, 0) {
            Some((_, Subject::Child(key) | Subject::Removed(key))) => {
                !self.members().iter().any(|member| member.key == key)
            }
            Some((_, Subject::Holder(_))) | None => false,
        };
        for child in self.list() {
            let names = child.bitmaps(PREFIX).into_iter().map(|(name, _)| name);
            let (kept, obsolete): (Vec<String>, Vec<String>) = names.partition(is_about_absent);
            // The host removes all bitmaps that begin with a name.
            for name in obsolete.iter().filter(|name| !kept.iter().any(|kept| kept.starts_with(*name))) {
                child.remove_bitmaps(name);
            }
        }
    }

    /// Removes the children's bitmaps. Main loop; in a coroutine only as a part of [`Quorum::prepare_resync`].
    fn remove_records(&self, bs: Bs) {
        if bs.is_writable() && self.has_bitmaps.load(Ordering::Relaxed) {
            self.list().iter().for_each(|child| child.remove_bitmaps(PREFIX));
            // A child that fails keeps its bitmaps until the next attempt.
            let are_left = self.list().iter().any(|child| !child.bitmaps(PREFIX).is_empty());
            self.has_bitmaps.store(are_left, Ordering::Relaxed);
        }
    }

    /// Takes over the records that the children hold, once after the node was opened or has become active. Records in memory stay
    /// if no other process has stored newer ones, as after a failed migration. `whole` is the whole node.
    pub(super) fn load_records(&self, bs: Bs, whole: ByteRange) {
        if bs.is_inactive() || self.are_records_loaded.swap(true, Ordering::Relaxed) {
            return;
        }
        let found = self.find_records();
        if !found.holders.is_empty() {
            self.has_bitmaps.store(true, Ordering::Relaxed);
            self.wake_resync();
        }
        let own = self.generation.fetch_max(found.generation, Ordering::Relaxed);
        if own >= found.generation {
            return;
        }
        if own > 0 {
            // Another process has worked on the children since this one stored its records.
            self.missed.reset(self.list(), whole);
        }
        let mut lacking = vec![Ranges::default(); self.list().len()];
        let (mut absent, mut unassigned) = (Vec::new(), Vec::new());
        for (subject, ranges) in &found.records {
            match (self.index_of(subject, &found), subject) {
                (Some(index), _) => {
                    if let Some(lacking) = lacking.get_mut(index) {
                        ranges.within(whole).for_each(|range| lacking.add(range));
                    }
                }
                (None, Subject::Child(key) | Subject::Removed(key)) => {
                    let is_present = self.members().iter().any(|member| member.key == *key);
                    if !is_present {
                        absent.push((key.clone(), ranges.clone()));
                    }
                    if is_present || matches!(subject, Subject::Child(_)) {
                        unassigned.push((key, ranges));
                    }
                }
                (None, Subject::Holder(_)) => {}
            }
        }
        self.missed.restore(self.list(), &lacking, absent);
        for (key, ranges) in unassigned {
            self.distrust_all_but_holders(bs, &found, key, &ranges.within(whole).collect());
        }
        self.warn_if_no_source(bs, whole);
    }

    /// Warns of the ranges within `whole` that all children lack.
    pub(super) fn warn_if_no_source(&self, bs: Bs, whole: ByteRange) {
        let lost = self.missed.lacked_by_all(self.list(), whole).bytes_within(whole);
        if lost == 0 {
            return;
        }
        let name = bs.name();
        let advice = if self.list().len() == 1 {
            String::new()
        } else {
            format!(
                ", and nothing is resynced there until you name each child but the best one with 'qom-set /quorum/{name} resync CHILD'"
            )
        };
        report_warning(&format!(
            "quorum node '{name}': no child is known to have the newest data of {lost} bytes; reads may give old data there{advice}"
        ));
    }

    fn find_records(&self) -> Found {
        let mut found = Found::default();
        for (holder, child) in self.list().iter().enumerate() {
            for (name, ranges) in child.bitmaps(PREFIX) {
                let Some((generation, subject)) = Subject::parse(&name, holder) else { continue };
                if generation > found.generation {
                    found = Found { generation, ..Found::default() };
                }
                if generation == found.generation {
                    found.holders.insert(holder);
                    let record = found.records.entry(subject).or_default();
                    ranges.into_iter().for_each(|range| record.add(range));
                }
            }
        }
        found
    }

    /// The child that is the subject of a record; `None` unless exactly one fits. A holder that has no record about itself is in
    /// sync, whatever its file name is now.
    fn index_of(&self, subject: &Subject, found: &Found) -> Option<usize> {
        let key = match subject {
            Subject::Holder(index) => return Some(*index),
            Subject::Child(key) | Subject::Removed(key) => key,
        };
        let mut named = self.members().iter().enumerate().filter(|(_, member)| member.key == *key);
        let (Some((index, _)), None) = (named.next(), named.next()) else { return None };
        let is_own = |ranges: &Ranges| found.records.get(subject) == Some(ranges);
        let fits =
            !found.holders.contains(&index) || found.records.get(&Subject::Holder(index)).is_some_and(is_own);
        fits.then_some(index)
    }

    /// Handles the record of a child that can't be identified. It may be any child that holds no records, under another file name.
    fn distrust_all_but_holders(&self, bs: Bs, found: &Found, key: &str, ranges: &Ranges) {
        let holders: Vec<usize> = found.holders.iter().copied().collect();
        for (_, child) in self.list().iter().enumerate().filter(|(index, _)| !holders.contains(index)) {
            self.missed.distrust(self.list(), *child, &holders, ranges.within(ByteRange::ALL));
        }
        report_warning(&format!(
            "quorum node '{}': '{key}' lacks {} bytes, and is not among the children by that name; each child that is no qcow2 image \
             with current records counts as stale there",
            bs.name(),
            ranges.bytes_within(ByteRange::ALL)
        ));
    }

    /// Takes over what a child that was just added says about itself.
    pub(super) fn load_own_record(&self, bs: Bs, child: Child) {
        let own = self.list().len().saturating_sub(1);
        let others: Vec<usize> = (0..own).collect();
        for (name, ranges) in child.bitmaps(PREFIX) {
            self.has_bitmaps.store(true, Ordering::Relaxed);
            if matches!(Subject::parse(&name, own), Some((_, Subject::Holder(_)))) {
                self.missed.distrust(
                    self.list(),
                    child,
                    &others,
                    Ranges::from_iter(ranges).within(bs.whole()),
                );
            }
        }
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
