// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Finds requests that wait for long, and tells the user what they wait for. Runs on the timer thread, and never blocks: the image's own
//! threads may be waiting, too. For the same reason the watchdog ends the wait for room in the cache.
//!
//! librados does not tell that it holds a write back for a full pool. So the watchdog sends a *probe*: a read of the same object that is ordered
//! with writes, and is sent in a full pool, too. An OSD that has got the write answers the probe only after it.

use std::ffi::{CStr, CString};
use std::iter;
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::backend::rados::{Effect, Unanswered};
use crate::driver::rbd::cluster::connect::text;
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::image::Image;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::requests::{Cause, Io, StallLog};
use crate::errno::Errno;
use crate::host::qemu;

/// The longest pause between two checks, which is how late a line may be.
const PAUSE: Duration = Duration::from_secs(1);

/// The watchdog of one image.
pub(super) struct Watchdog {
    image: Arc<Image>,
    log: StallLog,
    probe: Option<Probe>,
    /// The connection stays until all clones of this are dropped.
    in_use: Sender<()>,
}

struct Probe {
    object: CString,
    sent: Instant,
    /// Set when the probe has ended: whether an OSD has answered it.
    is_answered: Arc<OnceLock<bool>>,
}

impl Watchdog {
    pub(super) fn new(image: Arc<Image>, in_use: Sender<()>) -> Self {
        Self { image, log: StallLog::default(), probe: None, in_use }
    }

    /// One check. Returns the pause until the next one.
    pub(super) fn tick(&mut self, now: Instant) -> Duration {
        self.image.cache.tick(now);
        let threshold = self.image.state.config().stall_threshold;
        let part = |divisor| threshold.checked_div(divisor).unwrap_or_default();
        let oldest = self.image.state.requests().oldest(now);
        // The search begins early, as operations only get their age from it, and a probe needs its time.
        let suspect = oldest.filter(|(_, age)| *age >= part(2));
        let line = match suspect.map(|(io, age)| (io, age, self.cause(io, now, part(4)))) {
            Some((io, age, cause)) if age >= threshold => {
                let offset = io.offset.saturating_sub(self.image.state.data().data_offset());
                self.log.waiting(now, Io { offset, ..io }, age, cause)
            }
            _ => self.log.going_on(now, threshold),
        };
        self.report(line);
        PAUSE.min(part(16))
    }

    fn report(&self, line: Option<String>) {
        if let Some(line) = line {
            qemu::report_warning(&format!("rbd image '{}': {line}", self.image.state.header().text()));
        }
    }

    /// What the oldest request waits for. An operation counts when it has been unanswered for `patience`.
    fn cause(&mut self, io: Io, now: Instant, patience: Duration) -> Cause {
        if let Some(limit) = io.limit {
            return Cause::Limit(text(limit));
        }
        if let Some(operation) = self.oldest_operation(now).filter(|operation| operation.age >= patience) {
            let name = text(&operation.object);
            return if self.is_held_back(now, operation) { Cause::Space(name) } else { Cause::Object(name) };
        }
        let owner = self.image.state.owner();
        match owner.other_owner() {
            _ if owner.header.readiness.has(Reason::WatchLost) => Cause::Watch,
            Some(other) if owner.lock.state() == Lock::Acquiring => Cause::Lock(other),
            _ => Cause::Blocked,
        }
    }

    /// The oldest unanswered operation on an object of the image or of a parent. Other images may share the connection.
    fn oldest_operation(&self, now: Instant) -> Option<Unanswered> {
        let (state, parents) = (&self.image.state, self.image.chain.ancestry().parents);
        let parents = || (1..).map_while(|depth| parents.as_ref()?.get(depth));
        let images = || {
            iter::once((state.header(), state.data())).chain(parents().map(|one| (one.header(), one.data())))
        };
        let is_wanted = |name: &CStr| {
            images().any(|(header, data)| {
                is_data(data, name) || name == header.object.as_c_str() || is_map(header, name)
            })
        };
        state.header().pool.cluster().oldest_unanswered(now, is_wanted)
    }

    /// Whether a probe has shown that librados has not sent an operation. Sends the probe if there is none for it.
    fn is_held_back(&mut self, now: Instant, operation: Unanswered) -> bool {
        let (header, data) = (self.image.state.header(), self.image.state.data());
        let pool = match operation.effect {
            Effect::Change if is_data(data, &operation.object) => &data.pool,
            Effect::Change if is_map(header, &operation.object) => &*header.pool,
            _ => return false,
        };
        if let Some(probe) = &self.probe {
            let is_for_it =
                probe.object == operation.object && now.saturating_duration_since(probe.sent) < operation.age;
            match probe.is_answered.get() {
                None => return false,
                Some(is_answered) if is_for_it => return *is_answered,
                Some(_) => {}
            }
        }
        let (is_answered, in_use) = (Arc::new(OnceLock::new()), self.in_use.clone());
        let answer = Arc::clone(&is_answered);
        let ended = move |result: Result<(), Errno>| {
            answer.get_or_init(|| result.is_ok() || result == Err(Errno::ENOENT));
            drop(in_use);
        };
        let sent = pool.exists_in_order_detached(&operation.object, ended);
        self.probe = sent.ok().map(|()| Probe { object: operation.object, sent: now, is_answered });
        false
    }
}

impl Drop for Watchdog {
    /// A program may close the image as soon as its request has completed.
    fn drop(&mut self) {
        let line = self.log.going_on(Instant::now(), Duration::ZERO);
        self.report(line);
    }
}

fn is_data(data: &DataObjects, name: &CStr) -> bool {
    data.identity.names.contains(name.to_bytes())
}

fn is_map(header: &Header, name: &CStr) -> bool {
    matches!(&header.kind, Kind::Format2(id) if id.object_map(None).as_c_str() == name)
}
