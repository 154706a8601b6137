// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a node remembers of an unflushed change, and whether bytes from the bricks agree with it. No I/O.

use std::sync::Arc;

use twox_hash::XxHash64;

use super::ledger::Position;
use crate::host::{Extent, KeptWrite};
use crate::range::ByteRange;

const SECTOR: i64 = 512;

/// As many as the largest sector of a brick has.
pub(super) static ZEROES: [u8; 4096] = [0; 4096];

/// What a change does to its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Data,
    Zeroes,
    /// Zeroes within the file that need no space.
    Hole,
    Discard,
}

/// Describes a change.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) kind: Kind,
    pub(super) position: Position,
    /// Set once the entry has given up its memory.
    checksums: Option<Checksums>,
}

/// A checksum for each whole sector of data, from the sector at `offset` on.
#[derive(Debug, Clone)]
struct Checksums {
    offset: i64,
    values: Arc<[u64]>,
}

/// A change, or the part of it that no later change has replaced.
pub(super) type Copy = KeptWrite<Entry>;

fn checksum(sector: &[u8]) -> u64 {
    XxHash64::oneshot(0, sector)
}

/// The bytes of `part`, if `bytes` begin with those of `whole`.
fn slice(bytes: &[u8], whole: ByteRange, part: ByteRange) -> &[u8] {
    let skipped = ByteRange::between(whole.offset(), part.offset()).len();
    bytes.get(skipped..).and_then(|rest| rest.get(..part.len())).unwrap_or_default()
}

impl Entry {
    pub(super) fn new(kind: Kind, position: Position) -> Self {
        Self { kind, position, checksums: None }
    }

    pub(super) fn is_condensed(&self) -> bool {
        self.checksums.is_some()
    }

    /// Whether the change can be sent without reading it first.
    pub(super) fn is_complete(&self) -> bool {
        self.kind != Kind::Data || !self.is_condensed()
    }

    /// The entry for a change of `range` that needs its `data` no more.
    pub(super) fn condensed(&self, range: ByteRange, data: &[u8]) -> Self {
        let whole = range.shrink_to(SECTOR);
        let data = if self.kind == Kind::Data { slice(data, range, whole) } else { &[] };
        let values = data.as_chunks::<512>().0.iter().map(|sector| checksum(sector)).collect();
        Self { checksums: Some(Checksums { offset: whole.offset(), values }), ..self.clone() }
    }
}

/// What is remembered of a change that has failed, and may have reached the bricks all the same.
pub(super) fn attempt(entry: &Entry, range: ByteRange, data: &[u8]) -> Copy {
    Copy { range, data: Extent::default(), kind: entry.condensed(range, data) }
}

/// Whether `found` is what `copy` has put into `part`, which lies within one sector unless the copy is
/// complete.
fn has_put(copy: &Copy, part: ByteRange, found: &[u8]) -> bool {
    match (copy.kind.kind, &copy.kind.checksums) {
        (Kind::Zeroes | Kind::Hole | Kind::Discard, _) => {
            found.chunks(ZEROES.len()).all(|bytes| ZEROES.starts_with(bytes))
        }
        (Kind::Data, None) => slice(copy.data.as_slice(), copy.range, part) == found,
        // QEMU changes only whole sectors, but a resize may cut the last one.
        (Kind::Data, Some(_)) if part.bytes() < SECTOR => true,
        (Kind::Data, Some(Checksums { offset, values })) => {
            values.get(ByteRange::between(*offset, part.offset()).len() / 512) == Some(&checksum(found))
        }
    }
}

/// Whether `found`, the bytes of `part` of the copy's range, are those of the copy. A sector may also have
/// the bytes of a later attempt.
pub(super) fn agrees(copy: &Copy, part: ByteRange, found: &[u8], attempts: &[Copy]) -> bool {
    if copy.kind.is_complete() && has_put(copy, part, found) {
        return true;
    }
    part.sectors().all(|sector| {
        let covers =
            |other: &&Copy| other.range.offset() <= sector.offset() && sector.end() <= other.range.end();
        let later =
            attempts.iter().filter(|attempt| attempt.kind.position > copy.kind.position).filter(covers);
        std::iter::once(copy).chain(later).any(|change| has_put(change, sector, slice(found, part, sector)))
    })
}

#[cfg(test)]
mod tests {
    use super::super::ledger::{Event, Ledger};
    use super::*;

    /// Condensed changes of the sectors `first..` in this order, each sector filled with one byte.
    fn changes<const N: usize>(changes: [(i64, &[u8]); N]) -> [Copy; N] {
        let mut ledger = Ledger::new(true);
        changes.map(|(first, bytes)| {
            ledger.apply(Event::Changed(1));
            let data = sectors(bytes);
            let range = ByteRange::new(first.saturating_mul(SECTOR), data.len().try_into().unwrap()).unwrap();
            attempt(&Entry::new(Kind::Data, ledger.mark().position), range, &data)
        })
    }

    fn sectors(bytes: &[u8]) -> Vec<u8> {
        bytes.iter().flat_map(|byte| [*byte; 512]).collect()
    }

    #[test]
    fn checksums_tell_each_sector_of_a_part() {
        let [copy] = changes([(2, b"abc")]);
        let tail = ByteRange::between(1536, 2560);
        assert_eq!(
            [b"bc", b"ab", b"bx"].map(|found| agrees(&copy, tail, &sectors(found), &[])),
            [true, false, false]
        );
    }

    #[test]
    fn only_a_later_attempt_explains_other_bytes() {
        let [earlier, copy, later] = changes([(0, b"ee"), (0, b"cc"), (1, b"ll")]);
        let is_explained =
            |found: &[u8; 2]| agrees(&copy, copy.range, &sectors(found), &[earlier.clone(), later.clone()]);
        assert_eq!([b"cc", b"cl", b"lc", b"ec"].map(is_explained), [true, true, false, false]);
    }
}
