// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Converts messages to C strings.

use std::ffi::CString;

/// Converts a message to a C string. Inner NULs, which only corrupt input contains, become question marks.
pub(super) fn c_text(text: &str) -> CString {
    CString::new(text.replace('\0', "?")).unwrap_or_default()
}
