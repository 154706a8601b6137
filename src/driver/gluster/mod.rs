// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Images on Gluster volumes, through libgfapi.
//!
//! The counterpart of `block/gluster.c`; what differs on purpose is marked `DIVERGES:`.
//!
//! These are as in the C driver on purpose: the order in which missing options are reported, ignored members
//! of a server (`keep-alive`), port 0 as "not given", the clamping of `debug`, the ignored user and fragment
//! of a URI, a `max_transfer` of 512 MiB, a create that empties an existing image, and block status by
//! `SEEK_DATA`. QEMU's warning that gluster is deprecated is about its own driver, and is left out.

pub mod options;
pub mod uri;

mod claim;
mod copies;
mod create;
mod error;
mod image;
mod io;
mod keeper;
mod ledger;
mod open;
mod read_ahead;
mod resize;
mod search;
mod sectors;
mod state;
mod status;
mod steps;
mod walk;
mod writer;
mod zeroes;

pub use create::{Create, create, parse_create_options, parse_create_opts};
pub use error::Error;
pub use ledger::Writing;
pub use open::{directory, open, reopen};
pub use resize::{Preallocation, Truncate};
pub use state::{Access, Gluster};
pub use status::BlockStatus;
