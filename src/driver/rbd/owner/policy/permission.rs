// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! QEMU's permission to write to the node. No I/O.
//!
//! QEMU takes the permission away for a moment at the end of a block job, and aborts the process if it
//! doesn't get it back. So only some requests for the permission may fail.

use crate::driver::rbd::refusal::Writing;

/// The permission as it is prepared, and as it was committed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Permission {
    pub(super) prepared: Writing,
    pub(super) committed: Writing,
    /// The most that QEMU has ever committed.
    strongest: Writing,
}

impl Permission {
    pub(super) fn commit(&mut self) {
        (self.committed, self.strongest) = (self.prepared, self.strongest.max(self.prepared));
    }

    pub(super) fn abort(&mut self) {
        self.prepared = self.committed;
    }

    pub(super) fn has_had_writer(self) -> bool {
        self.strongest != Writing::None
    }

    /// Whether the prepared permission is that of the node's first writer, or of a device that joins an idle
    /// export. Neither is one that QEMU gives back.
    pub(super) fn is_first(self, has_written: bool) -> bool {
        !self.has_had_writer()
            || self.prepared > self.strongest && self.committed == self.strongest && !has_written
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Writing::{Alone, None, Shared};

    fn is_first(history: &[Writing], prepared: Writing) -> bool {
        let mut permission = Permission::default();
        for writing in history {
            permission.prepared = *writing;
            permission.commit();
        }
        permission.prepared = prepared;
        permission.is_first(false)
    }

    #[test]
    fn first_writer_and_device_beside_an_export_may_be_refused() {
        assert!(is_first(&[], Alone) && is_first(&[None], Alone) && is_first(&[Shared], Alone));
    }

    #[test]
    fn writer_at_the_end_of_a_job_may_not_be_refused() {
        assert!(!is_first(&[Alone, None], Alone) && !is_first(&[Shared, None], Alone));
    }
}
