// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! An open quorum node: the layers, and one method for each of QEMU's callbacks.

use super::colo::Colo;
use super::commands::{self, Commands};
use super::error::Error;
use super::fanout::Fanout;
use super::metadata::{self, Metadata, Opening, Start};
use super::mirror::{Children, Mirror, Removed, Replica};
use super::options::{Action, Options, OptionsError, ReadPattern};
use super::probe::{self, Probes};
use super::report::{self, Report};
use super::requests::{self, BlockStatus, Requests};
use super::resync::Resync;
use super::roster::Kind;
use super::settings::Settings;
use crate::abi::QBR_REQ_FUA;
use crate::errno::Errno;
use crate::host::graph::{Child, ChildReport, GraphLocked, NewLength, Permissions, ScrubReport};
use crate::host::qemu::{self, Bs};
use crate::host::stats::Stats;
use crate::host::{Flags, HostError, Request};
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// What QEMU says of an image or a node that another user has.
const IN_USE: [&str; 3] = ["\" lock", "Failed to lock byte", "Permission conflict"];

/// An open node. All requests share it, on any thread.
#[derive(Debug)]
pub struct Quorum {
    commands: Commands,
    resync: Resync,
    probes: Probes,
    colo: Colo,
    report: Report,
    start: Start,
    /// Owns the layers below it.
    requests: Requests,
}

impl Quorum {
    /// The state of the node `bs`, which has no children yet. Main loop.
    #[must_use]
    pub fn new(bs: Bs, options: Options, settings: Settings, stats: Stats) -> Self {
        Self {
            commands: Commands::default(),
            resync: Resync::default(),
            probes: Probes::default(),
            colo: Colo::default(),
            report: Report::default(),
            start: Start::new(),
            requests: Requests::new(Metadata::new(Fanout::new(Mirror::new(bs, options, stats), settings))),
        }
    }

    fn mirror(&self) -> &Mirror {
        self.requests.mirror()
    }

    fn metadata(&self) -> &Metadata {
        self.requests.metadata()
    }

    /// The children, for the callbacks that attach and detach them.
    #[must_use]
    pub fn children(&self) -> &GraphLocked<Children> {
        self.mirror().children()
    }

    /// Ends the open, after all children were attached but the `unopened` ones, which a set may do without.
    /// Main loop, outside of coroutines.
    ///
    /// # Errors
    /// That of the first plain child that could not be opened. If plain children differ in their length. If
    /// the superblocks don't allow an open, or can't be written. If a member could hide a loss.
    // DIVERGES: a set is opened without the members that it can do without; the C driver fails if a child
    // can't be opened. Test: `two_of_three_start_without_any_one_member_which_rejoins_later`.
    pub fn open(&self, action: Option<Action>, unopened: Vec<(String, HostError)>) -> Result<(), Error> {
        let (mirror, node) = (self.mirror(), self.mirror().node());
        // A node that is opened for its properties only may be unable to read its children.
        let can_read = mirror.replicas().iter().all(|replica| replica.child.allow_reads());
        let is_declared = !can_read || (action.is_none() && self.requests.fanout().settings().is_plain);
        mirror.decide(if is_declared { Kind::Declared } else { Kind::Plain });
        mirror.note_open();
        self.mirror().set_loaded(is_declared && can_read);
        if action.is_some_and(|action| (action == Action::Examine) == mirror.bs().is_writable()) {
            return Err(Error::WrongMode);
        }
        let find = async |rq: &Request| metadata::find_members(self.metadata(), rq).await;
        let is_set =
            !is_declared && !mirror.replicas().is_empty() && (action.is_some() || node.run_in_open(find)?);
        let (threshold, children) = (mirror.options().threshold, mirror.replicas().len());
        for (name, error) in unopened {
            // Another VM runs on the set then. QEMU's error has no number that would tell.
            let is_in_use = IN_USE.iter().any(|words| error.to_string().contains(words));
            if !is_set || children < threshold || action.is_some() || is_in_use {
                return Err(Error::Child(error));
            }
            mirror.stats().warning(&format!(
                "quorum node '{}': {name} can't be opened, and is left out: {error}",
                mirror.bs().name()
            ));
            node.await_child(&name);
        }
        if mirror.options().needs_members && can_read && !is_set {
            return Err(OptionsError::NoMembers.into());
        }
        if is_set {
            for replica in mirror.replicas().iter().filter(|_| action.is_none()) {
                commands::check_member(mirror, replica.child)?;
            }
            mirror.set_size(0);
            node.guard_migrations();
            // The locks on the images come before the superblocks are read.
            node.refresh_permissions().map_err(Error::Child)?;
            node.run_in_open(async |rq| match action {
                Some(action) => metadata::open(self.metadata(), rq, Opening::Action(action)).await,
                None => self.start.open(rq, self.metadata()).await,
            })?;
            self.announce_set();
            node.schedule_probe(probe::INTERVAL);
        } else {
            self.requests.check_lengths()?;
        }
        mirror.replicas().iter().for_each(|replica| self.report.warn_of_hidden_losses(mirror, replica));
        self.publish();
        Ok(())
    }

    /// Shows the states of the children in the node's statistics. Main loop.
    fn publish(&self) {
        report::publish(self.mirror(), &self.report());
    }

    /// Reads the superblocks again when the node becomes active, or compares the lengths of plain children
    /// again. In a coroutine.
    ///
    /// # Errors
    /// As for [`Quorum::open`].
    pub async fn activate(&self, rq: &Request) -> Result<(), Error> {
        if self.mirror().has_superblocks() {
            self.start.open(rq, self.metadata()).await
        } else {
            self.requests.check_lengths()
        }
    }

    /// Says at once that a set is degraded: a short-lived process never gets to a round of the resync.
    fn announce_set(&self) {
        if self.mirror().is_ready() {
            self.report.announce_changes(self.metadata(), false);
        }
    }

    /// Ends the session of a set, or warns of the plain children that are stale. Main loop, outside of
    /// coroutines; no request is in flight.
    pub fn close(&self) {
        self.requests.finish_backlog();
        self.end_session();
        if !self.metadata().kept().is_empty() {
            // qemu-img and a VM that ends ignore the result of their last flush.
            qemu::fail_exit_status();
        }
    }

    fn end_session(&self) {
        let mirror = self.mirror();
        if !mirror.may_write() {
            return;
        }
        if mirror.has_superblocks() {
            mirror.node().run(async |rq| self.metadata().close(rq).await);
        } else {
            report::warn_of_stale_children(mirror);
        }
    }

    /// Like [`Quorum::close`], before another process takes over the children. Waits for the round of the
    /// resync and for the abandoned operations in flight. Main loop, outside of coroutines.
    ///
    /// # Errors
    /// `EIO` if acknowledged writes can't be flushed: the other process would not get them. Also if another
    /// VM has the set: the next activation would take it from that VM.
    pub fn inactivate(&self) -> Result<(), Error> {
        let _drained = self.mirror().bs().drain();
        self.requests.drop_backlog();
        self.end_session();
        (self.metadata().kept().is_empty() && !self.mirror().has_rival())
            .then_some(())
            .ok_or(Errno::EIO.into())
    }

    /// The node's length in bytes.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold report a length.
    pub fn length(&self) -> Result<i64, Error> {
        self.requests.length()
    }

    /// The request flags that the node supports.
    #[must_use]
    pub fn flags(&self) -> Flags {
        let flags = self.children().get().flags();
        // Only a flush updates the superblocks, so the block layer has to make one of this flag.
        let hidden = if self.mirror().has_superblocks() { QBR_REQ_FUA } else { 0 };
        Flags { zero: flags.zero & !hidden, ..flags }
    }

    /// The way in for a request to all children.
    #[inline]
    async fn enter(&self, rq: &Request) -> &Requests {
        self.metadata().identify_unread(rq).await;
        &self.requests
    }

    /// Reads a range.
    ///
    /// # Errors
    /// The most frequent error of the children, if fewer than the threshold succeeded; `EIO` if no data is
    /// known to be right.
    #[inline]
    pub async fn read(&self, rq: &Request, iov: &GuestIov<'_>, range: ByteRange) -> Result<(), Error> {
        self.resync.note_guest();
        let observing = self.start.before_read(rq, self.metadata(), range).await?;
        // With `fifo` only a read that the other children have failed needs an unread child.
        let is_fifo = self.mirror().options().pattern == ReadPattern::Fifo;
        let requests = if is_fifo { &self.requests } else { self.enter(rq).await };
        requests.read(rq, iov, range).await?;
        if observing.is_some() {
            self.start.note_read(iov, range)?;
        }
        Ok(())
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
        self.start.before_change(rq, self.metadata()).await?;
        self.enter(rq).await.write(rq, iov, range, flags).await
    }

    /// Writes zeroes.
    ///
    /// # Errors
    /// As for [`Quorum::write`]. `ENOTSUP` if `flags` ask for fast zeroes and no child supports them.
    pub async fn write_zeroes(&self, rq: &Request, range: ByteRange, flags: u32) -> Result<(), Error> {
        self.resync.note_guest();
        self.start.before_change(rq, self.metadata()).await?;
        self.enter(rq).await.write_zeroes(rq, range, flags).await
    }

    /// Frees a range of members. Plain children ignore that, as nothing would make them equal after a crash.
    ///
    /// # Errors
    /// As for [`Quorum::write`].
    pub async fn discard(&self, rq: &Request, range: ByteRange) -> Result<(), Error> {
        if !self.mirror().has_superblocks() {
            return Ok(());
        }
        self.resync.note_guest();
        self.start.before_change(rq, self.metadata()).await?;
        requests::discard(&self.requests, rq, range).await
    }

    /// Makes everything that was acknowledged durable.
    ///
    /// # Errors
    /// As for [`Quorum::write`]. `EIO` if no child is known to have a write.
    #[inline]
    pub async fn flush(&self, rq: &Request) -> Result<(), Error> {
        let _observing = self.start.before_query(rq, self.metadata()).await?;
        self.enter(rq).await.flush(rq).await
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
        let _observing = self.start.before_query(rq, self.metadata()).await?;
        self.enter(rq).await.block_status(rq, mode, range).await
    }

    /// Resizes all children that have an image, or none.
    ///
    /// # Errors
    /// The error of the first child that failed, with the child's name.
    pub async fn truncate(&self, rq: &Request, length: NewLength) -> Result<(), Error> {
        self.start.before_change(rq, self.metadata()).await?;
        self.enter(rq).await.truncate(rq, length).await
    }

    /// The permissions that the node takes on a child, given the permissions of the node's parents.
    #[must_use]
    pub fn permissions(&self, child: Option<Child>, parents: Permissions) -> Permissions {
        // The block layer also asks when an inactivation has succeeded.
        if self.mirror().has_superblocks() && self.mirror().bs().is_inactive() {
            self.mirror().set_loaded(false);
        }
        // The block layer asks after a block job has replaced the child's node.
        if let Some(replica) = child.and_then(|child| self.mirror().replica(child)) {
            replica.refresh_location();
            self.report.warn_of_hidden_losses(self.mirror(), replica);
        }
        self.resync.permissions(self.mirror(), child, parents)
    }

    /// Checks that `node` may become a child, and returns the name for the child.
    ///
    /// # Errors
    /// If the quorum can't take another child, `node` is too short, or the operator has announced another
    /// node.
    pub fn name_for_another_child(&self, node: Bs) -> Result<String, Error> {
        self.commands.check_addition(self.mirror(), node)
    }

    /// Checks a child that was just attached, before it is recorded.
    ///
    /// # Errors
    /// If it would be a member that could hide a loss.
    pub fn check_attached(&self, child: Child) -> Result<(), Error> {
        if self.mirror().has_superblocks() { commands::check_member(self.mirror(), child) } else { Ok(()) }
    }

    /// Whether a child that could not be opened with the node may be added now. Main loop.
    #[must_use]
    pub fn wants_late_child(&self) -> bool {
        let mirror = self.mirror();
        if !mirror.is_ready() {
            return false;
        }
        // The operator has added these members, or has given them up.
        if self.metadata().missing().iter().all(|missing| !missing.name.is_empty()) {
            mirror.node().forget_children();
            return false;
        }
        // An addition drains the node, which would cost a silent member its connection.
        let may_delay = |replica: &Replica| replica.is_slow() || replica.is_silent();
        !mirror.node().is_quiesced() && !mirror.replicas().iter().any(may_delay)
    }

    /// Records a new child. In a set its superblock decides what it is. A plain child counts as equal to the
    /// others, unless the operator or its earlier removal says otherwise, and except beyond the node's end.
    pub fn child_added(&self, child: Child) {
        let (mirror, is_blank) = (self.mirror(), self.commands.take_is_blank());
        let Some(replica) = mirror.replica(child) else { return };
        mirror.note_addition(replica, is_blank);
        if !mirror.has_superblocks() {
            self.requests.note_other_length(replica, mirror.bs().known_length());
        }
        self.colo.note_addition(replica);
        self.resync.note_command();
        self.report.warn_of_hidden_losses(mirror, replica);
        self.publish();
    }

    /// Checks that `child` may be removed.
    ///
    /// # Errors
    /// If too few children would remain, the others lack some of its data, or it is not a child of this node.
    pub fn check_removal(&self, child: Child) -> Result<(), Error> {
        commands::check_removal(self.metadata(), child)
    }

    /// Records the removal of a child that has left the list and is about to be detached.
    pub fn child_removed(&self, Removed(replica): &Removed) {
        self.colo.note_removal(replica);
        self.report.announce_removal(self.metadata(), replica);
        self.metadata().note_removal(replica);
        self.resync.note_command();
        self.publish();
    }

    /// Whether a copy of this node may replace the child's image: not that of a member, as the copy has no
    /// superblock. The block layer asks `.bdrv_recurse_can_replace` right before such a replacement.
    #[must_use]
    pub fn accept_copy(&self, child: Child) -> bool {
        let is_plain = !self.mirror().has_superblocks();
        if is_plain {
            self.mirror().expect_copy(child);
        }
        is_plain
    }

    /// Starts COLO's replication on a primary.
    ///
    /// # Errors
    /// If a secondary lacks writes, or may be a member.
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
        // The round of the resync, which otherwise reports the states, may be waiting too.
        if self.requests.fanout().tick() && self.mirror().is_ready() {
            self.report.announce_changes(self.metadata(), self.resync.is_searching());
            self.publish();
        }
    }

    /// Probes the members, or compares what reads have left out. A probe of members that `is_periodic`
    /// schedules the next one. In a coroutine.
    pub async fn probe(&self, rq: &Request, is_periodic: bool) {
        if !is_periodic && self.requests.work_off_backlog(rq).await {
            if self.requests.has_backlog() {
                self.mirror().node().schedule_probe(probe::INTERVAL);
            }
            return;
        }
        if is_periodic {
            self.requests.resume_backlog();
        }
        if is_periodic && self.mirror().has_superblocks() {
            self.mirror().node().schedule_probe(probe::INTERVAL);
            self.requests.look_for_drain();
            self.start.poll(rq, self.metadata()).await;
        }
        self.probes.run(rq, self.metadata(), is_periodic).await;
    }

    /// Begins a round of the resync, and announces changes. Returns whether [`Quorum::resync`] has to follow.
    /// In a coroutine of the main loop.
    pub fn prepare_resync(&self) -> bool {
        let metadata = self.metadata();
        if metadata.mirror().is_ready() || !self.mirror().has_superblocks() {
            self.report.announce_changes(metadata, self.resync.is_searching());
        }
        self.publish();
        if self.resync.prepare(metadata) {
            return true;
        }
        self.resync.stop(metadata);
        if metadata.mirror().is_ready() && self.report.has_news(metadata) {
            self.mirror().wake_resync();
        }
        false
    }

    /// The rest of a round. In a coroutine of the node's event loop.
    pub async fn resync(&self, rq: &Request) {
        self.resync.run(rq, self.metadata()).await;
    }

    /// The state of each child, for the monitor.
    #[must_use]
    pub fn report(&self) -> Vec<ChildReport> {
        report::status(self.metadata(), |replica| self.resync.status(self.metadata(), replica))
    }

    /// Carries out a value of the property `resync`.
    ///
    /// # Errors
    /// If there is no such child, or the command doesn't fit the child's state.
    pub fn request_resync(&self, value: &str) -> Result<(), Error> {
        self.commands.resync(self.metadata(), value).inspect(|()| self.resync.note_command())
    }

    /// Carries out a value of the property `scrub`.
    ///
    /// # Errors
    /// If the value is unknown, or the node can't begin that scrub now.
    pub fn request_scrub(&self, value: &str) -> Result<(), Error> {
        self.resync.request_scrub(self.metadata(), value)
    }

    /// The state of the running or the last scrub, for the monitor.
    #[must_use]
    pub fn scrub_report(&self) -> ScrubReport {
        self.resync.scrub_report(self.mirror())
    }

    /// Sets the speed of the resync in bytes per second. With 0 the resync yields to the guest.
    ///
    /// # Errors
    /// If the speed is too low.
    pub fn set_resync_speed(&self, speed: u64) -> Result<(), Error> {
        self.resync.set_speed(speed)
    }
}
