// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The state of an open gluster node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::error::Error;
use super::ledger::{Actor, Step, Writing};
use super::options::Options;
use super::search::Searches;
use super::writer::Writer;
use crate::backend::gfapi::File;
use crate::errno::Errno;
use crate::host::stats::Stats;

/// The mode in which a node opens its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    /// Open for writing, too.
    pub writable: bool,
    /// Bypass the page caches (`cache.direct=on`).
    pub direct: bool,
    /// Never call fsync (`cache.no-flush=on`).
    pub no_flush: bool,
}

impl Access {
    /// The flags of `open(2)`.
    pub(super) fn flags(self) -> i32 {
        let mode = if self.writable { libc::O_RDWR } else { libc::O_RDONLY };
        if self.direct { mode | libc::O_DIRECT } else { mode }
    }
}

/// An open node. Requests on all threads share it; a reopen replaces it.
#[derive(Debug)]
pub struct Gluster {
    pub(super) file: Arc<File>,
    pub(super) writer: Writer,
    pub(super) options: Options,
    /// The request alignment, in bytes.
    pub(super) alignment: u32,
    pub(super) access: Access,
    /// Whether the last write had FUA. Discards have no FUA flag, and a guest without a write cache never
    /// flushes them. So the node syncs each discard while this is set.
    pub(super) is_write_through: AtomicBool,
    /// Whether QEMU has yet to ask for the length that the open has found.
    pub(super) is_just_opened: AtomicBool,
    pub(super) searches: Searches,
    /// How many writes of zeroes are in flight.
    pub(super) zero_requests: AtomicUsize,
    /// Whether a loss of acknowledged writes was reported.
    is_loss_reported: AtomicBool,
    pub(super) stats: Stats,
}

/// The end of the message about lost writes, if the node stays open.
const NO_MORE_REQUESTS: &str = "; the node takes no more requests";

/// Reports that acknowledged writes may be lost.
fn report_loss(stats: &Stats, name: &str, options: &Options, work: &str, errno: Errno, consequence: &str) {
    stats.set_state("writes lost");
    stats.loss(&format!(
        "gluster node '{name}': {work} '{}' failed: {errno}. Data written since the last successful flush \
         may be lost{consequence}",
        options.path.to_string_lossy(),
    ));
}

impl Gluster {
    /// A node that has just been opened.
    pub(super) fn new(
        file: Arc<File>,
        options: Options,
        alignment: u32,
        access: Access,
        stats: Stats,
    ) -> Self {
        let (keeps, path) =
            (access.writable && !access.no_flush, options.path.to_string_lossy().into_owned());
        Self {
            writer: Writer::new(Arc::clone(&file), keeps, path, stats.clone()),
            file,
            options,
            alignment,
            access,
            is_write_through: AtomicBool::new(false),
            is_just_opened: AtomicBool::new(true),
            searches: Searches::new(),
            zero_requests: AtomicUsize::new(0),
            is_loss_reported: AtomicBool::new(false),
            stats,
        }
    }

    /// Closes the file, and blocks until the client has written what it held back. Reports an error if
    /// acknowledged writes may be lost.
    pub fn close(self, name: impl FnOnce() -> String) {
        self.end(name, "");
    }

    /// As [`Gluster::close`], for a node that a reopen has replaced with `new`, which gets its claim. If
    /// acknowledged writes may be lost, `new` ends.
    pub fn close_for(self, new: &Self, name: impl FnOnce() -> String) {
        new.writer.inherit(&self.writer, new.access.writable);
        if let Some(errno) = self.end(name, NO_MORE_REQUESTS) {
            new.writer.lose(errno);
            new.is_loss_reported.store(true, Ordering::Relaxed);
        }
    }

    /// Closes the file. Returns the error if acknowledged writes may have been lost, now or earlier.
    ///
    /// Another thread may still hold the file open. If all acknowledged changes are durable, that thread
    /// closes the file later: nothing can be lost, and its call may take long while a brick is down.
    fn end(self, name: impl FnOnce() -> String, consequence: &str) -> Option<Errno> {
        let Self { file, writer, options, is_loss_reported, stats, .. } = self;
        let (failures, ledger) = (file.sync_failures(), writer.close());
        file.record_version();
        // DIVERGES: an error of closing counts as a loss, because it means that writes which the client held
        // back have failed. The C driver ignores the error.
        // Test: `a_reopen_that_loses_writes_with_the_old_file_is_a_failed_flush`.
        let failure = if ledger.is_at_risk() { file.close().since(failures) } else { None };
        let errno = ledger.loss().or(failure)?;
        if !is_loss_reported.into_inner() {
            report_loss(&stats, &name(), &options, "closing", errno, consequence);
        }
        Some(errno)
    }

    /// Reports once that the node has ended with a loss of acknowledged writes, if it has.
    pub(super) fn report_loss(&self, name: impl FnOnce() -> String, work: &str) {
        let ledger = self.writer.ledger();
        if let (Step::Fail(_), Some(errno)) = (ledger.step(Actor::Flush), ledger.loss())
            && !self.is_loss_reported.swap(true, Ordering::Relaxed)
        {
            report_loss(&self.stats, &name(), &self.options, work, errno, NO_MORE_REQUESTS);
        }
    }

    /// Claims the image if QEMU's new permissions need more than the node's claim. Blocks on the network.
    ///
    /// # Errors
    /// `EAGAIN` if another writer is in the way; the server's.
    pub fn check_perm(&self, writing: Writing) -> Result<(), Error> {
        self.writer.check_perm(writing).map_err(|source| Error::claim(&self.options, source))
    }

    /// Takes note of QEMU's new permissions. An inactive node gives up its claim before this call returns.
    /// `is_backing` says that the node is a backing file, and that QEMU allows no writer.
    pub fn set_perm(&self, writing: Writing, is_inactive: bool, is_backing: bool) {
        self.writer.ahead().set_backing(is_backing && !is_inactive);
        self.writer.set_perm(writing, is_inactive);
        // A backup may begin, for which no earlier hole counts.
        self.searches.forget();
    }

    /// Goes back to the permissions from before the last checks.
    pub fn abort_perm_update(&self) {
        self.writer.abort_perm_update();
    }

    /// The request alignment, in bytes.
    #[must_use]
    pub fn alignment(&self) -> u32 {
        self.alignment
    }

    /// Whether a request may begin at `offset`.
    pub(super) fn is_aligned(&self, offset: i64) -> bool {
        offset.checked_rem(self.alignment.into()) == Some(0)
    }

    /// Fails once the node has ended.
    #[inline]
    pub(super) fn check_usable(&self) -> Result<(), Error> {
        match self.writer.ledger().step(Actor::Flush) {
            Step::Fail(_) => Err(Error::Failed),
            _ => Ok(()),
        }
    }
}
