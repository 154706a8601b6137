// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Host services for nodes that have children in QEMU's block graph. Only quorum and replication use them.

mod attach;
mod child;
mod event;
mod failures;
mod locked;
mod operation_count;
mod operations;
mod quorum_node;
mod watchlist;

pub mod replication;

pub use attach::gather_children_options;
pub use child::{Child, ImageId, NewLength, Permissions};
pub use event::{QuorumEvent, QuorumOp};
pub use failures::{FailedOp, Failure, Failures};
pub use locked::GraphLocked;
pub use operations::{Abandoned, ChildOperations, Job, Op, Running, Target};
pub use quorum_node::{ChildReport, NodeHold, QuorumNode, ScrubReport};
pub use watchlist::Watchlist;
