// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Freeing ranges of objects: for discards, for writes of zeroes, and for a shrink. Source: RBD format
//! document, section 16.

use super::change::{Change, Condition, Mutation, WHOLE_OBJECT, changes};
use super::request::{Objects, Options, WhenMissing, runs};
use super::unmark::Unmark;
use crate::driver::rbd::cluster::window::{BATCH, for_each_batch};
use crate::driver::rbd::error::{Error, is_full};
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::state::{Purpose, WhenFull, WriteContext};
use crate::errno::Errno;
use crate::host::Request;
use crate::range::Exact;

/// One request that frees space.
#[derive(Clone, Copy)]
pub(crate) struct Discard<'a> {
    pub(crate) rq: &'a Request,
    pub(crate) objects: &'a Objects,
    pub(crate) context: &'a WriteContext,
}

impl Discard<'_> {
    /// Frees ranges of objects for an operation, which has its own event in a journal. They read as zeroes
    /// afterwards. `ranges` has to give the same ranges at each call, in ascending order.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn zero<R: Iterator<Item = ObjectRange>>(
        self,
        ranges: impl Fn() -> R,
    ) -> Result<(), Error> {
        self.unmap(Purpose::Write, ranges).await
    }

    /// Creates objects without data, past the end of the image. `objects` has to give the same ones at each
    /// call, in ascending order.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn create_empty<O: Iterator<Item = u64>>(
        self,
        objects: impl Fn() -> O,
    ) -> Result<(), Error> {
        let size = self.objects.state().layout().object_size();
        let ranges = || objects().map(|object| ObjectRange::of(object, 0, size));
        let changes = changes(ranges, |_, _| Some(Change::CreateAndTruncate));
        self.objects.apply(self.rq, self.context, &Options::WRITE, &changes).await
    }

    /// Removes whole objects, unless they hide parent data, and punches the other ranges.
    pub(super) async fn unmap<R: Iterator<Item = ObjectRange>>(
        self,
        purpose: Purpose,
        ranges: impl Fn() -> R,
    ) -> Result<(), Error> {
        if self.objects.state().has_mirror_snapshot() {
            return self.punch_for_mirror(purpose, ranges).await;
        }
        let is_removed =
            |range: &ObjectRange| self.is_whole(range) && !self.objects.chain().has_parent_data(range.object);
        self.punch(purpose, || ranges().filter(|range| !is_removed(range))).await?;
        self.remove(|| ranges().filter(is_removed).map(|range| range.object), BATCH).await
    }

    /// Frees ranges of objects, and makes no object shorter.
    // DIVERGES: an image with mirror snapshots gets only holes. Between two snapshots rbd-mirror misses that
    // an object was truncated or removed, and its copy keeps the old data.
    // Test: `rbd_image_with_a_mirror_snapshot_gets_holes_and_keeps_the_length_of_its_objects`.
    async fn punch_for_mirror<R: Iterator<Item = ObjectRange>>(
        self,
        purpose: Purpose,
        ranges: impl Fn() -> R,
    ) -> Result<(), Error> {
        let when_full = if purpose == Purpose::Discard { WhenFull::Fail } else { WhenFull::Wait };
        let options = Options { purpose, when_full, when_missing: WhenMissing::HideParent, outcome: None };
        let changes = changes(ranges, |_, _| Some(Change::Hole));
        match self.objects.apply(self.rq, self.context, &options, &changes).await {
            // A discard would free nothing, as the mirror snapshot keeps the data.
            Err(Error::Errno(errno)) if is_full(errno) && purpose == Purpose::Discard => Ok(()),
            result => result,
        }
    }

    /// Creates objects of full length that are one hole, past the end of the image. `objects` are in
    /// ascending order.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn create_holes(self, objects: &[u64]) -> Result<(), Error> {
        let size = self.objects.state().layout().object_size();
        let ranges = || objects.iter().map(|object| ObjectRange::of(*object, 0, size));
        let changes = changes(ranges, |_, _| Some(Change::Hole));
        self.objects.apply(self.rq, self.context, &Options::WRITE, &changes).await
    }

    fn is_whole(self, range: &ObjectRange) -> bool {
        range.length == self.objects.state().layout().object_size()
    }

    /// Frees ranges of objects that stay.
    async fn punch<R: Iterator<Item = ObjectRange>>(
        self,
        purpose: Purpose,
        ranges: impl Fn() -> R,
    ) -> Result<(), Error> {
        let attempt = async |when_full, when_missing, part: Change<'static>, whole: Change<'static>| {
            let options = Options { purpose, when_full, when_missing, outcome: None };
            let changes = changes(&ranges, |range, _| Some(if self.is_whole(range) { whole } else { part }));
            self.objects.apply(self.rq, self.context, &options, &changes).await
        };
        let is_refused =
            |result: &Result<(), Error>| matches!(result, Err(Error::Errno(errno)) if is_full(*errno));
        let mut result =
            attempt(WhenFull::Try, WhenMissing::HideParent, Change::Discard, Change::CreateAndTruncate).await;
        // A full pool refuses whatever makes an object longer, as a truncation may.
        if is_refused(&result) && purpose == Purpose::Discard {
            // A missing object has no space to free, so a discard need not hide its parent.
            let result = attempt(WhenFull::Try, WhenMissing::Skip, Change::Zero, Change::Zero).await;
            let Self { rq, objects, context } = self;
            for range in ranges().filter(|range| objects.chain().has_parent_data(range.object)) {
                Unmark { rq, objects, context }.if_missing(range.object).await?;
            }
            return result;
        }
        // Zeroes have to hide the parent, and at last wait for space as a write does.
        for when_full in [WhenFull::Try, WhenFull::Wait] {
            if is_refused(&result) {
                result = attempt(when_full, WhenMissing::HideParent, Change::Zero, Change::CreateAndTruncate)
                    .await;
            }
        }
        result
    }

    /// Removes objects, with at most `concurrency` operations in flight. `objects` has to give the same ones
    /// at each call, in ascending order.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn remove<O: Iterator<Item = u64>>(
        self,
        objects: impl Fn() -> O,
        concurrency: usize,
    ) -> Result<(), Error> {
        let Self { rq, context, .. } = self;
        let (state, sender) = (self.objects.state(), self.objects.sender());
        if context.is_migrating {
            Box::pin(self.objects.copyup().deep_copy_all(rq, context, objects())).await?;
        }
        let start = |object: &u64| {
            let range = ObjectRange::of(*object, 0, state.layout().object_size());
            let mutation = Mutation { range, condition: Condition::None, change: Some(Change::Remove) };
            sender.start(rq, context, context.pool(WhenFull::Try), mutation)
        };
        let completed = |object: &u64, ret| match sender.finish(*object, || WHOLE_OBJECT, ret) {
            Err(errno) if errno != Errno::ENOENT => Err(errno.into()),
            _ => Ok(()),
        };
        let may_exist = |object: &u64| !context.is_absent(*object);
        let Some(map) = &context.map else {
            return for_each_batch(rq, concurrency, objects(), start, completed).await;
        };
        // An update of the map leaves absent objects as they are. So one update serves a run, however
        // scattered its objects are.
        for run in runs(objects()) {
            let mut existing = run.filter(may_exist);
            let Some(first) = existing.next() else { continue };
            let span = first..existing.next_back().unwrap_or(first).plus(1);
            let remove = async |_| {
                for_each_batch(rq, concurrency, span.clone().filter(may_exist), start, completed).await
            };
            map.remove(state.owner(), rq, span.clone(), remove).await?;
        }
        Ok(())
    }
}
