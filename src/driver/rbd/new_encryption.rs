// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The LUKS header of a new image. The header is written before the image is in any directory, so no client
//! ever sees the image without it.
//! Source: RBD format document, section 22.6.

use super::create_options::CreateEncryption;
use super::encryption::EncryptionError;
use super::error::ignore;
use super::format::names::DataNames;
use super::format::striping::Layout;
use super::options::Format;
use crate::backend::crypto::{Luks, LuksVersion, Secret};
use crate::backend::rados::{PoolHandle, WriteOp};
use crate::errno::Errno;
use crate::host::{Request, spawn_blocking};
use crate::invariant::OrBroken;
use crate::range::ByteRange;

/// A header, cut into objects.
pub(super) struct NewEncryption {
    /// Where the data of the image begins, in bytes.
    pub(super) start: u64,
    /// The objects that aren't only zeroes, without the zeroes at their ends, in ascending order.
    objects: Vec<(u64, Vec<u8>)>,
}

impl NewEncryption {
    /// Makes a header, with a new key that the passphrase opens. Takes some seconds.
    ///
    /// # Errors
    /// If an image of that layout can't be encrypted; the library's.
    pub(super) async fn new(
        rq: &Request,
        options: &CreateEncryption,
        layout: Layout,
        passphrase: Secret,
    ) -> Result<Self, EncryptionError> {
        let (version, sector) = match options.format {
            Format::Luks => (LuksVersion::One, 512),
            Format::Luks2 | Format::LuksAny => (LuksVersion::Two, 4096),
        };
        // DIVERGES: librbd makes such an image, and misreads it.
        // Test: `encrypted_image_is_not_created_with_a_stripe_count`.
        if layout.stripe_count() > 1 {
            return Err(EncryptionError::Striping);
        }
        if layout.stripe_unit() < sector {
            return Err(EncryptionError::Layout);
        }
        let bits = options.key_bits;
        let made = spawn_blocking(rq, move || {
            let luks = Luks::format(version, bits, layout.set_size(), &passphrase)?;
            Ok::<_, EncryptionError>((luks.data_offset(), luks.bytes()?))
        });
        let (start, header) = made.await??;
        let length = i64::try_from(header.len()).map_err(|_| Errno::EFBIG)?;
        let mut objects = Vec::new();
        for object in layout.objects(ByteRange::new(0, length)?) {
            let mut bytes = Vec::new();
            for piece in object.pieces() {
                bytes.extend_from_slice(piece.of(&header).or_broken()?);
            }
            bytes
                .truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last.saturating_add(1)));
            if !bytes.is_empty() {
                objects.push((object.object, bytes));
            }
        }
        Ok(Self { start, objects })
    }

    /// How many objects the header spans, up to the last object that is written.
    pub(super) fn object_count(&self) -> u64 {
        self.objects.iter().map(|(object, _)| object.saturating_add(1)).max().unwrap_or(0)
    }

    /// Writes the header; after an error, removes the objects written so far.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(super) async fn write(
        &self,
        rq: &Request,
        pool: &PoolHandle,
        names: &DataNames,
    ) -> Result<(), Errno> {
        for (object, bytes) in &self.objects {
            let op = WriteOp::new()?.create_exclusive().write(bytes, 0);
            let done = pool.change(rq, names.name(*object).as_c_str(), op).await.and_then(Errno::check);
            if let Err(errno) = done {
                self.remove(rq, pool, names).await;
                return Err(errno);
            }
        }
        Ok(())
    }

    /// Removes the header's objects. Errors are ignored.
    pub(super) async fn remove(&self, rq: &Request, pool: &PoolHandle, names: &DataNames) {
        for (object, _) in &self.objects {
            let removed = pool.remove(rq, names.name(*object).as_c_str()).await.and_then(Errno::check);
            ignore(removed.map(drop));
        }
    }
}
