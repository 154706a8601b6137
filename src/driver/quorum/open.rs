// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The node's permissions on its children, its inactivation, and the first check of their lengths.

use std::sync::atomic::Ordering;

use super::member::Member;
use super::state::Quorum;
use crate::abi::{QBR_PERM_CONSISTENT_READ, QBR_PERM_RESIZE, QBR_PERM_WRITE, QBR_PERM_WRITE_UNCHANGED};
use crate::host::graph::{Child, Permissions};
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
            self.wake_resync();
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
    pub fn permissions(&self, bs: Bs, child: Option<Child>, parents: Permissions) -> Permissions {
        if bs.is_inactive() {
            return permissions(false, parents);
        }
        // QEMU aborts if a permission goes while a write is in flight, and the parents know nothing of these writes.
        let is_writing =
            self.is_resyncing.load(Ordering::Relaxed) || self.members().iter().any(Member::is_silent);
        let kept = child.filter(|_| is_writing).map_or(0, |child| {
            let write = if child.may_be_written() { QBR_PERM_WRITE } else { 0 };
            write | if child.may_grow() { QBR_PERM_RESIZE } else { 0 }
        });
        if kept & !parents.wanted & QBR_PERM_WRITE != 0 {
            self.wants_to_write.store(true, Ordering::Relaxed);
        }
        if !self.missed.is_empty() {
            // The node may have become active, or a short child may grow now.
            self.wake_resync();
        }
        let writes = self.options.rewrite_corrupted || self.wants_to_write.load(Ordering::Relaxed);
        permissions(writes, Permissions { wanted: parents.wanted | kept, ..parents })
    }

    /// Makes sure that the node may write to its children, also if it has no parent that writes. Returns whether it may. In a
    /// coroutine of the main loop.
    pub(super) fn take_write_permission(&self, bs: Bs) -> bool {
        if self.list().iter().all(|child| child.may_be_written()) {
            return true;
        }
        self.wants_to_write.store(true, Ordering::Relaxed);
        let Err(error) = self.node.refresh_permissions() else { return true };
        self.drop_write_permission();
        if !self.is_refusal_reported.swap(true, Ordering::Relaxed) {
            report_warning(&format!(
                "quorum node '{}': the resync can't write; it goes on trying: {error}",
                bs.name()
            ));
        }
        false
    }

    /// Gives up the permissions that only the resync has needed. In a coroutine of the main loop.
    pub(super) fn drop_write_permission(&self) {
        if self.wants_to_write.swap(false, Ordering::Relaxed) {
            // Asking for less can't conflict with another user.
            let _loosened = self.node.refresh_permissions();
        }
    }

    /// Waits for the round of the resync and for the abandoned operations in flight, before another process takes over the
    /// children, and stores what children have missed. Main loop, outside of coroutines.
    pub fn inactivate(&self, bs: Bs) {
        let _drained = bs.drain();
        self.store_records(bs);
        self.are_records_loaded.store(false, Ordering::Relaxed);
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
