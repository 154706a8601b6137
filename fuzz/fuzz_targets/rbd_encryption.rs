// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The beginning of an encrypted image, which anybody may have written who can write to the pool.
#![no_main]

use libfuzzer_sys::fuzz_target;
use qemu_block_rs::driver::rbd::format::encryption::{Probe, START_SIZE, header_size, restore_magic};

fuzz_target!(|data: &[u8]| {
    let Some(probe) = data.first_chunk().and_then(Probe::new) else { return };
    let size = header_size(probe, data);
    // Nobody reads more than the largest header.
    assert!(size.is_none_or(|size| (4096..=8 << 20).contains(&size)));
    assert!(size.is_some() || probe.version == 2);
    assert!(probe.version == 1 || size.is_none() || data.len() >= START_SIZE);
    let mut header = data.to_vec();
    restore_magic(&mut header);
    let restored = header.first_chunk().and_then(Probe::new);
    assert_eq!(restored, Some(Probe { is_layer: false, ..probe }));
    let changed = header.iter().zip(data).filter(|(new, old)| new != old).count();
    assert!(changed <= 8 && (probe.is_layer || changed == 0));
});
