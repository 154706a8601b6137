// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The quorum driver: several children hold the same data. Writes go to all children, and a vote decides the result of a read.
//!
//! The counterpart of `block/quorum.c`; what differs on purpose is marked `DIVERGES:` and listed in `docs/divergences.md`.

pub mod options;
pub mod vote;

mod absent;
mod children;
mod colo;
mod error;
mod health;
mod io;
mod member;
mod missed;
mod open;
mod pace;
mod ranges;
mod read;
mod record;
mod repair;
mod resize;
mod resync;
mod run;
mod settings;
mod slow_zeroes;
mod state;
mod status;
mod stored;
mod watch;
mod written;

pub use children::{Children, Removed};
pub use error::Error;
pub use open::permissions;
pub use options::{Options, ReadPattern};
pub use settings::Settings;
pub use state::Quorum;
pub use status::BlockStatus;
