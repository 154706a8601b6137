// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The replication driver: one side of a block replication. The writes of the primary's guest reach the
//! secondary's disk. A secondary that takes over continues from the last checkpoint, plus what its own guest
//! has written since.
//!
//! The counterpart of `block/replication.c`; what differs on purpose is marked `DIVERGES:`.
//! [`machine`] decides which operations are allowed, and `stages` performs them.
//!
//! These are as in the C driver on purpose: discards are ignored; a primary can't be read; a primary records
//! its failed writes, but not those that it refuses before its first start, when both disks must be equal
//! anyway; a failed flush is reported; after a failed failover the disks stay in use unchanged; checkpoints
//! and stops after a failover do nothing; the permissions; a close keeps what the disks hold.

pub mod machine;
pub mod options;

mod error;
mod io;
mod open;
mod stages;
mod state;
mod status;

pub use error::Error;
pub use machine::Mode;
pub use open::permissions;
pub use options::Options;
pub use state::Replication;
