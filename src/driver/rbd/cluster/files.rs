// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The files at which librados looks. It tells neither which one it has read, nor why it has skipped one.

use std::ffi::{CStr, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use crate::errno::Errno;

/// The configuration of the host; the first of librados's usual files.
const HOST_CONFIGURATION: &str = "/etc/ceph/ceph.conf";

/// The list of configuration files that replaces the usual ones: the option `conf`, or else `$CEPH_CONF`.
pub(super) fn named_configuration(conf: Option<&CStr>) -> Option<OsString> {
    conf.map(|conf| OsStr::from_bytes(conf.to_bytes()).to_owned()).or_else(|| env::var_os("CEPH_CONF"))
}

/// The configuration files of a client that names none, in their order.
pub(super) fn usual_configuration() -> Vec<PathBuf> {
    let mut own = env::var_os("HOME").unwrap_or_default();
    own.push("/.ceph/ceph.conf");
    vec![HOST_CONFIGURATION.into(), own.into(), "ceph.conf".into()]
}

/// The paths of a list in Ceph's syntax.
pub(super) fn in_list(list: &[u8]) -> Vec<PathBuf> {
    let paths = list.split(|byte| b";,".contains(byte)).filter(|path| !path.is_empty());
    paths.map(|path| OsStr::from_bytes(path).into()).collect()
}

/// The file that librados takes.
pub(super) fn first_readable(paths: &[PathBuf]) -> Option<&Path> {
    paths.iter().map(PathBuf::as_path).find(|path| check_readable(path).is_ok())
}

/// The first file that is there, and can't be read. Behind a closed directory only a file of `/etc/ceph`
/// counts: a process that has given up root often keeps root's home and working directory.
pub(super) fn first_unreadable(paths: &[PathBuf]) -> Option<(&Path, Errno)> {
    paths.iter().find_map(|path| {
        let errno = check_readable(path).err()?;
        let is_there = path.exists() || (errno.is_denied() && path.starts_with("/etc/ceph"));
        is_there.then_some((path.as_path(), errno))
    })
}

/// Opens only a regular file: a pipe must keep its content for librados.
fn check_readable(path: &Path) -> Result<(), Errno> {
    let errno = |error: std::io::Error| Errno::from_code(error.raw_os_error().unwrap_or(0));
    match fs::metadata(path).map_err(errno)? {
        found if found.is_dir() => Err(Errno::from_code(libc::EISDIR)),
        found if found.is_file() => fs::File::open(path).map(drop).map_err(errno),
        _ => Ok(()),
    }
}
