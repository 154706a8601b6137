// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Finds requests that wait for long, and tells the user what they wait for. Runs on the timer thread, and never blocks: the image's own
//! threads may be waiting, too. For the same reason the watchdog ends the wait for room in the cache. It also has the OSDs of slow operations
//! looked up, for the statistics and for the log.
//!
//! librados does not tell that it holds a write back for a full pool. So the watchdog sends a [`Probe`] for the same object. A read alone would
//! prove nothing: it overtakes a write that waits for a replica, even if it is ordered with writes.
//!
//! A slow write blames all OSDs of its placement group, and a slow read only the primary. So while only writes are slow, the watchdog sends
//! *samples*: reads of some objects that no image has. Those that are slow, too, are looked up as any other read.

use std::ffi::CStr;
use std::iter;
use std::ops::Range;
use std::sync::mpsc::{Sender, TryRecvError};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::exit;
use crate::backend::rados::{
    probe_object, probe_space, Canceller, Effect, PoolHandle, Probe, Replica, Unanswered,
};
use crate::driver::rbd::cluster::connect::text;
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::cluster::placement::{self, Address, Answers};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::image::chain::Parents;
use crate::driver::rbd::image::state::ImageState;
use crate::driver::rbd::image::Image;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::requests::{Cause, Io, SlowObjects, StallLog};
use crate::host::clock;
use crate::host::stats::Gauge;
use crate::range::as_u64;

/// The longest pause between two checks, which is how late a line may be.
const PAUSE: Duration = Duration::from_secs(1);
/// The numbers of the sampled objects, far behind the end of any image.
const SAMPLED: Range<u64> = 1 << 47..(1 << 47) + 12;

/// The watchdog of one image.
pub(super) struct Watchdog {
    image: Arc<Image>,
    log: StallLog,
    probe: Option<Probe>,
    /// The last samples. The callback of each one has a clone until it has ended.
    samples: Vec<Arc<Canceller>>,
    slow: SlowObjects,
    look_up: LookUp,
    /// The connection stays until all clones of this are dropped.
    in_use: Sender<()>,
}

enum LookUp {
    Idle,
    Running(Answers),
    /// The Ceph user may not ask.
    Denied,
}

impl Watchdog {
    pub(super) fn new(image: Arc<Image>, in_use: Sender<()>) -> Self {
        Self {
            image,
            log: StallLog::default(),
            probe: None,
            samples: Vec::new(),
            slow: SlowObjects::default(),
            look_up: LookUp::Idle,
            in_use,
        }
    }

    /// One check. Returns the pause until the next one.
    pub(super) fn tick(&mut self, now: Instant) -> Duration {
        if exit::has_begun() {
            return PAUSE;
        }
        self.image.cache.tick(now);
        let header = self.image.state.header();
        header.ignore("the probe for space", probe_space(&header.space, header.pool.cluster(), now));
        let threshold = self.image.state.config().stall_threshold;
        let part = |divisor| threshold.checked_div(divisor).unwrap_or_default();
        self.image.state.stats().set(Gauge::DirtyBytes, as_u64(self.image.cache.bytes()));
        let had_slow = !self.slow.is_empty();
        let is_waiting = self.find_slow();
        let oldest = self.image.state.requests().oldest(now);
        // The search begins early, as operations only get their age from it, and a probe needs its time.
        let suspect = oldest.filter(|(_, age)| *age >= part(2));
        let stuck = (is_waiting || suspect.is_some()).then(|| self.stuck(now, PAUSE.min(part(4)))).flatten();
        if had_slow || !self.slow.is_empty() {
            self.slow.prune(clock::coarse());
            self.look_up();
            if is_waiting {
                self.sample();
            }
            self.slow.publish(self.image.state.stats());
        }
        let line = match suspect {
            Some((io, age)) if age >= threshold => {
                let cause = self.cause(io, stuck.filter(|(_, age)| *age >= part(4)).map(|(cause, _)| cause));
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
            self.image
                .state
                .stats()
                .warning(&format!("rbd image '{}': {line}", self.image.state.header().text()));
        }
    }

    /// Collects the slow operations of the image and its parents. Returns whether any of them still waits.
    fn find_slow(&mut self) -> bool {
        let (state, parents) = (&self.image.state, self.image.chain.ancestry().parents);
        let home = |name: &CStr| home(state, parents.as_deref(), name);
        let (slow, policy) = (
            state.header().pool.cluster().take_slow(|name| home(name).is_some()),
            state.config().read_policy,
        );
        let has_replica_reads = [policy.head, policy.snapshot, policy.parent] != [Replica::Primary; 3];
        for operation in &slow {
            let Some((pool, is_data_pool)) = home(operation.object()) else { continue };
            // A separate data pool may have erasure coding.
            self.slow.add(
                Address::new(pool, operation.object().to_owned()),
                operation,
                !is_data_pool && !has_replica_reads,
            );
        }
        slow.iter().any(|operation| !operation.is_answered)
    }

    /// Takes the answers of the running look-up, or starts the next one.
    fn look_up(&mut self) {
        let state = &self.image.state;
        while let LookUp::Running(answers) = &self.look_up {
            match answers.try_recv() {
                Ok((address, Ok(placement))) => self.slow.set_placement(&address, placement),
                Ok((_, Err(errno))) if errno.is_denied() => {
                    state.stats().event("slow OSDs are not named, as the Ceph user may not run 'osd map'");
                    self.look_up = LookUp::Denied;
                }
                Ok((_, Err(errno))) => {
                    state.stats().event(format_args!("the look-up of an OSD has failed: {errno}"))
                }
                Err(TryRecvError::Disconnected) => self.look_up = LookUp::Idle,
                Err(TryRecvError::Empty) => return,
            }
        }
        let due = if matches!(self.look_up, LookUp::Idle) {
            self.slow.take_due(clock::coarse())
        } else {
            Vec::new()
        };
        if !due.is_empty() {
            self.look_up =
                placement::start(state.header().pool.cluster(), due).map_or(LookUp::Idle, LookUp::Running);
        }
    }

    /// Sends the samples if they can name an OSD, unless earlier ones are in flight.
    fn sample(&mut self) {
        let is_useful = !matches!(self.look_up, LookUp::Denied) && self.slow.lacks_reads(clock::coarse());
        if !is_useful || self.samples.iter().any(|sample| Arc::strong_count(sample) > 1) {
            return;
        }
        let (header, data) = (self.image.state.header(), self.image.state.data());
        let start = |object| {
            let sample = Arc::new(Canceller::default());
            let held = (Arc::clone(&sample), self.in_use.clone());
            header.ignore("a sample", data.exists_detached(object, &sample, |_| drop(held)));
            sample
        };
        self.samples = SAMPLED.map(start).collect();
    }

    /// The cause that the oldest operation is, and its age, if it has been unanswered for `patience`. Other images may share the connection.
    fn stuck(&mut self, now: Instant, patience: Duration) -> Option<(Cause, Duration)> {
        let (state, parents) = (&self.image.state, self.image.chain.ancestry().parents);
        let is_wanted = |name: &CStr| home(state, parents.as_deref(), name).is_some();
        let oldest = state.header().pool.cluster().oldest_unanswered(now, is_wanted);
        let operation = oldest.filter(|operation| operation.age >= patience)?;
        let (object, age) = (operation.object.clone(), operation.age);
        if self.is_held_back(now, operation) {
            self.slow.set_held_back(&object);
            return Some((Cause::Space(text(&object)), age));
        }
        Some((Cause::Object(text(&object), self.slow.placement(&object).cloned()), age))
    }

    /// What the oldest request waits for. `stuck` is the cause that an operation gives.
    fn cause(&self, io: Io, stuck: Option<Cause>) -> Cause {
        if let Some(cause) = io.limit.map(|limit| Cause::Limit(text(limit))).or(stuck) {
            return cause;
        }
        let owner = self.image.state.owner();
        match owner.other_owner() {
            _ if owner.header.readiness.has(Reason::WatchLost) => Cause::Watch,
            Some(other) if owner.lock.state() == Lock::Acquiring => Cause::Lock(other),
            _ => Cause::Blocked,
        }
    }

    /// Whether a probe has shown that librados has not sent an operation. Sends a probe unless one is in flight.
    fn is_held_back(&mut self, now: Instant, operation: Unanswered) -> bool {
        let (header, data) = (self.image.state.header(), self.image.state.data());
        let pool = match operation.effect {
            Effect::Change if is_data(data, &operation.object) => &data.pool,
            Effect::Change if is_map(header, &operation.object) => &*header.pool,
            _ => return false,
        };
        if let Some(probe) = self.probe.as_ref().filter(|probe| probe.is_open()) {
            return probe.object() == operation.object.as_c_str() && probe.is_held_back(now);
        }
        self.probe = probe_object(pool, operation.object).ok();
        false
    }
}

impl Drop for Watchdog {
    /// A program may close the image as soon as its request has completed.
    fn drop(&mut self) {
        let line = self.log.going_on(Instant::now(), Duration::ZERO);
        self.report(line);
        // A sample may wait for an OSD that has no object of the image.
        self.samples.iter().for_each(|sample| self.image.state.data().pool.cancel(sample));
    }
}

/// The pool of an object of the image or of a parent, and whether that is a separate data pool. `None` for any other object.
fn home<'a>(
    state: &'a ImageState,
    parents: Option<&'a Parents>,
    name: &CStr,
) -> Option<(&'a PoolHandle, bool)> {
    let parents = (1..).map_while(|depth| parents?.get(depth)).map(|one| (one.header(), one.data()));
    iter::once((state.header(), state.data())).chain(parents).find_map(|(header, data)| {
        if is_data(data, name) {
            return Some((&data.pool, data.identity.data_pool.is_some()));
        }
        (name == header.object.as_c_str() || is_map(header, name)).then_some((&*header.pool, false))
    })
}

fn is_data(data: &DataObjects, name: &CStr) -> bool {
    data.identity.names.contains(name.to_bytes())
}

fn is_map(header: &Header, name: &CStr) -> bool {
    matches!(&header.kind, Kind::Format2(id) if id.object_map(None).as_c_str() == name)
}
