// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! An open set: which child is which member, and which record has to be written next.
//!
//! The ledger knows exactly what each child has. A record is a coarse copy of that knowledge, and these rules
//! keep the copy true:
//!
//! - A write begins only when a committed record marks its chunks: [`Membership::is_marked`].
//! - A flush is acknowledged only when the committed record calls no member current that lacks flushed data:
//!   [`Membership::is_settled`].
//! - A record is *committed* when the voters of the record before it have stored it. Until then it is
//!   repeated unchanged.
//! - The first record of a session changes nothing, and skips one event count. So the second one is newer
//!   than any record that a crash has left on a missing member.
//! - An older copy gets no record until a committed record says that it lacks everything.
//! - An older copy becomes current only after it has stored a record. Otherwise a crash could leave a voter
//!   that no open recognises.

use std::collections::BTreeSet;

use super::assembly::{Assembly, Candidate, needs_all_voters};
use super::format::Damage;
use super::record::{
    BITS, Entry, Foreign, Label, MAX_MEMBERS, MAX_SIZE, Point, Record, Standing, Uuid, Voters,
};
use crate::driver::quorum::ledger::{ChildId, Event, Ledger, Ranges};
use crate::range::ByteRange;

/// Whether a member may get records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Trust {
    Trusted,
    /// It is new, or an older copy.
    Suspect,
    /// The record that is being written says what the member lacks.
    Declared,
}

/// One member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Seat {
    member: Uuid,
    /// Its number in the ledger, which also knows the members that are missing.
    child: ChildId,
    /// See [`Entry::events`]; 0 until a new member has stored a record.
    events: u64,
    /// The copy of the record to overwrite next.
    spare: usize,
    trust: Trust,
    /// False from the time when the member is found new, or an older copy, until it has stored a record.
    has_record: bool,
    /// Whether the latest committed record calls the member current.
    was_current: bool,
}

/// The state of an open set.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Membership {
    /// The latest record.
    record: Record,
    is_committed: bool,
    /// The chunks that are marked in the latest committed record, and in the record after it.
    marked: Ranges,
    session: u64,
    threshold: usize,
    size: i64,
    seats: Vec<Seat>,
    /// The writes that wait for their marks, or are in flight.
    writes: Vec<ByteRange>,
    /// How many chunks the next record marks around each write that waits.
    width: i64,
    /// The chunks that were written since the last sweep. They keep their marks.
    touched: Ranges,
    /// Whether the next record takes its bitmaps from the ledger, and doesn't only add marks.
    needs_review: bool,
    is_closing: bool,
}

/// The open.
impl Membership {
    /// A new set of equal children, whose labels are written.
    pub(crate) fn create(
        labels: &[(ChildId, Label)],
        size: i64,
        chunk: i64,
        threshold: usize,
        session: u64,
    ) -> Option<Self> {
        let members: Vec<Uuid> = labels.iter().map(|(_, label)| label.member).collect();
        let (all, first) = (Voters { needed: members.len(), members }, Point { session, events: 1 });
        let mut record = Record {
            set: labels.first()?.1.set,
            written: first,
            content: first,
            history: Vec::new(),
            size,
            chunk,
            threshold,
            is_closed: false,
            entries: all
                .members
                .iter()
                .map(|member| Entry { member: *member, is_current: true, events: 0 })
                .collect(),
            voters: all.clone(),
            previous: all,
            intent: Ranges::default(),
            missed: Ranges::default(),
        };
        record.resize(size);
        let seat = |(child, label): &(ChildId, Label)| Seat::new(label.member, *child, Trust::Trusted);
        Some(Self::new(record, false, labels.iter().map(seat).collect(), threshold, session))
    }

    /// Opens a set, and tells the ledger what each member lacks. `new_id` numbers the missing members. The
    /// caller has to flush the members of a set that `is_writable`.
    pub(crate) fn open(
        assembly: &Assembly,
        ledger: &mut Ledger,
        threshold: usize,
        session: u64,
        is_writable: bool,
        mut new_id: impl FnMut() -> ChildId,
    ) -> Self {
        let (record, mut seats) = (&assembly.record, Vec::new());
        ledger.apply(Event::HandedOver);
        for child in ledger.children() {
            ledger.apply(Event::Assigned {
                child,
                lacks: &Ranges::from_iter([record.whole()]),
                has_flushed_data: false,
            });
        }
        for Entry { member, is_current, events } in record.entries.iter().copied() {
            let mut lacks = record.doubts(member);
            let Some((candidate, standing)) = assembly.child_of(member) else {
                let child = new_id();
                ledger.apply(Event::Restored { child, lacks: &lacks });
                seats.push(Seat { events, ..Seat::new(member, child, Trust::Trusted) });
                continue;
            };
            let mut seat = Seat { events, ..Seat::new(member, candidate.child, Trust::Suspect) };
            seat.note_header(candidate, record);
            if *standing == Standing::Member {
                (seat.trust, seat.has_record) = (Trust::Trusted, true);
                lacks.extend(
                    candidate.own_doubts(record).iter().chain([record.whole().advance(candidate.length)]),
                );
                let lacks = if assembly.sources.contains(&seat.child) { &Ranges::default() } else { &lacks };
                let has_flushed_data = is_current && candidate.length >= record.size;
                ledger.apply(Event::Assigned { child: seat.child, lacks, has_flushed_data });
            }
            seats.push(seat);
        }
        if let Some(&preferred) = assembly.sources.first() {
            ledger.apply(Event::Crashed {
                ranges: &assembly.unreconciled(),
                preferred,
                is_flush_due: is_writable,
            });
        }
        Self::new(record.clone(), assembly.is_committed, seats, threshold, session)
    }

    fn new(record: Record, is_committed: bool, mut seats: Vec<Seat>, threshold: usize, session: u64) -> Self {
        seats.iter_mut().for_each(|seat| seat.was_current = record.is_current(seat.member));
        let (size, marked, touched) = (record.size, Ranges::default(), Ranges::default());
        Self {
            record,
            is_committed,
            marked,
            session,
            threshold,
            size,
            seats,
            writes: Vec::new(),
            width: 1,
            touched,
            needs_review: true,
            is_closing: false,
        }
    }
}

/// Members that come and go.
impl Membership {
    /// Judges the header of a child that has failed or was added, and tells the ledger what the child lacks.
    pub(crate) fn identify(&mut self, candidate: &Candidate, ledger: &mut Ledger) -> Standing {
        let (child, whole) = (candidate.child, self.whole());
        // A late write of the session before this one may have replaced the next record.
        let is_mixed =
            candidate.header.as_ref().is_ok_and(|own| own.is_mixed && own.claim == Some(self.session));
        // The copy that can't be read has the next record, or a later one.
        let hidden = u64::from(is_mixed || candidate.damage() == Some(Damage::AnyCopy));
        let standing = candidate.standing(&self.record, |member| {
            self.seat(|seat| seat.member == member).map(|seat| seat.events.saturating_sub(hidden))
        });
        let is_seated = self.member_of(child).is_some();
        let seat = self.seats.iter_mut().find(|seat| Some(seat.member) == candidate.member());
        let Some(seat) = seat.filter(|_| !matches!(standing, Standing::Foreign(_))) else { return standing };
        if seat.child != child {
            if is_seated || ledger.children().contains(&seat.child) {
                return Standing::Foreign(Foreign::OtherMember);
            }
            let (lacks, witnesses) = (&ledger.lacking(seat.child, whole), &ledger.children());
            ledger.apply(Event::Assigned { child, lacks, has_flushed_data: false });
            ledger.apply(Event::Distrusted { child, ranges: &candidate.own_doubts(&self.record), witnesses });
            ledger.apply(Event::Forgotten(std::mem::replace(&mut seat.child, child)));
            self.needs_review = true;
        }
        seat.note_header(candidate, &self.record);
        // The next record replaces a damaged copy.
        self.needs_review |= is_mixed || candidate.damage().is_some();
        if standing == Standing::Older {
            (seat.trust, seat.has_record, self.needs_review) = (Trust::Suspect, false, true);
            ledger.apply(Event::Lacks { child, ranges: &Ranges::from_iter([whole]) });
        }
        standing
    }

    /// Whether the set has room for a new member, in the place of `child` or besides the others.
    pub(crate) fn has_room(&self, child: Option<ChildId>) -> bool {
        self.seats.iter().filter(|seat| Some(seat.child) != child).count() < MAX_MEMBERS
    }

    /// The label for a new member in the place of `child`; `None` if the set is full.
    pub(crate) fn label_for(&self, child: ChildId, member: Uuid) -> Option<Label> {
        self.has_room(Some(child)).then_some(Label { set: self.record.set, member })
    }

    /// Makes a child a new member, which lacks everything. Its label is written, and it has no record.
    pub(crate) fn join(&mut self, child: ChildId, member: Uuid, ledger: &mut Ledger) {
        self.retire(child, ledger);
        self.seats.push(Seat::new(member, child, Trust::Suspect));
    }

    /// Gives a member up, which may be missing.
    pub(crate) fn retire(&mut self, child: ChildId, ledger: &mut Ledger) {
        ledger.apply(Event::Lacks { child, ranges: &Ranges::from_iter([self.whole()]) });
        ledger.apply(Event::Forgotten(child));
        self.seats.retain(|seat| seat.child != child);
        self.needs_review = true;
    }

    /// All members, with their numbers in the ledger.
    pub(crate) fn members(&self) -> impl Iterator<Item = (ChildId, Uuid)> + '_ {
        self.seats.iter().map(|seat| (seat.child, seat.member))
    }

    pub(crate) fn member_of(&self, child: ChildId) -> Option<Uuid> {
        self.seat(|seat| seat.child == child).map(|seat| seat.member)
    }

    pub(crate) fn session(&self) -> u64 {
        self.session
    }

    /// Whether a claim may be that of a later session of this set.
    pub(crate) fn is_rival(&self, label: Label, session: u64) -> bool {
        label.set == self.record.set
            && session != self.session
            && self.record.history.iter().all(|point| point.session != session)
    }

    pub(crate) fn label_of(&self, child: ChildId) -> Option<Label> {
        self.member_of(child).map(|member| Label { set: self.record.set, member })
    }

    /// Whether the next open would know that the child has all flushed data.
    pub(crate) fn is_current(&self, child: ChildId) -> bool {
        self.seat(|seat| seat.child == child)
            .is_some_and(|seat| seat.was_current && self.record.is_current(seat.member))
    }

    fn seat(&self, chosen: impl Fn(&Seat) -> bool) -> Option<&Seat> {
        self.seats.iter().find(|seat| chosen(seat))
    }
}

/// The bitmaps.
impl Membership {
    pub(crate) fn whole(&self) -> ByteRange {
        ByteRange::ALL.truncate(self.size)
    }

    /// The bytes that one mark stands for.
    pub(crate) fn chunk(&self) -> i64 {
        self.record.chunk
    }

    /// Sets the length of the disk for the next record. The ledger knows of a growth.
    pub(crate) fn resize(&mut self, size: i64) {
        (self.size, self.needs_review) = (size, true);
        self.marked = self.marked.within(self.whole()).collect();
    }

    /// Registers a write. The records mark its chunks from now on, until the ledger has seen it and
    /// [`Membership::end_write`] was called.
    #[inline]
    pub(crate) fn begin_write(&mut self, range: ByteRange) {
        self.writes.push(range);
    }

    #[inline]
    pub(crate) fn end_write(&mut self, range: ByteRange) {
        if let Some(index) = self.writes.iter().position(|write| *write == range) {
            self.writes.swap_remove(index);
        }
        if !self.touched.covers(range) {
            self.touched.add(range.widen_to(self.record.chunk));
        }
    }

    /// Lets the next record mark `width` chunks, a power of two, around each write that waits. A sweep clears
    /// those that were not written, and so does the record that makes a member stale. Members that
    /// [can tie](Membership::can_tie) get no wide marks.
    pub(crate) fn widen_marks(&mut self, width: i64) {
        self.width = width.min(BITS);
    }

    /// In how many chunks registered writes begin.
    pub(crate) fn busy_chunks(&self) -> usize {
        let chunks = self.writes.iter().map(|write| write.widen_to(self.record.chunk).offset());
        chunks.collect::<BTreeSet<_>>().len()
    }

    /// Whether a registered write may reach the children.
    #[inline]
    pub(crate) fn is_marked(&self, range: ByteRange) -> bool {
        range.is_empty() || self.marked.covers(range)
    }

    /// Whether a later sweep may have something to clear.
    pub(crate) fn has_marks(&self) -> bool {
        !self.record.intent.is_empty()
    }

    /// Whether a write has ended since the last [`Membership::forget_writes`].
    pub(crate) fn was_written(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Whether a flush and a [`Membership::review`] would clear marks: those of idle chunks, or of chunks
    /// that the resync has copied.
    pub(crate) fn can_clear(&self, ledger: &Ledger) -> bool {
        let are_busy = self.record.intent.clone().without(&self.touched).is_empty();
        !are_busy
            || !self
                .record
                .missed
                .clone()
                .without(&self.doubts(ledger, &self.record.entries, false))
                .is_empty()
    }

    /// Lets the next record clear the marks that the ledger doesn't need, but for those of chunks that were
    /// written since the last [`Membership::forget_writes`].
    pub(crate) fn review(&mut self) {
        self.needs_review = true;
    }

    pub(crate) fn forget_writes(&mut self) {
        self.touched = Ranges::default();
    }

    /// Lets the next record clear all marks that it can, and end the session.
    pub(crate) fn close(&mut self) {
        self.forget_writes();
        (self.needs_review, self.is_closing) = (true, true);
    }

    /// The chunks in which the current members, or the stale ones, are not known to have the newest data
    /// durably.
    fn doubts(&self, ledger: &Ledger, entries: &[Entry], of_current: bool) -> Ranges {
        let is_chosen = |seat: &&Seat| {
            entries.iter().any(|entry| entry.member == seat.member && entry.is_current == of_current)
        };
        let of_seat = |seat: &Seat| ledger.doubts(seat.child, self.record.chunk, self.whole());
        self.seats.iter().filter(is_chosen).flat_map(of_seat).collect()
    }
}

/// The records.
impl Membership {
    /// Whether the committed record says who has the flushed data, and all members that work have it.
    pub(crate) fn is_settled(&self, ledger: &Ledger) -> bool {
        let entries = self.entries(ledger);
        let role = |entry: &Entry| (entry.member, entry.is_current);
        let is_behind = |seat: &Seat| match seat.trust {
            Trust::Trusted => ledger.works(seat.child) && seat.events < self.record.written.events,
            Trust::Suspect | Trust::Declared => seat.is_described(&self.record, ledger),
        };
        self.is_committed
            && !self.needs_review
            && entries.iter().map(role).eq(self.record.entries.iter().map(role))
            && self.voters(&entries) == self.record.voters
            && self.seat(is_behind).is_none()
    }

    /// Whether the next open could take a member for a source of the range, although that member lacks a part
    /// of it.
    pub(crate) fn overrates(&self, ledger: &Ledger, range: ByteRange) -> bool {
        let may_be_current = |seat: &Seat| seat.was_current || self.record.is_current(seat.member);
        self.seat(|seat| may_be_current(seat) && !ledger.lacking(seat.child, range).is_empty()).is_some()
    }

    /// Whether a member has all data of the last flush, so that the flush may be acknowledged once the set is
    /// settled.
    pub(crate) fn has_complete_member(&self, ledger: &Ledger) -> bool {
        self.seat(|seat| seat.is_complete(ledger)).is_some()
    }

    /// The record to write now, and the children that get it.
    pub(crate) fn begin_update(&mut self, ledger: &Ledger) -> (&Record, Vec<ChildId>) {
        if std::mem::replace(&mut self.is_committed, false) {
            self.advance(ledger);
            self.marked = self.marked.intersection(&self.record.intent);
        }
        let children = self.seats.iter().map(|seat| seat.child);
        (&self.record, children.filter(|child| self.spare_copy(*child, ledger).is_some()).collect())
    }

    /// The index of the copy that the record overwrites on a child; `None` if the child gets no record now.
    pub(crate) fn spare_copy(&self, child: ChildId, ledger: &Ledger) -> Option<usize> {
        // A flush may show that an older copy has got all data meanwhile.
        let may_store = |seat: &Seat| seat.trust == Trust::Trusted || ledger.has_flushed_data(child);
        self.seat(|seat| seat.child == child && ledger.works(child) && may_store(seat)).map(|seat| seat.spare)
    }

    /// Records that a child has stored the record durably. The child may then be identified, although the
    /// update still waits for other children.
    pub(crate) fn note_stored(&mut self, child: ChildId) {
        for seat in self.seats.iter_mut().filter(|seat| seat.child == child) {
            (seat.events, seat.spare, seat.has_record) = (self.record.written.events, seat.spare ^ 1, true);
        }
    }

    /// Ends the update that these children have `stored`. Returns whether the record is committed.
    pub(crate) fn end_update(&mut self, stored: &[ChildId]) -> bool {
        let is = |member, wanted: &dyn Fn(&Seat) -> bool| {
            self.seat(|seat| seat.member == member).is_some_and(wanted)
        };
        let has_stored = |member| is(member, &|seat| stored.contains(&seat.child));
        let remains = |member| is(member, &|seat| seat.trust == Trust::Trusted);
        self.is_committed = !stored.is_empty() && self.record.previous.agree(has_stored, remains);
        if self.is_committed && self.record.content.session == self.session {
            self.marked = self.record.intent.within(self.whole()).collect();
            for seat in &mut self.seats {
                seat.was_current = self.record.is_current(seat.member);
                if seat.trust == Trust::Declared {
                    seat.trust = Trust::Trusted;
                }
            }
        }
        debug_assert!(self.is_consistent());
        self.is_committed
    }

    /// The invariants after a write of a record.
    fn is_consistent(&self) -> bool {
        let is_alone = |own: &Seat| {
            self.seats.iter().filter(|other| other.child == own.child || other.member == own.member).count()
                == 1
        };
        self.seats.len() <= MAX_MEMBERS
            && self.seats.iter().all(is_alone)
            && self.marked.iter().all(|range| self.record.intent.covers(range))
    }

    /// Replaces the committed record by the next one.
    fn advance(&mut self, ledger: &Ledger) {
        let mut next = self.record.clone();
        next.previous = next.voters.clone();
        if needs_all_voters(&next) {
            next.previous.needed = next.previous.members.len();
        }
        next.is_closed = false;
        let is_first = next.written.session != self.session;
        next.written = Point {
            session: self.session,
            events: next.written.events.saturating_add(if is_first { 2 } else { 1 }),
        };
        if !is_first {
            next.entries = self.entries(ledger);
            (next.content, next.voters, next.threshold) =
                (next.written, self.voters(&next.entries), self.threshold);
            let has_same_roles =
                next.entries.iter().all(|entry| entry.is_current == self.record.is_current(entry.member));
            let has_suspects = self.seat(|seat| seat.trust == Trust::Suspect).is_some();
            let is_reviewed = std::mem::take(&mut self.needs_review) || !has_same_roles || has_suspects;
            if is_reviewed {
                next.intent = next.intent.intersection(&self.touched);
                next.intent.extend(self.doubts(ledger, &next.entries, true).iter());
                next.missed = self.doubts(ledger, &next.entries, false);
                for seat in self
                    .seats
                    .iter_mut()
                    .filter(|seat| seat.trust == Trust::Suspect && seat.is_described(&next, ledger))
                {
                    seat.trust = Trust::Declared;
                }
            }
            let width = std::mem::replace(&mut self.width, 1);
            let width = if self.can_tie(&next, ledger) { 1 } else { width };
            let unit = next.chunk.saturating_mul(width).min(MAX_SIZE);
            let marks = |write: &ByteRange| {
                let wide = write.widen_to(if self.marked.covers(*write) { next.chunk } else { unit });
                wide.truncate(self.size.saturating_sub(wide.offset()))
            };
            next.intent.extend(self.writes.iter().map(marks));
            // This takes a pass over all marks.
            if is_reviewed || next.size != self.size {
                next.resize(self.size);
            }
            let unreconciled = ledger.unreconciled().widened(next.chunk, self.whole());
            next.is_closed = std::mem::take(&mut self.is_closing)
                && next.intent.iter().eq(Ranges::from_iter(unreconciled).iter());
        }
        self.record = next;
    }

    /// Whether one corrupt sector would tie the vote after a crash. Under a mark the first child wins a tie.
    fn can_tie(&self, record: &Record, ledger: &Ledger) -> bool {
        self.seats.iter().filter(|seat| record.is_current(seat.member) && ledger.works(seat.child)).count()
            < 3
    }

    /// The entries of the next record. While no member is known to be complete, no flush is acknowledged, and
    /// the roles stay.
    fn entries(&self, ledger: &Ledger) -> Vec<Entry> {
        let is_known = self.has_complete_member(ledger);
        let entry = |seat: &Seat| {
            let is_current =
                if is_known { seat.is_complete(ledger) } else { self.record.is_current(seat.member) };
            Entry { member: seat.member, is_current, events: seat.events }
        };
        self.seats.iter().map(entry).collect()
    }

    /// With a threshold of 1 any current member may continue alone. With a higher one, as many members as the
    /// threshold do.
    fn voters(&self, entries: &[Entry]) -> Voters {
        let of = |chosen: fn(&Entry) -> bool| {
            entries.iter().filter(|entry| chosen(entry)).map(|entry| entry.member).collect()
        };
        let members: Vec<Uuid> =
            if self.threshold == 1 { of(|entry| entry.is_current) } else { of(|entry| entry.events > 0) };
        if members.is_empty() {
            return self.record.voters.clone();
        }
        Voters { needed: self.threshold.min((members.len() / 2).saturating_add(1)), members }
    }
}

impl Seat {
    fn new(member: Uuid, child: ChildId, trust: Trust) -> Self {
        Self {
            member,
            child,
            events: 0,
            spare: 0,
            trust,
            has_record: trust == Trust::Trusted,
            was_current: false,
        }
    }

    /// Whether the member has all flushed data, and an open would recognise the member.
    fn is_complete(&self, ledger: &Ledger) -> bool {
        self.has_record && ledger.has_flushed_data(self.child)
    }

    /// Whether the record claims no more than the member has. It may call an older copy current, as long as
    /// no other member is complete.
    fn is_described(&self, record: &Record, ledger: &Ledger) -> bool {
        !record.is_current(self.member) || ledger.has_flushed_data(self.child)
    }

    /// Takes over what the member's header shows. A record that is newer than the `latest` was never
    /// committed, and will be overwritten.
    fn note_header(&mut self, candidate: &Candidate, latest: &Record) {
        let own = candidate.record().map_or(0, |own| own.written.events);
        self.events = self.events.max(own.min(latest.written.events));
        self.spare = candidate.header.as_ref().map_or(0, |header| header.spare);
    }
}
