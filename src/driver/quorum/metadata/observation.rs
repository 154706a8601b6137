// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a node has seen of its set before its session begins.
//!
//! Another VM may write meanwhile, while a format such as qcow2 caches the tables that it has read. So the
//! session checks that all reads would still return the same data.

use std::collections::BTreeSet;

use super::reconcile::{Reconciliation, Urgency, reconcile};
use super::store::Metadata;
use crate::driver::quorum::superblock::Assembly;
use crate::errno::Errno;
use crate::host::graph::{Job, Op};
use crate::host::{Mutex, Request};
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// A node that reads more bytes than this is in use, and begins its session.
const MAX_BYTES: usize = 16 << 20;

/// Each read counts as at least this many bytes, which limits the duration of the check.
const MIN_READ: usize = 4096;

const SECTOR: i64 = 512;

/// Any thread.
#[derive(Debug, Default)]
pub(crate) struct Observation(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    /// The sessions that the open has found, and the node's own attempts.
    sessions: BTreeSet<u64>,
    /// The length of the disk at the open.
    size: i64,
    reads: Vec<(ByteRange, Vec<u8>)>,
    reserved: usize,
}

impl Observation {
    pub(super) fn begin(&self, assembly: &Assembly) {
        *self.0.lock() =
            Seen { sessions: assembly.sessions().collect(), size: assembly.size(), ..Seen::default() };
    }

    /// Frees the memory.
    pub(super) fn end(&self) {
        *self.0.lock() = Seen::default();
    }

    /// Makes room for a read. Returns false if the node has read too much.
    pub(super) fn reserve(&self, range: ByteRange) -> bool {
        let reserved = &mut self.0.lock().reserved;
        *reserved = reserved.saturating_add(range.len().max(MIN_READ));
        *reserved <= MAX_BYTES
    }

    /// Remembers the result of a read.
    pub(super) fn note_read(&self, iov: &GuestIov<'_>, range: ByteRange) -> Result<(), Errno> {
        let mut data = vec![0; range.len()];
        iov.copy_to(0, &mut data)?;
        self.0.lock().reads.push((range, data));
        Ok(())
    }

    /// Adds the node's `own` session. Returns whether another process has begun a session since the open.
    pub(super) fn is_overtaken(&self, assembly: &Assembly, own: u64) -> bool {
        let known = &mut self.0.lock().sessions;
        known.insert(own);
        assembly.sessions().any(|session| !known.contains(&session))
    }

    /// Whether the disk has the length and the data that the node has reported. No request may be in flight.
    pub(super) async fn still_holds(&self, rq: &Request, metadata: &Metadata) -> Result<bool, Errno> {
        if self.0.lock().size != metadata.mirror().whole().end() {
            return Ok(false);
        }
        let reads = self.0.lock().reads.clone();
        for (range, data) in reads {
            if !has_data(rq, metadata, range, &data).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Whether a source of each section of the range has the data.
async fn has_data(rq: &Request, metadata: &Metadata, range: ByteRange, data: &[u8]) -> Result<bool, Errno> {
    let (fanout, mirror, sectors) = (metadata.fanout(), metadata.mirror(), range.widen_to(SECTOR));
    while mirror.ledger().unreconciled().overlaps(sectors) {
        if let Reconciliation::Unreadable(_, errno) = reconcile(metadata, rq, sectors, Urgency::Read).await? {
            return Err(errno);
        }
    }
    let (sections, mut rest): (Vec<_>, _) = (mirror.ledger().sections(range).collect(), data);
    for section in sections {
        let (range, mut operations) = (section.range, fanout.buffers(rq, section.range.len()).await?);
        let (expected, later) = rest.split_at_checked(range.len()).ok_or(Errno::EINVAL)?;
        rest = later;
        fanout.run(rq, &mut operations, Job { op: Op::Read, range, event: None }, |_| true).await?;
        let sources = mirror.replicas().iter().enumerate().filter(|(index, replica)| {
            section.sources.contains(&replica.id) && operations.result(*index).is_ok()
        });
        let is_equal =
            sources.map(|(index, _)| operations.bytes(index, 0, range.len()) == Ok(expected)).max();
        if !is_equal.ok_or_else(|| fanout.error_of(&operations))? {
            return Ok(false);
        }
    }
    Ok(true)
}
