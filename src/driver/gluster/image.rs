// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! An open image as a node's requests and threads share it. It tells the [`Ledger`] what the client reports,
//! and makes single calls: a change, an fsync, a confirmation.

use std::sync::{Arc, MutexGuard};

use super::claim::Claim;
use super::copies::{Copy, Entry, Kind, attempt};
use super::ledger::{Actor, Chore, Event, Fault, Ledger, Mark, Step, Writing};
use super::read_ahead::ReadAhead;
use super::zeroes::Zerofills;
use crate::backend::gfapi::{File, SessionChange, Sessions, Source, SyncFailures};
use crate::errno::Errno;
use crate::host::stats::Stats;
use crate::host::{Kept, Mutex, Request, Room, RwLock, spawn_blocking};
use crate::iov::GuestIov;
use crate::range::{ByteRange, as_u64};

/// Whether a call that has succeeded counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(super) enum Effect {
    Certain,
    /// There was a fault meanwhile.
    InDoubt,
}

/// The image of a node.
#[derive(Debug)]
pub(super) struct Image {
    pub(super) file: Arc<File>,
    pub(super) kept: Kept<Entry>,
    pub(super) ahead: ReadAhead,
    /// Held during all calls for the claim. They block, so no coroutine takes it.
    pub(super) claim: Mutex<Claim>,
    state: Mutex<State>,
    zerofills: Zerofills,
    /// Held during the fsync of [`Image::commit`], so that the changes which end meanwhile share the next
    /// one.
    committing: RwLock<()>,
    /// Held during [`Image::confirm`].
    confirming: RwLock<()>,
    /// Shared by the fsyncs, and held alone during a resize. With shards an fsync can make the client cache
    /// the old length again, from which it would subtract a second time.
    pub(super) resizing: RwLock<()>,
    /// For messages.
    pub(super) path: String,
    pub(super) stats: Stats,
}

#[derive(Debug)]
struct State {
    ledger: Ledger,
    connections: Option<Connections>,
    /// Those that the ledger knows.
    failures: SyncFailures,
    /// The changes that have failed on top of a copy.
    attempts: Vec<Copy>,
    /// When the last warning was logged.
    warned: Option<Mark>,
}

#[derive(Debug, Clone)]
struct Connections {
    /// Those on which the locks and the unflushed changes rest.
    basis: Arc<Sessions>,
    last: Arc<Sessions>,
}

impl Image {
    pub(super) fn new(file: Arc<File>, keeps: bool, path: String, stats: Stats) -> Self {
        let (ledger, failures) = (Ledger::new(keeps), file.sync_failures());
        let state = State { ledger, connections: None, failures, attempts: Vec::new(), warned: None };
        Self {
            ahead: ReadAhead::new(Arc::clone(&file), stats.clone()),
            file,
            kept: Kept::default(),
            claim: Mutex::default(),
            state: Mutex::new(state),
            zerofills: Zerofills::default(),
            committing: RwLock::new(()),
            confirming: RwLock::new(()),
            resizing: RwLock::new(()),
            path,
            stats,
        }
    }

    /// Takes over from the image before a reopen.
    pub(super) fn inherit(&self, old: &Self, is_writable: bool) {
        let old = old.state();
        let mut state = self.state.lock();
        state.ledger = old.ledger.reopened(state.ledger.keeps(), is_writable);
        state.connections.clone_from(&old.connections);
    }

    /// Locks the state. An fsync or a close of another node may have failed at any time.
    #[inline]
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let failures = self.file.sync_failures();
        if let Some(errno) = failures.since(state.failures) {
            state.failures = failures;
            state.ledger.apply(Event::Fault(Fault::Sync, errno));
        }
        state
    }

    /// The ledger as it is now.
    #[inline]
    pub(super) fn ledger(&self) -> Ledger {
        self.state().ledger
    }

    /// Returns the ledger after the event.
    pub(super) fn apply(&self, event: Event) -> Ledger {
        let mut state = self.state();
        state.ledger.apply(event);
        state.ledger
    }

    /// Begins to put the locks into another form, if they need one. Returns the ledger before, and the form.
    pub(super) fn begin_hold(&self) -> Option<(Ledger, Writing)> {
        let mut state = self.state();
        let (before, writing) = (state.ledger, state.ledger.form()?);
        state.ledger.apply(Event::Holds(writing));
        drop(state);
        Some((before, writing))
    }

    /// The ledger, with the connections through which all calls so far have gone.
    #[inline]
    pub(super) async fn look(&self, rq: &Request) -> Result<Ledger, Errno> {
        Ok(self.observe(&self.file.connection().sessions(rq).await?))
    }

    /// As [`Image::look`], for callers that may block.
    pub(super) fn wait_and_look(&self) -> Result<Ledger, Errno> {
        Ok(self.observe(&self.file.connection().wait_for_sessions()?))
    }

    #[inline]
    fn observe(&self, now: &Arc<Sessions>) -> Ledger {
        let mut state = self.state();
        let State { ledger, connections, .. } = &mut *state;
        let known =
            connections.get_or_insert_with(|| Connections { basis: Arc::clone(now), last: Arc::clone(now) });
        if now.number <= known.last.number {
            return *ledger;
        }
        let disconnected = Errno::from_code(libc::ENOTCONN);
        let event = match now.change_since(&known.basis) {
            SessionChange::Bricks => Event::LocksUnsure,
            SessionChange::Quorum => Event::Fault(Fault::Quorum, disconnected),
            SessionChange::Outage => Event::Fault(Fault::Outage, disconnected),
            SessionChange::Graph => Event::Fault(Fault::Switch, Errno::EIO),
        };
        known.last = Arc::clone(now);
        if event != Event::LocksUnsure {
            known.basis = Arc::clone(now);
        }
        ledger.apply(event);
        let ledger = *ledger;
        drop(state);
        // DIVERGES: an outage that meets writes without a copy is logged. The C driver continues silently.
        // Test: `outage_warns_of_the_writes_of_a_node_that_never_flushes`.
        if ledger.is_blind() {
            self.warn_once(
                ledger.mark(),
                "was out of reach. If the bricks have lost power, data written since the last successful \
                 flush may be lost",
            );
        }
        ledger
    }

    /// Logs a sentence about the image, unless the last one was logged at `mark` too.
    #[cold]
    pub(super) fn warn_once(&self, mark: Mark, predicate: &str) {
        if self.state.lock().warned.replace(mark) != Some(mark) {
            self.stats.warning(&format!("gluster: '{}' {predicate}", self.path));
        }
    }

    /// The connections of the last look.
    pub(super) fn sessions(&self) -> Option<Arc<Sessions>> {
        self.state.lock().connections.as_ref().map(|known| Arc::clone(&known.last))
    }

    /// Whether `sessions` are newer than those on which the locks and the unflushed changes rest.
    pub(super) fn is_beyond_basis(&self, sessions: &Sessions) -> bool {
        self.state.lock().connections.as_ref().is_some_and(|known| sessions.number > known.basis.number)
    }

    /// Records that the node has synced and has taken its locks since it saw `sessions`.
    pub(super) fn rest_on(&self, sessions: Arc<Sessions>) {
        if let Some(known) = &mut self.state.lock().connections
            && sessions.number > known.basis.number
        {
            known.basis = sessions;
        }
    }

    /// Sends a change once.
    pub(super) async fn send(
        &self,
        rq: &Request,
        kind: Kind,
        range: ByteRange,
        source: Source<'_>,
    ) -> Result<(), Errno> {
        let sent = match kind {
            Kind::Data => self.write(rq, range, source).await,
            Kind::Zeroes | Kind::Hole => {
                // After a fault the image may be a successor's, and the caller begins again.
                let mark = self.ledger().mark();
                let is_wanted = || self.ledger().is_current(mark);
                self.zerofills.write(rq, &self.file, range, kind == Kind::Hole, is_wanted).await
            }
            Kind::Discard => self.file.discard(rq, range).await,
        };
        self.ahead.invalidate(range);
        sent
    }

    /// Writes guest data that has to be durable, and returns whether it is so without an fsync.
    // DIVERGES: a write with FUA takes one round trip; with the C driver an fsync follows.
    // Test: `bricks_sync_a_write_with_fua_before_they_answer`.
    pub(super) async fn send_stable(
        &self,
        rq: &Request,
        range: ByteRange,
        iov: &GuestIov<'_>,
    ) -> Result<bool, Errno> {
        // Each resize is synced. But only an fsync syncs a growth by writes to shards.
        let ledger = self.ledger();
        let is_length_durable = ledger.length() == 0 && range.end() <= self.file.known_length();
        let doubts = self.file.doubts().filter(|_| is_length_durable && ledger.may_sync_in_write());
        let source = if doubts.is_some() { Source::Stable(iov) } else { Source::Guest(iov) };
        self.send(rq, Kind::Data, range, source).await?;
        Ok(doubts.is_some() && doubts == self.file.doubts())
    }

    async fn write(&self, rq: &Request, range: ByteRange, source: Source<'_>) -> Result<(), Errno> {
        let mut rest = range;
        // DIVERGES: a short write goes on, so the next call returns the real error; the C driver returns EIO.
        // Test: `short_writes_go_on_where_they_stopped`.
        while !rest.is_empty() {
            let done = self.file.pwritev(rq, source, range.len().saturating_sub(rest.len()), rest).await?;
            if !(1..=rest.bytes()).contains(&done) {
                return Err(Errno::EIO);
            }
            rest = rest.advance(done);
        }
        Ok(())
    }

    /// Begins a change, whose caller keeps a recovery out; `None` if another step comes first.
    #[inline]
    pub(super) fn begin(&self) -> Option<Mark> {
        let ledger = self.ledger();
        (ledger.step(Actor::Change) == Step::Go).then(|| ledger.mark())
    }

    /// Ends a change that began at `mark`, and acknowledges it if it has a copy in `room`, or needs none.
    /// Returns the ledger and whether the copies have grown by much; `None` if the change has to be repeated.
    ///
    /// # Errors
    /// That of `sent`.
    // DIVERGES: after a failed change the client's length is corrected. With the C driver the repeated write
    // doesn't grow a file with shards, and reads as zeroes later.
    // Test: `failed_update_of_the_size_is_repeated`.
    #[inline]
    pub(super) fn end(
        &self,
        mark: Mark,
        (kind, range): (Kind, ByteRange),
        room: Option<&Room<'_>>,
        sent: Result<(), Errno>,
    ) -> Result<Option<(Ledger, bool)>, Errno> {
        let mut state = self.state();
        let State { ledger, attempts, .. } = &mut *state;
        ledger.apply(Event::Changed(as_u64(range.len())));
        let entry = Entry::new(kind, ledger.mark().position);
        if sent.is_err() || !ledger.is_current(mark) {
            if let Some(room) = room.filter(|_| self.kept.overlaps(range)) {
                attempts.push(attempt(&entry, range, room.data.as_slice()));
            }
            // A dispersed set refuses each zerofill. A fault would make all other requests begin again.
            if let (Err(errno), Some(_)) = (sent, self.file.shard_size())
                && errno != Errno::ENOTSUP
            {
                ledger.apply(Event::Fault(Fault::Length, errno));
            }
            return sent.map(|()| None);
        }
        if kind != Kind::Discard && range.end() > self.file.known_length() {
            ledger.apply(Event::Grown(range.end()));
        }
        if room.is_some() || !ledger.keeps() {
            ledger.apply(Event::Acknowledged);
        }
        let is_memory_due = room.is_some_and(|room| self.kept.add(room, range, entry));
        Ok(Some((*ledger, is_memory_due)))
    }

    /// The changes that have failed on top of a copy.
    pub(super) fn attempts(&self) -> Vec<Copy> {
        self.state.lock().attempts.clone()
    }

    /// Calls fsync, and forgets the copies of the changes up to `mark` if it counts.
    pub(super) async fn sync(&self, rq: &Request, mark: Mark) -> Result<Effect, Errno> {
        let no_resize = self.resizing.read(rq).await?;
        self.kept.begin_flush();
        self.file.fsync(rq).await?;
        drop(no_resize);
        self.look(rq).await?;
        let mut state = self.state();
        if !state.ledger.would_count(mark) {
            return Ok(Effect::InDoubt);
        }
        state.ledger.apply(Event::Synced(mark));
        state.attempts.retain(|attempt| attempt.kind.position > mark.position);
        self.kept.forget(|entry| entry.position <= mark.position);
        drop(state);
        Ok(Effect::Certain)
    }

    /// Makes the changes up to `mark` durable, with an fsync that others may share.
    pub(super) async fn commit(&self, rq: &Request, mark: Mark) -> Result<Effect, Errno> {
        let _turn = self.committing.write(rq).await?;
        let ledger = self.ledger();
        if ledger.synced() >= mark.position {
            return Ok(Effect::Certain);
        }
        // Changes that queue up during an outage don't each wait for an fsync of their own.
        if !ledger.is_current(mark) {
            return Ok(Effect::InDoubt);
        }
        self.sync(rq, ledger.mark()).await
    }

    /// Waits until the client has sent the changes up to `mark`, and frees the memory of their copies.
    async fn confirm(self: &Arc<Self>, rq: &Request, mark: Mark) -> Result<Effect, Errno> {
        let _turn = self.confirming.write(rq).await?;
        if self.ledger().confirmed() >= mark.position {
            return Ok(Effect::Certain);
        }
        self.kept.begin_flush();
        let this = Arc::clone(self);
        let confirm = move || {
            this.file.length().map_err(|error| error.errno)?;
            this.wait_and_look()?;
            if this.apply(Event::Confirmed(mark)).confirmed() < mark.position {
                return Ok(Effect::InDoubt);
            }
            let is_due = |entry: &Entry| entry.position <= mark.position && !entry.is_condensed();
            this.kept.condense(is_due, |copy| copy.kind.condensed(copy.range, copy.data.as_slice()));
            Ok(Effect::Certain)
        };
        spawn_blocking(rq, confirm).await?
    }

    /// Does a chore that the ledger has asked for at `mark`.
    pub(super) async fn work(
        self: &Arc<Self>,
        rq: &Request,
        chore: Chore,
        mark: Mark,
    ) -> Result<Effect, Errno> {
        match chore {
            Chore::Confirm => self.confirm(rq, mark).await,
            Chore::Sync => self.commit_alone(rq, mark).await,
            Chore::SyncPatiently => {
                self.length(rq).await?;
                self.commit_alone(rq, mark).await
            }
        }
    }

    /// As [`Image::commit`], but no write with FUA waits for its turn behind it.
    async fn commit_alone(&self, rq: &Request, mark: Mark) -> Result<Effect, Errno> {
        if self.ledger().synced() >= mark.position {
            return Ok(Effect::Certain);
        }
        self.sync(rq, mark).await
    }

    /// The length of the file, once the client has sent the writes that it holds back.
    pub(super) async fn length(&self, rq: &Request) -> Result<i64, Errno> {
        let file = Arc::clone(&self.file);
        spawn_blocking(rq, move || file.length()).await?.map_err(|error| error.errno)
    }
}
