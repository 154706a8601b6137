// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! IOPS and bandwidth limits. No I/O. Source: RBD format document, section 8.5.

use std::ffi::CStr;

use super::resolver::Resolver;
use super::value::{positive, uint};

/// What a limit counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Requests,
    Bytes,
}

/// The requests that a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Both,
    Read,
    /// Writes, zero writes and discards.
    Write,
}

/// How many limits there are.
pub(crate) const LIMITS: usize = 6;

/// Each limit, with its settings for the rate, the burst and the seconds of the burst.
const KEYS: [(Unit, Direction, [&CStr; 3]); LIMITS] = [
    (
        Unit::Requests,
        Direction::Both,
        [c"rbd_qos_iops_limit", c"rbd_qos_iops_burst", c"rbd_qos_iops_burst_seconds"],
    ),
    (
        Unit::Requests,
        Direction::Read,
        [c"rbd_qos_read_iops_limit", c"rbd_qos_read_iops_burst", c"rbd_qos_read_iops_burst_seconds"],
    ),
    (
        Unit::Requests,
        Direction::Write,
        [c"rbd_qos_write_iops_limit", c"rbd_qos_write_iops_burst", c"rbd_qos_write_iops_burst_seconds"],
    ),
    (
        Unit::Bytes,
        Direction::Both,
        [c"rbd_qos_bps_limit", c"rbd_qos_bps_burst", c"rbd_qos_bps_burst_seconds"],
    ),
    (
        Unit::Bytes,
        Direction::Read,
        [c"rbd_qos_read_bps_limit", c"rbd_qos_read_bps_burst", c"rbd_qos_read_bps_burst_seconds"],
    ),
    (
        Unit::Bytes,
        Direction::Write,
        [c"rbd_qos_write_bps_limit", c"rbd_qos_write_bps_burst", c"rbd_qos_write_bps_burst_seconds"],
    ),
];

/// The bits of `rbd_qos_exclude_ops`, by name. QEMU has no requests of the last two kinds.
const OPERATIONS: [(&str, u64); 5] =
    [("read", 1), ("write", 2), ("discard", 4), ("write_same", 8), ("compare_and_write", 16)];

/// One limit. Rates are per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limit {
    /// The name of the setting.
    pub(crate) name: &'static CStr,
    pub(crate) unit: Unit,
    pub(crate) direction: Direction,
    /// The average rate; above 0.
    pub(crate) rate: u64,
    /// The rate during a burst; at least `rate`.
    pub(crate) burst: u64,
    /// The reserve for bursts is `burst` times this; above 0.
    pub(crate) burst_seconds: u64,
}

/// The limits of an image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Qos {
    /// Each limit has a fixed place.
    pub(crate) limits: [Option<Limit>; LIMITS],
    /// Whether there is any limit.
    pub(crate) is_limited: bool,
    pub(crate) excludes_reads: bool,
    pub(crate) excludes_writes: bool,
    /// This includes zero writes.
    pub(crate) excludes_discards: bool,
}

impl Qos {
    pub(super) fn new(resolver: &mut Resolver<'_>) -> Self {
        let limits = KEYS.map(|(unit, direction, [name, burst, seconds])| {
            let rate = resolver.get(name, uint, 0);
            let burst = resolver.find(burst, uint).filter(|burst| burst.value > 0);
            let burst_seconds = resolver.get(seconds, positive, 1);
            let (burst, burst_seconds) = match burst {
                Some(burst) if rate == 0 || burst.value < rate => {
                    let problem = if rate == 0 { "is not set" } else { "is higher" };
                    resolver.refuse(&burst, &format!("{} {problem}", name.to_string_lossy()));
                    (rate, 1)
                }
                burst => (burst.map_or(rate, |burst| burst.value), burst_seconds),
            };
            (rate > 0).then_some(Limit { name, unit, direction, rate, burst, burst_seconds })
        });
        let excluded = resolver.get(c"rbd_qos_exclude_ops", operations, 0);
        let [excludes_reads, excludes_writes, excludes_discards, ..] =
            OPERATIONS.map(|(_, bit)| excluded & bit != 0);
        Self {
            limits,
            is_limited: limits.iter().any(Option::is_some),
            excludes_reads,
            excludes_writes,
            excludes_discards,
        }
    }
}

/// The bits of a number, or of names with commas between them.
fn operations(text: &str) -> Option<u64> {
    let bit = |name: &str| OPERATIONS.iter().find(|(known, _)| *known == name.trim()).map(|(_, bit)| *bit);
    match text.trim().parse::<u64>() {
        Ok(bits) => Some(bits).filter(|bits| bits >> OPERATIONS.len() == 0),
        Err(_) if text.trim().is_empty() => Some(0),
        Err(_) => text.split(',').try_fold(0, |bits, name| Some(bits | bit(name)?)),
    }
}
