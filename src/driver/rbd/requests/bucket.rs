// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The token bucket of one limit. No I/O, and no clock. Source: RBD format document, section 8.5.
//!
//! Requests get their tokens in the order in which they ask. The bucket needs no queue for that: it counts
//! the tokens that were ever demanded and granted, and a request keeps the count at which its own are
//! granted.
//!
//! The bucket also knows the *spare* tokens: what the limit has allowed, less what the cluster was asked for.
//! Only they pay for the read-ahead.

use std::time::{Duration, Instant};

use crate::driver::rbd::config::{Limit, Unit};

/// Tokens are counted in these parts, so that a rate per second is a whole number of parts per nanosecond.
const PARTS: u128 = 1_000_000_000;

/// The most spare tokens of a limit of bytes: by how much the read-ahead can exceed the limit.
const MAX_SPARE_BYTES: u64 = 8 << 20;
/// The same for a limit of requests.
const MAX_SPARE_REQUESTS: u64 = 32;

/// The place of a request in a bucket. The default is a place that has been granted.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ticket(u128);

/// A bucket; without a limit it grants everything.
#[derive(Debug, Default)]
pub(super) struct Bucket {
    /// The limit, and the time up to which the bucket has been filled.
    limit: Option<(Limit, Instant)>,
    /// Fills at the average rate, up to the tokens of a whole burst.
    reserve: u128,
    /// Fills at the rate of a burst, for a second at most. A token has to be here and in the reserve.
    available: u128,
    demanded: u128,
    granted: u128,
    /// The most spare tokens, less those that there are. More than the most during a burst.
    spent: u128,
}

impl Bucket {
    /// Fills the bucket up to `now`, and has `limit` count from there on.
    pub(super) fn advance(&mut self, limit: Option<Limit>, now: Instant) {
        let old = self.limit.map(|(old, at)| {
            let nanoseconds = now.saturating_duration_since(at).as_nanos();
            self.reserve = self.reserve.saturating_add(nanoseconds.saturating_mul(old.rate.into()));
            self.available = self.available.saturating_add(nanoseconds.saturating_mul(old.burst.into()));
            self.spent = self.spent.saturating_sub(nanoseconds.saturating_mul(old.rate.into()));
            capacity(&old)
        });
        self.limit = limit.map(|limit| (limit, now));
        self.grant();
        let Some(limit) = limit else {
            (self.granted, self.available, self.spent) = (self.demanded, 0, 0);
            return;
        };
        let capacity = capacity(&limit);
        self.reserve = if old == Some(capacity) { self.reserve.min(capacity) } else { capacity };
        self.available = self.available.min(parts(limit.burst));
    }

    /// Demands tokens, behind all that were demanded before.
    pub(super) fn demand(&mut self, tokens: u64) -> Ticket {
        self.demanded = self.demanded.saturating_add(parts(tokens));
        self.spend(tokens);
        self.grant();
        Ticket(self.demanded)
    }

    /// Whether so many tokens are spare.
    pub(super) fn has_spare(&self, tokens: u64) -> bool {
        self.limit.is_none_or(|(limit, _)| {
            let most = match limit.unit {
                Unit::Bytes => MAX_SPARE_BYTES,
                Unit::Requests => MAX_SPARE_REQUESTS,
            };
            self.spent.saturating_add(parts(tokens)) <= parts(most)
        })
    }

    /// Takes spare tokens, as the cluster is asked for something. No request waits longer for that.
    pub(super) fn spend(&mut self, tokens: u64) {
        self.spent = self.spent.saturating_add(parts(tokens));
    }

    /// Makes the tokens of a request spare again, as the cluster was not asked.
    pub(super) fn refund(&mut self, tokens: u64) {
        self.spent = self.spent.saturating_sub(parts(tokens));
    }

    /// Grants a ticket, and all before it, without tokens.
    pub(super) fn forgive(&mut self, ticket: Ticket) {
        self.granted = self.granted.max(ticket.0);
    }

    /// For how long a ticket has to wait under the present limit, and that limit; `None` if the ticket is
    /// granted.
    pub(super) fn wait(&self, ticket: Ticket) -> Option<(Duration, Limit)> {
        let (limit, _) = self.limit?;
        let missing = ticket.0.checked_sub(self.granted).filter(|missing| *missing > 0)?;
        let time = |present: u128, rate: u64| missing.saturating_sub(present).div_ceil(rate.into());
        let nanoseconds = time(self.reserve, limit.rate).max(time(self.available, limit.burst));
        Some((Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX)), limit))
    }

    fn grant(&mut self) {
        let tokens = self.demanded.saturating_sub(self.granted).min(self.reserve).min(self.available);
        self.granted = self.granted.saturating_add(tokens);
        self.reserve = self.reserve.saturating_sub(tokens);
        self.available = self.available.saturating_sub(tokens);
    }
}

fn parts(tokens: u64) -> u128 {
    u128::from(tokens).saturating_mul(PARTS)
}

fn capacity(limit: &Limit) -> u128 {
    parts(limit.burst).saturating_mul(limit.burst_seconds.into())
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests {
    use super::*;
    use crate::driver::rbd::config::Direction;
    use proptest::prelude::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn limit(rate: u64, burst: u64, burst_seconds: u64) -> Option<Limit> {
        Some(Limit {
            name: c"limit",
            unit: Unit::Requests,
            direction: Direction::Both,
            rate,
            burst,
            burst_seconds,
        })
    }

    /// A bucket with a clock.
    struct Clocked {
        bucket: Bucket,
        limit: Option<Limit>,
        now: Instant,
    }

    impl Clocked {
        fn new(limit: Option<Limit>) -> Self {
            let mut clocked = Self { bucket: Bucket::default(), limit, now: Instant::now() };
            clocked.pass(Duration::ZERO);
            clocked
        }

        fn pass(&mut self, time: Duration) {
            self.now += time;
            self.bucket.advance(self.limit, self.now);
        }

        /// Makes requests one after the other, and returns how many milliseconds they have taken.
        fn run(&mut self, requests: u64, tokens: u64) -> u128 {
            let begin = self.now;
            for _ in 0..requests {
                let ticket = self.bucket.demand(tokens);
                if let Some((time, _)) = self.bucket.wait(ticket) {
                    self.pass(time);
                }
                assert_eq!(self.bucket.wait(ticket), None);
            }
            (self.now - begin).as_millis()
        }
    }

    #[test]
    fn rate_is_kept_from_the_first_request_on() {
        assert_eq!(Clocked::new(limit(50, 50, 1)).run(500, 1), 10_000);
    }

    #[test]
    fn request_that_is_larger_than_the_bucket_waits_for_all_of_its_tokens() {
        assert_eq!(Clocked::new(limit(1000, 1000, 1)).run(1, 60_000), 60_000);
    }

    #[test]
    fn idle_time_saves_the_tokens_of_one_second() {
        let mut clocked = Clocked::new(limit(50, 50, 1));
        clocked.pass(1000 * SECOND);
        assert_eq!((clocked.run(50, 1), clocked.run(50, 1)), (0, 1000));
    }

    /// The reserve of 400 falls by 80 each second.
    #[test]
    fn burst_lasts_until_its_reserve_is_used_and_comes_back_after_idle_time() {
        let mut clocked = Clocked::new(limit(20, 100, 4));
        assert_eq!((clocked.run(500, 1), clocked.run(100, 1)), (5000, 5000));
        clocked.pass(20 * SECOND);
        assert_eq!((clocked.run(100, 1), clocked.run(300, 1)), (0, 3000));
    }

    #[test]
    fn waiting_request_follows_a_new_limit() {
        let mut clocked = Clocked::new(limit(1, 1, 1));
        let ticket = clocked.bucket.demand(1001);
        clocked.limit = limit(1000, 1000, 1);
        clocked.pass(SECOND);
        assert_eq!(clocked.bucket.wait(ticket).map(|(time, _)| time), Some(SECOND));
        clocked.limit = None;
        clocked.pass(Duration::ZERO);
        assert_eq!(clocked.bucket.wait(ticket), None);
    }

    #[test]
    fn forgiven_request_delays_no_later_one() {
        let mut clocked = Clocked::new(limit(10, 10, 1));
        let ticket = clocked.bucket.demand(1_000_000);
        clocked.bucket.forgive(ticket);
        assert_eq!(clocked.run(10, 1), 1000);
    }

    proptest! {
        #[test]
        fn no_span_of_time_gets_more_than_its_rate_and_one_reserve(
            (rate, factor, seconds) in (1..1_000_000_u64, 1..10_u64, 1..10_u64),
            steps in prop::collection::vec((0..3000_u64, 0..3_000_000_u64), 1..40),
        ) {
            let mut clocked = Clocked::new(limit(rate, rate * factor, seconds));
            let mut seen = vec![(clocked.now, 0)];
            for (milliseconds, tokens) in steps {
                clocked.bucket.demand(tokens);
                clocked.pass(Duration::from_millis(milliseconds));
                for (then, granted) in &seen {
                    let (time, granted) =
                        ((clocked.now - *then).as_nanos(), clocked.bucket.granted - granted);
                    prop_assert!(granted <= time * u128::from(rate) + parts(rate * factor * seconds));
                    prop_assert!(granted <= (time + PARTS) * u128::from(rate * factor));
                }
                seen.push((clocked.now, clocked.bucket.granted));
            }
        }
    }
}
