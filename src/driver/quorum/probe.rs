// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Checks each member once a second, also while the guest is idle.
//!
//! A member that works gets a *heartbeat*, which reads one sector. Any other member is identified. Each probe
//! is a request of its own, and skips the members that an earlier probe still waits for. So a member that
//! doesn't answer delays neither the probes of the other members nor the resync.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::ledger::ChildId;
use super::metadata::Metadata;
use super::mirror::Replica;
use crate::host::{Mutex, RangeLock, Request};

/// The time between two periodic probes.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// How often one drain waits for a slow identification of the same member. Without a limit, two members that
/// take long to fail would start each other's probes for ever.
const SLOW_ATTEMPTS: u32 = 3;

/// The probes of a node. Any thread.
#[derive(Debug, Default)]
pub(super) struct Probes {
    /// The members that are being probed.
    running: RangeLock,
    /// The slow identifications of each member since the last periodic probe.
    slow: Mutex<BTreeMap<ChildId, u32>>,
}

impl Probes {
    /// Probes the members. Only a probe that `is_periodic` sends heartbeats.
    // DIVERGES: members are probed once a second; the C driver notices a failure only in a guest's request.
    // Test: `state_of_a_member_follows_its_server_while_the_guest_is_idle`.
    pub(super) async fn run(&self, rq: &Request, metadata: &Metadata, is_periodic: bool) {
        let mirror = metadata.mirror();
        if !mirror.has_superblocks() || !mirror.is_ready() {
            return;
        }
        if is_periodic {
            self.slow.lock().clear();
            mirror.replicas().iter().for_each(Replica::count_probe);
        }
        let probe = async |rq: &Request, replica: &Replica| {
            let Some(_running) = self.running.try_lock(replica.lock_range()) else { return };
            if is_periodic && replica.works() {
                metadata.heartbeat(rq, replica).await;
            } else if mirror.node().is_quiesced() || !replica.is_left_to_resync() {
                self.identify(rq, metadata, replica).await;
            }
        };
        rq.join_all(mirror.replicas().iter(), probe).await;
    }

    async fn identify(&self, rq: &Request, metadata: &Metadata, replica: &Replica) {
        if self.slow.lock().get(&replica.id) >= Some(&SLOW_ATTEMPTS) {
            return;
        }
        let began = Instant::now();
        if !metadata.identify(rq, replica).await && began.elapsed() >= INTERVAL {
            let mut slow = self.slow.lock();
            let count = slow.entry(replica.id).or_default();
            *count = count.saturating_add(1);
        }
    }
}
