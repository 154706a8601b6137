// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The limits of a list that the cluster stores. Any client of the pool can make a list endless, or its
//! entries huge.

use super::error::FormatError;

/// The most entries of one list. librbd reads all snapshots of an image to create one, so it never gets near
/// this.
pub const MAX_ENTRIES: usize = 1 << 16;
/// The most bytes of one list.
const MAX_BYTES: usize = 64 << 20;

/// How much of one list was read.
#[derive(Debug)]
pub struct Allowance {
    /// What the entries are, in the plural.
    what: &'static str,
    entries: usize,
    bytes: usize,
}

impl Allowance {
    /// For a list of which nothing was read. `what` names the entries in errors.
    #[must_use]
    pub fn new(what: &'static str) -> Self {
        Self { what, entries: 0, bytes: 0 }
    }

    /// Counts further entries, and further bytes.
    ///
    /// # Errors
    /// If the list exceeds a limit with them.
    // DIVERGES: lists in the cluster have limits. librbd reads any number of snapshots, settings or clients
    // of a journal. Test: `rbd_endless_lists_are_refused_with_their_size`.
    pub fn take(&mut self, entries: usize, bytes: usize) -> Result<(), FormatError> {
        self.entries = self.entries.saturating_add(entries);
        self.bytes = self.bytes.saturating_add(bytes);
        match *self {
            Self { what, entries, .. } if entries > MAX_ENTRIES => {
                Err(FormatError::TooMany { what, entries, limit: MAX_ENTRIES })
            }
            Self { what, bytes, .. } if bytes > MAX_BYTES => {
                Err(FormatError::TooLarge { what, bytes, limit: MAX_BYTES })
            }
            _ => Ok(()),
        }
    }

    /// Takes back entries that the caller does not keep any more.
    pub fn give_back(&mut self, entries: usize, bytes: usize) {
        self.entries = self.entries.saturating_sub(entries);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_beyond_a_limit_is_refused_with_its_size() {
        let mut allowance = Allowance::new("tags");
        assert_eq!(allowance.take(MAX_ENTRIES, MAX_BYTES), Ok(()));
        let message = |result: Result<(), FormatError>| result.unwrap_err().to_string();
        assert_eq!(message(allowance.take(1, 0)), "there are at least 65537 tags, and the limit is 65536");
        allowance.give_back(1, 0);
        assert_eq!(
            message(allowance.take(0, 1)),
            "the tags have at least 67108865 bytes, and the limit is 67108864"
        );
    }
}
