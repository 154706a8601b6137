// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The QMP events of a quorum.

use super::child::Child;
use crate::errno::Errno;
use crate::host::qemu::Bs;
use crate::range::ByteRange;
use crate::sys::host as raw;

/// Sectors in events are 512 bytes.
const SECTOR: i64 = 512;

/// What a child was doing when it failed or lost a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumOp {
    /// Reading.
    Read,
    /// Writing data or zeroes.
    Write,
    /// Flushing.
    Flush,
}

/// The fields that describe a request in a quorum's QMP events.
#[derive(Debug, Clone, Copy)]
pub struct QuorumEvent {
    /// The kind of request.
    pub op: QuorumOp,
    /// The first sector of 512 bytes.
    pub sector: i64,
    /// The number of sectors.
    pub sectors: i64,
}

impl QuorumEvent {
    /// The fields for a request: the sectors that its range touches.
    #[must_use]
    pub fn new(op: QuorumOp, range: ByteRange) -> Self {
        let sector = range.offset().div_euclid(SECTOR);
        let last = range.end().div_euclid(SECTOR);
        let part = i64::from(range.end().rem_euclid(SECTOR) > 0);
        Self { op, sector, sectors: last.saturating_add(part).saturating_sub(sector) }
    }

    /// Sends `QUORUM_REPORT_BAD`. An `error` of `None` means that the child has lost a vote.
    pub fn bad(&self, child: Child, error: Option<Errno>) {
        let op = match self.op {
            QuorumOp::Read => raw::QBR_QUORUM_READ,
            QuorumOp::Write => raw::QBR_QUORUM_WRITE,
            QuorumOp::Flush => raw::QBR_QUORUM_FLUSH,
        };
        let error = error.map_or(0, Errno::to_ret);
        // SAFETY: the child is attached.
        unsafe { raw::qbr_host_quorum_report_bad(op, error, child.as_raw(), self.sector, self.sectors) }
    }

    /// Sends `QUORUM_FAILURE` of a node.
    pub fn failure(&self, bs: Bs) {
        // SAFETY: valid by the constructor's contract of `Bs`.
        unsafe { raw::qbr_host_quorum_failure(bs.as_raw(), self.sector, self.sectors) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sectors(offset: i64, bytes: i64) -> (i64, i64) {
        let event = QuorumEvent::new(QuorumOp::Read, ByteRange::new(offset, bytes).unwrap());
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
