// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Detects stalled requests, and reports what they wait for. Runs on the timer thread, and never blocks: the
//! image's own threads may be waiting, too. For the same reason the watchdog ends the wait for room in the
//! cache, and the changes of a client that is cut off. It also has the OSDs of slow operations looked up, for
//! the statistics and for the log, and it logs deleted pools.
//!
//! librados does not report that it holds a write back for a full pool. So the watchdog sends a [`Probe`] for
//! the same object. A read alone would prove nothing: it overtakes a write that waits for a replica, even if
//! it is ordered with writes.
//!
//! An OSD is slow only in comparison with others, but a guest that waits sends no more operations to compare
//! with. So the watchdog then sends *samples*: reads of some objects that no image has. It also measures how
//! late it runs: a process that is paused makes any OSD look slow.
//!
//! All clients of a cluster in trouble would ask at once. So samples and look-ups are only sent while
//! somebody reads the statistics. Otherwise only a line in the log gets a probe and, rarely, a look-up.

use std::ffi::CStr;
use std::iter;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};

use super::exit;
use crate::backend::rados::{
    Canceller, Effect, PoolHandle, Probe, Replica, Unanswered, probe_object, probe_space,
};
use crate::driver::rbd::cluster::connect::{report_deleted_pools, text};
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::cluster::placement::{self, Address, Answers};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::image::Image;
use crate::driver::rbd::image::chain::Parents;
use crate::driver::rbd::image::state::ImageState;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::requests::{Cause, Io, Observation, SlowObjects, StallLog};
use crate::errno::Errno;
use crate::host::clock;
use crate::host::stats::Gauge;
use crate::range::as_u64;

/// The longest pause between two checks, which is how late a line may be.
const PAUSE: Duration = Duration::from_secs(1);
/// The longest pause between two ticks while operations are slow. It is no fraction of a usual period, so it
/// meets pauses that have one.
const PULSE: Duration = Duration::from_millis(130);
/// From this many nanoseconds on, a late tick counts as a pause of the process.
const LATE: u64 = 20_000_000;
/// The number of the first sampled object, far past the end of any image; how many there are; and the least
/// time between two rounds.
const FIRST_SAMPLED: u64 = 1 << 47;
const SAMPLES: usize = 16;
const SAMPLE_PERIOD: Duration = Duration::from_secs(2);

/// The watchdog of one image.
pub(super) struct Watchdog {
    image: Arc<Image>,
    log: StallLog,
    probe: Option<Probe>,
    /// The last samples. The callback of each one has a clone until it has ended.
    samples: [Arc<Canceller>; SAMPLES],
    sampled: Option<Instant>,
    answered_samples: (Sender<Observation>, Receiver<Observation>),
    /// When the next check is due.
    next_check: Option<Instant>,
    /// When the next tick is due, by [`clock::now`].
    due: Option<u64>,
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
            samples: Default::default(),
            sampled: None,
            answered_samples: channel(),
            next_check: None,
            due: None,
            slow: SlowObjects::default(),
            look_up: LookUp::Idle,
            in_use,
        }
    }

    /// Records how late it is called, and checks the image if that is due. Returns the pause until the next
    /// call.
    pub(super) fn tick(&mut self, now: Instant) -> Duration {
        let time = clock::now();
        if let Some(late) = self.due.map(|due| time.saturating_sub(due)).filter(|late| *late >= LATE) {
            self.image.state.stats().add_pause(late);
        }
        let mut pause = self.next_check.map_or(Duration::ZERO, |next| next.saturating_duration_since(now));
        if pause.is_zero() {
            pause = self.check(now);
            self.next_check = now.checked_add(pause);
        }
        if !self.slow.is_empty() {
            pause = pause.min(PULSE);
        }
        let due = self.due.insert(time.saturating_add(pause.as_nanos().try_into().unwrap_or(u64::MAX)));
        self.image.state.stats().set(Gauge::TimerDue, *due);
        pause
    }

    /// One check. Returns the pause until the next one.
    fn check(&mut self, now: Instant) -> Duration {
        if exit::has_begun() {
            return PAUSE;
        }
        self.image.cache.tick(now);
        // First, as the watch of a host that was suspended looks fresh.
        self.image.state.follow_news();
        self.image.state.owner().follow_watch();
        let (header, entry) = (self.image.state.header(), self.image.state.config().blocklist_expire_seconds);
        if self.image.state.owner().trust.is_held() {
            self.image.state.owner().suspension.follow_monitors(header, entry);
        }
        let suspend = || self.image.state.owner().suspension.begin(header, entry, exit::has_begun);
        self.image.objects.sender().cancel_if_cut_off(suspend);
        header.pool.cancel_if_severed();
        report_deleted_pools(header.pool.cluster());
        header.ignore("the probe for space", probe_space(&header.space, header.pool.cluster(), now));
        let threshold = self.image.state.config().stall_threshold;
        let part = |divisor| threshold.checked_div(divisor).unwrap_or_default();
        self.image.state.stats().set(Gauge::DirtyBytes, as_u64(self.image.cache.bytes()));
        let is_blocklisted = self.image.state.header().readiness.has(Reason::Blocklisted);
        self.image.state.stats().set(Gauge::Blocklisted, is_blocklisted.into());
        let had_slow = !self.slow.is_empty();
        let is_waiting = self.find_slow();
        let oldest = self.image.state.requests().oldest(now);
        // The search begins early, as operations only get their age from it, and a probe needs its time.
        let suspect = oldest.filter(|(_, age)| *age >= part(2));
        let is_troubled = had_slow || !self.slow.is_empty();
        let is_watched = (is_troubled || is_waiting) && self.image.state.stats().is_watched();
        let needs_cause = is_waiting && is_watched || suspect.is_some();
        let stuck = needs_cause.then(|| self.stuck(now, PAUSE.min(part(4)))).flatten();
        if is_troubled {
            self.slow.prune(clock::coarse());
            if self.take_answers() {
                // Late, so that the line knows of OSDs that were marked down meanwhile.
                let is_line_near = suspect.is_some_and(|(_, age)| age.saturating_add(part(4)) >= threshold);
                self.look_up(is_watched, is_line_near);
            }
            if is_waiting && is_watched && !self.slow.waits_for_inactive_group() {
                self.sample(now);
            }
            self.slow.publish(self.image.state.stats(), clock::coarse());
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

    /// Collects the operations of the image and its parents that are slow, or were kept for comparison.
    /// Returns whether any still waits.
    fn find_slow(&mut self) -> bool {
        let (state, parents) = (&self.image.state, self.image.chain.ancestry().parents);
        let home = |name: &CStr| home(state, parents.as_deref(), name);
        let (cluster, policy) = (state.header().pool.cluster(), state.config().read_policy);
        let has_replica_reads = [policy.head, policy.snapshot, policy.parent] != [Replica::Primary; 3];
        let found = cluster.take_slow(|name| home(name).is_some());
        let operations = found.iter().filter_map(|operation| {
            let (pool, is_data_pool) = home(operation.object())?;
            Some(Observation {
                address: Address::new(pool, operation.object().to_owned()),
                seen: operation.seen,
                latency: operation.latency,
                has_change: operation.effect == Effect::Change,
                // A separate data pool may have erasure coding.
                needs_only_primary: !is_data_pool && !has_replica_reads,
                is_answered: operation.is_answered,
                is_sample: false,
            })
        });
        if self.slow.add(self.answered_samples.1.try_iter().chain(operations).collect()) {
            cluster.keep_fast();
        }
        found.iter().any(|operation| !operation.is_answered)
    }

    /// Takes the answers of the running look-up. Returns whether another look-up may start.
    fn take_answers(&mut self) -> bool {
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
                Err(TryRecvError::Empty) => return false,
            }
        }
        matches!(self.look_up, LookUp::Idle)
    }

    /// Starts the look-ups that are due: for a reader of the statistics, or else for a line in the log.
    fn look_up(&mut self, is_watched: bool, is_line_near: bool) {
        let (state, now) = (&self.image.state, clock::coarse());
        let due = match () {
            () if is_watched => self.slow.take_due(now),
            () if is_line_near => self.slow.take_due_for_log(now).into_iter().collect(),
            () => Vec::new(),
        };
        if !due.is_empty() {
            self.look_up =
                placement::start(state.header().pool.cluster(), due).map_or(LookUp::Idle, LookUp::Running);
        }
    }

    /// Sends those samples that are not in flight, if they are due.
    fn sample(&mut self, now: Instant) {
        if matches!(self.look_up, LookUp::Denied)
            || self.sampled.is_some_and(|at| now.saturating_duration_since(at) < SAMPLE_PERIOD)
        {
            return;
        }
        self.sampled = Some(now);
        let (header, data, sent) = (self.image.state.header(), self.image.state.data(), clock::coarse());
        for (object, sample) in
            (FIRST_SAMPLED..).zip(&mut self.samples).filter(|(_, sample)| Arc::strong_count(sample) == 1)
        {
            *sample = Arc::default();
            let (held, answered) =
                ((Arc::clone(sample), self.in_use.clone()), self.answered_samples.0.clone());
            let address = data.address(object);
            let ended = move |result| {
                if result == Err(Errno::ENOENT) {
                    answered.send(Observation::sample(address, sent, clock::coarse())).unwrap_or_default();
                }
                drop(held);
            };
            header.ignore("a sample", data.exists_detached(object, sample, ended));
        }
    }

    /// The cause that the oldest operation is, and its age, if it has been unanswered for `patience`. Other
    /// images may share the connection.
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
        // Operations that one search has found have the same age, and only one of them is looked up.
        let (object, placement) = self.slow.longest_waiting_object().unwrap_or((&object, None));
        Some((Cause::Object(text(object), placement.cloned()), age))
    }

    /// What the oldest request waits for. `stuck` is the cause that an operation gives.
    fn cause(&self, io: Io, stuck: Option<Cause>) -> Cause {
        if let Some(cause) = io.limit.map(|limit| Cause::Limit(text(limit))).or(stuck) {
            return cause;
        }
        let owner = self.image.state.owner();
        let other = owner.other_owner.lock().clone();
        match other {
            _ if owner.header.readiness.has(Reason::WatchLost) => Cause::Watch,
            Some(other) if owner.lock.state() == Lock::Acquiring || owner.policy().is_pending() => {
                Cause::Lock(other)
            }
            _ => Cause::Blocked,
        }
    }

    /// Whether a probe has shown that librados has not sent an operation. Sends a probe unless one is in
    /// flight.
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
        report_deleted_pools(self.image.state.header().pool.cluster());
        self.image.state.stats().set(Gauge::TimerDue, 0);
        // A sample may wait for an OSD that has no object of the image.
        self.samples.iter().for_each(|sample| self.image.state.data().pool.cancel(sample));
    }
}

/// The pool of an object of the image or of a parent, and whether that is a separate data pool. `None` for
/// any other object.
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
