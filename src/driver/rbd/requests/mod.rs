// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What concerns the guest's requests as such, whichever objects they touch.

mod io;
mod stalls;

pub(crate) use io::{Io, Kind};
pub(crate) use stalls::{Cause, StallLog};

use std::time::{Duration, Instant};

use crate::host::{InFlight, InFlightEntry};

/// The requests of an open image.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    in_flight: InFlight<Io>,
}

/// A request counts as in flight until this is dropped.
pub(crate) type Tracked<'a> = InFlightEntry<Io, &'a InFlight<Io>>;

impl Requests {
    /// Counts a request as in flight.
    pub(crate) fn track(&self, io: Io) -> Tracked<'_> {
        InFlight::add(&self.in_flight, io)
    }

    /// The oldest request in flight, and its age; see [`InFlight::oldest`].
    pub(crate) fn oldest(&self, now: Instant) -> Option<(Io, Duration)> {
        self.in_flight.oldest(now, |io| Some(*io))
    }
}
