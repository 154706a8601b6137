// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The settings that the driver follows, with their types and Ceph's defaults. No I/O.

use std::ffi::CStr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::map_options;
use super::qos::Qos;
use super::resolver::{Level, Resolver};
use super::unsupported;
use super::value::{boolean, one_of, positive, seconds, size, uint};
use crate::backend::rados::{Compression, ReadMode, Replica};
use crate::range::as_len;

const COMPRESSION_HINTS: [(&str, Option<Compression>); 3] = [
    ("none", None),
    ("compressible", Some(Compression::Compressible)),
    ("incompressible", Some(Compression::Incompressible)),
];
const CACHE_POLICIES: [(&str, CachePolicy); 3] = [
    ("writethrough", CachePolicy::Through),
    ("writeback", CachePolicy::Back),
    ("writearound", CachePolicy::Around),
];
/// The driver's default of `rbd_cache_max_dirty_age`.
const DIRTY_AGE: Duration = Duration::from_millis(20);
/// The least [`Config::stall_threshold`].
const MIN_STALL: Duration = Duration::from_millis(100);

/// The settings of an open image at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Config {
    /// Constant while the image is open, as in librbd.
    pub(crate) cache: CacheConfig,
    pub(crate) qos: Qos,
    pub(crate) journal: JournalConfig,
    /// The size of the blocks that a discard frees, in bytes; 0 if discards are exact.
    pub(crate) discard_granularity: u64,
    /// Whether OSDs get a hint of an object's expected size.
    pub(crate) enable_alloc_hint: bool,
    /// The compression hint for OSDs.
    pub(crate) compression_hint: Option<Compression>,
    /// How data is read.
    pub(crate) read_policy: ReadPolicy,
    /// The size of a block of the read-ahead, and of the longest read that it serves: a multiple of 4 KiB up
    /// to 4 MiB; 0 for no read-ahead.
    pub(crate) read_ahead_block: u64,
    /// Whether the owner of the exclusive lock reads the image's own data ahead, and not only snapshots.
    pub(crate) reads_own_data_ahead: bool,
    /// The socket of the host's parent cache, if that is switched on.
    pub(crate) parent_cache: Option<Arc<Path>>,
    /// How often the time of the last read is stored at most; zero for never.
    pub(crate) atime_update_interval: Duration,
    /// The same for the last change.
    pub(crate) mtime_update_interval: Duration,
    /// Whether a read of a parent causes a copyup.
    pub(crate) copy_on_read: bool,
    /// For how many seconds a dead owner of the lock is blocklisted; 0 for the default.
    pub(crate) blocklist_expire_seconds: u32,
    /// Whether a node with a writer acquires the exclusive lock at once, and refuses to release it.
    pub(crate) is_exclusive: bool,
    /// Whether several writers may use the image, whatever QEMU's permissions say.
    pub(crate) is_shared: bool,
    /// Whether a change that needs space in a full pool fails, instead of waiting. Constant while the image
    /// is open.
    pub(crate) aborts_on_full: bool,
    /// How many objects maintenance works on at a time; at least 1.
    pub(crate) concurrent_management_ops: usize,
    /// How often Quiesce is sent while an acknowledgement is missing; at least 1.
    pub(crate) quiesce_notification_attempts: u64,
    /// How long a request waits before the log gets a line: the time after which OSDs call a request slow,
    /// too.
    pub(crate) stall_threshold: Duration,
}

/// The default of `rbd_cache_max_dirty`.
const MAX_DIRTY: u64 = 24 << 20;
/// What `qemu-img convert` has instead. Its bytes wait for their marks in the object map, and then for their
/// writes; `rbd import` has 40 MiB in flight.
const MAX_DIRTY_OF_CONVERT: usize = 64 << 20;

/// The settings of the write cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CacheConfig {
    /// How many bytes may be acknowledged and not durable; with 0 every write is written through.
    pub(crate) max_dirty: usize,
    /// How long dirty bytes wait without a flush.
    pub(crate) max_age: Duration,
    /// Whether writes are written through until the first flush. A guest that never flushes would lose data
    /// without an error.
    pub(crate) writethrough_until_flush: bool,
}

/// The value of `rbd_cache_policy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CachePolicy {
    Through,
    Back,
    Around,
}

impl CachePolicy {
    /// Looks up a setting that librbd ignores with its default policy. With that policy the setting can only
    /// be lowered: a higher value was never in effect, and would cost data or memory.
    fn get<T: PartialOrd>(
        self,
        resolver: &mut Resolver<'_>,
        key: &'static CStr,
        parse: impl Fn(&str) -> Option<T>,
        default: T,
    ) -> T {
        match resolver.find(key, parse) {
            Some(found) if self == Self::Around && found.value > default => {
                resolver.refuse(&found, "as with librbd, it needs rbd_cache_policy=writeback");
                default
            }
            found => found.map_or(default, |found| found.value),
        }
    }
}

/// The settings of a journal that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JournalConfig {
    /// How often the commit position is stored at most.
    pub(crate) commit_age: Duration,
    /// The most bytes in an event; longer writes become several.
    pub(crate) max_payload: usize,
    /// By how many sets of objects a mirror may lag before it is disconnected; 0 for any number.
    pub(crate) max_concurrent_object_sets: u64,
}

/// How data is read. The default has plain reads from the primary OSD.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ReadPolicy {
    /// For the image as it is now.
    pub(crate) head: Replica,
    /// For a snapshot of the image.
    pub(crate) snapshot: Replica,
    pub(crate) parent: Replica,
    /// The length in bytes from which on a read is sparse; 0 stands for the size of an object.
    pub(crate) sparse_threshold: Option<u64>,
}

/// What an object belongs to, as the open image sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The open image as it is now.
    Head,
    /// The open snapshot.
    Snapshot,
    Parent,
}

/// What decides whether a setting can be followed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Circumstances {
    /// Whether the node has `cache.direct=off`; `None` unless there is a node that may write.
    pub(super) is_cached: Option<bool>,
    /// Whether the node has a writer, and the image lacks the feature `exclusive-lock`.
    pub(super) writes_without_lock: bool,
    /// Whether replicas can be read while they are written.
    pub(super) has_replica_reads: bool,
}

impl Config {
    /// Looks up all settings, also those that only give a warning.
    pub(super) fn new(resolver: &mut Resolver<'_>, circumstances: Circumstances) -> Self {
        let is_cache_allowed = is_cache_allowed(resolver, circumstances.is_cached);
        let policy = resolver.get(c"rbd_cache_policy", one_of(&CACHE_POLICIES), CachePolicy::Around);
        let read_ahead = policy.get(resolver, c"rbd_readahead_max_bytes", size, 512 << 10);
        let config = Self {
            cache: CacheConfig::new(resolver, policy, is_cache_allowed),
            qos: Qos::new(resolver),
            journal: JournalConfig {
                commit_age: resolver.get(c"rbd_journal_commit_age", seconds, Duration::from_secs(5)),
                max_payload: match resolver.get(c"rbd_journal_max_payload_bytes", size, 16 << 10) {
                    0 => usize::MAX,
                    bytes => as_len(bytes),
                },
                max_concurrent_object_sets: resolver.get(c"rbd_journal_max_concurrent_object_sets", uint, 0),
            },
            discard_granularity: discard_granularity(resolver),
            enable_alloc_hint: resolver.get(c"rbd_enable_alloc_hint", boolean, true),
            compression_hint: resolver.get(c"rbd_compression_hint", one_of(&COMPRESSION_HINTS), None),
            read_policy: ReadPolicy::new(resolver, circumstances.has_replica_reads),
            read_ahead_block: read_ahead_block(read_ahead),
            reads_own_data_ahead: is_cache_allowed,
            parent_cache: parent_cache(resolver),
            atime_update_interval: Duration::from_secs(resolver.get(c"rbd_atime_update_interval", uint, 60)),
            mtime_update_interval: Duration::from_secs(resolver.get(c"rbd_mtime_update_interval", uint, 60)),
            copy_on_read: resolver.get(c"rbd_clone_copy_on_read", boolean, false),
            blocklist_expire_seconds: u32::try_from(resolver.get(c"rbd_blocklist_expire_seconds", uint, 0))
                .unwrap_or(u32::MAX),
            is_exclusive: is_exclusive(resolver, circumstances.writes_without_lock),
            is_shared: map_options::find(resolver, "rw").is_some(),
            // DIVERGES: the map option `abort_on_full` makes writes to a full pool fail; librbd ignores it.
            // Test: `rbd_write_at_a_quota_fails_with_enospc_and_says_so_once`.
            aborts_on_full: map_options::find(resolver, "abort_on_full").is_some(),
            concurrent_management_ops: as_len(resolver.get(c"rbd_concurrent_management_ops", positive, 10)),
            quiesce_notification_attempts: resolver.get_at_most(
                c"rbd_quiesce_notification_attempts",
                positive,
                10,
                60,
            ),
            stall_threshold: resolver
                .get(c"osd_op_complaint_time", seconds, Duration::from_secs(30))
                .max(MIN_STALL),
        };
        map_options::check(resolver);
        unsupported::check(resolver);
        config
    }
}

impl ReadPolicy {
    /// For a read of `length` bytes of an object that has `object_size` at most.
    pub(crate) fn mode(self, origin: Origin, length: u64, object_size: u64) -> ReadMode {
        let replica = match origin {
            Origin::Head => self.head,
            Origin::Snapshot => self.snapshot,
            Origin::Parent => self.parent,
        };
        let is_sparse =
            self.sparse_threshold.is_some_and(|least| length >= if least == 0 { object_size } else { least });
        ReadMode { replica, is_sparse, is_compound: false }
    }

    fn new(resolver: &mut Resolver<'_>, has_replica_reads: bool) -> Self {
        let policies =
            [("default", Replica::Primary), ("balance", Replica::Any), ("localize", Replica::Nearest)];
        let head = match resolver.find(c"rbd_read_from_replica_policy", one_of(&policies)) {
            Some(found) if found.value != Replica::Primary && !has_replica_reads => {
                resolver.refuse(&found, "the cluster allows OSDs older than Ceph 15");
                Replica::Primary
            }
            found => found.map_or(Replica::Primary, |found| found.value),
        };
        let mut unless_policy = |balance, localize, otherwise| match (
            head,
            resolver.get(balance, boolean, false),
            resolver.get(localize, boolean, false),
        ) {
            (Replica::Primary, true, _) => Replica::Any,
            (Replica::Primary, false, true) => Replica::Nearest,
            _ => otherwise,
        };
        let snapshot = unless_policy(c"rbd_balance_snap_reads", c"rbd_localize_snap_reads", head);
        let parent = unless_policy(c"rbd_balance_parent_reads", c"rbd_localize_parent_reads", snapshot);
        let sparse_threshold = Some(resolver.get(c"rbd_sparse_read_threshold_bytes", size, 64 << 10));
        Self { head, snapshot, parent, sparse_threshold }
    }
}

impl CacheConfig {
    /// Whether dirty bytes leave as soon as the writes pause. Whoever has raised the age wants them to wait.
    pub(crate) fn writes_back_when_idle(&self) -> bool {
        self.max_age <= DIRTY_AGE
    }

    /// The settings of `qemu-img convert`. Any size but the default stays.
    pub(crate) fn for_convert(self) -> Self {
        let is_default = self.max_dirty == as_len(MAX_DIRTY);
        Self { max_dirty: if is_default { MAX_DIRTY_OF_CONVERT } else { self.max_dirty }, ..self }
    }

    fn new(resolver: &mut Resolver<'_>, policy: CachePolicy, is_allowed: bool) -> Self {
        let max_dirty = resolver.get_at_most(c"rbd_cache_max_dirty", size, MAX_DIRTY, 1 << 30);
        let max_dirty = max_dirty.min(resolver.get(c"rbd_cache_size", size, 32 << 20));
        let max_age = policy.get(resolver, c"rbd_cache_max_dirty_age", seconds, DIRTY_AGE);
        Self {
            max_dirty: if is_allowed && policy != CachePolicy::Through { as_len(max_dirty) } else { 0 },
            max_age,
            writethrough_until_flush: resolver.get(c"rbd_cache_writethrough_until_flush", boolean, true),
        }
    }
}

/// Whether `rbd_cache` allows a cache. The node's `cache.direct` takes the place of the client's value, as in
/// the C driver.
// DIVERGES: `rbd_cache=true` of a pool or an image does not cache the writes of a node with
// `cache.direct=on`. With librbd that setting wins. Test: `rbd_settings_do_not_cache_a_direct_node`.
fn is_cache_allowed(resolver: &mut Resolver<'_>, is_cached: Option<bool>) -> bool {
    let Some(found) = resolver.find(c"rbd_cache", boolean) else { return true };
    let is_override = found.level != Level::Client;
    match (found.value, is_cached) {
        (false, Some(true)) if !is_override => {
            resolver.refuse(
                &found,
                "the node has cache.direct=off; change that, or make the setting for the pool or the image",
            );
        }
        (true, Some(false)) if is_override => resolver.refuse(&found, "the node has cache.direct=on"),
        _ => {}
    }
    found.value || !is_override
}

// DIVERGES: the map option `exclusive` keeps a second writer out; librbd ignores it.
// Test: `second_qemu_does_not_start_and_names_the_owner_that_has_not_written_yet`.
fn is_exclusive(resolver: &mut Resolver<'_>, writes_without_lock: bool) -> bool {
    let found = map_options::find(resolver, "exclusive");
    if let Some(found) = found.as_ref().filter(|_| writes_without_lock) {
        resolver.refuse(
            found,
            "the image lacks the feature exclusive-lock, so it is not protected from a second writer",
        );
    }
    found.is_some()
}

/// The socket of the parent cache.
// DIVERGES: `rbd_parent_cache_enabled` alone switches the cache on; librbd also needs
// `rbd_plugins=parent_cache`. Test: `rbd_copyup_reads_from_the_parent_cache`.
fn parent_cache(resolver: &mut Resolver<'_>) -> Option<Arc<Path>> {
    let is_known =
        |text: &str| Some(text.split([',', ';', ' ']).all(|name| ["", "parent_cache"].contains(&name)));
    if let Some(found) = resolver.find(c"rbd_plugins", is_known).filter(|found| !found.value) {
        resolver.refuse(&found, "the only plugin that the driver has is parent_cache");
    }
    let default = Path::new("/var/run/ceph/immutable_object_cache_sock").into();
    let socket = resolver.get(c"immutable_object_cache_sock", |text| Some(Path::new(text).into()), default);
    resolver.get(c"rbd_parent_cache_enabled", boolean, false).then_some(socket)
}

fn discard_granularity(resolver: &mut Resolver<'_>) -> u64 {
    let block = |text: &str| {
        uint(text).filter(|bytes| bytes.is_power_of_two() && (4 << 10..=32 << 20).contains(bytes))
    };
    let granularity = resolver.get(c"rbd_discard_granularity_bytes", block, 64 << 10);
    if resolver.get(c"rbd_skip_partial_discard", boolean, true) { granularity } else { 0 }
}

/// Half of `rbd_readahead_max_bytes`, in whole pages. With the setting's default, smaller blocks cost a boot
/// more operations than they save bytes, and larger ones more bytes than they save operations.
fn read_ahead_block(max_bytes: u64) -> u64 {
    const PAGE: u64 = 4 << 10;
    max_bytes.div_ceil(2).min(4 << 20).next_multiple_of(PAGE)
}
