// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Named dirty bitmaps of a child's image, and the image's file name. These bitmaps record no writes.

use std::ffi::{c_char, c_void, CStr};

use super::child::Child;
use crate::errno::Errno;
use crate::host::qemu::take_string;
use crate::host::text::c_text;
use crate::range::ByteRange;
use crate::sys::host as raw;

/// Names of bitmaps, and their dirty ranges.
type Bitmaps = Vec<(String, Vec<ByteRange>)>;

impl Child {
    /// The absolute file name or the URI of the child's image. Main loop.
    #[must_use]
    pub fn filename(self) -> String {
        // SAFETY: valid by the constructor's contract.
        let name = unsafe { raw::qbr_host_child_filename(self.as_raw()) };
        // SAFETY: the service passes the ownership of the string to its caller.
        unsafe { take_string(name) }.unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Creates a bitmap in which `ranges` are dirty. `granularity` is a power of two of at least 512 bytes. Returns whether the image
    /// will store the bitmap when it is closed or becomes inactive. Main loop, outside of coroutines.
    ///
    /// # Errors
    /// If the name is in use, the image is lost, or a range lies beyond its end.
    pub fn add_bitmap(
        self,
        name: &str,
        granularity: u32,
        ranges: impl Iterator<Item = ByteRange>,
    ) -> Result<bool, Errno> {
        let name = c_text(name);
        let extents: Vec<_> =
            ranges.map(|range| raw::QbrExtent { offset: range.offset(), bytes: range.bytes() }).collect();
        // SAFETY: valid by the constructor's contract; the name and the extents live until the call returns.
        let ret = unsafe {
            raw::qbr_host_child_bitmap_add(
                self.as_raw(),
                name.as_ptr(),
                granularity,
                extents.as_ptr(),
                extents.len(),
            )
        };
        Errno::check(ret.into()).map(|is_persistent| is_persistent > 0)
    }

    /// The bitmaps whose names begin with `prefix`. One that a crash has left inconsistent is dirty all over. In the main loop, or
    /// while the main loop waits for the caller.
    #[must_use]
    pub fn bitmaps(self, prefix: &str) -> Bitmaps {
        let (prefix, mut bitmaps) = (c_text(prefix), Bitmaps::new());
        // SAFETY: valid by the constructor's contract; the prefix and the list live until the call returns.
        unsafe {
            raw::qbr_host_child_bitmaps_visit(
                self.as_raw(),
                prefix.as_ptr(),
                Some(collect),
                (&raw mut bitmaps).cast(),
            );
        }
        bitmaps
    }

    /// Removes the bitmaps whose names begin with `prefix`, also from the image, as far as that is possible. Main loop; in a
    /// coroutine only while the child's parent counts it as a request.
    pub fn remove_bitmaps(self, prefix: &str) {
        let prefix = c_text(prefix);
        // SAFETY: valid by the constructor's contract; the prefix lives until the call returns.
        unsafe { raw::qbr_host_child_bitmaps_remove(self.as_raw(), prefix.as_ptr()) }
    }
}

/// The callback of [`Child::bitmaps`].
unsafe extern "C" fn collect(opaque: *mut c_void, name: *const c_char, offset: i64, bytes: i64) {
    // SAFETY: `Child::bitmaps` has passed its list, and doesn't use it during the call.
    let bitmaps = unsafe { &mut *opaque.cast::<Bitmaps>() };
    if !name.is_null() {
        // SAFETY: the service passes a string that is valid during this call.
        bitmaps.push((unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned(), Vec::new()));
    } else if let Some((_, ranges)) = bitmaps.last_mut() {
        ranges.push(ByteRange::between(offset, offset.saturating_add(bytes)));
    }
}
