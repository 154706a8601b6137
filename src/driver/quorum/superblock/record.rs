// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The content of a superblock: a label that never changes, and a record that all members share.

use std::fmt;

use crate::driver::quorum::ledger::Ranges;
use crate::range::ByteRange;

/// The most members of a set.
pub(crate) const MAX_MEMBERS: usize = 16;
/// How many earlier sessions a record remembers.
pub(super) const MAX_HISTORY: usize = 128;
/// The bits of each bitmap.
pub(super) const BITS: i64 = 16384;
/// The bytes that one bit stands for, unless the disk needs more.
pub(crate) const DEFAULT_CHUNK: i64 = 32 << 20;
/// The largest disk in bytes, and the largest event count.
pub(crate) const MAX_SIZE: i64 = 1 << 62;

/// Identifies a set or a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uuid(pub(crate) u128);

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = format!("{:032x}", self.0);
        let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|group| digits.get(group).unwrap_or_default());
        f.write_str(&groups.join("-"))
    }
}

/// Who a member is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Label {
    pub(crate) set: Uuid,
    pub(crate) member: Uuid,
}

/// A place in the history of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Point {
    /// A random number that identifies one open.
    pub(crate) session: u64,
    pub(crate) events: u64,
}

/// The members that have to store a record before anything may depend on it: any `needed` of them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Voters {
    pub(crate) members: Vec<Uuid>,
    pub(crate) needed: usize,
}

impl Voters {
    fn count(&self, chosen: impl Fn(Uuid) -> bool) -> usize {
        self.members.iter().filter(|member| chosen(**member)).count()
    }

    /// Whether the members that are not `present` are too few to have stored a record by themselves.
    pub(super) fn would_show(&self, present: impl Fn(Uuid) -> bool) -> bool {
        self.count(|member| !present(member)) < self.needed
    }

    /// Whether enough members have `stored` a record. Members that don't `remain` were given up, and are not
    /// waited for.
    pub(super) fn agree(&self, stored: impl Fn(Uuid) -> bool, remain: impl Fn(Uuid) -> bool) -> bool {
        self.count(stored) >= self.needed.min(self.count(remain))
    }
}

/// What a record says about one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Entry {
    pub(crate) member: Uuid,
    /// Whether the member has all flushed data. Otherwise it is *stale*.
    pub(crate) is_current: bool,
    /// The event count of a record that the member is known to have stored. A disk with a lower count is an
    /// older copy.
    pub(crate) events: u64,
}

/// The state of a set.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Record {
    pub(crate) set: Uuid,
    /// The session that has written the record, and the event count. The record with the highest count is the
    /// newest.
    pub(crate) written: Point,
    /// The record from which the content comes: this one, unless it only announces a new session.
    pub(crate) content: Point,
    /// The earlier sessions, the oldest first, each with the highest event count that belongs to this
    /// history.
    pub(crate) history: Vec<Point>,
    /// The length of the disk in bytes.
    pub(crate) size: i64,
    /// The bytes that one bit of a bitmap stands for; a power of two.
    pub(crate) chunk: i64,
    /// The `vote-threshold` of the session.
    pub(crate) threshold: usize,
    /// Whether the session has ended in order.
    pub(crate) is_closed: bool,
    pub(crate) entries: Vec<Entry>,
    /// Who has to store the next record, and who has to store this one.
    pub(crate) voters: Voters,
    pub(crate) previous: Voters,
    /// The chunks in which any two members may differ.
    pub(crate) intent: Ranges,
    /// The chunks in which a stale member may differ too.
    pub(crate) missed: Ranges,
}

/// What a child is to a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// A member that lacks no more than the bitmaps say.
    Member,
    /// An older copy of a member, which may lack anything.
    Older,
    /// Never read or written without the operator's word.
    Foreign(Foreign),
}

/// Why a child is no member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Foreign {
    Blank,
    Unusable,
    OtherSet,
    OtherOpenSet,
    Removed,
    Diverged,
    Forgotten,
    OtherMember,
    Claimed,
}

impl Foreign {
    /// Whether a VM may be using the disk, so that not even `new:` overwrites it.
    pub(crate) fn may_be_in_use(self) -> bool {
        matches!(self, Self::OtherOpenSet | Self::OtherMember | Self::Claimed)
    }
}

impl fmt::Display for Foreign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Blank => "has no superblock",
            Self::Unusable => "has a superblock that is damaged, or of an unknown version",
            Self::OtherSet => "is a member of another set",
            Self::OtherOpenSet => "is a member of another set, which was not closed",
            Self::Removed => "is no longer a member of this set",
            Self::Diverged => "was written apart from the other members (split brain)",
            Self::Forgotten => "has been away for so long that a split brain can't be ruled out",
            Self::Claimed => "was taken over by another process",
            Self::OtherMember => "has the superblock of another child",
        })
    }
}

impl Record {
    pub(crate) fn whole(&self) -> ByteRange {
        ByteRange::ALL.truncate(self.size)
    }

    pub(super) fn entry(&self, member: Uuid) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.member == member)
    }

    pub(super) fn is_current(&self, member: Uuid) -> bool {
        self.entry(member).is_some_and(|entry| entry.is_current)
    }

    /// The chunks in which the member may differ from a current one.
    pub(super) fn doubts(&self, member: Uuid) -> Ranges {
        self.intent.iter().chain(self.missed.iter().filter(|_| !self.is_current(member))).collect()
    }

    /// What a child with this `label` and its `own` newest record is. `events` is what the member is known to
    /// have stored, or `None` if the set has no such member.
    pub(super) fn judge(&self, label: Label, own: Option<&Self>, events: Option<u64>) -> Standing {
        if label.set != self.set {
            let is_open = own.is_some_and(|own| !own.is_closed);
            return Standing::Foreign(if is_open { Foreign::OtherOpenSet } else { Foreign::OtherSet });
        }
        if let Some(reason) = own.and_then(|own| self.disowns(own.content)) {
            return Standing::Foreign(reason);
        }
        match events {
            None => Standing::Foreign(Foreign::Removed),
            Some(events) if own.is_some_and(|own| own.written.events >= events) => Standing::Member,
            Some(_) => Standing::Older,
        }
    }

    /// Why the point is not part of this record's history.
    fn disowns(&self, point: Point) -> Option<Foreign> {
        let known =
            || self.history.iter().chain([&self.written]).filter(|known| known.session == point.session);
        if known().any(|known| point.events <= known.events) {
            return None;
        }
        let is_forgotten = known().next().is_none()
            && self.history.len() >= MAX_HISTORY
            && self.history.first().is_some_and(|oldest| point.events < oldest.events);
        Some(if is_forgotten { Foreign::Forgotten } else { Foreign::Diverged })
    }

    /// Makes a session part of the history, up to the point.
    pub(super) fn adopt(&mut self, point: Point) {
        match self.history.iter_mut().find(|known| known.session == point.session) {
            Some(known) => known.events = known.events.max(point.events),
            None => self.history.push(point),
        }
        self.history.sort_by_key(|known| known.events);
        self.history.drain(..self.history.len().saturating_sub(MAX_HISTORY));
    }

    /// Sets the length, and widens the chunks if the bitmaps would be too short.
    pub(super) fn resize(&mut self, size: i64) {
        self.size = size;
        while self.chunk.saturating_mul(BITS) < size {
            self.chunk = self.chunk.saturating_mul(2);
        }
        self.intent = self.intent.widened(self.chunk, self.whole()).collect();
        self.missed = self.missed.widened(self.chunk, self.whole()).collect();
    }
}
