// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reading the header again after it has changed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use super::data::as_len;
use super::{Image, ParentLink, Parents, WriteContext};
use crate::driver::rbd::cluster::readiness::Reason;
use crate::driver::rbd::cluster::run;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::features::{Features, OpFeatures};
use crate::driver::rbd::format::header::{Snapshot, State};
use crate::driver::rbd::format::notify::Message;
use crate::driver::rbd::owner::lock::{Event, State as Lock};
use crate::driver::rbd::refusal::{self, Access};
use crate::errno::{Errno, ToErrno};
use crate::host::{qemu, spawn_blocking, Request};

/// How long the other clients have to acknowledge that the header has changed, in milliseconds. Those that don't find out themselves.
const ANNOUNCE_TIMEOUT: u64 = 5000;
/// How long the main loop waits for the header to be read, as long as for closing.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);

impl Image {
    /// Notes that the header has changed, and has the image's thread read it. Any thread; does not block.
    pub(super) fn note_change(&self) {
        self.need_refresh();
        self.forget_known_map();
        self.owner.jobs.add(|jobs| jobs.refresh = true);
    }

    /// Notes that the header has to be read before the next write.
    pub(super) fn need_refresh(&self) {
        self.header().readiness.set(Reason::NeedsRefresh, true);
    }

    /// Has the header read before the size counts. The notification of a new size may have got lost. Only who has the lock knows the size.
    pub(super) fn doubt_size(&self) {
        if self.owner.lock.state() == Lock::Disabled || !self.has_lock() {
            self.need_refresh();
        }
    }

    /// Reads the header again if it has changed.
    pub(super) async fn refresh(&self, rq: &Request) -> Result<(), Error> {
        let mut context = self.context.write(rq).await?;
        self.refresh_if_needed(rq, &mut context).await
    }

    /// As [`Image::refresh`], for a caller that has the context.
    pub(super) async fn refresh_if_needed(
        &self,
        rq: &Request,
        context: &mut WriteContext,
    ) -> Result<(), Error> {
        if !self.header().readiness.has(Reason::NeedsRefresh) {
            return Ok(());
        }
        self.read_header(rq, context).await
    }

    /// Reads the header, also if nobody has told that it has changed.
    pub(crate) async fn read_header_again(&self, rq: &Request) -> Result<(), Error> {
        let mut context = self.context.write(rq).await?;
        self.read_header(rq, &mut context).await
    }

    /// Reads the header. If that fails the next write has to do it.
    pub(super) async fn read_header(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        // A change that is announced from here on may not be in the answer.
        self.header().readiness.set(Reason::NeedsRefresh, false);
        let read = self.try_read_header(rq, context).await;
        read.inspect_err(|_| self.need_refresh())
    }

    /// What the header says now, and its snapshots.
    pub(super) async fn read_state(&self, rq: &Request) -> Result<(State, Vec<Snapshot>), Error> {
        self.header().state(rq, &self.data.identity, self.access() == Access::Read).await
    }

    /// Goes by what the header says of the size. Cached writes behind a new end are dropped: if the image grows again it has zeroes there.
    fn follow_size(&self, size: i64) {
        if size < self.size.swap(size, Ordering::AcqRel) {
            let (layout, end) = (self.data.identity.layout, u64::try_from(size).unwrap_or(0));
            let length = |object| layout.object_length(object, end);
            self.cache.dirty.cut(as_len(self.data.sector_size()), length);
        }
    }

    async fn try_read_header(&self, rq: &Request, context: &mut WriteContext) -> Result<(), Error> {
        let (state, snapshots) = self.read_state(rq).await?;
        refusal::check_open(self.access(), state.features, state.incompatible)?;
        self.follow_parent(rq, &state, &snapshots).await?;
        if self.data.snapshot.is_none() {
            self.follow_size(state.size);
        }
        context.operations = if state.features.contains(Features::OPERATIONS) {
            self.header().operations(rq).await?
        } else {
            OpFeatures::default()
        };
        if state.snap_context != context.state.snap_context {
            (context.writer, context.remover) = self.data.writers(&state)?;
        }
        let is_there = |id: u64| snapshots.iter().any(|snap| snap.info.id == id && snap.is_users());
        // A removed snapshot goes to the trash before its objects are removed.
        if self.data.snapshot.is_some_and(|id| !is_there(id)) {
            self.note_removed();
        }
        *self.snapshots.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(snapshots.clone());
        if let Some(map) = context.map.as_ref().filter(|_| !state.flags.object_map_is_valid()) {
            map.distrust();
        }
        if state.features.contains(Features::EXCLUSIVE_LOCK) {
            self.owner.note(Event::Enabled);
        } else {
            self.owner.note(Event::Disabled);
            context.map = None;
        }
        context.state = state;
        context.snapshots = snapshots;
        Ok(())
    }

    /// The parent that the header names, as the image or its snapshot shows it.
    fn parent_link(&self, state: &State, snapshots: &[Snapshot]) -> Option<ParentLink> {
        let overlap = match self.data.snapshot {
            None => state.parent_overlap,
            Some(id) => snapshots
                .iter()
                .find(|snapshot| snapshot.info.id == id)
                .and_then(|found| found.parent_overlap),
        };
        ParentLink::new(state.parent.as_ref(), overlap)
    }

    /// Whether the image still shows what the header says of the parent.
    pub(super) fn shows_parent_of(&self, state: &State, snapshots: &[Snapshot]) -> bool {
        let (shown, parents) = self.parents();
        match (self.parent_link(state, snapshots), parents) {
            (Some(link), Some(parents)) => {
                link.spec == *parents.spec() && parents.overlap(&link, &self.data) == shown
            }
            (link, parents) => link.is_none() && parents.is_none(),
        }
    }

    /// Goes by what the header says of the parent: it shows less of that after a shrink, and none after it was flattened. Another parent
    /// takes the place of one that was migrated, or of none if the image was opened while it was being cloned.
    async fn follow_parent(&self, rq: &Request, state: &State, snapshots: &[Snapshot]) -> Result<(), Error> {
        let link = self.parent_link(state, snapshots);
        let before = self.parents().1;
        let mut parents = before.clone().filter(|parents| !parents.is_outdated());
        if link.as_ref().map(|link| &link.spec) != parents.as_ref().map(|parents| parents.spec()) {
            parents = match link.clone() {
                Some(link) => {
                    let outdated = before.filter(|parents| *parents.spec() == link.spec);
                    let cluster = Arc::clone(self.header().pool.cluster());
                    let layers = Arc::clone(&self.layers);
                    // Opening a pool blocks.
                    let open =
                        move || run(async |rq| Parents::open_again(rq, &cluster, &link, &layers).await);
                    let mut opened = spawn_blocking(rq, open).await?;
                    if opened.as_ref().is_ok_and(Parents::is_empty)
                        && self.read_state(rq).await?.0.parent != state.parent
                    {
                        // The parent is gone because another one has taken its place since the header was read.
                        opened = Err(Errno::ENOENT.into());
                    }
                    match (opened, outdated) {
                        (Ok(opened), _) => Some(Arc::new(opened)),
                        // A parent names an image that is gone. Only requests that need the parents wait until it doesn't any more.
                        (Err(error), Some(outdated)) if error.errno() == Errno::ENOENT => Some(outdated),
                        (Err(error), _) => return Err(error),
                    }
                }
                None => None,
            };
        }
        let mut place = self.parents.lock().unwrap_or_else(PoisonError::into_inner);
        let shown =
            link.zip(parents.as_ref()).map_or(0, |(link, parents)| parents.overlap(&link, &self.data));
        self.overlap.store(shown, Ordering::Release);
        *place = parents;
        Ok(())
    }

    /// Reads the header, as after a migration. QEMU asks for the length right afterwards, and takes what is behind it for zeroes. So the
    /// length must not be an old one, also not because a watch was lost, or because the header could not be read.
    ///
    /// A node that was active before becomes so again in any case, unless another client has changed the image since. After a migration that has
    /// failed QEMU starts the virtual machine whatever this says, and a write to an inactive node aborts it. So writes wait for the header then,
    /// and QEMU goes on with the length that it knows.
    ///
    /// # Errors
    /// `ETIMEDOUT` if it can't be read in [`REFRESH_TIMEOUT`]. The node stays inactive then, and another attempt makes it active.
    pub(crate) fn invalidate_cache(&self) -> Result<(), Error> {
        self.need_refresh();
        self.forget_known_map();
        // Blocks: while the main loop runs, requests get through to a node that QEMU has not made active yet, and abort it.
        if self.owner.jobs.refresh(REFRESH_TIMEOUT) {
            return Ok(());
        }
        if self.was_active.load(Ordering::Acquire) {
            qemu::report_warning(&format!(
                "rbd image '{}' is active again, but its header can't be read now; nothing is written before it is",
                self.header().text()
            ));
            return Ok(());
        }
        let errno = Errno::from_code(libc::ETIMEDOUT);
        Err(Error::Open { image: self.header().text(), what: "reading its header again", errno })
    }

    /// Tells the other clients that the header has changed, and waits until they know.
    pub(super) async fn announce(&self, rq: &Request) {
        self.announcing.fetch_add(1, Ordering::AcqRel);
        // A client that doesn't answer is gone, or finds out later; the change itself has been made.
        drop(self.header().notify(rq, &Message::HeaderUpdate, ANNOUNCE_TIMEOUT).await);
        self.announcing.fetch_sub(1, Ordering::AcqRel);
    }

    /// Whether a notification of the client with that number is this client's own announcement.
    pub(super) fn is_announcing(&self, instance: u64) -> bool {
        self.announcing.load(Ordering::Acquire) > 0 && self.header().is_own(instance)
    }
}
