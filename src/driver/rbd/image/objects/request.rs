// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The steps of every change of data objects: deep copy, update of the object map, the operations, and
//! copyups of the objects that a clone lacks.

use std::iter;
use std::ops::Range;
use std::sync::Arc;

use super::change::{Change, Changes, Condition, Mutation, WHOLE_OBJECT};
use super::copyup::{Copyup, Miss};
use super::needs::{Likelihood, Needs};
use super::sender::Sender;
use super::started::Started;
use crate::backend::rados::Payload;
use crate::driver::rbd::cluster::window::{BATCH, WINDOW, for_each, for_each_batch, join_each, ret_of};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::chain::Chain;
use crate::driver::rbd::image::state::{ImageState, Purpose, WhenFull, WriteContext};
use crate::driver::rbd::restart::Restart;
use crate::errno::Errno;
use crate::host::Request;
use crate::host::stats::Wait;
use crate::range::{Exact, as_len};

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
    /// Gets the number of each object that was tried, and whether it was changed. With this a failed object
    /// doesn't stop the others.
    pub(super) outcome: Option<&'a dyn Fn(u64, bool)>,
}

impl Options<'_> {
    pub(super) const WRITE: Self = Self {
        purpose: Purpose::Write,
        when_full: WhenFull::Wait,
        when_missing: WhenMissing::Create,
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

/// An object that needs a copyup.
#[derive(Debug, Clone, Copy)]
struct Missing {
    item: Item,
    /// See [`Step::Copyup`].
    is_guess: bool,
}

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
        let sender = Arc::new(Sender::new(Arc::clone(&state), Arc::clone(chain.read_ahead())));
        let copyup = Copyup::new(Arc::clone(&state), Arc::clone(&chain), Arc::clone(&sender));
        Self { state, chain, sender, copyup }
    }

    pub(super) fn state(&self) -> &ImageState {
        &self.state
    }

    pub(in crate::driver::rbd::image) fn chain(&self) -> &Chain {
        &self.chain
    }

    pub(crate) fn sender(&self) -> &Sender {
        &self.sender
    }

    pub(crate) fn copyup(&self) -> &Copyup {
        &self.copyup
    }

    /// Changes ranges of objects. Knows no journal: the caller has recorded the change, or the operation that
    /// it is a part of.
    ///
    /// # Errors
    /// The first error of librados or of `changes`; a `Restart`.
    pub(super) async fn apply(
        &self,
        rq: &Request,
        context: &WriteContext,
        options: &Options<'_>,
        changes: &impl Changes,
    ) -> Result<(), Error> {
        let steps = Steps { objects: self, context, options, changes };
        context.pool(options.when_full).check_space()?;
        // Rare branches are on the heap, which keeps the future of a write small.
        if context.is_migrating {
            let objects: &mut dyn Iterator<Item = u64> = &mut changes.objects();
            Box::pin(self.copyup.deep_copy_all(rq, context, objects)).await?;
        }
        if steps.unmapped(changes.ranges()).next().is_some() {
            let objects: &mut dyn Iterator<Item = u64> = &mut steps.unmapped(changes.ranges());
            Box::pin(self.pre_update(rq, context, objects)).await?;
        }
        // The writes count as in flight before the sender looks at the map.
        let _in_flight = context.map.as_ref().map(|map| map.begin(|| changes.objects()));
        let generation = self.copyup.generation();
        let (sent, missing) = steps.send(rq, &mut changes.ranges()).await;
        if missing.is_empty() {
            return sent;
        }
        Box::pin(steps.copy_up(rq, &missing, generation, sent)).await
    }

    /// Whether a change needs a copyup if its object is missing. A change of the whole object replaces all of
    /// the parent's data, but snapshots have to keep that data.
    fn is_guarded(&self, context: &WriteContext, range: &ObjectRange) -> bool {
        self.chain.has_parent_data(range.object)
            && (range.length != self.state.layout().object_size() || context.has_snapshots())
    }

    /// What a write of a range needs.
    pub(crate) fn needs(&self, context: &WriteContext, range: &ObjectRange) -> Needs {
        let object = range.object;
        let exists = || {
            context.valid_map().map_or_else(|| self.chain.has_existed(object), |map| !map.is_absent(object))
        };
        Needs {
            journal: context.journal.is_some(),
            deep_copy: self.copyup.deep_copy().is_due(context, object),
            copyup: match self.is_guarded(context, range) {
                false => Likelihood::Never,
                true if exists() => Likelihood::Unlikely,
                true => Likelihood::Likely,
            },
            map_update: context.needs_pre_update(object),
        }
    }

    /// What a write of any part of an object needs.
    pub(crate) fn object_needs(&self, context: &WriteContext, object: u64) -> Needs {
        self.needs(context, &ObjectRange::of(object, 0, 0))
    }

    /// Marks objects as existing in the object map, before they are changed. `objects` are in ascending
    /// order.
    ///
    /// # Errors
    /// The librados error; [`Restart::LockLost`].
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

    /// Starts a change that no request waits for; see [`Sender::start_detached`]. False if the change [may
    /// not be detached](Needs::may_detach), or its object is not in the map. If a clone lacks the object
    /// after all, the change ends with `ENOENT`.
    ///
    /// # Errors
    /// The library's.
    pub(crate) fn change_detached(
        &self,
        context: &WriteContext,
        range: ObjectRange,
        change: Change<'_>,
        payload: Option<Arc<Payload>>,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) -> Result<bool, Errno> {
        let needs = self.needs(context, &range);
        let is_guarded = needs.copyup != Likelihood::Never;
        let condition = if is_guarded { Condition::Exists } else { Condition::None };
        let mutation = Mutation { range, condition, change: Some(change) };
        let may_start = needs.may_detach() && !(is_guarded && payload.is_some());
        let is_started = may_start && self.sender.start_detached(context, mutation, payload, ended)?;
        if is_started && !is_guarded {
            self.chain.set_exists(range.object, true);
        }
        Ok(is_started)
    }
}

/// The steps of one [`Objects::apply`]. They are not generic, or each of its callers would have its own copy
/// of them, which the compiler takes long to optimise.
struct Steps<'a> {
    objects: &'a Objects,
    context: &'a WriteContext,
    options: &'a Options<'a>,
    changes: &'a dyn Changes,
}

impl Steps<'_> {
    fn first_step(&self, range: &ObjectRange) -> Step {
        let (Self { objects, context, .. }, when_missing) = (self, self.options.when_missing);
        if when_missing != WhenMissing::Skip && objects.is_guarded(context, range) {
            let is_guess = objects.chain.is_probably_missing(range.object) && self.may_guess();
            return if is_guess || context.is_absent(range.object) {
                Step::Copyup { is_guess }
            } else {
                Step::Send { is_guarded: true }
            };
        }
        let creates = match when_missing {
            WhenMissing::Create => true,
            WhenMissing::HideParent => objects.chain.has_parent_data(range.object),
            WhenMissing::Skip => false,
        };
        if creates || !context.is_absent(range.object) {
            Step::Send { is_guarded: false }
        } else {
            Step::Skip
        }
    }

    /// A wrong guess reads a parent's object for nothing, so only a write of one object guesses. With a map
    /// there is no need to.
    fn may_guess(&self) -> bool {
        self.options.when_missing == WhenMissing::Create
            && self.context.map.is_none()
            && !self.changes.has_several()
    }

    /// The objects that have to be marked in the object map before they are sent. A copyup marks its object
    /// itself.
    fn unmapped(&self, ranges: impl Iterator<Item = ObjectRange>) -> impl Iterator<Item = u64> {
        let needs_update = |range: &ObjectRange| {
            self.context.needs_pre_update(range.object) && matches!(self.first_step(range), Step::Send { .. })
        };
        ranges.filter(needs_update).map(|range| range.object)
    }

    /// Sends the operations. Returns the first error, and the objects that need a copyup.
    async fn send(
        &self,
        rq: &Request,
        ranges: &mut dyn Iterator<Item = ObjectRange>,
    ) -> (Result<(), Error>, Vec<Missing>) {
        let (mut unsent, mut refused, mut removed) = (Vec::new(), Vec::new(), Vec::new());
        let to_send = with_offsets(ranges).filter_map(|item| match self.first_step(&item.0) {
            Step::Skip => None,
            Step::Send { is_guarded: false } if self.context.needs_pre_update(item.0.object) => {
                removed.push(item);
                None
            }
            Step::Send { is_guarded } => Some((item, is_guarded)),
            Step::Copyup { is_guess } => {
                unsent.push(Missing { item, is_guess });
                None
            }
        });
        let completed = |&(item, is_guarded): &(Item, bool), ret| {
            if !self.finish(&item, is_guarded, ret)? {
                refused.push(Missing { item, is_guess: false });
            }
            Ok(())
        };
        let start = |(item, is_guarded): &(Item, bool)| self.start(rq, item, *is_guarded);
        let mut sent = match self.options.when_missing {
            WhenMissing::Create => for_each(rq, to_send, start, completed).await,
            // These changes have no data.
            WhenMissing::HideParent | WhenMissing::Skip => {
                for_each_batch(rq, BATCH, to_send, start, completed).await
            }
        };
        if sent.is_ok() && !removed.is_empty() {
            let send = async |rq: &Request, item| self.send_after_removal(rq, &item).await;
            sent = Box::pin(join_each(rq, WINDOW, removed.into_iter(), send)).await;
        }
        unsent.append(&mut refused);
        (sent, unsent)
    }

    /// Sends the operation of an object whose removal has begun since the update of the map. The object takes
    /// its turn alone: all objects of a large request may never be in the map at the same time.
    async fn send_after_removal(&self, rq: &Request, item: &Item) -> Result<(), Error> {
        self.objects.pre_update(rq, self.context, iter::once(item.0.object)).await?;
        self.finish(item, false, ret_of(self.start(rq, item, false)?.await)).map(drop)
    }

    fn start(&self, rq: &Request, (range, at): &Item, is_guarded: bool) -> Result<Started, Error> {
        let change = self.changes.change(range, *at)?;
        // A hole writes, and so would create its object.
        let must_exist = matches!(change, Change::Hole) && self.options.when_missing != WhenMissing::Create;
        let condition = Condition::of(change, self.context, is_guarded || must_exist);
        let mutation = Mutation { range: *range, condition, change: Some(change) };
        let pool = self.context.pool(self.options.when_full);
        let started = self.objects.sender.start(rq, self.context, pool, mutation);
        started.or_else(|error| self.options.report(range.object, Err(error)))
    }

    /// Handles what the library has returned. False if the object needs a copyup.
    fn finish(&self, (range, at): &Item, is_guarded: bool, ret: i64) -> Result<bool, Error> {
        let (Objects { chain, sender, .. }, object) = (self.objects, range.object);
        let footprint =
            || self.changes.change(range, *at).map_or(WHOLE_OBJECT, |change| change.footprint(range));
        let result = match (sender.finish(object, footprint, ret), self.options.when_missing) {
            (Err(errno), _) if errno == Errno::ENOENT && is_guarded => {
                chain.set_exists(object, false);
                return Ok(false);
            }
            (Err(errno), WhenMissing::HideParent | WhenMissing::Skip) if errno == Errno::ENOENT => Ok(()),
            // Such a change succeeds also if the object is missing.
            (result, WhenMissing::Skip) => result,
            (result, _) => result.inspect(|()| chain.set_exists(object, true)),
        };
        self.options.report(object, result.map(|()| true).map_err(Error::from))
    }

    /// Runs the copyups, some at a time. `result` is that of the change so far. With [`Options::outcome`] an
    /// error of the cluster does not stop the remaining copyups, unless it is a timeout: they could all take
    /// that long.
    async fn copy_up(
        &self,
        rq: &Request,
        missing: &[Missing],
        generation: u64,
        mut result: Result<(), Error>,
    ) -> Result<(), Error> {
        let _waiting = rq.wait_for(Wait::Copyup);
        let (copyup, &Options { purpose, when_full, outcome, .. }) = (&self.objects.copyup, self.options);
        let copy = async |rq: &Request, Missing { item: (range, at), is_guess }| {
            let miss = Miss { generation, is_guess, purpose, when_full, parent_data: None };
            let change = self.changes.change(&range, at)?;
            self.options
                .report(range.object, copyup.change(rq, self.context, &range, Some(change), miss).await)
        };
        let mut has_timed_out = false;
        for some in missing.chunks(copyup.concurrency()) {
            if result.as_ref().is_err_and(|error| outcome.is_none() || has_timed_out || error.is_restart()) {
                break;
            }
            for copied in rq.join_all(some.iter().copied(), &copy).await {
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
}

/// The runs of consecutive numbers.
pub(super) fn runs(objects: impl Iterator<Item = u64>) -> impl Iterator<Item = Range<u64>> {
    let mut objects = objects.peekable();
    iter::from_fn(move || {
        let first = objects.next()?;
        let mut run = first..first.plus(1);
        while objects.next_if_eq(&run.end).is_some() {
            run.end = run.end.plus(1);
        }
        Some(run)
    })
}

/// Adds to each range how many bytes the ranges before it have.
pub(super) fn with_offsets(ranges: impl Iterator<Item = ObjectRange>) -> impl Iterator<Item = Item> {
    ranges.scan(0_usize, |next, range| {
        let at = *next;
        *next = at.plus(as_len(range.length));
        Some((range, at))
    })
}
