// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Keeping up with the image's header: reading it again, reopening the parents, and validating reads against
//! it. Source: RBD format document, sections 7.3 and 9.
//!
//! When another client removes the image or the snapshot that is read, a missing object is no hole. And an
//! OSD answers a read of a removed snapshot with the newest data, unless the object was written with another
//! snapshot since.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::cache::{Cache, WriteBack};
use super::chain::{
    Ancestry, Chain, PATIENCE, ParentLink, Parents, Revalidation, Sources, Walk, if_answered, read_start,
};
use super::state::{ExclusiveGuard, ImageState, Purpose, WriteContext};
use crate::driver::rbd::cluster::lookup::{Kind, Lookup};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::encryption::EncryptionError;
use crate::driver::rbd::error::{Error, is_object_or_pool_gone};
use crate::driver::rbd::format::calls::NO_SNAPSHOT;
use crate::driver::rbd::format::encryption::{PROBE_SIZE, Probe};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::header::{Snapshot, State};
use crate::driver::rbd::format::notify::Message;
use crate::driver::rbd::format::replies::Pairs;
use crate::driver::rbd::jobs::Job;
use crate::driver::rbd::owner::lock::{Event, State as Lock};
use crate::driver::rbd::refusal::{self, Access};
use crate::driver::rbd::restart::{Changed, Restart};
use crate::errno::{Errno, ToErrno};
use crate::host::{RangeLock, Request, SharedAnswer};

/// How long the other clients have to acknowledge `HeaderUpdate`, in milliseconds.
const NOTIFY_TIMEOUT: u64 = 5000;
/// How often the parents are opened while one names a removed image, as it does for a moment during its
/// flatten. This is no deadline, as an outage delays the flatten as well as the attempts.
const REOPEN_ATTEMPTS: u32 = 24;
/// The first pause between two attempts to reopen the parents. Each further pause is longer by as much, as an
/// attempt reads all headers of the chain. Together the pauses take 30 s.
const REOPEN_PAUSE: Duration = Duration::from_millis(100);
/// The reasons to read the header before a write. The watch is restored only after a refresh is required, so
/// the order matters to a reader who looks at one after the other.
const HEADER_IN_DOUBT: [Reason; 2] = [Reason::WatchLost, Reason::NeedsRefresh];

/// Brings the layers below up to date with the header.
#[derive(Debug)]
pub(super) struct Refresh {
    state: Arc<ImageState>,
    chain: Arc<Chain>,
    cache: Arc<Cache>,
    /// The last check that the image, or the snapshot, still exists.
    revalidation: Revalidation,
    /// Lets one request at a time reopen the parents.
    reopening: RangeLock,
    /// Whether a refresh under a shared guard has succeeded. The requests that share an answer have their
    /// guards at the same time, and so have the same write context.
    comparing: SharedAnswer,
    /// The same for [`Refresh::can_be_skipped`].
    skipping: SharedAnswer,
    /// How many attempts have failed since the parents were last current.
    failed_reopens: AtomicU32,
    /// Whether the last attempt has failed because a header names a deleted pool.
    needs_deleted_pool: AtomicBool,
    /// See [`Refresh::check_flatten`].
    is_garbled: AtomicBool,
    /// How many `HeaderUpdate` notifications of this client are in flight.
    notifying: AtomicU32,
    /// How often the header may have been changed by another client.
    announced: AtomicU64,
    /// How many of those changes the last successful refresh has covered.
    applied: AtomicU64,
}

impl Refresh {
    pub(super) fn new(state: Arc<ImageState>, chain: Arc<Chain>, cache: Arc<Cache>) -> Self {
        let revalidation = Revalidation::new(Instant::now());
        Self {
            state,
            chain,
            cache,
            revalidation,
            reopening: RangeLock::default(),
            comparing: SharedAnswer::default(),
            skipping: SharedAnswer::default(),
            failed_reopens: AtomicU32::new(0),
            needs_deleted_pool: AtomicBool::new(false),
            is_garbled: AtomicBool::new(false),
            notifying: AtomicU32::new(0),
            announced: AtomicU64::new(0),
            applied: AtomicU64::new(0),
        }
    }

    /// Records that another client may have changed the header, the lock and the object map. Any thread; does
    /// not block.
    pub(super) fn invalidate(&self) {
        self.announced.fetch_add(1, Ordering::AcqRel);
        self.doubt_header();
    }

    /// As [`Refresh::invalidate`], although no change was announced.
    pub(super) fn doubt_header(&self) {
        self.state.require_refresh();
        self.revalidation.expire();
        self.lock_changed();
    }

    /// Whether the header is current as far as notifications tell: the watch works, and a refresh has
    /// followed each announced change.
    pub(super) fn is_current(&self) -> bool {
        self.state.is_watched()
            && !self.state.header().readiness.has(Reason::WatchLost)
            && self.applied.load(Ordering::Acquire) == self.announced.load(Ordering::Acquire)
    }

    /// As [`Refresh::invalidate`], and has the worker read the header.
    pub(super) fn schedule(&self) {
        self.invalidate();
        self.state.owner().jobs.add(Job::Refresh);
    }

    /// Records that the exclusive lock may have another owner, and wakes the tasks that wait for it. Any
    /// thread; does not block.
    pub(super) fn lock_changed(&self) {
        self.state.owner().watcher.count_lock_notification();
        self.chain.drop_unlocked_map();
    }

    /// Requires a refresh unless this client owns the exclusive lock: the notification of a new size may have
    /// been lost.
    pub(super) fn doubt_size(&self) {
        if self.state.owner().lock.state() == Lock::Disabled || !self.state.is_lock_owner() {
            self.state.require_refresh();
        }
    }

    /// Refreshes if that is required, and blocks writes as far as that needs. The caller has no guard.
    ///
    /// # Errors
    /// As [`Refresh::refresh`].
    pub(super) async fn block_and_refresh(&self, rq: &Request) -> Result<(), Error> {
        let Some(mut guard) = self.block_unless_unchanged(rq).await? else { return Ok(()) };
        self.refresh_if_required(rq, &mut guard).await
    }

    /// Takes the exclusive guard for a refresh. That waits for the writes in flight, which may wait for
    /// another pool, and keeps all later writes out. So while writes are in flight this first tries to
    /// refresh beside them; `None` if that has succeeded. Without a watch each call needs a new look at
    /// the header. Concurrent calls share that look, which they can't under the exclusive guard.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(super) async fn block_unless_unchanged(
        &self,
        rq: &Request,
    ) -> Result<Option<ExclusiveGuard<'_>>, Errno> {
        let (context, readiness) = (self.state.context(), &self.state.header().readiness);
        if !readiness.has(Reason::WatchLost)
            && let Some(guard) = context.try_block_writes()
        {
            return Ok(Some(guard));
        }
        if self.is_ready_but_for_header() {
            let guard = context.shared(rq, Purpose::Write).await?;
            // After an error the refresh under the exclusive guard tries again, and reports its own.
            let is_unchanged = async || {
                !HEADER_IN_DOUBT.into_iter().any(|reason| readiness.has(reason))
                    || Box::pin(self.refresh_if_unchanged(rq, &guard)).await.unwrap_or(false)
            };
            if self.comparing.get(rq, is_unchanged).await? {
                return Ok(None);
            }
        }
        self.block_for_refresh(rq).await.map(Some)
    }

    /// Takes the exclusive guard. Without a watch this first requires a refresh, so that one refresh serves
    /// all callers that wait.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(super) async fn block_for_refresh(&self, rq: &Request) -> Result<ExclusiveGuard<'_>, Errno> {
        if self.state.header().readiness.has(Reason::WatchLost) {
            self.state.require_refresh();
        }
        self.state.context().block_writes(rq).await
    }

    /// Whether a write may go out once the header is found unchanged.
    fn is_ready_but_for_header(&self) -> bool {
        self.state.header().readiness.is_ready_but_for_any(HEADER_IN_DOUBT.into_iter())
    }

    /// Refreshes under a shared guard, if nothing has changed in the header but its metadata. Returns whether
    /// that is so.
    async fn refresh_if_unchanged(&self, rq: &Request, context: &WriteContext) -> Result<bool, Error> {
        let state = &self.state;
        let (required, announced) = (state.refreshes_required(), self.announced.load(Ordering::Acquire));
        let mut overrides = Pairs::new();
        let (header, snapshots) = self.read_header_and(rq, Some(&mut overrides)).await?;
        refusal::check_open(state.access(), &header)?;
        let op_features = state.header().op_features(rq, header.features).await?;
        let ancestry = self.chain.ancestry();
        let is_unchanged = context.is_up_to_date(&header, op_features)
            && header.size == state.header_size()
            && snapshots == *state.snapshots()
            && ancestry.has_link(state.data(), self.parent_link(&header, &snapshots).as_ref())
            && ancestry.parents.as_ref().is_none_or(|parents| !parents.is_outdated());
        if is_unchanged {
            state.stats().event("the header is read, and is unchanged");
            state.settings().set_image_overrides(overrides);
            self.applied.store(announced, Ordering::Release);
            // Only now: without the exclusive guard nothing else keeps writes out.
            state.waive_refresh(required);
        }
        Ok(is_unchanged)
    }

    /// # Errors
    /// As [`Refresh::refresh`].
    pub(super) async fn refresh_if_required(
        &self,
        rq: &Request,
        context: &mut WriteContext,
    ) -> Result<(), Error> {
        if self.state.header().readiness.has(Reason::NeedsRefresh) {
            self.refresh(rq, context).await?;
        }
        Ok(())
    }

    /// Reads the header, and applies it. After an error a refresh stays required.
    ///
    /// # Errors
    /// The librados error; a feature or a parent that can't be used.
    pub(super) async fn refresh(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        // The flag is cleared first: the answer may lack a change that is notified from here on.
        self.state.header().readiness.set(Reason::NeedsRefresh, false);
        let announced = self.announced.load(Ordering::Acquire);
        let length = self.state.owner().fence.length();
        self.apply_header(rq, context).await.inspect_err(|_| self.state.require_refresh())?;
        self.state.owner().fence.read_length(length);
        self.applied.store(announced, Ordering::Release);
        Ok(())
    }

    /// What the header says now, and its snapshots.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(super) async fn read_header(&self, rq: &Request) -> Result<(State, Vec<Snapshot>), Error> {
        self.read_header_and(rq, None).await
    }

    async fn read_header_and(
        &self,
        rq: &Request,
        overrides: Option<&mut Pairs>,
    ) -> Result<(State, Vec<Snapshot>), Error> {
        let read_only = self.state.access() == Access::Read;
        self.state.header().state(rq, &self.state.data().identity, read_only, overrides).await
    }

    async fn apply_header(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        let (state, data) = (&self.state, self.state.data());
        let mut overrides = Pairs::new();
        let (header, snapshots) = self.read_header_and(rq, Some(&mut overrides)).await?;
        state.settings().set_image_overrides(overrides);
        refusal::check_open(state.access(), &header)?;
        let link = self.parent_link(&header, &snapshots);
        let ancestry = self.open_ancestry(rq, &header, link).await?;
        // On the heap, which keeps the futures of the callers small.
        Box::pin(self.check_flatten(rq, &ancestry)).await?;
        self.chain.set_ancestry(ancestry);
        if data.snapshot.is_none() && header.size < state.set_size(header.size) {
            // If the image grows again it has to read as zeroes there.
            self.cache.truncate(u64::try_from(header.size).unwrap_or(0));
        }
        let op_features = state.header().op_features(rq, header.features).await?;
        context.update(data, &state.header().space, &header, op_features)?;
        if context.map.as_ref().is_some_and(|map| map.states().len() < state.object_count()) {
            // Another client has grown the image without the lock. The next acquisition replaces the map.
            state.owner().transition(Event::Doubt);
        }
        let is_lockable = data.snapshot.is_none()
            && state.owner().watcher.has_first()
            && refusal::check_open(Access::Write, &header).is_ok();
        state.owner().policy().set_lockable(is_lockable);
        if context.journal.is_none() {
            state.header().readiness.set(Reason::NeedsReplay, header.features.contains(Features::JOURNALING));
        }
        // A removed snapshot goes to the trash before its objects are removed.
        if !self.has_snapshot(&snapshots) {
            state.set_removed(Errno::ENOENT);
        }
        state.stats().event(format_args!(
            "the header is read: {} bytes, {} snapshots",
            header.size,
            snapshots.len()
        ));
        state.set_snapshots(snapshots);
        let has_lock = header.features.contains(Features::EXCLUSIVE_LOCK);
        state.owner().transition(if has_lock { Event::Enabled } else { Event::Disabled });
        Ok(())
    }

    /// Checks the LUKS header of the image that has become the end of the chain, as an open does. A flatten
    /// without the passphrase leaves the header of a clone, over data that has the key of its parent.
    ///
    /// # Errors
    /// [`EncryptionError::Flattened`]; the librados error.
    // DIVERGES: librbd reads garbage after such a flatten.
    // Test: `rbd_open_clone_that_is_flattened_without_its_key_reads_no_garbage`.
    async fn check_flatten(&self, rq: &Request, new: &Ancestry) -> Result<(), Error> {
        let last = new.last(self.state.data());
        let is_parent_gone = new.parents.as_ref().is_some_and(|parents| parents.is_empty());
        if last.crypto.is_none() || is_parent_gone || new.depth() >= self.chain.ancestry().depth() {
            return Ok(());
        }
        // A snapshot keeps its header, also after a flatten with the passphrase.
        let head = last.at_snapshot(NO_SNAPSHOT)?;
        let start = read_start(rq, Walk::new(&head, 0, None), 0, PROBE_SIZE).await?;
        let is_garbled = start.first_chunk().and_then(Probe::new).is_some_and(|probe| probe.is_layer);
        let was_garbled = self.is_garbled.swap(is_garbled, Ordering::AcqRel);
        self.check_not_garbled().inspect_err(|error| {
            if !was_garbled {
                self.state.stats().error(&error.to_string());
            }
        })
    }

    fn check_not_garbled(&self) -> Result<(), Error> {
        if self.is_garbled.load(Ordering::Acquire) {
            let image = self.state.header().text();
            return Err(Error::Encryption { image, source: EncryptionError::Flattened });
        }
        Ok(())
    }

    /// Whether a discard may continue although a refresh is required: nothing has changed in the header,
    /// except that snapshots were removed. A refresh waits for all writes, and in a full pool those wait for
    /// discards.
    pub(super) async fn can_be_skipped(&self, rq: &Request, context: &WriteContext) -> bool {
        let compare = async || {
            self.read_header(rq).await.is_ok_and(|(header, snapshots)| {
                (header.snap_context == context.snap_context
                    || header.snap_context.is_rest_of(&context.snap_context))
                    && (header.size, header.features, header.flags)
                        == (self.state.size(), context.features, context.flags)
                    && header.parent == context.parent
                    && self
                        .chain
                        .ancestry()
                        .has_link(self.state.data(), self.parent_link(&header, &snapshots).as_ref())
            })
        };
        self.is_ready_but_for_header() && self.skipping.get(rq, compare).await.unwrap_or(false)
    }

    /// Whether the snapshot that is read, if there is one, is among the users' snapshots.
    fn has_snapshot(&self, snapshots: &[Snapshot]) -> bool {
        self.state
            .data()
            .snapshot
            .is_none_or(|id| snapshots.iter().any(|snap| snap.info.id == id && snap.is_users()))
    }

    /// The parent that the header names for the image, or for the snapshot that is read.
    fn parent_link(&self, header: &State, snapshots: &[Snapshot]) -> Option<ParentLink> {
        match self.state.data().snapshot {
            None => ParentLink::of(header, None),
            Some(id) => {
                ParentLink::of(header, Some(snapshots.iter().find(|snapshot| snapshot.info.id == id)?))
            }
        }
    }

    /// The ancestry for a link. It has the open parents, unless they are outdated or the link names another
    /// parent, as after a migration.
    async fn open_ancestry(
        &self,
        rq: &Request,
        header: &State,
        link: Option<ParentLink>,
    ) -> Result<Ancestry, Error> {
        let Some(link) = link else { return Ok(Ancestry::default()) };
        let ancestry = |parents| Ancestry::new(self.state.data(), &link, parents);
        let old = self.chain.ancestry().parents.filter(|parents| *parents.spec() == link.spec);
        if let Some(old) = old.clone().filter(|parents| !parents.is_outdated()) {
            return Ok(ancestry(old));
        }
        let mut opened = self.chain.open_parents(rq, link.clone()).await;
        if opened.as_ref().is_ok_and(Parents::is_empty)
            && self.read_header(rq).await?.0.parent != header.parent
        {
            // The parent is gone because another one has taken its place since the header was read.
            opened = Err(Errno::ENOENT.into());
        }
        let needs_deleted_pool = opened.as_ref().is_err_and(|error| error.errno() == Errno::ENODEV);
        self.needs_deleted_pool.store(needs_deleted_pool, Ordering::Relaxed);
        match (opened, old) {
            (Ok(opened), _) => {
                self.failed_reopens.store(0, Ordering::Relaxed);
                Ok(ancestry(Arc::new(opened)))
            }
            // A parent names a removed image or a deleted pool. The outdated chain stays, so only requests
            // that need the parents wait or fail.
            (Err(error), Some(old)) if is_object_or_pool_gone(error.errno()) => Ok(ancestry(old)),
            (Err(error), _) => Err(error),
        }
    }

    /// Reopens outdated parents, unless another request has done so. Between the attempts other requests can
    /// write. The caller has no guard.
    ///
    /// # Errors
    /// As [`Refresh::refresh`]; `ENOENT` if a parent names a removed image in [`REOPEN_ATTEMPTS`] attempts;
    /// `ENODEV` at once if the image needs a deleted pool.
    pub(super) async fn reopen_parents(&self, rq: &Request) -> Result<(), Error> {
        let _range_guard = self.reopening.lock(rq, 0..1).await?;
        // The exclusive guard waits for the writes in flight, so only a request that reopens takes it.
        while self.outdated_parents().is_some() {
            let mut guard = self.state.context().block_writes(rq).await?;
            if self.try_reopen_parents(rq, &mut guard).await? {
                break;
            }
            drop(guard);
            let failed = self.failed_reopens.fetch_add(1, Ordering::Relaxed);
            if failed >= REOPEN_ATTEMPTS {
                return Err(Errno::ENOENT.into());
            }
            // Nobody notifies changes of a parent's header.
            rq.sleep(REOPEN_PAUSE.saturating_mul(failed.saturating_add(1))).await?;
        }
        Ok(())
    }

    fn outdated_parents(&self) -> Option<Arc<Parents>> {
        self.chain.ancestry().parents.filter(|parents| parents.is_outdated())
    }

    /// One attempt. Returns whether the parents are current.
    async fn try_reopen_parents(&self, rq: &Request, context: &mut WriteContext) -> Result<bool, Error> {
        if self.outdated_parents().is_some() {
            self.refresh(rq, context).await?;
        }
        let Some(outdated) = self.outdated_parents() else { return Ok(true) };
        match outdated.check_pools() {
            Err(errno) if self.needs_deleted_pool.load(Ordering::Relaxed) => Err(errno.into()),
            // The outdated chain can have a deleted pool that no header names any more.
            _ => Ok(false),
        }
    }

    /// Writes all dirty bytes back, for a caller with the exclusive guard. Such a caller can't restart, so
    /// this reopens the parents in place.
    ///
    /// # Errors
    /// The librados error; [`Restart::LockLost`]; [`Restart::ReplayDue`]. What could not be written stays
    /// dirty.
    pub(super) async fn write_back(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        while self.cache.is_dirty() {
            if self.state.needs_replay() {
                return Err(Restart::ReplayDue.into());
            }
            match Box::pin(WriteBack::all(&self.cache, rq, context)).await {
                // Objects that have failed before may be left.
                Ok(()) => {}
                Err(Error::Restart(Restart::ParentMoved)) => {
                    if !self.try_reopen_parents(rq, context).await? {
                        return Err(Errno::ENOENT.into());
                    }
                }
                Err(error) => {
                    let error = self.state.header().check_error(error);
                    WriteBack::report_if_blocklisted(&self.cache);
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Checks that the result of a read is still that of the image. The caller has no guard.
    ///
    /// # Errors
    /// `ENOENT` if the image or the snapshot was removed; [`Restart::Again`] if the image has another parent
    /// now; as [`Refresh::check_flatten`].
    pub(super) async fn validate(&self, rq: &Request, sources: Sources) -> Result<(), Error> {
        // Rare branches are on the heap, which keeps the future of a read small.
        if sources.has_unconfirmed_hole {
            Box::pin(self.confirm_holes(rq)).await?;
        }
        if let Some(used) = sources.ancestry.filter(|_| !self.state.learns_of_changes()) {
            Box::pin(self.revalidate_if_due(rq)).await?;
            if !used.is_same(&self.chain.ancestry()) {
                return Err(Changed::Parents.into());
            }
        }
        self.check_not_garbled()
    }

    /// Checks that the snapshot that is read, if there is one, still exists. The caller has no guard.
    ///
    /// # Errors
    /// `ENOENT` if it was removed; the librados error.
    // DIVERGES: reads of a snapshot check the header. Only the header tells that the data is still the
    // snapshot's. librbd reads without the header, and can get the image's newest data for a removed
    // snapshot. Test: `rbd_snapshot_is_read_while_its_header_is_away`.
    pub(super) async fn validate_snapshot(&self, rq: &Request) -> Result<(), Error> {
        if self.state.data().snapshot.is_none() {
            return Ok(());
        }
        if !self.revalidation.is_valid(self.state.learns_of_changes()) {
            Box::pin(self.revalidate_if_due(rq)).await?;
        }
        Ok(self.state.check_not_removed()?)
    }

    /// Makes sure that missing objects are holes.
    async fn confirm_holes(&self, rq: &Request) -> Result<(), Error> {
        if self.state.data().snapshot.is_some() {
            if self.revalidation.check(async || self.look_for_removal(rq).await).await? {
                self.state.check_not_removed()?;
                // The snapshot's object map confirms the next holes.
                self.chain.load_unlocked_map(rq).await?;
            }
        } else if !self.state.learns_of_changes() {
            self.revalidate_if_due(rq).await?;
        }
        Ok(self.state.check_not_removed()?)
    }

    /// Calls [`Refresh::look_for_removal`] after the revalidation deadline.
    async fn revalidate_if_due(&self, rq: &Request) -> Result<(), Error> {
        self.revalidation.check_if_due(rq, async || self.look_for_removal(rq).await).await
    }

    /// Finds out whether the image or the snapshot was removed, and follows a change of its parent. False if
    /// the header has not answered in time.
    async fn look_for_removal(&self, rq: &Request) -> Result<bool, Error> {
        match if_answered(self.exists(rq).await) {
            Err(error) if error.errno() != Errno::ENOENT => {
                return Err(self.state.header().check_error(error));
            }
            Ok(None) => return Ok(false),
            Ok(Some(true)) => {}
            _ => self.state.set_removed(Errno::ENOENT),
        }
        Ok(true)
    }

    /// Whether the image or the snapshot exists. Refreshes if the header has another parent or overlap.
    async fn exists(&self, rq: &Request) -> Result<bool, Error> {
        let (own, data) = (self.state.header(), self.state.data());
        let pool = own.pool.impatient(PATIENCE);
        let (lookup, is_read) = (Lookup { rq, pool: &pool }, |id| data.snapshot == Some(id));
        let (header, snapshots) =
            lookup.state(&own.kind, &own.object, &data.identity, true, None, is_read).await?;
        if !self.chain.ancestry().has_link(self.state.data(), self.parent_link(&header, &snapshots).as_ref())
        {
            self.state.require_refresh();
            // These errors must not pass for the removal of this image, or for a header that is unreachable.
            let is_ambiguous = |error: &Error| [Errno::ENOENT, Errno::ETIMEDOUT].contains(&error.errno());
            let parent_error = |error| if is_ambiguous(&error) { Errno::EAGAIN.into() } else { error };
            self.block_and_refresh(rq).await.map_err(parent_error)?;
        }
        let (None, Kind::Format2(id)) = (self.state.data().snapshot, &self.state.header().kind) else {
            return Ok(self.has_snapshot(&snapshots));
        };
        // An image loses its name before its data is removed.
        match lookup.is_removed(id.as_str().as_bytes()).await {
            // A client may be allowed to read this image, and nothing else of the pool.
            Err(error) if error.errno().is_denied() => Ok(true),
            removed => removed.map(|removed| !removed),
        }
    }

    /// Notifies the other clients that the header has changed, and waits for their acknowledgements. A client
    /// that doesn't answer is gone, or refreshes when its watch is back.
    pub(super) async fn notify_header_update(&self, rq: &Request) {
        self.notifying.fetch_add(1, Ordering::AcqRel);
        drop(self.state.header().notify(rq, &Message::HeaderUpdate, NOTIFY_TIMEOUT).await);
        self.notifying.fetch_sub(1, Ordering::AcqRel);
    }

    /// Whether a `HeaderUpdate` from the client with that instance id is the one that this image is sending.
    pub(super) fn is_own_update(&self, instance: u64) -> bool {
        self.notifying.load(Ordering::Acquire) > 0 && self.state.header().is_own(instance)
    }
}
