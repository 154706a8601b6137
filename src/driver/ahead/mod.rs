// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Read-ahead for rbd and gluster: a small read fetches the whole block around it, and a stream fetches the
//! next blocks. A driver's [`Source`] says what may be fetched, and does the I/O.
//!
//! A fetch belongs to no request, so several requests can wait for it, and none has to.
//!
//! Blocks of an image's own data are right because of two rules:
//!
//! - They belong to one *tenure*, in which only this node changes the image.
//! - When a change has ended, and before anybody learns of that, [`Blocks::invalidate`] marks its bytes as
//!   stale in all blocks, also in those that are being fetched. A block is in the table before its fetch is
//!   sent. So a fetch that is not marked has begun after the change.

mod block;
mod blocks;
mod depth;
mod memory;
mod table;

pub use block::Block;
pub use blocks::{Blocks, Reading, Served, Source};
pub use table::{BLOCK_SIZE, Grid, Key, Object, ObjectId, Tenure};
