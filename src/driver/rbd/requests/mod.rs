// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Per-request handling that is independent of objects: I/O limits, timestamps, and stall detection.

mod bucket;
mod io;
mod slow;
mod stalls;
mod throttle;
mod timestamps;
mod traffic;

pub(crate) use io::{Io, Kind};
pub(crate) use slow::{Observation, SlowObjects};
pub(crate) use stalls::{Cause, StallLog};

use std::time::{Duration, Instant};

use super::config::{Limit, Qos, Settings};
use crate::errno::Errno;
use crate::host::qemu::Bs;
use crate::host::stats::Wait;
use crate::host::{InFlight, InFlightEntry, Request};
use throttle::Throttle;
use timestamps::Timestamps;
use traffic::Traffic;

/// The requests of an open image.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    in_flight: InFlight<Io>,
    throttle: Throttle,
    timestamps: Timestamps,
    traffic: Traffic,
}

/// A request counts as in flight until this is dropped.
pub(crate) type Tracked<'a> = InFlightEntry<Io, &'a InFlight<Io>>;

impl Requests {
    /// Counts a request as in flight.
    pub(crate) fn track(&self, io: Io) -> Tracked<'_> {
        InFlight::add(&self.in_flight, io)
    }

    /// See [`Traffic::count`].
    pub(crate) fn count_traffic(&self, io: Io) {
        self.traffic.count(io);
    }

    /// See [`Traffic::is_trim_due`].
    pub(crate) fn is_trim_due(&self) -> bool {
        self.traffic.is_trim_due()
    }

    /// See [`Traffic::needs_trim`].
    pub(crate) fn needs_trim(&self) -> bool {
        self.traffic.needs_trim()
    }

    /// Waits until the limits allow a request of `node`, which `tracked` stands for.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) async fn throttle(
        &self,
        rq: &Request,
        node: Bs,
        settings: &Settings,
        io: Io,
        tracked: &Tracked<'_>,
    ) -> Result<(), Errno> {
        let _waiting = rq.wait_for(Wait::Qos);
        let waits_for = |limit: &Limit| tracked.update(|io| io.limit = Some(limit.name));
        self.throttle.wait(rq, io, || settings.config().qos, || node.is_draining(), waits_for).await?;
        tracked.update(|io| io.limit = None);
        Ok(())
    }

    /// Whether the limits allow the read-ahead to fetch `bytes`. It only gets what the guest leaves of them.
    /// Does not wait.
    pub(crate) fn admit_fetch(&self, qos: &Qos, bytes: u64) -> bool {
        !qos.is_limited || self.throttle.admit_fetch(qos, bytes)
    }

    /// Records that the read-ahead has served a read of `bytes`, which leaves more of the limits for fetches.
    pub(crate) fn refund_read(&self, qos: &Qos, bytes: u64) {
        if qos.is_limited {
            self.throttle.refund_read(qos, bytes);
        }
    }

    pub(crate) fn timestamps(&self) -> &Timestamps {
        &self.timestamps
    }

    /// The oldest request in flight, and its age; see [`InFlight::oldest`].
    pub(crate) fn oldest(&self, now: Instant) -> Option<(Io, Duration)> {
        self.in_flight.oldest(now, |io| Some(*io))
    }
}
