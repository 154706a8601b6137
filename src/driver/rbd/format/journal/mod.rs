// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The journal of an image: the records in its header, the entries in its objects, and the events in those.
//! Source: RBD format document, section 22.4.

pub mod entry;
pub mod event;
pub mod header;

#[cfg(test)]
mod tests;
