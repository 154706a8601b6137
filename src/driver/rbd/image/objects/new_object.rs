// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The operation that creates an object of a clone with its parent's data. No I/O.
//!
//! The OSDs' method `copyup` needs all data in one piece, which would cost another copy. So the operation has
//! a write for each extent. An OSD computes a checksum of the first write if that begins at offset 0, which
//! takes time; so the beginning is written last.

use std::ops::Range;

use crate::backend::rados::WriteOp;
use crate::errno::Errno;
use crate::invariant::OrBroken;
use crate::range::{Exact, as_u64};

/// Blocks of this size, in bytes, are left out if they are zeroes.
pub(super) const BLOCK: usize = 4096;
static ZEROES: [u8; BLOCK] = [0; BLOCK];

/// An operation that creates an object; it fails with `EEXIST` if the object exists.
#[derive(Debug)]
pub(super) struct NewObject {
    op: WriteOp,
    /// The bytes of the object that the same operation overwrites later. The parent's data is left out there.
    replaced: Range<usize>,
    /// Where the parent's data ends, if zeroes were left out of the operation.
    end: usize,
    is_zero: bool,
}

impl NewObject {
    /// An object without data.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(super) fn new(replaced: Range<usize>) -> Result<Self, Errno> {
        Ok(Self { op: WriteOp::new()?.create_exclusive(), replaced, end: 0, is_zero: true })
    }

    /// Adds data that begins at `start` in the object, without its blocks of zeroes.
    pub(super) fn add(mut self, bytes: &[u8], start: usize) -> Result<Self, Errno> {
        for part in self.kept(start, bytes.len()) {
            self.end = self.end.max(start.plus(part.end));
            for run in runs(bytes, part).into_iter().rev() {
                self.is_zero = false;
                self.op = write(self.op, bytes, run, start)?;
            }
        }
        Ok(self)
    }

    /// Adds encrypted data from the beginning of the object on, with its zeroes. `plain` is the data before
    /// the encryption.
    pub(super) fn add_encrypted(mut self, plain: &[u8], encrypted: &[u8]) -> Result<Self, Errno> {
        self.is_zero = runs(plain, 0..plain.len()).is_empty();
        self.op =
            self.kept(0, encrypted.len()).try_fold(self.op, |op, part| write(op, encrypted, part, 0))?;
        Ok(self)
    }

    /// Whether all data was zeroes.
    pub(super) fn is_zero(&self) -> bool {
        self.is_zero
    }

    /// The operation, and the length to which it has to extend the object. The object becomes as long as the
    /// parent's data, unless that is all zeroes; librbd does the same.
    pub(super) fn finish(self) -> (WriteOp, u64) {
        (self.op, if self.is_zero { 0 } else { as_u64(self.end) })
    }

    /// The parts of `length` bytes from `start` on that are not replaced, relative to `start`, the last one
    /// first.
    fn kept(&self, start: usize, length: usize) -> impl Iterator<Item = Range<usize>> + use<> {
        let (from, to) = (self.replaced.start.saturating_sub(start), self.replaced.end.saturating_sub(start));
        [to..length, 0..from.min(length)].into_iter().filter(|part| !part.is_empty())
    }
}

/// Adds the steps that turn an object with the bytes `old` into one with the bytes `new`. Blocks that are
/// equal stay shared with snapshots, unless the object gets both shorter and new bytes.
pub(super) fn replace(op: WriteOp, old: &[u8], new: &[u8]) -> Result<WriteOp, Errno> {
    if old.starts_with(new) {
        return Ok(op.create().truncate(as_u64(new.len())));
    }
    if new.len() < old.len() {
        // A truncation can't share an operation with a write, and a crash could lose a second operation.
        return Ok(op.write_full(new));
    }
    let differs = |range: &Range<usize>| {
        let old = old.get(range.start..range.end.min(old.len())).unwrap_or_default();
        let parts = new.get(range.clone()).and_then(|new| new.split_at_checked(old.len()));
        parts.is_none_or(|(common, rest)| common != old || !is_zero(rest))
    };
    let is_hole = |range: &Range<usize>| new.get(range.clone()).is_some_and(is_zero);
    let written = runs_of(0..new.len(), |range| differs(range) && !is_hole(range));
    let holes = runs_of(0..new.len(), |range| differs(range) && is_hole(range));
    let mut op = op.create();
    // Each hole has to follow a write that ends later.
    if holes.last().map(|run| run.end) > written.last().map(|run| run.end) {
        op = write(op, new, new.len().minus(1)..new.len(), 0)?;
    }
    op = written.into_iter().rev().try_fold(op, |op, run| write(op, new, run, 0))?;
    Ok(holes.into_iter().fold(op, |op, run| op.zero(as_u64(run.start), as_u64(run.len()))))
}

/// The bytes without the blocks of zeroes at their end.
pub(super) fn trim_zeroes(bytes: &[u8]) -> &[u8] {
    let blocks =
        bytes.chunks(BLOCK).rposition(|block| !is_zero(block)).map_or(0, |last| last.saturating_add(1));
    bytes.get(..blocks.saturating_mul(BLOCK)).unwrap_or(bytes)
}

/// Whether a block, or a part of one, is zeroes.
fn is_zero(block: &[u8]) -> bool {
    ZEROES.get(..block.len()) == Some(block)
}

/// Writes a range of `bytes`, which begin at `start` in the object, in aligned pieces, the last one first.
///
/// # Errors
/// `EIO` if the range exceeds the bytes.
fn write(op: WriteOp, bytes: &[u8], range: Range<usize>, start: usize) -> Result<WriteOp, Errno> {
    const PIECE: usize = 1 << 20;
    let (first, end) = (start.plus(range.start), start.plus(range.end));
    (first / PIECE..end.div_ceil(PIECE)).rev().try_fold(op, |op, piece| {
        let piece = piece.saturating_mul(PIECE);
        let (from, to) = (piece.max(first), piece.plus(PIECE).min(end));
        Ok(op.write(bytes.get(from.minus(start)..to.minus(start)).or_broken()?, as_u64(from)))
    })
}

/// The runs of blocks that are not zeroes, within a range. A block beyond the bytes is in a run, so its write
/// fails.
fn runs(bytes: &[u8], range: Range<usize>) -> Vec<Range<usize>> {
    runs_of(range, |block| !bytes.get(block.clone()).is_some_and(is_zero))
}

/// The runs of the blocks within a range that `is_wanted` accepts.
fn runs_of(range: Range<usize>, is_wanted: impl Fn(&Range<usize>) -> bool) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for block in range.start / BLOCK..range.end.div_ceil(BLOCK) {
        let block = block.saturating_mul(BLOCK);
        let (start, end) = (block.max(range.start), block.plus(BLOCK).min(range.end));
        match runs.last_mut() {
            _ if !is_wanted(&(start..end)) => {}
            Some(last) if last.end == start => last.end = end,
            _ => runs.push(start..end),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_leave_out_blocks_of_zeroes() {
        let mut content = vec![0; 5 * BLOCK + 7];
        let all = 0..content.len();
        assert!(runs(&content, all.clone()).is_empty() && runs(&content, 0..0).is_empty());
        content[BLOCK] = 1;
        content[3 * BLOCK - 1] = 1;
        content[5 * BLOCK + 6] = 1;
        assert_eq!(runs(&content, all), [BLOCK..3 * BLOCK, 5 * BLOCK..5 * BLOCK + 7]);
        assert!(runs(&content, BLOCK + 1..3 * BLOCK - 1).is_empty());
        assert_eq!(runs(&content, 7..2 * BLOCK - 7).first(), Some(&(BLOCK..2 * BLOCK - 7)));
    }

    #[test]
    fn blocks_beyond_the_bytes_are_not_taken_for_zeroes() {
        assert_eq!(runs(&[0; BLOCK], 0..2 * BLOCK).first(), Some(&(BLOCK..2 * BLOCK)));
    }
}
