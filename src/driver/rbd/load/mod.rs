// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reading all that is needed to use an image, once its header is known. Runs in the main loop, outside of
//! coroutines, and blocks on the network.

mod encryption;

pub(super) use encryption::Passphrase;

use std::ffi::CStr;
use std::sync::Arc;

use super::cluster::connect::text;
use super::cluster::header::Header;
use super::config::Settings;
use super::data::DataObjects;
use super::encryption::EncryptionError;
use super::error::Error;
use super::format::encryption::key_id;
use super::format::features::Features;
use super::format::replies::Pairs;
use super::format::striping::check_size;
use super::image::{
    Ancestry, Image, ImageState, ParentLink, Parents, WriteContext, parent_error, read_luks_header,
};
use super::journal;
use super::owner::Owner;
use super::refusal::{self, Access};
use super::restart::Restart;
use crate::errno::Errno;
use crate::host::Request;
use encryption::RawChain;

/// How an encrypted image is opened.
pub(super) enum Keys {
    /// With these passphrases; with none the image is taken as it is stored.
    Passphrases(Vec<Passphrase>),
    /// With the ciphers of this open image; the image that is loaded has to be the same image.
    Known(Arc<Image>),
}

/// Reads the header, opens the parents and loads the encryption of an image, or of its snapshot named
/// `snapshot`.
///
/// # Errors
/// No such snapshot, a feature that rules out `access`, a parent or a key that can't be used; the librados
/// error.
/// [`Restart::ParentMoved`] if the image's migration was executed meanwhile.
pub(super) async fn load(
    rq: &Request,
    mut header: Header,
    snapshot: Option<&CStr>,
    encryption: &Keys,
    access: Access,
) -> Result<Image, Error> {
    let (name, namespace) = (header.text(), header.pool.namespace().to_owned());
    let open_error = |what, errno| Error::Open { image: name.clone(), what, errno };
    let failed = |what| {
        move |error| match error {
            Error::Errno(errno) => open_error(what, errno),
            other => other,
        }
    };
    let identity = header.lookup(rq).identity(&header.kind, &header.object).await;
    let identity = identity.map_err(failed("reading its header"))?;
    let mut overrides = Pairs::new();
    let state = header.state(rq, &identity, access == Access::Read, Some(&mut overrides)).await;
    let (state, snapshots) = state.map_err(failed("reading its header"))?;
    refusal::check_open(access, &state)?;
    if access == Access::Write && state.features.contains(Features::JOURNALING) {
        journal::check_primary(rq, &header).await?;
    }
    let op_features = header.op_features(rq, state.features).await.map_err(failed("reading its header"))?;
    let settings =
        Settings::load(rq, &header, overrides).await.map_err(failed("reading the settings of its pool"))?;
    if settings.config().aborts_on_full {
        header.pool = Arc::new(header.pool.never_waiting(&header.space));
    }
    let pool = match identity.data_pool {
        Some(id) => {
            let opened = header.pool.in_pool(id, &namespace);
            opened.map_err(|errno| Error::Pool { pool: format!("number {id}, with the data"), errno })?
        }
        None => header.pool.in_namespace(&namespace)?,
    };
    let known = match encryption {
        Keys::Known(old) => Arc::clone(old.crypto()),
        Keys::Passphrases(_) => Arc::default(),
    };
    let mut data = DataObjects { identity, pool, snapshot: None, crypto: known.own.clone() };
    let (mut size, mut link) = (state.size, ParentLink::of(&state, None));
    if let Some(wanted) = snapshot {
        let found = snapshots.iter().find(|snap| snap.is_users() && snap.info.name == wanted.to_bytes());
        let found = found.ok_or_else(|| Error::NoSnapshot { image: name.clone(), snapshot: text(wanted) })?;
        refusal::check_snapshot(state.features, &snapshots, found.info.id)?;
        link = ParentLink::of(&state, Some(found));
        size = check_size(found.info.size)?;
        data.pool = data.pool.at_snapshot(found.info.id)?;
        data.snapshot = Some(found.info.id);
    }
    let replaced = |what| Error::Replaced { image: name.clone(), what };
    let is_same = |old: &DataObjects| old.identity == data.identity && old.snapshot == data.snapshot;
    if matches!(encryption, Keys::Known(old) if !is_same(old.state().data())) {
        return Err(replaced("another image or snapshot has its name now"));
    }
    let mut parents = None;
    if let Some(link) = &link {
        let cluster = header.pool.cluster();
        let opened = match Parents::open(rq, &header, &data, link, &known, &mut 0).await {
            Err(Error::Errno(errno)) if errno == Errno::ENOENT && link.migration.is_some() => {
                Err(Restart::ParentMoved.into())
            }
            opened => opened,
        };
        if parents.insert(opened?).is_empty() {
            return Err(parent_error(rq, cluster, &link.spec, &Errno::ENOENT).await);
        }
    }
    let overlap =
        link.as_ref().zip(parents.as_ref()).map_or(0, |(link, parents)| parents.overlap(link, &data));
    let chain = RawChain { rq, image: &data, size, overlap, parents: parents.as_ref() };
    let crypto = match (encryption, &known.own) {
        (Keys::Passphrases(passphrases), _) if !passphrases.is_empty() => {
            if state.features.contains(Features::JOURNALING) {
                return Err(Error::Encryption { image: name.clone(), source: EncryptionError::Journal });
            }
            Arc::new(chain.load(&name, passphrases).await?)
        }
        (_, Some(own)) => {
            let header = read_luks_header(rq, || chain.walk()).await;
            // The magic doesn't count: it changes when a clone is flattened.
            if key_id(&header.map_err(failed("reading its first bytes"))?).as_ref() != Some(&own.key_id) {
                return Err(replaced("it was encrypted anew"));
            }
            known
        }
        (_, None) => known,
    };
    data.crypto.clone_from(&crypto.own);
    parents.iter_mut().try_for_each(|parents| parents.set_crypto(&crypto))?;
    let ancestry = link
        .zip(parents)
        .map_or_else(Ancestry::default, |(link, parents)| Ancestry::new(&data, &link, Arc::new(parents)));
    let context = WriteContext::new(&data, &header.space, &state, op_features)?;
    Ok(Image::new(
        ImageState::new(Owner::new(header, settings), data, context, size, snapshots, access),
        ancestry,
        crypto,
    ))
}
