// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The RBD format: names, encodings, headers, striping and notifications. Safe code without I/O.

pub mod allowance;
pub mod calls;
pub mod clones;
pub mod directory;
pub mod encoding;
pub mod encryption;
pub mod features;
pub mod format1;
pub mod header;
pub mod journal;
pub mod lock;
pub mod migration;
pub mod mirror;
pub mod names;
pub mod notify;
pub mod object_cache;
pub mod object_map;
pub mod operation;
pub mod records;
pub mod replies;
pub mod roll_call;
pub mod striping;

mod error;

pub use error::FormatError;

#[cfg(test)]
mod hex;
