// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Tests of the order of the levels, and of the warnings.

use std::ffi::{CStr, CString};
use std::time::Duration;

use super::resolver::Resolver;
use super::typed::{Circumstances, Config};
use crate::backend::rados::Replica;
use crate::driver::rbd::format::replies::Pairs;

/// Settings as `key=value key=value`.
fn pairs(text: &str) -> Pairs {
    let pair = |word: &str| word.split_once('=').map(|(key, value)| (key.into(), value.into())).unwrap();
    text.split(' ').filter(|word| !word.is_empty()).map(pair).collect()
}

/// The configuration and the warnings for the settings of client, pool and image.
fn resolve_in(circumstances: Circumstances, levels: [&str; 3]) -> (Config, Vec<String>) {
    let [client, pool, image] = levels.map(pairs);
    let client = |key: &CStr| {
        client
            .iter()
            .find(|(name, _)| name == key.to_bytes())
            .map(|(_, text)| CString::new(text.clone()).unwrap())
    };
    let mut resolver = Resolver::new(&client, &pool, &image);
    (Config::new(&mut resolver, circumstances), resolver.warnings)
}

fn resolve(levels: [&str; 3]) -> (Config, Vec<String>) {
    resolve_in(Circumstances::default(), levels)
}

/// The configuration for settings of the image that give no warning.
fn of_image(settings: &str) -> Config {
    let (config, warnings) = resolve(["", "", settings]);
    assert_eq!(warnings, [""; 0]);
    config
}

#[test]
fn defaults_are_those_of_ceph_except_for_the_dirty_age() {
    let config = of_image("");
    assert_eq!((config.cache.max_dirty, config.cache.max_age), (24 << 20, Duration::from_millis(20)));
    assert!(config.cache.writethrough_until_flush);
    assert_eq!((config.discard_granularity, config.blocklist_expire_seconds), (64 << 10, 0));
    assert_eq!((config.concurrent_management_ops, config.quiesce_notification_attempts), (10, 10));
}

#[test]
fn image_wins_over_pool_and_pool_over_client() {
    let [one, two, three] = [1, 2, 3].map(|count| format!("rbd_concurrent_management_ops={count}"));
    let rows = [[&*one, "", ""], [&one, &two, ""], [&one, &two, &three], [&one, "", &three]];
    assert_eq!(rows.map(|levels| resolve(levels).0.concurrent_management_ops), [1, 2, 3, 3]);
}

#[test]
fn bad_value_gives_a_warning_and_the_next_level_or_the_default() {
    let bad = "rbd_concurrent_management_ops=0";
    let (config, warnings) = resolve(["", "rbd_concurrent_management_ops=2", bad]);
    assert_eq!(config.concurrent_management_ops, 2);
    assert_eq!(warnings, [format!("the image's setting {bad} is ignored, as the value is not valid")]);
    assert_eq!(resolve(["", bad, ""]).0.concurrent_management_ops, 10);
}

#[test]
fn granularity_of_discards_is_a_power_of_two_in_its_range() {
    assert_eq!(of_image("rbd_discard_granularity_bytes=4096").discard_granularity, 4096);
    assert_eq!(
        of_image("rbd_discard_granularity_bytes=4096 rbd_skip_partial_discard=0").discard_granularity,
        0
    );
    for bytes in ["4K", "2048", "67108864"] {
        let (config, warnings) = resolve(["", "", &format!("rbd_discard_granularity_bytes={bytes}")]);
        assert_eq!((config.discard_granularity, warnings.len()), (64 << 10, 1), "{bytes}");
    }
}

#[test]
fn each_setting_that_forbids_dirty_bytes_does_so() {
    for setting in
        ["rbd_cache=false", "rbd_cache_policy=writethrough", "rbd_cache_max_dirty=0", "rbd_cache_size=0"]
    {
        assert_eq!(of_image(setting).cache.max_dirty, 0, "{setting}");
    }
    assert_eq!(of_image("rbd_cache_size=1M").cache.max_dirty, 1 << 20);
}

#[test]
fn dirty_age_is_raised_only_with_the_policy_writeback() {
    let age = |levels| {
        let (config, warnings) = resolve(levels);
        (config.cache.max_age.as_millis(), warnings.len())
    };
    assert_eq!(age(["rbd_cache_max_dirty_age=5", "", ""]), (20, 1));
    assert_eq!(age(["rbd_cache_max_dirty_age=5", "rbd_cache_policy=writeback", ""]), (5000, 0));
    assert_eq!(age(["rbd_cache_max_dirty_age=0.001", "", ""]), (1, 0));
}

#[test]
fn read_ahead_is_not_raised_with_the_default_policy() {
    let (config, warnings) = resolve(["rbd_readahead_max_bytes=4M", "", ""]);
    assert_eq!((config.read_ahead_block, warnings.len()), (256 << 10, 1));
    assert_eq!(of_image("rbd_readahead_max_bytes=4M rbd_cache_policy=writeback").read_ahead_block, 2 << 20);
    assert_eq!(of_image("rbd_readahead_max_bytes=0").read_ahead_block, 0);
}

#[test]
fn rbd_cache_that_the_node_overrules_gives_a_warning() {
    let outcome = |is_cached, levels| {
        let (config, warnings) = resolve_in(Circumstances { is_cached, ..Circumstances::default() }, levels);
        (config.cache.max_dirty > 0, warnings.len())
    };
    assert_eq!(outcome(Some(true), ["rbd_cache=false", "", ""]), (true, 1));
    assert_eq!(outcome(Some(false), ["rbd_cache=true", "rbd_cache=true", ""]), (true, 1));
    assert_eq!(outcome(Some(false), ["rbd_cache=true", "", ""]), (true, 0));
    assert_eq!(outcome(Some(true), ["rbd_cache=true", "rbd_cache=false", ""]), (false, 0));
    assert_eq!(outcome(None, ["rbd_cache=false", "", ""]), (true, 0));
}

#[test]
fn unsupported_setting_gives_one_warning_unless_it_has_its_default() {
    let made = "rbd_cache_target_dirty=4M";
    let warning = format!(
        "the pool's setting {made} is not followed: the driver's cache decides itself when to write back"
    );
    assert_eq!(resolve([made, made, ""]).1, [warning]);
    assert_eq!(resolve([made, "", ""]).1.len(), 1);
    assert_eq!(resolve([made, made, "rbd_cache_target_dirty=16M"]).1, [""; 0]);
}

#[test]
fn unknown_override_gives_a_warning_unless_it_is_for_another_occasion() {
    assert_eq!(
        resolve(["", "rbd_default_order=20 rbd_mirroring_delete_delay=5", "rbd_journal_commit_age=1"]).1,
        [""; 0]
    );
    let warning = "the image's setting rbd_new=a\\nb is not followed: the driver does not know it";
    assert_eq!(resolve(["", "", "rbd_new=a\nb"]).1, [warning]);
}

#[test]
fn only_the_client_chooses_the_socket_of_the_parent_cache() {
    let (config, warnings) = resolve([
        "immutable_object_cache_sock=/a",
        "rbd_parent_cache_enabled=true",
        "immutable_object_cache_sock=/b",
    ]);
    assert_eq!(config.parent_cache.as_deref(), Some("/a".as_ref()));
    assert_eq!(warnings.len(), 1);
}

#[test]
fn only_the_plugin_of_the_parent_cache_gives_no_warning() {
    assert_eq!(resolve(["rbd_plugins=parent_cache", "", ""]).1, [""; 0]);
    assert_eq!(resolve(["rbd_plugins=parent_cache,pwl_cache", "", ""]).1.len(), 1);
}

#[test]
fn burst_counts_only_above_its_limit() {
    let first = |settings| {
        let (config, warnings) = resolve(["", "", settings]);
        (config.qos.limits[0].map(|limit| (limit.rate, limit.burst, limit.burst_seconds)), warnings.len())
    };
    assert_eq!(first("rbd_qos_iops_limit=2K"), (Some((2000, 2000, 1)), 0));
    assert_eq!(
        first("rbd_qos_iops_limit=5 rbd_qos_iops_burst=9 rbd_qos_iops_burst_seconds=3"),
        (Some((5, 9, 3)), 0)
    );
    assert_eq!(
        first("rbd_qos_iops_limit=5 rbd_qos_iops_burst=4 rbd_qos_iops_burst_seconds=3"),
        (Some((5, 5, 1)), 1)
    );
    assert_eq!(first("rbd_qos_iops_burst=4"), (None, 1));
}

#[test]
fn image_lifts_a_limit_of_its_pool_with_zero() {
    assert!(resolve(["", "rbd_qos_write_bps_limit=1M", ""]).0.qos.is_limited);
    assert!(!resolve(["", "rbd_qos_write_bps_limit=1M", "rbd_qos_write_bps_limit=0"]).0.qos.is_limited);
}

#[test]
fn excluded_operations_are_names_or_bits() {
    let excluded = |text: &str| {
        let (Config { qos, .. }, warnings) = resolve(["", "", &format!("rbd_qos_exclude_ops={text}")]);
        (qos.excludes_reads, qos.excludes_writes, qos.excludes_discards, warnings.len())
    };
    assert_eq!(["read,discard", "5"].map(excluded), [(true, false, true, 0); 2]);
    assert_eq!(["write,write_same", "2"].map(excluded), [(false, true, false, 0); 2]);
    assert_eq!(["read,trim", "33"].map(excluded), [(false, false, false, 1); 2]);
    assert_eq!(excluded(""), (false, false, false, 0));
}

#[test]
fn policy_for_reads_wins_over_the_settings_for_snapshots_and_parents() {
    use Replica::{Any, Nearest, Primary};
    let policy = |has_replica_reads, settings| {
        let (config, warnings) =
            resolve_in(Circumstances { has_replica_reads, ..Circumstances::default() }, ["", "", settings]);
        ([config.read_policy.head, config.read_policy.snapshot, config.read_policy.parent], warnings.len())
    };
    assert_eq!(
        policy(true, "rbd_read_from_replica_policy=localize rbd_balance_snap_reads=true"),
        ([Nearest; 3], 0)
    );
    assert_eq!(
        policy(true, "rbd_balance_snap_reads=true rbd_localize_snap_reads=true"),
        ([Primary, Any, Any], 0)
    );
    assert_eq!(policy(false, "rbd_localize_parent_reads=true"), ([Primary, Primary, Nearest], 0));
    assert_eq!(policy(false, "rbd_read_from_replica_policy=balance"), ([Primary; 3], 1));
}

/// The configuration and the warnings for an image with these map options.
fn with_map_options(text: &str) -> (Config, Vec<String>) {
    let (none, image) = (Pairs::new(), vec![(b"rbd_default_map_options".to_vec(), text.into())]);
    let mut resolver = Resolver::new(&|_| None, &none, &image);
    (Config::new(&mut resolver, Circumstances::default()), resolver.warnings)
}

#[test]
fn case_and_spaces_of_map_options_do_not_matter() {
    for text in [
        "Exclusive,ABORT_ON_FULL",
        "exclusive abort_on_full",
        " queue_depth = 8 ,exclusive,\tabort_on_full\r",
    ] {
        let (config, warnings) = with_map_options(text);
        assert!(config.is_exclusive && config.aborts_on_full && warnings.is_empty(), "{text}: {warnings:?}");
    }
}

#[test]
fn map_option_that_nobody_knows_gives_a_warning() {
    for word in ["exlusive", "exclusive=false", "exclusive;rw"] {
        let (config, warnings) = with_map_options(&format!("abort_on_full,{word},ms_mode=secure"));
        assert!(config.aborts_on_full);
        assert!(matches!(&warnings[..], [only] if only.contains(&format!("has '{word}'"))), "{warnings:?}");
    }
}
