// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The bytes of a member's header; see `docs/internals/quorum-format.md`. Numbers are big-endian.

use sha2::{Digest, Sha256};

use super::record::{BITS, Entry, Label, MAX_HISTORY, MAX_MEMBERS, MAX_SIZE, Point, Record, Uuid, Voters};
use crate::driver::quorum::ledger::Ranges;
use crate::range::ByteRange;

/// Where the disk's bytes begin on a member.
pub(crate) const DATA_OFFSET: i64 = 1 << 20;
/// Where the two copies of the record are. They are written in turn, so a torn write leaves the other one.
pub(crate) const COPIES: [i64; 2] = [64 << 10, 128 << 10];
/// Where the label is a second time, with the session that has *claimed* the member.
pub(crate) const CLAIM: i64 = 32 << 10;
pub(crate) const RECORD_BYTES: usize = 8 << 10;
/// The label and both copies.
pub(crate) const HEADER_BYTES: usize = 136 << 10;

pub(crate) const LABEL_MAGIC: &[u8; 16] = b"\x89QBR-QUORUM\r\n\x1a\n\xfb";
pub(crate) const RECORD_MAGIC: &[u8; 16] = b"\x89QBR-RECORD\r\n\x1a\n\xfb";
const VERSION: u32 = 1;
const LABEL_BYTES: usize = 512;
const CHECKSUM_BYTES: usize = 32;
const BITMAP_BYTES: usize = 2048;
const HALF: i64 = 4096;
/// Where the point `written` and the list of members are in a record: one in each half.
const WRITTEN_AT: i64 = 32;
const ENTRIES_AT: i64 = 4178;

/// The offsets and lengths of the parts of a header. A member is still identified if any one of them can't be
/// read.
pub(crate) const PARTS: [(i64, i64); 6] = [
    (0, 512),
    (CLAIM, 512),
    (COPIES[0], HALF),
    (COPIES[0] + HALF, HALF),
    (COPIES[1], HALF),
    (COPIES[1] + HALF, HALF),
];

/// A part of a header that has to be written again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Damage {
    /// The label is known from the claim.
    Label,
    /// A copy of the record can't be read, and is not newer than the other one.
    OlderCopy,
    /// Likewise, but it may be newer.
    AnyCopy,
}

/// Why the start of a child has no label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadLabel {
    /// The magic is missing: the child is blank, or plain.
    NoMagic,
    /// The checksum is wrong.
    Damaged,
    /// Another version of the format.
    Version(u32),
}

/// What the start of a member has.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Header {
    /// Who the member is.
    pub label: Label,
    /// The newer of the valid copies of the record.
    pub record: Option<Record>,
    /// The index of the copy to overwrite next.
    pub(crate) spare: usize,
    /// The session that has last claimed the member.
    pub(crate) claim: Option<u64>,
    pub(crate) damage: Option<Damage>,
    /// Whether the two copies come from different sessions.
    pub(crate) is_mixed: bool,
}

impl Header {
    /// Decodes the first bytes of a child, which may be anything.
    ///
    /// # Errors
    /// If there is no valid label.
    pub fn decode(bytes: &[u8]) -> Result<Self, BadLabel> {
        Self::decode_without(bytes, None)
    }

    /// Like [`Header::decode`], if the part at the offset `unreadable` is missing, and has zeroes in its
    /// place.
    pub(crate) fn decode_without(bytes: &[u8], unreadable: Option<i64>) -> Result<Self, BadLabel> {
        // A label without its magic was wiped, and the claim must not bring it back.
        let first = if unreadable == Some(0) { Err(BadLabel::Damaged) } else { Label::decode(bytes) };
        let label = match first {
            Err(BadLabel::Damaged) => Label::decode(from(bytes, CLAIM)).map_err(|_| BadLabel::Damaged)?,
            other => other?,
        };
        let copies =
            COPIES.map(|offset| Record::decode(from(bytes, offset)).filter(|record| record.set == label.set));
        let is_mixed =
            matches!(&copies, [Some(one), Some(other)] if one.written.session != other.written.session);
        let header = Self::of(label, copies);
        let of_copy = unreadable.and_then(|part| header.damage_of_copy(bytes, part));
        let damage = of_copy.or(first.is_err().then_some(Damage::Label));
        Ok(Self { claim: Label::claim_in(from(bytes, CLAIM)), damage, is_mixed, ..header })
    }

    /// Tells the age of a copy from the half that can be read. The first half has the event count. The second
    /// has the count that the member had stored before.
    fn damage_of_copy(&self, bytes: &[u8], unreadable: i64) -> Option<Damage> {
        let start =
            COPIES.into_iter().find(|start| [0, HALF].contains(&unreadable.saturating_sub(*start)))?;
        let (copy, events) = (from(bytes, start), self.record.as_ref().map(|record| record.written.events));
        let is_older = if unreadable == start {
            let entries = Reader(from(copy, ENTRIES_AT)).list(MAX_MEMBERS, Reader::entry);
            entries.is_some_and(|entries| {
                entries.iter().all(|own| own.member != self.label.member || Some(own.events) < events)
            })
        } else {
            Reader(from(copy, WRITTEN_AT)).point().is_some_and(|written| Some(written.events) <= events)
        };
        Some(if is_older { Damage::OlderCopy } else { Damage::AnyCopy })
    }

    /// The header that has these valid copies of the record.
    pub(crate) fn of(label: Label, [first, second]: [Option<Record>; 2]) -> Self {
        let events = |copy: &Option<Record>| copy.as_ref().map(|record| record.written.events);
        let (record, spare) = if events(&first) > events(&second) { (first, 1) } else { (second, 0) };
        Self { label, record, spare, claim: None, damage: None, is_mixed: false }
    }
}

impl Label {
    /// The first sector of a member.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.claimed_by(0)
    }

    /// The sector at [`CLAIM`].
    pub(crate) fn claimed_by(&self, session: u64) -> Vec<u8> {
        let mut bytes = LABEL_MAGIC.to_vec();
        bytes.extend(VERSION.to_be_bytes());
        bytes.extend([self.set, self.member].iter().flat_map(|uuid| uuid.0.to_be_bytes()));
        bytes.extend(session.to_be_bytes());
        seal(bytes, LABEL_BYTES)
    }

    /// The session in the sector at [`CLAIM`], which may be anything.
    pub(crate) fn claim_in(bytes: &[u8]) -> Option<u64> {
        let mut reader = unseal(bytes, LABEL_MAGIC, LABEL_BYTES)?;
        let _label: [u8; 36] = reader.take()?;
        reader.take().map(u64::from_be_bytes)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, BadLabel> {
        if !bytes.starts_with(LABEL_MAGIC) {
            return Err(BadLabel::NoMagic);
        }
        let fields = || {
            let mut reader = unseal(bytes, LABEL_MAGIC, LABEL_BYTES)?;
            Some((u32::from_be_bytes(reader.take()?), Self { set: reader.uuid()?, member: reader.uuid()? }))
        };
        match fields().ok_or(BadLabel::Damaged)? {
            (VERSION, label) => Ok(label),
            (version, _) => Err(BadLabel::Version(version)),
        }
    }
}

impl Record {
    /// One copy of the record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let point = |point: &Point| [point.session, point.events].into_iter().flat_map(u64::to_be_bytes);
        let count = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
        let mut bytes = RECORD_MAGIC.to_vec();
        bytes.extend(self.set.0.to_be_bytes());
        bytes.extend(point(&self.written));
        bytes.extend(point(&self.content));
        bytes.extend([self.size, self.chunk].into_iter().flat_map(i64::to_be_bytes));
        for ranges in [&self.intent, &self.missed] {
            bytes.extend(bitmap_of(ranges, self.chunk));
        }
        bytes.extend([count(self.threshold), self.is_closed.into(), count(self.entries.len())]);
        for entry in &self.entries {
            bytes.extend(entry.member.0.to_be_bytes());
            bytes.extend(entry.events.to_be_bytes());
            bytes.push(entry.is_current.into());
        }
        for voters in [&self.voters, &self.previous] {
            bytes.extend([count(voters.needed), count(voters.members.len())]);
            bytes.extend(voters.members.iter().flat_map(|member| member.0.to_be_bytes()));
        }
        bytes.push(count(self.history.len()));
        bytes.extend(self.history.iter().flat_map(point));
        seal(bytes, RECORD_BYTES)
    }

    /// Decodes one copy of the record; `None` if it is torn, or breaks a limit of the format.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = unseal(bytes, RECORD_MAGIC, RECORD_BYTES)?;
        let (set, written, content) = (reader.uuid()?, reader.point()?, reader.point()?);
        let (size, chunk) = (reader.number()?, reader.number()?);
        if size % 512 != 0 || chunk < 512 || chunk.count_ones() != 1 || chunk.saturating_mul(BITS) < size {
            return None;
        }
        let (intent, missed) = (reader.bitmap(chunk, size)?, reader.bitmap(chunk, size)?);
        let (threshold, is_closed) = (reader.count()?, reader.flag()?);
        let entries = reader.list(MAX_MEMBERS, Reader::entry)?;
        let (voters, previous) = (reader.voters()?, reader.voters()?);
        let history = reader.list(MAX_HISTORY, Reader::point)?;
        let is_valid = threshold > 0 && are_distinct(entries.iter().map(|entry| entry.member).collect());
        is_valid.then_some(Self {
            set,
            written,
            content,
            history,
            size,
            chunk,
            threshold,
            is_closed,
            entries,
            voters,
            previous,
            intent,
            missed,
        })
    }
}

fn from(bytes: &[u8], offset: i64) -> &[u8] {
    usize::try_from(offset).ok().and_then(|offset| bytes.get(offset..)).unwrap_or_default()
}

/// Pads a block with zeroes, and ends it with its checksum.
fn seal(mut bytes: Vec<u8>, length: usize) -> Vec<u8> {
    bytes.resize(length.saturating_sub(CHECKSUM_BYTES), 0);
    let checksum = Sha256::digest(&bytes);
    bytes.extend(checksum);
    bytes
}

/// What follows the magic of a block whose checksum is right.
fn unseal<'a>(bytes: &'a [u8], magic: &[u8], length: usize) -> Option<Reader<'a>> {
    let (body, checksum) = bytes.get(..length)?.split_last_chunk::<CHECKSUM_BYTES>()?;
    body.strip_prefix(magic).filter(|_| *Sha256::digest(body) == *checksum).map(Reader)
}

fn bitmap_of(ranges: &Ranges, chunk: i64) -> [u8; BITMAP_BYTES] {
    let mut bitmap = [0; BITMAP_BYTES];
    let bit_at = |offset: i64| usize::try_from(offset.checked_div(chunk).unwrap_or(0).min(BITS)).unwrap_or(0);
    for bit in ranges.iter().flat_map(|range| bit_at(range.offset())..=bit_at(range.end().saturating_sub(1)))
    {
        if let Some(byte) = bitmap.get_mut(bit / 8) {
            *byte |= 1 << (bit % 8);
        }
    }
    bitmap
}

fn are_distinct(mut members: Vec<Uuid>) -> bool {
    members.sort_unstable();
    members.is_sorted_by(|one, next| one < next)
}

/// The rest of a block.
#[derive(Debug)]
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*first)
    }

    fn count(&mut self) -> Option<usize> {
        self.take().map(|[count]| count.into())
    }

    fn flag(&mut self) -> Option<bool> {
        self.count().filter(|flag| *flag <= 1).map(|flag| flag == 1)
    }

    fn number(&mut self) -> Option<i64> {
        self.take().map(i64::from_be_bytes).filter(|number| (0..=MAX_SIZE).contains(number))
    }

    fn uuid(&mut self) -> Option<Uuid> {
        self.take().map(u128::from_be_bytes).map(Uuid)
    }

    fn point(&mut self) -> Option<Point> {
        Some(Point { session: u64::from_be_bytes(self.take()?), events: self.number()?.unsigned_abs() })
    }

    fn entry(&mut self) -> Option<Entry> {
        let (member, events) = (self.uuid()?, self.number()?.unsigned_abs());
        Some(Entry { member, events, is_current: self.flag()? })
    }

    fn list<T>(&mut self, most: usize, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.count().filter(|count| *count <= most)?).map(|_| item(self)).collect()
    }

    fn voters(&mut self) -> Option<Voters> {
        let (needed, members) = (self.count()?, self.list(MAX_MEMBERS, Self::uuid)?);
        ((1..=members.len()).contains(&needed) && are_distinct(members.clone()))
            .then_some(Voters { members, needed })
    }

    fn bitmap(&mut self, chunk: i64, size: i64) -> Option<Ranges> {
        let bits = self
            .take::<BITMAP_BYTES>()?
            .into_iter()
            .flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
        let chunks = ByteRange::ALL.truncate(size).chunks(chunk).zip(bits);
        Some(chunks.filter_map(|(chunk, is_set)| is_set.then_some(chunk)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LABEL: Label = Label { set: Uuid(7), member: Uuid(1) };

    /// A record with all lists at their limits.
    fn largest(events: u64) -> Record {
        let members: Vec<Uuid> = (1..).map(Uuid).take(MAX_MEMBERS).collect();
        let size = BITS * 4096 - 512;
        Record {
            set: LABEL.set,
            written: Point { session: u64::MAX, events },
            content: Point { session: 3, events: 4 },
            history: (0..).map(|session| Point { session, events: session }).take(MAX_HISTORY).collect(),
            size,
            chunk: 4096,
            threshold: 2,
            is_closed: true,
            entries: members
                .iter()
                .map(|member| Entry { member: *member, is_current: member.0 > 1, events })
                .collect(),
            voters: Voters { members: members.clone(), needed: 2 },
            previous: Voters { members, needed: 16 },
            intent: Ranges::from_iter([ByteRange::between(0, 8192), ByteRange::between(size - 3584, size)]),
            missed: Ranges::from_iter([ByteRange::between(4096 * 9, 4096 * 20)]),
        }
    }

    fn header(copies: [u64; 2]) -> Vec<u8> {
        let mut bytes = LABEL.encode();
        for (offset, events) in COPIES.into_iter().zip(copies) {
            bytes.resize(usize::try_from(offset).unwrap(), 0);
            bytes.extend(largest(events).encode());
        }
        assert_eq!(bytes.len(), HEADER_BYTES);
        bytes
    }

    #[test]
    fn decode_gives_the_newer_copy_and_spares_the_other() {
        for (copies, spare) in [([9, 8], 1), ([8, 9], 0)] {
            assert_eq!(
                Header::decode(&header(copies)),
                Ok(Header { spare, ..Header::of(LABEL, [Some(largest(9)), None]) })
            );
        }
    }

    #[test]
    fn decode_tells_plain_data_from_a_damaged_label_and_from_another_version() {
        let (mut damaged, mut later) = (LABEL.encode(), LABEL.encode());
        damaged[30] ^= 1;
        later[19] = 2;
        let errors = [vec![0; 512], damaged, seal(later, LABEL_BYTES)]
            .map(|bytes| Header::decode(&bytes).unwrap_err());
        assert_eq!(errors, [BadLabel::NoMagic, BadLabel::Damaged, BadLabel::Version(2)]);
    }

    #[test]
    fn encode_keeps_the_bytes_of_version_1() {
        assert_eq!(
            Sha256::digest(header([8, 9])).iter().map(|byte| format!("{byte:02x}")).collect::<String>(),
            "b01a94cea50b761b38b4527007c719cd298355fe556a3de6e46fcf1c6ed5d44d"
        );
    }

    proptest! {
        #[test]
        fn decode_of_a_torn_copy_gives_the_other(at in 0..RECORD_BYTES, change in 1..=u8::MAX) {
            let mut bytes = header([8, 9]);
            bytes[HEADER_BYTES - RECORD_BYTES..][at] ^= change;
            prop_assert_eq!(
                Header::decode(&bytes),
                Ok(Header { spare: 1, ..Header::of(LABEL, [None, Some(largest(8))]) })
            );
        }

        #[test]
        fn decode_of_a_forged_record_gives_one_that_can_be_encoded(
            changes in proptest::collection::vec(
                (prop_oneof![16..80_usize, 4176..5200_usize], any::<u8>()),
                1..4,
            ),
        ) {
            let mut bytes = largest(9).encode();
            changes.into_iter().for_each(|(at, byte)| bytes[at] = byte);
            if let Some(record) = Record::decode(&seal(bytes, RECORD_BYTES)) {
                prop_assert_eq!(Record::decode(&record.encode()), Some(record));
            }
        }
    }
}
