// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Length, size on disk, block status and activation. No query of the monitor waits long for a server.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::error::Error;
use super::state::Gluster;
use super::walk::Extent;
use crate::errno::{Errno, ToErrno};
use crate::host::{Request, spawn_blocking};
use crate::range::ByteRange;

/// Whether the start of a range is data or zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockStatus {
    /// How many bytes from the start of the range have this status. May exceed the range.
    pub bytes: i64,
    /// True for zeroes, false for data.
    pub zero: bool,
}

impl Gluster {
    /// Length of the file in bytes. QEMU remembers it for its queries, and asks only when it opens, resizes
    /// or activates the node.
    ///
    /// # Errors
    /// The server's; `ENOMEDIUM` once the node has ended.
    pub async fn length(&self, rq: &Request) -> Result<i64, Error> {
        self.check_usable()?;
        if self.is_just_opened.swap(false, Ordering::Relaxed)
            && let Some(length) = self.file.recent_length()
        {
            return Ok(length);
        }
        let length = async || {
            let file = Arc::clone(&self.file);
            Ok(spawn_blocking(rq, move || file.length()).await??)
        };
        self.writer.read(rq, length).await
    }

    /// Activates the node: another process may have written to the image. QEMU asks for the length next.
    ///
    /// # Errors
    /// The server's.
    pub async fn activate(&self, rq: &Request) -> Result<(), Error> {
        self.is_just_opened.store(false, Ordering::Relaxed);
        self.searches.forget();
        self.writer.ahead().forget();
        // No search from before the activation may end after it.
        let _position = self.file.lock_position(rq).await?;
        let file = Arc::clone(&self.file);
        Ok(spawn_blocking(rq, move || file.invalidate()).await??)
    }

    /// Bytes that the file occupies on its bricks; the last known value if the bricks don't answer in time.
    // DIVERGES: the C driver waits for the server without a time limit, which blocks query-block and the
    // monitor. Test: `allocated_size_of_a_silent_server_is_the_last_known_one_and_soon`.
    #[must_use]
    pub fn allocated(&self) -> i64 {
        self.file.allocated()
    }

    /// Whether a range is data or zeroes.
    ///
    /// Reports data without `want_zero`, and where the library can't tell. `is_in_backup` says that a backup
    /// of the node runs.
    ///
    /// # Errors
    /// `ENOMEDIUM` once the node has ended; `ENOMEM`. A failed search is no error: the range
    /// counts as data.
    pub async fn block_status(
        &self,
        rq: &Request,
        want_zero: bool,
        range: ByteRange,
        is_in_backup: bool,
    ) -> Result<BlockStatus, Error> {
        self.check_usable()?;
        let data = BlockStatus { bytes: range.bytes(), zero: false };
        if !want_zero || range.is_empty() {
            return Ok(data);
        }
        let find = async || Ok(self.searches.find(rq, &self.file, range, is_in_backup).await?);
        let extent = match self.writer.read(rq, find).await {
            Err(error) if error.errno() == Errno::ENOMEM => return Err(error),
            extent => extent.unwrap_or(None),
        };
        Ok(match extent {
            None => data,
            Some(Extent::Data(end)) => aligned(end, range, self.alignment, false),
            Some(Extent::Hole(i64::MAX)) => BlockStatus { bytes: range.bytes(), zero: true },
            Some(Extent::Hole(end)) => aligned(end, range, self.alignment, true),
        })
    }
}

/// The status of the extent from the start of `range` to `end`, in multiples of `alignment`. Data is rounded
/// up, for example at the end of the file. Zeroes are rounded down, and count as data if they are shorter
/// than `alignment`.
fn aligned(end: i64, range: ByteRange, alignment: u32, zero: bool) -> BlockStatus {
    let alignment = i64::from(alignment.max(1));
    let bytes = end.saturating_sub(range.offset());
    let part = bytes.checked_rem(alignment).unwrap_or(0);
    let whole = bytes.saturating_sub(part);
    if zero && whole > 0 {
        return BlockStatus { bytes: whole, zero };
    }
    let bytes = if part > 0 { whole.saturating_add(alignment) } else { whole };
    BlockStatus { bytes, zero: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(offset: i64, bytes: i64) -> ByteRange {
        ByteRange::new(offset, bytes).unwrap()
    }

    #[test]
    fn aligned_data_is_rounded_up() {
        let status = aligned(1000, range(0, 4096), 512, false);
        assert_eq!(status, BlockStatus { bytes: 1024, zero: false });
    }

    #[test]
    fn aligned_zeroes_are_rounded_down() {
        let status = aligned(1000, range(0, 4096), 512, true);
        assert_eq!(status, BlockStatus { bytes: 512, zero: true });
    }

    #[test]
    fn aligned_zeroes_of_less_than_a_request_are_data() {
        let status = aligned(100, range(0, 4096), 512, true);
        assert_eq!(status, BlockStatus { bytes: 512, zero: false });
    }

    #[test]
    fn aligned_to_single_bytes_is_exact() {
        let status = aligned(1001, range(1, 4096), 1, true);
        assert_eq!(status, BlockStatus { bytes: 1000, zero: true });
    }
}
