// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The QMP events of a quorum.

use super::child::Child;
use crate::errno::Errno;
use crate::host::qemu::Bs;
use crate::sys::host as raw;

/// What a child was doing when it failed or lost a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumOp {
    /// Reading.
    Read,
    /// Writing data or zeroes, or discarding.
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
