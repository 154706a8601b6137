// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! How much space the image takes in its pool, by its object map.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::object_map::ObjectMap;
use crate::driver::rbd::image::chain::Chain;
use crate::driver::rbd::image::state::ImageState;
use crate::driver::rbd::jobs::Job;
use crate::host::{Mutex, Request};

/// A query has the worker measure again if the last request for that is older than this.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The answer to QEMU's queries, which must not wait for the cluster.
#[derive(Debug)]
pub(crate) struct DiskUsage {
    state: Arc<ImageState>,
    chain: Arc<Chain>,
    last: Mutex<Measurement>,
}

#[derive(Debug)]
struct Measurement {
    /// `None` without a valid object map.
    bytes: Option<i64>,
    requested: Instant,
}

impl DiskUsage {
    /// Nothing is known; the caller measures next.
    pub(crate) fn new(state: Arc<ImageState>, chain: Arc<Chain>) -> Self {
        Self { state, chain, last: Mutex::new(Measurement { bytes: None, requested: Instant::now() }) }
    }

    /// The bytes of all objects, each counted whole; `None` if that is not known. Does not wait: unless this client owns the lock, the result is
    /// the last measurement, and the worker makes the next one.
    // DIVERGES: the size on disk is told; the C driver knows none.
    pub(crate) fn get(&self) -> Option<i64> {
        let own = self.chain.with_own_map(|context| context.valid_map().map(|map| self.count(&map.states())));
        let mut last = self.last.lock();
        if let Some(bytes) = own.flatten() {
            last.bytes = Some(bytes);
        } else if last.requested.elapsed() >= MAX_AGE {
            last.requested = Instant::now();
            self.state.owner().jobs.add(Job::Measure);
        }
        last.bytes
    }

    /// Reads the object map from the cluster.
    ///
    /// # Errors
    /// The cluster's; then the last measurement stays.
    pub(crate) async fn measure(&self, rq: &Request) -> Result<(), Error> {
        let bytes = self.chain.sample_map(rq).await?.map(|map| self.count(&map));
        self.last.lock().bytes = bytes;
        Ok(())
    }

    fn count(&self, map: &ObjectMap) -> i64 {
        let bytes = map.count_existing().saturating_mul(self.state.layout().object_size());
        i64::try_from(bytes).unwrap_or(i64::MAX).min(self.state.size())
    }
}
