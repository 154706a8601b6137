// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The words of `rbd_default_map_options`: the options of the kernel's client. librbd ignores this setting,
//! and Ceph stores it at every level.

use super::resolver::{Found, Resolver, shown};
use crate::driver::rbd::cluster::connect::MAP_OPTIONS;

/// The options that only `rbd map` follows (`src/tools/rbd/action/Kernel.cc` in Ceph), whatever their values.
const OF_THE_KERNEL: &str = "alloc_size cephx_require_signatures cephx_sign_messages compression_hint crc \
    crush_location fsid ip lock_on_read lock_timeout mount_timeout ms_mode nocephx_require_signatures \
    nocephx_sign_messages nocrc noshare notcp_nodelay notrim noudev osd_idle_ttl osd_request_timeout \
    osdkeepalive queue_depth read_from_replica ro rw rxbounce share tcp_nodelay udev";
/// The options that the driver follows, too. They have no value.
const OURS: [&str; 2] = ["exclusive", "abort_on_full"];

/// The words in lower case. Commas and spaces separate them, but not the spaces around a `=`.
fn words(text: &str) -> Vec<String> {
    let text = text.split('=').map(str::trim).collect::<Vec<_>>().join("=").to_ascii_lowercase();
    text.replace(',', " ").split_whitespace().map(str::to_owned).collect()
}

/// The setting, if it has this word.
pub(super) fn find(resolver: &mut Resolver<'_>, word: &str) -> Option<Found<bool>> {
    resolver
        .find(MAP_OPTIONS, |text| Some(words(text).iter().any(|own| own == word)))
        .filter(|found| found.value)
}

/// Adds a warning for the words that nobody follows: one of them may be a mistyped protection.
pub(super) fn check(resolver: &mut Resolver<'_>) {
    let is_unknown = |word: &String| {
        let name = word.split_once('=').map_or(word.as_str(), |(name, _)| name);
        !OURS.contains(&word.as_str()) && !OF_THE_KERNEL.split(' ').any(|known| known == name)
    };
    let unknown = |text: &str| Some(words(text).into_iter().filter(is_unknown).collect::<Vec<_>>().join(","));
    if let Some(found) = resolver.find(MAP_OPTIONS, unknown).filter(|found| !found.value.is_empty()) {
        let shown = shown(found.value.as_bytes());
        resolver.warn(&found, &format!("has '{shown}', which neither the driver nor 'rbd map' knows"));
    }
}
