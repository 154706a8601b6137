// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What makes members durable: marks before a write, the kept writes, records before a flush ends, the
//! identification of children, and their reconciliation after a crash. On plain children most of it does
//! nothing.

mod burst;
mod header;
mod kept;
mod lease;
mod observation;
mod open;
mod plain;
mod reconcile;
mod size;
mod start;
mod store;

pub(crate) use kept::Content;
pub(crate) use open::{Opening, find_members, open};
pub(crate) use reconcile::{Reconciliation, Urgency, reconcile, reconcile_hole, warn_of_tie};
pub(crate) use size::{grow, resize};
pub(crate) use start::Start;
pub(crate) use store::{FlushFailure, Intent, Metadata, Missing, Retries};
