// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The times of access and modification in the header. Source: RBD format document, section 8.3.
//!
//! The first request of an interval sets a flag, and a background job does the rest. No request waits for
//! that, and errors are ignored: a client may be allowed only to read.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use super::io::Kind;
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup;
use crate::driver::rbd::config::Config;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::calls::{self, Timestamp};
use crate::driver::rbd::format::replies;
use crate::host::{Mutex, Request};

/// Both times of an image.
#[derive(Debug, Default)]
pub(crate) struct Timestamps {
    access: Stamp,
    modify: Stamp,
}

#[derive(Debug, Default)]
struct Stamp {
    /// There has been a request in this interval.
    is_used: AtomicBool,
    /// When [`Timestamps::store`] has looked at the header in this interval, and how old the time there was
    /// then.
    checked: Mutex<Option<(Instant, Duration)>>,
}

impl Timestamps {
    fn of(&self, which: Timestamp, config: &Config) -> (&Stamp, Duration) {
        match which {
            Timestamp::Access => (&self.access, config.atime_update_interval),
            Timestamp::Modify => (&self.modify, config.mtime_update_interval),
        }
    }

    /// Records a read, or a request that changes data. True if the worker has to call [`Timestamps::poll`]
    /// now.
    pub(crate) fn record(&self, kind: Kind, config: &Config) -> bool {
        let (stamp, interval) =
            self.of(if kind == Kind::Read { Timestamp::Access } else { Timestamp::Modify }, config);
        !interval.is_zero()
            && !stamp.is_used.load(Ordering::Relaxed)
            && !stamp.is_used.swap(true, Ordering::Relaxed)
    }

    /// Ends the intervals that are over at `now`. True if [`Timestamps::store`] has to run. No I/O.
    pub(crate) fn poll(&self, config: &Config, now: Instant) -> bool {
        for which in [Timestamp::Access, Timestamp::Modify] {
            let (stamp, interval) = self.of(which, config);
            let is_over = |(at, age): &mut (Instant, Duration)| {
                now.saturating_duration_since(*at).saturating_add(*age) >= interval
            };
            if stamp.checked.lock().take_if(is_over).is_some() {
                stamp.is_used.store(false, Ordering::Relaxed);
            }
        }
        self.access.is_due() || self.modify.is_due()
    }

    /// Stores the times that are due. One call at a time.
    pub(crate) async fn store(&self, rq: &Request, header: &Header, config: &Config) {
        for which in [Timestamp::Access, Timestamp::Modify] {
            let (stamp, interval) = self.of(which, config);
            if stamp.is_due() {
                let begun = Instant::now();
                let age = store_if_older(rq, header, which, interval).await.unwrap_or_default();
                *stamp.checked.lock() = Some((begun, age));
            }
        }
    }
}

impl Stamp {
    fn is_due(&self) -> bool {
        self.checked.lock().is_none() && self.is_used.load(Ordering::Relaxed)
    }
}

/// Stores the present time unless the header has one that is newer than `interval`, as when many clients read
/// one image. Returns the age of the time that the header has afterwards.
async fn store_if_older(
    rq: &Request,
    header: &Header,
    which: Timestamp,
    interval: Duration,
) -> Result<Duration, Error> {
    if !matches!(header.kind, lookup::Kind::Format2(_)) {
        return Ok(Duration::ZERO);
    }
    let stored = replies::timestamp(header.ask(rq, &[calls::get_timestamp(which)]).await?.last())?;
    let age = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(stored);
    if age < interval {
        return Ok(age);
    }
    header.call(rq, &calls::set_timestamp(which)).await?;
    Ok(Duration::ZERO)
}
