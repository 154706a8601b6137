// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Asks children where they have zeroes, which need not be read or freed.

use crate::abi::QBR_BLOCK_ZERO;
use crate::host::graph::ChildOperations;
use crate::range::{ByteRange, Exact};

/// A piece of zeroes that is longer than this is aligned to it, as images free only whole clusters quickly.
pub(crate) const SMALL_ZEROES: i64 = 1 << 20;
/// The longest piece. A child that writes it slowly still answers long before its timeout.
pub(crate) const LARGE_ZEROES: i64 = 32 << 20;

/// What a child has at the start of a range, and for how many bytes: at least one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Zeroes(i64),
    Data(i64),
    Unknown,
}

impl Status {
    /// The answer of the child with that index.
    pub(super) fn of(operations: &ChildOperations, index: usize) -> Self {
        let bytes = operations.reach(index);
        match operations.result(index) {
            Ok(flags) if bytes > 0 && flags & i64::from(QBR_BLOCK_ZERO) != 0 => Self::Zeroes(bytes),
            Ok(_) if bytes > 0 => Self::Data(bytes),
            Ok(_) | Err(_) => Self::Unknown,
        }
    }

    /// The bytes that are known to be zeroes.
    pub(crate) fn zeroes(self) -> i64 {
        if let Self::Zeroes(bytes) = self { bytes } else { 0 }
    }

    /// The bytes that are known to be allocated.
    pub(crate) fn data(self) -> i64 {
        if let Self::Data(bytes) = self { bytes } else { 0 }
    }
}

/// The part of a range that one write of zeroes takes first.
pub(crate) fn first_piece(range: ByteRange) -> ByteRange {
    let head = range.offset().rem_euclid(SMALL_ZEROES);
    if head > 0 || range.bytes() < SMALL_ZEROES {
        return range.truncate(SMALL_ZEROES.minus(head));
    }
    range.truncate(LARGE_ZEROES).shrink_to(SMALL_ZEROES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_piece_is_small_or_aligned() {
        let end = |start, end| first_piece(ByteRange::between(start, end)).end();
        assert_eq!([end(0, 512), end(512, 1024), end(512, 1 << 30)], [512, 1024, SMALL_ZEROES]);
        assert_eq!([end(0, (3 << 20) + 512), end(0, 1 << 30)], [3 << 20, LARGE_ZEROES]);
    }
}
