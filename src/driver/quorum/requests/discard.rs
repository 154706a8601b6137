// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Discards on members.
//!
//! A real discard would let the members differ, so they get a write of zeroes that may unmap. That could take
//! space on a server that doesn't unmap, and NBD doesn't tell whether a server does. So only ranges in which
//! all members have data are written.

use std::time::Instant;

use super::patience::PATIENCE;
use super::shared::Requests;
use crate::abi::QBR_REQ_MAY_UNMAP;
use crate::driver::quorum::error::Error;
use crate::driver::quorum::fanout::{Status, first_piece};
use crate::driver::quorum::ledger::ChildId;
use crate::host::Request;
use crate::range::ByteRange;

/// Frees a range of members.
///
/// # Errors
/// As for [`Requests::write`].
// DIVERGES: a discard frees the space of members; the C driver ignores it.
// Test: `discard_zeroes_only_what_all_members_have_allocated`.
pub(crate) async fn discard(requests: &Requests, rq: &Request, range: ByteRange) -> Result<(), Error> {
    let (mirror, began) = (requests.mirror(), Instant::now());
    let is_within_drain = requests.look_for_drain();
    let mut rest = range.truncate(mirror.whole().end().saturating_sub(range.offset())).shrink_to(512);
    while !rest.is_empty() && began.elapsed() < PATIENCE {
        // A discard is only a hint, so it makes way for a drain. But qcow2 frees a snapshot's space in one.
        if requests.look_for_drain() && !(is_within_drain && requests.patience.lasts(Instant::now())) {
            break;
        }
        let section = mirror.ledger().first_section(rest);
        let statuses = allocation(requests, rq, section.range, &section.sources).await;
        let hole = statuses.iter().map(|status| status.zeroes()).max().unwrap_or(0);
        let data = statuses.iter().map(|status| status.data()).filter(|bytes| *bytes > 0).min();
        let mut done = rest.truncate(hole);
        if hole == 0 {
            let Some(data) = data.filter(|_| requests.thinness.is_possible()) else { break };
            done = first_piece(rest.truncate(data).widen_to(512));
            requests.write_zeroes(rq, done, QBR_REQ_MAY_UNMAP).await?;
            if requests.thinness.count_zeroes(done) {
                allocation(requests, rq, done.advance(done.bytes() / 2).widen_to(512), &section.sources)
                    .await;
            }
        }
        rest = ByteRange::between(done.widen_to(512).end(), rest.end());
    }
    Ok(())
}

async fn allocation(requests: &Requests, rq: &Request, range: ByteRange, members: &[ChildId]) -> Vec<Status> {
    let statuses = requests.fanout().statuses(rq, range, members).await;
    if statuses.iter().any(|status| status.zeroes() > 0) {
        requests.thinness.note_hole();
    }
    statuses
}
