// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a change of an object needs beside its own operation. No I/O.

/// The answer of [`Objects::needs`](super::Objects::needs).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Needs {
    /// An entry in the journal, for which the bytes are copied.
    pub(crate) journal: bool,
    /// The versions of the object from the source of a migration.
    pub(crate) deep_copy: bool,
    /// The parent's data.
    pub(crate) copyup: Likelihood,
    /// An entry in the object map.
    pub(crate) map_update: bool,
}

/// How likely a copyup is. Only the cluster knows for sure whether an object exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Likelihood {
    /// The change keeps no data of a parent.
    Never,
    /// The object is known to exist. The change asserts that, and fails otherwise.
    Unlikely,
    /// The object is missing, or not known to exist.
    Likely,
}

impl Needs {
    /// A single operation without a condition.
    pub(crate) const NOTHING: Self =
        Self { journal: false, deep_copy: false, copyup: Likelihood::Never, map_update: false };

    /// Whether data of another image has to be copied first, as far as is known.
    pub(crate) fn copies(self) -> bool {
        self.deep_copy || self.copyup == Likelihood::Likely
    }

    /// Whether the change may be detached, once the object map is updated.
    pub(crate) fn may_detach(self) -> bool {
        !self.journal && !self.copies()
    }
}
