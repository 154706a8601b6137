// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Connecting to a cluster and opening a pool, as the options say. Blocks on the network.

use std::ffi::{CStr, CString};
use std::net::ToSocketAddrs;
use std::sync::Arc;

use super::causes;
use crate::backend::rados::{Cluster, PoolHandle};
use crate::driver::rbd::error::{Error, ignore};
use crate::driver::rbd::filename::{shown_name, shown_setting};
use crate::driver::rbd::options::Options;
use crate::errno::Errno;
use crate::host::{qemu, spare};

/// The read length for a header, in bytes; far above the size of any real header.
pub(crate) const HEADER_SIZE: usize = 1 << 20;

/// A secret key, which `Debug` does not print.
#[derive(Clone)]
pub(crate) struct Key(pub(crate) CString);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

/// The setting by which librados after Ceph 18 sends all reads of a client to replicas.
const READ_POLICY: &CStr = c"rados_replica_read_policy";
/// The setting with the words `exclusive` and `abort_on_full`.
pub(crate) const MAP_OPTIONS: &CStr = c"rbd_default_map_options";

/// Connects as the options say. `key` is the secret key, in base64.
///
/// # Errors
/// The library refuses a setting, or no monitor accepts this client.
pub(crate) fn connect(options: &Options, key: Option<&CString>) -> Result<Cluster, Error> {
    connect_configured(configure(options, key)?, options)
}

/// Connects a client from [`configure`].
///
/// # Errors
/// The process is at a limit, or no monitor accepts this client.
pub(super) fn connect_configured(mut cluster: Cluster, options: &Options) -> Result<Cluster, Error> {
    check_limits(&cluster)?;
    causes::check_has_key(&cluster, options)?;
    leave_out_unknown_monitors(&cluster, options)?;
    let connected = if causes::has_false_key(&cluster) { Err(Errno::EINVAL) } else { cluster.connect() };
    connected.map_err(|errno| Error::Connect {
        user: user_name(options.user.as_deref()),
        errno,
        cause: causes::of_connect(&cluster, options, errno),
    })?;
    // A protection that the monitors remove and set again would otherwise be lost.
    cluster.keep(MAP_OPTIONS);
    // Reads of headers, and the wait for writes that have timed out, rely on the order that only the primary
    // OSD keeps.
    let Some(policy) = cluster.get(READ_POLICY) else { return Ok(cluster) };
    // Set the policy even if it is the default now: the monitors may change it later.
    cluster.set(READ_POLICY, c"default").map_err(|errno| Error::Setting { key: text(READ_POLICY), errno })?;
    if policy.as_c_str() != c"default" {
        qemu::report_warning(&format!(
            "rbd: {}={} is not followed; use rbd_read_from_replica_policy",
            text(READ_POLICY),
            text(&policy)
        ));
    }
    Ok(cluster)
}

/// Makes sure that the process has files and threads for another connection. librados aborts without them.
// DIVERGES: with the C driver, a disk that is added at a limit of the process ends the VM.
// Test: `disk_that_is_added_at_a_limit_is_refused`.
fn check_limits(cluster: &Cluster) -> Result<(), Error> {
    /// For the monitors, the first OSDs, the log and the admin socket.
    const OTHER_FILES: usize = 16;
    /// For librados's timers, dispatchers and log, and for the image.
    const OTHER_THREADS: usize = 13;
    let number = |name| cluster.get(name).and_then(|value| value.to_str().ok()?.parse::<usize>().ok());
    let workers = number(c"ms_async_op_threads").unwrap_or(0);
    let threads = workers.saturating_add(number(c"librados_thread_count").unwrap_or(0));
    // Each worker has an epoll and the two ends of a pipe.
    spare::check_files(workers.saturating_mul(3).saturating_add(OTHER_FILES))?;
    Ok(spare::check_threads(threads.saturating_add(OTHER_THREADS))?)
}

/// Takes the names that have no address out of the option `server`. For one such name librados refuses all.
// DIVERGES: the C driver fails then.
// Test: `monitor_whose_name_is_gone_is_left_out`.
fn leave_out_unknown_monitors(cluster: &Cluster, options: &Options) -> Result<(), Error> {
    let list = options.mon_host.as_deref().and_then(|list| list.to_str().ok());
    let Some(list) = list.filter(|list| list.contains(';')) else { return Ok(()) };
    let is_known = |monitor: &&str| {
        let host = monitor.split_once(':').map_or(*monitor, |(host, _)| host);
        // librados judges all other forms.
        let is_name = !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || "-._".contains(c));
        let error = is_name.then(|| (host, 0).to_socket_addrs().err()).flatten();
        error
            .inspect(|error| qemu::report_warning(&format!("rbd: monitor '{host}' is left out: {error}")))
            .is_none()
    };
    let known = list.split(';').filter(is_known).collect::<Vec<_>>().join(";");
    // With an empty list, librados would look for the monitors of any cluster.
    if known.is_empty() || known == list {
        return Ok(());
    }
    let set =
        CString::new(known).map_err(|_| Errno::EINVAL).and_then(|known| cluster.set(c"mon_host", &known));
    set.map_err(|errno| Error::Setting { key: "mon_host".to_owned(), errno })
}

/// A client with the settings of the configuration file, then those of the options in their order.
///
/// # Errors
/// The library refuses the file, or a setting.
pub(super) fn configure(options: &Options, key: Option<&CString>) -> Result<Cluster, Error> {
    let user = options.user.as_deref();
    key.map_or(Ok(()), |key| causes::check_secret(options, key))?;
    let cluster =
        Cluster::new(user).map_err(|errno| Error::Connect { user: user_name(user), errno, cause: None })?;
    let conf = options.conf.as_deref();
    cluster.read_conf(conf).or_else(|errno| causes::excuse_configuration(conf, errno))?;
    // Ignore errors: librados only refuses a setting that it doesn't know.
    TUNED.iter().for_each(|(name, value)| ignore(cluster.set_default(name, value)));
    for (name, value) in options.settings(key) {
        cluster.set(current_name(&cluster, name), value).map_err(|errno| {
            // As in the C driver a key/value pair that can't be set is a wrong argument, whatever the library
            // says.
            let errno = if errno == Errno::ENOENT { Errno::EINVAL } else { errno };
            Error::Setting { key: shown_setting(name.to_bytes()), errno }
        })?;
    }
    Ok(cluster)
}

/// The name that this librados has for a setting. Ceph 20 has dropped `auth_supported`, which management
/// programs still put into file names.
// DIVERGES: `auth_supported` works with Ceph 20; the C driver refuses the file name there.
// Test: `rbd_open_takes_auth_supported_also_if_librados_has_dropped_it`.
fn current_name<'a>(cluster: &Cluster, name: &'a CStr) -> &'a CStr {
    if name == c"auth_supported" && cluster.get(name).is_none() {
        return c"auth_client_required";
    }
    name
}

/// Defaults that suit a block driver better than those of the library. Whatever an operator sets wins over
/// them.
const TUNED: [(&CStr, &CStr); 4] = [
    // The guest's own queue limits what is in flight. With a throttle in librados every operation would have
    // to go through another thread.
    (c"objecter_inflight_ops", c"0"),
    (c"objecter_inflight_op_bytes", c"0"),
    // How many bytes of small messages a connection receives at once: a reply with 4 KiB of data then takes
    // one system call instead of two or three, which often fetches the next reply, too. librados keeps a
    // buffer of twice this size per connection.
    (c"ms_tcp_prefetch_max_size", c"16384"),
    // librbd's default cache sends each write at once, so a process that is killed loses little that the
    // guest has not flushed.
    // DIVERGES: cached writes wait this many seconds to be merged. The C driver sends a write at once, or
    // when the object's previous write has ended. Test: `rbd_open_makes_the_settings_in_their_order`.
    (c"rbd_cache_max_dirty_age", c"0.02"),
];

/// The pool of the options; in the default namespace.
pub(crate) fn pool(cluster: &Arc<Cluster>, options: &Options) -> Result<PoolHandle, Error> {
    pool_named(cluster, &options.pool)
}

/// A pool by its name.
pub(crate) fn pool_named(cluster: &Arc<Cluster>, name: &CStr) -> Result<PoolHandle, Error> {
    PoolHandle::open(cluster, name).map_err(|errno| Error::Pool { pool: text(name), errno })
}

/// Logs the pools that the connection has found deleted, each one once.
pub(crate) fn report_deleted_pools(cluster: &Cluster) {
    for (id, name) in cluster.take_deleted_pools() {
        let name = text(&name);
        qemu::report_error(&format!(
            "rbd: pool '{name}' (id {id}) was deleted, so requests that need it fail"
        ));
    }
}

/// The full name of the Ceph user, for messages.
fn user_name(user: Option<&CStr>) -> String {
    user.map_or_else(|| "client.admin".to_owned(), |user| format!("client.{}", text(user)))
}

/// A name as text, for messages.
pub(crate) fn text(name: &CStr) -> String {
    shown_name(name.to_bytes())
}
