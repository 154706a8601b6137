// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Makes a client without our translator (see `translator.rs`) record that a brick has missed writes.
//!
//! Gluster's own translator delays that record until a file or shard has had no write for a second. Any other
//! change ends the delay, unless a write overlaps it. So while a brick is missing, one written byte of each
//! shard is allocated again: at each flush, and once a second. A client reconnects after three seconds.

use std::collections::BTreeMap;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::error::{Error, is_disconnected};
use super::graph::Graph;
use super::translator;
use super::volume::Volume;
use crate::errno::Errno;
use crate::host::{Mutex, Request, RwLock, qemu, spawn_blocking};
use crate::range::ByteRange;
use crate::sys::gfapi::{glfs_fallocate, glfs_fd};

/// The longest time between two looks at the bricks while a file is written.
const INTERVAL: Duration = Duration::from_secs(1);

/// The client's graph, unless it has no replicas or is known to record missed writes by itself.
fn unprotected_graph(volume: &Volume) -> Option<Arc<Graph>> {
    let graph = (volume.records_missed_writes.get() != Some(&true)).then(|| volume.graph());
    graph.filter(|graph| graph.replica_sets().next().is_some())
}

/// Whether a brick may be missing writes without a record. The first call for a replicated volume finds out
/// which translator the client has. Contacts no brick, but blocks while the volume changes.
pub(super) fn needs_record(volume: &Volume) -> bool {
    let Some(graph) = unprotected_graph(volume) else { return false };
    let states: Vec<String> = graph.replica_sets().map(|set| volume.private_state(&graph, set)).collect();
    if states.iter().any(String::is_empty) {
        return true;
    }
    let is_fixed = *volume.records_missed_writes.get_or_init(|| {
        let is_fixed = states.iter().all(|state| state.contains("\nrecords_missed_writes = 1\n"));
        if !is_fixed {
            qemu::report_warning(&format!(
                "gluster: a replicated volume is only partly protected against a brick that returns, as {}",
                translator::why_unused()
            ));
        }
        is_fixed
    });
    let sets = states.iter().map(|state| count_bricks(state));
    // Without a quorum nothing is written, and an allocation would wait behind the writes that are held back.
    !is_fixed && sets.clone().any(|(_, down)| down > 0) && sets.clone().all(|(up, down)| up >= down)
}

/// How many bricks of a replicate translator are connected, and how many are not.
fn count_bricks(state: &str) -> (usize, usize) {
    let bricks = state.lines().filter(|line| line.starts_with("child_up["));
    let up = bricks.clone().filter(|line| line.ends_with("= 1")).count();
    (up, bricks.count().saturating_sub(up))
}

/// The writes of one file that a brick may have missed.
#[derive(Debug)]
pub(super) struct Missed {
    fd: Descriptor,
    written: Mutex<Written>,
    /// Writes hold it shared, and an allocation exclusively.
    pause: RwLock<()>,
    /// Held from a look at the bricks until its allocations have ended.
    recording: RwLock<()>,
    /// The shortest length of the file since the last look. Held during an allocation, which would grow a
    /// truncated file again.
    shortest: Arc<Mutex<i64>>,
    has_warned: AtomicBool,
}

#[derive(Debug)]
struct Written {
    /// For each shard that was written since the last look, its lowest written offset in the file.
    offsets: BTreeMap<i64, i64>,
    last_look: Instant,
}

#[derive(Debug, Clone, Copy)]
struct Descriptor(NonNull<glfs_fd>);

// SAFETY: libgfapi takes a descriptor on any thread.
unsafe impl Send for Descriptor {}

impl Descriptor {
    /// # Safety
    /// The descriptor is valid.
    unsafe fn allocate_byte(self, volume: &Volume, offset: i64) -> Result<(), Error> {
        // SAFETY: the caller's promise.
        volume.call("glfs_fallocate", || unsafe { glfs_fallocate(self.0.as_ptr(), 0, offset, 1) }).map(drop)
    }
}

impl Missed {
    /// # Safety
    /// `fd` is valid during each call of [`Missed::write`] and [`Missed::record`].
    pub(super) unsafe fn new(fd: NonNull<glfs_fd>) -> Self {
        Self {
            fd: Descriptor(fd),
            written: Mutex::new(Written { offsets: BTreeMap::new(), last_look: Instant::now() }),
            pause: RwLock::new(()),
            recording: RwLock::new(()),
            shortest: Arc::new(Mutex::new(i64::MAX)),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Runs `write`, which returns how many bytes of `range` it has written. `shard_size` is the file's own.
    pub(super) async fn write(
        &self,
        request: &Request,
        connection: &Connection,
        range: ByteRange,
        shard_size: Option<i64>,
        write: impl Future<Output = Result<i64, Errno>>,
    ) -> Result<i64, Errno> {
        let Some(graph) = connection.volume().ok().and_then(unprotected_graph) else { return write.await };
        let guard = self.pause.read(request).await?;
        let done = write.await?;
        drop(guard);
        let end = range.offset().saturating_add(done.min(range.bytes()));
        if self.add(range.offset(), end, shard_size.or_else(|| graph.shard_size()).unwrap_or(i64::MAX)) {
            self.record(request, connection).await?;
        }
        Ok(done)
    }

    /// Adds written bytes. Returns true if the caller has to look at the bricks.
    fn add(&self, mut offset: i64, end: i64, shard_size: i64) -> bool {
        let mut written = self.written.lock();
        while offset < end {
            let shard = offset.checked_div(shard_size).unwrap_or(0);
            written.offsets.entry(shard).and_modify(|lowest| *lowest = offset.min(*lowest)).or_insert(offset);
            offset = shard.saturating_add(1).saturating_mul(shard_size);
        }
        let is_due = written.last_look.elapsed() >= INTERVAL;
        if is_due {
            written.last_look = Instant::now();
        }
        is_due
    }

    /// If a brick is missing, makes the client record that for all completed writes. An fsync afterwards
    /// waits for the record, and makes it durable.
    // DIVERGES: without our translator a flush forces the record, which the C driver leaves to the client's
    // delay. Test: `fallback_survives_a_crash`.
    pub(super) async fn record(&self, request: &Request, connection: &Connection) -> Result<(), Errno> {
        if connection.volume().ok().and_then(unprotected_graph).is_none() {
            return Ok(());
        }
        let _recording = self.recording.write(request).await?;
        let (offsets, shared) = (self.take(), connection.share());
        let look = move || shared.volume().is_ok_and(needs_record);
        if offsets.is_empty() || !spawn_blocking(request, look).await? {
            return Ok(());
        }
        for offset in offsets.into_values() {
            let (fd, shortest, connection) = (self.fd, Arc::clone(&self.shortest), connection.share());
            let allocate = move || {
                let shortest = shortest.lock();
                if offset >= *shortest {
                    return Ok(());
                }
                // SAFETY: the descriptor is valid during `record`, and `block_on` keeps this future until the
                // call has ended.
                let allocated = unsafe { fd.allocate_byte(connection.volume()?, offset) };
                drop(shortest);
                allocated
            };
            let _pause = self.pause.write(request).await?;
            if let Err(error) = spawn_blocking(request, allocate).await? {
                self.warn(error.errno);
                break;
            }
        }
        Ok(())
    }

    fn take(&self) -> BTreeMap<i64, i64> {
        let mut shortest = self.shortest.lock();
        *shortest = i64::MAX;
        let offsets = std::mem::take(&mut self.written.lock().offsets);
        drop(shortest);
        offsets
    }

    /// The guest's write has succeeded, and the next fsync leaves the usual delayed record.
    fn warn(&self, errno: Errno) {
        if !is_disconnected(errno) && !self.has_warned.swap(true, Ordering::Relaxed) {
            qemu::report_warning(&format!(
                "gluster: a missing brick may destroy data when it returns, as fallocate has failed: {errno}"
            ));
        }
    }

    /// Forgets the bytes from `length` on, before a truncate. Blocks during an allocation.
    pub(super) fn truncate(&self, length: i64) {
        let mut shortest = self.shortest.lock();
        *shortest = length.min(*shortest);
        self.written.lock().offsets.retain(|_, offset| *offset < length);
        drop(shortest);
    }
}
