// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Freeing ranges of objects: for discards, for writes of zeroes, and for a shrink. Source: RBD format document, section 16.

use super::change::{Change, Condition, Mutation};
use super::copyup::one;
use super::request::{runs, Objects, Options, WhenMissing};
use crate::driver::rbd::cluster::window::{for_each, WINDOW};
use crate::driver::rbd::error::{is_full, Error};
use crate::driver::rbd::format::journal::event::Event;
use crate::driver::rbd::format::object_map::State;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::state::{Purpose, WhenFull, WriteContext};
use crate::driver::rbd::owner::snapshot_maps;
use crate::errno::Errno;
use crate::host::Request;
use crate::range::ByteRange;

/// One request that frees space.
#[derive(Clone, Copy)]
pub(crate) struct Discard<'a> {
    pub(crate) rq: &'a Request,
    pub(crate) objects: &'a Objects,
    pub(crate) context: &'a WriteContext,
}

impl Discard<'_> {
    /// Frees the whole blocks in a range of the image. In a full pool the parent may go on showing there, unless the image has a journal.
    ///
    /// # Errors
    /// The cluster's; a restart.
    pub(crate) async fn blocks(self, range: ByteRange) -> Result<(), Error> {
        let state = self.objects.state();
        // The rest of an encrypted sector could not be decrypted.
        let range = state.data().inner_sectors(range.truncate(state.size().saturating_sub(range.offset())));
        self.record(Purpose::Discard, range, state.config().discard_granularity).await
    }

    /// Zeroes the whole blocks of `granularity` bytes in a range of the image; with 0, all of the range.
    ///
    /// # Errors
    /// The cluster's; a restart.
    pub(crate) async fn zero_blocks(self, range: ByteRange, granularity: u64) -> Result<(), Error> {
        self.record(Purpose::Write, range, granularity).await
    }

    /// Appends a discard to the journal, if the image has one, and frees the whole blocks.
    async fn record(self, purpose: Purpose, range: ByteRange, granularity: u64) -> Result<(), Error> {
        let layout = self.objects.state().layout();
        let blocks = || {
            layout
                .objects(range)
                .filter_map(move |range| whole_blocks(range, layout.object_size(), granularity))
        };
        let Some(journal) = &self.context.journal else { return self.unmap(purpose, blocks).await };
        // The events have the exact ranges, so a mirror zeroes the same bytes whatever its version and its settings are.
        let exact = blocks().flat_map(|block| layout.image_ranges(block.object, block.offset, block.length));
        let exact = ByteRange::merge(exact, 0);
        let events = exact.into_iter().map(|range| Event::Discard(range, 0));
        // A mirror has zeroes there, so the image needs them also in a full pool.
        let apply = async || self.unmap(Purpose::Write, blocks).await;
        Box::pin(journal.record(self.rq, &[range], events, apply)).await
    }

    /// Frees ranges of objects for an operation, which has its own event in a journal. They read as zeroes afterwards. `ranges`
    /// has to give the same ranges at each call, in ascending order.
    ///
    /// # Errors
    /// The cluster's; a restart.
    pub(crate) async fn zero<R: Iterator<Item = ObjectRange>>(
        self,
        ranges: impl Fn() -> R,
    ) -> Result<(), Error> {
        self.unmap(Purpose::Write, ranges).await
    }

    /// Creates objects without data, behind the end of the image. `objects` has to give the same ones at each call, in ascending order.
    ///
    /// # Errors
    /// The cluster's; a restart.
    pub(crate) async fn create_empty<O: Iterator<Item = u64>>(
        self,
        objects: impl Fn() -> O,
    ) -> Result<(), Error> {
        let size = self.objects.state().layout().object_size();
        let ranges = || objects().map(|object| ObjectRange::of(object, 0, size));
        let options = Options { is_new_write: false, ..Options::WRITE };
        self.objects
            .change(self.rq, self.context, options, ranges, |_, _| Ok(Change::CreateAndTruncate))
            .await
    }

    /// Removes whole objects, unless they hide parent data, and punches the other ranges.
    async fn unmap<R: Iterator<Item = ObjectRange>>(
        self,
        purpose: Purpose,
        ranges: impl Fn() -> R,
    ) -> Result<(), Error> {
        let is_removed =
            |range: &ObjectRange| self.is_whole(range) && !self.objects.chain().has_parent_data(range.object);
        self.punch(purpose, || ranges().filter(|range| !is_removed(range))).await?;
        self.remove(|| ranges().filter(is_removed).map(|range| range.object), WINDOW).await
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
            let options = Options { purpose, when_full, when_missing, is_new_write: false, outcome: None };
            let change = |range: &ObjectRange, _| Ok(if self.is_whole(range) { whole } else { part });
            self.objects.change(self.rq, self.context, options, &ranges, change).await
        };
        let is_refused =
            |result: &Result<(), Error>| matches!(result, Err(Error::Errno(errno)) if is_full(*errno));
        let mut result =
            attempt(WhenFull::Try, WhenMissing::HideParent, Change::Discard, Change::CreateAndTruncate).await;
        // A full pool refuses whatever makes an object longer, as a truncation may.
        if is_refused(&result) && purpose == Purpose::Discard {
            // A missing object has no space to free, so a discard need not hide its parent.
            let result = attempt(WhenFull::Try, WhenMissing::Skip, Change::Zero, Change::Zero).await;
            return result.and(self.correct_map(ranges().map(|range| range.object)).await);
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

    /// Removes objects, with at most `concurrency` operations in flight. `objects` has to give the same ones at each call, in ascending order.
    ///
    /// # Errors
    /// The cluster's; a restart.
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
        let completed = |object: &u64, ret| match sender.finish(*object, ret) {
            Err(errno) if errno != Errno::ENOENT => Err(errno.into()),
            _ => Ok(()),
        };
        let remove_all = async |objects: &mut dyn Iterator<Item = u64>| {
            let mut objects = objects.peekable();
            while objects.peek().is_some() {
                for_each(rq, objects.by_ref().take(concurrency), start, completed).await?;
            }
            Ok(())
        };
        let may_exist = |object: &u64| !context.is_absent(*object);
        let Some(map) = &context.map else { return remove_all(&mut objects().filter(may_exist)).await };
        for run in runs(objects().filter(may_exist)) {
            let remove = async |_| remove_all(&mut run.clone().filter(may_exist)).await;
            map.remove(state.owner(), rq, run.clone(), remove).await?;
        }
        Ok(())
    }

    /// Takes objects out of the object map again that a full pool has refused to create. `rbd flatten` of Ceph 16 trusts the map, and would
    /// lose their parent data.
    pub(super) async fn correct_map(self, objects: impl Iterator<Item = u64>) -> Result<(), Error> {
        for object in objects.filter(|object| self.objects.chain().has_parent_data(*object)) {
            self.post_update_if_missing(object).await?;
        }
        Ok(())
    }

    /// Marks an object as absent in the object map if it is missing, and no write can still create it.
    pub(super) async fn post_update_if_missing(self, object: u64) -> Result<(), Error> {
        let (rq, state) = (self.rq, self.objects.state());
        let Some(map) = self.context.map.as_ref().filter(|map| !map.is_absent(object)) else { return Ok(()) };
        let check = async |is_being_written: bool| {
            let is_missing = !is_being_written && state.data().exists(rq, object).await == Ok(false);
            if !is_missing || self.objects.sender().has_timed_out_on(object) {
                return Err(Errno::EEXIST.into());
            }
            if self.objects.chain().has_parent_data(object) {
                self.correct_snapshot_maps(object).await?;
            }
            Ok(())
        };
        if map.remove(state.owner(), rq, one(object), check).await.is_err() {
            map.pre_update(state.owner(), rq, one(object)).await?;
        }
        Ok(())
    }

    /// Undoes [`snapshot_maps::before_copyup`] for an object whose copyup was refused, in the opposite order.
    async fn correct_snapshot_maps(self, object: u64) -> Result<(), Error> {
        let (rq, state) = (self.rq, self.objects.state());
        for id in self.objects.copyup().snapshots_with_parent_data(object) {
            if !state.data().at_snapshot(id)?.exists(rq, object).await? {
                snapshot_maps::set(state.header(), rq, id, object, State::Absent).await?;
            }
        }
        Ok(())
    }
}

/// The whole blocks of a range; with a granularity of 0, all of the range.
fn whole_blocks(range: ObjectRange, object_size: u64, granularity: u64) -> Option<ObjectRange> {
    let granularity = granularity.min(object_size).max(1);
    let end = range.offset.saturating_add(range.length);
    if granularity == object_size && end == object_size {
        return Some(range);
    }
    let start = range.offset.checked_next_multiple_of(granularity)?;
    let end = end.saturating_sub(end.checked_rem(granularity)?);
    let length = end.checked_sub(start).filter(|length| *length > 0)?;
    Some(ObjectRange::of(range.object, start, length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::rbd::format::striping::Layout;

    /// The only object range of a request.
    fn object(offset: i64, bytes: i64) -> ObjectRange {
        Layout::plain(22).unwrap().objects(ByteRange::new(offset, bytes).unwrap()).next().unwrap()
    }

    fn blocks(offset: i64, bytes: i64) -> Option<(u64, u64)> {
        whole_blocks(object(offset, bytes), 4 << 20, 64 << 10).map(|object| (object.offset, object.length))
    }

    #[test]
    fn discard_keeps_what_is_no_whole_block() {
        assert_eq!(blocks(4096, 4096), None);
        assert_eq!(blocks(0, 64 << 10), Some((0, 64 << 10)));
        assert_eq!(blocks(1, 64 << 10), None);
        assert_eq!(blocks(1, (128 << 10) - 1), Some((64 << 10, 64 << 10)));
        assert_eq!(blocks(0, 4 << 20), Some((0, 4 << 20)));
    }

    #[test]
    fn discard_to_the_end_of_a_small_object_is_exact() {
        let small = |offset, bytes| {
            let range = ByteRange::new(offset, bytes).unwrap();
            let object = Layout::plain(16).unwrap().objects(range).next().unwrap();
            whole_blocks(object, 64 << 10, 64 << 10).map(|object| (object.offset, object.length))
        };
        assert_eq!(small(512, (64 << 10) - 512), Some((512, (64 << 10) - 512)));
        assert_eq!(small(512, 1024), None);
    }

    #[test]
    fn discard_is_exact_without_a_granularity() {
        let exact = whole_blocks(object(1000, 7), 4 << 20, 0);
        assert_eq!(exact.map(|object| (object.offset, object.length)), Some((1000, 7)));
    }
}
