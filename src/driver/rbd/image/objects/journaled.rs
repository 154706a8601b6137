// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The guest's writes and discards: the journal records them, if the image has one, and then [`Objects`]
//! applies them. Layers above only learn of the journal from [`Objects::needs`]. Source: RBD format document,
//! section 22.4.

use std::sync::Arc;

use super::change::{Change, Changes, changes, extent_changes};
use super::discard::Discard;
use super::extents::Extents;
use super::request::{Objects, Options, with_offsets};
use crate::driver::rbd::cluster::window::{WINDOW, join_each};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::journal::event::Event;
use crate::driver::rbd::format::striping::{Layout, ObjectRange};
use crate::driver::rbd::image::state::{Purpose, WriteContext};
use crate::driver::rbd::journal::Journal;
use crate::errno::Errno;
use crate::host::{Buffer, Request};
use crate::invariant::{OrBroken, broken};
use crate::range::{ByteRange, Exact, as_len, as_u64};

/// How many windows of a journaled write are in flight together: all that one step of a write-back has.
const JOURNALED_WINDOWS: usize = 9;

/// The number of an object, and its new bytes as they are to be stored. Later extents overwrite earlier ones.
pub(crate) type Stored = (u64, Vec<Arc<Extents>>);

/// One request that changes data. During a replay the context has no journal.
#[derive(Clone, Copy)]
pub(crate) struct Journaled<'a> {
    pub(crate) rq: &'a Request,
    pub(crate) objects: &'a Objects,
    pub(crate) context: &'a WriteContext,
}

impl Journaled<'_> {
    /// Writes ranges of objects.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(super) async fn write(self, options: &Options<'_>, changes: &impl Changes) -> Result<(), Error> {
        match &self.context.journal {
            None => self.objects.apply(self.rq, self.context, options, changes).await,
            // On the heap, which keeps the future of other writes small.
            Some(journal) => Box::pin(self.record_write(journal, options, changes)).await,
        }
    }

    /// Writes generations of extents to objects, which are in ascending order. See [`Options::outcome`].
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn write_extents(
        self,
        objects: &[(u64, &[Arc<Extents>])],
        outcome: &dyn Fn(u64, bool),
    ) -> Result<(), Error> {
        let options = Options { outcome: Some(outcome), ..Options::WRITE };
        self.write(&options, &extent_changes(objects, Change::Extents)).await
    }

    /// Writes extents as they are to be stored to objects, which are in ascending order.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn write_stored(self, objects: &[Stored]) -> Result<(), Error> {
        self.write(&Options::WRITE, &extent_changes(objects, Change::Stored)).await
    }

    /// Writes bytes as they are to a range of the image, as for a LUKS header.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn write_raw(self, offset: i64, bytes: &[u8]) -> Result<(), Error> {
        let mut buffer = Buffer::with_length(bytes.len())?;
        let range = ByteRange::new(offset, i64::try_from(bytes.len()).map_err(|_| Errno::EINVAL)?)?;
        let ranges = || self.layout().objects(range);
        let mut at = 0;
        for piece in ranges().flat_map(|range| range.pieces()) {
            let piece = piece.of(bytes).or_broken()?;
            buffer.bytes_mut(at, piece.len())?.copy_from_slice(piece);
            at = at.plus(piece.len());
        }
        let lent = buffer.lend();
        let change = |range: &ObjectRange, at| lent.span(at, as_len(range.length)).ok().map(Change::Write);
        let result = self.write(&Options::WRITE, &changes(ranges, change)).await;
        lent.returned(self.rq).await;
        result
    }

    /// Frees the whole blocks in a range of the image. In a full pool the parent may continue showing there,
    /// unless the image has a journal.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn discard(self, range: ByteRange) -> Result<(), Error> {
        let (range, granularity) = self.objects.discardable(range);
        self.unmap(Purpose::Discard, range, granularity).await
    }

    /// Zeroes the whole blocks of `granularity` bytes in a range of the image; with 0, all of the range.
    ///
    /// # Errors
    /// Returns the librados error, or a `Restart` if the request must be retried.
    pub(crate) async fn zero_blocks(self, range: ByteRange, granularity: u64) -> Result<(), Error> {
        self.unmap(Purpose::Write, range, granularity).await
    }

    fn layout(self) -> Layout {
        self.objects.state().layout()
    }

    async fn unmap(self, purpose: Purpose, range: ByteRange, granularity: u64) -> Result<(), Error> {
        let (Self { rq, objects, context }, layout) = (self, self.layout());
        let discard = Discard { rq, objects, context };
        let blocks = || {
            layout
                .objects(range)
                .filter_map(move |range| whole_blocks(range, layout.object_size(), granularity))
        };
        let Some(journal) = &context.journal else { return discard.unmap(purpose, blocks).await };
        // The events have the exact ranges, so a mirror zeroes the same bytes whatever its version and its
        // settings are.
        let exact = blocks().flat_map(|block| layout.image_ranges(block.object, block.offset, block.length));
        let events = ByteRange::merge(exact).into_iter().map(|range| Event::Discard(range, 0));
        // A mirror has zeroes there, so the image needs them also in a full pool.
        let apply = async || discard.unmap(Purpose::Write, blocks).await;
        Box::pin(journal.record(rq, &[range], events, apply)).await
    }

    /// Appends a write to the journal, and then applies it.
    async fn record_write(
        self,
        journal: &Journal,
        options: &Options<'_>,
        changes: &impl Changes,
    ) -> Result<(), Error> {
        let (Self { rq, objects, context }, layout) = (self, self.layout());
        // Before the entry: a deep copy that fails afterwards would abandon the journal.
        objects.copyup().deep_copy_all(rq, context, changes.objects()).await?;
        // The guest may change its memory at any time, and journal and object have to get the same bytes.
        let copy = |(range, at): (ObjectRange, usize)| {
            Ok((range.object, changes.change(&range, at)?.to_stored(objects.state().data(), &range)?))
        };
        let mut stored = with_offsets(changes.ranges()).map(copy).collect::<Result<Vec<_>, Errno>>()?;
        // A write that begins within a stripe comes back to the first objects of the set.
        stored.sort_unstable_by_key(|(object, _)| *object);
        let writes = image_writes(layout, &stored, i64::try_from(journal.max_write()).unwrap_or(i64::MAX))?;
        let events = writes.iter().map(|(range, bytes)| Event::Write(*range, bytes));
        let ranges = ByteRange::merge(writes.iter().map(|(range, _)| *range));
        journal.record(rq, &ranges, events, async || self.apply_stored(options, &stored).await).await
    }

    /// Applies a write that the journal has.
    async fn apply_stored(self, options: &Options<'_>, stored: &[Stored]) -> Result<(), Error> {
        let Self { rq, objects, context } = self;
        let apply = async |rq: &Request, some| {
            objects.apply(rq, context, options, &extent_changes(some, Change::Stored)).await
        };
        // The limit of copyups holds for each call, so only one of the windows side by side may have any.
        let later = stored.get(WINDOW..).unwrap_or_default();
        if later.is_empty() || later.iter().any(|(object, _)| objects.object_needs(context, *object).copies())
        {
            return apply(rq, stored).await;
        }
        join_each(rq, JOURNALED_WINDOWS, stored.chunks(WINDOW), apply).await
    }
}

impl Objects {
    /// The part of a range that a discard may free, and the size of its blocks in bytes.
    fn discardable(&self, range: ByteRange) -> (ByteRange, u64) {
        let state = self.state();
        // The rest of an encrypted sector could not be decrypted.
        let range = state.data().inner_sectors(range.truncate(state.size().saturating_sub(range.offset())));
        (range, state.config().discard_granularity)
    }

    /// The objects for which a discard needs an operation.
    pub(crate) fn discarded(&self, context: &WriteContext, range: ByteRange) -> impl Iterator<Item = u64> {
        let (layout, (range, granularity)) = (self.state().layout(), self.discardable(range));
        layout
            .objects(range)
            .filter_map(move |range| whole_blocks(range, layout.object_size(), granularity))
            .map(|range| range.object)
            .filter(|object| !context.is_absent(*object) || self.chain().has_parent_data(*object))
    }
}

/// The new bytes of objects as writes to the image, each of `max_write` bytes at most.
///
/// # Errors
/// `EIO` if an extent exceeds its object.
fn image_writes(layout: Layout, stored: &[Stored], max_write: i64) -> Result<Vec<(ByteRange, &[u8])>, Errno> {
    let mut writes = Vec::new();
    for (object, generations) in stored {
        for (offset, mut rest) in generations.iter().flat_map(|extents| extents.iter()) {
            let ranges = layout.image_ranges(*object, offset, as_u64(rest.len()));
            for range in ranges.flat_map(|range| range.chunks(max_write)) {
                let (bytes, later) = rest.split_at_checked(range.len()).or_broken()?;
                writes.push((range, bytes));
                rest = later;
            }
            if !rest.is_empty() {
                return Err(broken());
            }
        }
    }
    Ok(writes)
}

/// The whole blocks of a range; with a granularity of 0, all of the range.
fn whole_blocks(range: ObjectRange, object_size: u64, granularity: u64) -> Option<ObjectRange> {
    let granularity = granularity.min(object_size).max(1);
    let end = range.offset.plus(range.length);
    if granularity == object_size && end == object_size {
        return Some(range);
    }
    let start = range.offset.checked_next_multiple_of(granularity)?;
    let end = end.minus(end.checked_rem(granularity)?);
    let length = end.checked_sub(start).filter(|length| *length > 0)?;
    Some(ObjectRange::of(range.object, start, length))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The only object range of a request.
    fn object(offset: i64, bytes: i64) -> ObjectRange {
        Layout::plain(22).unwrap().objects(ByteRange::new(offset, bytes).unwrap()).next().unwrap()
    }

    fn blocks(offset: i64, bytes: i64) -> Option<(u64, u64)> {
        whole_blocks(object(offset, bytes), 4 << 20, 64 << 10).map(|object| (object.offset, object.length))
    }

    #[test]
    fn write_beyond_its_object_is_not_journaled_in_part() {
        let count = |offset| {
            let mut extents = Extents::default();
            extents.put_bytes(offset, &[1; 1024]).unwrap();
            let stored = [(0, vec![Arc::new(extents)])];
            image_writes(Layout::plain(12).unwrap(), &stored, 512).map(|writes| writes.len())
        };
        assert_eq!(count(3072), Ok(2));
        assert!(crate::invariant::breaks(|| count(3584)));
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
