// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The steps of every change of data objects: append a write to the journal, update the object map, send the operations, and copy up the objects that a clone lacks.

use std::cell::RefCell;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use super::change::{Change, Condition, Mutation};
use super::copyup::{Copyup, Miss};
use super::extents::Extents;
use super::sender::Sender;
use crate::driver::rbd::cluster::window::{for_each, join_each, WINDOW};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::journal::event::Event;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::chain::Chain;
use crate::driver::rbd::image::state::{ImageState, Purpose, WhenFull, WriteContext};
use crate::driver::rbd::journal::Journal;
use crate::driver::rbd::restart::{Changed, Restart};
use crate::errno::Errno;
use crate::host::{Buffer, Request};
use crate::range::{as_len, as_u64, ByteRange};

/// How many windows of a journaled write are in flight together: all that one step of a write-back has.
const JOURNALED_WINDOWS: usize = 9;

/// What a change does with an object that doesn't exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenMissing {
    /// It creates the object.
    Create,
    /// It creates the object only if that has to hide data of a parent.
    HideParent,
    /// It leaves the object out.
    Skip,
}

/// How objects are changed.
#[derive(Clone, Copy)]
pub(super) struct Options<'a> {
    pub(super) purpose: Purpose,
    pub(super) when_full: WhenFull,
    pub(super) when_missing: WhenMissing,
    /// Whether the change is a write that the journal does not have yet. The caller records other changes itself.
    pub(super) is_new_write: bool,
    /// Gets the number of each object that was tried, and whether it was changed. With this a failed object doesn't stop the others.
    pub(super) outcome: Option<&'a dyn Fn(u64, bool)>,
}

impl Options<'_> {
    pub(super) const WRITE: Self = Self {
        purpose: Purpose::Write,
        when_full: WhenFull::Wait,
        when_missing: WhenMissing::Create,
        is_new_write: true,
        outcome: None,
    };

    /// Passes the result of an object to `outcome`, and returns it.
    fn report<T>(&self, object: u64, result: Result<T, Error>) -> Result<T, Error> {
        if let Some(outcome) =
            self.outcome.filter(|_| !matches!(result, Err(Error::Restart(Restart::Again(_)))))
        {
            outcome(object, result.is_ok());
        }
        result
    }
}

/// The first step for one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Skip,
    /// Send the change. A guarded change fails if the object is missing, and a copyup follows.
    Send {
        is_guarded: bool,
    },
    /// Begin with the copyup. A guess has not been confirmed by the object map or by the cluster.
    Copyup {
        is_guess: bool,
    },
}

/// A range of an object, and how many bytes the ranges before it have in the request.
type Item = (ObjectRange, usize);

/// An object, and generations of extents with its new bytes as they are to be stored.
pub(crate) type Stored = (u64, Vec<Arc<Extents>>);

/// The data objects of an image, as something to change.
#[derive(Debug)]
pub(crate) struct Objects {
    state: Arc<ImageState>,
    chain: Arc<Chain>,
    sender: Arc<Sender>,
    copyup: Copyup,
}

impl Objects {
    pub(crate) fn new(state: Arc<ImageState>, chain: Arc<Chain>) -> Self {
        let sender = Arc::new(Sender::new(Arc::clone(&state)));
        let copyup = Copyup::new(Arc::clone(&state), Arc::clone(&chain), Arc::clone(&sender));
        Self { state, chain, sender, copyup }
    }

    pub(super) fn state(&self) -> &ImageState {
        &self.state
    }

    pub(super) fn chain(&self) -> &Chain {
        &self.chain
    }

    pub(crate) fn sender(&self) -> &Sender {
        &self.sender
    }

    pub(crate) fn copyup(&self) -> &Copyup {
        &self.copyup
    }

    /// Changes ranges of objects. `ranges` has to give the same ranges at each call, in ascending order. `change` gets a range, and the number
    /// of bytes in the ranges before it.
    ///
    /// # Errors
    /// The first one of the cluster or of `change`; a restart.
    pub(super) async fn change<'a, R: Iterator<Item = ObjectRange>>(
        &self,
        rq: &Request,
        context: &WriteContext,
        options: Options<'_>,
        ranges: impl Fn() -> R,
        change: impl Fn(&ObjectRange, usize) -> Result<Change<'a>, Errno>,
    ) -> Result<(), Error> {
        // Rare branches are on the heap, which keeps the future of a write small.
        if context.is_migrating {
            Box::pin(self.copyup.deep_copy_all(rq, context, ranges().map(|range| range.object))).await?;
        }
        if let Some(journal) = context.journal.as_deref().filter(|_| options.is_new_write) {
            // The guest may change its memory at any time, and journal and object have to get the same bytes.
            let stored = |(range, at): Item| {
                Ok((range.object, change(&range, at)?.to_stored(self.state.data(), &range)?))
            };
            let mut objects = with_offsets(ranges()).map(stored).collect::<Result<Vec<_>, Errno>>()?;
            // A write that begins within a stripe comes back to the first objects of the set.
            objects.sort_unstable_by_key(|(object, _)| *object);
            return Box::pin(self.write_journaled(rq, context, journal, options, &objects)).await;
        }
        // A wrong guess reads a parent's object for nothing, so only a write of one object guesses. With a map there is no need to.
        let may_guess = || {
            options.when_missing == WhenMissing::Create && context.map.is_none() && ranges().nth(1).is_none()
        };
        let step = |range: &ObjectRange| self.first_step(context, options.when_missing, may_guess, range);
        let needs_update = |range: &ObjectRange| {
            context.needs_pre_update(range.object) && matches!(step(range), Step::Send { .. })
        };
        if ranges().any(|range| needs_update(&range)) {
            Box::pin(self.pre_update(rq, context, ranges().filter(needs_update).map(|range| range.object)))
                .await?;
        }
        // The writes count as in flight before the sender looks at the map.
        let _in_flight = context.map.as_ref().map(|map| map.begin(|| ranges().map(|range| range.object)));
        let generation = self.copyup.generation();
        let missing = RefCell::new(Vec::new());
        let to_send = with_offsets(ranges()).filter_map(|item| match step(&item.0) {
            Step::Skip => None,
            Step::Send { is_guarded } => Some((item, is_guarded)),
            Step::Copyup { is_guess } => {
                missing.borrow_mut().push((item, is_guess));
                None
            }
        });
        let start = |((range, at), is_guarded): &(Item, bool)| {
            let condition = if *is_guarded { Condition::Exists } else { Condition::None };
            let mutation = Mutation { range: *range, condition, change: Some(change(range, *at)?) };
            let started = self.sender.start(rq, context, context.pool(options.when_full), mutation);
            started.or_else(|error| options.report(range.object, Err(error)))
        };
        let completed = |(item, is_guarded): &(Item, bool), ret| {
            let object = item.0.object;
            let result = match self.sender.finish(object, ret) {
                Err(errno) if errno == Errno::ENOENT && *is_guarded => {
                    self.chain.set_exists(object, false);
                    missing.borrow_mut().push((*item, false));
                    return Ok(());
                }
                Err(errno) if errno == Errno::ENOENT && options.when_missing != WhenMissing::Create => Ok(()),
                // Such a change succeeds also if the object is missing.
                result if options.when_missing == WhenMissing::Skip => result,
                result => result.inspect(|()| self.chain.set_exists(object, true)),
            };
            options.report(object, result.map_err(Error::from))
        };
        let sent = for_each(rq, to_send, start, completed).await;
        let missing = missing.take();
        if missing.is_empty() {
            return sent;
        }
        let copy = async |rq: &Request, ((range, at), is_guess): (Item, bool)| {
            let miss = Miss {
                generation,
                is_guess,
                purpose: options.purpose,
                when_full: options.when_full,
                parent_data: None,
            };
            let copied = self.copyup.change(rq, context, &range, Some(change(&range, at)?), miss).await;
            options.report(range.object, copied)
        };
        Box::pin(self.copy_up_all(rq, sent, options.outcome.is_some(), &missing, copy)).await
    }

    /// Runs the copyups of a change, some at a time. `result` is that of the change so far. With `goes_on` an error of the cluster does not
    /// stop the remaining copyups, unless it is a timeout: they could all take that long.
    async fn copy_up_all<T: Copy>(
        &self,
        rq: &Request,
        mut result: Result<(), Error>,
        goes_on: bool,
        items: &[T],
        copy: impl AsyncFn(&Request, T) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut has_timed_out = false;
        for items in items.chunks(self.copyup.concurrency()) {
            if result.as_ref().is_err_and(|error| !goes_on || has_timed_out || error.is_restart()) {
                break;
            }
            for copied in rq.join_all(items.iter().copied(), &copy).await {
                match copied {
                    Err(Error::Errno(errno)) => {
                        has_timed_out |= errno.code() == libc::ETIMEDOUT;
                        result = result.and(Err(errno.into()));
                    }
                    // Any other error concerns all objects.
                    copied => copied?,
                }
            }
        }
        result
    }

    fn first_step(
        &self,
        context: &WriteContext,
        when_missing: WhenMissing,
        may_guess: impl Fn() -> bool,
        range: &ObjectRange,
    ) -> Step {
        let object = range.object;
        if when_missing != WhenMissing::Skip && self.is_guarded(context, range) {
            let is_guess = self.chain.is_probably_missing(object) && may_guess();
            return if is_guess || context.is_absent(object) {
                Step::Copyup { is_guess }
            } else {
                Step::Send { is_guarded: true }
            };
        }
        let creates = match when_missing {
            WhenMissing::Create => true,
            WhenMissing::HideParent => self.chain.has_parent_data(object),
            WhenMissing::Skip => false,
        };
        if creates || !context.is_absent(object) {
            Step::Send { is_guarded: false }
        } else {
            Step::Skip
        }
    }

    /// Whether a change needs a copyup if its object is missing. A change of the whole object replaces all of the parent's data, but snapshots
    /// have to keep that data.
    pub(crate) fn is_guarded(&self, context: &WriteContext, range: &ObjectRange) -> bool {
        self.chain.has_parent_data(range.object)
            && (range.length != self.state.layout().object_size() || context.has_snapshots())
    }

    /// Whether an object needs a deep copy, or has parent data and is not known to exist. The second is only a hint: a change needs its guard
    /// in any case.
    pub(crate) fn may_need_copyup(&self, context: &WriteContext, object: u64) -> bool {
        self.copyup.deep_copy().is_due(context, object)
            || self.chain.has_parent_data(object)
                && context
                    .valid_map()
                    .map_or_else(|| !self.chain.has_existed(object), |map| map.is_absent(object))
    }

    /// Marks objects as existing in the object map, before they are changed. `objects` are in ascending order.
    ///
    /// # Errors
    /// The cluster's; [`Restart::LockLost`].
    pub(crate) async fn pre_update(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: impl Iterator<Item = u64>,
    ) -> Result<(), Error> {
        let Some(map) = &context.map else { return Ok(()) };
        let update = async |rq: &Request, run| map.pre_update(self.state.owner(), rq, run).await;
        join_each(rq, WINDOW, runs(objects.filter(|object| context.needs_pre_update(*object))), update).await
    }

    /// Writes generations of extents to objects, which are in ascending order. See [`Options::outcome`].
    ///
    /// # Errors
    /// As [`Objects::change`].
    pub(crate) async fn write_extents(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: &[(u64, &[Arc<Extents>])],
        outcome: &dyn Fn(u64, bool),
    ) -> Result<(), Error> {
        self.write_each(
            rq,
            context,
            Options { outcome: Some(outcome), ..Options::WRITE },
            objects,
            Change::Extents,
        )
        .await
    }

    /// Writes extents as they are to be stored to objects, which are in ascending order.
    ///
    /// # Errors
    /// As [`Objects::change`].
    pub(crate) async fn write_stored(
        &self,
        rq: &Request,
        context: &WriteContext,
        objects: &[Stored],
    ) -> Result<(), Error> {
        self.write_each(rq, context, Options::WRITE, objects, Change::Stored).await
    }

    /// Appends a write to the journal, and then changes its objects.
    async fn write_journaled(
        &self,
        rq: &Request,
        context: &WriteContext,
        journal: &Journal,
        options: Options<'_>,
        objects: &[Stored],
    ) -> Result<(), Error> {
        let (layout, max_write) =
            (self.state.layout(), i64::try_from(journal.max_write()).unwrap_or(i64::MAX));
        let extents = objects.iter().flat_map(|(object, generations)| {
            generations
                .iter()
                .flat_map(|extents| extents.iter())
                .map(move |(offset, bytes)| (*object, offset, bytes))
        });
        let writes = extents.flat_map(|(object, offset, bytes)| {
            let ranges = layout
                .image_ranges(object, offset, as_u64(bytes.len()))
                .flat_map(move |range| range.chunks(max_write));
            ranges.scan(bytes, |rest, range| {
                let bytes;
                (bytes, *rest) = rest.split_at_checked(range.len())?;
                Some((range, bytes))
            })
        });
        let writes: Vec<(ByteRange, &[u8])> = writes.collect();
        let options = Options { is_new_write: false, ..options };
        let write =
            async |rq: &Request, some| self.write_each(rq, context, options, some, Change::Stored).await;
        // The limit of copyups holds for each call, so only one of the windows side by side may have any.
        let later = objects.get(WINDOW..).unwrap_or_default();
        let is_parallel =
            !later.is_empty() && !later.iter().any(|(object, _)| self.may_need_copyup(context, *object));
        let apply = async || match is_parallel {
            true => join_each(rq, JOURNALED_WINDOWS, objects.chunks(WINDOW), &write).await,
            false => write(rq, objects).await,
        };
        let events = writes.iter().map(|(range, bytes)| Event::Write(*range, bytes));
        // The objects in between stay unlocked: in a full pool these writes wait until discards have freed space there.
        let ranges =
            ByteRange::merge(writes.iter().map(|(range, _)| *range), layout.object_size().saturating_sub(1));
        journal.record(rq, &ranges, events, apply).await
    }

    /// Gives each object the change that `change` makes of its generations of extents.
    async fn write_each<'a, G: AsRef<[Arc<Extents>]>>(
        &self,
        rq: &Request,
        context: &WriteContext,
        options: Options<'_>,
        objects: &'a [(u64, G)],
        change: fn(&'a [Arc<Extents>]) -> Change<'a>,
    ) -> Result<(), Error> {
        let range = |(object, generations): &(u64, G)| {
            // Only the length matters: it tells whether a generation fills the object.
            let length = generations.as_ref().iter().map(|extents| extents.bytes()).max().unwrap_or(0);
            ObjectRange::of(*object, 0, as_u64(length))
        };
        let change = |range: &ObjectRange, _| {
            let index = objects.binary_search_by_key(&range.object, |(object, _)| *object);
            let found = index.ok().and_then(|index| objects.get(index));
            found.map(|(_, generations)| change(generations.as_ref())).ok_or(Errno::EINVAL)
        };
        self.change(rq, context, options, || objects.iter().map(range), change).await
    }

    /// Writes bytes as they are to a range of the image, as for a LUKS header.
    ///
    /// # Errors
    /// As [`Objects::change`].
    pub(crate) async fn write_raw(
        &self,
        rq: &Request,
        context: &WriteContext,
        offset: i64,
        bytes: &[u8],
    ) -> Result<(), Error> {
        let mut buffer = Buffer::with_length(bytes.len())?;
        let range = ByteRange::new(offset, i64::try_from(bytes.len()).map_err(|_| Errno::EINVAL)?)?;
        let ranges = || self.state.layout().objects(range);
        let pieces = ranges().flat_map(|range| range.pieces());
        let sorted = pieces.flat_map(|piece| bytes.iter().skip(as_len(piece.at)).take(as_len(piece.length)));
        buffer.bytes_mut(0, bytes.len()).iter_mut().zip(sorted).for_each(|(to, from)| *to = *from);
        let lent = buffer.lend();
        let change = |range: &ObjectRange, at| {
            lent.span(at, as_len(range.length)).map(Change::Write).ok_or(Errno::EINVAL)
        };
        let result = self.change(rq, context, Options::WRITE, ranges, change).await;
        lent.returned(rq).await;
        result
    }

    /// Whether a change of an object may be detached: it needs neither the journal nor, as far as is known, a copyup.
    pub(crate) fn may_detach(&self, context: &WriteContext, object: u64) -> bool {
        context.journal.is_none() && !self.may_need_copyup(context, object)
    }

    /// Starts a change that no request waits for; see [`Sender::start_detached`]. It neither updates the object map nor copies up: a guarded
    /// change of a missing object ends with `ENOENT`.
    ///
    /// # Errors
    /// [`Restart::Again`] if the object is not in the map, or needs a deep copy or the journal; the library's.
    pub(crate) fn change_detached(
        &self,
        context: &WriteContext,
        range: ObjectRange,
        change: Change<'_>,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) -> Result<(), Error> {
        if context.journal.is_some() || self.copyup.deep_copy().is_due(context, range.object) {
            return Err(Changed::Journal.into());
        }
        let is_guarded = self.is_guarded(context, &range);
        let condition = if is_guarded { Condition::Exists } else { Condition::None };
        self.sender.start_detached(context, Mutation { range, condition, change: Some(change) }, ended)?;
        if !is_guarded {
            self.chain.set_exists(range.object, true);
        }
        Ok(())
    }
}

/// The runs of consecutive numbers.
pub(super) fn runs(objects: impl Iterator<Item = u64>) -> impl Iterator<Item = Range<u64>> {
    let mut objects = objects.peekable();
    iter::from_fn(move || {
        let first = objects.next()?;
        let mut run = first..first.saturating_add(1);
        while objects.next_if_eq(&run.end).is_some() {
            run.end = run.end.saturating_add(1);
        }
        Some(run)
    })
}

/// Adds to each range how many bytes the ranges before it have.
pub(super) fn with_offsets(ranges: impl Iterator<Item = ObjectRange>) -> impl Iterator<Item = Item> {
    ranges.scan(0_usize, |next, range| {
        let at = *next;
        *next = at.saturating_add(as_len(range.length));
        Some((range, at))
    })
}
