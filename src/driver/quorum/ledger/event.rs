// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The events that the ledger receives, apart from writes and flushes.

use super::ranges::Ranges;
use crate::errno::Errno;
use crate::range::ByteRange;

/// Identifies a child from its attach on, also after its removal. A later child has a greater number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ChildId(pub(crate) u64);

/// The ledger's time. It advances with each failure and each revision, so a stamp tells what has happened
/// during an operation.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Stamp(pub(crate) u64);

impl Stamp {
    pub(super) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// What is known about the data of a new child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The node is opened with the child. Such children are taken to be equal.
    Open,
    /// The operator vouches that the child is a copy of the node.
    Copy,
    /// The child has none of the node's data.
    Blank,
    /// The child has the image of this removed child.
    Returned(ChildId),
}

/// Something that happens to the children. `whole` is the range of the node.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Event<'a> {
    /// An operation has failed on the child.
    Failed { child: ChildId, errno: Errno, has_lost_cache: bool },
    /// The roster takes the child out of use.
    Excluded(ChildId),
    /// An operation of the child has timed out. Only if [`super::Ledger::can_do_without`] the child.
    TimedOut { child: ChildId, suspends: bool },
    /// An operation that had timed out has ended.
    Answered(ChildId),
    /// The child's suspension is over.
    Readmitted(ChildId),
    /// A probe has found the child working.
    Recovered { child: ChildId, began: Stamp },
    /// The winner of [`super::Section::elect`] was written to the child. `began` is the time before the
    /// children that have `answered` were read.
    Copied { child: ChildId, range: ByteRange, began: Stamp, answered: &'a [ChildId], has_succeeded: bool },
    /// A child was attached.
    Added { child: ChildId, origin: Origin, whole: ByteRange },
    /// A child was detached. Only if nothing is [`super::Ledger::irreplaceable`].
    Removed(ChildId),
    /// A superblock tells of a member that is missing.
    Restored { child: ChildId, lacks: &'a Ranges },
    /// A removed child won't be recognised when it returns.
    Forgotten(ChildId),
    /// A copy of the node has replaced the child's image.
    Replaced(ChildId),
    /// All children but the `failed` ones have the new `length`. `changed` begins at the old or the new
    /// length, whichever is smaller.
    Resized { length: i64, changed: ByteRange, failed: &'a [ChildId] },
    /// The child is known to lack these ranges, even if it was their last source. Other plain children become
    /// sources then.
    Lacks { child: ChildId, ranges: &'a Ranges },
    /// The superblocks say what the child lacks. The child has had no write since.
    Assigned { child: ChildId, lacks: &'a Ranges, has_flushed_data: bool },
    /// The last session has crashed while it wrote these ranges, so their sources may differ. Ties go to the
    /// `preferred` child. If a flush follows, the ranges count as unflushed until then.
    Crashed { ranges: &'a Ranges, preferred: ChildId, is_flush_due: bool },
    /// The sources of an unreconciled range have the same data durably, and the superblocks call no other
    /// member current.
    Reconciled(ByteRange),
    /// The child is known to have the range.
    Trusted { child: ChildId, range: ByteRange },
    /// The child is to be overwritten in these ranges, where one of the `witnesses` is a source.
    Distrusted { child: ChildId, ranges: &'a Ranges, witnesses: &'a [ChildId] },
    /// The node has sent its kept writes again, which cover these ranges. No write is in flight.
    Resent { kept: &'a Ranges, whole: ByteRange },
    /// Another open takes over, which learns only what each child lacks.
    HandedOver,
}

impl Event<'_> {
    /// The child, and what has happened to it, for the flight recorder. `None` for events that come with each
    /// step of a resync, or concern no single child.
    pub(crate) fn describe(&self) -> Option<(ChildId, String)> {
        let bytes = |ranges: &Ranges| ranges.bytes_within(ByteRange::ALL);
        Some(match *self {
            Self::Failed { child, errno, has_lost_cache } => {
                let loss = if has_lost_cache { ", and may have lost its cache" } else { "" };
                (child, format!("has failed ({errno}){loss}"))
            }
            Self::TimedOut { child, suspends } => {
                (child, format!("has timed out{}", if suspends { ", and is suspended" } else { "" }))
            }
            Self::Excluded(child) => (child, "is out of use until it is identified".to_owned()),
            Self::Answered(child) => (child, "has answered late".to_owned()),
            Self::Readmitted(child) => (child, "is no longer suspended".to_owned()),
            Self::Recovered { child, .. } => (child, "has passed a probe".to_owned()),
            Self::Added { child, origin, .. } => (child, format!("is attached: {origin:?}")),
            Self::Removed(child) => (child, "has left the node".to_owned()),
            Self::Replaced(child) => (child, "has a copy of the node as its image".to_owned()),
            Self::Lacks { child, ranges } => (child, format!("lacks {} more bytes", bytes(ranges))),
            Self::Distrusted { child, ranges, .. } => {
                (child, format!("is to be overwritten in {} bytes", bytes(ranges)))
            }
            Self::Copied { .. }
            | Self::Restored { .. }
            | Self::Forgotten(_)
            | Self::Resized { .. }
            | Self::Assigned { .. }
            | Self::Crashed { .. }
            | Self::Reconciled(_)
            | Self::Resent { .. }
            | Self::Trusted { .. }
            | Self::HandedOver => return None,
        })
    }
}
