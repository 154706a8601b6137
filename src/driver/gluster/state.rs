// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The state of an open gluster node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::error::Error;
use super::options::Options;
use super::search::Searches;
use super::writer::Writer;
use crate::backend::gfapi::File;
use crate::errno::{Errno, ToErrno};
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

    /// As [`Gluster::close`], for a node that a reopen has replaced with `new`. If acknowledged writes may be
    /// lost, `new` becomes unusable, as after a failed fsync.
    pub fn close_for(self, new: &Self, name: impl FnOnce() -> String) {
        new.file.inherit(&self.file);
        new.set_shared(self.writer.is_shared());
        if let Some(errno) = self.end(name, NO_MORE_REQUESTS) {
            new.file.lose(errno);
            new.is_loss_reported.store(true, Ordering::Relaxed);
        }
    }

    /// Closes the file. Returns the error if acknowledged writes may have been lost, now or earlier.
    ///
    /// A thread that refreshes the size on disk may still hold the file open. If all acknowledged changes are
    /// durable, that thread closes the file later: nothing can be lost, and its call may take long while a
    /// brick is down.
    fn end(self, name: impl FnOnce() -> String, consequence: &str) -> Option<Errno> {
        let Self { file, writer, options, is_loss_reported, stats, .. } = self;
        drop(writer);
        file.record_version();
        let lost = file.lost();
        // DIVERGES: an error of closing counts as a loss, because it means that writes which the client held
        // back have failed. The C driver ignores the error.
        // Test: `a_reopen_that_loses_writes_with_the_old_file_is_a_failed_flush`.
        let closed = if file.is_at_risk() { file.close() } else { Ok(()) };
        let errno = lost.or_else(|| Some(closed.err()?.errno()))?;
        if !is_loss_reported.into_inner() {
            report_loss(&stats, &name(), &options, "closing", errno, consequence);
        }
        Some(errno)
    }

    /// Reports a loss of acknowledged writes, once.
    pub(super) fn report_loss(&self, name: impl FnOnce() -> String, work: &str, errno: Errno) {
        if !self.is_loss_reported.swap(true, Ordering::Relaxed) {
            report_loss(&self.stats, &name(), &self.options, work, errno, NO_MORE_REQUESTS);
        }
    }

    /// Says whether QEMU's permissions allow other writers from now on.
    pub fn set_shared(&self, is_shared: bool) {
        self.writer.set_shared(is_shared);
        // A backup may begin, for which no earlier hole counts.
        self.searches.forget();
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

    /// Fails once acknowledged writes may be lost.
    pub(super) fn check_usable(&self) -> Result<(), Error> {
        match self.file.lost() {
            None => Ok(()),
            Some(_) => Err(Error::Failed),
        }
    }
}
