// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The operations of one change of an object, as one future.

use std::future::Future;
use std::pin::Pin;
use std::task::{ready, Context, Poll};

use crate::backend::rados::Operation;
use crate::driver::rbd::cluster::window::ret_of;
use crate::driver::rbd::image::state::TimedOut;
use crate::errno::Errno;

/// Ends when all operations have ended, with the gravest of their results.
#[derive(Debug)]
#[must_use = "what the server answers is lost"]
pub(super) struct Started {
    first: Operation,
    /// The others that have not ended. Nearly all changes have none.
    others: Vec<Operation>,
    /// The gravest result of the others.
    ret: i64,
}

impl Started {
    pub(super) fn new(first: Operation, others: Vec<Operation>) -> Self {
        Self { first, others, ret: 0 }
    }

    /// The version of the object after the first operation.
    pub(super) fn version(&self) -> u64 {
        self.first.version()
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
        while let Some(other) = self.others.last_mut() {
            let ret = ret_of(ready!(Pin::new(other).poll(context)));
            self.ret = graver(self.ret, ret);
            self.others.pop();
        }
        let first = ready!(Pin::new(&mut self.first).poll(context));
        // An error of the submission must not hide that another operation has timed out.
        Poll::Ready(if self.ret == 0 { first } else { Ok(graver(self.ret, ret_of(first))) })
    }
}

/// An operation that has timed out may still be executed, so its caller has to learn of it. `ENOENT` only
/// leads to a copyup.
fn graver(one: i64, other: i64) -> i64 {
    std::cmp::max_by_key(one, other, |ret| match Errno::check(*ret) {
        Ok(_) => 0,
        Err(Errno::ENOENT) => 1,
        Err(errno) if TimedOut::may_still_run(errno) => 3,
        Err(_) => 2,
    })
}
