// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The write cache: writes that are acknowledged before they are durable. It keeps nothing for reads; the
//! read-ahead lies below it.
//!
//! [`Cache::write`] decides how a write is acknowledged:
//!
//! - *Write-around*: a large write goes to librados at once, which copies it. Another copy would cost more
//!   than it saves.
//! - *Write-back*: the cache copies the write, and merges it with its neighbours. [`WriteBack`] sends such
//!   dirty bytes later.
//! - *Write-through*: the cache leaves the write to the caller, who waits for the cluster.
//!
//! A discard is acknowledged early, too; see [`discards`].
//!
//! No read, block status, removal or write may overtake acknowledged bytes, so the dispatcher asks the cache
//! before each of them.
//!
//! A large write, or a write of a whole object, is a write-around. It is copied or written through instead if
//! it is scattered, touches several objects, is encrypted, may need a copyup or a mark in the object map, or
//! could time out.
//!
//! The worker starts a write-back when an object, or the cache as a whole, has enough dirty bytes. These
//! operations are *detached*, like write-arounds: no request waits for them, and each keeps its shared guard
//! until an OSD has answered. An outage can block the worker on one object. The watchdog then wakes the
//! writes that wait for room, and they are written through until the worker has tried every dirty object.

mod dirty;
mod discards;
mod hole;
mod overlay;
mod pause;
mod store;
mod write_around;
mod write_back;

pub(super) use store::{Admission, Cache};
pub(super) use write_back::WriteBack;
