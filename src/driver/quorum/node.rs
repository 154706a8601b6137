// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! An open quorum node: the layers, and one method for each of QEMU's callbacks.

use super::colo::Colo;
use super::commands::{self, Commands};
use super::error::Error;
use super::fanout::Fanout;
use super::mirror::{Children, Mirror, Removed};
use super::options::Options;
use super::records::Records;
use super::report::{self, Report};
use super::requests::{BlockStatus, Requests};
use super::resync::Resync;
use super::settings::Settings;
use crate::host::graph::{Child, ChildReport, GraphLocked, NewLength, Permissions};
use crate::host::qemu::Bs;
use crate::host::Request;
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// An open node. All requests share it, on any thread.
#[derive(Debug)]
pub struct Quorum {
    commands: Commands,
    resync: Resync,
    records: Records,
    colo: Colo,
    report: Report,
    /// Owns the layers below it.
    requests: Requests,
}

impl Quorum {
    /// The state of the node `bs`, which has no children yet. Main loop.
    #[must_use]
    pub fn new(bs: Bs, options: Options, settings: Settings) -> Self {
        Self {
            commands: Commands::default(),
            resync: Resync::default(),
            records: Records::default(),
            colo: Colo::default(),
            report: Report::default(),
            requests: Requests::new(Fanout::new(Mirror::new(bs, options), settings)),
        }
    }

    fn mirror(&self) -> &Mirror {
        self.requests.mirror()
    }

    /// The children, for the callbacks that attach and detach them.
    #[must_use]
    pub fn children(&self) -> &GraphLocked<Children> {
        self.mirror().children()
    }

    /// Ends the open, after all children were attached. Main loop.
    pub fn opened(&self) {
        self.mirror().note_open();
        self.mirror()
            .members()
            .iter()
            .for_each(|member| self.report.warn_of_reconnects(self.mirror(), member));
    }

    /// Stores what children have missed. Main loop, outside of coroutines; no request is in flight.
    pub fn close(&self) {
        self.records.store(self.mirror());
    }

    /// Waits for the round of the resync and for the abandoned operations in flight, before another process takes over the
    /// children, and stores what children have missed. Main loop, outside of coroutines.
    pub fn inactivate(&self) {
        let _drained = self.mirror().bs().drain();
        self.records.store(self.mirror());
    }

    /// The node's length in bytes. The first call on an active node loads the stored records.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold report a length.
    pub fn length(&self) -> Result<i64, Error> {
        let length = self.requests.length()?;
        let whole = ByteRange::ALL.truncate(length);
        if self.records.load(self.mirror(), whole) {
            self.report.announce_unknown(self.mirror(), whole);
        }
        Ok(length)
    }

    /// Reads a range.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold succeeded; `EIO` if no data is known to be right.
    #[inline]
    pub async fn read(&self, rq: &Request, iov: &GuestIov<'_>, range: ByteRange) -> Result<(), Error> {
        self.resync.note_guest();
        self.requests.read(rq, iov, range).await
    }

    /// Writes a range.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold succeeded.
    #[inline]
    pub async fn write(
        &self,
        rq: &Request,
        iov: &GuestIov<'_>,
        range: ByteRange,
        flags: u32,
    ) -> Result<(), Error> {
        self.resync.note_guest();
        self.requests.write(rq, iov, range, flags).await
    }

    /// Writes zeroes.
    ///
    /// # Errors
    /// As for [`Quorum::write`]. `ENOTSUP` if `flags` ask for fast zeroes and no child supports them.
    pub async fn write_zeroes(&self, rq: &Request, range: ByteRange, flags: u32) -> Result<(), Error> {
        self.resync.note_guest();
        self.requests.write_zeroes(rq, range, flags).await
    }

    /// Discards a range.
    ///
    /// # Errors
    /// As for [`Quorum::write`]. `ENOTSUP`, which the block layer ignores, if the discard could make the children differ.
    pub async fn discard(&self, rq: &Request, range: ByteRange) -> Result<(), Error> {
        self.resync.note_guest();
        self.requests.discard(rq, range).await
    }

    /// Makes everything that was acknowledged durable.
    ///
    /// # Errors
    /// As for [`Quorum::write`]. `EIO` if no child is known to have a write.
    #[inline]
    pub async fn flush(&self, rq: &Request) -> Result<(), Error> {
        self.requests.flush(rq).await
    }

    /// The block status of a range.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn block_status(
        &self,
        rq: &Request,
        mode: u32,
        range: ByteRange,
    ) -> Result<BlockStatus, Error> {
        self.requests.block_status(rq, mode, range).await
    }

    /// Resizes all children that have an image, or none.
    ///
    /// # Errors
    /// The error of the first child that failed, with the child's name.
    pub async fn truncate(&self, rq: &Request, length: NewLength) -> Result<(), Error> {
        self.requests.truncate(rq, length).await
    }

    /// The permissions that the node takes on a child, given the permissions of the node's parents.
    #[must_use]
    pub fn permissions(&self, child: Option<Child>, parents: Permissions) -> Permissions {
        // The block layer asks after a block job has replaced the child's node.
        if let Some(member) = child.and_then(|child| self.mirror().member(child)) {
            member.refresh_location();
            self.report.warn_of_reconnects(self.mirror(), member);
        }
        self.resync.permissions(self.mirror(), child, parents)
    }

    /// Checks that `node` may become a child, and returns the name for the child.
    ///
    /// # Errors
    /// If the quorum can't take another child, `node` is too short, or the operator has announced another node.
    pub fn name_for_another_child(&self, node: Bs) -> Result<String, Error> {
        self.commands.check_addition(self.mirror(), node)
    }

    /// Records a new child. It counts as in sync, unless the operator or a record says otherwise, and except beyond the node's end.
    pub fn child_added(&self, child: Child) {
        let mirror = self.mirror();
        let Some(member) = mirror.member(child) else { return };
        mirror.note_addition(member, self.commands.take_is_blank());
        self.requests.note_other_length(member, mirror.bs().known_length());
        self.requests.retry_fast_zeroes();
        self.records.load_own(mirror, member);
        self.colo.note_addition(member);
        self.resync.note_command();
        self.report.warn_of_reconnects(mirror, member);
    }

    /// Checks that `child` may be removed.
    ///
    /// # Errors
    /// If too few children would remain, the others lack some of its data, or it is not a child of this node.
    pub fn check_removal(&self, child: Child) -> Result<(), Error> {
        commands::check_removal(self.mirror(), child)
    }

    /// Records the removal of a child that has left the list and is about to be detached.
    pub fn child_removed(&self, Removed(member): &Removed) {
        self.colo.note_removal(member);
        self.report.announce_removal(self.mirror(), member);
        self.mirror().note_removal(member);
        self.resync.note_command();
    }

    /// Records that a copy of this node may replace the child's image. The block layer asks `.bdrv_recurse_can_replace` right
    /// before such a replacement.
    pub fn expect_copy(&self, child: Child) {
        self.mirror().expect_copy(child);
    }

    /// Starts COLO's replication on a primary.
    ///
    /// # Errors
    /// If a secondary lacks writes.
    pub fn start_replication(&self) -> Result<(), Error> {
        self.colo.start(self.mirror())
    }

    /// Checks that COLO may make a checkpoint.
    ///
    /// # Errors
    /// If a secondary has missed a write or a flush since the start, or was removed.
    pub fn check_replication(&self) -> Result<(), Error> {
        self.colo.check(self.mirror())
    }

    /// Stops COLO's replication.
    pub fn stop_replication(&self) {
        self.colo.stop();
    }

    /// One tick of the timer that looks for silent children. Main loop.
    pub fn watch(&self) {
        self.requests.fanout().tick();
    }

    /// Begins a round of the resync, and announces changes. Returns whether [`Quorum::resync`] has to follow. In a coroutine of the
    /// main loop.
    pub fn prepare_resync(&self) -> bool {
        let (mirror, fanout) = (self.mirror(), self.requests.fanout());
        let are_in_sync = self.report.announce_changes(mirror, self.resync.is_searching());
        if self.resync.prepare(fanout) {
            return true;
        }
        if are_in_sync {
            self.records.remove_obsolete(mirror);
        }
        self.resync.stop(fanout);
        if self.report.has_news(mirror) {
            mirror.wake_resync();
        }
        false
    }

    /// The rest of a round. In a coroutine of the node's event loop.
    pub async fn resync(&self, rq: &Request) {
        self.resync.run(rq, self.requests.fanout()).await;
    }

    /// The state of each child, for the monitor.
    #[must_use]
    pub fn report(&self) -> Vec<ChildReport> {
        report::status(self.mirror(), |member| self.resync.status(self.requests.fanout(), member))
    }

    /// Carries out a value of the property `resync`.
    ///
    /// # Errors
    /// If there is no such child, or the command doesn't fit the child's state.
    pub fn request_resync(&self, value: &str) -> Result<(), Error> {
        self.commands.resync(self.mirror(), value).inspect(|()| self.resync.note_command())
    }

    /// Sets the speed of the resync in bytes per second. With 0 the resync yields to the guest.
    ///
    /// # Errors
    /// If the speed is too low.
    pub fn set_resync_speed(&self, speed: u64) -> Result<(), Error> {
        self.resync.set_speed(speed)
    }
}
