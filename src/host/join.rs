// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Runs several futures of one request concurrently. A future may use the CPU for a while, as when it copies
//! memory, so the request yields to the guest's other requests in between.

use std::future::poll_fn;
use std::mem::{self, ManuallyDrop};
use std::panic::resume_unwind;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::request::Request;
use super::unwind::{self, Panicked};

/// After polling for this long, the request yields to the event loop.
const TIME_SLICE: Duration = Duration::from_millis(1);

impl Request {
    /// Runs `work` for all `items` concurrently, and returns the results in the order of the items. Each item
    /// gets a sub-request, so it waits only for its own operations. A panic is resumed when no operation is
    /// in flight any more.
    pub async fn join_all<I, T>(
        &self,
        items: impl Iterator<Item = I>,
        work: impl AsyncFn(&Self, I) -> T,
    ) -> Vec<T> {
        let items: Vec<I> = items.collect();
        // If this future is dropped early, the sub-requests and their futures are leaked: their operations
        // may be in flight.
        let requests = ManuallyDrop::new(items.iter().map(|_| self.sub_request()).collect::<Vec<_>>());
        let started = requests.iter().zip(items).map(|(request, item)| Box::pin(work(request, item)));
        let mut futures = ManuallyDrop::new(started.collect::<Vec<_>>());
        let mut results: Vec<_> = requests.iter().map(|_| None).collect();
        let mut slice_start = Instant::now();
        loop {
            let (mut all_done, mut may_sleep) = (true, true);
            for ((request, work), result) in requests.iter().zip(futures.iter_mut()).zip(&mut results) {
                if result.is_none() {
                    *result = poll_fn(|context| Poll::Ready(poll(work, context))).await;
                    if slice_start.elapsed() > TIME_SLICE {
                        self.yield_now().await;
                        slice_start = Instant::now();
                        // Futures that were polled earlier in this round may have become ready during the
                        // yield.
                        may_sleep = false;
                    }
                }
                all_done &= result.is_some() && !request.in_flight();
            }
            if all_done {
                break;
            }
            if may_sleep {
                self.next_completion().await;
                slice_start = Instant::now();
            }
        }
        drop(ManuallyDrop::into_inner(futures));
        drop(ManuallyDrop::into_inner(requests));
        let results: Result<_, _> = results.into_iter().flatten().collect();
        results.unwrap_or_else(|panicked| resume_unwind(Box::new(panicked)))
    }

    /// Returns `Pending` once. The request then sleeps, unless an operation has completed since the current
    /// poll began.
    async fn next_completion(&self) {
        let mut is_woken = false;
        poll_fn(|_| if mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

/// Polls a future, and catches a panic. `None` if the future is pending.
fn poll<T>(
    work: &mut Pin<Box<impl Future<Output = T>>>,
    context: &mut Context<'_>,
) -> Option<Result<T, Panicked>> {
    match unwind::catch(|| work.as_mut().poll(context)) {
        Ok(Poll::Pending) => None,
        Ok(Poll::Ready(value)) => Some(Ok(value)),
        Err(panicked) => Some(Err(panicked)),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use crate::host::{Promise, block_on};

    #[test]
    fn results_are_in_the_order_of_the_items() {
        let results = block_on(async |rq| {
            rq.join_all(1..4, async |rq, number| {
                let done = rq.submit(|token| {
                    token.promise().complete(number);
                    Ok(())
                });
                done.await.unwrap() * 10
            })
            .await
        });
        assert_eq!(results.unwrap(), [10, 20, 30]);
    }

    /// The first item waits for the second, which waits until its own sub-request has no operation in flight.
    #[test]
    fn what_one_waits_for_does_not_keep_the_others() {
        let waiting: RefCell<Option<Promise>> = RefCell::new(None);
        let results = block_on(async |rq| {
            rq.join_all(0..2, async |rq, number| {
                if number == 0 {
                    let told = rq.submit(|token| {
                        *waiting.borrow_mut() = Some(token.promise());
                        Ok(())
                    });
                    return told.await.unwrap();
                }
                rq.wait_all().await;
                let promise = waiting.take();
                promise.unwrap().complete(7);
                8
            })
            .await
        });
        assert_eq!(results.unwrap(), [7, 8]);
    }

    #[test]
    fn panic_goes_on_when_the_others_have_ended() {
        let ended = Cell::new(false);
        let result = block_on(async |rq| {
            rq.join_all(0..2, async |rq, number| {
                assert_eq!(number, 1);
                let (send, receive) = std::sync::mpsc::channel::<Promise>();
                let library = std::thread::spawn(move || receive.recv().unwrap().complete(0));
                let done = rq.submit(|token| {
                    send.send(token.promise()).unwrap();
                    Ok(())
                });
                done.await.unwrap();
                library.join().unwrap();
                ended.set(true);
            })
            .await
        });
        assert!(result.is_err() && ended.get());
    }
}
