// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! QEMU block drivers in Rust behind the C ABI of QEMU's `BlockDriver` callbacks.
//!
//! The path of a request: `ffi` converts the arguments from C, [`host`] runs the driver's future and lets the
//! coroutine sleep, `driver` holds the logic in safe code, `backend` submits to the C library, and `sys`
//! declares that library. Dependencies run one way only; `ARCHITECTURE.md` draws the whole picture.

pub mod abi;
pub mod errno;
pub mod invariant;
pub mod iov;
pub mod options;
pub mod range;
pub mod unwind;

pub mod backend;
pub mod driver;
pub mod ffi;
pub mod host;
pub mod sys;
