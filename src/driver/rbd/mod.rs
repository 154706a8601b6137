// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Images on Ceph, as a client of the RBD format on librados.
//!
//! The counterpart of `block/rbd.c` in its options and messages only: the format is written from its
//! description. What differs on purpose is marked `DIVERGES:`.
//!
//! With a journal librbd splits a long write within a sector, which a crash can leave half written; this
//! driver splits at whole sectors. In a migration's target librbd reads an object whose copy is only half
//! done; this driver reads the source.
//!
//! These are as in the C driver on purpose: where the parts of a file name end, even if an `@` in a setting
//! is taken for the snapshot's separator; keys and values go to Ceph in order, unvalidated; a file name
//! within structured options overrides the other options.

pub mod create_options;
pub mod filename;
pub mod format;
pub mod options;
pub mod refusal;

mod cluster;
mod config;
mod create;
mod data;
mod defaults;
mod encryption;
mod error;
mod image;
mod jobs;
mod journal;
mod load;
mod new_encryption;
mod node;
mod open;
mod owner;
mod requests;
mod restart;
mod trash;

pub use create::create;
pub use error::Error;
pub use format::encryption::Probe;
pub use image::BlockStatus;
pub use node::{Mode, Rbd, SnapInfo};
pub use open::{open, parse_filename, reopen};
pub use refusal::{Access, Users, Writing};
