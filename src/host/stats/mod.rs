// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A node's diagnostics: statistics, and a flight recorder of rare events.
//!
//! Both are in memory that `qemu-block-rs top` reads through `/proc`. So the command needs no monitor, no
//! socket and no thread, and works while the main loop hangs. Nothing here has guest data or keys, and no
//! driver reads it back for a decision.

mod layout;
mod meter;
mod page;
mod recorder;

pub use layout::{CHILDREN, SLOW_OPERATIONS};
pub use meter::{Meter, RequestKind, Wait, Waiting};

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::mutex::Mutex;
use super::{clock, qemu};
use crate::errno::Errno;
use layout::{Layout, Line, MAGIC, VERSION};
use page::Page;
use recorder::Recorder;

/// What rbd counts beside its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Count {
    /// Bytes of writes that were acknowledged before they were durable.
    CachedWriteBytes,
    /// Bytes of reads that the write cache has served.
    CacheHitBytes,
    /// Bytes of reads that the read-ahead has served.
    ReadAheadHitBytes,
    /// Bytes that the read-ahead has fetched.
    FetchedBytes,
    /// Bytes that the host's parent cache has served.
    ParentCacheHitBytes,
    /// Objects that were copied up.
    Copyups,
    /// Acquisitions of the exclusive lock.
    LockAcquisitions,
    /// Requests that have started again.
    Restarts,
}

/// Numbers that a driver sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gauge {
    /// rbd: acknowledged bytes that are not durable.
    DirtyBytes,
    /// replication: the time of the last checkpoint, by [`clock::now`].
    Checkpoint,
    /// quorum: 1 if any child is missing or not in sync.
    Degraded,
    /// 1 once QEMU has closed the node. Its driver may continue in the background.
    Closed,
    /// rbd: 1 while the client is known to be blocklisted.
    Blocklisted,
    /// rbd: when the node's timer is to run next, by [`clock::now`]; 0 if never.
    TimerDue,
}

/// The state of a quorum's child.
#[derive(Debug, Clone, Copy)]
pub struct ChildState<'a> {
    /// The name of its node.
    pub node: &'a str,
    /// One word, such as "in-sync".
    pub state: &'a str,
    /// How many bytes it lacks.
    pub missing_bytes: u64,
}

/// An operation of rbd that has taken long, or is still waiting; or a fast one for comparison.
#[derive(Debug, Clone, Copy)]
pub struct SlowOperation<'a> {
    /// When it ended, or was last seen waiting, by [`clock::coarse`].
    pub seen: u64,
    /// In nanoseconds.
    pub latency: u64,
    /// "read" or "write"; "held-back" for a write that librados has not sent; "inactive" if its placement
    /// group has too few OSDs.
    pub kind: &'a str,
    /// The name of the object.
    pub object: &'a str,
    /// The placement group; empty if it is unknown.
    pub group: &'a str,
    /// The acting OSDs, the primary first.
    pub osds: &'a [u32],
    /// Those of them that can have delayed the operation.
    pub suspects: &'a [u32],
}

/// The statistics and the flight recorder of a node. Clones share them. The default records nothing, but
/// prints messages. Any thread.
#[derive(Debug, Clone, Default)]
pub struct Stats(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    page: Page,
    recorder: Mutex<Recorder>,
}

impl Stats {
    /// The statistics of a node that is being opened. They are an aid, so their failure is only a warning.
    #[must_use]
    pub fn new(driver: &str, node: &str) -> Self {
        let page = Page::new();
        if !page.as_ref().is_some_and(Page::is_shared) {
            qemu::report_warning(&format!(
                "{driver} node '{node}' is hidden from 'qemu-block-rs top', as no memfd can be created for \
                 its statistics"
            ));
        }
        let Some(page) = page else { return Self(None) };
        let layout = page.layout();
        layout.version.set(VERSION);
        layout.opened.set(clock::now());
        layout.driver.set(&Line::new(driver));
        layout.node.set(&Line::new(node));
        layout.magic.0.store(MAGIC, Ordering::Release);
        Self(Some(Arc::new(Shared { page, recorder: Mutex::default() })))
    }

    #[inline]
    fn layout(&self) -> Option<&Layout> {
        self.0.as_ref().map(|shared| shared.page.layout())
    }

    /// Whether `qemu-block-rs top` or another reader has looked at the node lately. The timer of the metrics
    /// does so every 30 s.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.0.as_ref().and_then(|shared| shared.page.since_read()).is_some_and(|age| age.as_secs() < 45)
    }

    /// Names the node's image; 256 bytes are kept.
    pub fn set_image(&self, name: impl Display) {
        self.layout().inspect(|layout| layout.image.set(&Line::new(name)));
    }

    /// Describes the node's state in a few words; 64 bytes are kept.
    pub fn set_state(&self, state: impl Display) {
        self.layout().inspect(|layout| layout.state.set(&Line::new(state)));
    }

    /// Sets a gauge.
    pub fn set(&self, gauge: Gauge, value: u64) {
        let Some(layout) = self.layout() else { return };
        let word = match gauge {
            Gauge::DirtyBytes => &layout.dirty_bytes,
            Gauge::Checkpoint => &layout.checkpoint,
            Gauge::Degraded => &layout.degraded,
            Gauge::Closed => &layout.closed,
            Gauge::Blocklisted => &layout.blocklisted,
            Gauge::TimerDue => &layout.timer_due,
        };
        word.set(value);
    }

    /// Adds to a count.
    #[inline]
    pub fn add(&self, count: Count, value: u64) {
        if let Some(word) = self.layout().and_then(|layout| layout.totals.counts.get(count as usize)) {
            word.add(value);
        }
    }

    /// Runs a request of `bytes` bytes, and counts it. `run` returns 0 or `-errno`, and must not unwind. A
    /// failure is an event.
    #[inline]
    pub fn measure(&self, kind: RequestKind, bytes: u64, run: impl FnOnce(Option<&Meter<'_>>) -> i32) -> i32 {
        let meter = self.layout().map(|layout| Meter::begin(layout, kind, bytes));
        let ret = run(meter.as_ref());
        let result = Errno::check(ret.into()).map(drop);
        meter.as_ref().inspect(|meter| meter.end(result));
        if let Err(errno) = result {
            self.request_failed(kind, errno);
        }
        ret
    }

    #[cold]
    fn request_failed(&self, kind: RequestKind, errno: Errno) {
        if errno != Errno::ENOTSUP {
            self.event(format_args!("a {} has failed: {errno}", kind.name()));
        }
    }

    /// Counts the beginning of an operation on the child in a row. Rows from [`CHILDREN`] on are ignored.
    #[inline]
    pub fn child_asked(&self, row: usize) {
        if let Some(child) = self.layout().and_then(|layout| layout.totals.children.get(row)) {
            child.begun.add(1);
        }
    }

    /// Counts the end of that operation, after `latency` nanoseconds.
    #[inline]
    pub fn child_answered(&self, row: usize, latency: u64) {
        if let Some(child) = self.layout().and_then(|layout| layout.totals.children.get(row)) {
            child.ended.add(1);
            child.time.add(latency);
        }
    }

    /// Shows a child in a row below [`CHILDREN`], or none.
    pub fn set_child(&self, row: usize, child: Option<ChildState<'_>>) {
        let Some(row) = self.layout().and_then(|layout| layout.children.get(row)) else { return };
        let child = child.unwrap_or(ChildState { node: "", state: "", missing_bytes: 0 });
        row.node.set(&Line::new(child.node));
        row.missing_bytes.set(child.missing_bytes);
        row.state.set(&Line::new(child.state));
    }

    /// Records that the process has not run for so many nanoseconds, up to now.
    pub fn add_pause(&self, length: u64) {
        self.layout()
            .and_then(|layout| layout.delays_at(clock::now()))
            .map(|delays| delays.process.add(length));
    }

    /// Replaces the slow operations, or else the fast ones, with the first [`SLOW_OPERATIONS`] of these.
    pub fn set_operations<'a>(
        &self,
        are_slow: bool,
        mut operations: impl Iterator<Item = SlowOperation<'a>>,
    ) {
        let list = |osds: &[u32]| Line::new(osds.iter().map(u32::to_string).collect::<Vec<_>>().join(","));
        for row in
            self.layout().into_iter().flat_map(|layout| if are_slow { &layout.slow } else { &layout.fast })
        {
            row.seen.set(0);
            let Some(operation) = operations.next() else { continue };
            row.latency.set(operation.latency);
            row.kind.set(&Line::new(operation.kind));
            row.object.set(&Line::new(operation.object));
            row.group.set(&Line::new(operation.group));
            row.osds.set(&list(operation.osds));
            row.suspects.set(&list(operation.suspects));
            row.seen.set(operation.seen);
        }
    }

    /// Records a rare event; 240 bytes are kept. Does not block for long, so a library's callback may call
    /// this.
    #[cold]
    pub fn event(&self, text: impl Display) {
        if let Some(shared) = &self.0 {
            let line = Line::new(text);
            shared.recorder.lock().record(shared.page.layout(), &line);
        }
    }

    /// Logs the events that the log lacks, after an error of the driver's own making. Logs nothing if it has
    /// done so within the last minute.
    pub fn log_events(&self) {
        self.log(false);
    }

    /// As [`Stats::log_events`], after a panic, and so in any case.
    pub fn log_last_events(&self) {
        self.log(true);
    }

    #[cold]
    fn log(&self, is_urgent: bool) {
        let Some(shared) = &self.0 else { return };
        let lines = shared.recorder.lock().take_lines(shared.page.layout(), is_urgent);
        lines.iter().for_each(|line| qemu::report_info(line));
    }

    /// Prints an error behind the events that have led to it, and records it.
    pub fn error(&self, message: &str) {
        self.log_events();
        self.event(message);
        qemu::report_error(message);
    }

    /// As [`Stats::error`], for data that is lost or may be lost. The process then does not end with status
    /// 0: a close can't fail, and `qemu-img` ignores the result of its last flush.
    // DIVERGES: a loss of data changes the exit status. With the C drivers the status is 0.
    // Test: `rbd_close_after_a_refused_write_fails_the_exit_status`.
    pub fn loss(&self, message: &str) {
        self.error(message);
        qemu::fail_exit_status();
    }

    /// Prints a warning, and records it.
    pub fn warning(&self, message: &str) {
        self.event(message);
        qemu::report_warning(message);
    }

    /// Prints a line of information, and records it.
    pub fn info(&self, message: &str) {
        self.event(message);
        qemu::report_info(message);
    }
}
