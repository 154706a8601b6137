// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The I/O of the superblocks: marks before a write, records before a flush ends, and the identification of children. On plain children
//! most of it does nothing.

mod header;
mod open;
mod plain;
mod size;
mod store;

pub(crate) use open::{activate, find_members, open};
pub(crate) use size::{grow, resize};
pub(crate) use store::{FlushFailure, Intent, Metadata, Missing, Retries};
