// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The events in the entries of a journal. Offsets and sizes are raw, in bytes.

use crate::driver::rbd::format::encoding::{DecodeError, Decoder, Encoder, Reason, Time};
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::operation::{Operation, Quiesce, SnapshotName};
use crate::driver::rbd::format::records::SnapshotKind;
use crate::range::ByteRange;

/// The version of the events that this client writes.
const VERSION: u8 = 5;
/// How many bytes an encoded write has beside its data.
pub const WRITE_OVERHEAD: usize = 44;

/// A change of an image, as the journal has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event<'a> {
    /// Writes bytes, repeated until they fill the range. Only librbd's write-same repeats them.
    Write(ByteRange, &'a [u8]),
    /// Writes the second bytes if the range has the first ones.
    CompareAndWrite(ByteRange, &'a [u8], &'a [u8]),
    /// Zeroes the whole blocks of this size within the range; with a size of 0, all of the range.
    Discard(ByteRange, u32),
    /// An operation begins, with a number that is unique in its tag.
    OpStart(u64, Operation),
    /// The operation with that number has ended with 0 or a negative errno.
    OpFinish(u64, i32),
    /// An event that changes nothing: a flush, a demotion or a promotion. librbd ignores events that it does
    /// not know, too.
    Nothing,
}

/// An encoded event, in parts: the data of a write is not copied.
#[derive(Debug)]
pub struct Encoded<'a> {
    head: Vec<u8>,
    data: &'a [u8],
    time: [u8; 14],
}

impl Encoded<'_> {
    /// The bytes, one part behind the other.
    #[must_use]
    pub fn parts(&self) -> [&[u8]; 3] {
        [&self.head, self.data, &self.time]
    }
}

impl<'a> Event<'a> {
    /// Decodes the payload of an entry.
    ///
    /// # Errors
    /// If it is damaged, or has a range that no image has.
    pub fn decode(payload: &'a [u8]) -> Result<Self, DecodeError> {
        Decoder::new("journal event", payload).versioned("journal event", 1, |version, d| {
            Ok(match d.u32("type")? {
                0 => {
                    let range = decode_range(d)?;
                    let skips_parts = version >= 4 && d.bool("skip_partial_discard")?;
                    let old = if skips_parts { u32::MAX } else { 0 };
                    Self::Discard(range, if version >= 5 { d.u32("discard_granularity_bytes")? } else { old })
                }
                kind @ (1 | 18) => {
                    let (range, data) = (decode_range(d)?, d.bytes("data")?);
                    let is_repeated = kind == 18 && range.len().checked_rem(data.len()) == Some(0);
                    if range.len() != data.len() && !is_repeated {
                        return Err(d.error("data", Reason::Text("it does not fill the range")));
                    }
                    Self::Write(range, data)
                }
                19 => {
                    let (range, expected, data) =
                        (decode_range(d)?, d.bytes("cmp_data")?, d.bytes("write_data")?);
                    if range.len() != expected.len() || range.len() != data.len() {
                        return Err(d.error("data", Reason::Text("it does not fill the range")));
                    }
                    Self::CompareAndWrite(range, expected, data)
                }
                3 => {
                    d.u64("op_tid")?;
                    Self::OpFinish(d.u64("op_tid")?, d.i32("result")?)
                }
                kind @ (4..=12 | 14..=17) => {
                    Self::OpStart(d.u64("op_tid")?, decode_operation(kind, version, d)?)
                }
                _ => Self::Nothing,
            })
        })
    }

    /// Encodes the event; `None` for one that this client never writes.
    #[must_use]
    pub fn encode(&self, time: Time) -> Option<Encoded<'a>> {
        let begin = |kind, range: &ByteRange| {
            Encoder::new().with_room(WRITE_OVERHEAD).u32(kind).i64(range.offset()).i64(range.bytes())
        };
        let (members, data) = match self {
            Self::Write(range, data) if range.len() == data.len() => {
                (begin(1, range).count(data.len()), *data)
            }
            Self::Discard(range, block) => (begin(0, range).bool(*block > 0).u32(*block), &[][..]),
            Self::OpStart(number, operation) => (encode_operation(*number, operation)?, &[][..]),
            Self::OpFinish(number, result) => {
                (Encoder::new().u32(3).u64(*number).u64(*number).i32(*result), &[][..])
            }
            Self::Write(..) | Self::CompareAndWrite(..) | Self::Nothing => return None,
        };
        let members = members.finish();
        let head = Encoder::new().with_room(members.len().saturating_add(6)).u8(VERSION).u8(1);
        let head = head.count(members.len().saturating_add(data.len())).raw(&members).finish();
        let ([a, b, c, d], [e, f, g, h]) = (time.seconds.to_le_bytes(), time.nanoseconds.to_le_bytes());
        Some(Encoded { head, data, time: [1, 1, 8, 0, 0, 0, a, b, c, d, e, f, g, h] })
    }
}

fn decode_range(d: &mut Decoder<'_>) -> Result<ByteRange, DecodeError> {
    let (offset, length) = (d.i64("offset")?, d.i64("length")?);
    ByteRange::new(offset, length).map_err(|_| d.error("range", Reason::Value(offset.unsigned_abs())))
}

fn decode_operation(kind: u32, version: u8, d: &mut Decoder<'_>) -> Result<Operation, DecodeError> {
    let mut snapshot = || {
        let name = d.text("snap_name")?.to_vec();
        let has_namespace = version >= 4 || version == 3 && kind == 4;
        let kind = if has_namespace { SnapshotKind::decode(d)? } else { SnapshotKind::User };
        Ok::<_, DecodeError>(SnapshotName { kind, name })
    };
    Ok(match kind {
        4 => Operation::SnapCreate(snapshot()?, Quiesce::Skip),
        5 => Operation::SnapRemove(snapshot()?),
        6 => Operation::SnapRename {
            name: d.text("dst_snap_name")?.to_vec(),
            id: d.u64("snap_id")?,
            old: if version >= 2 { d.text("src_snap_name")?.to_vec() } else { Vec::new() },
        },
        7 => Operation::SnapProtect(snapshot()?),
        8 => Operation::SnapUnprotect(snapshot()?),
        9 => Operation::Rollback(snapshot()?),
        10 => Operation::Rename(d.text("image_name")?.to_vec()),
        11 => Operation::Resize { size: d.u64("size")?, allow_shrink: true },
        12 => Operation::Flatten,
        14 => Operation::SnapLimit(d.u64("limit")?),
        15 => Operation::UpdateFeatures {
            features: Features::from_bits(d.u64("features")?),
            enable: d.bool("enabled")?,
        },
        16 => Operation::Metadata { key: d.bytes("key")?.to_vec(), value: Some(d.bytes("value")?.to_vec()) },
        _ => Operation::Metadata { key: d.bytes("key")?.to_vec(), value: None },
    })
}

/// `None` for an operation that changes nothing that a mirror has.
fn encode_operation(number: u64, operation: &Operation) -> Option<Encoder> {
    let begin = |kind| Encoder::new().u32(kind).u64(number);
    let snapshot = |kind, name: &SnapshotName| name.kind.encode(begin(kind).bytes(&name.name));
    Some(match operation {
        Operation::SnapCreate(name, _) => snapshot(4, name),
        Operation::SnapRemove(name) => snapshot(5, name),
        Operation::SnapRename { id, name, old } => begin(6).bytes(name).u64(*id).bytes(old),
        Operation::SnapProtect(name) => snapshot(7, name),
        Operation::SnapUnprotect(name) => snapshot(8, name),
        Operation::Rollback(name) => snapshot(9, name),
        Operation::Rename(name) => begin(10).bytes(name),
        Operation::Resize { size, .. } | Operation::Grow(size) => begin(11).u64(*size),
        Operation::Flatten => begin(12),
        Operation::SnapLimit(limit) => begin(14).u64(*limit),
        Operation::UpdateFeatures { features, enable } => begin(15).u64(features.bits()).bool(*enable),
        Operation::Metadata { key, value: Some(value) } => begin(16).bytes(key).bytes(value),
        Operation::Metadata { key, value: None } => begin(17).bytes(key),
        Operation::TrashRemove(_)
        | Operation::Migrate
        | Operation::RebuildObjectMap
        | Operation::Sparsify(_) => return None,
    })
}
