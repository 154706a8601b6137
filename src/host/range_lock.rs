// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A lock on ranges of numbers. Requests whose ranges overlap get the lock in the order of their arrival.
//! Those that ask for [`RangeLock::lock_shared`] don't exclude each other.
//!
//! A holder may stall, and its waiters then pass that stall on to requests that overlap only them. An owner
//! who can't accept that chooses [`RangeLock::with_patience`].
//!
//! A request must not wait for a lock while it holds a range of the same lock: a waiter between the two
//! ranges would deadlock it. [`RangeLock::lock_all`] takes several ranges at once.

use std::collections::VecDeque;
use std::ops::{Deref, Range};
use std::pin::Pin;
use std::slice;
use std::time::Duration;

use super::mutex::Mutex;
use super::request::Request;
use super::token::{Completion, Signal};
use crate::errno::Errno;
use crate::invariant;
use crate::range::Exact;

/// The requests that hold ranges, or wait for them. By default no request overtakes another.
#[derive(Debug, Default)]
pub struct RangeLock {
    queue: Mutex<Queue>,
    patience: Option<Duration>,
}

#[derive(Debug, Default)]
struct Queue {
    /// In the order of their arrival.
    entries: VecDeque<Entry>,
    /// How many entries are exclusive. While none is, nobody waits, and no request looks at the others.
    exclusive: usize,
    last_ticket: u64,
}

#[derive(Debug)]
struct Entry {
    ticket: u64,
    ranges: Ranges,
    mode: Mode,
    /// The request has lost its patience.
    overtakes: bool,
    /// `None` once the request holds its ranges. Dropping the signal wakes the request.
    waiting: Option<Signal>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Shared,
    Exclusive,
}

/// Each write of a guest may lock a range, so a single one allocates no memory.
#[derive(Debug)]
enum Ranges {
    One(Range<u64>),
    Many(Box<[Range<u64>]>),
}

impl Deref for Ranges {
    type Target = [Range<u64>];

    fn deref(&self) -> &Self::Target {
        match self {
            Self::One(range) => slice::from_ref(range),
            Self::Many(ranges) => ranges,
        }
    }
}

/// Holds ranges until it is dropped.
#[derive(Debug)]
pub struct RangeGuard<'a> {
    lock: &'a RangeLock,
    ticket: u64,
}

impl RangeLock {
    /// A lock in which a request stays behind earlier waiters only for `patience`, and then waits only for
    /// the holders that it overlaps. If no timer thread runs, a request overtakes at once.
    #[must_use]
    pub fn with_patience(patience: Duration) -> Self {
        Self { queue: Mutex::default(), patience: Some(patience) }
    }

    /// Locks a range.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn lock(&self, rq: &Request, range: Range<u64>) -> Result<RangeGuard<'_>, Errno> {
        self.acquire(rq, Ranges::One(range), Mode::Exclusive).await
    }

    /// Locks a range against all requests but those that share it too.
    ///
    /// # Errors
    /// `ENOMEM`.
    #[inline]
    pub async fn lock_shared(&self, rq: &Request, range: Range<u64>) -> Result<RangeGuard<'_>, Errno> {
        match self.try_acquire(range.clone(), Mode::Shared) {
            Some(guard) => Ok(guard),
            // The wait is rare. On the heap it keeps the future of a write small.
            None => Box::pin(self.acquire(rq, Ranges::One(range), Mode::Shared)).await,
        }
    }

    /// Locks ranges, which are in ascending order and don't overlap. The request holds none of them while it
    /// waits. Dropping the future leaves the queue.
    ///
    /// # Errors
    /// `ENOMEM`; that of [`invariant::broken`] for other ranges.
    pub async fn lock_all(&self, rq: &Request, ranges: Vec<Range<u64>>) -> Result<RangeGuard<'_>, Errno> {
        if !ranges.is_sorted_by(|range, next| range.end <= next.start) {
            return Err(invariant::broken());
        }
        self.acquire(rq, Ranges::Many(ranges.into()), Mode::Exclusive).await
    }

    async fn acquire(&self, rq: &Request, ranges: Ranges, mode: Mode) -> Result<RangeGuard<'_>, Errno> {
        let (guard, granted) = self.enqueue(rq, ranges, mode)?;
        let Some(mut granted) = granted else { return Ok(guard) };
        if let Some(patience) = self.patience {
            if let Ok(Some(result)) = rq.timeout(patience, Pin::new(&mut granted)).await {
                return result.map(|_| guard);
            }
            guard.overtake_waiters();
        }
        granted.await.map(|_| guard)
    }

    /// Adds a request to the queue. Unless it holds its ranges at once, the completion ends its wait.
    fn enqueue(
        &self,
        rq: &Request,
        ranges: Ranges,
        mode: Mode,
    ) -> Result<(RangeGuard<'_>, Option<Completion>), Errno> {
        let mut queue = self.queue.lock();
        let mut entry = queue.entry(ranges, mode);
        let granted = (!queue.is_free(&entry)).then(|| {
            rq.submit(|token| {
                entry.waiting = Some(token.signal());
                Ok(())
            })
        });
        if granted.is_some() && entry.waiting.is_none() {
            return Err(Errno::ENOMEM);
        }
        let ticket = entry.ticket;
        queue.push(entry);
        drop(queue);
        Ok((RangeGuard { lock: self, ticket }, granted))
    }

    /// As [`RangeLock::lock`]; `None` instead of waiting.
    pub fn try_lock(&self, range: Range<u64>) -> Option<RangeGuard<'_>> {
        self.try_acquire(range, Mode::Exclusive)
    }

    #[inline]
    fn try_acquire(&self, range: Range<u64>, mode: Mode) -> Option<RangeGuard<'_>> {
        let mut queue = self.queue.lock();
        let entry = queue.entry(Ranges::One(range), mode);
        let guard = queue.is_free(&entry).then(|| RangeGuard { lock: self, ticket: entry.ticket })?;
        queue.push(entry);
        drop(queue);
        Some(guard)
    }
}

impl Entry {
    fn excludes(&self, other: &Self) -> bool {
        (self.mode == Mode::Exclusive || other.mode == Mode::Exclusive) && self.overlaps(other)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.ranges.iter().any(|range| {
            let next = other.ranges.partition_point(|other| other.end <= range.start);
            other.ranges.get(next).is_some_and(|other| other.start < range.end)
        })
    }
}

impl Queue {
    /// The entry of a request that has just arrived.
    #[inline]
    fn entry(&mut self, ranges: Ranges, mode: Mode) -> Entry {
        self.last_ticket = self.last_ticket.wrapping_add(1);
        Entry { ticket: self.last_ticket, ranges, mode, overtakes: false, waiting: None }
    }

    #[inline]
    fn push(&mut self, entry: Entry) {
        self.exclusive = self.exclusive.plus(usize::from(entry.mode == Mode::Exclusive));
        self.entries.push_back(entry);
    }

    #[inline]
    fn remove(&mut self, ticket: u64) -> Option<Entry> {
        // Requests mostly end in the order of their arrival.
        let entry = self.entries.pop_front_if(|first| first.ticket == ticket);
        let entry = entry.or_else(|| self.entries.remove(self.find(ticket)?))?;
        self.exclusive = self.exclusive.minus(usize::from(entry.mode == Mode::Exclusive));
        Some(entry)
    }

    /// Whether the entry can't exclude any that is in the queue, whatever their ranges are.
    #[inline]
    fn is_all_shared_with(&self, entry: &Entry) -> bool {
        self.exclusive == 0 && entry.mode == Mode::Shared
    }

    /// Whether a request that doesn't hold its ranges may have them now.
    #[inline]
    fn is_free(&self, entry: &Entry) -> bool {
        let may_precede = |waiter: &Entry| entry.overtakes || entry.ticket <= waiter.ticket;
        let lets_in = |other: &Entry| other.waiting.is_some() && may_precede(other) || !other.excludes(entry);
        self.is_all_shared_with(entry) || self.entries.iter().all(lets_in)
    }

    /// Gives a waiter its ranges if `is_concerned` selects it, and they are free. Returns its signal.
    fn grant(&mut self, index: usize, is_concerned: impl Fn(&Entry) -> bool) -> Option<Signal> {
        self.entries
            .get(index)
            .filter(|entry| entry.waiting.is_some() && is_concerned(entry) && self.is_free(entry))?;
        self.entries.get_mut(index)?.waiting.take()
    }

    fn find(&self, ticket: u64) -> Option<usize> {
        self.entries.binary_search_by_key(&ticket, |entry| entry.ticket).ok()
    }
}

impl RangeGuard<'_> {
    /// From now on the request waits only for holders.
    fn overtake_waiters(&self) {
        let mut queue = self.lock.queue.lock();
        let granted = queue.find(self.ticket).and_then(|index| {
            queue.entries.get_mut(index)?.overtakes = true;
            queue.grant(index, |_| true)
        });
        drop(queue);
        drop(granted);
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        let mut queue = self.lock.queue.lock();
        let Some(left) = queue.remove(self.ticket) else { return };
        if queue.is_all_shared_with(&left) {
            return;
        }
        let granted: Vec<_> = (0..queue.entries.len())
            .filter_map(|index| queue.grant(index, |entry| entry.excludes(&left)))
            .collect();
        drop(queue);
        drop((left, granted));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Instant;

    use super::*;
    use crate::host::{Ticker, block_on};

    /// No test waits this long, unless it fails.
    const LONG: Duration = Duration::from_secs(60);
    const SHORT: Duration = Duration::from_millis(20);

    /// What happens to the request with this number.
    enum Event {
        Leaves(usize),
        LosesPatience(usize),
    }
    use Event::{Leaves, LosesPatience};

    /// Lets requests arrive, each with the starts and ends of its ranges. Returns the numbers of the holders:
    /// before the first event, and after each one.
    fn holders(arriving: &[&[(u64, u64)]], events: &[Event]) -> Vec<Vec<u64>> {
        holders_with_shared(arriving, &[], events)
    }

    /// The requests with the numbers `shared` share their ranges.
    fn holders_with_shared(arriving: &[&[(u64, u64)]], shared: &[usize], events: &[Event]) -> Vec<Vec<u64>> {
        let lock = RangeLock::default();
        let holders = || {
            let queue = lock.queue.lock();
            queue
                .entries
                .iter()
                .filter(|entry| entry.waiting.is_none())
                .map(|entry| entry.ticket.wrapping_sub(1))
                .collect()
        };
        let run = async |rq: &Request| {
            let arrive = |(number, ranges): (usize, &&[(u64, u64)])| {
                let mode = if shared.contains(&number) { Mode::Shared } else { Mode::Exclusive };
                lock.enqueue(rq, Ranges::Many(ranges.iter().map(|(start, end)| *start..*end).collect()), mode)
                    .ok()
            };
            let mut requests: Vec<_> = arriving.iter().enumerate().map(arrive).collect();
            let mut found = vec![holders()];
            for event in events {
                match *event {
                    Leaves(number) => requests[number] = None,
                    LosesPatience(number) => requests[number].as_ref().unwrap().0.overtake_waiters(),
                }
                found.push(holders());
            }
            found
        };
        block_on(run).unwrap()
    }

    #[test]
    fn lock_of_a_held_range_waits_and_others_do_not() {
        assert_eq!(holders(&[&[(2, 5)], &[(4, 5)], &[(5, 6)]], &[Leaves(0)]), [[0, 2], [1, 2]]);
    }

    #[test]
    fn exclusive_request_waits_for_all_that_share_its_range_and_no_others() {
        let arriving: [&[(u64, u64)]; 4] = [&[(0, 4)], &[(2, 6)], &[(6, 9)], &[(3, 5)]];
        let found = holders_with_shared(&arriving, &[0, 1, 2], &[Leaves(1), Leaves(0)]);
        assert_eq!(found, [&[0, 1, 2][..], &[0, 2], &[2, 3]]);
    }

    #[test]
    fn shared_requests_do_not_starve_an_exclusive_one_and_follow_it_together() {
        let found = holders_with_shared(&[&[(0, 1)][..]; 4], &[0, 2, 3], &[Leaves(0), Leaves(1)]);
        assert_eq!(found, [&[0][..], &[1], &[2, 3]]);
    }

    #[test]
    fn shared_request_gets_in_when_the_exclusive_waiter_before_it_gives_up() {
        let found = holders_with_shared(&[&[(0, 1)][..]; 3], &[0, 2], &[Leaves(1)]);
        assert_eq!(found, [&[0][..], &[0, 2]]);
    }

    #[test]
    fn later_request_does_not_overtake_a_waiter() {
        assert_eq!(holders(&[&[(0, 1)], &[(0, 9)], &[(8, 9)]], &[Leaves(0), Leaves(1)]), [[0], [1], [2]]);
    }

    #[test]
    fn request_does_not_hold_the_gaps_between_its_ranges() {
        assert_eq!(holders(&[&[(0, 1), (8, 9)], &[(1, 8)], &[(7, 10)]], &[Leaves(1)]), [&[0, 1][..], &[0]]);
    }

    #[test]
    fn waiter_between_the_ranges_of_an_earlier_request_causes_no_deadlock() {
        let found = holders(&[&[(0, 1)], &[(0, 1), (8, 9)], &[(0, 9)]], &[Leaves(0), Leaves(1)]);
        assert_eq!(found, [[0], [1], [2]]);
    }

    #[test]
    fn request_without_patience_overtakes_waiters_but_no_holder() {
        let events = [LosesPatience(2), LosesPatience(3), Leaves(2), Leaves(0), Leaves(3)];
        let found = holders(&[&[(0, 1)], &[(0, 9)], &[(8, 9)], &[(8, 9)]], &events);
        assert_eq!(found, [&[0][..], &[0, 2], &[0, 2], &[0, 3], &[3], &[1]]);
    }

    #[test]
    fn waiters_wake_in_the_order_of_their_arrival() {
        let (lock, order, begin) = (RangeLock::default(), Mutex::new(Vec::new()), Instant::now());
        let take =
            |start| block_on(async |rq| lock.lock(rq, start..9).await.map(|_guard| order.lock().push(start)));
        std::thread::scope(|scope| {
            let _holder = lock.try_lock(0..1);
            for (start, requests) in [(0, 2), (8, 3)] {
                scope.spawn(move || take(start));
                while lock.queue.lock().entries.len() < requests {
                    assert!(begin.elapsed() < LONG, "the request for {start}..9 does not wait");
                    std::thread::yield_now();
                }
            }
        });
        assert_eq!(*order.lock(), [0, 8]);
    }

    /// One request holds `0..1`, and one waits for `0..9`. Whether a third one gets `8..9` within `time`.
    fn overtakes_within(lock: &RangeLock, time: Duration) -> bool {
        let _ticker = Ticker::start(|_| LONG).unwrap();
        let run = async |rq: &Request| {
            let (_holder, _waiter) =
                (lock.try_lock(0..1), lock.enqueue(rq, Ranges::One(0..9), Mode::Exclusive).unwrap());
            rq.timeout(time, pin!(lock.lock(rq, 8..9))).await.unwrap().transpose().unwrap().is_some()
        };
        block_on(run).unwrap()
    }

    #[test]
    fn waiter_overtakes_when_its_patience_has_ended() {
        assert!(overtakes_within(&RangeLock::with_patience(SHORT), LONG));
    }

    #[test]
    fn waiter_does_not_overtake_before_its_patience_has_ended() {
        assert!(!overtakes_within(&RangeLock::with_patience(LONG), SHORT));
    }

    #[test]
    fn waiter_never_overtakes_by_default() {
        let lock = RangeLock::default();
        assert_eq!((lock.patience, overtakes_within(&lock, SHORT)), (None, false));
    }

    #[test]
    fn lock_all_of_unsorted_or_overlapping_ranges_breaks_an_invariant() {
        let lock = |ranges| block_on(async |rq| RangeLock::default().lock_all(rq, ranges).await.is_ok());
        assert!(lock(vec![4..5, 0..1]).is_err() && lock(vec![0..2, 1..3]).is_err());
        assert_eq!(lock(vec![0..2, 2..3]), Ok(true));
    }

    #[test]
    fn waiter_that_gives_up_lets_later_requests_in() {
        assert_eq!(holders(&[&[(0, 1)], &[(0, 9)], &[(8, 9)]], &[Leaves(1)]), [&[0][..], &[0, 2]]);
    }
}
