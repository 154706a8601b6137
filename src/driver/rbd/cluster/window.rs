// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Several operations in flight together, each on a different object.

use crate::backend::rados::Operation;
use crate::host::Request;

/// How many object operations one request has in flight at a time.
pub(crate) const WINDOW: usize = 32;

/// Operations that are in flight together, each with its item: what the operation is about.
pub(crate) struct Window<T> {
    slots: [Option<(T, Option<Operation>)>; WINDOW],
}

impl<T> Window<T> {
    pub(crate) fn new() -> Self {
        Self { slots: [const { None }; WINDOW] }
    }

    /// Takes as many items from `next` as there is room for. Returns false if `next` had no item.
    pub(crate) fn fill(&mut self, mut next: impl FnMut() -> Option<T>) -> bool {
        for slot in &mut self.slots {
            let Some(item) = next() else { break };
            *slot = Some((item, None));
        }
        matches!(self.slots, [Some(_), ..])
    }

    /// Starts the operation of each item, up to the first error. [`Window::complete`] has to follow, also after an error.
    pub(crate) fn start<E>(&mut self, mut start: impl FnMut(&T) -> Result<Operation, E>) -> Result<(), E> {
        for (item, operation) in self.slots.iter_mut().map_while(Option::as_mut) {
            *operation = Some(start(item)?);
        }
        Ok(())
    }

    /// Waits for all operations, and calls `completed` with each item and its result: a count or `-errno`. Returns the first error.
    pub(crate) async fn complete<E>(
        &mut self,
        rq: &Request,
        mut completed: impl FnMut(&T, i64) -> Result<(), E>,
    ) -> Result<(), E> {
        rq.settled().await;
        let mut result = Ok(());
        for (item, operation) in self.slots.iter_mut().map_while(Option::take) {
            let Some(operation) = operation else { continue };
            let ret = operation.await.unwrap_or_else(|errno| errno.to_ret().into());
            result = result.and(completed(&item, ret));
        }
        result
    }
}

/// Runs `work` for each of `items`, `limit` at a time. Starts no further batch after an error, and returns the first error.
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

/// Does one operation for each of `items`, a [`Window`] at a time, and ends after a window with an error. No operation is in flight when this
/// returns, so the caller may drop its guard then.
pub(crate) async fn for_each<T, E>(
    rq: &Request,
    mut items: impl Iterator<Item = T>,
    mut start: impl FnMut(&T) -> Result<Operation, E>,
    mut completed: impl FnMut(&T, i64) -> Result<(), E>,
) -> Result<(), E> {
    let mut window = Window::new();
    while window.fill(|| items.next()) {
        let started = window.start(&mut start);
        window.complete(rq, &mut completed).await.and(started)?;
    }
    Ok(())
}
