// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! libgfapi (`glusterfs/api/glfs.h`): volumes, connections shared between nodes, files.

mod calls;
mod connection;
mod descriptor;
mod durability;
mod error;
mod exit;
mod file;
mod frames;
mod gate;
mod graph;
mod held_back;
mod last_hole;
mod meta;
mod missed;
mod own_times;
mod position;
mod reaper;
mod registry;
mod seekers;
mod server;
mod sessions;
mod spares;
mod state;
mod transfer;
mod translator;
mod volume;
mod watch;

pub use connection::Connection;
pub use durability::{Change, Doubt, Standing};
pub use error::Error;
pub use file::{File, Source, Target};
pub use own_times::LastWriter;
pub use server::Server;
pub use volume::VolumeSpec;
