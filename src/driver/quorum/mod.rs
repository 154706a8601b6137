// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The quorum driver: several children hold the same data. Writes go to all children, and a vote decides the
//! result of a read. A child that has missed writes gets them from a *resync* in the background.
//!
//! Each layer is a type with private state, and calls only the layers below it. `tests/structure.rs` enforces
//! that.
//!
//! | layer | what it owns |
//! | --- | --- |
//! | `node` | [`Quorum`]: the other layers, and one method for each callback |
//! | `commands` | the operator's commands: add, remove and resync a child |
//! | `resync` | the rounds of the resync, their pace, and their permission to write |
//! | `probe` | the heartbeats and identifications of members, once a second |
//! | `colo`, `report` | COLO's checkpoints; messages and the status |
//! | `requests` | reads, writes, flushes, block status and resize |
//! | `metadata` | the superblocks of members, and the writes that are kept until they are durable |
//! | `fanout` | runs a job on the children; buffers, timeouts, and the exclusion of copies and writes |
//! | `mirror` | the children, and the roster and the ledger under their mutex |
//! | `roster` | decides what each child is, and whether it may be used; no I/O |
//! | `superblock` | the format of superblocks; decides their content, and which children may be opened; no I/O |
//! | `ledger` | decides which child has the newest data; no I/O |
//!
//! The counterpart of `block/quorum.c`; what differs on purpose is marked `DIVERGES:`.
//!
//! These are as in the C driver on purpose: the last version wins a tie, and so does the last error; a lost
//! vote is `EIO` without a report on single children; `blkverify` exits the process; in `fifo` mode
//! `blkverify` and `rewrite-corrupted` are allowed and do nothing; the messages that QEMU's own tests look
//! for; gaps in the numbers of the children; plain children get no discards; no reopen and no create.

pub mod options;
pub mod superblock;
pub mod vote;

mod colo;
mod commands;
mod error;
mod fanout;
mod ledger;
mod metadata;
mod mirror;
mod node;
mod probe;
mod report;
mod requests;
mod resync;
mod roster;
mod settings;

pub use error::{Error, Hazard};
pub use mirror::{Children, Removed};
pub use node::Quorum;
pub use options::{Action, Options, ReadPattern};
pub use requests::BlockStatus;
pub use resync::permissions;
pub use settings::Settings;
