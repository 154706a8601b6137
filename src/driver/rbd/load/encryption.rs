// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Loading the encryption of an image and of its parents. Source: RBD format document, section 22.6.
//!
//! An image has a LUKS header of its own, or shows that of its parent; then both have the same key.

use std::sync::Arc;

use crate::backend::crypto::{CryptoError, Luks, LuksVersion, Secret};
use crate::driver::rbd::data::{ChainCrypto, Crypto, DataObjects};
use crate::driver::rbd::encryption::EncryptionError;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::calls::NO_SNAPSHOT;
use crate::driver::rbd::format::encryption::{
    PROBE_SIZE, Probe, START_SIZE, header_size, key_id, restore_magic,
};
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::image::{Parents, Walk, parent_error, read_raw, read_start};
use crate::driver::rbd::options::Encryption;
use crate::errno::{Errno, ToErrno};
use crate::host::Request;
use crate::range::{ByteRange, as_len};

/// The options for one image, and the passphrase in their secret.
pub(crate) type Passphrase = (Encryption, Secret);

/// A LUKS header as it was read, and the cipher that it gives.
type Loaded = (Vec<u8>, Arc<Crypto>);

/// A chain before anything is decrypted. The image has depth 0, and its parent depth 1.
#[derive(Clone, Copy)]
pub(super) struct RawChain<'a> {
    pub(super) rq: &'a Request,
    pub(super) image: &'a DataObjects,
    /// The raw size of the image in bytes.
    pub(super) size: i64,
    /// The overlap of the image in bytes.
    pub(super) overlap: i64,
    pub(super) parents: Option<&'a Parents>,
}

impl<'a> RawChain<'a> {
    /// Loads the ciphers as librbd does: the first passphrase is the image's, the next one its parent's. The
    /// last one is tried for all further parents, up to one that is not encrypted. Blocks for some seconds
    /// for each key. `name` is the image's, for messages.
    ///
    /// # Errors
    /// What is wrong, and with which image.
    pub(super) async fn load(self, name: &str, passphrases: &[Passphrase]) -> Result<ChainCrypto, Error> {
        let Some(last) = passphrases.last() else { return Ok(ChainCrypto::default()) };
        // The source of a migration has the header and the key of its target.
        let parents: Vec<(usize, &ParentSpec)> =
            self.parents.iter().flat_map(|parents| parents.clone_parents()).collect();
        let (given, images) = (passphrases.len(), parents.len().saturating_add(1));
        let failed = |source| Error::Encryption { image: name.to_owned(), source };
        if given > images {
            return Err(failed(EncryptionError::Layers { given, images }));
        }
        let (mut ciphers, mut child) = (Vec::new(), None);
        for generation in 0..images {
            let parent = generation.checked_sub(1).and_then(|index| parents.get(index));
            let depth = parent.map_or(0, |(depth, _)| *depth);
            let loaded =
                match self.load_one(depth, passphrases.get(generation).unwrap_or(last), child.as_ref()).await
                {
                    // librbd takes this image and all its parents for plain, too.
                    Ok(None) if generation >= given => break,
                    Ok(None) => Err(EncryptionError::Plain),
                    loaded => loaded,
                };
            child = match (loaded, parent) {
                (Ok(loaded), _) => loaded,
                (Err(source), None) => return Err(failed(source)),
                (Err(source), Some((_, spec))) => {
                    return Err(parent_error(self.rq, self.image.pool.cluster(), spec, &source).await);
                }
            };
            ciphers.push(child.as_ref().map(|(_, crypto)| Arc::clone(crypto)));
        }
        ciphers.resize(images, None);
        let mut ciphers = ciphers.into_iter();
        Ok(ChainCrypto { own: ciphers.next().flatten(), parents: ciphers.collect() })
    }

    pub(super) fn walk(self) -> Walk<'a> {
        Walk::new(self.image, self.overlap, self.parents)
    }

    /// The objects and the raw size of the image at a depth.
    fn get(self, depth: usize) -> Option<(&'a DataObjects, i64)> {
        match depth {
            0 => Some((self.image, self.size)),
            _ => self.parents?.get(depth).map(|parent| (parent.data(), parent.size())),
        }
    }

    /// Loads the cipher of one image, or takes that of its child if the child shows the same header. `None`
    /// for a plain image.
    async fn load_one(
        self,
        depth: usize,
        (Encryption { format: wanted, key_secret }, passphrase): &Passphrase,
        child: Option<&Loaded>,
    ) -> Result<Option<Loaded>, EncryptionError> {
        let Some((probe, header)) = self.read_header(depth).await? else { return Ok(None) };
        let version = if probe.version == 1 { LuksVersion::One } else { LuksVersion::Two };
        if !wanted.includes(version) {
            return Err(EncryptionError::Format { found: version, wanted: *wanted });
        }
        let crypto = match child {
            Some((same, crypto)) if *same == header => Arc::clone(crypto),
            _ => Arc::new(self.unlock(depth, &header, version, passphrase).await.map_err(
                |error| match error {
                    EncryptionError::Crypto(CryptoError::Passphrase) => {
                        EncryptionError::Passphrase(key_secret.to_string_lossy().into_owned())
                    }
                    other => other,
                },
            )?),
        };
        let (data, size) = self.get(depth).ok_or(Errno::EINVAL)?;
        let (layout, offset) = (data.layout(), crypto.data_offset);
        let in_set = u64::try_from(offset).ok().and_then(|offset| offset.checked_rem(layout.set_size()));
        if in_set != Some(0) || as_len(layout.stripe_unit()) < crypto.sector_size() || offset > size {
            return Err(EncryptionError::Layout);
        }
        Ok(Some((header, crypto)))
    }

    /// The LUKS header of one image, without its key slots; `None` for a plain image.
    async fn read_header(self, depth: usize) -> Result<Option<(Probe, Vec<u8>)>, EncryptionError> {
        let start =
            read_start(self.rq, self.walk(), depth, START_SIZE).await.map_err(|error| error.errno())?;
        let Some(probe) = start.first_chunk::<PROBE_SIZE>().and_then(Probe::new) else { return Ok(None) };
        let size = header_size(probe, &start).ok_or(CryptoError::Damaged)?;
        let mut header =
            read_start(self.rq, self.walk(), depth, size).await.map_err(|error| error.errno())?;
        if probe.is_layer {
            if self.get(depth.saturating_add(1)).is_none() {
                self.check_flatten(depth).await?;
            }
            restore_magic(&mut header);
        }
        Ok(Some((probe, header)))
    }

    /// Checks an image that has the header of a clone and no parent. A flatten with the passphrase changes
    /// the header of the image, but not that of its snapshots, whose data is right all the same.
    // DIVERGES: librbd refuses such a snapshot.
    // Test: `snapshot_of_a_flattened_clone_with_its_own_key_is_read`.
    async fn check_flatten(self, depth: usize) -> Result<(), EncryptionError> {
        let head = self.get(depth).ok_or(Errno::EINVAL)?.0.at_snapshot(NO_SNAPSHOT)?;
        let start = read_start(self.rq, Walk::new(&head, 0, None), 0, PROBE_SIZE)
            .await
            .map_err(|error| error.errno())?;
        match start.first_chunk().and_then(Probe::new) {
            Some(probe) if !probe.is_layer => Ok(()),
            _ => Err(EncryptionError::Flattened),
        }
    }

    /// Reads the key slots that are in use, and opens one of them.
    async fn unlock(
        self,
        depth: usize,
        header: &[u8],
        version: LuksVersion,
        passphrase: &Secret,
    ) -> Result<Crypto, EncryptionError> {
        let mut luks = Luks::load(version, header)?;
        let data_offset = i64::try_from(luks.data_offset()).map_err(|_| CryptoError::Damaged)?;
        let end = i64::try_from(luks.key_slots_end()).map_or(data_offset, |end| end.min(data_offset));
        let slots = ByteRange::new(0, end)?.advance(i64::try_from(header.len()).unwrap_or(i64::MAX));
        let stored = read_raw(self.rq, self.walk(), depth, slots).await.map_err(|error| error.errno())?;
        luks.add(slots.offset().unsigned_abs(), &stored)?;
        let key_id = key_id(header).ok_or(CryptoError::Damaged)?;
        Ok(Crypto { data_offset, cipher: luks.unlock(passphrase)?, key_id })
    }
}
