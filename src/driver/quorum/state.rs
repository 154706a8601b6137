// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The state of an open quorum node.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::children::{Children, Removed};
use super::error::Error;
use super::member::{key_of, Member};
use super::missed::Missed;
use super::options::Options;
use super::pace::Pace;
use super::repair::{Repairs, Writing};
use super::settings::Settings;
use super::slow_zeroes::SlowZeroes;
use super::watch::Watch;
use crate::errno::Errno;
use crate::host::graph::{Child, ChildOperations, GraphLocked, QuorumNode};
use crate::host::qemu::{report_info, report_warning, Bs};
use crate::host::{Pool, Request};
use crate::range::ByteRange;

/// An open node. All requests share it, on any thread.
#[derive(Debug)]
pub struct Quorum {
    pub(super) options: Options,
    pub(super) settings: Settings,
    pub(super) children: GraphLocked<Children>,
    pub(super) pool: Pool<ChildOperations>,
    /// Keeps repairs and writes apart.
    pub(super) repairs: Repairs,
    /// The schedule of the resync.
    pub(super) pace: Pace,
    /// Whether a round of the resync may be writing.
    pub(super) is_resyncing: AtomicBool,
    /// Whether the node takes the write permission on its children for a resync, which its parents don't ask for.
    pub(super) wants_to_write: AtomicBool,
    /// Whether a warning has said that a child refuses that permission.
    pub(super) is_refusal_reported: AtomicBool,
    /// Whether the last message has said that the node is degraded.
    pub(super) is_degraded: AtomicBool,
    /// The number of reads that wait for overlapping requests, in order to read their range again exclusively.
    pub(super) waiting_reads: AtomicUsize,
    /// Which changes children have missed.
    pub(super) missed: Missed,
    /// Whether [`Quorum::compare_lengths`] has run.
    pub(super) are_lengths_compared: AtomicBool,
    /// Whether the stored records were loaded since the node was opened or became active.
    pub(super) are_records_loaded: AtomicBool,
    /// The generation of the records that were last loaded or stored.
    pub(super) generation: AtomicU64,
    /// Whether children may have bitmaps with records.
    pub(super) has_bitmaps: AtomicBool,
    /// The name of a node that the operator is going to add, and that has to be resynced completely.
    pub(super) blank_node: Mutex<Option<String>>,
    /// The budget of slow zeroes for discards.
    pub(super) slow_zeroes: SlowZeroes,
    /// Whether COLO runs, with this node on the primary.
    pub(super) is_replicating: AtomicBool,
    /// Whether a secondary was removed since the start of COLO.
    pub(super) has_lost_secondary: AtomicBool,
    /// The search for silent children.
    pub(super) watch: Watch,
    /// The node's timers, and its registration with QEMU's replication core.
    pub(super) node: QuorumNode,
}

impl Quorum {
    /// The state of the node `bs`, which has no children yet. Main loop.
    #[must_use]
    pub fn new(bs: Bs, options: Options, settings: Settings) -> Self {
        let repairs = Repairs::default();
        if options.rewrite_corrupted {
            repairs.start_tracking();
        }
        Self {
            options,
            settings,
            children: GraphLocked::default(),
            pool: Pool::new(),
            repairs,
            pace: Pace::default(),
            is_resyncing: AtomicBool::new(false),
            wants_to_write: AtomicBool::new(false),
            is_refusal_reported: AtomicBool::new(false),
            is_degraded: AtomicBool::new(false),
            waiting_reads: AtomicUsize::new(0),
            missed: Missed::new(options.threshold),
            are_lengths_compared: AtomicBool::new(false),
            are_records_loaded: AtomicBool::new(false),
            generation: AtomicU64::new(0),
            has_bitmaps: AtomicBool::new(false),
            blank_node: Mutex::new(None),
            slow_zeroes: SlowZeroes::new(),
            is_replicating: AtomicBool::new(false),
            has_lost_secondary: AtomicBool::new(false),
            watch: Watch::default(),
            node: QuorumNode::register(bs),
        }
    }

    /// The children, for the callbacks that attach and detach them.
    #[must_use]
    pub fn children(&self) -> &GraphLocked<Children> {
        &self.children
    }

    /// The children.
    pub(super) fn list(&self) -> &[Child] {
        self.children.get().list()
    }

    /// The state of the children, in the order of [`Quorum::list`].
    pub(super) fn members(&self) -> &[Member] {
        self.children.get().members()
    }

    /// Locks the name of the blank node.
    pub(super) fn blank_node(&self) -> MutexGuard<'_, Option<String>> {
        self.blank_node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the current request wait for overlapping reads that are waiting for exclusive access to their range.
    #[inline]
    pub(super) fn let_waiting_reads_go_first(&self, bs: Bs) {
        if self.waiting_reads.load(Ordering::Relaxed) > 0 {
            bs.wait_for_serialising();
        }
    }

    /// Begins a write. Waits for overlapping reads that want exclusive access, and for overlapping repairs. No overlapping repair
    /// starts until the result is dropped.
    #[inline]
    pub(super) async fn begin_write(
        &self,
        rq: &Request,
        bs: Bs,
        range: ByteRange,
    ) -> Result<Writing<'_>, Errno> {
        self.pace.note_guest();
        self.let_waiting_reads_go_first(bs);
        match self.repairs.try_count_write() {
            Some(counted) => Ok(Writing::Counted(counted)),
            None => self.repairs.begin_write(rq, range).await.map(Writing::Tracked),
        }
    }

    /// Records that a copy of this node may replace the child's image. The block layer asks `.bdrv_recurse_can_replace` right
    /// before such a replacement.
    pub fn expect_copy(&self, child: Child) {
        self.missed.expect_copy(child);
        self.wake_resync();
    }

    /// Records the removal of a child that has left the list and is about to be detached. Warns if the child has writes that all other children
    /// have missed.
    // DIVERGES: who removes the only child that has all writes is warned; the C driver does not track missed writes.
    pub fn child_removed(&self, bs: Bs, removed: &Removed) {
        let Removed(member) = removed;
        let (child, range) = (member.child, bs.whole());
        self.has_lost_secondary.fetch_or(member.is_secondary(), Ordering::Relaxed);
        // A secondary may fail over, so it must not be resynced if it comes back.
        let key = (!member.is_secondary() && !child.is_replication()).then(|| key_of(child));
        // The removal of a healthy child is as quiet as with the C driver.
        if member.history().is_reported || self.missed.lacks(child, range) {
            report_info(&format!(
                "quorum node '{}': {} was removed, and is stale from now on",
                bs.name(),
                member.label()
            ));
        }
        if self.missed.note_removal(child, key, self.list(), range) {
            report_warning(&format!(
                "quorum node '{}': {} was removed, and all other children have missed writes that it has; reads give the old \
                 data there now",
                bs.name(),
                member.label()
            ));
            self.warn_if_no_source(bs, range);
        }
        self.wake_resync();
    }

    /// Records a new child of the node `bs`. The child counts as in sync, unless the operator or a record says otherwise, and
    /// except beyond the end of the node.
    pub fn child_added(&self, bs: Bs, child: Child) {
        self.note_other_length(child, bs.known_length());
        let is_blank = self.blank_node().take().is_some();
        self.missed.note_addition(self.list(), child, &key_of(child), bs.whole(), is_blank);
        self.load_own_record(bs, child);
        self.wake_resync();
        if let Some(member) = self.members().last().filter(|_| self.is_replicating.load(Ordering::Relaxed)) {
            member.become_secondary();
        }
        // The new child may support fast zeroes.
        self.slow_zeroes.reset();
    }

    /// Records the range between the child's end and the node's `length` as missed. Returns whether the two lengths differ.
    pub(super) fn note_other_length(&self, child: Child, length: i64) -> bool {
        let own = child.known_length();
        let range = ByteRange::ALL.truncate(own.max(length)).advance(own.min(length));
        self.missed.note(self.list(), range, std::iter::once((child, false)));
        !range.is_empty()
    }

    /// Checks that `node` may become a child of this node, `bs`, and returns the name for the child.
    ///
    /// # Errors
    /// If the quorum can't take another child, `node` is too short, or the operator has announced another node.
    // DIVERGES: a shorter child is not added; the C driver adds it, and QEMU aborts when a request goes beyond its end.
    pub fn name_for_another_child(&self, bs: Bs, node: Bs) -> Result<String, Error> {
        if self.options.blkverify {
            return Err(Error::AddToBlkverify);
        }
        // The caller holds the graph lock, so I/O on a child is impossible. Cached lengths suffice, as the block layer checks
        // requests against them.
        let (bytes, wanted) = (node.known_length(), bs.known_length());
        if bytes < wanted {
            return Err(Error::TooShort { node: node.name(), bytes, wanted });
        }
        let blank = self.blank_node().clone();
        if let Some(blank) = blank {
            if blank != node.name() {
                return Err(Error::OtherNodeAnnounced { node: node.name(), blank });
            }
            if !self.missed.lacked_by_all(self.list(), bs.whole()).is_empty() {
                let reason = "no child is known to have the newest data; choose one first";
                return Err(Error::Resync { child: blank, reason });
            }
        }
        self.children.get().next_name()
    }

    /// Checks that votes can still reach the threshold without `child`.
    ///
    /// # Errors
    /// If too few children would remain, or `child` is not a child of this node.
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
