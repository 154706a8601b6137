// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The host's own sockets and files, where the standard library lacks a call.

mod file;
mod socket;

pub use file::LocalFile;
pub use socket::connect;
