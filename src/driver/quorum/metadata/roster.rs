// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What the children of a set are, for the operator: members, foreign disks, and members that are missing.

use std::collections::{BTreeMap, BTreeSet};

use crate::driver::quorum::ledger::ChildId;
use crate::driver::quorum::superblock::{Foreign, Membership, Uuid};

/// What a child is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// A child of a node without superblocks.
    Plain,
    /// `is_current`: see [`Membership::is_current`].
    Member {
        member: Uuid,
        is_current: bool,
    },
    /// It was just added, or is about to become a member.
    Pending,
    /// Its header has not been read.
    Unreadable,
    Foreign(Foreign),
}

/// A member, or a plain child, that is not attached and has not been given up.
#[derive(Debug, Clone)]
pub(crate) struct Missing {
    pub(crate) id: ChildId,
    pub(crate) member: Option<Uuid>,
    /// The name that the child had, such as "children.0"; empty if it was missing at the open.
    pub(crate) name: String,
    /// The name of its last node, or else its UUID.
    pub(crate) node: String,
}

/// What is known about the children beyond their membership.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    foreign: BTreeMap<ChildId, Foreign>,
    /// The children whose header has not been looked at since they were added.
    added: BTreeSet<ChildId>,
    /// The children that the operator wants overwritten.
    joining: BTreeSet<ChildId>,
    /// The names of removed members, and of their nodes.
    removed: BTreeMap<ChildId, (String, String)>,
}

impl Roster {
    pub(super) fn note_addition(&mut self, child: ChildId) {
        self.added.insert(child);
    }

    pub(super) fn note_removal(&mut self, child: ChildId, names: Option<(String, String)>) {
        self.note_header(child, None);
        self.joining.remove(&child);
        self.removed.extend(names.map(|names| (child, names)));
    }

    /// Records why a child is foreign, or that it isn't. Returns whether that is news.
    pub(super) fn note_header(&mut self, child: ChildId, reason: Option<Foreign>) -> bool {
        self.added.remove(&child);
        let earlier = match reason {
            Some(reason) => self.foreign.insert(child, reason),
            None => self.foreign.remove(&child),
        };
        earlier != reason
    }

    pub(super) fn set_joining(&mut self, child: ChildId, is_joining: bool) {
        if is_joining {
            self.joining.insert(child);
        } else {
            self.joining.remove(&child);
        }
    }

    pub(super) fn is_joining(&self, child: ChildId) -> bool {
        self.joining.contains(&child)
    }

    pub(super) fn role(&self, child: ChildId, set: &Membership) -> Role {
        match (self.foreign.get(&child), set.member_of(child)) {
            _ if self.added.contains(&child) => Role::Pending,
            (Some(reason), _) => Role::Foreign(*reason),
            (None, Some(member)) => Role::Member { member, is_current: set.is_current(child) },
            (None, None) => Role::Unreadable,
        }
    }

    pub(super) fn missing(&self, id: ChildId, member: Uuid) -> Missing {
        let (name, node) =
            self.removed.get(&id).cloned().unwrap_or_else(|| (String::new(), member.to_string()));
        Missing { id, member: Some(member), name, node }
    }
}
