// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides what each child is, and so whether it may be used. No I/O, no lock, no QEMU types.
//!
//! The ledger knows what a child *has*, and whether its link works. The roster knows what the child *is*: its
//! [`Role`]. Only a read of the child's first bytes, its *identification*, lets a child get requests. This
//! table has all transitions.
//!
//! | role | change | next role |
//! | --- | --- | --- |
//! | `Absent` | [`Change::Attached`], at the open or to plain children | `Unread` |
//! | `Absent` | [`Change::Attached`], to a set or to undecided children | `Unidentified` |
//! | `Absent` | [`Change::Attached`], to children that are declared plain | `Plain` |
//! | attached | [`Finding::Plain`] | `Plain` |
//! | attached | [`Finding::Member`] | `Member` |
//! | `Joining` | [`Finding::Nothing`]; [`Finding::Flaw`], unless a VM may be using the disk | `Joining` |
//! | any other that is attached | [`Finding::Nothing`] | `Unidentified` |
//! | any other that is attached | [`Finding::Flaw`] | `Unfit` |
//! | attached, and doesn't work | [`Change::Announced`] | `Joining` |
//! | attached | [`Change::Removed`] | `Absent` |
//! | attached | any finding, after [`Roster::supersede`] | `Unfit` |
//!
//! A child that doesn't work is identified again and again, unless it is `Plain`: another disk may have taken
//! its place. Two kinds of plain children are taken for `Plain` without a read: a replication node, which
//! answers no read, and a child that the operator wants overwritten.

use super::ledger::{ChildId, Event, Ledger, Stamp};
use super::superblock::{Foreign, Standing};
use crate::errno::Errno;

/// What the children of a node are as a whole.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    /// They have no superblocks.
    #[default]
    Plain,
    /// They count as plain without a read.
    Declared,
    /// Those that have answered are blank, and another one may be a member. No child is used.
    Undecided,
    /// They are the members of a set.
    Set,
}

/// What a child is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    /// It counts as a copy of the disk, so it is identified before a request passes it by.
    Unread,
    /// No read has shown what it is. Requests continue without it.
    Unidentified,
    Plain,
    /// It has a superblock of the node's set.
    Member,
    /// The operator wants it overwritten, unless it turns out to be a member. Has what the last
    /// identification has found.
    Joining(Option<Flaw>),
    /// It is neither read nor written.
    Unfit(Flaw),
    /// It is not attached.
    Absent,
}

/// Why a child is not used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Flaw {
    Foreign(Foreign),
    /// It can't hold the disk, and can't grow.
    Short,
    /// It has a superblock, and the other children are plain.
    Labelled,
}

impl Flaw {
    /// See [`Foreign::may_be_in_use`].
    pub(crate) fn may_be_in_use(self) -> bool {
        matches!(self, Self::Foreign(reason) if reason.may_be_in_use())
    }
}

/// The result of an identification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finding {
    /// The child could not be read, or its bytes prove nothing.
    Nothing,
    Plain,
    Member,
    Flaw(Flaw),
}

impl From<Standing> for Finding {
    fn from(standing: Standing) -> Self {
        match standing {
            Standing::Member | Standing::Older => Self::Member,
            Standing::Foreign(reason) => Self::Flaw(Flaw::Foreign(reason)),
        }
    }
}

/// Something that happens to a child.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Change {
    /// The ledger has got the child.
    Attached,
    /// An identification has ended, which began at that time.
    Found(Finding, Stamp),
    /// The operator has named the child with `new:`.
    Announced,
    /// The ledger has lost the child.
    Removed,
}

impl Role {
    /// Whether the child gets requests while its link works.
    pub(crate) fn is_admitted(self) -> bool {
        matches!(self, Self::Plain | Self::Member)
    }

    /// What the last identification has found wrong.
    pub(crate) fn flaw(self) -> Option<Flaw> {
        match self {
            Self::Unfit(flaw) | Self::Joining(Some(flaw)) => Some(flaw),
            _ => None,
        }
    }
}

/// The roles of a node's children.
#[derive(Debug, Default, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Roster {
    kind: Kind,
    is_superseded: bool,
    /// In the ledger's order.
    roles: Vec<(ChildId, Role)>,
}

impl Roster {
    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    /// Records what the first bytes of all children have shown. A set stays a set.
    pub(crate) fn decide(&mut self, kind: Kind) {
        debug_assert!(self.kind != Kind::Set || kind == Kind::Set);
        (self.kind, self.is_superseded) = (kind, false);
    }

    /// Records that another process has opened the set. No child is admitted any more, until the next
    /// [`Roster::decide`].
    pub(crate) fn supersede(&mut self) {
        self.is_superseded = true;
    }

    pub(crate) fn is_superseded(&self) -> bool {
        self.is_superseded
    }

    pub(crate) fn role(&self, child: ChildId) -> Role {
        self.roles.iter().find(|(own, _)| *own == child).map_or(Role::Absent, |(_, role)| *role)
    }

    /// Changes a child's role. Returns the event that the ledger has to get next.
    #[must_use]
    pub(crate) fn apply(
        &mut self,
        child: ChildId,
        change: Change,
        ledger: &Ledger,
    ) -> Option<Event<'static>> {
        let (old, works) = (self.role(child), ledger.works(child));
        let new = match (old, change) {
            (Role::Absent, Change::Attached) if self.kind == Kind::Plain => Role::Unread,
            (Role::Absent, Change::Attached) if self.kind == Kind::Declared => Role::Plain,
            (Role::Absent, Change::Attached) => Role::Unidentified,
            (Role::Absent, _) | (_, Change::Attached) => return None,
            (_, Change::Found(..)) if self.is_superseded => Role::Unfit(Flaw::Foreign(Foreign::Claimed)),
            (_, Change::Found(Finding::Plain, _)) => Role::Plain,
            (_, Change::Found(Finding::Member, _)) => Role::Member,
            (Role::Joining(_), Change::Found(Finding::Nothing, _)) => Role::Joining(None),
            (Role::Joining(_), Change::Found(Finding::Flaw(flaw), _)) if !flaw.may_be_in_use() => {
                Role::Joining(Some(flaw))
            }
            (_, Change::Found(Finding::Nothing, _)) => Role::Unidentified,
            (_, Change::Found(Finding::Flaw(flaw), _)) => Role::Unfit(flaw),
            (_, Change::Announced) if works => old,
            (_, Change::Announced) => Role::Joining(old.flaw()),
            (_, Change::Removed) => Role::Absent,
        };
        match self.roles.iter_mut().find(|(own, _)| *own == child) {
            Some((_, role)) => *role = new,
            None => self.roles.push((child, new)),
        }
        self.roles.retain(|(_, role)| *role != Role::Absent);
        if new.is_admitted() || matches!(new, Role::Unread | Role::Absent) {
            let Change::Found(_, began) = change else { return None };
            return (!works).then_some(Event::Recovered { child, began });
        }
        // A new flaw says more than the error of an earlier operation.
        (works || (new.flaw().is_some() && new.flaw() != old.flaw())).then_some(Event::Excluded(child))
    }

    /// The error of the requests that don't reach a child because of its role.
    pub(crate) fn refusal(&self, child: ChildId) -> Option<Errno> {
        let role = self.role(child);
        (!role.is_admitted()).then_some(match role.flaw() {
            Some(Flaw::Short) => Errno::EFBIG,
            None if self.kind == Kind::Set => Errno::EAGAIN,
            _ => Errno::EMEDIUMTYPE,
        })
    }

    /// Whether the roster has the ledger's children, and only those work that are admitted or unread.
    pub(crate) fn agrees_with(&self, ledger: &Ledger) -> bool {
        let fits = |(child, role): &(ChildId, Role)| match role {
            Role::Member => self.kind == Kind::Set,
            Role::Plain | Role::Unread => true,
            Role::Unidentified | Role::Joining(_) | Role::Unfit(_) => !ledger.works(*child),
            Role::Absent => false,
        };
        self.roles.iter().map(|(child, _)| *child).eq(ledger.children()) && self.roles.iter().all(fits)
    }
}

#[cfg(search)]
impl Roster {
    /// Gives each child another number.
    pub(crate) fn rename(&mut self, new: impl Fn(ChildId) -> ChildId) {
        self.roles.iter_mut().for_each(|(child, _)| *child = new(*child));
    }
}
