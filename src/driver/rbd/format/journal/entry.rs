// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The entries in the objects of a journal. Each has a number, a checksum, and one event.

use crate::driver::rbd::format::encoding::{DecodeError, Decoder, Reason};

/// The beginning of every entry. Its first byte is not 0, so zeroes between entries are padding.
const PREAMBLE: u64 = 0x3141_5926_5358_9793;
const VERSION: u8 = 1;
/// How many bytes an entry has beside its payload.
pub const OVERHEAD: usize = 33;

/// The place of an entry in the order of the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// The tag. Each owner of the lock begins a new one.
    pub tag: u64,
    /// The number within the tag, from 0 on.
    pub number: u64,
}

/// An entry whose checksum is right.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Its place in the journal.
    pub id: EntryId,
    /// The encoded event.
    pub payload: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Decodes the next entry of an object, behind any padding; `None` at the end of the object.
    ///
    /// # Errors
    /// If the entry is damaged.
    pub fn decode(decoder: &mut Decoder<'a>) -> Result<Option<Self>, DecodeError> {
        let rest = decoder.clone().raw("entry", decoder.left())?;
        let Some(padding) = rest.iter().position(|byte| *byte != 0) else { return Ok(None) };
        decoder.raw("padding", padding)?;
        let mut start = decoder.clone();
        if (decoder.u64("preamble")?, decoder.u8("version")?) != (PREAMBLE, VERSION) {
            return Err(start.error("preamble", Reason::Text("no entry begins here")));
        }
        let (number, tag) = (decoder.u64("entry_tid")?, decoder.u64("tag_tid")?);
        let payload = decoder.bytes("data")?;
        let wrong = start.error("entry", Reason::Text("the checksum is wrong"));
        let covered = start.raw("entry", decoder.at().saturating_sub(start.at()))?;
        if decoder.u32("crc")? != checksum(covered) {
            return Err(wrong);
        }
        Ok(Some(Self { id: EntryId { tag, number }, payload }))
    }
}

/// The first bytes of an entry, which no other entry has.
pub fn head(id: EntryId) -> impl Iterator<Item = u8> {
    PREAMBLE
        .to_le_bytes()
        .into_iter()
        .chain([VERSION])
        .chain(id.number.to_le_bytes())
        .chain(id.tag.to_le_bytes())
}

/// Appends an entry whose payload is the concatenation of `payload`, which is shorter than 4 GiB.
pub fn encode(to: &mut Vec<u8>, id: EntryId, payload: &[&[u8]]) {
    let start = to.len();
    let length = u32::try_from(payload.iter().map(|part| part.len()).sum::<usize>()).unwrap_or(u32::MAX);
    to.extend(head(id).chain(length.to_le_bytes()));
    payload.iter().for_each(|part| to.extend_from_slice(part));
    let checksum = checksum(to.get(start..).unwrap_or_default());
    to.extend_from_slice(&checksum.to_le_bytes());
}

/// CRC-32C as Ceph computes it: with the seed 0, and without the usual inversions.
fn checksum(bytes: &[u8]) -> u32 {
    !crc32c::crc32c_append(!0, bytes)
}
