// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! libgfapi (`glusterfs/api/glfs.h`): volumes, connections shared between nodes, files.

mod calls;
mod connection;
mod descriptor;
mod error;
mod exit;
mod fetcher;
mod file;
mod frames;
mod gate;
mod graph;
mod held_back;
mod last_hole;
mod locks;
mod meta;
mod missed;
mod owner;
mod position;
mod reaper;
mod registry;
mod seekers;
mod server;
mod sessions;
mod state;
mod transfer;
mod translator;
mod volume;
mod watch;

pub use connection::Connection;
pub use error::{Error, is_disconnected};
pub use fetcher::Fetcher;
pub use file::{File, Source, Target};
pub use locks::{Found, Holder, Lock};
pub use server::Server;
pub use sessions::{SessionChange, Sessions};
pub use state::SyncFailures;
pub use volume::VolumeSpec;
