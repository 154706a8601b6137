// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The length of an image that has several nodes in this process. Does not block.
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
        let reported = &self.node.reported_size;
        let own = reported.load(Ordering::Acquire);
        let size = self.size_by_siblings(own)?;
        reported.compare_exchange(own, size, Ordering::AcqRel, Ordering::Acquire).ok()?;
        self.forget_truncation();
        Some(size)
    }

    /// The raw size in bytes, for QEMU. The header may not show yet what a sibling has set.
    pub(crate) fn report_size(&self) -> i64 {
        self.forget_truncation();
        let own = self.state.size();
        let size = self.size_by_siblings(own).unwrap_or(own);
        self.node.reported_size.store(size, Ordering::Release);
        size
    }

    /// A sibling's truncation overrules a longer header only while that is outdated.
    fn forget_truncation(&self) {
        if self.refresh.is_current() {
            self.state.owner().fence.forget_truncation();
        }
    }

    /// What becomes of the size `own` by the length that a sibling has set, if any.
    fn size_by_siblings(&self, own: i64) -> Option<i64> {
        let length = self.state.owner().fence.length()?;
        let size = if length.is_exact { length.size } else { length.size.max(own) };
        if size > self.state.size() {
            self.refresh.doubt_size();
        }
        Some(size)
    }
}
