// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Ceph's settings of the cache.

use std::ffi::CStr;
use std::time::Duration;

use crate::backend::rados::Cluster;

/// The settings, as the cluster's client was given them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    /// How many bytes may be acknowledged and not durable; with 0 every write is written through.
    pub(super) max_dirty: usize,
    /// How long dirty bytes wait without a flush.
    pub(super) max_age: Duration,
    /// Whether writes are written through until the first flush. A guest that never flushes would lose data without an error.
    pub(super) writethrough_until_flush: bool,
}

impl Settings {
    /// Reads the settings; Ceph's defaults stand for those that are missing.
    pub(super) fn new(cluster: &Cluster) -> Self {
        let text = |key: &CStr| cluster.get(key).and_then(|value| value.into_string().ok());
        let bytes = |key, default| text(key).and_then(|value| value.parse().ok()).unwrap_or(default);
        let max_dirty = bytes(c"rbd_cache_max_dirty", 24 << 20).min(bytes(c"rbd_cache_size", 32 << 20));
        let is_writethrough = text(c"rbd_cache_policy").is_some_and(|policy| policy == "writethrough");
        let age = text(c"rbd_cache_max_dirty_age").and_then(|value| value.parse().ok());
        Self {
            max_dirty: if is_writethrough { 0 } else { max_dirty },
            max_age: age
                .and_then(|age| Duration::try_from_secs_f64(age).ok())
                .unwrap_or(Duration::from_secs(1)),
            writethrough_until_flush: text(c"rbd_cache_writethrough_until_flush")
                .is_none_or(|value| value != "false"),
        }
    }
}
