// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A lock on ranges of numbers. Requests whose ranges overlap get the lock in the order of their arrival.
//!
//! A request must not wait for a lock while it holds a range of the same lock: a waiter between the two
//! ranges would deadlock it. [`RangeLock::lock_all`] takes several ranges at once.

use std::ops::Range;

use super::mutex::Mutex;
use super::request::Request;
use super::token::Signal;
use crate::errno::Errno;

/// The requests that hold ranges, or wait for them.
#[derive(Debug, Default)]
pub struct RangeLock(Mutex<Queue>);

/// For how long a request holds its ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// Until the servers have answered.
    Brief,
    /// Perhaps until other requests have freed space. So brief requests overtake a waiter as long as it
    /// waits for such a request.
    MayStall,
}

#[derive(Debug, Default)]
struct Queue {
    /// In the order of their arrival.
    entries: Vec<Entry>,
    last_ticket: u64,
}

#[derive(Debug)]
struct Entry {
    ticket: u64,
    ranges: Vec<Range<u64>>,
    hold: Hold,
    /// `None` once the request holds its ranges. Dropping the signal wakes the request.
    waiting: Option<Signal>,
}

/// Holds ranges until it is dropped.
#[derive(Debug)]
pub struct RangeGuard<'a> {
    lock: &'a RangeLock,
    ticket: u64,
}

impl RangeLock {
    /// Locks a range [briefly](Hold::Brief).
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn lock(&self, rq: &Request, range: Range<u64>) -> Result<RangeGuard<'_>, Errno> {
        self.lock_all(rq, vec![range], Hold::Brief).await
    }

    /// Locks ranges, which are in ascending order and don't overlap. The request holds none of them while it
    /// waits. Dropping the future leaves the queue.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn lock_all(
        &self,
        rq: &Request,
        ranges: Vec<Range<u64>>,
        hold: Hold,
    ) -> Result<RangeGuard<'_>, Errno> {
        let mut guard = None;
        let granted = rq.submit(|token| {
            let mut queue = self.0.lock();
            let entry = queue.entry(ranges, hold);
            guard = Some(RangeGuard { lock: self, ticket: entry.ticket });
            let waiting = Some(token.signal()).filter(|_| !queue.is_free(&entry));
            queue.entries.push(Entry { waiting, ..entry });
            Ok(())
        });
        granted.await?;
        guard.ok_or(Errno::ENOMEM)
    }

    /// As [`RangeLock::lock`]; `None` instead of waiting.
    pub fn try_lock(&self, range: Range<u64>) -> Option<RangeGuard<'_>> {
        let mut queue = self.0.lock();
        let entry = queue.entry(vec![range], Hold::Brief);
        let guard = queue.is_free(&entry).then(|| RangeGuard { lock: self, ticket: entry.ticket })?;
        queue.entries.push(entry);
        drop(queue);
        Some(guard)
    }
}

impl Entry {
    fn overlaps(&self, other: &Self) -> bool {
        self.ranges.iter().any(|range| {
            let next = other.ranges.partition_point(|other| other.end <= range.start);
            other.ranges.get(next).is_some_and(|other| other.start < range.end)
        })
    }
}

impl Queue {
    /// The entry of a request that has just arrived.
    fn entry(&mut self, ranges: Vec<Range<u64>>, hold: Hold) -> Entry {
        self.last_ticket = self.last_ticket.wrapping_add(1);
        Entry { ticket: self.last_ticket, ranges, hold, waiting: None }
    }

    /// Whether a request that doesn't hold its ranges may have them now.
    fn is_free(&self, entry: &Entry) -> bool {
        let may_precede = |waiter: &Entry| {
            entry.ticket <= waiter.ticket || entry.hold == Hold::Brief && self.may_be_stalled(waiter)
        };
        self.entries
            .iter()
            .all(|other| !other.overlaps(entry) || other.waiting.is_some() && may_precede(other))
    }

    /// Whether a waiter is behind a request that [may stall](Hold::MayStall).
    fn may_be_stalled(&self, waiter: &Entry) -> bool {
        let mut earlier = self.entries.iter().take_while(|other| other.ticket < waiter.ticket);
        earlier.any(|other| other.hold == Hold::MayStall && other.overlaps(waiter))
    }

    /// Gives a waiter its ranges, if they are free since `left` has gone. Returns its signal.
    fn grant(&mut self, index: usize, left: &Entry) -> Option<Signal> {
        self.entries
            .get(index)
            .filter(|entry| entry.waiting.is_some() && entry.overlaps(left) && self.is_free(entry))?;
        self.entries.get_mut(index)?.waiting.take()
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        let mut queue = self.lock.0.lock();
        let Ok(index) = queue.entries.binary_search_by_key(&self.ticket, |entry| entry.ticket) else {
            return;
        };
        let left = queue.entries.remove(index);
        let granted: Vec<_> =
            (0..queue.entries.len()).filter_map(|index| queue.grant(index, &left)).collect();
        drop(queue);
        drop((left, granted));
    }
}

#[cfg(test)]
mod tests {
    use super::Hold::{Brief, MayStall};
    use super::*;
    use crate::host::block_on;
    use std::future::Future;
    use std::task::{Context, Poll, Waker};

    /// Lets requests arrive, each with the starts and ends of its ranges. Then they leave in the order of
    /// `leaving`. Returns the numbers of the holders: before the first request leaves, and after each one.
    fn holders(arriving: &[(&[(u64, u64)], Hold)], leaving: &[usize]) -> Vec<Vec<usize>> {
        let lock = RangeLock::default();
        let run = async |rq: &Request| {
            let start = |(ranges, hold): &(&[(u64, u64)], Hold)| {
                let ranges = ranges.iter().map(|(start, end)| *start..*end).collect();
                (Some(Box::pin(lock.lock_all(rq, ranges, *hold))), None)
            };
            let (mut requests, mut found) = (arriving.iter().map(start).collect::<Vec<_>>(), Vec::new());
            for left in leaving.iter().map(Some).chain([None]) {
                for (waiter, guard) in requests.iter_mut().filter(|(_, guard)| guard.is_none()) {
                    let context = &mut Context::from_waker(Waker::noop());
                    if let Some(Poll::Ready(granted)) = waiter.as_mut().map(|one| one.as_mut().poll(context))
                    {
                        *guard = Some(granted.unwrap());
                    }
                }
                found.push((0..requests.len()).filter(|number| requests[*number].1.is_some()).collect());
                left.into_iter().for_each(|left| requests[*left] = (None, None));
            }
            found
        };
        block_on(run).unwrap()
    }

    #[test]
    fn lock_of_a_held_range_waits_and_others_do_not() {
        let arriving: [(&[_], _); 3] = [(&[(2, 5)], Brief), (&[(4, 5)], Brief), (&[(5, 6)], Brief)];
        assert_eq!(holders(&arriving, &[0]), [[0, 2], [1, 2]]);
    }

    #[test]
    fn later_request_does_not_overtake_a_waiter() {
        for hold in [Brief, MayStall] {
            let arriving: [(&[_], _); 3] = [(&[(0, 1)], Brief), (&[(0, 9)], hold), (&[(8, 9)], hold)];
            assert_eq!(holders(&arriving, &[0, 1]), [[0], [1], [2]]);
        }
    }

    #[test]
    fn request_holds_neither_the_gaps_between_its_ranges_nor_any_range_while_it_waits() {
        let ends = &[(0, 1), (8, 9)];
        let arriving: [(&[_], _); 4] =
            [(&[(8, 9)], MayStall), (ends, MayStall), (&[(1, 8)], MayStall), (&[(0, 1)], Brief)];
        assert_eq!(holders(&arriving, &[0, 3]), [&[0, 2, 3][..], &[2, 3], &[1, 2]]);
    }

    #[test]
    fn waiter_between_the_ranges_of_an_earlier_request_causes_no_deadlock() {
        let arriving: [(&[_], _); 3] = [(&[(0, 1)], Brief), (&[(0, 1), (8, 9)], Brief), (&[(0, 9)], Brief)];
        assert_eq!(holders(&arriving, &[0, 1]), [[0], [1], [2]]);
    }

    #[test]
    fn brief_requests_overtake_a_waiter_only_while_it_may_be_stalled() {
        let arriving: [(&[_], _); 5] = [
            (&[(0, 1)], MayStall),
            (&[(0, 9)], MayStall),
            (&[(8, 9)], Brief),
            (&[(8, 9)], Brief),
            (&[(7, 8)], MayStall),
        ];
        assert_eq!(holders(&arriving, &[0, 2, 1]), [&[0, 2][..], &[2], &[1], &[3, 4]]);
    }

    #[test]
    fn waiter_that_gives_up_lets_later_requests_in() {
        let arriving: [(&[_], _); 3] = [(&[(0, 1)], Brief), (&[(0, 9)], Brief), (&[(8, 9)], Brief)];
        assert_eq!(holders(&arriving, &[1]), [&[0][..], &[0, 2]]);
    }
}
