// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Large writes that are acknowledged as soon as librados has copied their bytes ([`EarlyWrites`](super::early::EarlyWrites)). Another copy
//! would cost more than it gains. Any thread.
//!
//! Such a write counts as in flight until an OSD has answered it: it shares the write context, so nobody changes that before. Reads and
//! removals could overtake it, and so could writes of the same bytes, so they wait for it.

use std::sync::atomic::Ordering;

use super::change::Change;
use super::data::as_len;
use super::objects::is_noted;
use super::write_behind::LARGE;
use super::Image;
use crate::backend::rados::{Cluster, WriteOp};
use crate::driver::rbd::error::Error;
use crate::errno::Errno;
use crate::host::{qemu, Request};
use crate::iov::GuestIov;
use crate::range::ByteRange;

impl Image {
    /// Submits a large write that is one operation, and doesn't wait for its end. False if it can't be acknowledged yet.
    pub(super) fn write_early(&self, iov: &GuestIov<'_>, range: ByteRange) -> bool {
        self.cache.is_active() && self.try_write_early(iov, range).is_some()
    }

    fn try_write_early(&self, iov: &GuestIov<'_>, range: ByteRange) -> Option<()> {
        // Writes of whole objects can't be merged with others.
        if range.bytes() < LARGE && range.len() != as_len(self.object_size()) {
            return None;
        }
        let (object, span) = self.single(iov, range)?;
        let context = self.try_enter()?;
        let number = object.object;
        if range.end() > self.size() || self.cache.dirty.has(number) || self.is_guarded(&context, &object) {
            return None;
        }
        // Asked each time, as it may change while the image is open.
        if may_give_up(self.header().pool.cluster()) || !is_noted(&context, number) {
            return None;
        }
        let write = self.cache.begin_early(&object)?;
        let op = Change::Write(span).add_to(WriteOp::new().ok()?, &object, &self.data).ok()?;
        let share = context.share();
        let ended = move |result: Result<(), Errno>| {
            if let Err(errno) = result {
                write.lose(errno);
            }
            // Who waits for this write can take the write context.
            drop(share);
            drop(write);
        };
        self.submit_alone(&context, number, op, ended)?.ok()?;
        self.note_changed(number, true);
        Some(())
    }

    /// Waits for the early writes of a range, before something is done that could overtake them.
    pub(super) async fn wait_for_early(&self, rq: &Request, range: ByteRange) -> Result<(), Errno> {
        self.cache.early.wait(rq, self.near(range)).await
    }

    /// Waits for all early writes.
    ///
    /// # Errors
    /// As [`Image::check_early`].
    pub(super) async fn finish_early(&self, rq: &Request) -> Result<(), Error> {
        self.cache.early.wait(rq, |_| true).await?;
        self.check_early()?;
        if !self.cache.is_dirty() {
            self.cache.is_reported.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Fails if bytes of early writes are lost, and tells the user once.
    pub(super) fn check_early(&self) -> Result<(), Error> {
        let Some(loss) = self.cache.early.loss() else { return Ok(()) };
        let errno = self.header().check(loss.errno);
        if loss.is_new {
            qemu::report_error(&format!(
                "rbd image '{}': {} bytes of acknowledged writes are lost, as the cluster has refused them: {errno}",
                self.header().text(),
                loss.bytes
            ));
        }
        Err(errno.into())
    }
}

/// Whether librados gives an operation up that gets no answer.
pub(super) fn may_give_up(cluster: &Cluster) -> bool {
    let timeout = cluster.get(c"rados_osd_op_timeout").and_then(|value| value.into_string().ok());
    timeout.and_then(|value| value.parse().ok()) != Some(0.0)
}
