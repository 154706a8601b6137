// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! librados (`rados/librados.h`): clusters, pools, operations on objects, watches.
//!
//! Calls that wait for a server are asynchronous: they submit an operation, whose callback completes a token.
//! The exceptions, such as connecting, looking up a pool, watching and rolling back, exist in the library
//! only as blocking calls; their docstrings say so.
//!
//! The library answers `ENOENT` both for a missing object and for a deleted pool. Here `ENOENT` from a
//! [`PoolHandle`] always concerns the object, and any call on a handle of a deleted pool fails with `ENODEV`.

mod cancel;
mod cluster;
mod holes;
mod io;
mod notifiers;
mod notify;
mod op;
mod payload;
mod pending;
mod pool;
mod probe;
mod question;
mod queue;
mod read;
mod shape;
mod space;
mod watch;
mod write_op;

pub use cancel::Canceller;
pub use cluster::Cluster;
pub use io::Operation;
pub use notify::Answers;
pub use op::{ReadOp, Replica, Replies};
pub use payload::Payload;
pub use pending::{Effect, Slow, Unanswered};
pub use pool::PoolHandle;
pub use probe::{probe_object, probe_space};
pub use read::ReadMode;
pub use shape::Partition;
pub use space::{Probe, Space};
pub use watch::{Ack, Watch, Watcher};
pub use write_op::{AllocHint, Compression, WriteOp};
