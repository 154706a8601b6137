// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Sets `cfg(search)` for this package alone: with it the ledger has `inside.rs` as a module.

fn main() {
    println!("cargo:rustc-check-cfg=cfg(search)");
    println!("cargo:rustc-cfg=search");
}
