// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Names the input behind an errno of librados, which is all that the library tells of a bad file or key.

use std::ffi::CStr;
use std::os::unix::ffi::OsStrExt;

use super::files;
use crate::backend::rados::Cluster;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::filename::shown_name;
use crate::driver::rbd::options::Options;
use crate::errno::Errno;
use crate::host::qemu;

/// Why Ceph's parser refuses a configuration or a keyring that looks right.
const UNPARSABLE: &str = "Ceph can't parse it. Likely causes: no newline after the last line, a byte order \
                          mark, text that is not UTF-8, or a line without '='";

/// Decides whether a client may continue after librados has answered `errno` for its configuration. Like
/// Ceph's own tools it may, if it has named no file and none can be read.
///
/// # Errors
/// [`Error::Conf`].
// DIVERGES: the C driver ignores each error of a default file, and connects without the file's protections.
// Test: `default_configuration_that_ceph_cannot_parse_is_refused`.
pub(super) fn excuse_configuration(conf: Option<&CStr>, errno: Errno) -> Result<(), Error> {
    let named = files::named_configuration(conf);
    let paths =
        named.as_ref().map_or_else(files::usual_configuration, |list| files::in_list(list.as_bytes()));
    // librados answers `ENOENT` for each reason why it can't read a file.
    let (path, errno) = match errno {
        Errno::ENOENT => {
            files::first_unreadable(&paths).map_or((None, errno), |(path, errno)| (Some(path), errno))
        }
        _ => (files::first_readable(&paths), errno),
    };
    let file = path.map(|path| path.as_os_str()).or(named.as_deref()).unwrap_or_default();
    let cause = (errno == Errno::EINVAL).then_some(UNPARSABLE);
    let error = Error::Conf { file: shown_name(file.as_bytes()), errno, cause };
    if conf.is_some() || !(errno == Errno::ENOENT || errno.is_denied()) {
        return Err(error);
    }
    if !file.is_empty() {
        qemu::report_warning(&format!("rbd: {error}; its settings are not followed"));
    }
    Ok(())
}

/// Refuses a secret that holds the text of a key. librados would refuse it too, and copy it into the log.
/// `key` is the secret's content in base64.
///
/// # Errors
/// [`Error::KeyIsText`].
pub(super) fn check_secret(options: &Options, key: &CStr) -> Result<(), Error> {
    // The text of a key begins with "AQ" or "Ag", for its type. These are the same letters, encoded again.
    let is_text = [b"QVF", b"QWd"].iter().any(|start| key.to_bytes().starts_with(*start));
    match &options.key_secret {
        Some(secret) if is_text => Err(Error::KeyIsText(shown_name(secret.to_bytes()))),
        _ => Ok(()),
    }
}

/// Whether the client is to use a key that can't be one. Ceph 20 would try to connect without it, until its
/// timeout; earlier versions answer `EINVAL`.
// DIVERGES: such a key is refused at once. With Ceph 20 the C driver waits for that timeout, or connects
// without authentication. Test: `rbd_open_refuses_a_secret_that_cannot_be_a_key`.
pub(super) fn has_false_key(cluster: &Cluster) -> bool {
    /// The letters of the shortest key in base64, without the padding.
    const SHORTEST: usize = 38;
    let setting = |name| cluster.get(name).unwrap_or_default().to_string_lossy().into_owned();
    let key = setting(c"key");
    // A key begins with its type, which is a small number. The type 0 has no secret.
    let may_be_key = |key: &str| key.starts_with("AAA") || key.starts_with('A') && key.len() >= SHORTEST;
    uses_key(cluster) && !key.is_empty() && !may_be_key(key.trim_start())
}

fn uses_key(cluster: &Cluster) -> bool {
    let methods =
        [c"auth_supported", c"auth_client_required"].map(|name| cluster.get(name).unwrap_or_default());
    methods.iter().find(|list| !list.is_empty()).is_some_and(|list| list.to_string_lossy().contains("cephx"))
}

/// Refuses an empty secret, unless a file has a key instead. librados would try without a key, until its
/// timeout.
///
/// # Errors
/// [`Error::KeyIsEmpty`].
pub(super) fn check_has_key(cluster: &Cluster, options: &Options) -> Result<(), Error> {
    let setting = |name| cluster.get(name).unwrap_or_default();
    let has_keyring = || files::first_readable(&files::in_list(setting(c"keyring").to_bytes())).is_some();
    let lacks_key = || setting(c"key").is_empty() && setting(c"keyfile").is_empty() && !has_keyring();
    match &options.key_secret {
        Some(secret) if uses_key(cluster) && lacks_key() => {
            Err(Error::KeyIsEmpty(shown_name(secret.to_bytes())))
        }
        _ => Ok(()),
    }
}

/// The likely cause why a client can't connect, if its files or its key are one.
pub(super) fn of_connect(cluster: &Cluster, options: &Options, errno: Errno) -> Option<String> {
    let setting = |name| cluster.get(name).filter(|value| !value.is_empty());
    let shown = |name: &CStr| shown_name(name.to_bytes());
    let key = match (&options.key_secret, setting(c"key"), setting(c"keyfile")) {
        (Some(secret), ..) => Some(format!("the secret '{}'", shown(secret))),
        (_, Some(_), _) => Some("the setting 'key'".to_owned()),
        (_, _, keyfile) => keyfile.map(|file| format!("the file '{}'", shown(&file))),
    };
    if errno == Errno::EINVAL {
        let key = key.map(|key| format!("{key} holds no key of Ceph"));
        let monitors = setting(c"mon_host")
            .map(|list| format!("an address or a name in '{}' leads to no monitor", shown(&list)));
        let causes: Vec<_> = key.into_iter().chain(monitors).collect();
        return (!causes.is_empty()).then(|| format!("likely cause: {}", causes.join(", or ")));
    }
    let keyrings = files::in_list(setting(c"keyring").filter(|_| key.is_none())?.to_bytes());
    match files::first_readable(&keyrings) {
        Some(path) => match errno {
            Errno::EIO => Some(format!("the keyring '{}': {UNPARSABLE}", path.display())),
            Errno::ENOENT if setting(c"mon_host").or_else(|| setting(c"monmap")).is_none() => Some(
                "likely cause: no monitor is known. Name one with 'mon_host' in ceph.conf, or with the \
                 option 'server'"
                    .to_owned(),
            ),
            // Ceph 20 has one answer for both.
            Errno::ENOENT => {
                Some(format!("the keyring '{}' has no key of this user, or {UNPARSABLE}", path.display()))
            }
            _ => None,
        },
        None => files::first_unreadable(&keyrings)
            .map(|(path, errno)| format!("the keyring '{}' can't be read: {errno}", path.display())),
    }
}
