// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The length of an image that has several nodes in this process. Does not block.
//!
//! QEMU doesn't ask for the length when it replaces one node by another, and takes all behind it for zeroes.
//! So a node takes a length that a sibling has set, and none that it has only seen: what another process has
//! cut off keeps failing, instead of reading as zeroes.

use std::sync::atomic::Ordering;

use crate::driver::rbd::image::Image;

/// See [`Image::take_size_over`].
pub(super) fn take_over(image: &Image) -> Option<i64> {
    let reported = &image.node.reported_size;
    let own = reported.load(Ordering::Acquire);
    let size = by_siblings(image, own)?;
    reported.compare_exchange(own, size, Ordering::AcqRel, Ordering::Acquire).ok()?;
    forget(image);
    Some(size)
}

/// See [`Image::report_size`].
pub(super) fn report(image: &Image) -> i64 {
    forget(image);
    let own = image.state.size();
    let size = by_siblings(image, own).unwrap_or(own);
    image.node.reported_size.store(size, Ordering::Release);
    size
}

/// A sibling's length overrules the header only while that is outdated.
fn forget(image: &Image) {
    if image.refresh.is_current() {
        image.state.owner().fence.forget_length();
    }
}

/// What becomes of the size `own` by the length that a sibling has set, if any.
fn by_siblings(image: &Image, own: i64) -> Option<i64> {
    let length = image.state.owner().fence.length()?;
    let size = if length.is_exact { length.size } else { length.size.max(own) };
    if size > image.state.size() {
        image.refresh.doubt_size();
    }
    Some(size)
}
