// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Keeps the superblocks of an open node up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::burst::Burst;
use super::header;
use super::kept::{Content, repetition};
use super::lease::Lease;
use super::plain::Plain;
use crate::driver::quorum::fanout::Fanout;
use crate::driver::quorum::ledger::{ChildId, Event, Health, Ledger, Ranges, Stamp};
use crate::driver::quorum::mirror::{Mirror, Replica, SEND_TIMEOUT};
use crate::driver::quorum::roster::{Change, Finding, Flaw, Role};
use crate::driver::quorum::superblock::{
    Candidate, DATA_OFFSET, Damage, Foreign, Header, Membership, Standing, Uuid,
};
use crate::errno::Errno;
use crate::host::graph::{Job, NewLength, Op, QuorumEvent};
use crate::host::{Kept, KeptWrite, Mutex, RangeLock, Request, RwLock, clock, random};
use crate::invariant::OrBroken;
use crate::range::ByteRange;

/// The kept writes are flushed at this interval. A chunk loses its mark after one to two intervals without a
/// write.
const SWEEP: Duration = Duration::from_secs(5);

/// A request that waits for a silent member tries the other members again at this interval.
const RETRY: Duration = Duration::from_secs(1);

/// How many kept writes are sent again at once: as many as an NBD client sends.
const BATCH: usize = 16;

/// The superblocks of a node. Any thread.
#[derive(Debug)]
pub(crate) struct Metadata {
    /// Taken before the ledger's mutex.
    state: Mutex<State>,
    /// One write of a record, or one resize, at a time. Other writes with FUA have a read lock.
    pub(super) updates: RwLock<()>,
    /// One flush of members at a time: the ledger's last flush has to be the one that is acknowledged. Taken
    /// before the lock of `kept`, which is taken before `updates`.
    flushes: RwLock<()>,
    kept: Kept<Content>,
    lease: Lease,
    /// The children that are being identified, or get a record: a header must not change between its read and
    /// its judgement. Taken last. An identification takes no other lock, whose holder could wait for a silent
    /// member.
    busy_headers: RangeLock,
    /// The ranges that are being reconciled. Taken before the other locks.
    pub(super) votes: RangeLock,
    /// Whether too few members have done the last flush.
    has_flush_failed: AtomicBool,
    pub(super) plain: Plain,
    pub(super) headers: header::Reader,
    fanout: Fanout,
}

#[derive(Debug, Default)]
struct State {
    /// `None` for plain children.
    set: Option<Membership>,
    /// The names of the members that were removed, and of their nodes.
    removed: BTreeMap<ChildId, (String, String)>,
    /// The members that this session has claimed.
    claimed: BTreeSet<Uuid>,
    burst: Burst,
    since_sweep: Duration,
    /// Whether a warning has said that records can't be committed.
    is_stuck: bool,
}

/// A member, or a plain child, that is not attached and has not been given up.
#[derive(Debug, Clone)]
pub(crate) struct Missing {
    pub(crate) id: ChildId,
    pub(crate) member: Option<Uuid>,
    /// The name that the child had, such as "children.0"; empty if it was missing at the open.
    pub(crate) name: String,
    /// The name of its last node, or else its UUID.
    pub(crate) node: String,
}

/// Keeps the chunks of a write marked until it is dropped.
#[derive(Debug)]
pub(crate) struct Intent<'a>(&'a Metadata, ByteRange);

impl Drop for Intent<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.with_set(|set| set.end_write(self.1));
    }
}

/// Why a flush has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlushFailure {
    /// Too few children have done it, or have stored the record.
    Children(Errno),
    /// Enough members have done it, but none has all data, so no superblock could say where the data is.
    NoCompleteMember,
    /// The driver has failed.
    Own(Errno),
}

/// What one request has tried after its failures.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    has_identified: bool,
}

/// Requests.
impl Metadata {
    pub(crate) fn new(fanout: Fanout) -> Self {
        Self {
            state: Mutex::default(),
            updates: RwLock::new(()),
            flushes: RwLock::new(()),
            kept: Kept::default(),
            lease: Lease::default(),
            busy_headers: RangeLock::default(),
            votes: RangeLock::default(),
            has_flush_failed: AtomicBool::new(false),
            plain: Plain::default(),
            headers: header::Reader::default(),
            fanout,
        }
    }

    #[inline]
    pub(crate) fn fanout(&self) -> &Fanout {
        &self.fanout
    }

    #[inline]
    pub(crate) fn mirror(&self) -> &Mirror {
        self.fanout.mirror()
    }

    #[inline]
    pub(crate) fn kept(&self) -> &Kept<Content> {
        &self.kept
    }

    /// Waits until the superblocks mark the chunks of a write to members.
    // DIVERGES: children may have a superblock with a write-intent bitmap; the C driver takes all children
    // for equal at each open. Test: `member_that_had_dropped_out_is_stale_after_a_crash`.
    #[inline]
    pub(crate) async fn mark(&self, rq: &Request, range: ByteRange) -> Result<Intent<'_>, Errno> {
        let is_marked = self.with_set(|set| {
            set.begin_write(range);
            set.is_marked(range)
        });
        let intent = Intent(self, range);
        if is_marked == Some(false) {
            self.write_marks(rq, range).await?;
        }
        self.renew_lease(rq).await;
        Ok(intent)
    }

    #[cold]
    async fn write_marks(&self, rq: &Request, range: ByteRange) -> Result<(), Errno> {
        self.mirror().wake_resync();
        let mut retries = Retries::default();
        loop {
            let began = self.mirror().now();
            match self.update_marks(rq, range).await {
                Err(_) if self.has_stand_in(rq, began, &mut retries).await => {}
                result => return result,
            }
        }
    }

    async fn update_marks(&self, rq: &Request, range: ByteRange) -> Result<(), Errno> {
        // A shrink ends the wait, as no record marks anything beyond the end.
        let is_marked = |set: &mut Membership| {
            set.is_marked(range.truncate(set.whole().end().saturating_sub(range.offset())))
        };
        while self.with_set(is_marked) == Some(false) {
            let _updating = self.updates.write(rq).await?;
            // The holder before this one has marked all writes that were waiting.
            if self.with_set(is_marked) == Some(false) {
                let width = self.state.lock().burst.width(clock::now());
                self.with_set(|set| set.widen_marks(width));
                self.update(rq).await?;
                let busy_chunks = self.with_set(|set| set.busy_chunks()).unwrap_or(0);
                self.state.lock().burst.note_record(width, busy_chunks, clock::now());
            }
        }
        Ok(())
    }

    /// Ends a burst of writes, unless the flush is the node's own, for the memory of the kept writes.
    #[inline]
    pub(crate) fn note_flush(&self) {
        if self.mirror().has_superblocks() && !self.kept.is_flush_due() {
            self.state.lock().burst.note_flush();
        }
    }

    /// One attempt to make all acknowledged writes durable, and to record which members have them.
    #[inline]
    pub(crate) async fn flush(&self, rq: &Request, event: Option<QuorumEvent>) -> Result<(), FlushFailure> {
        self.flush_unless(rq, event, || false).await
    }

    /// Like [`Metadata::flush`], but does nothing if that `is_needless` after the flushes of members that are
    /// in flight.
    #[inline]
    pub(crate) async fn flush_unless(
        &self,
        rq: &Request,
        event: Option<QuorumEvent>,
        is_needless: impl Fn() -> bool,
    ) -> Result<(), FlushFailure> {
        let mirror = self.mirror();
        if !mirror.has_superblocks() || !mirror.may_write() {
            let flush = mirror.begin_flush();
            let (failed, errno) = self.flush_children(rq, event).await?;
            return mirror.end_flush(&flush, &failed).then_some(()).ok_or(FlushFailure::Children(errno));
        }
        let _flushing = self.flushes.write(rq).await.map_err(FlushFailure::Own)?;
        if is_needless() {
            return Ok(());
        }
        // While flushes fail the kept writes pile up, and sending them before each flush would be wasted.
        if self.has_flush_failed.load(Ordering::Relaxed) && mirror.ledger().needs_kept_writes(mirror.whole())
        {
            let (failed, errno) = self.flush_children(rq, event).await?;
            self.check_enough(&failed, errno)?;
        }
        self.resend_alone(rq, mirror.whole()).await.map_err(FlushFailure::Own)?;
        let (covered, flush) = (self.kept.begin_flush(), mirror.begin_flush_of_members());
        let (mut failed, errno) = self.flush_children(rq, event).await?;
        let enough = self.check_enough(&failed, errno);
        if enough.is_ok() {
            // This also waits for writes with FUA, which may have got a server's only report of lost data.
            let _updating = self.updates.write(rq).await.map_err(FlushFailure::Own)?;
            let mut checked = Vec::new();
            loop {
                let stale = mirror.ledger().left_behind(&flush, &failed);
                if stale.iter().all(|child| checked.contains(child)) {
                    break;
                }
                self.check_survivors(rq, &stale).await.map_err(FlushFailure::Children)?;
                checked.extend(stale);
                // A member that has died since its flush must not become the only current one.
                for replica in mirror.replicas() {
                    if !replica.works() && !failed.contains(&replica.id) {
                        failed.push(replica.id);
                    }
                }
            }
        }
        if !mirror.end_flush(&flush, &failed) {
            return enough.and(Err(FlushFailure::NoCompleteMember));
        }
        self.settle(rq).await.map_err(FlushFailure::Children)?;
        // A member that has lost its data meanwhile has left the record, and may have been the only one.
        if self.ask(Membership::has_complete_member) == Some(false) {
            return Err(FlushFailure::NoCompleteMember);
        }
        self.kept.end_flush(covered);
        Ok(())
    }

    /// Flushes all children. Returns those that have failed, and their most frequent error.
    #[inline]
    async fn flush_children(
        &self,
        rq: &Request,
        event: Option<QuorumEvent>,
    ) -> Result<(Vec<ChildId>, Errno), FlushFailure> {
        let mut operations = self.fanout.slots().map_err(FlushFailure::Own)?;
        let job = Job { op: Op::Flush, range: ByteRange::EMPTY, event };
        self.fanout.run(rq, &mut operations, job, |_| true).await.map_err(FlushFailure::Own)?;
        let failed = self.fanout.failed_children(&operations);
        let errno = if failed.is_empty() { Errno::EIO } else { self.fanout.error_of(&operations) };
        Ok((failed, errno))
    }

    /// Checks that as many members as the threshold have done a flush.
    #[inline]
    fn check_enough(&self, failed: &[ChildId], errno: Errno) -> Result<(), FlushFailure> {
        let mirror = self.mirror();
        let are_enough = mirror.replicas().len().saturating_sub(failed.len()) >= mirror.options().threshold;
        self.has_flush_failed.store(!are_enough, Ordering::Relaxed);
        are_enough.then_some(()).ok_or(FlushFailure::Children(errno))
    }

    /// Before a current member that has `failed` becomes stale, checks that the other members can continue
    /// without it: they have to commit a record that changes nothing. One power cut may have hit all members
    /// between two answers, and any of them may be the one that returns. The caller holds `updates`.
    pub(super) async fn check_survivors(&self, rq: &Request, failed: &[ChildId]) -> Result<(), Errno> {
        if !failed.iter().any(|child| self.mirror().ledger().has_flushed_data(*child)) {
            return Ok(());
        }
        self.with_set(Membership::review);
        self.settle_alone(rq).await
    }

    /// Sends the kept writes again, if a read of the range needs them. What fails stays lacked.
    #[cold]
    pub(crate) async fn resend(&self, rq: &Request, range: ByteRange) -> Result<(), Errno> {
        let mirror = self.mirror();
        if !mirror.has_superblocks() || !mirror.may_write() || !mirror.ledger().needs_kept_writes(range) {
            return Ok(());
        }
        // A flush in flight would forget writes that are unflushed again.
        let _flushing = self.flushes.write(rq).await?;
        self.resend_alone(rq, range).await
    }

    /// Like [`Metadata::resend`], for a caller that holds `flushes`.
    #[inline]
    async fn resend_alone(&self, rq: &Request, range: ByteRange) -> Result<(), Errno> {
        let mirror = self.mirror();
        if !mirror.ledger().needs_kept_writes(range) {
            return Ok(());
        }
        let _alone = self.kept.exclude_changes(rq).await?;
        for batch in self.kept.newest().chunks(BATCH) {
            let missed = batch.iter().filter(|write| mirror.ledger().is_missed(write.range));
            let sent = rq.join_all(missed, async |rq, write| self.send(rq, write).await).await;
            // The caller's request fails for want of the data, with the members' error.
            if !sent.iter().all(|sent| *sent == Ok(true)) {
                break;
            }
        }
        mirror.apply(Event::Resent { kept: &self.kept.ranges(), whole: mirror.whole() });
        Ok(())
    }

    /// Repeats a write, and returns whether it has succeeded. It goes to all members: a failed write may have
    /// changed those that had it.
    async fn send(&self, rq: &Request, write: &KeptWrite<Content>) -> Result<bool, Errno> {
        let _intent = self.mark(rq, write.range).await?;
        let _writing = self.fanout.repairs().exclude(rq, write.range).await?;
        let (mut operations, began) = (self.fanout.slots()?, self.mirror().now());
        self.fanout.run(rq, &mut operations, repetition(write), |_| true).await?;
        Ok(self.mirror().end_write(write.range, began, &self.fanout.failed_children(&operations)))
    }

    /// Whether a request that has failed is worth another attempt. While a member is silent or cut off
    /// the request doesn't fail: it waits until that member answers, or enough other members work.
    #[cold]
    pub(crate) async fn has_stand_in(&self, rq: &Request, began: Stamp, retries: &mut Retries) -> bool {
        let mirror = self.mirror();
        let has_answered = || mirror.ledger().has_readmitted(began);
        while !self.has_returned(rq, retries).await {
            if !mirror.has_superblocks() || mirror.is_superseded() {
                return false;
            }
            // Look at the members first: one may answer at any time.
            let is_awaited = |replica: &Replica| {
                replica.is_silent() || replica.link.is_cut(clock::since_boot(), mirror.node().is_quiesced())
            };
            let is_hopeful = mirror.replicas().iter().any(is_awaited) || has_answered();
            if !is_hopeful || self.fanout.wait(rq, RETRY, has_answered).await.is_err() {
                return false;
            }
            retries.has_identified = false;
            if has_answered() {
                break;
            }
        }
        true
    }

    /// Once for each request, identifies the children that get no requests until then: the next probe may be
    /// a second away. Returns whether another attempt could succeed.
    #[cold]
    pub(crate) async fn has_returned(&self, rq: &Request, retries: &mut Retries) -> bool {
        let mirror = self.mirror();
        if std::mem::replace(&mut retries.has_identified, true) {
            return false;
        }
        mirror.catch_up();
        let failed = mirror.replicas().iter().filter(|replica| replica.needs_identification());
        let are_back = rq.join_all(failed, async |rq, replica| self.identify(rq, replica).await).await;
        // A probe may have identified members since the attempt began.
        if mirror.has_superblocks() { mirror.has_quorum() } else { are_back.contains(&true) }
    }

    /// Writes records until they say all that the ledger knows.
    pub(super) async fn settle(&self, rq: &Request) -> Result<(), Errno> {
        while self.ask(Membership::is_settled) == Some(false) {
            let _updating = self.updates.write(rq).await?;
            if self.ask(Membership::is_settled) == Some(false) {
                self.update(rq).await?;
            }
        }
        Ok(())
    }

    /// Like [`Metadata::settle`], for a caller that holds `updates`.
    pub(super) async fn settle_alone(&self, rq: &Request) -> Result<(), Errno> {
        while self.ask(Membership::is_settled) == Some(false) {
            self.update(rq).await?;
        }
        Ok(())
    }

    async fn update(&self, rq: &Request) -> Result<(), Errno> {
        let mirror = self.mirror();
        if !mirror.may_write() || !mirror.replicas().iter().all(|replica| replica.child.may_be_written()) {
            return Err(Errno::EPERM);
        }
        // An idle node can afford the round trip.
        if self.with_set(|set| set.has_marks()) == Some(false) || self.lease.has_expired() {
            self.confirm(rq).await;
        }
        let update = self.with_set(|set| {
            let (record, targets) = set.begin_update(&mirror.ledger());
            (record.encode(), targets)
        });
        let (bytes, targets) = update.ok_or(Errno::EINVAL)?;
        let replicas = targets.into_iter().filter_map(|child| mirror.replica_by_id(child));
        let results = rq.join_all(replicas, async |rq, replica| self.store(rq, replica, &bytes).await).await;
        let stored: Vec<ChildId> = results.into_iter().flatten().collect();
        let is_committed = self.with_set(|set| set.end_update(&stored)) == Some(true);
        let was_stuck = std::mem::replace(&mut self.state.lock().is_stuck, !is_committed);
        if is_committed {
            return Ok(());
        }
        if !was_stuck && mirror.is_ready() && !mirror.has_rival() {
            let name = mirror.bs().name();
            self.mirror().stats().warning(&format!(
                "quorum node '{name}': too few members can store their superblock, so writes and flushes \
                 fail; bring the others back; if they are lost for good, and no other VM has the set, give \
                 them up with 'qom-set /quorum/{name} resync lost:CHILD'"
            ));
        }
        let error = self.ask(|set, ledger| set.members().find_map(|(child, _)| ledger.error(child)));
        Err(error.flatten().unwrap_or(Errno::EIO))
    }

    /// Writes the current record to one member. Returns the member's id if it has stored the record.
    async fn store(&self, rq: &Request, replica: &Replica, record: &[u8]) -> Option<ChildId> {
        let _busy = self.busy_headers.lock(rq, replica.lock_range()).await.ok()?;
        let copy = self.ask(|set, ledger| set.spare_copy(replica.id, ledger))??;
        header::write_record(rq, &self.fanout, replica.id, copy, record).await.ok()?;
        self.with_set(|set| set.note_stored(replica.id)).map(|()| replica.id)
    }

    pub(super) fn with_set<T>(&self, change: impl FnOnce(&mut Membership) -> T) -> Option<T> {
        self.state.lock().set.as_mut().map(change)
    }

    pub(super) fn ask<T>(&self, question: impl FnOnce(&Membership, &Ledger) -> T) -> Option<T> {
        self.with_set(|set| question(set, &self.mirror().ledger()))
    }
}

/// The background, and the end of a session.
impl Metadata {
    /// Takes over the membership of a new session. `load` gets the old membership.
    pub(super) fn load(&self, load: impl FnOnce(Option<Membership>, &mut Ledger) -> Option<Membership>) {
        let mut state = self.state.lock();
        state.claimed.clear();
        state.set = self.mirror().edit(|ledger| load(state.set.take(), ledger));
    }

    /// Whether a later [`Metadata::upkeep`] may have something to write.
    pub(crate) fn needs_upkeep(&self) -> bool {
        self.mirror().may_write()
            && self.ask(|set, ledger| set.has_marks() || is_outdated(set, ledger)) == Some(true)
            || self.kept.has_memory()
    }

    /// Flushes the kept writes and records which members are in sync, also if the guest never flushes. Clears
    /// the marks of idle chunks.
    /// `elapsed` is the time since the last call. A failure leaves the work to a later call.
    pub(crate) async fn upkeep(&self, rq: &Request, elapsed: Duration) {
        if !self.mirror().has_superblocks() || !self.mirror().may_write() {
            return;
        }
        let is_due = {
            let since = &mut self.state.lock().since_sweep;
            *since = Some(since.saturating_add(elapsed)).filter(|since| *since < SWEEP).unwrap_or_default();
            since.is_zero() && !elapsed.is_zero()
        };
        // Only a newer record shows that a copy of a member is old, so a guest that keeps writing to marked
        // chunks gets one too.
        let sweeps =
            is_due && self.ask(|set, ledger| set.was_written() || set.can_clear(ledger)) == Some(true);
        if sweeps || (is_due && !self.kept.is_empty()) || self.ask(is_outdated) == Some(true) {
            let _flushed = self.flush(rq, None).await;
            self.with_set(|set| sweeps.then(|| set.review()));
            let _settled = self.settle(rq).await;
        }
        if is_due {
            self.with_set(Membership::forget_writes);
            self.kept.trim();
        }
    }

    /// Reads the claim of a member that works, which shows a failure of the member, or another session.
    pub(crate) async fn heartbeat(&self, rq: &Request, replica: &Replica) {
        let began = clock::since_boot();
        let claim = header::heartbeat(rq, &self.fanout, replica.id).await;
        if claim.is_some() {
            replica.link.answered(began);
            // The timeout was off if the server had stalled.
            replica.child.set_socket_options(SEND_TIMEOUT);
        }
        match claim {
            Some(claim) if Some(claim) == self.with_set(|set| set.session()) => self.lease.renew(began),
            Some(_) => self.confirm(rq).await,
            None => {}
        }
    }

    /// Confirms the session before a write, if the heartbeats have not done so: the process may have been
    /// frozen.
    #[inline]
    pub(crate) async fn renew_lease(&self, rq: &Request) {
        if self.lease.has_expired() {
            Box::pin(self.confirm(rq)).await;
        }
    }

    /// Takes all members out of use if another session has claimed one of them. Two sessions overwrite each
    /// other's records, so these can't show which session is the newer one. An earlier session's claim, or
    /// another set's, costs only its member, if the session keeps one.
    pub(crate) async fn confirm(&self, rq: &Request) {
        let (mirror, session) = (self.mirror(), self.with_set(|set| set.session()));
        if session.is_none() || !mirror.is_ready() || !mirror.may_write() {
            return;
        }
        let began = clock::since_boot();
        let claims = header::read_claims(rq, &self.fanout).await.unwrap_or_default();
        let (own, others): (Vec<_>, Vec<_>) =
            claims.into_iter().partition(|(_, (_, claim))| Some(*claim) == session);
        let rival = others.iter().find(|(_, (label, claim))| {
            own.is_empty() || self.with_set(|set| set.is_rival(*label, *claim)) == Some(true)
        });
        let Some(replica) = rival.and_then(|(child, _)| mirror.replica_by_id(*child)) else {
            if !own.is_empty() {
                self.lease.renew(began);
            }
            for (child, _) in others {
                // The disk was overwritten. It may have got a record since, so its identification would not
                // show its age.
                mirror.note(child, Change::Found(Finding::Nothing, mirror.now()));
                mirror.note_lack(child, mirror.whole());
            }
            return;
        };
        self.supersede(replica);
    }

    /// Ends all I/O, as the `member` shows that another session has the set.
    fn supersede(&self, replica: &Replica) {
        let mirror = self.mirror();
        mirror.set_loaded(false);
        if mirror.supersede() {
            mirror.stats().warning(&format!(
                "quorum node '{}': another process has opened the set, as {} shows, so all requests fail \
                 from now on; stop this VM, and check the file systems of the other one",
                mirror.bs().name(),
                replica.label()
            ));
        }
    }

    /// Writes the claim of this session to a member, and first its label if that is bad.
    pub(super) async fn claim(&self, rq: &Request, child: ChildId, has_bad_label: bool) -> Result<(), Errno> {
        let own = self.with_set(|set| Some((set.label_of(child)?, set.session()))).flatten();
        let (label, session) = own.filter(|_| !self.mirror().is_superseded()).ok_or(Errno::EINVAL)?;
        if has_bad_label {
            header::rewrite_label(rq, &self.fanout, child, label).await?;
        }
        let began = clock::since_boot();
        header::write_claim(rq, &self.fanout, child, label, session).await?;
        self.state.lock().claimed.insert(label.member);
        self.lease.renew(began);
        Ok(())
    }

    /// Ends the session, so that the next open has nothing to reconcile. After a failure that open finds the
    /// state of a crash.
    pub(crate) async fn close(&self, rq: &Request) {
        self.confirm(rq).await;
        // After the last record no member can drop out any more. So an ordinary one shows first which members
        // have died unnoticed.
        self.with_set(Membership::review);
        let _settled = self.settle(rq).await;
        let _flushed = self.flush(rq, None).await;
        self.with_set(Membership::close);
        let _settled = self.settle(rq).await;
        // If the node stays active, because its parents refuse the inactivation, the upkeep continues with
        // the session.
        self.with_set(Membership::review);
        self.mirror().wake_resync();
        if !self.kept.is_empty() {
            self.mirror().stats().warning(&format!(
                "quorum node '{}': too few members work to flush the last writes, {} bytes; they may be lost \
                 if QEMU closes the node",
                self.mirror().bs().name(),
                self.kept.ranges::<Ranges>().bytes_within(ByteRange::ALL)
            ));
        }
    }
}

/// Whether the record doesn't say which members are in sync.
fn is_outdated(set: &Membership, ledger: &Ledger) -> bool {
    let is_in_sync = |child| ledger.health(child, set.whole()) == Health::InSync;
    !set.is_settled(ledger) || set.members().any(|(child, _)| set.is_current(child) != is_in_sync(child))
}

/// Children that come and go.
impl Metadata {
    /// Reads the first bytes of a child that needs it, and lets the child work if it is what it should be.
    /// Returns whether the child works.
    pub(crate) async fn identify(&self, rq: &Request, replica: &Replica) -> bool {
        self.mirror().catch_up();
        if !replica.needs_identification() || self.mirror().is_superseded() {
            return replica.works();
        }
        // The identification of a plain child may read all children.
        let children = if self.mirror().has_superblocks() { replica.lock_range() } else { 0..u64::MAX };
        let Ok(_busy) = self.busy_headers.lock(rq, children).await else { return false };
        if replica.needs_identification() {
            let began = self.mirror().now();
            let finding = if self.mirror().has_superblocks() {
                self.find(rq, replica).await
            } else {
                self.plain.find(rq, &self.fanout, replica).await
            };
            self.note_finding(replica, finding.unwrap_or(Finding::Nothing), began);
            self.exclude_short_members();
        }
        replica.works()
    }

    /// Comes before a request to all children. An unread child counts as a copy of the node, so it should
    /// miss no request. The command that adds the child can't read it, and must not wait for a server.
    #[inline]
    pub(crate) async fn identify_unread(&self, rq: &Request) {
        if self.mirror().has_unread() {
            for replica in self.mirror().replicas() {
                if self.mirror().role(replica.id) == Role::Unread {
                    self.identify(rq, replica).await;
                }
            }
        }
    }

    /// Takes the members out of use that have returned while the disk grew. Their next identification makes
    /// them long enough.
    pub(super) fn exclude_short_members(&self) {
        let mirror = self.mirror();
        self.with_set(|_| {
            let is_short =
                |replica: &&Replica| replica.works() && mirror.length_of(replica) < mirror.whole().end();
            for replica in mirror.replicas().iter().filter(is_short) {
                mirror.note(replica.id, Change::Found(Finding::Nothing, mirror.now()));
            }
        });
    }

    /// What a child is to the set. Makes the child a member if the operator wants that.
    async fn find(&self, rq: &Request, replica: &Replica) -> Result<Finding, Errno> {
        let (mirror, child) = (self.mirror(), replica.id);
        let (_, candidate) =
            self.headers.read(rq, &self.fanout, |other| other.id == child).await?.pop().or_broken()?;
        let candidate = candidate?;
        let standing = self.with_set(|set| mirror.edit(|ledger| set.identify(&candidate, ledger)));
        let standing = standing.map(|standing| self.consider_claim(&candidate, standing));
        // The operator's word was for the disk of that time. The member itself may be back, or the others may
        // have failed since.
        let is_foreign = matches!(standing, Some(Standing::Foreign(_)));
        let is_free = match standing {
            Some(Standing::Foreign(Foreign::Diverged)) => mirror.has_quorum(),
            Some(Standing::Foreign(reason)) => !reason.may_be_in_use(),
            _ => false,
        };
        if is_free && matches!(mirror.role(child), Role::Joining(_)) && !self.is_needed(replica) {
            return self.join(rq, replica).await;
        }
        let claim = candidate.header.as_ref().ok().and_then(|header| header.claim);
        let has_bad_label = candidate.damage() == Some(Damage::Label);
        if !is_foreign && mirror.may_write() && (has_bad_label || claim != self.with_set(|set| set.session()))
        {
            self.claim(rq, child, has_bad_label).await?;
        }
        Ok(self.finding_of(replica, standing))
    }

    /// The standing of a child that a later session may be using.
    fn consider_claim(&self, candidate: &Candidate, standing: Standing) -> Standing {
        let Ok(Header { label, claim: Some(claim), record, .. }) = &candidate.header else { return standing };
        let state = self.state.lock();
        let is_in_use = match standing {
            // Any other member may have the claim of an open that has failed long ago.
            Standing::Member => state.claimed.contains(&label.member),
            Standing::Foreign(Foreign::Diverged) => record.as_ref().is_some_and(|record| !record.is_closed),
            Standing::Older | Standing::Foreign(_) => false,
        };
        if is_in_use && state.set.as_ref().is_some_and(|set| set.is_rival(*label, *claim)) {
            return Standing::Foreign(Foreign::Claimed);
        }
        standing
    }

    /// What follows from a child's standing; `None` if its header could not be read.
    pub(super) fn finding_of(&self, replica: &Replica, standing: Option<Standing>) -> Finding {
        if standing == Some(Standing::Older)
            && !self.mirror().bs().is_inactive()
            && !self.mirror().is_observing()
        {
            self.mirror().stats().warning(&format!(
                "quorum node '{}': {} is an older copy of a member, and gets all data again",
                self.mirror().bs().name(),
                replica.label()
            ));
        }
        standing.map_or(Finding::Nothing, Finding::from)
    }

    /// Ends an identification that `began` at that time. A member has to be long enough. Warns of each new
    /// flaw.
    pub(super) fn note_finding(&self, replica: &Replica, finding: Finding, began: Stamp) {
        let mirror = self.mirror();
        let is_short = finding == Finding::Member && !self.fit(replica);
        let finding = if is_short { Finding::Flaw(Flaw::Short) } else { finding };
        if finding == Finding::Flaw(Flaw::Labelled) && mirror.role(replica.id).flaw().is_none() {
            mirror.note_lack(replica.id, mirror.whole());
        }
        if finding == Finding::Member {
            // Otherwise a write of this session could reach the member in a later session, and overwrite
            // newer data.
            let has_timeout = replica.child.set_socket_options(SEND_TIMEOUT);
            replica.link.connected(has_timeout, clock::since_boot());
        } else if finding != Finding::Nothing {
            replica.link.connected(false, clock::since_boot());
        }
        let old = mirror.note(replica.id, Change::Found(finding, began));
        let Finding::Flaw(flaw) = finding else { return };
        if old.flaw() == Some(flaw) || mirror.is_superseded() {
            return;
        }
        let left = mirror.replicas().len().saturating_sub(mirror.taken_count());
        if left < mirror.options().threshold && mirror.has_rival() && mirror.may_write() {
            return self.supersede(replica);
        }
        let (name, node) = (mirror.bs().name(), replica.child.node_name());
        let problem = match flaw {
            Flaw::Foreign(Foreign::Claimed | Foreign::Diverged)
                if !mirror.may_write() || mirror.has_rival() =>
            {
                "was written by another process, and is not used; another VM may have the set".to_owned()
            }
            Flaw::Foreign(reason) if reason.may_be_in_use() => format!(
                "{reason}, and is neither read nor written; check its address, and which VM uses that disk"
            ),
            Flaw::Foreign(reason) => format!(
                "{reason}, and is neither read nor written; to overwrite it with the quorum's data, run \
                 'qom-set /quorum/{name} resync new:{node}'"
            ),
            Flaw::Short => format!(
                "has {} bytes and can't grow, but a member needs {}",
                replica.child.known_length(),
                mirror.whole().end().saturating_add(DATA_OFFSET)
            ),
            Flaw::Labelled => format!(
                "has a superblock, and is not used, as the other children have none; check all of them with \
                 'qemu-block-rs quorum examine'; to overwrite that child, remove it, run 'qom-set \
                 /quorum/{name} resync new:{node}', and add it"
            ),
        };
        mirror.stats().warning(&format!("quorum node '{name}': {} {problem}", replica.label()));
    }

    /// Makes a member long enough for the disk. Returns whether it is.
    fn fit(&self, replica: &Replica) -> bool {
        let bytes = self.mirror().whole().end().saturating_add(DATA_OFFSET);
        let length = NewLength { bytes, exact: false, preallocation: 0, flags: 0 };
        replica.child.known_length() >= bytes
            || (replica.child.may_grow() && replica.child.truncate(length).is_ok())
    }

    /// Gives a child the label of a new member.
    async fn join(&self, rq: &Request, replica: &Replica) -> Result<Finding, Errno> {
        let label = self.with_set(|set| random().map(|number| set.label_for(replica.id, Uuid(number))));
        let label =
            label.transpose()?.flatten().filter(|_| replica.child.may_be_written()).ok_or(Errno::EPERM)?;
        if !self.fit(replica) {
            return Ok(Finding::Flaw(Flaw::Short));
        }
        header::write_label(rq, &self.fanout, replica.id, label).await?;
        // Another child may have taken the last place meanwhile.
        let join = |set: &mut Membership| {
            set.has_room(Some(replica.id))
                .then(|| self.mirror().edit(|ledger| set.join(replica.id, label.member, ledger)))
        };
        self.with_set(join).flatten().ok_or(Errno::EPERM)?;
        self.claim(rq, replica.id, false).await?;
        Ok(Finding::Member)
    }

    /// Records the removal of a child. A member stays in the set, and is missing.
    pub(crate) fn note_removal(&self, replica: &Replica) {
        let names =
            self.seat(replica.id).map(|_| (replica.id, (replica.child.name(), replica.child.node_name())));
        self.mirror().note_removal(replica, names.is_some());
        self.state.lock().removed.extend(names);
    }

    /// Whether the set has room for a new member in the place of `child`.
    pub(crate) fn has_room(&self, child: Option<ChildId>) -> bool {
        self.with_set(|set| set.has_room(child)) == Some(true)
    }

    /// Takes a member out of the set, which may be missing.
    pub(crate) fn retire(&self, child: ChildId) -> Result<(), &'static str> {
        let retire = |set: &mut Membership| {
            set.member_of(child)
                .ok_or("that child is no member; name a missing member by the UUID that the status shows")?;
            set.members().find(|(other, _)| *other != child).ok_or("that is the last member")?;
            self.mirror().note(child, Change::Found(Finding::Nothing, self.mirror().now()));
            self.mirror().edit(|ledger| set.retire(child, ledger));
            Ok(())
        };
        self.with_set(retire).unwrap_or(Ok(()))
    }

    /// Whether a member has data that no other has, or is the only one that the superblocks call current.
    pub(crate) fn is_needed(&self, replica: &Replica) -> bool {
        let is_needed = |set: &Membership, ledger: &Ledger| {
            let mut others = self.mirror().replicas().iter().filter(|other| other.id != replica.id);
            let is_last = set.is_current(replica.id) && !others.any(|other| set.is_current(other.id));
            is_last || !ledger.irreplaceable(replica.id, set.whole()).is_empty()
        };
        self.ask(is_needed) == Some(true)
    }

    /// The member in whose place a child is, and whether the next open would know that it has all flushed
    /// data.
    pub(crate) fn seat(&self, child: ChildId) -> Option<(Uuid, bool)> {
        self.with_set(|set| Some((set.member_of(child)?, set.is_current(child)))).flatten()
    }

    /// How many members of the set are missing, or don't work.
    pub(crate) fn absent_count(&self) -> usize {
        self.ask(|set, ledger| set.members().filter(|(child, _)| !ledger.works(*child)).count()).unwrap_or(0)
    }

    /// The members, or the plain children, that the node waits for.
    pub(crate) fn missing(&self) -> Vec<Missing> {
        let (state, mirror) = (self.state.lock(), self.mirror());
        let Some(set) = &state.set else {
            let vacancies = mirror.vacancies().into_iter();
            return vacancies
                .map(|vacancy| Missing {
                    id: vacancy.id,
                    member: None,
                    name: vacancy.name,
                    node: vacancy.node,
                })
                .collect();
        };
        let missing = set.members().filter(|(child, _)| mirror.replica_by_id(*child).is_none());
        let describe = |(id, member): (ChildId, Uuid)| {
            let (name, node) =
                state.removed.get(&id).cloned().unwrap_or_else(|| (String::new(), member.to_string()));
            Missing { id, member: Some(member), name, node }
        };
        missing.map(describe).collect()
    }
}
