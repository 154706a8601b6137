// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changes of data objects, in step with the object map. Runs in coroutines, on any thread. Source: RBD
//! format document, sections 13.4, 15 and 16.
//!
//! The caller holds a guard of the write context, and with it the exclusive lock if the image has one. From
//! the top:
//!
//! - [`Writer`] prepares a guest's write: it merges, encrypts, and reads the rest of a sector.
//! - [`Journaled`] appends a write or a discard to the journal, if the image has one.
//! - [`Discard`] chooses between removing, truncating and zeroing.
//! - [`CopyOnRead`](copy_on_read::CopyOnRead) copies up what a guest has read.
//! - [`Unmark`] takes missing objects out of the object map again.
//! - [`Objects`] runs the steps of every change: deep copy, object map, operation, copyup.
//! - [`Copyup`](copyup::Copyup) gives an object its parent's data.
//! - [`DeepCopy`](deep_copy::DeepCopy) gives an object of a migration's target the source's data, with all
//!   snapshots.
//! - [`Sender`](sender::Sender) submits an operation. No other code changes a data object.

mod batches;
mod buffer_pool;
mod change;
mod copy_on_read;
mod copyup;
mod deep_copy;
mod discard;
mod extents;
mod generations;
mod hints;
mod journaled;
mod needs;
mod new_object;
mod request;
mod rmw;
mod scheduler;
mod sender;
mod sparsify;
mod started;
mod unmark;
mod write;

pub(super) use buffer_pool::BufferPool;
pub(super) use change::Change;
pub(super) use discard::Discard;
pub(super) use extents::Extents;
pub(super) use journaled::{Journaled, Stored};
pub(super) use needs::Needs;
pub(super) use request::Objects;
pub(super) use sparsify::sparsify;
pub(super) use unmark::Unmark;
pub(super) use write::Writer;
