// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Write-zeroes and discards. Runs in coroutines, on any thread. Source: RBD format document, section 16.

use std::ffi::CStr;

use super::context::Purpose;
use super::Image;
use crate::backend::rados::Cluster;
use crate::driver::rbd::defaults::uint;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::host::Request;
use crate::range::ByteRange;

/// What Ceph's clients take for [`GRANULARITY`] if they know no such setting.
const DISCARD_GRANULARITY: u64 = 64 << 10;
/// The setting for the size of the blocks that a discard gives back.
const GRANULARITY: &CStr = c"rbd_discard_granularity_bytes";
/// The setting for whether a discard leaves out what is no whole block.
const SKIP_PARTIAL: &CStr = c"rbd_skip_partial_discard";

/// The size of the blocks that a discard gives back, in bytes, as it is configured for clients; less isn't worth an operation. 0: every
/// discard is exact.
pub(super) fn discard_granularity(cluster: &Cluster) -> u64 {
    if cluster.get(SKIP_PARTIAL).is_some_and(|value| value.as_c_str() == c"false") {
        return 0;
    }
    cluster.get(GRANULARITY).and_then(|value| uint(&value)).unwrap_or(DISCARD_GRANULARITY)
}

impl Image {
    /// See `Rbd::write_zeroes`.
    pub(crate) async fn write_zeroes(&self, rq: &Request, range: ByteRange) -> Result<(), Error> {
        self.write_back_range(rq, range).await?;
        let objects = || self.data.identity.layout.objects(range);
        let attempt = async || {
            let context = self.enter_until(rq, range.end()).await?;
            self.unmap_objects(rq, &context, Purpose::Write, objects).await
        };
        self.with_lock(rq, attempt).await
    }

    /// See `Rbd::discard`.
    pub(crate) async fn discard(&self, rq: &Request, range: ByteRange) -> Result<(), Error> {
        self.write_back_range(rq, range).await?;
        let layout = self.data.identity.layout;
        let attempt = async || {
            let context = self.enter(rq, Purpose::Discard).await?;
            // Behind the end there is nothing.
            let range = range.truncate(self.size().saturating_sub(range.offset()));
            // What is left of a sector that is cut could not be decrypted.
            let range = self.data.inner_sectors(range);
            let block = |object| whole_blocks(object, layout.object_size(), self.discard_granularity);
            let blocks = || layout.objects(range).filter_map(block);
            self.unmap_objects(rq, &context, Purpose::Discard, blocks).await
        };
        self.with_lock(rq, attempt).await
    }
}

/// The whole blocks of a range that is to be discarded; with a granularity of 0, all of it.
fn whole_blocks(object: ObjectRange, object_size: u64, granularity: u64) -> Option<ObjectRange> {
    let granularity = granularity.min(object_size).max(1);
    let end = object.offset.saturating_add(object.length);
    if granularity == object_size && end == object_size {
        return Some(object);
    }
    let start = object.offset.checked_next_multiple_of(granularity)?;
    let end = end.saturating_sub(end.checked_rem(granularity)?);
    let length = end.checked_sub(start).filter(|length| *length > 0)?;
    Some(ObjectRange::of(object.object, start, length))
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
        whole_blocks(object(offset, bytes), 4 << 20, DISCARD_GRANULARITY)
            .map(|object| (object.offset, object.length))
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
            whole_blocks(object, 64 << 10, DISCARD_GRANULARITY).map(|object| (object.offset, object.length))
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
