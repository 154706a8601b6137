// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Keeps the [`Config`] of an open image up to date, and prints the warnings.
//!
//! The image's overrides come with each refresh. librados learns of changes at the monitors, but has no
//! callback for them, so the worker polls it. A change of a pool's overrides shows there as a new timestamp.

use std::ffi::{CStr, CString};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use super::resolver::{ClientValues, Resolver};
use super::typed::{Circumstances, Config};
use super::value;
use crate::backend::rados::PoolHandle;
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Lookup;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::replies::Pairs;
use crate::errno::ToErrno;
use crate::host::stats::Stats;
use crate::host::{Mutex, Request};

/// The setting at the monitors in which `rbd config pool set` stores the time, in seconds since 1970.
const POOL_TIMESTAMP: &CStr = c"rbd_config_pool_override_update_timestamp";
/// For how long further changes of a pool's overrides may leave that timestamp as it is.
const SAME_TIMESTAMP: Duration = Duration::from_secs(1);
/// An open takes a timestamp of this age for new. Clocks of different hosts differ.
const NEW_TIMESTAMP: Duration = Duration::from_secs(5);

/// The settings of an open image, and where they come from.
#[derive(Debug)]
pub(crate) struct Settings {
    /// The name of the image, for messages.
    name: String,
    stats: Stats,
    /// The image's pool, in the default namespace.
    pool: PoolHandle,
    /// Lock order: first `sources`, then `config`.
    sources: Mutex<Sources>,
    config: Mutex<Arc<Config>>,
}

/// What the configuration was made of.
#[derive(Debug, Default)]
struct Sources {
    client: ClientValues,
    pool: Pairs,
    image: Pairs,
    circumstances: Circumstances,
    /// The value of [`POOL_TIMESTAMP`] before the pool's overrides were read.
    pool_timestamp: Option<CString>,
    /// When the pool's overrides have to be read again.
    pool_due: Option<Instant>,
    /// The client may not read the pool's overrides.
    is_pool_denied: bool,
    /// The warnings that apply now, and have been printed.
    warnings: Vec<String>,
}

impl Settings {
    /// Reads the settings of the client and the pool. `image` has the overrides in the header.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn load(rq: &Request, header: &Header, image: Pairs) -> Result<Self, Error> {
        let (name, pool) = (header.text(), header.pool.in_namespace(c"")?);
        let mut sources =
            Sources { image, pool_timestamp: pool.cluster().get(POOL_TIMESTAMP), ..Sources::default() };
        sources.set_pool(Lookup { rq, pool: &pool }.pool_overrides().await)?;
        if sources.pool_timestamp.as_deref().is_some_and(is_new) {
            sources.pool_due = Instant::now().checked_add(SAME_TIMESTAMP);
        }
        let (config, warnings) = sources.resolve(&pool, None);
        let settings = Self {
            name,
            stats: header.stats.clone(),
            pool,
            sources: Mutex::new(sources),
            config: Mutex::new(Arc::new(config)),
        };
        settings.warn(&warnings);
        Ok(settings)
    }

    /// The settings as they are now. Any thread; does not allocate.
    pub(crate) fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.lock())
    }

    /// Replaces the image's overrides.
    pub(crate) fn set_image_overrides(&self, image: Pairs) {
        let mut sources = self.sources.lock();
        if sources.image != image {
            sources.image = image;
            self.update(&mut sources);
        }
    }

    /// Records whether the node has `cache.direct=off`; `None` if it only reads.
    pub(crate) fn set_cached(&self, is_cached: Option<bool>) {
        let mut sources = self.sources.lock();
        sources.circumstances.is_cached = is_cached;
        self.update(&mut sources);
    }

    /// Records whether the node has a writer, and the image lacks the feature `exclusive-lock`.
    pub(crate) fn set_writes_without_lock(&self, holds: bool) {
        let mut sources = self.sources.lock();
        if mem::replace(&mut sources.circumstances.writes_without_lock, holds) != holds {
            self.update(&mut sources);
        }
    }

    /// Follows changes of the client's settings. True if [`Settings::read_pool`] is due. No I/O, and without
    /// a change no allocation.
    pub(crate) fn poll(&self) -> bool {
        let (cluster, mut sources, now) = (self.pool.cluster(), self.sources.lock(), Instant::now());
        if !sources.client.iter().all(|(key, value)| cluster.has_value(key, value.as_deref())) {
            self.update(&mut sources);
        }
        if cluster.has_value(POOL_TIMESTAMP, sources.pool_timestamp.as_deref()) {
            return sources.pool_due.is_some_and(|due| due <= now);
        }
        sources.pool_timestamp = cluster.get(POOL_TIMESTAMP);
        sources.pool_due = now.checked_add(SAME_TIMESTAMP);
        true
    }

    /// Reads the pool's overrides again. One call at a time.
    ///
    /// # Errors
    /// The librados error. The old overrides stay then, and the read stays due.
    pub(crate) async fn read_pool(&self, rq: &Request) -> Result<(), Error> {
        let begun = Instant::now();
        let read = Lookup { rq, pool: &self.pool }.pool_overrides().await;
        let mut sources = self.sources.lock();
        sources.set_pool(read)?;
        sources.pool_due.take_if(|due| *due <= begun);
        self.update(&mut sources);
        Ok(())
    }

    fn update(&self, sources: &mut Sources) {
        let (config, warnings) = sources.resolve(&self.pool, Some(&self.config()));
        *self.config.lock() = Arc::new(config);
        self.warn(&warnings);
    }

    fn warn(&self, warnings: &[String]) {
        warnings
            .iter()
            .for_each(|warning| self.stats.warning(&format!("rbd image '{}': {warning}", self.name)));
    }
}

impl Sources {
    /// Takes the result of a read of the pool's overrides.
    // DIVERGES: a client that may not read the pool's settings goes on with a warning; librbd fails to open
    // the image. Test: `rbd_settings_of_the_pool_that_may_not_be_read_give_a_warning`.
    fn set_pool(&mut self, read: Result<Pairs, Error>) -> Result<(), Error> {
        self.is_pool_denied = read.as_ref().is_err_and(|error| error.errno().is_denied());
        if !self.is_pool_denied {
            self.pool = read?;
        }
        Ok(())
    }

    /// Makes the configuration that follows `old`, and the warnings that are new.
    fn resolve(&mut self, pool: &PoolHandle, old: Option<&Config>) -> (Config, Vec<String>) {
        self.circumstances.has_replica_reads = pool.cluster().has_replica_reads();
        let client = |key: &CStr| pool.cluster().get(key);
        let mut resolver = Resolver::new(&client, &self.pool, &self.image);
        let mut config = Config::new(&mut resolver, self.circumstances);
        let Resolver { asked, mut warnings, .. } = resolver;
        if let Some(old) = old.filter(|old| old.cache != config.cache) {
            config.cache = old.cache;
            warnings.push(
                "the change of its rbd_cache* settings is not followed until the image is opened again"
                    .to_owned(),
            );
        }
        if let Some(old) = old.filter(|old| old.aborts_on_full != config.aborts_on_full) {
            config.aborts_on_full = old.aborts_on_full;
            warnings.push(
                "the change of abort_on_full is not followed until the image is opened again".to_owned(),
            );
        }
        if self.is_pool_denied {
            warnings.push(
                "the pool's settings are not followed: this client may not read the object rbd_info"
                    .to_owned(),
            );
        }
        let new = warnings.iter().filter(|warning| !self.warnings.contains(warning)).cloned().collect();
        (self.client, self.warnings) = (asked, warnings);
        (config, new)
    }
}

/// Whether a value of [`POOL_TIMESTAMP`] is so new that another change may get the same one.
fn is_new(timestamp: &CStr) -> bool {
    let seconds = timestamp.to_str().ok().and_then(value::uint).unwrap_or(0);
    SystemTime::UNIX_EPOCH
        .elapsed()
        .is_ok_and(|now| now.abs_diff(Duration::from_secs(seconds)) < NEW_TIMESTAMP)
}
