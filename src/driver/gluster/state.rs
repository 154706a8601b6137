// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What an open gluster node keeps.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::Arc;

use super::error::Error;
use super::options::Options;
use crate::backend::gfapi::File;
use crate::errno::{Errno, ToErrno};
use crate::host::{qemu, RwLock};

/// An open node. Shared by all requests, on whatever thread; a reopen makes a new one.
#[derive(Debug)]
pub struct Gluster {
    pub(super) file: Arc<File>,
    pub(super) options: Options,
    /// Bytes; requests must be multiples of it.
    pub(super) alignment: u32,
    /// `cache.no-flush`: FUA is ignored. QEMU 7.2 leaves that to the driver, and so do later versions for writes of zeroes.
    pub(super) no_flush: bool,
    /// Whether the last write had FUA. Discards and resizes have no such flag, and a guest without a write cache never flushes them. So
    /// the node syncs them while this is set.
    pub(super) is_write_through: AtomicBool,
    /// Who searches is alone here, so that a silent server keeps one thread per node; and so is who writes zeroes. Where the last hole
    /// that was found ended, and data began, in bytes; a hint, which may have become wrong.
    pub(super) data_after_hole: RwLock<i64>,
    /// Whether a loss of acknowledged writes was reported.
    is_loss_reported: AtomicBool,
}

/// What a node does after a loss, to be added to the report of it.
const NO_MORE_REQUESTS: &str = "; the node takes no more requests";

/// Reports that acknowledged writes may be lost.
fn report_loss(name: &str, options: &Options, work: &str, errno: Errno, consequence: &str) {
    qemu::report_error(&format!(
        "gluster node '{name}': {work} '{}' failed: {errno}. Data written since the last successful flush may be \
         lost{consequence}",
        options.path.to_string_lossy(),
    ));
}

impl Gluster {
    /// A node that has just been opened.
    pub(super) fn new(file: Arc<File>, options: Options, alignment: u32, no_flush: bool) -> Self {
        Self {
            file,
            options,
            alignment,
            no_flush,
            is_write_through: AtomicBool::new(false),
            data_after_hole: RwLock::new(-1),
            is_loss_reported: AtomicBool::new(false),
        }
    }

    /// Closes the file, and waits for what the client still had to write. Blocks. Where some of it got lost that is reported.
    pub fn close(self, name: impl FnOnce() -> String) {
        self.end(name, "");
    }

    /// As [`Gluster::close`], for a node whose place `new` has taken: where something got lost that is of no use either, as after a
    /// failed fsync.
    pub fn close_for(self, new: &Self, name: impl FnOnce() -> String) {
        new.file.inherit(&self.file);
        if let Some(errno) = self.end(name, NO_MORE_REQUESTS) {
            new.file.lose(errno);
            new.is_loss_reported.store(true, Ordering::Relaxed);
        }
    }

    /// Closes the file; the error if something got lost, by now or before.
    ///
    /// A question for the size on disk may still wait for its answer, and has the file open. Where all acknowledged changes
    /// are durable the file is left to it: nothing can get lost, and while a brick is away the answer may take long.
    fn end(self, name: impl FnOnce() -> String, consequence: &str) -> Option<Errno> {
        let Self { file, options, is_loss_reported, .. } = self;
        let lost = file.lost();
        // DIVERGES: an error of closing counts, as writes that the client held back failed; the C driver ignores it.
        let closed = if file.is_at_risk() { file.close() } else { Ok(()) };
        let errno = lost.or_else(|| Some(closed.err()?.errno()))?;
        if !is_loss_reported.into_inner() {
            report_loss(&name(), &options, "closing", errno, consequence);
        }
        Some(errno)
    }

    /// Reports a loss of acknowledged writes, once.
    pub(super) fn report_loss(&self, name: impl FnOnce() -> String, work: &str, errno: Errno) {
        if !self.is_loss_reported.swap(true, Ordering::Relaxed) {
            report_loss(&name(), &self.options, work, errno, NO_MORE_REQUESTS);
        }
    }

    /// What requests have to be multiples of, in bytes.
    #[must_use]
    pub fn alignment(&self) -> u32 {
        self.alignment
    }

    /// Whether a request may begin at `offset`.
    pub(super) fn is_aligned(&self, offset: i64) -> bool {
        offset.checked_rem(self.alignment.into()) == Some(0)
    }

    /// Refuses to go on after a loss.
    pub(super) fn check_usable(&self) -> Result<(), Error> {
        match self.file.lost() {
            None => Ok(()),
            Some(_) => Err(Error::Failed),
        }
    }
}
