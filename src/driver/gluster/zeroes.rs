// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Merges adjacent writes of zeroes that wait for the same lock. Runs in coroutines, on any thread.
//!
//! Every request waits for the lock, in FIFO order. The holder extends its zerofill over the adjacent
//! waiters, and leaves the result with them. A waiter that finds a result in its turn sends nothing. So no
//! request depends on another request for its wake-up: if the holder panics, the waiters send their own
//! zerofills.

use std::future::{poll_fn, Future};
use std::pin::pin;
use std::ptr;

use crate::errno::Errno;
use crate::host::{Mutex, Request, RwLock};
use crate::range::ByteRange;

/// A merge yields at most this many bytes: what a mirror job has in flight by default. A brick that can't
/// zero a range has to write them, and all waiters and searches wait meanwhile.
const MAX_MERGED: i64 = 256 << 20;

/// The writes of zeroes that wait for the lock. `T` is the value of a successful zerofill.
#[derive(Debug)]
pub(super) struct Zeroes<T>(Mutex<Vec<Waiter<T>>>);

#[derive(Debug)]
struct Waiter<T> {
    /// The address of the request.
    id: usize,
    range: ByteRange,
    /// Whether the last zerofill that began has taken this request.
    is_taken: bool,
    /// The result of the zerofill that has taken this request.
    result: Option<Result<T, Errno>>,
}

impl<T: Clone> Zeroes<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Returns the result of a call of `zerofill` that covers `range`, and that began after this call. That
    /// call may be another request's. `lock` is held during `zerofill`, and must always be the same lock.
    ///
    /// # Errors
    /// That of the zerofill, whichever part of its range has caused it; `ENOMEM`.
    pub(super) async fn write<L>(
        &self,
        rq: &Request,
        lock: &RwLock<L>,
        range: ByteRange,
        zerofill: impl AsyncFnOnce(ByteRange) -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        let id = ptr::from_ref(rq).addr();
        let (mut turn, mut is_listed) = (pin!(lock.write(rq)), false);
        // List the request only once it waits, as it then can't end before its turn. Otherwise a zerofill
        // could still cover the range of a request that has failed, and overwrite the guest's next write.
        let _guard = poll_fn(|context| {
            let poll = turn.as_mut().poll(context);
            is_listed = is_listed || (poll.is_pending() && self.list(id, range));
            poll
        })
        .await?;
        if let Some(result) = self.unlist(id) {
            return result;
        }
        let result = zerofill(self.take_adjacent(range)).await;
        for waiter in self.0.lock().iter_mut().filter(|waiter| waiter.is_taken) {
            waiter.result = Some(result.clone());
        }
        result
    }

    /// Adds a waiter. Returns false if memory has run out; the request is then not merged.
    fn list(&self, id: usize, range: ByteRange) -> bool {
        let mut waiters = self.0.lock();
        let has_room = waiters.try_reserve(1).is_ok();
        if has_room {
            waiters.push(Waiter { id, range, is_taken: false, result: None });
        }
        has_room
    }

    /// Removes a waiter, and returns its result if it has one.
    fn unlist(&self, id: usize) -> Option<Result<T, Errno>> {
        let mut waiters = self.0.lock();
        let index = waiters.iter().position(|waiter| waiter.id == id)?;
        waiters.remove(index).result
    }

    /// Takes the waiters that continue `range` at either end, and returns the merged range.
    fn take_adjacent(&self, mut range: ByteRange) -> ByteRange {
        let mut waiters = self.0.lock();
        for waiter in waiters.iter_mut() {
            waiter.is_taken = false;
        }
        while let Some(next) = waiters.iter_mut().find(|waiter| {
            (waiter.range.offset() == range.end() || waiter.range.end() == range.offset())
                && waiter.range.bytes() <= MAX_MERGED.saturating_sub(range.bytes())
                && !waiter.is_taken
                && waiter.result.is_none()
        }) {
            next.is_taken = true;
            range = ByteRange::between(
                range.offset().min(next.range.offset()),
                range.end().max(next.range.end()),
            );
        }
        drop(waiters);
        range
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::host::block_on;

    /// A range as its start and end.
    type Span = (i64, i64);

    /// Queues the requests in this order, each on a thread, and then releases the lock. Returns what each
    /// request got; `None` for a panic. The value of a zerofill is its range.
    fn run(
        requests: &[Span],
        zerofill: impl Fn(Span) -> Result<(), Errno> + Sync,
    ) -> Vec<Option<Result<Span, Errno>>> {
        let (zeroes, lock) = (Zeroes::new(), RwLock::new(()));
        let write = |(start, end)| {
            let fill = async |range: ByteRange| {
                let span = (range.offset(), range.end());
                zerofill(span).map(|()| span)
            };
            block_on(async |rq| zeroes.write(rq, &lock, ByteRange::between(start, end), fill).await).ok()
        };
        let results = thread::scope(|scope| {
            let guard = lock.try_write().unwrap();
            let mut threads = Vec::new();
            for &request in requests {
                threads.push(scope.spawn(move || write(request)));
                while zeroes.0.lock().len() < threads.len() {
                    thread::yield_now();
                }
            }
            drop(guard);
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(zeroes.0.lock().is_empty() && lock.try_write().is_some());
        results
    }

    /// The zerofill that has served each request.
    fn zerofills(requests: &[Span]) -> Vec<Span> {
        run(requests, |_| Ok(())).into_iter().map(|result| result.unwrap().unwrap()).collect()
    }

    #[test]
    fn write_takes_adjacent_requests_at_both_ends_in_any_order() {
        assert_eq!(zerofills(&[(4, 5), (7, 9), (0, 2), (5, 7), (2, 4)]), [(0, 9); 5]);
    }

    #[test]
    fn write_bridges_no_gap() {
        assert_eq!(zerofills(&[(0, 2), (3, 4), (4, 6), (7, 8)]), [(0, 2), (3, 6), (3, 6), (7, 8)]);
    }

    #[test]
    fn write_takes_no_request_twice() {
        assert_eq!(zerofills(&[(0, 2), (1, 2), (2, 4)]), [(0, 4), (1, 2), (0, 4)]);
    }

    #[test]
    fn write_merges_up_to_the_limit_and_splits_nothing() {
        const MAX: i64 = MAX_MERGED;
        let requests = [(0, 1), (1, MAX), (MAX, MAX + 1), (MAX + 1, 3 * MAX)];
        assert_eq!(zerofills(&requests), [(0, MAX), (0, MAX), requests[2], requests[3]]);
    }

    #[test]
    fn write_gives_an_error_only_to_the_requests_of_that_zerofill() {
        let results =
            run(&[(0, 1), (5, 6), (1, 2)], |span| if span == (0, 2) { Err(Errno::EIO) } else { Ok(()) });
        assert_eq!(results, [Some(Err(Errno::EIO)), Some(Ok((5, 6))), Some(Err(Errno::EIO))]);
    }

    #[test]
    fn write_after_a_panic_of_the_holder_sends_its_own_zerofill() {
        let results = run(&[(0, 1), (5, 6), (1, 2), (2, 3)], |span| {
            assert_ne!(span, (0, 3), "on purpose");
            Ok(())
        });
        assert_eq!(results, [None, Some(Ok((5, 6))), Some(Ok((1, 3))), Some(Ok((1, 3)))]);
    }
}
