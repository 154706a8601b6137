// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Writes zeroes so that geo-replication copies them. Runs in coroutines, on any thread.
//!
//! A brick's changelog lists the files and shards that were written, and neither a zerofill nor a discard
//! counts. So a sector of the zeroes is also written as data. Later zerofills wait for that write, so the
//! concurrent zerofills of a shard leave it to the last one that ends.

use std::collections::BTreeMap;

use super::copies::ZEROES;
use crate::backend::gfapi::{File, Source};
use crate::errno::Errno;
use crate::host::{Mutex, Request};
use crate::range::ByteRange;

/// How many zerofills of a file are in flight, by the number of their shard.
#[derive(Debug, Default)]
pub(super) struct Zerofills(Mutex<BTreeMap<i64, usize>>);

impl Zerofills {
    /// Writes zeroes to a range. With `may_unmap` a discard does that, if the bricks accept one. Sends
    /// nothing more unless it `is_wanted`.
    // DIVERGES: the bricks' changelog records zeroes. With the C driver a copy by geo-replication keeps the
    // old data. Test: `changelog_records_zeroes`.
    pub(super) async fn write(
        &self,
        rq: &Request,
        file: &File,
        range: ByteRange,
        may_unmap: bool,
        is_wanted: impl Fn() -> bool,
    ) -> Result<(), Errno> {
        let mut parts = parts(range, file.shard_size().unwrap_or(i64::MAX));
        for (shard, _) in &parts {
            self.0.lock().entry(*shard).and_modify(|count| *count = count.saturating_add(1)).or_insert(1);
        }
        let mut zeroed = if may_unmap { file.discard(rq, range).await } else { Err(Errno::ENOTSUP) };
        // A brick that has only its reserve left refuses each discard, but no zerofill within the file.
        if let Err(Errno::ENOTSUP | Errno::ENOSPC) = zeroed {
            zeroed = file.zerofill(rq, range, &is_wanted).await;
        }
        parts.retain(|(shard, _)| self.end(*shard) && is_wanted());
        zeroed?;
        let write = async |rq: &Request, (_, part): (i64, ByteRange)| {
            let sector = part.truncate(ZEROES.len().try_into().unwrap_or(0));
            file.pwritev(rq, Source::Copy(&ZEROES), 0, sector).await.map(drop)
        };
        rq.join_all(parts.into_iter(), write).await.into_iter().collect()
    }

    /// Returns whether the shard has no other zerofill in flight.
    fn end(&self, shard: i64) -> bool {
        let mut counts = self.0.lock();
        let others = counts.remove(&shard).unwrap_or(0).saturating_sub(1);
        if others > 0 {
            counts.insert(shard, others);
        }
        others == 0
    }
}

/// The shards of a range, each with its part of the range.
fn parts(range: ByteRange, shard_size: i64) -> Vec<(i64, ByteRange)> {
    let (mut parts, mut rest) = (Vec::new(), range);
    while !rest.is_empty() {
        let shard = rest.offset().checked_div(shard_size).unwrap_or(0);
        let end = shard.saturating_add(1).saturating_mul(shard_size).min(rest.end());
        parts.push((shard, ByteRange::between(rest.offset(), end)));
        rest = ByteRange::between(end, range.end());
    }
    parts
}
