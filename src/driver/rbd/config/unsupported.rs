// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The settings of librbd that the driver does not follow. Each gives a warning unless it has Ceph's default.

use std::ffi::CStr;

use super::resolver::Resolver;
use super::value;

/// The type of a setting, with its default.
#[derive(Debug, Clone, Copy)]
enum Standard {
    Bool(bool),
    Uint(u64),
    Size(u64),
    /// Seconds, and 0 by default.
    NoTime,
    Text(&'static str),
}

impl Standard {
    /// Whether a value is the default; `None` if it is not valid.
    fn matches(self, text: &str) -> Option<bool> {
        Some(match self {
            Self::Bool(default) => value::boolean(text)? == default,
            Self::Uint(default) => value::uint(text)? == default,
            Self::Size(default) => value::size(text)? == default,
            Self::NoTime => value::seconds(text)?.is_zero(),
            Self::Text(default) => text == default,
        })
    }
}

/// Why settings are not followed, and the settings.
const UNSUPPORTED: [(&str, &[(&CStr, Standard)]); 9] = [
    (
        "the driver appends to a journal at once, and merges entries only while their object is busy",
        &[
            (c"rbd_journal_object_writethrough_until_flush", Standard::Bool(true)),
            (c"rbd_journal_object_flush_interval", Standard::Uint(0)),
            (c"rbd_journal_object_flush_bytes", Standard::Size(1 << 20)),
            (c"rbd_journal_object_flush_age", Standard::NoTime),
            (c"rbd_journal_object_max_in_flight_appends", Standard::Uint(0)),
        ],
    ),
    (
        "the driver's read-ahead adapts to the guest by itself",
        &[
            (c"rbd_readahead_trigger_requests", Standard::Uint(10)),
            (c"rbd_readahead_disable_after_bytes", Standard::Size(50 << 20)),
        ],
    ),
    (
        "the driver has no write cache on a local disk",
        &[
            (c"rbd_persistent_cache_mode", Standard::Text("disabled")),
            (c"rbd_persistent_cache_size", Standard::Uint(1 << 30)),
            (c"rbd_persistent_cache_path", Standard::Text("/tmp")),
        ],
    ),
    (
        "the driver's cache decides itself when to write back",
        &[
            (c"rbd_cache_target_dirty", Standard::Size(16 << 20)),
            (c"rbd_cache_max_dirty_object", Standard::Uint(0)),
            (c"rbd_cache_block_writes_upfront", Standard::Bool(false)),
        ],
    ),
    (
        "the driver merges writes only while their object is busy",
        &[
            (c"rbd_io_scheduler", Standard::Text("simple")),
            (c"rbd_io_scheduler_simple_max_delay", Standard::Uint(0)),
        ],
    ),
    (
        "the driver always blocklists a dead owner of the lock",
        &[(c"rbd_blocklist_on_break_lock", Standard::Bool(true))],
    ),
    ("the driver's limits need no timer tick", &[(c"rbd_qos_schedule_tick_min", Standard::Uint(50))]),
    (
        "a snapshot from QEMU always requires the other clients to quiesce",
        &[(c"rbd_default_snapshot_quiesce_mode", Standard::Text("required"))],
    ),
    (
        "it concerns the internals of librbd",
        &[
            (c"rbd_op_threads", Standard::Uint(1)),
            (c"rbd_op_thread_timeout", Standard::Uint(60)),
            (c"rbd_non_blocking_aio", Standard::Bool(true)),
            (c"rbd_disable_zero_copy_writes", Standard::Bool(true)),
            (c"rbd_request_timed_out_seconds", Standard::Uint(30)),
            (c"rbd_invalidate_object_map_on_timeout", Standard::Bool(true)),
            (c"rbd_auto_exclusive_lock_until_manual_request", Standard::Bool(true)),
            (c"rbd_discard_on_zeroed_write_same", Standard::Bool(true)),
            (c"rbd_tracing", Standard::Bool(false)),
            (c"rbd_blkin_trace_all", Standard::Bool(false)),
        ],
    ),
];

/// The prefixes of settings for other programs or other occasions: creating, removing and mirroring images.
const IRRELEVANT: [&str; 7] = [
    "rbd_default_",
    "rbd_validate_",
    "rbd_move_",
    "rbd_mirror",
    "rbd_journal_order",
    "rbd_journal_splay_width",
    "rbd_journal_pool",
];

/// Adds the warnings. The resolver has looked up all settings that are followed.
pub(super) fn check(resolver: &mut Resolver<'_>) {
    for (reason, settings) in UNSUPPORTED {
        for (key, standard) in settings {
            if let Some(found) =
                resolver.find(key, |text| standard.matches(text)).filter(|found| !found.value)
            {
                resolver.refuse(&found, reason);
            }
        }
    }
    resolver.refuse_the_rest(|name| IRRELEVANT.iter().any(|prefix| name.starts_with(prefix.as_bytes())));
}
