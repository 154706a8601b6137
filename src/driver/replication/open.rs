// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The node's permissions on its children.

use crate::abi::{QBR_PERM_CONSISTENT_READ, QBR_PERM_WRITE, QBR_PERM_WRITE_UNCHANGED};
use crate::host::graph::Permissions;

/// The permissions on a child, which don't depend on the node's parents. `is_filtered` is true for the active
/// disk, and false for the hidden and the secondary disk. `is_writable` tells whether the node is active and
/// open for writing. Resizing is never shared, as all disks must have the same length.
#[must_use]
pub fn permissions(is_filtered: bool, is_writable: bool) -> Permissions {
    let read = if is_filtered { QBR_PERM_CONSISTENT_READ } else { 0 };
    let write = if is_writable { QBR_PERM_WRITE } else { 0 };
    Permissions {
        wanted: read | write,
        shared: QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE | QBR_PERM_WRITE_UNCHANGED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::abi::QBR_PERM_RESIZE;

    #[test]
    fn permissions_follow_the_child_and_the_node() {
        assert_eq!(permissions(true, true).wanted, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE);
        assert_eq!(permissions(true, false).wanted, QBR_PERM_CONSISTENT_READ);
        assert_eq!(permissions(false, true).wanted, QBR_PERM_WRITE);
        assert_eq!(permissions(false, false).wanted, 0);
        for (filtered, writable) in [(true, true), (true, false), (false, true), (false, false)] {
            assert_eq!(permissions(filtered, writable).shared & QBR_PERM_RESIZE, 0);
        }
    }
}
