// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Delays requests that exceed a limit. Runs in coroutines, on any thread; the coroutine sleeps, and the
//! event loop continues.
//!
//! A request waits only for time, holds no guard meanwhile, and gives nothing back when it ends. So no
//! request that waits in the cluster, as a write to a full pool does, delays another one here.

use std::time::{Duration, Instant};

use super::bucket::{Bucket, Ticket};
use super::io::{Io, Kind};
use crate::driver::rbd::config::{Direction, LIMITS, Limit, Qos, Unit};
use crate::errno::Errno;
use crate::host::{Mutex, Request};
use crate::range::ByteRange;

/// How often a waiting request looks for a drain and for new limits. QEMU tells a node of no drain that
/// begins above it.
const CHECK: Duration = Duration::from_millis(50);

/// The buckets of an image.
#[derive(Debug, Default)]
pub(super) struct Throttle(Mutex<[Bucket; LIMITS]>);

impl Throttle {
    /// Waits until the limits allow a request, or until `is_draining`. `qos` gives the limits as they are at
    /// that moment, and `waits_for` is told which one the request waits for.
    ///
    /// # Errors
    /// `ENOMEM`.
    // DIVERGES: a drain does not wait for a limit. With librbd `stop` and a migration wait until the limit
    // has let all requests pass. Test: `rbd_limit_does_not_hold_up_a_drain_and_counts_afterwards`.
    pub(super) async fn wait(
        &self,
        rq: &Request,
        io: Io,
        qos: impl Fn() -> Qos,
        is_draining: impl Fn() -> bool,
        waits_for: impl Fn(&Limit),
    ) -> Result<(), Errno> {
        let mut tickets = None;
        loop {
            let Some((deadline, limit)) = self.check(&qos(), io, &mut tickets) else { return Ok(()) };
            if is_draining() {
                let mut buckets = self.0.lock();
                buckets
                    .iter_mut()
                    .zip(tickets.into_iter().flatten())
                    .for_each(|(bucket, ticket)| bucket.forgive(ticket));
                return Ok(());
            }
            waits_for(&limit);
            rq.sleep(deadline.saturating_duration_since(Instant::now())).await?;
        }
    }

    /// Takes the spare tokens for a read of `bytes` that no request has asked for. False if a limit has too
    /// few.
    pub(super) fn admit_fetch(&self, qos: &Qos, bytes: u64) -> bool {
        let (mut buckets, now, costs) = (self.0.lock(), Instant::now(), read_costs(qos, bytes));
        buckets.iter_mut().zip(qos.limits).for_each(|(bucket, limit)| bucket.advance(limit, now));
        let is_admitted =
            buckets.iter().zip(costs).all(|(bucket, cost)| cost.is_none_or(|cost| bucket.has_spare(cost)));
        if is_admitted {
            buckets.iter_mut().zip(costs).for_each(|(bucket, cost)| bucket.spend(cost.unwrap_or(0)));
        }
        is_admitted
    }

    /// Records that a read of `bytes` has not asked the cluster.
    pub(super) fn refund_read(&self, qos: &Qos, bytes: u64) {
        let costs = read_costs(qos, bytes);
        self.0.lock().iter_mut().zip(costs).for_each(|(bucket, cost)| bucket.refund(cost.unwrap_or(0)));
    }

    /// When a request has to check again, and the limit that delays it most; `None` if it may continue. The
    /// first call takes the tickets.
    fn check(&self, qos: &Qos, io: Io, tickets: &mut Option<[Ticket; LIMITS]>) -> Option<(Instant, Limit)> {
        let (mut buckets, now) = (self.0.lock(), Instant::now());
        buckets.iter_mut().zip(qos.limits).for_each(|(bucket, limit)| bucket.advance(limit, now));
        let tickets = tickets.get_or_insert_with(|| {
            let mut limits = qos.limits.iter();
            buckets.each_mut().map(|bucket| {
                match limits.next().and_then(|limit| cost(qos, limit.as_ref()?, io)) {
                    Some(tokens) => bucket.demand(tokens),
                    None => Ticket::default(),
                }
            })
        });
        let waits = buckets.iter().zip(tickets).filter_map(|(bucket, ticket)| bucket.wait(*ticket));
        let (time, limit) = waits.max_by_key(|(time, _)| *time)?;
        Some((now.checked_add(time.min(CHECK))?, limit))
    }
}

/// The [`cost`] of a read of `bytes`, for each limit.
fn read_costs(qos: &Qos, bytes: u64) -> [Option<u64>; LIMITS] {
    let io = Io::new(Kind::Read, ByteRange::between(0, i64::try_from(bytes).unwrap_or(i64::MAX)));
    qos.limits.map(|limit| cost(qos, &limit?, io))
}

/// How many tokens of a limit a request needs; `None` if the limit does not apply to it.
fn cost(qos: &Qos, limit: &Limit, io: Io) -> Option<u64> {
    let (direction, is_excluded) = match io.kind {
        Kind::Read => (Direction::Read, qos.excludes_reads),
        Kind::Write => (Direction::Write, qos.excludes_writes),
        Kind::WriteZeroes | Kind::Discard => (Direction::Write, qos.excludes_discards),
        Kind::Flush | Kind::BlockStatus => return None,
    };
    let applies = !is_excluded && [Direction::Both, direction].contains(&limit.direction);
    applies.then(|| match limit.unit {
        Unit::Requests => 1,
        Unit::Bytes => io.bytes.unsigned_abs(),
    })
}
