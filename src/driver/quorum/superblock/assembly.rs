// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The decision of an open: which record is the newest, what each child is, and whether the children that are
//! present are enough.

use std::cmp::Reverse;

use super::format::{BadLabel, Damage, Header};
use super::record::{Entry, Foreign, Point, Record, Standing, Uuid, Voters};
use crate::driver::quorum::ledger::{ChildId, Ranges};

/// A child whose header could be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) child: ChildId,
    pub(crate) header: Result<Header, BadLabel>,
    /// How many bytes of the disk the child can hold.
    pub(crate) length: i64,
}

impl Candidate {
    pub(super) fn member(&self) -> Option<Uuid> {
        self.header.as_ref().ok().map(|header| header.label.member)
    }

    pub(super) fn record(&self) -> Option<&Record> {
        self.header.as_ref().ok()?.record.as_ref()
    }

    pub(crate) fn damage(&self) -> Option<Damage> {
        self.header.as_ref().ok()?.damage
    }

    fn events(&self) -> Option<u64> {
        self.record().map(|record| record.written.events)
    }

    /// What the child is to the set of `record`. `events` tells what a member is known to have stored.
    pub(super) fn standing(&self, record: &Record, events: impl Fn(Uuid) -> Option<u64>) -> Standing {
        match &self.header {
            Ok(Header { label, record: own, .. }) => record.judge(*label, own.as_ref(), events(label.member)),
            Err(BadLabel::NoMagic) => Standing::Foreign(Foreign::Blank),
            Err(BadLabel::Damaged | BadLabel::Version(_)) => Standing::Foreign(Foreign::Unusable),
        }
    }

    /// Whether the newest of the `candidates`' records that continue the member's own history calls the
    /// member current. Each side of a split brain has current members.
    pub(crate) fn is_current_among(&self, candidates: &[Self]) -> bool {
        let judge =
            |record: &Record| self.standing(record, |member| record.entry(member).map(|entry| entry.events));
        let is_related = |record: &&Record| {
            !matches!(
                judge(record),
                Standing::Foreign(Foreign::OtherSet | Foreign::OtherOpenSet | Foreign::Diverged)
            )
        };
        let records = candidates.iter().filter_map(Self::record).filter(is_related);
        let newest = records.max_by_key(|record| record.written.events).zip(self.member());
        newest.is_some_and(|(record, member)| judge(record) == Standing::Member && record.is_current(member))
    }

    /// Whether the member is current by its own record, and has missed no record but one whose write the
    /// crash may have interrupted.
    fn was_current_at_the_end(&self, newest: &Record) -> bool {
        self.record().zip(self.member()).is_some_and(|(own, member)| {
            own.is_current(member) && own.written.events.saturating_add(1) >= newest.content.events
        })
    }

    /// What a member may lack if it has missed records up to the `newest`. Its disk may be a copy from the
    /// time of its own record.
    pub(super) fn own_doubts(&self, newest: &Record) -> Ranges {
        let own = self.record().filter(|own| own.written.events < newest.written.events).zip(self.member());
        own.map(|(own, member)| own.doubts(member).within(newest.whole()).collect()).unwrap_or_default()
    }
}

/// Why a set is not opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The child has a later format.
    Version(ChildId, u32),
    /// No set has more than half of the children with a label.
    SeveralSets,
    NoRecord,
    /// The two children are the same member.
    Clones(ChildId, ChildId),
    SplitBrain(ChildId, ChildId),
    /// These members may have newer data than the others.
    MayBeNewer(Vec<Uuid>),
    /// Only these members have all flushed data.
    NoSource(Vec<Uuid>),
}

/// A set that may be opened.
#[derive(Debug, Clone)]
pub(crate) struct Assembly {
    /// The newest record.
    pub(super) record: Record,
    /// Whether enough members are known to have stored the record.
    pub(super) is_committed: bool,
    pub(super) children: Vec<(Candidate, Standing)>,
    /// The children whose data counts where the members may differ. The first has the newest record of them,
    /// and wins ties.
    pub(super) sources: Vec<ChildId>,
}

impl Assembly {
    /// Finds the newest record among the children, and proves that no missing member has a newer one.
    pub(crate) fn new(candidates: &[Candidate]) -> Result<Self, Refusal> {
        let of_set = members_of_one_set(candidates)?;
        let newest = of_set.iter().max_by_key(|candidate| candidate.events());
        let (holder, mut record) = newest
            .and_then(|newest| Some((newest.child, newest.record()?.clone())))
            .ok_or(Refusal::NoRecord)?;
        let (events, content) = (record.written.events, record.content);
        // Opens that have failed may have left several first records of the same content.
        let is_latest = |own: &&Record| own.written.events == events && own.content == content;
        // A crash may have left the record after the newest on a missing member. Nothing depends on that
        // record.
        for own in of_set.iter().filter_map(|candidate| candidate.record()).filter(is_latest) {
            own.history.iter().for_each(|point| record.adopt(*point));
            record.adopt(Point { events: events.saturating_add(1), ..own.written });
        }
        let children = judge_all(&record, candidates);
        if let Some((other, _)) =
            children.iter().find(|(_, standing)| *standing == Standing::Foreign(Foreign::Diverged))
        {
            return Err(Refusal::SplitBrain(holder, other.child));
        }
        let find = |member: Uuid, wanted: Standing| {
            let found = children
                .iter()
                .find(|(child, standing)| child.member() == Some(member) && *standing == wanted);
            found.map(|(child, _)| child)
        };
        let is_witness = |member| {
            find(member, Standing::Member).is_some_and(|child| child.damage() != Some(Damage::AnyCopy))
        };
        let holds_newest =
            |member| find(member, Standing::Member).is_some_and(|child| child.events() == Some(events));
        let is_committed = record.previous.agree(holds_newest, |_| true);
        // After a close all voters have to store the next record, so an older or damaged copy of one of them
        // can't hide that record.
        let is_present = |member| {
            is_witness(member)
                || (needs_all_voters(&record)
                    && find(member, Standing::Older).or(find(member, Standing::Member)).is_some())
        };
        if !record.voters.would_show(is_present) || !(is_committed || record.previous.would_show(is_witness))
        {
            let voters =
                record.voters.members.iter().chain(record.previous.members.iter().filter(|_| !is_committed));
            let mut missing: Vec<Uuid> = voters.copied().filter(|member| !is_witness(*member)).collect();
            missing.sort_unstable();
            missing.dedup();
            return Err(Refusal::MayBeNewer(missing));
        }
        let current = || record.entries.iter().filter(|entry| entry.is_current).map(|entry| entry.member);
        let mut sources: Vec<&Candidate> = current()
            .filter_map(|member| find(member, Standing::Member))
            .filter(|child| child.length >= record.size)
            .collect();
        sources.sort_by_key(|child| (Reverse(child.events()), child.child));
        let (first, others) = sources.split_first().ok_or_else(|| Refusal::NoSource(current().collect()))?;
        let peers = others.iter().filter(|child| child.was_current_at_the_end(&record));
        let sources = [first].into_iter().chain(peers).map(|child| child.child).collect();
        Ok(Self { record, is_committed, children, sources })
    }

    /// Takes the data of the `winner` for right, whatever the other members have. The record is the first of
    /// `session`.
    pub(crate) fn choose(
        winner: &Candidate,
        candidates: &[Candidate],
        session: u64,
    ) -> Result<Self, Refusal> {
        let (member, own) = winner.member().zip(winner.record()).ok_or(Refusal::NoRecord)?;
        if winner.length < own.size {
            return Err(Refusal::NoSource(vec![member]));
        }
        let mut record = own.clone();
        // A missing member that has a later record has a split brain with the winner.
        record.adopt(own.written);
        let others = candidates.iter().filter(|other| other.child != winner.child);
        let of_set =
            others.filter(|other| other.header.as_ref().is_ok_and(|header| header.label.set == own.set));
        let mut events = own.written.events;
        for other in of_set.clone() {
            other.record().into_iter().for_each(|other| record.adopt(other.content));
            events = events.max(other.events().unwrap_or(0));
        }
        record.written = Point { session, events: events.saturating_add(2) };
        let is_present = |member| of_set.clone().any(|other| other.member() == Some(member));
        // Any missing member may be ahead of a stale winner. It leaves the set, so nothing overwrites it when
        // it returns.
        record
            .entries
            .retain(|entry| entry.member != member && (own.is_current(member) || is_present(entry.member)));
        for entry in &mut record.entries {
            entry.is_current = false;
            // The losers count as older copies, and get all of the winner's data.
            if is_present(entry.member) {
                entry.events = record.written.events;
            }
        }
        record.entries.insert(0, Entry { member, is_current: true, events: own.written.events });
        record.voters = Voters { members: vec![member], needed: 1 };
        (record.content, record.previous, record.is_closed) = (record.written, record.voters.clone(), false);
        record.missed.extend(own.intent.iter());
        let mut children = judge_all(&record, candidates);
        for (_, standing) in children
            .iter_mut()
            .filter(|(child, _)| child.child != winner.child && child.member() == Some(member))
        {
            *standing = Standing::Foreign(Foreign::OtherMember);
        }
        Ok(Self { record, is_committed: false, children, sources: vec![winner.child] })
    }

    /// The length of the disk in bytes.
    pub(crate) fn size(&self) -> i64 {
        self.record.size
    }

    /// Whether the last session has ended in order. Otherwise it has crashed, or still runs.
    pub(crate) fn is_closed(&self) -> bool {
        self.record.is_closed
    }

    /// The session that has written the newest record.
    pub(crate) fn last_session(&self) -> u64 {
        self.record.written.session
    }

    /// The headers of the children that are members.
    pub(crate) fn headers(&self) -> impl Iterator<Item = (ChildId, &Header)> {
        let members = self.children.iter().filter(|(_, standing)| !matches!(standing, Standing::Foreign(_)));
        members.filter_map(|(child, _)| Some((child.child, child.header.as_ref().ok()?)))
    }

    /// The sessions that have written a member's record, or have claimed a member.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = u64> + '_ {
        let writers = self.record.history.iter().map(|point| point.session);
        writers.chain(self.headers().filter_map(|(_, header)| header.claim))
    }

    /// What each child is, and whether it has all flushed data.
    pub(crate) fn standings(&self) -> impl Iterator<Item = (ChildId, Standing, bool)> + '_ {
        self.children.iter().map(|(child, standing)| {
            let is_current = child.member().is_some_and(|member| self.record.is_current(member));
            (child.child, *standing, is_current && *standing == Standing::Member)
        })
    }

    /// The children whose label has to be written again.
    pub(crate) fn with_bad_labels(&self) -> Vec<ChildId> {
        let children = self.children.iter().map(|(child, _)| child);
        children.filter(|child| child.damage() == Some(Damage::Label)).map(|child| child.child).collect()
    }

    /// The ranges in which the sources may differ.
    pub(super) fn unreconciled(&self) -> Ranges {
        let sources = self.children.iter().filter(|(child, _)| self.sources.contains(&child.child));
        let mut ranges = self.record.intent.clone();
        sources.for_each(|(child, _)| ranges.extend(child.own_doubts(&self.record).iter()));
        if self.sources.len() > 1 { ranges } else { Ranges::default() }
    }

    /// The child that is this member.
    pub(super) fn child_of(&self, member: Uuid) -> Option<&(Candidate, Standing)> {
        self.children.iter().find(|(child, standing)| {
            child.member() == Some(member) && !matches!(standing, Standing::Foreign(_))
        })
    }

    /// The members that are no children.
    pub(crate) fn missing(&self) -> impl Iterator<Item = Uuid> + '_ {
        self.record.entries.iter().map(|entry| entry.member).filter(|member| self.child_of(*member).is_none())
    }
}

/// Whether all voters have to store the record that follows, although one would be enough otherwise.
pub(super) fn needs_all_voters(record: &Record) -> bool {
    record.is_closed && record.voters.needed == 1
}

fn judge_all(record: &Record, candidates: &[Candidate]) -> Vec<(Candidate, Standing)> {
    let events = |member| record.entry(member).map(|entry| entry.events);
    candidates.iter().map(|candidate| (candidate.clone(), candidate.standing(record, events))).collect()
}

/// The children of the set to which most labels belong.
fn members_of_one_set(candidates: &[Candidate]) -> Result<Vec<&Candidate>, Refusal> {
    let mut labelled = Vec::new();
    for candidate in candidates {
        match &candidate.header {
            Ok(header) => labelled.push((header.label.set, candidate)),
            Err(BadLabel::Version(version)) => return Err(Refusal::Version(candidate.child, *version)),
            Err(BadLabel::NoMagic | BadLabel::Damaged) => {}
        }
    }
    let of_set =
        |set: Uuid| labelled.iter().filter(move |(own, _)| *own == set).map(|(_, candidate)| *candidate);
    let set = labelled.iter().map(|(set, _)| *set).find(|set| of_set(*set).count() > labelled.len() / 2);
    let members: Vec<&Candidate> =
        of_set(set.ok_or(if labelled.is_empty() { Refusal::NoRecord } else { Refusal::SeveralSets })?)
            .collect();
    for (index, one) in members.iter().enumerate() {
        if let Some(clone) = members.iter().take(index).find(|other| other.member() == one.member()) {
            return Err(Refusal::Clones(clone.child, one.child));
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::super::record::Label;
    use super::*;

    /// Member 3 of 1, 2 and 3, with a record that makes it the only voter.
    fn survivor(needed_before: usize) -> Candidate {
        let (set, point) = (Uuid(9), Point { session: 1, events: 5 });
        let members = [1, 2, 3].map(Uuid).to_vec();
        let record = Record {
            set,
            written: point,
            content: point,
            history: Vec::new(),
            size: 512,
            chunk: 512,
            threshold: 1,
            is_closed: false,
            entries: members
                .iter()
                .map(|&member| Entry { member, is_current: member == Uuid(3), events: 4 })
                .collect(),
            voters: Voters { members: vec![Uuid(3)], needed: 1 },
            previous: Voters { members, needed: needed_before },
            intent: Ranges::default(),
            missed: Ranges::default(),
        };
        let header = Header::of(Label { set, member: Uuid(3) }, [None, Some(record)]);
        Candidate { child: ChildId(0), header: Ok(header), length: 512 }
    }

    #[test]
    fn new_voters_count_only_if_enough_of_the_previous_ones_have_stored_the_record() {
        assert!(Assembly::new(&[survivor(1)]).is_ok());
        assert_eq!(Assembly::new(&[survivor(2)]).err(), Some(Refusal::MayBeNewer(vec![Uuid(1), Uuid(2)])));
    }
}
