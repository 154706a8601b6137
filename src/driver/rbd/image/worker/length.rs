// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The length of an image that has several nodes in this process. Main loop.
//!
//! QEMU doesn't ask for the length when it replaces one node by another, and takes all behind it for zeroes.
//! So a node takes the longest length of its siblings. Only the image's header can lower a length.

use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;

use super::switchover::siblings;
use super::wait::TIMEOUT;
use crate::driver::rbd::image::Image;

impl Image {
    /// The raw size that QEMU has to be told, if the image was resized through another node. Blocks for
    /// [`TIMEOUT`] at most.
    // DIVERGES: with the C driver, a qcow2 image that has grown through the other node reads zeroes.
    // Test: `rbd_guest_that_moves_to_a_second_node_keeps_its_length`.
    pub(crate) fn take_size_over(&self) -> Option<i64> {
        let reported = |image: &Self| image.node.reported_size.load(Ordering::Acquire);
        let (own, siblings) = (reported(self), siblings(self));
        let sizes = siblings.iter().map(|node| (reported(node), node.state.size()));
        let news = sizes.filter(|(length, size)| *length.min(size) > own || *size < own && length == size);
        let longest = news.map(|(length, size)| length.min(size)).max()?.max(own);
        let is_known = self.refresh.is_current() && longest <= self.state.size() || self.read_header();
        let size = if is_known { longest.min(self.state.size()) } else { longest };
        // What another process has cut off keeps failing, instead of reading as zeroes.
        if size == own || size < own && siblings.iter().all(|node| reported(node) != size) {
            return None;
        }
        self.node.reported_size.compare_exchange(own, size, Ordering::AcqRel, Ordering::Acquire).ok()?;
        Some(size)
    }

    /// Whether the worker reads the header within [`TIMEOUT`].
    fn read_header(&self) -> bool {
        let (done, refreshed) = channel();
        self.refresh.doubt_header();
        self.state.owner().jobs.refresh(done);
        matches!(refreshed.recv_timeout(TIMEOUT), Ok(Ok(())))
    }
}
