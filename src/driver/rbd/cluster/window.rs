// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Several operations in flight together, each on a different object.

use crate::backend::rados::Operation;
use crate::errno::Errno;
use crate::host::Request;

/// How many object operations one request has in flight at a time.
pub(crate) const WINDOW: usize = 32;

/// How many operations without data one request has in flight at a time: the largest discard of a guest, with
/// objects of the usual size.
pub(crate) const BATCH: usize = 512;

/// How many slots of a window need no allocation. Nearly all requests need no more.
const FIRST: usize = 4;

/// An item, which says what an operation is about, and the operation once it is started.
type Slot<T, O> = Option<(T, Option<O>)>;

/// An [`Operation`], or several that end together.
pub(crate) trait InFlight: Future<Output = Result<i64, Errno>> + Unpin {}

impl<O: Future<Output = Result<i64, Errno>> + Unpin> InFlight for O {}

/// Operations that are in flight together.
pub(crate) struct Window<T, O = Operation> {
    first: [Slot<T, O>; FIRST],
    /// On the heap: a future is copied several times on its coroutine's stack, whose pages QEMU keeps.
    rest: Vec<Slot<T, O>>,
}

impl<T, O: InFlight> Window<T, O> {
    pub(crate) fn new() -> Self {
        Self { first: [const { None }; FIRST], rest: Vec::new() }
    }

    fn slots(&mut self) -> impl Iterator<Item = &mut Slot<T, O>> {
        self.first.iter_mut().chain(&mut self.rest)
    }

    /// Takes as many items from `next` as there is room for. False if there was none.
    pub(crate) fn fill(&mut self, mut next: impl FnMut() -> Option<T>) -> bool {
        for (index, slot) in self.first.iter_mut().enumerate() {
            let Some(item) = next() else { return index > 0 };
            *slot = Some((item, None));
        }
        self.rest.clear();
        self.rest.extend(std::iter::from_fn(next).take(WINDOW - FIRST).map(|item| Some((item, None))));
        true
    }

    /// Starts the operation of each item, up to the first error. [`Window::complete`] has to follow, also
    /// after an error.
    pub(crate) fn start<E>(&mut self, mut start: impl FnMut(&T) -> Result<O, E>) -> Result<(), E> {
        for (item, operation) in self.slots().map_while(Option::as_mut) {
            *operation = Some(start(item)?);
        }
        Ok(())
    }

    /// Waits for all operations, and calls `completed` with each item and its result: a count or `-errno`.
    /// Returns the first error.
    pub(crate) async fn complete<E>(
        &mut self,
        rq: &Request,
        mut completed: impl FnMut(&T, i64) -> Result<(), E>,
    ) -> Result<(), E> {
        rq.wait_all().await;
        let mut result = Ok(());
        for slot in self.slots() {
            let Some((item, operation)) = slot else { break };
            if let Some(operation) = operation {
                result = result.and(completed(item, ret_of(operation.await)));
            }
            *slot = None;
        }
        result
    }
}

/// The result of an operation as the library returns it, also if it could not be submitted.
pub(crate) fn ret_of(result: Result<i64, Errno>) -> i64 {
    result.unwrap_or_else(|errno| errno.to_ret().into())
}

/// Runs `work` for each of `items`, `limit` at a time. Starts no further batch after an error, and returns
/// the first error.
pub(crate) async fn join_each<T, E>(
    rq: &Request,
    limit: usize,
    items: impl Iterator<Item = T>,
    work: impl AsyncFn(&Request, T) -> Result<(), E>,
) -> Result<(), E> {
    let mut items = items.peekable();
    while items.peek().is_some() {
        rq.join_all(items.by_ref().take(limit), &work).await.into_iter().collect::<Result<(), E>>()?;
    }
    Ok(())
}

/// Does one operation for each of `items`, a [`Window`] at a time, and ends after a window with an error. No
/// operation is in flight when this returns, so the caller may drop its guard then.
pub(crate) async fn for_each<T, O: InFlight, E>(
    rq: &Request,
    mut items: impl Iterator<Item = T>,
    mut start: impl FnMut(&T) -> Result<O, E>,
    mut completed: impl FnMut(&T, i64) -> Result<(), E>,
) -> Result<(), E> {
    let Some(first) = items.next() else { return Ok(()) };
    let Some(second) = items.next() else { return completed(&first, ret_of(start(&first)?.await)) };
    let mut items = [first, second].into_iter().chain(items);
    let mut window = Window::new();
    while window.fill(|| items.next()) {
        let started = window.start(&mut start);
        window.complete(rq, &mut completed).await.and(started)?;
    }
    Ok(())
}

/// As [`for_each`], for `limit` operations at a time. Allocates for more than one item.
pub(crate) async fn for_each_batch<T, O: InFlight, E>(
    rq: &Request,
    limit: usize,
    mut items: impl Iterator<Item = T>,
    mut start: impl FnMut(&T) -> Result<O, E>,
    mut completed: impl FnMut(&T, i64) -> Result<(), E>,
) -> Result<(), E> {
    let Some(first) = items.next() else { return Ok(()) };
    let Some(second) = items.next() else { return completed(&first, ret_of(start(&first)?.await)) };
    let (mut items, mut batch) = ([first, second].into_iter().chain(items).peekable(), Vec::new());
    while items.peek().is_some() {
        let add = |item| start(&item).map(|operation| batch.push((item, operation)));
        let started = items.by_ref().take(limit).try_for_each(add);
        rq.wait_all().await;
        let mut result = Ok(());
        for (item, operation) in batch.drain(..) {
            result = result.and(completed(&item, ret_of(operation.await)));
        }
        result.and(started)?;
    }
    Ok(())
}
