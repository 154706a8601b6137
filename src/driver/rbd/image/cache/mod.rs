// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The write cache: writes that are acknowledged before they are durable. It keeps nothing for reads; the read-ahead lies below it.
//!
//! [`Cache::write`] decides how a write is acknowledged:
//!
//! - *Write-around*: a large write goes to librados at once, which copies it. Another copy would cost more than it saves.
//! - *Write-back*: the cache copies the write, and merges it with its neighbours. [`WriteBack`] sends such dirty bytes later.
//! - *Write-through*: the cache leaves the write to the caller, who waits for the cluster.
//!
//! No read, block status, removal or write may overtake acknowledged bytes, so the dispatcher asks the cache before each of them.

mod dirty;
mod overlay;
mod store;
mod write_around;
mod write_back;

pub(super) use store::{Admission, Cache};
pub(super) use write_back::WriteBack;
