// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The guest's requests. They run in coroutines, on any thread.

mod backlog;
mod discard;
mod patience;
mod read;
mod resize;
mod shared;
mod status;
mod thinness;
mod write;

pub(crate) use discard::discard;
pub(crate) use shared::Requests;
pub use status::BlockStatus;
