// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What all kinds of requests share.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::slow_zeroes::SlowZeroes;
use crate::driver::quorum::error::Error;
use crate::driver::quorum::fanout::{Fanout, Writing};
use crate::driver::quorum::ledger::ChildId;
use crate::driver::quorum::mirror::Mirror;
use crate::driver::quorum::vote;
use crate::errno::Errno;
use crate::host::graph::{ChildOperations, QuorumEvent, QuorumOp};
use crate::host::Request;
use crate::range::ByteRange;

/// Sectors in events are 512 bytes.
const SECTOR: i64 = 512;

/// The event fields for a request: the sectors that its range touches.
pub(super) fn event_of(op: QuorumOp, range: ByteRange) -> QuorumEvent {
    let sector = range.offset().div_euclid(SECTOR);
    let last = range.end().div_euclid(SECTOR);
    let part = i64::from(range.end().rem_euclid(SECTOR) > 0);
    QuorumEvent { op, sector, sectors: last.saturating_add(part).saturating_sub(sector) }
}

/// Carries out the requests to a node.
#[derive(Debug)]
pub(crate) struct Requests {
    /// The number of reads that wait for overlapping requests, in order to read their range again exclusively.
    pub(super) waiting_reads: AtomicUsize,
    /// The budget of slow zeroes for discards.
    pub(super) slow_zeroes: SlowZeroes,
    /// Whether the children's lengths were compared.
    pub(super) are_lengths_compared: AtomicBool,
    pub(super) fanout: Fanout,
}

impl Requests {
    pub(crate) fn new(fanout: Fanout) -> Self {
        Self {
            waiting_reads: AtomicUsize::new(0),
            slow_zeroes: SlowZeroes::new(),
            are_lengths_compared: AtomicBool::new(false),
            fanout,
        }
    }

    #[inline]
    pub(crate) fn fanout(&self) -> &Fanout {
        &self.fanout
    }

    #[inline]
    pub(crate) fn mirror(&self) -> &Mirror {
        self.fanout.mirror()
    }

    /// Lets discards try fast zeroes again, which a new child may support.
    pub(crate) fn retry_fast_zeroes(&self) {
        self.slow_zeroes.reset();
    }

    /// Makes the current request wait for overlapping reads that are waiting for exclusive access to their range.
    #[inline]
    pub(super) fn let_waiting_reads_go_first(&self) {
        if self.waiting_reads.load(Ordering::Relaxed) > 0 {
            self.mirror().bs().wait_for_serialising();
        }
    }

    /// Begins a write. Waits for overlapping reads that want exclusive access, and for overlapping repairs. No overlapping repair
    /// starts until the result is dropped.
    #[inline]
    pub(super) async fn begin_write(&self, rq: &Request, range: ByteRange) -> Result<Writing<'_>, Errno> {
        self.let_waiting_reads_go_first();
        match self.fanout.repairs().try_count_write() {
            Some(counted) => Ok(Writing::Counted(counted)),
            None => self.fanout.repairs().begin_write(rq, range).await.map(Writing::Tracked),
        }
    }

    /// The children whose last operation has failed. Allocates only if there are any.
    #[inline]
    pub(super) fn failed_children(&self, operations: &ChildOperations) -> Vec<ChildId> {
        let members = self.mirror().members();
        if (0..members.len()).all(|index| operations.result(index).is_ok()) {
            return Vec::new();
        }
        members
            .iter()
            .enumerate()
            .filter(|(index, _)| operations.result(*index).is_err())
            .map(|(_, member)| member.id)
            .collect()
    }

    /// Sends `QUORUM_FAILURE`, and returns the most frequent error of the children, or `EIO`.
    #[cold]
    pub(super) fn fail(&self, operations: &ChildOperations, event: QuorumEvent) -> Error {
        event.failure(self.mirror().bs());
        self.error_of(operations).into()
    }

    /// The most frequent error of the children, or `EIO`.
    #[cold]
    pub(super) fn error_of(&self, operations: &ChildOperations) -> Errno {
        let errors = (0..self.mirror().members().len())
            .filter_map(|index| Some((index, operations.result(index).err()?)));
        vote::on_errors(errors).unwrap_or(Errno::EIO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sectors(offset: i64, bytes: i64) -> (i64, i64) {
        let event = event_of(QuorumOp::Read, ByteRange::new(offset, bytes).unwrap());
        (event.sector, event.sectors)
    }

    #[test]
    fn sectors_are_those_that_a_range_touches() {
        assert_eq!(sectors(0, 512), (0, 1));
        assert_eq!(sectors(1, 1), (0, 1));
        assert_eq!(sectors(511, 2), (0, 2));
        assert_eq!(sectors(1024, 4096), (2, 8));
        assert_eq!(sectors(i64::MAX, 0), (i64::MAX / 512, 1));
    }
}
