// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Any bytes at the start of a child give a header or an error, and a record that is accepted can be written
//! again unchanged.
#![no_main]

use libfuzzer_sys::fuzz_target;
use qemu_block_rs::driver::quorum::superblock::{Header, Record};
use sha2::{Digest, Sha256};

/// A block with a right checksum, which no fuzzer would find by itself.
fn sealed(parts: &[&[u8]], length: usize) -> Vec<u8> {
    let mut bytes = parts.concat();
    bytes.resize(length - 32, 0);
    let checksum = Sha256::digest(&bytes);
    bytes.extend(checksum);
    bytes
}

fuzz_target!(|bytes: &[u8]| {
    let _ = Header::decode(bytes);
    if let Ok(header) = Header::decode(&sealed(&[b"\x89QBR-QUORUM\r\n\x1a\n\xfb", bytes], 512)) {
        assert_eq!(Header::decode(&header.label.encode()), Ok(header));
    }
    // The input gives the fields, a pattern for the bitmaps, and the lists.
    let Some((fields, rest)) = bytes.split_at_checked(64) else { return };
    let Some((bits, lists)) = rest.split_at_checked(8) else { return };
    let record = sealed(&[b"\x89QBR-RECORD\r\n\x1a\n\xfb", fields, &bits.repeat(512), lists], 8192);
    if let Some(record) = Record::decode(&record) {
        assert_eq!(Record::decode(&record.encode()), Some(record));
    }
});
