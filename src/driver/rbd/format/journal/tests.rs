// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The bytes are those of librbd 18.2.7. Source: RBD format document, section 22.4.

use super::entry::{self, Entry, EntryId};
use super::event::{Event, WRITE_OVERHEAD};
use super::header::{self, Client, Position};
use crate::driver::rbd::format::encoding::{Decoder, Time};
use crate::driver::rbd::format::hex::hex;
use crate::driver::rbd::format::operation::{Operation, Quiesce, SnapshotName};
use crate::driver::rbd::format::records::SnapshotKind;
use crate::range::ByteRange;

const HEAD: &str = "9397585326594131 01 0000000000000000 0100000000000000 30000000";
const WRITE: &str = "0501 1c000000 01000000 0010000000000000 0400000000000000 04000000 61626364";
const TIME: &str = "0101 08000000 0a552f6b 0dc1c110";
const ID: EntryId = EntryId { tag: 1, number: 0 };

fn first_entry() -> Vec<u8> {
    hex(&format!("{HEAD} {WRITE} {TIME} 7bdd8281"))
}

#[test]
fn entry_has_the_bytes_and_the_checksum_of_librbd() {
    let mut bytes = Vec::new();
    entry::encode(&mut bytes, ID, &[&hex(WRITE), &hex(TIME)]);
    assert_eq!(bytes, first_entry());
    assert_eq!(bytes.len(), entry::OVERHEAD + WRITE_OVERHEAD + 4);
}

#[test]
fn zeroes_around_an_entry_are_skipped() {
    let bytes = [vec![0; 7], first_entry(), vec![0; 9]].concat();
    let mut decoder = Decoder::new("entry", &bytes);
    assert_eq!(Entry::decode(&mut decoder).unwrap().map(|entry| entry.id), Some(ID));
    assert_eq!(Entry::decode(&mut decoder), Ok(None));
}

#[test]
fn entry_with_any_wrong_bit_or_without_its_end_is_refused() {
    let right = first_entry();
    for bit in 0..8 * right.len() {
        let mut bytes = right.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(Entry::decode(&mut Decoder::new("entry", &bytes)).is_err(), "bit {bit}");
    }
    for length in 1..right.len() {
        assert!(Entry::decode(&mut Decoder::new("entry", &right[..length])).is_err(), "{length} bytes");
    }
}

#[test]
fn events_have_the_bytes_of_librbd() {
    let snapshot = SnapshotName { kind: SnapshotKind::User, name: b"s".to_vec() };
    let events = [
        (Event::Write(ByteRange::between(4096, 4100), b"abcd"), WRITE),
        (
            Event::Discard(ByteRange::between(1 << 16, 2 << 16), 1 << 16),
            "0501 19000000 00000000 0000010000000000 0000010000000000 01 00000100",
        ),
        (
            Event::OpStart(1, Operation::SnapCreate(snapshot, Quiesce::Skip)),
            "0501 1b000000 04000000 0100000000000000 01000000 73 0101 04000000 00000000",
        ),
        (Event::OpFinish(1, 0), "0501 18000000 03000000 0100000000000000 0100000000000000 00000000"),
        (
            Event::OpStart(2, Operation::SnapRename { id: 4, name: b"t".to_vec(), old: b"s".to_vec() }),
            "0501 1e000000 06000000 0200000000000000 01000000 74 0400000000000000 01000000 73",
        ),
        (
            Event::OpStart(3, Operation::Resize { size: 2 << 20, allow_shrink: true }),
            "0501 14000000 0b000000 0300000000000000 0000200000000000",
        ),
        (
            Event::OpStart(4, Operation::Metadata { key: b"k".to_vec(), value: Some(b"v".to_vec()) }),
            "0501 16000000 10000000 0400000000000000 01000000 6b 01000000 76",
        ),
    ];
    for (event, text) in events {
        let bytes = hex(&format!("{text} {TIME}"));
        let encoded = event.encode(Time { seconds: 0x6b2f_550a, nanoseconds: 0x10c1_c10d }).unwrap();
        assert_eq!(encoded.parts().concat(), bytes, "{event:?}");
        assert_eq!(Event::decode(&bytes), Ok(event));
    }
}

#[test]
fn flush_and_unknown_events_change_nothing() {
    for kind in ["02000000", "0d000000", "63000000"] {
        assert_eq!(Event::decode(&hex(&format!("0501 04000000 {kind} {TIME}"))), Ok(Event::Nothing));
    }
}

#[test]
fn write_whose_data_does_not_fill_its_range_is_refused() {
    assert!(Event::decode(&hex(&WRITE.replace("0400000000000000", "0800000000000000"))).is_err());
}

#[test]
fn client_of_the_image_has_its_tag_class_and_position() {
    let reply = hex("01000000 0101 44000000 00000000 13000000 0201 0d000000 00000000 0000000000000000 00 \
                     0101 22000000 01000000 0101 18000000 0000000000000000 0100000000000000 0a00000000000000 \
                     00");
    let position = Position(vec![(0, EntryId { tag: 1, number: 10 })]);
    let image = Client { id: Vec::new(), tag_class: Some(0), position, is_connected: true };
    assert_eq!(header::clients(&reply), Ok(vec![image]));
}

#[test]
fn tag_without_a_mirror_uuid_is_primary() {
    let reply =
        format!("01000000 0101 2d000000 0100000000000000 0000000000000000 19000000 {}", "00".repeat(25));
    assert_eq!(header::tags(&hex(&reply)), Ok(vec![(1, true)]));
}
