// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Opening and reopening a node. Runs in the main loop, outside of coroutines, and blocks on the network.

use std::ffi::{CStr, CString};
use std::sync::Arc;

use super::cluster::connect::{Key, pool, text};
use super::cluster::header::Header;
use super::cluster::lookup::Lookup;
use super::cluster::share::{Connection, NewClient};
use super::cluster::{created, run};
use super::error::Error;
use super::filename::FileName;
use super::format::encryption::Probe;
use super::image::Image;
use super::load::{Keys, Passphrase, load};
use super::node::{Mode, Origin, Rbd, Refused};
use super::options::{Encryption, LEGACY_WARNING, Options, OptionsError};
use super::refusal::Access;
use super::restart::Restart;
use super::trash::remove_orphans;
use crate::backend::crypto::{CryptoError, Secret};
use crate::backend::rados::PoolHandle;
use crate::errno::{Errno, ToErrno};
use crate::host::stats::Stats;
use crate::host::{Request, qemu};
use crate::options::OptionMap;

/// The options that a file name stands for.
///
/// # Errors
/// If the name is not a valid rbd file name.
pub fn parse_filename(name: &[u8]) -> Result<OptionMap, Error> {
    let found = FileName::parse(name).map_err(|source| OptionsError::file_name(name, source))?;
    Ok(found.into_options())
}

/// Opens a node. Unknown options stay in the dictionary for the block layer to refuse.
///
/// `secret` gives the content of a secret object in base64. `allow_read_only` is asked when the image can
/// only be read; it fails if the user insists on writing.
///
/// # Errors
/// Wrong options, no connection, no such image, no permission, an image that is not supported.
pub fn open(
    mut map: OptionMap,
    mode: Mode,
    stats: &Stats,
    secret: impl Fn(&CStr) -> Result<CString, Error>,
    allow_read_only: impl Fn(&str) -> Result<(), Errno>,
) -> Result<Rbd, Error> {
    let options = Options::parse(&mut map)?;
    if options.is_legacy {
        qemu::report_warning(LEGACY_WARNING);
    }
    stats.set_image(spec(&options));
    let mut mode = mode;
    if let Some(snapshot) = options.snapshot.as_ref().filter(|_| mode.access == Access::Write) {
        allow_read_only("rbd snapshots are read-only")
            .map_err(|_| Error::SnapshotIsReadOnly(text(snapshot)))?;
        mode.access = Access::Read;
    }
    let key = options.key_secret.as_deref().map(&secret).transpose()?.map(Key);
    let encryption = Keys::Passphrases(passphrases(&options, secret)?);
    let node = match connect_and_open(&options, key.clone(), &encryption, mode, stats) {
        Err(error @ Error::Encryption { .. }) => Err(error),
        // DIVERGES: an image that may only be read is opened read-only, where its user allows that. The C
        // driver fails with EPERM. Test: `rbd_client_without_the_right_to_write_opens_read_only_if_it_may`.
        Err(error) if mode.access == Access::Write && is_read_only(error.errno()) => {
            // The first error is the one to report if the user wants no read-only node.
            let Ok(()) = allow_read_only("the image can only be read") else { return Err(error) };
            let node =
                connect_and_open(&options, key, &encryption, Mode { access: Access::Read, ..mode }, stats)?;
            let image = text(&options.image);
            stats.warning(&format!(
                "rbd image '{image}' is opened read-only, as it can't be written: {error}"
            ));
            Ok(node)
        }
        opened => opened,
    }?;
    node.image.state().owner().policy().arrive();
    Ok(node)
}

/// Makes the node that replaces `old`, with another mode for the same image. The image stays open, unless its
/// connection has become unusable: then the reopen makes a new connection, as far as
/// [`Image::take_over`] allows. A fenced writer stays down.
///
/// # Errors
/// As for [`open`]; also if the name now belongs to another image.
pub fn reopen(old: &Rbd, mode: Mode) -> Result<Rbd, Error> {
    let Origin { options, key, .. } = &*old.origin;
    if let Some(snapshot) = options.snapshot.as_ref().filter(|_| mode.access == Access::Write) {
        return Err(Error::SnapshotIsReadOnly(text(snapshot)));
    }
    if old.image.is_usable() {
        let reopened = old.reopen(mode);
        // The failed reopen may be the first sign that this client is blocklisted.
        if reopened.is_ok() || old.image.is_usable() {
            return reopened;
        }
    }
    // Flush through the old connection: only the old image has the dirty data.
    run(async |rq| old.image.make_durable(rq).await)?;
    let encryption = Keys::Known(Arc::clone(&old.image));
    let new = connect_and_open(options, key.clone(), &encryption, mode, old.image.state().stats())?;
    // QEMU need not ask for the length again.
    match run(async |rq| new.image.take_over(rq, &old.image).await) {
        Ok(true) => Ok(new),
        taken => {
            new.close();
            taken.and_then(|_| old.reopen(mode))
        }
    }
}

/// The image as the `rbd` tool spells it.
fn spec(options: &Options) -> String {
    let parts = [&options.pool, &options.namespace, &options.image];
    let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).map(|part| text(part)).collect();
    parts.join("/") + &options.snapshot.as_ref().map(|name| format!("@{}", text(name))).unwrap_or_default()
}

/// The passphrases in the secret objects that the options name.
fn passphrases(
    options: &Options,
    secret: impl Fn(&CStr) -> Result<CString, Error>,
) -> Result<Vec<Passphrase>, Error> {
    let failed =
        |source: CryptoError| Error::Encryption { image: text(&options.image), source: source.into() };
    let open = |layer: &Encryption| {
        let passphrase = Secret::from_base64(secret(&layer.key_secret)?).map_err(failed)?;
        Ok((layer.clone(), passphrase))
    };
    options.encryption.iter().map(open).collect()
}

/// Opens the image that the options name, by a connection of its own or a shared one.
fn connect_and_open(
    options: &Options,
    key: Option<Key>,
    encryption: &Keys,
    mode: Mode,
    stats: &Stats,
) -> Result<Rbd, Error> {
    let open = |connection| open_through(connection, options, key.clone(), encryption, mode, stats);
    if let Some(cluster) = created::take(options, key.as_ref()) {
        return open(Connection::of(&cluster));
    }
    let client = NewClient::configure(options, key.as_ref())?;
    match client.existing(options).map(open) {
        // The tickets of the connection may be older than the user's capabilities, or it was blocklisted
        // unnoticed.
        Some(Err(error)) if error.errno().is_denied() || error.errno().code() == libc::ESHUTDOWN => {}
        Some(opened) => return opened,
        None => {}
    }
    open(client.connect(options)?)
}

fn open_through(
    connection: Connection,
    options: &Options,
    key: Option<Key>,
    encryption: &Keys,
    mode: Mode,
    stats: &Stats,
) -> Result<Rbd, Error> {
    let access = mode.access;
    let find_through = |connection: Connection| {
        let image = pool(connection.cluster(), options)
            .and_then(|pool| run(async |rq| find(rq, &pool, options, encryption, access, stats).await))
            .inspect_err(|error| connection.record_error(error.errno()))?;
        let is_claimed = connection.claim(image.state().header());
        Ok::<_, Error>((connection, image, is_claimed))
    };
    let (connection, image, _) = match find_through(connection)? {
        // A shared connection has the image open under another name.
        (.., false) => find_through(Connection::private(options, key.as_ref())?)?,
        found => found,
    };
    let image = image.start().map_err(|errno| open_error(options, "starting its threads", errno))?;
    image.set_remove_orphan(remove_orphans);
    image.state().owner().suspension.set_origin(options, key.as_ref());
    let begun = begin(&image, options, access);
    Image::prepare_exit();
    match begun {
        Ok(probe) => {
            image.prepare_migration();
            let origin = Origin {
                options: options.clone(),
                connection,
                key,
                probe,
                last_write: Refused::default(),
                last_flush: Refused::default(),
            };
            Ok(Rbd::new(image, origin, mode))
        }
        Err(error) => {
            connection.record_error(error.errno());
            image.close(connection);
            Err(error)
        }
    }
}

/// Registers the watch, and refreshes the image, which may have changed since it was loaded. Returns the
/// encryption that the image's first bytes show, whether or not this node decrypts.
fn begin(image: &Arc<Image>, options: &Options, access: Access) -> Result<Option<Probe>, Error> {
    match image.watch() {
        // A read-only client may lack the permission to watch, and then gets no notifications.
        Err(errno) if access != Access::Read => return Err(open_error(options, "watching it", errno)),
        _ => image.refresh()?,
    }
    let probe = run(async |rq| image.probe(rq).await);
    probe.map_err(|error| open_error(options, "reading its first bytes", error.errno()))
}

fn open_error(options: &Options, what: &'static str, errno: Errno) -> Error {
    Error::Open { image: text(&options.image), what, errno }
}

/// Finds the image and reads its header.
async fn find(
    rq: &Request,
    pool: &PoolHandle,
    options: &Options,
    encryption: &Keys,
    access: Access,
    stats: &Stats,
) -> Result<Image, Error> {
    let name = &options.image;
    let attempt = async || {
        let meta = enter_namespace(rq, pool, options).await?;
        let kind = Lookup { rq, pool: &meta }.find(name).await?;
        let header = Header::new(name.clone(), kind, meta)?.with_stats(stats);
        load(rq, header, options.snapshot.as_deref().filter(|name| !name.is_empty()), encryption, access)
            .await
    };
    match attempt().await {
        Err(Error::Restart(Restart::ParentMoved)) => attempt().await,
        found => found,
    }
}

/// A handle of the pool in the namespace that the options name.
pub(super) async fn enter_namespace(
    rq: &Request,
    pool: &PoolHandle,
    options: &Options,
) -> Result<PoolHandle, Error> {
    let name = &options.namespace;
    let failed = |errno| Error::Namespace { pool: text(&options.pool), namespace: text(name), errno };
    if !name.is_empty() {
        match (Lookup { rq, pool }).has_namespace(name).await {
            Ok(true) => {}
            Ok(false) => return Err(failed(Errno::ENOENT)),
            // A client that is restricted to a namespace may not list namespaces.
            Err(error) if is_read_only(error.errno()) => {}
            Err(error) => return Err(failed(error.errno())),
        }
    }
    // The header must stay accessible in a full pool, so that a client can free space.
    Ok(pool.in_namespace(name)?.also_when_full())
}

/// Whether the image can't be written but might be read.
fn is_read_only(errno: Errno) -> bool {
    [libc::EACCES, libc::EPERM, libc::EROFS].contains(&errno.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens with options that are refused before any connection is made.
    fn open_of(options: &[(&str, &str)]) -> Error {
        let mut map = OptionMap::default();
        for (key, value) in options {
            map.insert((*key).to_owned(), value.as_bytes().to_vec());
        }
        let secret = |_: &CStr| Err(Error::Errno(Errno::EIO));
        open(
            map,
            Mode { access: Access::Write, is_cached: false, needs_no_flush: false },
            &Stats::default(),
            secret,
            |_| Err(Errno::EACCES),
        )
        .unwrap_err()
    }

    #[test]
    fn open_of_a_snapshot_for_writing_is_refused_by_its_name() {
        let error = open_of(&[("pool", "p"), ("image", "i"), ("snapshot", "old")]);
        assert_eq!(error.errno(), Errno::EACCES);
        assert!(error.to_string().contains("'old'"), "{error}");
    }
}
