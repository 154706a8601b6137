// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One writer: what a client knows of the clients that opened the image earlier. No I/O.

use std::collections::HashSet;

use crate::driver::rbd::format::notify::decode_response;
use crate::errno::Errno;

/// This client's place among the clients of the image.
#[derive(Debug, Default)]
pub(super) struct Precedence {
    /// No guest has run on the node, here or on the source of a migration.
    pub(super) is_new: bool,
    /// The instance ids of the clients that were there before this one began to keep the lock, and may write.
    /// `None` before the roll call.
    pub(super) earlier: Option<HashSet<u64>>,
    /// The client that this one has last promised the lock to.
    pub(super) promised_to: Option<u64>,
    /// Why this client's writer was refused.
    pub(super) refusal: Option<Refusal>,
}

/// The client that was there first, by its name for messages.
#[derive(Debug, Clone)]
pub(super) enum Refusal {
    /// It keeps the lock.
    Kept(String),
    /// It owns the lock, or has a writer.
    InUse(String),
}

/// An answer to a roll call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The client has no writer.
    Reader,
    /// It has a writer.
    Writer,
    /// It has a writer, and keeps the lock.
    Keeper,
    /// The client is not this driver, or does not know.
    Unknown,
}

impl Role {
    /// The result in the acknowledgement; `None` for an empty one.
    pub(crate) fn answer(self) -> Option<Result<(), Errno>> {
        match self {
            Self::Reader => Some(Ok(())),
            Self::Writer => Some(Err(Errno::EBUSY)),
            Self::Keeper => Some(Err(Errno::EROFS)),
            Self::Unknown => None,
        }
    }

    pub(super) fn decode(payload: &[u8]) -> Self {
        match decode_response(payload).ok().flatten().map(i32::saturating_neg) {
            Some(0) => Self::Reader,
            Some(libc::EBUSY) => Self::Writer,
            Some(libc::EROFS) => Self::Keeper,
            _ => Self::Unknown,
        }
    }
}
