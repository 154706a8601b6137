// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The dirty bytes of a read, which replace what the cluster has returned. No I/O.

use crate::errno::Errno;
use crate::iov::GuestIov;

/// Copies of dirty extents, each with its offset in the request. The newest come last.
#[derive(Debug, Default)]
pub(crate) struct Overlay(Vec<(usize, Vec<u8>)>);

impl Overlay {
    /// Adds a copy of bytes that belong at `at` in the request.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(super) fn push(&mut self, at: usize, bytes: &[u8]) -> Result<(), Errno> {
        let mut copy = Vec::new();
        copy.try_reserve_exact(bytes.len()).and(self.0.try_reserve(1)).map_err(|_| Errno::ENOMEM)?;
        copy.extend_from_slice(bytes);
        self.0.push((at, copy));
        Ok(())
    }

    /// Whether the read has no dirty bytes.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the extents cover a whole read of `length` bytes.
    pub(crate) fn covers(&self, length: usize) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let mut extents: Vec<_> =
            self.0.iter().map(|(at, bytes)| (*at, at.saturating_add(bytes.len()))).collect();
        extents.sort_unstable();
        let extend = |reached: usize, (start, end)| if start <= reached { reached.max(end) } else { reached };
        extents.into_iter().fold(0, extend) >= length
    }

    /// Copies the extents into the guest's memory.
    ///
    /// # Errors
    /// `EIO` if an extent exceeds the memory.
    pub(crate) fn copy_to(&self, iov: &GuestIov<'_>) -> Result<(), Errno> {
        self.0.iter().try_for_each(|(at, bytes)| iov.copy_in(*at, bytes, bytes.len()))
    }
}
