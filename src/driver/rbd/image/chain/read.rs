// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reading through a chain. Runs in coroutines, on any thread. Source: RBD format document, section 14.
//!
//! A [`Reader`] cuts the parts of its walk into extents of objects, and reads a window of them at a time.
//! Where an object is known to be missing the walk descends at once, so objects of different images are read
//! side by side. Where an object turns out to be missing, it descends for the next window. Objects that a
//! cache may have are read through the caches, side by side with the window's own operations.

use std::ops::Range;

use super::caches::{ReadCaches, Source, View};
use super::extent::{Extent, Extents};
use super::parent::Parents;
use super::walk::{Part, Walk};
use crate::backend::rados::{Operation, ReadMode};
use crate::driver::rbd::cluster::window::{WINDOW, Window};
use crate::driver::rbd::config::ReadPolicy;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::encryption::{Probe, START_SIZE, header_size};
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::restart::Restart;
use crate::errno::{Errno, ToErrno};
use crate::host::{Buffer, Lent, Pool, Request};
use crate::invariant::OrBroken;
use crate::iov::{ReadMemory, Span};
use crate::range::{ByteRange, Exact, as_len};

/// What is known of an object before it is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Existence {
    /// It does not exist.
    Absent,
    /// It was missing the last time. The reader asks whether it exists and reads the parent at the same time,
    /// which saves a round trip.
    Unlikely,
    Possible,
}

/// What the caller knows of the objects of the image itself, at depth 0.
pub(super) trait OwnObjects {
    fn existence(&self, object: u64) -> Existence;
    /// The cluster has said whether an object exists.
    fn found(&mut self, object: u64, exists: bool);
}

/// Nothing is known, and nothing is remembered.
impl OwnObjects for () {
    fn existence(&self, _: u64) -> Existence {
        Existence::Possible
    }

    fn found(&mut self, _: u64, _: bool) {}
}

/// What a read has met.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// An object exists that was [`Existence::Unlikely`]. The memory has wrong bytes, and the read has to be
    /// repeated.
    pub(super) is_mispredicted: bool,
    /// The greatest depth that has given data.
    pub(super) deepest: usize,
    /// Depth and number of the parents' objects that were missing, and not known to be.
    pub(super) missing: Vec<(usize, u64)>,
    /// The ranges of the memory that read as zeroes, if the reader collects them.
    pub(super) holes: Option<Vec<Range<usize>>>,
}

/// One operation of a read.
#[derive(Debug)]
struct Task {
    extent: Extent,
    target: Target,
}

#[derive(Debug, Clone, Copy)]
enum Target {
    /// The task only asks whether the object exists.
    Nothing,
    /// The request's memory, where the bytes are contiguous.
    Memory,
    /// The bounce buffer, at this offset: the bytes are scattered in the request's memory, or encrypted.
    Bounce(usize),
}

/// The open image that a read belongs to.
#[derive(Debug, Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) view: View<'a>,
    pub(super) caches: &'a ReadCaches,
    /// False for a copyup.
    pub(super) is_guests: bool,
}

/// What one round of a read does beside the operations of its window.
#[derive(Debug, Default)]
struct Round {
    /// How many bytes of the bounce buffer are given out.
    bounced: usize,
    /// The tasks that go through the caches.
    cached: Vec<Task>,
    /// The greatest depth of a task.
    deepest: usize,
}

/// What runs beside the window.
#[derive(Debug, Clone, Copy)]
enum Step<'a> {
    Read(&'a Task),
    Revalidate(&'a Parents),
}

/// One read.
pub(super) struct Reader<'a, O> {
    walk: Walk<'a>,
    extents: Extents,
    /// Objects of a migration's target whose deep copy may be incomplete.
    unchecked: Vec<Extent>,
    memory: ReadMemory<'a>,
    own: O,
    /// `None` for plain reads from the primary OSD.
    context: Option<Context<'a>>,
    outcome: Outcome,
    /// Whether all holes could be filled with zeroes. [`Reader::run`] returns it.
    zeroed: Result<(), Errno>,
    /// A plain read has failed as [`ReadMode::is_compound`] describes, and is repeated.
    needs_compound: bool,
    /// The reads of this round are compound, and bypass the caches.
    is_compound: bool,
}

impl<'a, O: OwnObjects> Reader<'a, O> {
    /// A reader without a range.
    pub(super) fn new(walk: Walk<'a>, memory: ReadMemory<'a>, own: O, context: Option<Context<'a>>) -> Self {
        let (extents, outcome) = (Extents::default(), Outcome::default());
        let (unchecked, needs_compound, is_compound) = (Vec::new(), false, false);
        Self {
            walk,
            extents,
            unchecked,
            memory,
            own,
            context,
            outcome,
            zeroed: Ok(()),
            needs_compound,
            is_compound,
        }
    }

    /// Has the reader list the holes in [`Outcome::holes`], and leave their memory untouched.
    pub(super) fn collect_holes(&mut self) {
        self.outcome.holes = Some(Vec::new());
    }

    /// Adds a part to be read.
    pub(super) fn push(&mut self, part: Part) {
        self.walk.push(part);
    }

    /// Adds a part that is one object of the image and one piece of memory, and that the caller has read with
    /// the result `ret`.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(super) fn push_result(&mut self, part: Part, object: ObjectRange, ret: i64) -> Result<(), Errno> {
        self.complete(&Task { extent: Extent::new((part, object)), target: Target::Memory }, ret, None)
    }

    /// Adds what shows in a part whose image has no object.
    pub(super) fn push_missing(&mut self, part: Part) {
        let shown = self.walk.descend(part);
        self.hole(part.at.plus(shown), part.range.len().minus(shown));
    }

    /// Reads all parts. `buffers` gives the bounce buffers.
    ///
    /// # Errors
    /// The librados error; `ENOMEM`; `EIO` if a part exceeds the memory; a `Restart` if the pool of a parent
    /// was deleted.
    pub(super) async fn run(&mut self, rq: &Request, buffers: &Pool<Buffer>) -> Result<(), Error> {
        let mut window = Window::new();
        loop {
            let mut round = Round::default();
            self.is_compound = self.needs_compound;
            if !window.fill(|| self.next_uncached(&mut round)) && round.cached.is_empty() {
                if self.unchecked.is_empty() {
                    return Ok(self.zeroed?);
                }
                Box::pin(self.check_copied(rq)).await.map_err(|errno| self.walk.failed(errno))?;
                continue;
            }
            let mut buffer =
                if round.bounced > 0 { Some(buffers.borrow(rq, round.bounced).await?) } else { None };
            let lent = buffer.as_mut().map(|buffer| buffer.lend());
            let started = window.start(|task| self.start(rq, task, lent.as_ref()));
            let rets = self.read_cached(rq, &round, lent.as_ref()).await;
            if let Some(lent) = lent {
                lent.returned(rq).await;
            }
            let mut completed =
                window.complete(rq, |task, ret| self.complete(task, ret, buffer.as_deref_mut())).await;
            for (task, ret) in round.cached.iter().zip(&rets) {
                completed = completed.and(self.complete(task, *ret, buffer.as_deref_mut()));
            }
            if self.outcome.is_mispredicted {
                // Errors of the parent don't count then: after a flatten it may be gone.
                return Ok(());
            }
            completed.and(started).map_err(|errno| self.walk.failed(errno))?;
            rets.get(round.cached.len()).copied().map(Errno::check).transpose()?;
        }
    }

    /// Ends the read.
    pub(super) fn finish(self) -> (Outcome, O) {
        (self.outcome, self.own)
    }

    /// Has each unchecked object read from the target of its migration if its deep copy is complete, and else
    /// from the source.
    async fn check_copied(&mut self, rq: &Request) -> Result<(), Errno> {
        let unchecked = std::mem::take(&mut self.unchecked);
        let check = async |rq: &Request, Extent { part, range, .. }: &Extent| {
            self.walk.migration(part.depth).or_broken()?.check_copied(rq, range.object).await
        };
        let checked = rq.join_all(unchecked.iter(), check).await;
        for (extent, is_copied) in unchecked.into_iter().zip(checked) {
            if is_copied? {
                self.extents.put_back(extent);
            } else {
                self.descend(&extent);
            }
        }
        Ok(())
    }

    /// The next task for the window. The tasks that go through the caches are added to `round`.
    fn next_uncached(&mut self, round: &mut Round) -> Option<Task> {
        while round.cached.len() < WINDOW {
            let task = self.next_task(&mut round.bounced)?;
            round.deepest = round.deepest.max(task.extent.part.depth);
            let is_cached = |context| self.source(context, &task).is_cached(task.extent.range.length);
            if matches!(task.target, Target::Nothing)
                || self.is_compound
                || !self.context.is_some_and(is_cached)
            {
                return Some(task);
            }
            round.cached.push(task);
        }
        None
    }

    fn source(&self, context: Context<'a>, task: &Task) -> Source<'a> {
        Source::new(&self.walk, task.extent.part.depth, context.view)
    }

    /// Runs the cached tasks of a round, and returns their results. A round that reads a grandparent also
    /// checks the parents' headers if that is due, so the caller's validation needs no further round trip.
    /// The result of that check comes last.
    async fn read_cached(&self, rq: &Request, round: &Round, lent: Option<&Lent<'_>>) -> Vec<i64> {
        let Some(context) = self.context else { return Vec::new() };
        let parents =
            self.walk.parents().filter(|parents| round.deepest > 1 && parents.is_revalidation_due());
        if round.cached.is_empty() && parents.is_none() {
            return Vec::new();
        }
        let run = async |rq: &Request, step: Step<'_>| match step {
            Step::Read(task) => {
                let stored = self.stored_range(&task.extent);
                let Some(to) = self.span(task, &stored, lent) else { return Errno::EINVAL.to_ret().into() };
                context.caches.read(rq, self.source(context, task), &stored, to, context.is_guests).await
            }
            Step::Revalidate(parents) => match parents.revalidate_if_due(rq).await {
                // The caller's validation finds the parents outdated.
                Ok(()) | Err(Error::Restart(Restart::ParentMoved)) => 0,
                Err(error) => error.errno().to_ret().into(),
            },
        };
        let steps = round.cached.iter().map(Step::Read).chain(parents.map(Step::Revalidate));
        // On the heap, which keeps the future of other reads small.
        Box::pin(rq.join_all(steps, run)).await
    }

    /// The next operation. `bounced` counts the bytes of the bounce buffer that are given out.
    fn next_task(&mut self, bounced: &mut usize) -> Option<Task> {
        while self.unchecked.len() < WINDOW {
            let extent = self.extents.next(&mut self.walk)?;
            let (part, object) = (extent.part, extent.range);
            let existence = match self.walk.parent(part.depth) {
                None => self.own.existence(object.object),
                Some(parent) if parent.is_absent(object.object) => Existence::Absent,
                Some(_) => Existence::Possible,
            };
            if existence != Existence::Absent
                && self
                    .walk
                    .migration(part.depth)
                    .is_some_and(|target| target.may_be_incomplete(object.object))
            {
                self.unchecked.push(extent);
                continue;
            }
            if existence != Existence::Possible {
                self.descend(&extent);
            }
            let target = match existence {
                Existence::Absent => continue,
                Existence::Unlikely => Target::Nothing,
                Existence::Possible if self.is_direct(&extent) => Target::Memory,
                Existence::Possible => {
                    let offset = *bounced;
                    *bounced = offset.plus(as_len(self.stored_range(&extent).length));
                    Target::Bounce(offset)
                }
            };
            return Some(Task { extent, target });
        }
        None
    }

    /// Whether the library can read into the request's memory. The guest must never see encrypted bytes
    /// there.
    fn is_direct(&self, extent: &Extent) -> bool {
        let Extent { part, range: object, .. } = extent;
        !self.walk.decrypts(part.depth)
            && extent.is_one_piece()
            && self.memory.span(part.at.plus(as_len(object.first)), as_len(object.length)).is_some()
    }

    /// The range that has to be read of an object: whole sectors, if they are encrypted.
    fn stored_range(&self, Extent { part, range: object, .. }: &Extent) -> ObjectRange {
        if self.walk.decrypts(part.depth) {
            self.walk.data(part.depth).whole_sectors_of(object)
        } else {
            *object
        }
    }

    fn start(&self, rq: &Request, task: &Task, lent: Option<&Lent<'_>>) -> Result<Operation, Errno> {
        let depth = task.extent.part.depth;
        let (data, stored) = (self.walk.data(depth), self.stored_range(&task.extent));
        let policy = self.context.map_or(ReadPolicy::default(), |context| context.view.config.read_policy);
        let mode = policy.mode(self.walk.origin(depth), stored.length, data.layout().object_size());
        if let Target::Nothing = task.target {
            return data.stat_at(rq, mode.replica, stored.object);
        }
        let mode = ReadMode { is_compound: self.is_compound, ..mode };
        Ok(data.read(rq, mode, &stored, self.span(task, &stored, lent).or_broken()?))
    }

    /// The memory that a task reads into.
    fn span<'s>(&'s self, task: &Task, stored: &ObjectRange, lent: Option<&'s Lent<'_>>) -> Option<Span<'s>> {
        let length = as_len(stored.length);
        match task.target {
            Target::Nothing => None,
            Target::Memory => self.memory.span(task.extent.part.at.plus(as_len(stored.first)), length),
            Target::Bounce(offset) => lent?.span(offset, length).ok(),
        }
    }

    /// Handles what the library has returned for a task.
    fn complete(&mut self, task: &Task, ret: i64, buffer: Option<&mut Buffer>) -> Result<(), Errno> {
        let Task { extent: extent @ Extent { part, range: object, .. }, target } = task;
        let result = Errno::check(ret);
        if result == Err(Errno::ERANGE) && !self.is_compound && !matches!(target, Target::Nothing) {
            self.needs_compound = true;
            self.extents.put_back(extent.clone());
            return Ok(());
        }
        let is_missing = result == Err(Errno::ENOENT);
        match part.depth {
            0 => self.own.found(object.object, !is_missing),
            depth if is_missing => self.outcome.missing.push((depth, object.object)),
            depth => self.outcome.deepest = self.outcome.deepest.max(depth),
        }
        if let Target::Nothing = target {
            self.outcome.is_mispredicted |= !is_missing;
            return Ok(());
        }
        if is_missing {
            self.descend(extent);
            return Ok(());
        }
        let stored = self.stored_range(extent);
        let bytes = usize::try_from(result?)
            .ok()
            .filter(|bytes| *bytes <= as_len(stored.length))
            .ok_or(Errno::EIO)?;
        let bounced = match *target {
            Target::Bounce(offset) => {
                let read = buffer.or_broken()?.bytes_mut(offset, as_len(stored.length))?;
                self.decrypt(part.depth, &stored, read, bytes)?;
                Some(&*read)
            }
            _ => None,
        };
        for (part, object) in extent.members() {
            let lead = as_len(object.offset.minus(stored.offset));
            let source = bounced.map(|read| read.get(lead..).or_broken()).transpose()?;
            self.scatter(part, &object, source, bytes.saturating_sub(lead))?;
        }
        Ok(())
    }

    /// Fills the pieces of a range of an object, of which the first `left` bytes exist. Without a `source`
    /// these bytes are in place already.
    fn scatter(
        &mut self,
        part: Part,
        object: &ObjectRange,
        mut source: Option<&[u8]>,
        mut left: usize,
    ) -> Result<(), Errno> {
        for piece in object.pieces() {
            let (at, length) = (part.at.plus(as_len(piece.at)), as_len(piece.length));
            let filled = left.min(length);
            if let Some(bytes) = source {
                let (now, later) = bytes.split_at_checked(length).or_broken()?;
                self.memory.copy_in(at, now, filled)?;
                source = Some(later);
            }
            // Reads past the end of an object return zeroes, not the parent's data.
            self.hole(at.plus(filled), length.minus(filled));
            left = left.minus(filled);
        }
        Ok(())
    }

    /// Decrypts the first `bytes` bytes of `read`, if the image at that depth is encrypted.
    fn decrypt(
        &self,
        depth: usize,
        stored: &ObjectRange,
        read: &mut [u8],
        bytes: usize,
    ) -> Result<(), Errno> {
        if !self.walk.decrypts(depth) {
            return Ok(());
        }
        // Another client may have cut the object within a sector. Only that sector is lost.
        let data = self.walk.data(depth);
        let sectors = read.get_mut(..bytes.next_multiple_of(as_len(data.sector_size()))).or_broken()?;
        sectors.get_mut(bytes..).unwrap_or_default().fill(0);
        data.decrypt(stored.object, stored.offset, sectors)
    }

    /// Continues in the next parent for each piece of a missing object.
    fn descend(&mut self, extent: &Extent) {
        for (part, object) in extent.members() {
            pieces(part, &object).for_each(|piece| self.push_missing(piece));
        }
    }

    fn hole(&mut self, at: usize, length: usize) {
        match &mut self.outcome.holes {
            _ if length == 0 => {}
            Some(holes) => holes.push(at..at.plus(length)),
            None => self.zeroed = self.zeroed.and(self.memory.copy_in(at, &[], length)),
        }
    }
}

/// The pieces of a part that one of its objects has.
fn pieces(part: Part, object: &ObjectRange) -> impl Iterator<Item = Part> + use<> {
    let bytes = |length: u64| i64::try_from(length).unwrap_or(i64::MAX);
    object.pieces().map(move |piece| {
        let range = part.range.advance(bytes(piece.at)).truncate(bytes(piece.length));
        Part { range, at: part.at.plus(as_len(piece.at)), ..part }
    })
}

/// Reads a range of the image at `depth` as it is stored, for a LUKS header. Takes missing objects for holes
/// without a check.
///
/// # Errors
/// As [`Reader::run`].
pub(crate) async fn read_raw(
    rq: &Request,
    walk: Walk<'_>,
    depth: usize,
    range: ByteRange,
) -> Result<Vec<u8>, Error> {
    let mut buffer = Buffer::with_length(range.len())?;
    let lent = buffer.lend();
    let read = async {
        let memory = ReadMemory::Buffer(lent.span(0, range.len())?);
        let mut reader = Reader::new(walk.raw(), memory, (), None);
        reader.push(Part { depth, range, at: 0 });
        reader.run(rq, &Pool::new()).await
    };
    let read = read.await;
    lent.returned(rq).await;
    read?;
    Ok(buffer.bytes(0, range.len())?.to_vec())
}

/// As [`read_raw`], for the first `length` bytes.
///
/// # Errors
/// As [`Reader::run`].
pub(crate) async fn read_start(
    rq: &Request,
    walk: Walk<'_>,
    depth: usize,
    length: usize,
) -> Result<Vec<u8>, Error> {
    read_raw(rq, walk, depth, ByteRange::new(0, i64::try_from(length).map_err(|_| Errno::EINVAL)?)?).await
}

/// The LUKS header without its key slots, as the image shows it; empty without a valid one.
///
/// # Errors
/// As [`Reader::run`].
pub(crate) async fn read_luks_header<'a>(
    rq: &Request,
    walk: impl Fn() -> Walk<'a>,
) -> Result<Vec<u8>, Error> {
    let start = read_start(rq, walk(), 0, START_SIZE).await?;
    match start.first_chunk().and_then(Probe::new).and_then(|probe| header_size(probe, &start)) {
        Some(size) => read_start(rq, walk(), 0, size).await,
        None => Ok(Vec::new()),
    }
}
