// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The services that drivers get from the host program: waiting in coroutines, threads for blocking calls,
//! options, messages, statistics.
//!
//! A coroutine sleeps in [`block_on`], or in an operation on a child that runs in the request's own
//! coroutine.

mod arena;
mod blocking;
mod buffer;
mod error;
mod exit;
mod in_flight;
mod join;
mod kept;
mod memory;
mod mutex;
mod park;
mod pool;
mod random;
mod range_lock;
mod reader_count;
mod request;
mod rw_lock;
mod shared_answer;
mod text;
mod thread;
mod timer;
mod token;
mod yield_now;

pub mod clock;
pub mod graph;
pub mod image;
pub mod options;
pub mod qemu;
pub mod spare;
pub mod stats;

#[cfg(any(test, feature = "fuzzing"))]
mod fake;

pub use crate::unwind;
pub use arena::{Arena, Extent, Vacant};
pub use blocking::{spawn_blocking, try_blocking};
pub use buffer::{Buffer, Lent};
pub use error::{HostError, set_error};
pub use exit::{ExitHandler, Registration, at_exit, with_thread_locals};
pub use in_flight::{InFlight, InFlightEntry};
pub use kept::{KEPT_LIMIT, Kept, KeptWrite, Room};
pub use memory::trim_heap;
pub use mutex::{Condvar, Mutex};
pub use pool::{Pool, PoolGuard, Pooled};
pub use qemu::Flags;
pub use random::random;
pub use range_lock::{RangeGuard, RangeLock};
pub use request::{Request, block_on, block_on_measured};
pub use rw_lock::{ReadGuard, ReadShare, RwLock, WriteGuard};
pub use shared_answer::SharedAnswer;
pub use thread::{run_at_idle_priority, run_both, run_parallel, spawn as spawn_thread};
pub use timer::{Alarm, Ticker};
pub use token::{Completion, Promise, Signal, Token};
