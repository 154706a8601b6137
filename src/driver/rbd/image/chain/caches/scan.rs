// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Recognises a *scan*: a job that asks for block status, and then reads all that it was told is data, piece
//! by piece. No I/O.
//!
//! Block status knows only whole objects. `qemu-img compare` cuts them where the other image has a hole, and
//! waits for each piece. So the read-ahead fetches whole objects for a scan. A sparse read moves only their
//! data.

use std::sync::atomic::{AtomicI64, Ordering};

use crate::driver::ahead::BLOCK_SIZE;
use crate::range::ByteRange;

const MAX_BLOCK: u64 = 4 << 20;

/// The size of a scan's blocks. Whoever has made the `usual` ones smaller wants no larger ones.
pub(super) fn block_size(usual: u64, object_size: u64) -> u64 {
    if usual < BLOCK_SIZE { usual } else { object_size.clamp(usual, MAX_BLOCK.max(usual)) }
}

/// What is left to read of the last range of data. Only a hint, so the two values need not match.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    next: AtomicI64,
    end: AtomicI64,
}

impl Scan {
    /// Records that block status has reported a range as data. A caller that asks about less than an object
    /// may want no more than that.
    pub(crate) fn begin(&self, data: ByteRange, object_size: u64) {
        let is_whole = data.bytes().unsigned_abs() >= object_size;
        self.next.store(data.offset(), Ordering::Relaxed);
        self.end.store(if is_whole { data.end() } else { 0 }, Ordering::Relaxed);
    }

    /// Records a read, and returns whether it continues the scan.
    pub(crate) fn read(&self, range: ByteRange) -> bool {
        let next = range.end();
        next <= self.end.load(Ordering::Relaxed)
            && self.next.compare_exchange(range.offset(), next, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}
