// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The settings for new images, from the image's options, from the pool's configuration (`rbd config pool set`), or from the client's
//! configuration. Source: RBD format document, sections 1.3 and 8.1.

use std::ffi::{CStr, CString};

use super::cluster::lookup::Lookup;
use super::error::Error;
use super::format::calls;
use super::format::names;
use super::format::replies::{self, Pairs};
use super::options::Options;
use crate::backend::rados::{Cluster, PoolHandle};
use crate::errno::Errno;
use crate::host::Request;

/// The start of the names of the settings that a pool may override, after [`PREFIX`]. [`FORMAT`] is the exception.
const DEFAULTS: &[u8] = b"rbd_default_";
/// The prefix of settings in a pool's metadata.
const PREFIX: &[u8] = b"conf_";
/// How many metadata entries are listed: more than there are such settings.
const MAX_ENTRIES: u64 = 64;
/// A setting that a pool can't override.
const FORMAT: &CStr = c"rbd_default_format";

/// The settings for one new image.
#[derive(Debug)]
pub(super) struct Defaults<'a> {
    cluster: &'a Cluster,
    options: &'a Options,
    pool: Pairs,
}

impl<'a> Defaults<'a> {
    /// Reads the pool's configuration. `pool` is in the default namespace.
    ///
    /// # Errors
    /// The cluster's.
    pub(super) async fn read(
        rq: &Request,
        cluster: &'a Cluster,
        options: &'a Options,
        pool: &PoolHandle,
    ) -> Result<Self, Error> {
        let call = calls::metadata_list(&[PREFIX, DEFAULTS].concat(), MAX_ENTRIES);
        let pool = match (Lookup { rq, pool }).ask(names::INFO, &[call]).await {
            Ok(replies) => replies::metadata(replies.bytes(0))?,
            Err(errno) if is_nothing(errno) => Pairs::new(),
            Err(errno) => return Err(errno.into()),
        };
        Ok(Self { cluster, options, pool })
    }

    /// The pool's value of a setting, unless the image's options set it.
    fn of_pool(&self, key: &CStr) -> Option<CString> {
        // DIVERGES: options of the image win over what is configured for its pool; in the C driver it is the other way round.
        if key == FORMAT || self.options.pairs.iter().any(|(own, _)| own.as_c_str() == key) {
            return None;
        }
        let name = [PREFIX, key.to_bytes()].concat();
        let (_, value) = self.pool.iter().find(|(of_pool, _)| *of_pool == name)?;
        CString::new(value.as_slice()).ok()
    }

    /// A setting that is text.
    pub(super) fn text(&self, key: &CStr) -> Option<CString> {
        self.of_pool(key).or_else(|| self.cluster.get(key))
    }

    /// A setting that is a number; `parse` is [`uint`] or [`size`], as its type is in Ceph.
    pub(super) fn number<T: TryFrom<u64>>(&self, key: &CStr, parse: fn(&CStr) -> Option<u64>) -> Option<T> {
        // A pool's value that is not a number is ignored.
        let of_pool = self.of_pool(key).and_then(|text| parse(&text));
        T::try_from(of_pool.or_else(|| parse(&self.cluster.get(key)?))?).ok()
    }
}

/// Parses a setting of Ceph's type `uint`, whose units are powers of 1000.
pub(super) fn uint(text: &CStr) -> Option<u64> {
    let (number, unit) = split_unit(text)?;
    number.checked_mul(1000_u64.checked_pow(exponent(unit)?)?)
}

/// Parses a setting of Ceph's type `size`, whose units are powers of 1024, with or without an `i` or a `B` behind them.
pub(super) fn size(text: &CStr) -> Option<u64> {
    let (number, unit) = split_unit(text)?;
    let prefix =
        unit.strip_suffix('B').or_else(|| unit.strip_suffix('i').filter(|prefix| !prefix.is_empty()));
    number.checked_mul(1024_u64.checked_pow(exponent(prefix.unwrap_or(unit))?)?)
}

fn split_unit(text: &CStr) -> Option<(u64, &str)> {
    let text = text.to_str().ok()?.trim();
    let digits = text.trim_end_matches(|unit: char| unit.is_ascii_alphabetic());
    Some((digits.parse().ok()?, text.get(digits.len()..)?))
}

fn exponent(prefix: &str) -> Option<u32> {
    ["", "K", "M", "G", "T", "P", "E"]
        .into_iter()
        .zip(0..)
        .find(|(known, _)| *known == prefix)
        .map(|(_, power)| power)
}

/// Whether an error means that the pool has no configuration, or that this client may not read it, like a client restricted to a namespace.
fn is_nothing(errno: Errno) -> bool {
    [libc::ENOENT, libc::EPERM, libc::EACCES, libc::EOPNOTSUPP].contains(&errno.code())
}

/// The configured size in bytes of the blocks that a discard frees; 0 if discards are exact.
pub(super) fn discard_granularity(cluster: &Cluster) -> u64 {
    if cluster.get(c"rbd_skip_partial_discard").is_some_and(|value| value.as_c_str() == c"false") {
        return 0;
    }
    cluster.get(c"rbd_discard_granularity_bytes").and_then(|value| uint(&value)).unwrap_or(64 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_may_have_the_units_of_sizes() {
        let rows =
            [(c"22", Some(22)), (c" 65536 ", Some(65536)), (c"64K", Some(65536)), (c"64Ki", Some(65536))];
        for (text, expected) in rows.into_iter().chain([(c"4M", Some(4 << 20)), (c"512B", Some(512))]) {
            assert_eq!(size(text), expected, "{text:?}");
        }
        for text in [c"", c"K", c"4 K", c"-1", c"64k", c"4Mx", c"18446744073709551615K"] {
            assert_eq!(size(text), None, "{text:?}");
        }
    }

    #[test]
    fn units_of_a_uint_are_decimal() {
        assert_eq!([c"22", c"2K", c"3M"].map(uint), [Some(22), Some(2000), Some(3_000_000)]);
        assert_eq!([c"2Ki", c"2B", c"20E"].map(uint), [None; 3]);
    }
}
