// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Opening and reopening a node. Runs in the main loop, outside of coroutines, and blocks on the network.

use std::ffi::CStr;
use std::sync::Arc;

use super::error::Error;
use super::options::Options;
use super::resize::{SECTOR, is_whole};
use super::sectors::direct_alignment;
use super::state::{Access, Gluster};
use crate::backend::gfapi::{Connection, File, VolumeSpec};
use crate::errno::{Errno, ToErrno};
use crate::host::qemu;
use crate::host::stats::Stats;
use crate::options::OptionMap;

/// Opens a node. Unknown options stay in the dictionary, and the block layer refuses them.
///
/// If the file can only be read, this calls `allow_read_only`, which fails if the user insists on writing.
///
/// # Errors
/// Wrong options, no connection, no such file, no permission.
pub fn open(
    mut map: OptionMap,
    access: Access,
    stats: &Stats,
    allow_read_only: impl Fn(&str) -> Result<(), Errno>,
) -> Result<Gluster, Error> {
    let options = Options::parse(&mut map)?;
    let path = options.path.to_string_lossy();
    stats.set_image(format_args!("{}/{}", options.volume.to_string_lossy(), path.trim_start_matches('/')));
    let open = |connection: &Connection| match open_file(connection, &options, access) {
        Err(error) if access.writable && is_read_only(error.errno()) => {
            // The first error is the one to report if the user wants no read-only node.
            let Ok(()) = allow_read_only("the image can only be read") else { return Err(error) };
            let access = Access { writable: false, ..access };
            let file = open_file(connection, &options, access)?;
            // DIVERGES: the C driver falls back silently.
            // Test: `auto_read_only_opens_an_image_of_another_user`.
            qemu::report_warning(&format!(
                "gluster: image '{path}' on volume '{}' is opened read-only, as it can't be written: {}",
                options.volume.to_string_lossy(),
                error.errno()
            ));
            Ok((file, access))
        }
        result => Ok((result?, access)),
    };
    let (_connection, (file, access)) = through_connection(&options, access.writable, open)?;
    Ok(node(file, options, access, stats))
}

/// Opens the file of `old` again with another access mode, and returns the node that replaces `old`.
///
/// # Errors
/// The server's; `ENOMEDIUM` once the node has ended.
// DIVERGES: a reopen can't change the path. The C driver would put another file under the running guest.
// Test: `reopen_ignores_other_servers_and_refuses_another_path`.
pub fn reopen(old: &Gluster, access: Access) -> Result<Gluster, Error> {
    old.check_usable()?;
    let file = open_file(old.file.connection(), &old.options, access)?;
    let length = file.known_length();
    let new = node(file, old.options.clone(), access, &old.stats);
    check_sectors(old.alignment, new.alignment, length, access.writable)?;
    Ok(new)
}

/// The text that QEMU puts in front of a relative name, such as that of a backing file.
///
/// # Errors
/// No URI can name the directory of the image.
// DIVERGES: the C driver has no directory for a node without a URI.
// Test: `relative_backing_file_is_found_beside_an_overlay`.
pub fn directory(node: &Gluster) -> Result<&CStr, Error> {
    node.options.directory.as_deref().ok_or(Error::NoDirectory)
}

/// Refuses a reopen for writing that raises the alignment to a value of which the length is no multiple.
///
/// The block layer checks the length before the reopen is committed, and so against the old alignment. A
/// write of the last sector would then reach beyond the end of the image.
fn check_sectors(old: u32, new: u32, length: i64, writable: bool) -> Result<(), Error> {
    // DIVERGES: with an end that is no multiple of the new alignment the reopen fails. Otherwise a write of
    // the last sector would end the process. The C driver always takes 512 bytes as the alignment.
    // Test: `reopen_for_direct_access_to_larger_sectors_needs_a_length_that_fits`.
    if writable && new > old && !is_whole(length, new) {
        return Err(Error::Sectors { length, alignment: new });
    }
    Ok(())
}

/// Gets a connection to the volume that `options` names.
fn connect(options: &Options, writable: bool) -> Result<Connection, Error> {
    let spec = spec(options);
    Connection::acquire(&spec, writable.then_some(&options.path)).map_err(|source| {
        let missing = if source.errno == Errno::ENOENT {
            ". If libgfapi's translators are not installed (Debian: glusterfs-common), it says the same"
        } else {
            ""
        };
        Error::Connect {
            volume: options.volume.to_string_lossy().into_owned(),
            path: options.path.to_string_lossy().into_owned(),
            hint: format!("Servers asked: {}{missing}", spec.server_list()),
            source,
        }
    })
}

/// The options that concern the connection.
fn spec(options: &Options) -> VolumeSpec {
    VolumeSpec {
        volume: options.volume.clone(),
        servers: options.servers.clone(),
        logfile: options.logfile.clone(),
        debug: options.debug,
    }
}

/// Gets a connection and calls `work` with it. If the connection was idle and turns out to be stale, retries
/// once with a new connection.
pub(super) fn through_connection<T>(
    options: &Options,
    writable: bool,
    work: impl Fn(&Connection) -> Result<T, Error>,
) -> Result<(Connection, T), Error> {
    let connection = connect(options, writable)?;
    match work(&connection) {
        Err(error) if connection.was_idle() && is_stale(error.errno()) => {
            connection.retire();
            let connection = connect(options, writable)?;
            work(&connection).map(|value| (connection, value))
        }
        result => result.map(|value| (connection, value)),
    }
}

/// Opens the file, and asks for its length. That also caches the size on disk, for `File::allocated`.
fn open_file(connection: &Connection, options: &Options, access: Access) -> Result<Arc<File>, Error> {
    let file = File::open(connection, &options.path, access.flags());
    // On an idle connection the open itself has asked.
    let length = |file: &File| file.recent_length().map_or_else(|| file.length(), Ok);
    // DIVERGES: an open includes the first call on the file. The translator open-behind delays the open's
    // error until then, so the C driver ignores `auto-read-only`, and fails each request.
    // Test: `auto_read_only_opens_an_image_of_another_user`.
    file.and_then(|file| length(&file).map(|_| file)).map_err(|source| Error::Open {
        volume: options.volume.to_string_lossy().into_owned(),
        path: options.path.to_string_lossy().into_owned(),
        source,
    })
}

/// Makes the node for an open file, and probes the alignment for `cache.direct=on`.
fn node(file: Arc<File>, options: Options, access: Access, stats: &Stats) -> Gluster {
    // Smaller requests would let a format driver leave a file that ends within a sector. The C driver can't
    // read that sector.
    let alignment =
        if access.direct { direct_alignment(&file, &options.path, access.writable) } else { SECTOR };
    Gluster::new(file, options, alignment, access, stats.clone())
}

/// Whether `errno` means that the file can't be written, but may be readable.
fn is_read_only(errno: Errno) -> bool {
    errno == Errno::EACCES || errno == Errno::EROFS
}

/// Whether `errno` may come from a stale connection rather than from the file.
fn is_stale(errno: Errno) -> bool {
    [libc::ENOTCONN, libc::ESTALE, libc::EIO].contains(&errno.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_sectors_refuses_a_larger_alignment_that_the_length_does_not_fit() {
        assert_eq!(check_sectors(1, 4096, 4096 + 512, true).unwrap_err().errno(), Errno::EINVAL);
        for (old, new, length, writable) in [
            (1, 4096, 8192, true),
            // The block layer rounds this length up to 8192.
            (1, 4096, 8191, true),
            (1, 512, 1001, true),
            (4096, 4096, 4608, true),
            (4096, 1, 4608, true),
            (1, 4096, 4608, false),
        ] {
            assert!(check_sectors(old, new, length, writable).is_ok(), "{old} {new} {length} {writable}");
        }
    }
}
