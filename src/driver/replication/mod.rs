// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The replication driver: one side of a block replication. The writes of the primary's guest reach the
//! secondary's disk. A secondary that takes over continues from the last checkpoint, plus what its own guest
//! has written since.
//!
//! The counterpart of `block/replication.c`; what differs on purpose is marked `DIVERGES:` and listed in
//! `docs/divergence-index.md`. [`machine`] decides which operations are allowed, and `stages` performs them.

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
