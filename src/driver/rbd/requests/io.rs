// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The description of a request.

use std::ffi::CStr;
use std::fmt;

use crate::range::ByteRange;

/// What a request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write,
    WriteZeroes,
    Discard,
    Flush,
    BlockStatus,
}

/// A request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Io {
    pub(crate) kind: Kind,
    pub(crate) offset: i64,
    pub(crate) bytes: i64,
    /// The name of the limit for which the request waits.
    pub(crate) limit: Option<&'static CStr>,
}

impl Io {
    pub(crate) const FLUSH: Self = Self { kind: Kind::Flush, offset: 0, bytes: 0, limit: None };

    pub(crate) fn new(kind: Kind, range: ByteRange) -> Self {
        Self { kind, offset: range.offset(), bytes: range.bytes(), limit: None }
    }
}

impl fmt::Display for Io {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.kind {
            Kind::Flush => return f.write_str("a flush"),
            Kind::Read => "a read",
            Kind::Write => "a write",
            Kind::WriteZeroes => "a zero write",
            Kind::Discard => "a discard",
            Kind::BlockStatus => "a block status query",
        };
        write!(f, "{what} of {} bytes at {}", self.bytes, self.offset)
    }
}
