// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The settings for new images, from the image's options, from the pool's configuration
//! (`rbd config pool set`), or from the client's configuration. Source: RBD format document, sections 1.3 and
//! 8.1.

use std::ffi::{CStr, CString};

use super::cluster::connect::text;
use super::cluster::lookup::Lookup;
use super::error::Error;
use super::format::replies::Pairs;
use super::options::Options;
use crate::backend::rados::{Cluster, PoolHandle};
use crate::errno::ToErrno;
use crate::host::{Request, qemu};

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
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(super) async fn read(
        rq: &Request,
        cluster: &'a Cluster,
        options: &'a Options,
        pool: &PoolHandle,
    ) -> Result<Self, Error> {
        let pool = match (Lookup { rq, pool }).pool_overrides().await {
            // Like a client that is restricted to a namespace.
            Err(error) if error.errno().is_denied() => Pairs::new(),
            read => read?,
        };
        Ok(Self { cluster, options, pool })
    }

    /// The pool's value of a setting, unless the image's options set it.
    fn of_pool(&self, key: &CStr) -> Option<CString> {
        // DIVERGES: options of the image win over what is configured for its pool; in the C driver it is the
        // other way round. Test: `rbd_create_follows_what_is_configured_for_the_pool`.
        if key == FORMAT || self.options.pairs.iter().any(|(own, _)| own.as_c_str() == key) {
            return None;
        }
        let (_, value) = self.pool.iter().find(|(of_pool, _)| of_pool == key.to_bytes())?;
        CString::new(value.as_slice()).ok()
    }

    /// A setting that is text.
    pub(super) fn text(&self, key: &CStr) -> Option<CString> {
        self.of_pool(key).or_else(|| self.cluster.get(key))
    }

    /// A setting that is a number; `parse` is the parser for its type in Ceph. An invalid value is logged.
    pub(super) fn number<T: TryFrom<u64>>(&self, key: &CStr, parse: fn(&str) -> Option<u64>) -> Option<T> {
        self.of_pool(key).into_iter().chain(self.cluster.get(key)).find_map(|value| {
            let number = value.to_str().ok().and_then(parse).and_then(|number| T::try_from(number).ok());
            if number.is_none() {
                let (key, value) = (text(key), text(&value));
                qemu::report_warning(&format!(
                    "rbd: the setting {key}={value} is ignored, as the value is not valid"
                ));
            }
            number
        })
    }
}
