// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The operations of one change of an object. They end together, with the gravest of their results.

use std::ffi::CStr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use crate::backend::rados::{Operation, PoolHandle, WriteOp};
use crate::driver::rbd::cluster::window::ret_of;
use crate::driver::rbd::image::state::TimedOut;
use crate::errno::Errno;
use crate::host::Mutex;

/// Operations that a request waits for.
#[derive(Debug)]
#[must_use = "what the server answers is lost"]
pub(super) struct Started {
    first: Operation,
    /// The others that have not ended. Nearly all changes have none.
    others: Vec<Operation>,
    /// The gravest result of the others.
    result: Result<(), Errno>,
}

impl Started {
    pub(super) fn new(first: Operation, others: Vec<Operation>) -> Self {
        Self { first, others, result: Ok(()) }
    }
}

impl From<Operation> for Started {
    fn from(operation: Operation) -> Self {
        Self::new(operation, Vec::new())
    }
}

impl Future for Started {
    type Output = Result<i64, Errno>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result_of = |ended| Errno::check(ret_of(ended)).map(drop);
        while let Some(other) = self.others.last_mut() {
            let ended = ready!(Pin::new(other).poll(context));
            self.result = graver(self.result, result_of(ended));
            self.others.pop();
        }
        let first = ready!(Pin::new(&mut self.first).poll(context));
        Poll::Ready(match graver(self.result, result_of(first)) {
            // An error of the first submission must not hide that another operation has timed out.
            Err(errno) if self.result.is_err() => Ok(errno.to_ret().into()),
            _ => first,
        })
    }
}

/// As [`PoolHandle::change_detached`], for all operations of a change.
///
/// # Errors
/// The library's, if no operation was submitted.
pub(super) fn detach_all<F: FnOnce(Result<(), Errno>) + Send + 'static>(
    pool: &PoolHandle,
    object: &CStr,
    first: WriteOp,
    others: Vec<WriteOp>,
    ended: F,
) -> Result<(), Errno> {
    if others.is_empty() {
        return pool.change_detached(object, first, ended);
    }
    // How many operations have not ended, the gravest result so far, and the callback.
    let shared = Arc::new(Mutex::new((others.len().saturating_add(1), Ok(()), Some(ended))));
    let end_one = move |result| {
        let mut state = shared.lock();
        let (left, gravest, ended) = &mut *state;
        (*left, *gravest) = (left.saturating_sub(1), graver(*gravest, result));
        let last = ended.take_if(|_| *left == 0).map(|ended| (ended, *gravest));
        drop(state);
        if let Some((ended, result)) = last {
            ended(result);
        }
    };
    pool.change_detached(object, first, end_one.clone())?;
    for op in others {
        pool.change_detached(object, op, end_one.clone()).unwrap_or_else(|errno| end_one(Err(errno)));
    }
    Ok(())
}

/// An operation that has timed out may still be executed, so its caller has to learn of it. `ENOENT` only
/// leads to a copyup.
fn graver(one: Result<(), Errno>, other: Result<(), Errno>) -> Result<(), Errno> {
    std::cmp::max_by_key(one, other, |result| match *result {
        Ok(()) => 0,
        Err(Errno::ENOENT) => 1,
        Err(errno) if TimedOut::may_still_run(errno) => 3,
        Err(_) => 2,
    })
}
