// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Children with a superblock, the *members* of a *set*: what the superblock says, and when it has to be
//! written. No I/O, no lock, no QEMU types.
//!
//! | module | what it decides |
//! | --- | --- |
//! | `record` | the content of a superblock, and how two superblocks are related |
//! | `format` | its bytes |
//! | `assembly` | whether the children that are present may be opened, and what each of them lacks |
//! | `membership` | the next record of an open set, and when a record counts as written |
//!
//! `docs/internals/quorum-format.md` has the format and the rules. `tests/search` checks the rules against
//! model disks.

mod assembly;
mod format;
mod membership;
mod record;

pub(crate) use assembly::{Assembly, Candidate, Refusal};
pub use format::{BadLabel, Header};
pub(crate) use format::{
    CLAIM, COPIES, DATA_OFFSET, Damage, HEADER_BYTES, LABEL_MAGIC, PARTS, RECORD_BYTES, RECORD_MAGIC,
};
pub(crate) use membership::Membership;
pub(crate) use record::{DEFAULT_CHUNK, Foreign, MAX_MEMBERS, MAX_SIZE, Standing};
pub use record::{Label, Record, Uuid};
