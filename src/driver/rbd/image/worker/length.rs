// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The length of an image that has several nodes in this process. Main loop.
//!
//! QEMU doesn't ask for the length when it replaces one node by another, and takes all behind it for zeroes.
//! So a node takes a length that a sibling has set, and none that it has only seen: what another process has
//! cut off keeps failing, instead of reading as zeroes.

use std::sync::atomic::Ordering;

use crate::driver::rbd::image::Image;

impl Image {
    /// The raw size that QEMU has to be told, if the image was resized through another node.
    // DIVERGES: with the C driver, a qcow2 image that has grown through the other node reads zeroes.
    // Test: `rbd_guest_that_moves_to_a_second_node_keeps_its_length`.
    pub(crate) fn take_size_over(&self) -> Option<i64> {
        let (length, reported) = (self.state.owner().fence.length()?, &self.node.reported_size);
        let own = reported.load(Ordering::Acquire);
        let size = if length.is_exact { length.size } else { length.size.max(own) };
        reported.compare_exchange(own, size, Ordering::AcqRel, Ordering::Acquire).ok()?;
        self.state.owner().fence.forget_truncation();
        if size > self.state.size() {
            self.refresh.doubt_size();
        }
        Some(size)
    }
}
