// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What an open quorum node keeps.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::children::Children;
use super::error::Error;
use super::missed::Missed;
use super::options::Options;
use super::repair::{Repairs, Tracked};
use super::slow_zeroes::SlowZeroes;
use crate::errno::Errno;
use crate::host::qemu::{report_warning, Bs};
use crate::host::{Child, ChildOperations, GraphLocked, Pool, Request};
use crate::range::ByteRange;

/// An open node. Shared by all requests, on whatever thread.
#[derive(Debug)]
pub struct Quorum {
    pub(super) options: Options,
    pub(super) children: GraphLocked<Children>,
    pub(super) pool: Pool<ChildOperations>,
    /// With `rewrite-corrupted` only.
    pub(super) repairs: Option<Repairs>,
    /// How many reads wait for the other requests of their range, to read it again alone.
    pub(super) waiting_reads: AtomicUsize,
    /// Which changes children have missed.
    pub(super) missed: Missed,
    /// Whether children of another length were looked for.
    pub(super) are_lengths_compared: AtomicBool,
    /// What discards have cost.
    pub(super) slow_zeroes: SlowZeroes,
}

impl Quorum {
    /// A node that has no children yet.
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self {
            options,
            children: GraphLocked::default(),
            pool: Pool::new(),
            repairs: options.rewrite_corrupted.then(Repairs::default),
            waiting_reads: AtomicUsize::new(0),
            missed: Missed::new(options.threshold),
            are_lengths_compared: AtomicBool::new(false),
            slow_zeroes: SlowZeroes::new(),
        }
    }

    /// The children, for those who change them.
    #[must_use]
    pub fn children(&self) -> &GraphLocked<Children> {
        &self.children
    }

    /// The children.
    pub(super) fn list(&self) -> &[Child] {
        self.children.get().list()
    }

    /// A request of this node, `bs`, waits for the reads that wait for other requests of its range, to be alone there.
    #[inline]
    pub(super) fn let_waiting_reads_go_first(&self, bs: Bs) {
        if self.waiting_reads.load(Ordering::Relaxed) > 0 {
            bs.wait_for_serialising();
        }
    }

    /// A write of this node, `bs`, begins. It lets the reads go first that wait for the writes of its range. It waits for the repairs that it
    /// overlaps, and keeps others away until the result is dropped.
    #[inline]
    pub(super) async fn begin_write(
        &self,
        rq: &Request,
        bs: Bs,
        range: ByteRange,
    ) -> Result<Option<Tracked<'_>>, Errno> {
        self.let_waiting_reads_go_first(bs);
        match &self.repairs {
            Some(repairs) => repairs.begin_write(rq, range).await.map(Some),
            None => Ok(None),
        }
    }

    /// A child may get a copy of this node in the place of its image. The block layer asks for permission right before it does that.
    pub fn expect_copy(&self, child: Child) {
        self.missed.expect_copy(child);
    }

    /// A child of this node, `bs`, was taken out of the list, and is to be detached. Warns if it was the only one that has all writes.
    // DIVERGES: who removes the only child that has all writes is warned; the C driver does not know of such children.
    pub fn forget(&self, bs: Bs, child: Child) {
        let range = ByteRange::ALL.truncate(bs.known_length());
        if self.missed.has_alone(child, self.list(), range) {
            report_warning(&format!(
                "quorum node '{}': {} (node '{}') was removed, and all other children have missed writes that it has; reads \
                 give the old data there now",
                bs.name(),
                child.name(),
                child.node_name()
            ));
        }
        self.missed.forget(child, self.list(), range);
    }

    /// A child was added to this node, `bs`. It counts as in sync, except for what it has behind the end of the node.
    pub fn child_added(&self, bs: Bs, child: Child) {
        self.note_other_length(child, bs.known_length());
        // It may write zeroes quickly.
        self.slow_zeroes.reset();
    }

    /// Records that a child lacks what lies between its own end and `length`, that of the node. Returns whether the two differ.
    pub(super) fn note_other_length(&self, child: Child, length: i64) -> bool {
        let own = child.known_length();
        let range = ByteRange::ALL.truncate(own.max(length)).advance(own.min(length));
        self.missed.note(self.list(), range, std::iter::once((child, false)));
        !range.is_empty()
    }

    /// The name for another child of this node, `bs`.
    ///
    /// # Errors
    /// If there can't be one, or `node` can't be it.
    // DIVERGES: a shorter child is not added; the C driver adds it, and QEMU aborts when a request goes beyond its end.
    pub fn name_for_another_child(&self, bs: Bs, node: Bs) -> Result<String, Error> {
        if self.options.blkverify {
            return Err(Error::AddToBlkverify);
        }
        // The caller holds the lock of the block graph, so a child can't be asked. But the block layer checks requests with these lengths.
        let (bytes, wanted) = (node.known_length(), bs.known_length());
        if bytes < wanted {
            return Err(Error::TooShort { node: node.name(), bytes, wanted });
        }
        self.children.get().next_name()
    }

    /// Whether votes can still be won without a child.
    ///
    /// # Errors
    /// If they can't, or it is no child of this node.
    pub fn check_removal(&self, child: Child) -> Result<(), Error> {
        if !self.list().contains(&child) {
            return Err(Error::NoSuchChild);
        }
        if self.list().len() <= self.options.threshold {
            return Err(Error::TooFewChildren(self.options.threshold));
        }
        Ok(())
    }
}
