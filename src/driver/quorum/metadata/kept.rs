// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The writes to members that were acknowledged, and that no flush of the node has covered yet.
//!
//! The whole disk can be rebuilt from these writes and any member that was complete at the last flush. So the
//! loss of all caches loses nothing. The copy that is kept is the one from which the members get the write.

use crate::abi::QBR_REQ_MAY_UNMAP;
use crate::driver::quorum::ledger::EXACT_WRITES;
use crate::host::graph::{Job, Op};
use crate::host::{Arena, KEPT_LIMIT, KeptWrite};

const _: () = assert!(KEPT_LIMIT / Arena::PAGE <= EXACT_WRITES);

/// What a kept write writes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Content {
    Data,
    /// With these flags.
    Zeroes(u32),
}

impl Content {
    #[inline]
    pub(crate) fn of(job: Job<'_>) -> Self {
        match job.op {
            Op::WriteZeroes(flags) => Self::Zeroes(flags & QBR_REQ_MAY_UNMAP),
            _ => Self::Data,
        }
    }
}

/// The job that repeats a write.
pub(super) fn repetition(write: &KeptWrite<Content>) -> Job<'_> {
    let op = match write.kind {
        Content::Data => Op::WriteExtent(&write.data, 0),
        Content::Zeroes(flags) => Op::WriteZeroes(flags),
    };
    Job { op, range: write.range, event: None }
}
