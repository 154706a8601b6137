// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reading all that is needed to use an image, once its header is known. Runs in the main loop, outside of coroutines, and blocks on the network.

use std::ffi::CStr;
use std::sync::Arc;

use super::cluster::connect::text;
use super::cluster::header::Header;
use super::cluster::lookup::Kind;
use super::encryption::EncryptionError;
use super::error::Error;
use super::format::features::{Features, OpFeatures};
use super::format::striping::check_size;
use super::image::{has_same_key, unlock, DataObjects, Image, ParentLink, Parents, Passphrase, WriteContext};
use super::refusal::{self, Access};
use crate::backend::rados::PoolHandle;
use crate::host::Request;

/// How an encrypted image is opened.
pub(super) enum Keys {
    /// By these; none for an image that is taken as it is.
    Passphrases(Vec<Passphrase>),
    /// As it was opened before. It has to be the same image.
    Known(Arc<Image>),
}

/// Reads the header, and opens the parents and the encryption of an image, or of its snapshot of that name.
///
/// # Errors
/// No such snapshot, a feature that stands against `access`, a parent or a key that can't be used; the cluster's.
pub(super) async fn load(
    rq: &Request,
    header: Header,
    snapshot: Option<&CStr>,
    encryption: &Keys,
    access: Access,
) -> Result<Image, Error> {
    let (name, namespace) = (header.text(), header.pool.namespace());
    let open_error = |what, errno| Error::Open { image: name.clone(), what, errno };
    let failed = |what| {
        move |error| match error {
            Error::Errno(errno) => open_error(what, errno),
            other => other,
        }
    };
    let identity = header.lookup(rq).identity(&header.kind, &header.object).await;
    let identity = identity.map_err(failed("reading its header"))?;
    let state = header.state(rq, &identity, access == Access::Read).await;
    let (state, snapshots) = state.map_err(failed("reading its header"))?;
    refusal::check_open(access, state.features, state.incompatible)?;
    let mut operations = OpFeatures::default();
    if matches!(header.kind, Kind::Format2(_)) && state.features.contains(Features::OPERATIONS) {
        operations = header.operations(rq).await.map_err(failed("reading its header"))?;
    }
    let pool = match identity.data_pool {
        Some(id) => {
            let cluster = header.pool.cluster();
            let opened = PoolHandle::open_by_id(cluster, id).and_then(|pool| pool.in_namespace(namespace));
            opened.map_err(|errno| Error::Pool { pool: format!("number {id}, with the data"), errno })?
        }
        None => header.pool.in_namespace(namespace)?,
    };
    let known = match encryption {
        Keys::Known(old) => old.layers(),
        Keys::Passphrases(_) => Arc::default(),
    };
    let mut data = DataObjects { identity, pool, snapshot: None, layer: known.own() };
    let (mut size, mut overlap) = (state.size, state.parent_overlap);
    if let Some(wanted) = snapshot {
        let found = snapshots.iter().find(|snap| snap.is_users() && snap.info.name == wanted.to_bytes());
        let found = found.ok_or_else(|| Error::NoSnapshot { image: name.clone(), snapshot: text(wanted) })?;
        overlap = found.parent_overlap;
        size = check_size(found.info.size)?;
        data.pool = data.pool.at_snapshot(found.info.id)?;
        data.snapshot = Some(found.info.id);
    }
    let replaced = |what| Error::Replaced { image: name.clone(), what };
    if matches!(encryption, Keys::Known(old) if !old.is_same(&data)) {
        return Err(replaced("another image or snapshot has its name now"));
    }
    let mut parents = match ParentLink::new(state.parent.as_ref(), overlap) {
        Some(link) => {
            let parents = Parents::open(rq, header.pool.cluster(), &link, &known).await?;
            Some((link, parents))
        }
        None => None,
    };
    let layers = match encryption {
        Keys::Passphrases(passphrases) if !passphrases.is_empty() => {
            if state.features.contains(Features::JOURNALING) {
                return Err(Error::Encryption { image: name.clone(), source: EncryptionError::Journal });
            }
            Arc::new(unlock(rq, &name, passphrases, &mut data, size, &mut parents).await?)
        }
        Keys::Passphrases(_) => known,
        Keys::Known(_) => {
            let is_same = has_same_key(rq, &data, parents.as_ref()).await;
            if !is_same.map_err(|errno| open_error("reading its first bytes", errno))? {
                return Err(replaced("it was encrypted anew"));
            }
            known
        }
    };
    let (writer, remover) = data.writers(&state)?;
    let context = WriteContext { writer, remover, state, snapshots, operations, map: None };
    Ok(Image::new(header, data, parents, layers, context, access, size))
}
