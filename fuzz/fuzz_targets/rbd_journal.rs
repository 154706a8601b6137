// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Any bytes are the entries, an event or the header of a journal, the record of a migration, or errors.
#![no_main]

use libfuzzer_sys::fuzz_target;
use qemu_block_rs::driver::rbd::format::encoding::{Decoder, Time};
use qemu_block_rs::driver::rbd::format::journal::entry::{self, Entry, EntryId};
use qemu_block_rs::driver::rbd::format::journal::event::Event;
use qemu_block_rs::driver::rbd::format::journal::header;
use qemu_block_rs::driver::rbd::format::migration::Migration;

fuzz_target!(|data: &[u8]| {
    let mut decoder = Decoder::new("entry", data);
    while let Ok(Some(entry)) = Entry::decode(&mut decoder) {
        assert!(entry.payload.len() + entry::OVERHEAD <= data.len());
    }
    // Random bytes have no right checksum, so they are tried as a payload, too.
    let (id, mut bytes) = (EntryId { tag: 1, number: 2 }, Vec::new());
    entry::encode(&mut bytes, id, &[data]);
    assert_eq!(Entry::decode(&mut Decoder::new("entry", &bytes)), Ok(Some(Entry { id, payload: data })));
    if let Ok(event) = Event::decode(data) {
        if let Some(encoded) = event.encode(Time { seconds: 0, nanoseconds: 0 }) {
            assert_eq!(Event::decode(&encoded.parts().concat()), Ok(event));
        }
    }
    if let Ok(layout) = header::layout([0, 1, 2].map(|at| data.get(at..).unwrap_or_default())) {
        assert!(layout.object_size() >= 4096 && layout.splay_offset(u64::MAX) < layout.splay_width.into());
    }
    let _ = (header::clients(data), header::tags(data), Migration::decode(data));
});
