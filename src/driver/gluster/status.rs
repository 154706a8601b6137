// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Length, size on disk, block status and activation. No query of the monitor waits long for a server.

use std::sync::atomic::Ordering;
use std::sync::Arc;

use super::error::Error;
use super::state::Gluster;
use crate::backend::gfapi::{File, Target};
use crate::errno::{Errno, ToErrno};
use crate::host::{spawn_blocking, Request};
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
    /// The server's; `ENOMEDIUM` once acknowledged writes may be lost.
    pub async fn length(&self, rq: &Request) -> Result<i64, Error> {
        self.check_usable()?;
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
    /// Reports data without `want_zero`, and where the library can't tell.
    ///
    /// # Errors
    /// `ENOMEDIUM` once acknowledged writes may be lost; `ENOMEM`. A failed search is no error: the range
    /// counts as data.
    pub async fn block_status(
        &self,
        rq: &Request,
        want_zero: bool,
        range: ByteRange,
    ) -> Result<BlockStatus, Error> {
        self.check_usable()?;
        let data = BlockStatus { bytes: range.bytes(), zero: false };
        if !want_zero || range.is_empty() {
            return Ok(data);
        }
        let extent = match self.writer.read(rq, async || self.search(rq, range.offset()).await).await {
            Err(error) if error.errno() == Errno::ENOMEM => return Err(error),
            extent => extent.unwrap_or(Extent::Unknown),
        };
        Ok(match extent {
            Extent::Unknown => data,
            Extent::Data(end) => aligned(end, range, self.alignment, false),
            Extent::Hole(Some(end)) => aligned(end, range, self.alignment, true),
            Extent::Hole(None) => BlockStatus { bytes: range.bytes(), zero: true },
        })
    }

    /// Asks the server what begins at `offset`.
    async fn search(&self, rq: &Request, offset: i64) -> Result<Extent, Error> {
        let file = Arc::clone(&self.file);
        // Take the lock before the thread: a server that doesn't answer then ties up only one thread for a
        // node's queries.
        let _position = self.file.lock_position(rq).await?;
        // A caller that walks through the image asks next about the end of the last hole, where data is known
        // to begin.
        let known_data = self.data_after_hole.load(Ordering::Relaxed) == offset;
        let extent = spawn_blocking(rq, move || find_extent(&file, offset, known_data)).await?;
        if let Extent::Hole(Some(end)) = extent {
            self.data_after_hole.store(end, Ordering::Relaxed);
        }
        Ok(extent)
    }
}

/// The data or the hole that begins at an offset, with its end offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    Data(i64),
    /// `None` if the hole reaches to the end of the file, or the offset is beyond the end.
    Hole(Option<i64>),
    Unknown,
}

/// Asks the server what begins at `offset`. Blocks.
///
/// `known_data` says that there was data at `offset` a moment ago, which saves one seek. If the data is gone,
/// the seek for a hole shows it.
fn find_extent(file: &File, offset: i64, known_data: bool) -> Extent {
    if known_data {
        if let Ok(hole) = file.seek(offset, Target::Hole) {
            if hole > offset {
                return Extent::Data(hole);
            }
        }
    }
    match file.seek(offset, Target::Data) {
        Err(error) if error.errno() == Errno::ENXIO => Extent::Hole(None),
        Ok(data) if data > offset => Extent::Hole(Some(data)),
        Ok(data) if data == offset => match file.seek(offset, Target::Hole) {
            Ok(hole) if hole > offset => Extent::Data(hole),
            // The server reports both data and a hole at `offset`, or the seek has failed.
            Ok(_) | Err(_) => Extent::Unknown,
        },
        // Old servers can answer with an offset before the one asked for.
        Ok(_) | Err(_) => Extent::Unknown,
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
