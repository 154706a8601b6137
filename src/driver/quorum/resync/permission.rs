// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The node's permissions on its children. The resync needs write permission even if no parent of the node
//! writes.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::abi::{QBR_PERM_CONSISTENT_READ, QBR_PERM_RESIZE, QBR_PERM_WRITE, QBR_PERM_WRITE_UNCHANGED};
use crate::driver::quorum::mirror::Mirror;
use crate::host::graph::{Child, Permissions};

/// The resync's permission to write.
#[derive(Debug, Default)]
pub(super) struct Permission {
    /// Whether a round may be writing.
    is_in_use: AtomicBool,
    /// Whether the node takes the write permission on its children, although its parents don't ask for it.
    is_wanted: AtomicBool,
    /// Whether a warning has said that a child refuses the permission.
    is_refusal_reported: AtomicBool,
}

impl Permission {
    /// The permissions that the node takes on a child, given the permissions of the node's parents.
    // DIVERGES: a node that is inactive does not ask for the write permission for repairs; the C driver does,
    // so its children can't become inactive, and a migration fails.
    // Test: `permissions_of_an_inactive_node_are_without_writing_for_repairs`.
    pub(super) fn on_child(
        &self,
        mirror: &Mirror,
        child: Option<Child>,
        parents: Permissions,
    ) -> Permissions {
        if mirror.bs().is_inactive() {
            // DIVERGES: an inactive node lets others write to its children; with the C driver the locks on
            // files stay, and the target of a migration can't take them.
            // Test: `vm_migrates_with_a_member_missing_which_rejoins_on_the_target`.
            let own = permissions(false, parents);
            return Permissions { shared: own.shared | QBR_PERM_WRITE | QBR_PERM_RESIZE, ..own };
        }
        // Superblocks are written also when the last parent has gone, and a member that returns may have to
        // grow.
        if mirror.has_superblocks() && mirror.bs().is_writable() {
            return permissions(true, Permissions { wanted: parents.wanted | QBR_PERM_RESIZE, ..parents });
        }
        // QEMU aborts if a permission goes while a write is in flight, and the parents know nothing of these
        // writes.
        let kept = child.filter(|_| self.is_in_use()).map_or(0, |child| {
            let write = if child.may_be_written() { QBR_PERM_WRITE } else { 0 };
            write | if child.may_grow() { QBR_PERM_RESIZE } else { 0 }
        });
        if kept & !parents.wanted & QBR_PERM_WRITE != 0 {
            self.is_wanted.store(true, Ordering::Relaxed);
        }
        let writes = mirror.options().rewrite_corrupted || self.is_wanted.load(Ordering::Relaxed);
        permissions(writes, Permissions { wanted: parents.wanted | kept, ..parents })
    }

    /// Whether the current round may write.
    pub(super) fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Relaxed)
    }

    /// Lets the round that begins write, if the children allow it. In a coroutine of the main loop.
    pub(super) fn begin_round(&self, mirror: &Mirror) {
        if !mirror.replicas().iter().all(|replica| replica.child.may_be_written()) {
            self.is_wanted.store(true, Ordering::Relaxed);
            if let Err(error) = mirror.node().refresh_permissions() {
                self.give_back(mirror);
                if !self.is_refusal_reported.swap(true, Ordering::Relaxed) {
                    let name = mirror.bs().name();
                    mirror.stats().warning(&format!(
                        "quorum node '{name}': the resync can't write; it goes on trying: {error}"
                    ));
                }
                return;
            }
        }
        self.is_in_use.store(true, Ordering::Relaxed);
    }

    pub(super) fn end_round(&self) {
        self.is_in_use.store(false, Ordering::Relaxed);
    }

    /// Gives up the permissions that only the resync has needed. In a coroutine of the main loop.
    pub(super) fn give_back(&self, mirror: &Mirror) {
        if self.is_wanted.swap(false, Ordering::Relaxed) {
            // Asking for less can't conflict with another user.
            let _loosened = mirror.node().refresh_permissions();
        }
    }
}

/// The permissions on a child. A node that repairs needs to write, even if its parents only read. No other
/// user may write to or resize a child, as the children would differ then.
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
