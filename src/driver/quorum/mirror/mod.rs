// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The children of a node, and their roster and ledger under a mutex.
//!
//! All access to the ledger goes through this module. Locking the mutex first passes all reported failures to
//! the ledger, so no answer misses a failure that has happened. After each change the mirror updates the
//! atomics that let reads avoid the mutex, and wakes the resync.

mod children;
mod lag;
mod link;
mod replica;
mod vacancies;

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use vacancies::Vacancies;

pub use children::{Children, Removed};
pub(crate) use link::SEND_TIMEOUT;
pub(crate) use replica::{Delay, Replica, new_id};
pub(crate) use vacancies::Vacancy;

use super::ledger::{Caches, ChildId, Event, Flush, Ledger, Losses, Origin, Ranges, Rules, Stamp};
use super::options::{Options, ReadPattern};
use super::roster::{Change, Finding, Flaw, Kind, Role, Roster};
use super::superblock::{DATA_OFFSET, Foreign};
use crate::abi::QBR_REQ_FUA;
use crate::errno::Errno;
use crate::host::graph::{Child, FailedOp, Failure, Failures, GraphLocked, ImageId, QuorumNode};
use crate::host::qemu::{self, Bs};
use crate::host::stats::Stats;
use crate::host::{Mutex, clock};
use crate::range::ByteRange;

/// The time from a change to the round of the resync that it starts. It also limits the rate of messages
/// about a child that comes and goes.
pub(crate) const FIRST_DELAY: Duration = Duration::from_millis(100);

/// The children of a node, and what is known about them. Any thread.
#[derive(Debug)]
pub(crate) struct Mirror {
    options: Options,
    children: GraphLocked<Children>,
    state: Mutex<State>,
    failures: Arc<Failures>,
    /// Copies of [`Ledger::first_difference`] and [`Ledger::now`].
    first_difference: AtomicI64,
    now: AtomicU64,
    /// Whether a plain child is [`Role::Unread`].
    has_unread: AtomicBool,
    /// The length of the disk by the superblocks; negative for plain children.
    size: AtomicI64,
    /// Whether the open has ended, and the node has not been inactive since.
    is_loaded: AtomicBool,
    /// Whether the node is writable, but has not begun its session.
    is_observing: AtomicBool,
    /// Whether a round of the resync is scheduled or running.
    has_round: AtomicBool,
    node: QuorumNode,
    stats: Stats,
}

#[derive(Debug)]
struct State {
    ledger: Ledger,
    roster: Roster,
    vacancies: Vacancies,
    /// The child that a copy of the node is about to replace, and the image that it has until then.
    replacing: Option<(Child, ImageId)>,
    /// Whether a warning has reported a range without a source since the last successful flush.
    has_warned: bool,
}

/// The locked ledger, for questions.
#[derive(Debug)]
pub(crate) struct LedgerGuard<'a>(MutexGuard<'a, State>);

impl Deref for LedgerGuard<'_> {
    type Target = Ledger;

    fn deref(&self) -> &Ledger {
        &self.0.ledger
    }
}

impl Mirror {
    /// The mirror of the node `bs`, which has no children yet. Main loop.
    pub(crate) fn new(bs: Bs, options: Options, stats: Stats) -> Self {
        let ledger = Ledger::new(Rules {
            threshold: options.threshold,
            is_fifo: options.pattern == ReadPattern::Fifo,
        });
        Self {
            options,
            children: GraphLocked::default(),
            state: Mutex::new(State {
                ledger,
                roster: Roster::default(),
                vacancies: Vacancies::default(),
                replacing: None,
                has_warned: false,
            }),
            failures: Arc::default(),
            first_difference: AtomicI64::new(i64::MAX),
            now: AtomicU64::new(0),
            has_unread: AtomicBool::new(false),
            size: AtomicI64::new(-1),
            is_loaded: AtomicBool::new(false),
            is_observing: AtomicBool::new(false),
            has_round: AtomicBool::new(false),
            node: QuorumNode::register(bs),
            stats,
        }
    }

    #[inline]
    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    #[inline]
    pub(crate) fn stats(&self) -> &Stats {
        &self.stats
    }

    /// The node's timers.
    #[inline]
    pub(crate) fn node(&self) -> &QuorumNode {
        &self.node
    }

    #[inline]
    pub(crate) fn bs(&self) -> Bs {
        self.node.bs()
    }

    /// Whether probes and rounds of the resync may use the children.
    pub(crate) fn is_ready(&self) -> bool {
        !self.bs().is_inactive() && self.is_loaded.load(Ordering::Acquire)
    }

    pub(crate) fn set_loaded(&self, is_loaded: bool) {
        self.is_loaded.store(is_loaded, Ordering::Release);
    }

    /// Whether the node may write to its children.
    #[inline]
    pub(crate) fn may_write(&self) -> bool {
        self.bs().is_writable() && !self.is_observing()
    }

    /// Whether the node only reads its set, until the VM runs.
    #[inline]
    pub(crate) fn is_observing(&self) -> bool {
        self.is_observing.load(Ordering::Acquire)
    }

    /// No request may be in flight.
    pub(crate) fn set_observing(&self, is_observing: bool) {
        self.is_observing.store(is_observing, Ordering::Release);
    }

    /// How many children another session has claimed or written.
    pub(crate) fn taken_count(&self) -> usize {
        let is_taken = |replica: &&Replica| {
            matches!(self.role(replica.id).flaw(), Some(Flaw::Foreign(Foreign::Claimed | Foreign::Diverged)))
        };
        self.replicas().iter().filter(is_taken).count()
    }

    /// Whether another session has the set, or may have it: it has some children, and too few others work.
    pub(crate) fn has_rival(&self) -> bool {
        self.is_superseded() || (self.taken_count() > 0 && !self.has_quorum())
    }

    /// Why the operator's commands are refused, if the set is not this node's to change.
    pub(crate) fn command_refusal(&self) -> Option<&'static str> {
        if self.has_rival() {
            return Some("another VM has opened the set");
        }
        (self.has_superblocks() && self.bs().is_writable() && !self.is_ready())
            .then_some("the quorum only reads its members until the VM has started and has taken the set")
    }

    /// Whether as many children as the threshold work.
    pub(crate) fn has_quorum(&self) -> bool {
        self.catch_up();
        self.replicas().iter().filter(|replica| replica.works()).count() >= self.options.threshold
    }

    /// Whether the children are members of a set.
    #[inline]
    pub(crate) fn has_superblocks(&self) -> bool {
        self.size.load(Ordering::Acquire) >= 0
    }

    /// Makes the children members of a set whose disk has `size` bytes.
    pub(crate) fn set_size(&self, size: i64) {
        self.size.store(size, Ordering::Release);
    }

    /// The range that all children should have. That of a set may reach beyond the node's end, as it grows in
    /// chunks.
    #[inline]
    pub(crate) fn whole(&self) -> ByteRange {
        match self.size.load(Ordering::Acquire) {
            ..0 => self.bs().whole(),
            size => ByteRange::ALL.truncate(size),
        }
    }

    /// Where the disk's bytes begin on each child.
    #[inline]
    pub(crate) fn data_offset(&self) -> i64 {
        if self.has_superblocks() { DATA_OFFSET } else { 0 }
    }

    /// How many bytes of the disk a child can hold without growing.
    pub(crate) fn length_of(&self, replica: &Replica) -> i64 {
        replica.child.known_length().saturating_sub(self.data_offset()).max(0)
    }

    #[inline]
    pub(crate) fn children(&self) -> &GraphLocked<Children> {
        &self.children
    }

    /// The children. A child's index is that of its slot in a job.
    #[inline]
    pub(crate) fn replicas(&self) -> &[Replica] {
        self.children.get().replicas()
    }

    pub(crate) fn replica(&self, child: Child) -> Option<&Replica> {
        self.replicas().iter().find(|replica| replica.child == child)
    }

    /// The attached child that the ledger knows as `id`.
    pub(crate) fn replica_by_id(&self, id: ChildId) -> Option<&Replica> {
        self.replicas().iter().find(|replica| replica.id == id)
    }

    /// Whether a child is the way to a secondary of COLO, or is about to be.
    pub(crate) fn leads_to_secondary(&self, replica: &Replica) -> bool {
        let is_first = self.replicas().first().is_some_and(|first| first.id == replica.id);
        replica.is_secondary() || (!is_first && replica.child.is_replication())
    }

    /// Where operations report their failures.
    #[inline]
    pub(crate) fn failures(&self) -> &Arc<Failures> {
        &self.failures
    }

    /// Locks the ledger. Don't call the mirror while the guard lives.
    pub(crate) fn ledger(&self) -> LedgerGuard<'_> {
        LedgerGuard(self.lock())
    }

    /// Gives the ledger the failures that it has not seen.
    #[inline]
    pub(crate) fn catch_up(&self) {
        if self.failures.are_pending() {
            self.take_failures();
        }
    }

    /// See [`Ledger::now`].
    #[inline]
    pub(crate) fn now(&self) -> Stamp {
        self.catch_up();
        Stamp(self.now.load(Ordering::Acquire))
    }

    /// See [`Ledger::has_revised`]. `has_answered` gets the index of a child.
    #[inline]
    pub(crate) fn has_revised(&self, has_answered: impl Fn(usize) -> bool, began: Stamp) -> bool {
        self.now() > began && self.has_revised_any(&has_answered, began)
    }

    #[cold]
    fn has_revised_any(&self, has_answered: &dyn Fn(usize) -> bool, began: Stamp) -> bool {
        let answered = self.replicas().iter().enumerate().filter(|(index, _)| has_answered(*index));
        let children: Vec<ChildId> = answered.map(|(_, replica)| replica.id).collect();
        self.ledger().has_revised(&children, began)
    }

    /// Whether the children may differ in the range. The excess of a longer child lies beyond all requests,
    /// so it doesn't take them off the fast path.
    #[inline]
    pub(crate) fn may_differ(&self, range: ByteRange) -> bool {
        range.end() > self.first_difference.load(Ordering::Acquire)
    }

    /// See [`Ledger::end_write`].
    #[inline]
    pub(crate) fn end_write(&self, range: ByteRange, began: Stamp, failed: &[ChildId]) -> bool {
        let mut state = self.lock();
        if failed.is_empty() && state.ledger.end_healthy_write(range, began) {
            return true;
        }
        let has_succeeded = state.ledger.end_write(range, began, failed);
        self.publish(&mut state);
        has_succeeded
    }

    /// See [`Ledger::begin_flush`].
    #[inline]
    pub(crate) fn begin_flush(&self) -> Flush {
        let whole = self.whole();
        self.lock().ledger.begin_flush(whole)
    }

    /// See [`Ledger::begin_flush_of_members`].
    #[inline]
    pub(crate) fn begin_flush_of_members(&self) -> Flush {
        let whole = self.whole();
        self.lock().ledger.begin_flush_of_members(whole)
    }

    /// See [`Ledger::end_flush`].
    #[inline]
    pub(crate) fn end_flush(&self, flush: &Flush, failed: &[ChildId]) -> bool {
        let mut state = self.lock();
        if failed.is_empty() && state.ledger.end_healthy_flush(flush) {
            state.has_warned = false;
            return true;
        }
        let has_succeeded = state.ledger.end_flush(flush, failed);
        self.publish(&mut state);
        state.has_warned &= !has_succeeded;
        has_succeeded
    }

    /// See [`Ledger::begin_child_flush`].
    pub(crate) fn begin_child_flush(&self) -> Flush {
        self.lock().ledger.begin_child_flush()
    }

    /// See [`Ledger::end_child_flush`].
    pub(crate) fn end_child_flush(&self, child: ChildId, flush: &Flush) {
        self.change(|state| state.ledger.end_child_flush(child, flush));
    }

    /// Gives the ledger an event.
    pub(crate) fn apply(&self, event: Event<'_>) {
        self.change(|state| self.record(&mut state.ledger, event));
    }

    /// Gives the locked ledger an event, and the flight recorder, too.
    fn record(&self, ledger: &mut Ledger, event: Event<'_>) {
        if let Some((child, what)) = event.describe() {
            let name = self.replica_by_id(child).map_or("a detached child", |replica| &replica.name);
            self.stats.event(format_args!("{name} {what}"));
        }
        ledger.apply(event);
    }

    /// Gives the ledger several events, which may depend on its answers.
    pub(crate) fn edit<T>(&self, edit: impl FnOnce(&mut Ledger) -> T) -> T {
        self.change(|state| edit(&mut state.ledger))
    }

    pub(crate) fn kind(&self) -> Kind {
        self.lock().roster.kind()
    }

    /// See [`Roster::decide`].
    pub(crate) fn decide(&self, kind: Kind) {
        let mut state = self.lock();
        state.roster.decide(kind);
        self.update_caches(&mut state);
        self.update_atomics(&state);
    }

    /// Takes all children out of use, as another process has opened the set. Returns whether that is news.
    pub(crate) fn supersede(&self) -> bool {
        self.change(|state| {
            let (is_news, began) = (!state.roster.is_superseded(), state.ledger.now());
            state.roster.supersede();
            self.replicas()
                .iter()
                .for_each(|replica| self.cast(state, replica.id, Change::Found(Finding::Nothing, began)));
            is_news
        })
    }

    pub(crate) fn is_superseded(&self) -> bool {
        self.lock().roster.is_superseded()
    }

    pub(crate) fn role(&self, child: ChildId) -> Role {
        self.lock().roster.role(child)
    }

    /// Why a child doesn't work: its last error, or what stands for its role.
    pub(crate) fn error(&self, child: ChildId) -> Option<Errno> {
        let State { ledger, roster, .. } = &*self.lock();
        ledger.error(child).or_else(|| roster.refusal(child).filter(|_| !ledger.works(child)))
    }

    /// Whether a plain child counts as a copy of the node, and has not been identified.
    #[inline]
    pub(crate) fn has_unread(&self) -> bool {
        self.has_unread.load(Ordering::Acquire)
    }

    /// Changes a child's role. Returns the role that it had.
    pub(crate) fn note(&self, child: ChildId, change: Change) -> Role {
        let mut state = self.lock();
        let old = state.roster.role(child);
        self.cast(&mut state, child, change);
        self.update_atomics(&state);
        // A child that has worked all along leaves nothing to do.
        if old != Role::Unread || !state.ledger.works(child) {
            self.wake_resync();
        }
        old
    }

    /// Gives the locked roster a change, and the ledger what follows from it.
    fn cast(&self, state: &mut State, child: ChildId, change: Change) {
        if let Some(event) = state.roster.apply(child, change, &state.ledger) {
            self.record(&mut state.ledger, event);
        }
    }

    /// Records that a child lacks a range, even if it was the last source.
    pub(crate) fn note_lack(&self, child: ChildId, range: ByteRange) {
        if !range.is_empty() {
            self.apply(Event::Lacks { child, ranges: &Ranges::from_iter([range]) });
        }
    }

    /// Makes the `late` member silent, if the `usable` ones can do without it. Returns whether they can.
    pub(crate) fn time_out(&self, late: &Replica, usable: &[ChildId], timeout: Duration) -> bool {
        self.change(|state| {
            let can = state.ledger.can_do_without(&[late.id], usable, self.whole());
            if can {
                let suspends = !late.is_silent() && late.count_timeout(timeout);
                self.record(&mut state.ledger, Event::TimedOut { child: late.id, suspends });
            }
            can
        })
    }

    /// Records the children with which the node was opened.
    pub(crate) fn note_open(&self) {
        let mut state = self.lock();
        for replica in self.replicas() {
            self.attach(&mut state, replica, Origin::Open, ByteRange::EMPTY);
        }
        self.update_atomics(&state);
    }

    /// Records a child that was added to the open node. The operator has announced it if it `is_blank`. In a
    /// set it lacks everything until it is identified. A plain child counts as a copy of the node, unless it
    /// is blank or was removed earlier.
    pub(crate) fn note_addition(&self, replica: &Replica, is_blank: bool) {
        self.change(|state| {
            let kind = state.roster.kind();
            let earlier = (kind != Kind::Set)
                .then(|| state.vacancies.note_addition(replica.id, &replica.key))
                .flatten();
            let origin = if is_blank || kind == Kind::Set {
                Origin::Blank
            } else {
                earlier.map_or(Origin::Copy, Origin::Returned)
            };
            self.attach(state, replica, origin, self.whole());
            earlier.into_iter().for_each(|child| self.record(&mut state.ledger, Event::Forgotten(child)));
            if is_blank {
                let plain = Change::Found(Finding::Plain, state.ledger.now());
                self.cast(state, replica.id, if kind == Kind::Plain { plain } else { Change::Announced });
            }
        });
    }

    fn attach(&self, state: &mut State, replica: &Replica, origin: Origin, whole: ByteRange) {
        self.record(&mut state.ledger, Event::Added { child: replica.id, origin, whole });
        self.cast(state, replica.id, Change::Attached);
        self.update_caches(state);
        if replica.child.is_replication() && state.roster.kind() != Kind::Set {
            self.cast(state, replica.id, Change::Found(Finding::Plain, state.ledger.now()));
        }
    }

    fn update_caches(&self, state: &mut State) {
        state.ledger.set_caches(match state.roster.kind() {
            Kind::Set => Caches::Kept,
            _ if self.replicas().iter().any(|replica| replica.child.is_replication()) => Caches::Trusted,
            _ => Caches::Doubted,
        });
        let hiding = self.replicas().iter().filter(|replica| replica.child.hides_crashes());
        state.ledger.set_hiding(hiding.map(|replica| replica.id).collect());
    }

    /// Records the removal of a child that has left the list. The ledger remembers a member, and the latest
    /// plain children. Main loop.
    pub(crate) fn note_removal(&self, replica: &Replica, is_member: bool) {
        let Replica { id, child, .. } = *replica;
        // A secondary may fail over, so it must not be resynced if it comes back.
        let may_return = !self.has_superblocks() && !replica.is_secondary() && !child.is_replication();
        let vacancy = may_return.then(|| Vacancy {
            id,
            key: child.filename(),
            name: child.name(),
            node: child.node_name(),
        });
        self.change(|state| {
            self.record(&mut state.ledger, Event::Removed(id));
            self.cast(state, id, Change::Removed);
            self.update_caches(state);
            let forgotten =
                vacancy.map_or((!is_member).then_some(id), |vacancy| state.vacancies.note_removal(vacancy));
            forgotten.into_iter().for_each(|child| self.record(&mut state.ledger, Event::Forgotten(child)));
        });
    }

    /// The removed children that are neither back nor replaced.
    pub(crate) fn vacancies(&self) -> Vec<Vacancy> {
        self.lock().vacancies.open().cloned().collect()
    }

    /// Stops waiting for the removed child whose node was called `node`. Returns whether there is one.
    pub(crate) fn close_vacancy(&self, node: &str) -> bool {
        self.change(|state| state.vacancies.close(node))
    }

    /// Records that a new image of this child is a copy of the whole node, if the child gets it before the
    /// ledger is next used. Any other new image is an overlay on the old one, or a copy of the old one, and
    /// lacks the same ranges.
    pub(crate) fn expect_copy(&self, child: Child) {
        self.change(|state| state.replacing = Some((child, child.image_id())));
    }

    /// Schedules a round of the resync, unless one is scheduled or running.
    pub(crate) fn wake_resync(&self) {
        if !self.has_round.swap(true, Ordering::SeqCst) {
            self.node.schedule_resync(FIRST_DELAY);
        }
    }

    /// Starts to identify the members that need it, and doesn't wait. Only in a request that holds no mutex.
    pub(crate) fn start_probe(&self) {
        if self.is_ready() && self.replicas().iter().any(Replica::needs_identification) {
            self.node.start_probe();
        }
    }

    /// Ends a round without scheduling another. The caller then has to look for work once more, which may
    /// have come meanwhile.
    pub(crate) fn end_rounds(&self) {
        self.has_round.swap(false, Ordering::SeqCst);
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state);
        self.publish(&mut state);
        result
    }

    #[inline]
    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if self.failures.are_pending() || state.replacing.is_some() {
            self.update(&mut state);
        }
        state
    }

    #[cold]
    fn take_failures(&self) {
        drop(self.lock());
    }

    /// Gives the ledger what has happened without it.
    #[cold]
    fn update(&self, state: &mut State) {
        let replaced = state.replacing.take().and_then(|(child, image)| Some((self.replica(child)?, image)));
        let replaced = replaced.filter(|(replica, image)| replica.child.image_id() != *image);
        self.failures.take(|failures| {
            let events: Vec<Event<'_>> =
                failures.iter().filter_map(|failure| self.event_of(failure)).collect();
            if let Some((replica, _)) = replaced {
                // The failures of the old node are not those of the new one.
                let began = state.ledger.now();
                self.record(&mut state.ledger, Event::Replaced(replica.id));
                self.record(&mut state.ledger, Event::Readmitted(replica.id));
                self.cast(state, replica.id, Change::Found(Finding::Plain, began));
            }
            events.iter().for_each(|event| self.record(&mut state.ledger, *event));
            if replaced.is_some() || !events.is_empty() {
                self.publish(state);
            }
        });
    }

    /// What a failed operation means for the ledger.
    fn event_of(&self, failure: &Failure) -> Option<Event<'static>> {
        let Failure { child, op, range, flags, errno } = *failure;
        let replica = self.replica(child)?;
        replica.refresh_location();
        let is_expected = match op {
            // The replication node of a primary answers no read.
            FailedOp::Read => child.is_replication(),
            FailedOp::BlockStatus => child.is_replication() || !replica.is_remote(),
            FailedOp::Change => errno == Errno::ENOTSUP,
            FailedOp::Resize => errno == Errno::ENOTSUP || is_refusal(errno) || !replica.is_remote(),
            FailedOp::Flush => false,
        };
        if is_expected {
            return None;
        }
        replica.note_error(errno);
        replica.link.failed(clock::since_boot());
        if op == FailedOp::Read && range.offset() >= self.data_offset() {
            replica.note_unreadable(range.shift(self.data_offset().saturating_neg()));
        }
        // The adapter fails a change beyond the end of a short child, and the server never sees it.
        let is_unsent = op == FailedOp::Change && range.end() > child.known_length() && !child.may_grow();
        // The block layer makes a flush of FUA where a child lacks that flag.
        let has_flushed = op == FailedOp::Flush || (op == FailedOp::Change && flags & QBR_REQ_FUA != 0);
        // Linux drops the pages that it can't write back, also for lack of space, and reports that only once.
        let is_harmless = is_refusal(errno) && !(has_flushed && self.has_superblocks());
        let has_lost_cache = !is_harmless && !is_unsent && (has_flushed || replica.is_remote());
        Some(Event::Failed { child: replica.id, errno, has_lost_cache })
    }

    /// Updates the atomics, warns of losses, and wakes the resync. The caller holds the mutex.
    #[cold]
    fn publish(&self, state: &mut State) {
        self.update_atomics(state);
        self.warn_of_losses(state);
        self.wake_resync();
    }

    /// Warns at once, as the process may exit before the next round of the resync.
    fn warn_of_losses(&self, state: &mut State) {
        let Losses { ranges, children } = state.ledger.take_losses();
        if let Some(offset) = ranges.first_offset().filter(|_| !state.has_warned) {
            state.has_warned = true;
            // qemu-img and a VM that ends ignore the result of their last flush.
            qemu::fail_exit_status();
            self.stats.warning(&format!(
                "quorum node '{}': the last writes to {} bytes from offset {offset} on may be lost, as each \
                 child that had them has failed; if a server has crashed, scrub the children, and \
                 check the guest's file systems",
                self.bs().name(),
                ranges.bytes_within(ByteRange::ALL)
            ));
        }
        for Replica { name: child, .. } in children.into_iter().filter_map(|child| self.replica_by_id(child))
        {
            let name = self.bs().name();
            self.stats.warning(&format!(
                "quorum node '{name}': {child} has failed with more unflushed writes than the quorum \
                 records; if its server has crashed, overwrite it with \
                 'qom-set /quorum/{name} resync {child}'"
            ));
        }
    }

    fn update_atomics(&self, State { ledger, roster, .. }: &State) {
        debug_assert!(roster.agrees_with(ledger));
        self.replicas().iter().for_each(|replica| replica.publish(ledger, roster));
        let has_unread = self.replicas().iter().any(|replica| roster.role(replica.id) == Role::Unread);
        self.has_unread.store(has_unread && roster.kind() != Kind::Set, Ordering::Release);
        // A read that sees the new time must see the new state too.
        self.first_difference.store(ledger.first_difference(), Ordering::Release);
        self.now.store(ledger.now().0, Ordering::Release);
    }
}

/// Whether an error is the answer of a server that runs. Any other failure may be all that shows a restart.
/// `qemu-nbd` answers `EINVAL` beyond the end of its export, which is how a qcow2 image on it runs out of
/// space.
fn is_refusal(errno: Errno) -> bool {
    [Errno::ENOSPC, Errno::EDQUOT, Errno::EFBIG, Errno::EINVAL].contains(&errno)
}
