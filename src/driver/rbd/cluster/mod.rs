// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reaching the cluster: connections, images by their names, and the header object of one image.

mod causes;
pub(crate) mod connect;
pub(crate) mod created;
mod files;
pub(crate) mod header;
pub(crate) mod lookup;
pub(crate) mod monitor;
pub(crate) mod monmap;
pub(crate) mod placement;
pub(crate) mod readiness;
pub(crate) mod share;
pub(crate) mod window;

use std::time::Duration;

use super::error::Error;
use crate::errno::Errno;
use crate::host::{Request, block_on};

/// For how long a change of a range stays behind earlier waiters: far longer than a request to a healthy
/// cluster takes. In a full pool the waiters must not pass a stall on to a discard that would free space.
pub(crate) const TURN_PATIENCE: Duration = Duration::from_secs(2);

/// Runs a future outside of coroutines; a panic in it is an error of the request.
pub(crate) fn run<T>(start: impl AsyncFnOnce(&Request) -> Result<T, Error>) -> Result<T, Error> {
    block_on(start).unwrap_or(Err(Error::Errno(Errno::EIO)))
}
