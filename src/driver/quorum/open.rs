// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The node's permissions on its children, and the first check of their lengths.

use std::sync::atomic::Ordering;

use super::state::Quorum;
use crate::abi::{QBR_PERM_CONSISTENT_READ, QBR_PERM_RESIZE, QBR_PERM_WRITE, QBR_PERM_WRITE_UNCHANGED};
use crate::host::graph::Permissions;
use crate::host::qemu::{report_warning, Bs};

impl Quorum {
    /// Warns of children that are shorter or longer than the node, and records the difference as missed. Runs once, when the node
    /// is first active: until then another process may be growing the children one after the other.
    pub(super) fn compare_lengths(&self, bs: Bs) {
        if bs.is_inactive() || self.are_lengths_compared.swap(true, Ordering::Relaxed) {
            return;
        }
        let lengths = self.list().iter().map(|child| (*child, child.known_length())).collect();
        let Some(length) = self.length_from(bs, lengths) else { return };
        for child in self.list() {
            if !self.note_other_length(*child, length) {
                continue;
            }
            let own = child.known_length();
            report_warning(&format!(
                "quorum node '{}': {} (node '{}') has {own} bytes, and the quorum has {length}; to make them equal, resize the \
                 quorum to {length} bytes",
                bs.name(),
                child.name(),
                child.node_name()
            ));
        }
    }

    /// The permissions that the node `bs` takes on a child, given the permissions of the node's parents.
    // DIVERGES: a node that is inactive does not ask for the write permission for repairs; the C driver does, so its children
    // can't become inactive, and a migration fails.
    #[must_use]
    pub fn permissions(&self, bs: Bs, parents: Permissions) -> Permissions {
        permissions(self.options.rewrite_corrupted && !bs.is_inactive(), parents)
    }
}

/// The permissions on a child. A node that repairs needs to write, even if its parents only read. No other user may write to or
/// resize a child, as the children would differ then.
#[must_use]
pub fn permissions(repairs: bool, parents: Permissions) -> Permissions {
    let passed = QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE | QBR_PERM_WRITE_UNCHANGED | QBR_PERM_RESIZE;
    let repair = if repairs { QBR_PERM_WRITE } else { 0 };
    Permissions {
        wanted: parents.wanted & passed | repair,
        shared: parents.shared & (QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE_UNCHANGED),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_never_share_writing_and_resizing() {
        let children = permissions(false, Permissions { wanted: 0, shared: u64::MAX });
        assert_eq!(children.shared, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE_UNCHANGED);
    }

    #[test]
    fn permissions_of_a_reader_that_repairs_include_writing() {
        let reader = Permissions { wanted: QBR_PERM_CONSISTENT_READ, shared: 0 };
        assert_eq!(permissions(true, reader).wanted, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE);
        assert_eq!(permissions(false, reader).wanted, QBR_PERM_CONSISTENT_READ);
    }
}
