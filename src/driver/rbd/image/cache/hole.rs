// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The range behind the last write of zeroes, as far as it is known to read as zeroes. No I/O.
//!
//! A job that copies into an empty image writes data and zeroes in turn. The object map soon lists the object
//! that both go to. Then each write of zeroes would wait for the data before it, and for an operation that
//! changes nothing.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::driver::rbd::image::objects::Objects;
use crate::driver::rbd::image::state::ImageState;
use crate::host::Mutex;
use crate::range::ByteRange;

/// The most objects that one write of zeroes looks at. Writes wait meanwhile.
const MAX_OBJECTS: u64 = 1024;
/// How many of them lie behind its range. A copy with a longer run of data waits for one needless operation.
const OBJECTS_AHEAD: u64 = 16;

/// The hole of one image.
#[derive(Debug, Default)]
pub(super) struct KnownHole {
    /// With the [epoch](crate::driver::rbd::image::state::ImageState::epoch) in which it was found.
    hole: Mutex<Option<(u64, ByteRange)>>,
    /// Spares writes the mutex while there is no hole. Changed under the mutex.
    is_used: AtomicBool,
}

impl KnownHole {
    /// The rest of a range that is to be zeroed, behind its beginning that is known to read as zeroes.
    /// `first_cached` gives the first object set of a range that the cache has bytes of.
    // DIVERGES: zeroes in a known hole take no operation, also in an object that exists.
    // Test: `rbd_zeroes_between_the_writes_of_a_copy_take_no_operation`.
    pub(super) fn skip(
        &self,
        state: &ImageState,
        objects: &Objects,
        range: ByteRange,
        first_cached: impl Fn(ByteRange) -> Option<ByteRange>,
    ) -> ByteRange {
        let Some(guard) = state.try_shared() else { return range };
        // A parent shows in missing objects, and a journal has an entry for each change.
        if objects.chain().overlap() > 0 || objects.object_needs(&guard, 0).journal {
            return range;
        }
        let layout = state.layout();
        let behind =
            |offset: i64, count| offset.saturating_add_unsigned(layout.object_size().saturating_mul(count));
        let end =
            behind(range.offset(), MAX_OBJECTS).min(behind(range.end(), OBJECTS_AHEAD)).min(state.size());
        self.advance(state.epoch(), range, |from| {
            let searched = ByteRange::between(from, end);
            // The cache comes first: it may write its bytes back meanwhile.
            let cached = first_cached(searched);
            let stored = layout.objects_of_sets(searched).find(|object| !guard.is_absent(*object));
            let starts = cached.into_iter().chain(stored.map(|object| layout.set_of(object)));
            starts.fold(end, |end, set| end.min(set.offset())).max(from)
        })
    }

    /// The rest of `range` behind its beginning that reads as zeroes. `find_end` gives the end of the zeroes
    /// from an offset on, by all writes that have ended.
    fn advance(&self, epoch: u64, range: ByteRange, find_end: impl Fn(i64) -> i64) -> ByteRange {
        let mut hole = self.hole.lock();
        // First, so that a write which `find_end` doesn't see waits for the mutex.
        self.is_used.store(true, Ordering::SeqCst);
        let is_within = |known: &ByteRange| (known.offset()..known.end()).contains(&range.offset());
        let known = hole.filter(|(found, known)| *found == epoch && is_within(known));
        let end = find_end(known.map_or(range.offset(), |(_, known)| known.end()));
        let behind = if end < range.end() { find_end(range.end()) } else { end };
        *hole = Some((epoch, ByteRange::between(range.end(), behind)));
        ByteRange::between(end.min(range.end()), range.end())
    }

    /// Records that a write has ended, with any result. Only the part of the hole behind it stays.
    pub(super) fn fill(&self, range: ByteRange) {
        if self.is_used.load(Ordering::SeqCst) {
            let mut hole = self.hole.lock();
            if let Some((_, known)) = hole.as_mut().filter(|(_, known)| range.offset() < known.end()) {
                *known = ByteRange::between(range.end().clamp(known.offset(), known.end()), known.end());
            }
            self.is_used.store(hole.is_some_and(|(_, known)| !known.is_empty()), Ordering::SeqCst);
        }
    }
}
