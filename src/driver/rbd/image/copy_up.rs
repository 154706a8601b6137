// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The first change of an object that a clone does not have yet: the object gets the data that its parent shows there. Runs in coroutines,
//! on any thread. Source: RBD format document, sections 15.3 and 15.4.
//!
//! That fails if the object exists by now, because another client, or a request that has timed out, was faster. Then it is changed as it is.
//!
//! An image with snapshots needs two operations. The first one creates the object as if there were no snapshots, so that these see the
//! data, too; the second one changes it. In one operation the snapshots would go on without an object, and lose their data when the image is
//! flattened.

use std::iter;
use std::ops::Range;
use std::sync::atomic::Ordering;

use super::buffers;
use super::change::Change;
use super::context::Purpose;
use super::data::as_len;
use super::new_object::NewObject;
use super::read_clone::{Chain, Part, Progress};
use super::read_one::is_missing;
use super::unlock::shared_header;
use super::{DataObjects, Image, ParentLink, Parents, WriteContext};
use crate::backend::rados::{Operation, PoolHandle, WriteOp};
use crate::driver::rbd::cluster::window::{join_each, WINDOW};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::header::Snapshot;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::owner::snapshot_maps;
use crate::errno::Errno;
use crate::host::{Lent, Request};
use crate::iov::{ReadMemory, Span};
use crate::range::ByteRange;

/// So many bytes of a parent are read in one operation: the client takes what has arrived while the server sends the next ones.
const PIECE: usize = 1 << 20;
/// So many bytes of a parent are in memory at most for one request, but for an object that is larger.
const COPIED_AT_ONCE: u64 = 64 << 20;

/// What is known of an object that gets its parent's data.
#[derive(Debug, Clone, Copy)]
pub(super) struct Missing {
    /// What [`Copied::newest`](super::copied::Copied::newest) gave before the object was missing.
    pub(super) newest_copy: u64,
    /// The object was missing earlier, and has not been asked for since.
    pub(super) is_guess: bool,
    /// What the request does that needs it.
    pub(super) purpose: Purpose,
}

impl Image {
    /// How many bytes of a parent show in the image.
    pub(super) fn shown(&self) -> u64 {
        u64::try_from(self.overlap.load(Ordering::Acquire)).unwrap_or(0)
    }

    /// Whether a parent shows where the image has no such object.
    pub(super) fn has_parent_data(&self, object: u64) -> bool {
        let overlap = self.shown();
        overlap > 0 && self.data.identity.layout.object_length(object, overlap) > 0
    }

    /// Changes an object that was missing a moment ago, and has data in a parent. `pool` sends the change; without a change the object only
    /// gets the data that snapshots have to keep.
    ///
    /// # Errors
    /// The cluster's; [`Error::ParentMoved`] if the chain has to be opened again.
    pub(super) async fn copy_up(
        &self,
        rq: &Request,
        context: &WriteContext,
        pool: &PoolHandle,
        object: &ObjectRange,
        change: Option<Change<'_>>,
        missing: Missing,
    ) -> Result<(), Error> {
        let number = object.object;
        // Until the object has its data, and that is noted.
        let range = number..number.saturating_add(1);
        let _claim = match missing.purpose {
            Purpose::Write => Some(self.copying.claim(rq, range).await?),
            // Whoever has the object may wait for space. Then both copy it, as two clients would.
            Purpose::Discard => self.copying.try_claim(range),
        };
        let is_copied = self.copied.is_since(number, missing.newest_copy);
        if is_copied && self.change_existing(rq, pool, object, change).await? {
            // Another request has copied the data up. This one may have noted the object as missing after that.
            self.note_seen(number, true);
            return Ok(());
        }
        let hidden = match change {
            // What is replaced anyway need not be copied, unless a snapshot has to see it.
            Some(change) if context.snapshots.is_empty() => change.replaced(object),
            _ => 0..0,
        };
        let (overlap, parents) = self.parents();
        let parents = parents.ok_or(Error::ParentMoved)?;
        let chain = Chain { clone: self, overlap, parents: Some(&parents) };
        // While the parent is read.
        let own = missing.is_guess.then(|| self.data.exists(rq, number));
        let copy = self.read_object(rq, number, self.parent_length(number), hidden, chain).await;
        // Whatever came of that: an operation must not be dropped before it has completed.
        if let Some(own) = own {
            let exists = !is_missing(own.await);
            self.note_seen(number, exists);
            if exists && self.change_existing(rq, pool, object, change).await? {
                return Ok(());
            }
        }
        let copy = copy?;
        if change.is_some() || !copy.is_zero() {
            // As late as that: if this client dies before the object is there, `rbd flatten` of Ceph 16 goes by the map, and loses the parent's data.
            self.note_in_map(rq, context, || iter::once(*object)).await?;
        }
        if !context.snapshots.is_empty() && !copy.is_zero() {
            self.copy_for_snapshots(rq, context, pool, number, copy).await?;
            if !self.change_existing(rq, pool, object, change).await? {
                return Err(Errno::EIO.into());
            }
            return Ok(());
        }
        let Some(change) = change else { return Ok(()) };
        let op = change.add_to(copy.finish(), object, &self.data)?;
        let is_created = created(self.change_object(rq, pool, number, op).await)?;
        if !is_created && !self.change_existing(rq, pool, object, Some(change)).await? {
            return Err(Errno::EIO.into());
        }
        self.note_copied(number);
        Ok(())
    }

    /// Gives an object its parent's data as if there were no snapshots, so that they see it, too. It waits for space if `pool` does.
    async fn copy_for_snapshots(
        &self,
        rq: &Request,
        context: &WriteContext,
        pool: &PoolHandle,
        object: u64,
        copy: NewObject,
    ) -> Result<(), Error> {
        if context.state.features.contains(Features::OBJECT_MAP) {
            let fast_diff = context.state.features.contains(Features::FAST_DIFF);
            let snapshots = self.snapshots_with_parent_data(context, object);
            snapshot_maps::before_copyup(self.header(), rq, &snapshots, object, fast_diff).await?;
        }
        let plain = &self.data.pool;
        let op = copy.finish();
        let done = if context.waits_for_space(pool) {
            self.change_object(rq, plain, object, op).await
        } else {
            self.change_object(rq, &plain.in_namespace(plain.namespace())?.also_when_full(), object, op).await
        };
        created(done)?;
        self.note_copied(object);
        Ok(())
    }

    /// The ids of the snapshots that show the parent in an object, the oldest first.
    pub(super) fn snapshots_with_parent_data(&self, context: &WriteContext, object: u64) -> Vec<u64> {
        let layout = self.data.identity.layout;
        let shows =
            |snapshot: &&Snapshot| layout.object_length(object, snapshot.parent_overlap.unwrap_or(0)) > 0;
        context.snapshots.iter().filter(shows).map(|snapshot| snapshot.info.id).collect()
    }

    /// Creates an object with its parent's data, if it doesn't exist. Snapshots see that, too.
    pub(super) async fn create_from_parent(
        &self,
        rq: &Request,
        context: &WriteContext,
        object: u64,
    ) -> Result<(), Error> {
        let _claim = self.copying.claim(rq, object..object.saturating_add(1)).await?;
        let (overlap, parents) = self.parents();
        let parents = parents.ok_or(Error::ParentMoved)?;
        let chain = Chain { clone: self, overlap, parents: Some(&parents) };
        let length = self.parent_length(object);
        let copy = self.read_object(rq, object, length, 0..0, chain).await?;
        self.copy_for_snapshots(rq, context, &context.writer, object, copy).await
    }

    /// Notes that an object has its parent's data.
    fn note_copied(&self, object: u64) {
        self.note_seen(object, true);
        self.copied.note(object);
    }

    /// Gives an object the data of its parent that snapshots see, if it doesn't exist.
    pub(super) async fn copy_up_missing(
        &self,
        rq: &Request,
        context: &WriteContext,
        object: u64,
    ) -> Result<(), Error> {
        let whole = ObjectRange::of(object, 0, self.object_size());
        let missing = Missing { newest_copy: self.copied.newest(), is_guess: false, purpose: Purpose::Write };
        let is_absent = context.map.as_ref().is_some_and(|map| map.is_absent(object));
        if !is_absent && self.change_existing(rq, &context.writer, &whole, None).await? {
            return Ok(());
        }
        self.copy_up(rq, context, &context.writer, &whole, None, missing).await
    }

    /// After a rollback to a snapshot that sees more of the parent than the image does: the objects that the snapshot does not have get that
    /// data. `link` and `parents` are the snapshot's, and `count` the number of its objects.
    pub(super) async fn restore_parent_data(
        &self,
        rq: &Request,
        context: &WriteContext,
        link: &ParentLink,
        parents: &Parents,
        count: u64,
    ) -> Result<(), Error> {
        let layout = self.data.identity.layout;
        let now = self.overlap.load(Ordering::Acquire);
        if link.overlap <= now {
            return Ok(());
        }
        let (seen, now) = (u64::try_from(link.overlap).unwrap_or(0), u64::try_from(now).unwrap_or(0));
        let chain = Chain { clone: self, overlap: parents.overlap(link, &self.data), parents: Some(parents) };
        let has_less =
            |object: &u64| layout.object_length(*object, seen) > layout.object_length(*object, now);
        let restore = async |rq: &Request, object: u64| {
            let copy = if self.data.is_header(object) {
                let header = shared_header(rq, &self.data, link, parents, object).await?;
                NewObject::new(0..0)?.add(&header[..], 0)
            } else {
                let length = as_len(layout.object_length(object, seen));
                self.read_object(rq, object, length, 0..0, chain).await?
            };
            if copy.is_zero() {
                return Ok(());
            }
            if let Some(map) = &context.map {
                map.note(&self.owner, rq, object..object.saturating_add(1)).await?;
            }
            created(self.change_object(rq, &context.writer, object, copy.finish()).await)?;
            Ok(())
        };
        join_each(rq, self.most_copies(), (0..count).filter(has_less), restore).await
    }

    /// Changes an object if it exists; else false. Without a change it only asks.
    async fn change_existing(
        &self,
        rq: &Request,
        pool: &PoolHandle,
        object: &ObjectRange,
        change: Option<Change<'_>>,
    ) -> Result<bool, Errno> {
        let done = match change {
            Some(change) => {
                let op = change.add_to(WriteOp::new()?.assert_exists(), object, &self.data)?;
                self.change_object(rq, pool, object.object, op).await
            }
            None => self.data.exists(rq, object.object).await.and_then(Errno::check).map(drop),
        };
        match done {
            Err(errno) if errno == Errno::ENOENT => Ok(false),
            done => done.map(|()| true),
        }
    }

    /// Changes an object with an operation.
    pub(super) async fn change_object(
        &self,
        rq: &Request,
        pool: &PoolHandle,
        object: u64,
        op: WriteOp,
    ) -> Result<(), Errno> {
        let name = self.data.identity.names.name(object);
        let done = pool.change(rq, name.as_c_str(), op).await.and_then(Errno::check).map(drop);
        self.timed_out.note(object, done)
    }

    /// How many objects are copied up side by side: librados keeps their data until they are written.
    pub(super) fn most_copies(&self) -> usize {
        as_len(COPIED_AT_ONCE.checked_div(self.object_size()).unwrap_or(0)).clamp(1, WINDOW)
    }

    /// How many bytes of an object, from its beginning, show the parent.
    fn parent_length(&self, object: u64) -> usize {
        as_len(self.data.identity.layout.object_length(object, self.shown()))
    }

    /// Reads the first `length` bytes of an object from the parents in a chain, for an operation that creates it. What belongs to `hidden` is left
    /// out.
    async fn read_object(
        &self,
        rq: &Request,
        object: u64,
        length: usize,
        hidden: Range<usize>,
        chain: Chain<'_>,
    ) -> Result<NewObject, Error> {
        let mut buffer = buffers::take(&self.buffers.copies, rq, length).await?;
        let ranges: Vec<_> = self.data.identity.layout.image_ranges(object, 0, as_u64(length)).collect();
        // Nearly always it is one object of the direct parent, and not encrypted.
        let same = match ranges[..] {
            [range] if self.data.layer.is_none() => chain.one_in_parent(range).map(|there| (range, there)),
            _ => None,
        };
        if let Some((_, there)) = &same {
            let new = NewObject::new(hidden.clone())?;
            let lent = buffer.lend();
            let new = match start_reads(rq, chain.data(1), there, &lent) {
                Ok(reads) => collect(reads, new).await.map_err(|errno| self.header().check(errno)),
                Err(errno) => Err(errno),
            };
            lent.returned(rq).await;
            if let Some(new) = new? {
                return if chain.is_direct_valid(rq).await? { Ok(new) } else { Err(Error::ParentMoved) };
            }
        }
        // Of an encrypted image gaps are written, too, wherever there is something behind them.
        let replaced = if self.data.layer.is_none() { hidden.clone() } else { 0..0 };
        let lent = buffer.lend();
        let end = match lent.span(0, length) {
            Some(span) => read_behind(rq, chain, &ranges, same, replaced, span).await,
            None => Err(Errno::EINVAL.into()),
        };
        lent.returned(rq).await;
        let plain = buffer.bytes(0, end?);
        let new = NewObject::new(hidden)?;
        if let Some(encrypted) = self.data.encrypted_copy(object, plain)? {
            return Ok(new.add_encrypted(plain, &encrypted));
        }
        let pieces = plain.chunks(PIECE).enumerate().rev();
        Ok(pieces.fold(new, |new, (index, piece)| new.add(piece, index.saturating_mul(PIECE))))
    }
}

/// Reads ranges of a clone from its parents, one behind the other. Returns where the last bytes end that are in an object and not in `hidden`.
/// `missing` is the object of the direct parent that should have had the only range, and turned out to be missing.
async fn read_behind(
    rq: &Request,
    chain: Chain<'_>,
    ranges: &[ByteRange],
    missing: Option<(ByteRange, ObjectRange)>,
    hidden: Range<usize>,
    span: Span<'_>,
) -> Result<usize, Error> {
    let parts = |memory: ReadMemory<'_>| {
        let (mut parts, mut at): (Vec<Part>, usize) = (Vec::new(), 0);
        if let Some((range, there)) = &missing {
            let part = Part { image: 1, range: chain.in_parent(*range), at };
            chain.follow(part, there, memory, &mut parts);
            return parts;
        }
        for range in ranges {
            parts.push(Part { image: 1, range: chain.in_parent(*range), at });
            at = at.saturating_add(range.len());
        }
        parts
    };
    // Where no image has an object the memory is not looked at, so that it need not be filled with zeroes.
    let nothing = ReadMemory::Buffer(span.part(0, 0).ok_or(Errno::EINVAL)?);
    let is_hole = chain.plan(&mut parts(nothing), nothing).0.is_empty();
    let memory = if is_hole { nothing } else { ReadMemory::Buffer(span) };
    let missing = missing.iter().map(|(_, there)| (1, there.object)).collect();
    let progress = Progress::new(parts(memory), missing).hiding(hidden);
    chain.go_on(rq, progress, memory).await?.ok_or(Error::ParentMoved)
}

/// A piece of an object that is being read: where it begins, and its memory.
type Reading<'a> = (usize, Span<'a>, Operation);

/// Begins to read all of an object's range, the end first.
fn start_reads<'a>(
    rq: &Request,
    data: &DataObjects,
    range: &ObjectRange,
    lent: &'a Lent<'_>,
) -> Result<Vec<Reading<'a>>, Errno> {
    let length = as_len(range.length);
    let start = |at: usize| {
        let span = lent.span(at, PIECE.min(length.saturating_sub(at))).ok_or(Errno::EINVAL)?;
        let offset = range.offset.saturating_add(as_u64(at));
        let piece = ObjectRange::of(range.object, offset, as_u64(span.length()));
        Ok((at, span, data.read(rq, &piece, span)))
    };
    (0..length).step_by(PIECE).rev().map(start).collect()
}

/// Adds what has been read to a new object, as it arrives. `None` if the parent has no such object.
async fn collect(reads: Vec<Reading<'_>>, mut new: NewObject) -> Result<Option<NewObject>, Errno> {
    let (mut is_missing, mut result) = (false, Ok(()));
    for (at, span, read) in reads {
        let bytes = read.await.and_then(Errno::check);
        let bytes = bytes.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        match bytes.and_then(|bytes| span.part(0, bytes).ok_or(Errno::EIO)) {
            Ok(there) => new = new.add(&there, at),
            Err(errno) if errno == Errno::ENOENT => is_missing = true,
            Err(errno) => result = result.and(Err(errno)),
        }
    }
    result.map(|()| (!is_missing).then_some(new))
}

/// Whether an operation has created its object; false if it exists.
fn created(result: Result<(), Errno>) -> Result<bool, Errno> {
    match result {
        Err(errno) if errno.code() == libc::EEXIST => Ok(false),
        result => result.map(|()| true),
    }
}

fn as_u64(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}
