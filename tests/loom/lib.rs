// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The sources that loom model-checks, in a package of their own: so nothing else has to be built for it.

#[path = "../../src/driver/rbd/image/objects/batches.rs"]
mod batches;
#[path = "../../src/host/graph/operation_count.rs"]
mod operation_count;
#[path = "../../src/host/park.rs"]
mod park;
#[path = "../../src/host/reader_count.rs"]
mod reader_count;
