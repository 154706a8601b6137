// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changing the length of a file, with and without preallocation. Everything here blocks.

use std::sync::Arc;

use super::error::Error;
use super::state::Gluster;
use super::writer::Watch;
use crate::backend::gfapi::{self, File};
use crate::errno::{Errno, ToErrno};
use crate::host::{Request, spawn_blocking};
use crate::range::ByteRange;

/// How the new part of a file that grows gets its space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preallocation {
    /// The bricks allocate space at the first write.
    Off,
    /// The bricks reserve the space without writing it.
    Falloc,
    /// The new part is filled with zeroes.
    Full,
}

impl Preallocation {
    /// Reads the spelling of `-o preallocation=` and of `PreallocMode`.
    ///
    /// # Errors
    /// `EINVAL` for a mode that gluster doesn't have, `metadata` among them.
    pub fn parse(text: &[u8]) -> Result<Self, Error> {
        match text {
            b"off" => Ok(Self::Off),
            b"falloc" => Ok(Self::Falloc),
            b"full" => Ok(Self::Full),
            other => Err(Error::Preallocation(String::from_utf8_lossy(other).into_owned())),
        }
    }
}

/// Zeroes are written in pieces of this many bytes, so that no single call runs into a server's time-out.
const ZERO_PIECE: i64 = 64 << 20;

/// The arguments of a resize.
#[derive(Debug, Clone, Copy)]
pub struct Truncate {
    /// The new length, in bytes.
    pub length: i64,
    /// Whether the image must not become longer than `length`.
    pub exact: bool,
    /// How the added part is allocated.
    pub preallocation: Preallocation,
}

impl Gluster {
    /// Sets the length of the image, durably.
    ///
    /// # Errors
    /// The server's; `ENOTSUP` for preallocation when the image shrinks; `EINVAL` for an exact length that is
    /// no multiple of the request alignment; `ENOMEDIUM` once the node has ended.
    pub async fn truncate(&self, rq: &Request, truncate: Truncate) -> Result<(), Error> {
        self.check_usable()?;
        // DIVERGES: the event loop goes on meanwhile; the C driver blocks it. This holds for every call that
        // waits for a server while the node is open. Test: `truncate_does_not_block_the_event_loop`.
        self.writer
            .resize(rq, truncate.length, async |watch| self.truncate_once(rq, truncate, watch).await)
            .await
    }

    /// Returns the new length.
    async fn truncate_once(&self, rq: &Request, truncate: Truncate, watch: Watch) -> Result<i64, Error> {
        let (file, alignment) = (Arc::clone(&self.file), self.alignment);
        // Full preallocation uses zerofills, which move the descriptor's position. And no search may find the
        // file shorter than it was.
        let _guard = self.file.lock_position(rq).await?;
        spawn_blocking(rq, move || {
            let old = file.length()?;
            if watch.has_seen_fault() {
                return Ok(old.max(truncate.length));
            }
            let length = fitting(old, truncate.length, alignment, truncate.exact)?;
            // DIVERGES: the added part reads as zeroes also if a writer has left data behind the end. With
            // the C driver it has that data. Test: `data_behind_the_recorded_size_never_shows`.
            if file.shard_size().is_some() && length > old {
                clear_behind_end(&file, old, length)?;
            }
            resize(&file, old, length, truncate.preallocation).map(|()| length)
        })
        .await?
    }
}

/// A write to a shard comes before the file's new length, so a writer that is killed can leave data behind
/// the end. Formats append, and QEMU has fewer than this many bytes in flight.
pub(super) const BEHIND_END: i64 = 1 << 30;

/// Begins to grow a file with shards from `old` to `length`, and discards what the added part may have. If
/// that fails, restores the old length.
fn clear_behind_end(file: &File, old: i64, length: i64) -> Result<(), Error> {
    let added = ByteRange::between(old, length).truncate(BEHIND_END);
    let grown = file.truncate(added.end());
    let is_grown = grown.is_ok();
    match grown.and_then(|()| file.punch(added)) {
        Err(source) if source.errno != Errno::ENOTSUP => {
            // A full brick refuses a discard. But the way back to the old length removes that data too.
            let is_undone = undo_growth(file, old, source.errno);
            if is_undone && is_grown && source.errno == Errno::ENOSPC {
                return Ok(());
            }
            Err(failed("grow the image", length, source))
        }
        _ => Ok(()),
    }
}

/// Restores the length `old` after a growth has failed with `cause`, and returns whether that has worked.
fn undo_growth(file: &File, old: i64, cause: Errno) -> bool {
    // Any other error may be that of an outage, after which the image may be a successor's.
    let is_refusal = [libc::ENOSPC, libc::EDQUOT, libc::EFBIG, libc::ENOTSUP].contains(&cause.code());
    // With shards the client subtracts from the length that it has cached, so it asks for the real one first.
    is_refusal && file.can_shrink_to(old) && file.length().and_then(|_| shrink(file, old)).is_ok()
}

/// Removes all data behind `length`. If no later shard exists, Gluster cuts the last one only in a truncate
/// that begins in that shard.
fn shrink(file: &File, length: i64) -> Result<(), gfapi::Error> {
    if file.shard_size().is_some() {
        file.truncate(length)?;
        // Another node of this client may have had the old length cached again meanwhile.
        file.length()?;
        file.truncate(length.saturating_add(1))?;
    }
    file.truncate(length)
}

/// The block layer rounds lengths up to a multiple of this many bytes.
pub(super) const SECTOR: u32 = 512;

/// Rounds `length` up to a multiple of `multiple`, which is a power of two.
fn round_up(length: i64, multiple: u32) -> i64 {
    let last = i64::from(multiple.max(1).saturating_sub(1));
    length.saturating_add(last) & !last
}

/// Whether `length`, rounded up to sectors as the block layer does, is a multiple of `alignment`.
pub(super) fn is_whole(length: i64, alignment: u32) -> bool {
    let seen = round_up(length, SECTOR);
    seen == round_up(seen, alignment)
}

/// The length that an open image gets when the caller asks for `length`. The last aligned request must not
/// reach beyond the end.
fn fitting(old: i64, length: i64, alignment: u32, exact: bool) -> Result<i64, Error> {
    // The image may have had an unaligned end when it was opened. The block layer has allowed for that end.
    let stays = round_up(length, SECTOR) == round_up(old, SECTOR);
    if stays || is_whole(length, alignment) {
        return Ok(length);
    }
    // DIVERGES: an end within a sector of the bricks is refused or rounded up; the C driver sets it, and
    // can't write the last sector. Test: `truncate_to_an_end_within_a_large_sector_is_refused`.
    if exact {
        return Err(Error::Sectors { length, alignment });
    }
    Ok(round_up(length, alignment))
}

/// Changes the length of the file from `old` to `length`. If growing fails half-way, restores the old length.
pub(super) fn resize(file: &File, old: i64, length: i64, mode: Preallocation) -> Result<(), Error> {
    if length == old {
        return Ok(());
    }
    if length < old {
        if mode != Preallocation::Off {
            return Err(Error::PreallocationShrink);
        }
        if !file.can_shrink_to(length) {
            return Err(Error::EndOfShard(length));
        }
        return shrink(file, length).map_err(|source| failed("shrink the image", length, source));
    }
    let new = ByteRange::new(old, length.saturating_sub(old)).map_err(|_| Error::Size(length.into()))?;
    let grown = match mode {
        Preallocation::Off => {
            file.truncate(length).map_err(|source| failed("grow the image", length, source))
        }
        Preallocation::Falloc => {
            file.allocate(new).map_err(|source| failed("preallocate the image", length, source))
        }
        Preallocation::Full => file
            .truncate(length)
            .and_then(|()| zero(file, new))
            .map_err(|source| failed("preallocate the image", length, source)),
    };
    if let Err(error) = &grown {
        // DIVERGES: an image that can't grow keeps its length; the C driver leaves it at the new one.
        // No caller has seen the new length yet. If this truncate fails too, the caller gets the first error.
        // Test: `truncate_whose_fallocate_fails_restores_the_length`.
        undo_growth(file, old, error.errno());
    }
    grown
}

/// Writes zeroes to a range, piece by piece.
fn zero(file: &File, range: ByteRange) -> Result<(), gfapi::Error> {
    let mut rest = range;
    while !rest.is_empty() {
        let piece = rest.truncate(ZERO_PIECE);
        file.zero(piece)?;
        rest = rest.advance(piece.bytes());
    }
    Ok(())
}

/// Adds the action and the new length to an error of libgfapi.
fn failed(what: &'static str, length: i64, source: gfapi::Error) -> Error {
    Error::Resize { what, length, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_knows_the_modes_of_the_c_driver() {
        assert_eq!(Preallocation::parse(b"off").unwrap(), Preallocation::Off);
        assert_eq!(Preallocation::parse(b"falloc").unwrap(), Preallocation::Falloc);
        assert_eq!(Preallocation::parse(b"full").unwrap(), Preallocation::Full);
    }

    #[test]
    fn fitting_rounds_up_what_need_not_be_exact() {
        assert_eq!(fitting(8192, 4096 + 512, 4096, false).unwrap(), 8192);
        assert_eq!(fitting(4096, 12289, 4096, false).unwrap(), 16384);
        assert_eq!(fitting(8192, 1, 4096, false).unwrap(), 4096);
    }

    #[test]
    fn fitting_refuses_an_exact_end_within_a_sector_of_the_bricks() {
        for (old, length) in [(8192, 4096 + 512), (4096, 12289), (4608, 5120), (8192, 1)] {
            assert_eq!(
                fitting(old, length, 4096, true).unwrap_err().errno(),
                Errno::EINVAL,
                "{old} {length}"
            );
        }
    }

    #[test]
    fn fitting_keeps_every_other_length() {
        for (old, length, alignment) in [
            (4096, 8192, 4096),
            (8192, 0, 4096),
            // The block layer rounds this length up to 8192.
            (4096, 8191, 4096),
            (4096, 1001, 512),
            (4096, 1001, 1),
            // The length in sectors does not change.
            (4608, 4608, 4096),
            (4600, 4608, 4096),
        ] {
            for exact in [false, true] {
                assert_eq!(
                    fitting(old, length, alignment, exact).unwrap(),
                    length,
                    "{old} {length} {alignment}"
                );
            }
        }
    }

    #[test]
    fn parse_of_metadata_or_anything_else_is_einval() {
        for mode in ["metadata", "", "Full"] {
            assert_eq!(Preallocation::parse(mode.as_bytes()).unwrap_err().errno(), Errno::EINVAL, "{mode}");
        }
    }
}
