// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The data objects of an image or of a snapshot: their names, their pool, and their encryption.
//!
//! An encrypted image begins with a LUKS header. Offsets below [`Rbd`](super::Rbd) are raw: they count from
//! the beginning of the image, with that header. Data is encrypted just before it is sent to an object, and
//! decrypted just after it is read.

mod crypto;

pub(crate) use crypto::{ChainCrypto, Crypto};

use std::ffi::CString;
use std::sync::Arc;

use super::cluster::placement::Address;
use super::format::header::Identity;
use super::format::striping::{Layout, ObjectRange};
use crate::backend::rados::{Canceller, Operation, PoolHandle, ReadMode, ReadOp, Replica};
use crate::errno::Errno;
use crate::host::{Buffer, Request};
use crate::iov::Span;
use crate::range::{ByteRange, as_len};

/// Where the bytes of an image are, and how they are encrypted.
#[derive(Debug)]
pub(crate) struct DataObjects {
    pub(crate) identity: Identity,
    /// The data pool. It reads at `snapshot`, and writes with an empty snapshot context.
    pub(crate) pool: PoolHandle,
    /// The id of the snapshot that is read; `None` for the image as it is now.
    pub(crate) snapshot: Option<u64>,
    /// `None` for an image that is plain, or is read without its key.
    pub(crate) crypto: Option<Arc<Crypto>>,
}

impl DataObjects {
    /// The same objects at the snapshot `id`.
    ///
    /// # Errors
    /// `ENODEV` if the pool was deleted.
    pub(crate) fn at_snapshot(&self, id: u64) -> Result<Self, Errno> {
        let (identity, crypto) = (self.identity.clone(), self.crypto.clone());
        Ok(Self { identity, pool: self.pool.at_snapshot(id)?, snapshot: Some(id), crypto })
    }

    /// The object size and the striping.
    pub(crate) fn layout(&self) -> Layout {
        self.identity.layout
    }

    /// The raw offset of the guest's first byte: the length of the LUKS header, or 0.
    pub(crate) fn data_offset(&self) -> i64 {
        self.crypto.as_ref().map_or(0, |crypto| crypto.data_offset)
    }

    /// Whether an object belongs to the LUKS header, which fills whole object sets.
    pub(crate) fn is_header(&self, object: u64) -> bool {
        object < self.layout().locate(u64::try_from(self.data_offset()).unwrap_or(0)).0
    }

    /// The size of an encrypted sector in bytes; 1 without encryption.
    pub(crate) fn sector_size(&self) -> u64 {
        self.crypto.as_ref().map_or(1, |crypto| u64::try_from(crypto.sector_size()).unwrap_or(1))
    }

    /// The sectors that a range touches.
    pub(crate) fn whole_sectors(&self, range: ByteRange) -> ByteRange {
        match self.crypto {
            Some(_) => range.widen_to(i64::try_from(self.sector_size()).unwrap_or(1)),
            None => range,
        }
    }

    /// The sectors that lie wholly within a range.
    pub(crate) fn inner_sectors(&self, range: ByteRange) -> ByteRange {
        range.shrink_to(i64::try_from(self.sector_size()).unwrap_or(1))
    }

    /// Whether a range begins and ends at the boundaries of sectors.
    pub(crate) fn is_aligned(&self, range: ByteRange) -> bool {
        self.whole_sectors(range) == range
    }

    /// The sectors that a range of an object touches.
    pub(crate) fn whole_sectors_of(&self, object: &ObjectRange) -> ObjectRange {
        // A sector's size is a power of two.
        let mask = self.sector_size().saturating_sub(1);
        let (start, end) = (object.offset & !mask, object.offset.saturating_add(object.length));
        ObjectRange::of(object.object, start, (end.saturating_add(mask) & !mask).saturating_sub(start))
    }

    /// What to add to an offset of this image to get the offset in its parent. The guest's data begins
    /// together in both.
    pub(crate) fn shift_to(&self, parent: &Self) -> i64 {
        parent.data_offset().saturating_sub(self.data_offset())
    }

    /// Starts to read a range of one object. The result is the number of bytes, or `-ENOENT`.
    pub(crate) fn read(&self, rq: &Request, mode: ReadMode, object: &ObjectRange, to: Span<'_>) -> Operation {
        self.pool.read_with(rq, mode, self.identity.names.name(object.object).as_c_str(), to, object.offset)
    }

    /// As [`DataObjects::read`], for no request. See [`PoolHandle::read_detached`].
    ///
    /// # Errors
    /// The library's.
    pub(crate) fn read_detached(
        &self,
        mode: ReadMode,
        object: &ObjectRange,
        buffer: Buffer,
        canceller: &Canceller,
        ended: impl FnOnce(Result<(Buffer, usize), Errno>) + Send + 'static,
    ) -> Result<(), Errno> {
        let (name, range) = (self.identity.names.name(object.object), (object.offset, as_len(object.length)));
        self.pool.read_detached(mode, name.as_c_str(), range, buffer, canceller, ended)
    }

    /// The XXH64 of an object, which its OSD computes; `None` if the object is empty.
    ///
    /// # Errors
    /// The librados error; `ENOENT` if the object is missing.
    pub(crate) async fn checksum(&self, rq: &Request, object: u64) -> Result<Option<u64>, Errno> {
        let name = self.identity.names.name(object);
        let replies = self.pool.ask(rq, name.as_c_str(), ReadOp::new()?.checksum()).await?;
        let checksum = replies.last().strip_prefix(&1_u32.to_le_bytes());
        Ok(checksum.and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes))
    }

    /// The name of an object, for another program that reads it.
    pub(crate) fn object_name(&self, object: u64) -> CString {
        self.identity.names.name(object).as_c_str().to_owned()
    }

    /// Starts to ask whether an object exists. The result is 0 or `-ENOENT`.
    pub(crate) fn stat(&self, rq: &Request, object: u64) -> Operation {
        self.pool.exists(rq, self.identity.names.name(object).as_c_str())
    }

    /// As [`DataObjects::stat`], from a replica.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) fn stat_at(&self, rq: &Request, replica: Replica, object: u64) -> Result<Operation, Errno> {
        self.pool.exists_at(rq, replica, self.identity.names.name(object).as_c_str())
    }

    /// Whether an object exists.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn exists(&self, rq: &Request, object: u64) -> Result<bool, Errno> {
        match Errno::check(self.stat(rq, object).await?) {
            Err(errno) if errno == Errno::ENOENT => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// The version of an object after the changes that this client has sent; `None` if the object is missing.
    /// Two equal versions have the same content. Source: RBD format document, section 21.4.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn version(&self, rq: &Request, object: u64) -> Result<Option<u64>, Errno> {
        let mut stat = match self.snapshot {
            None => self.pool.exists_in_order(rq, self.identity.names.name(object).as_c_str())?,
            Some(_) => self.stat(rq, object),
        };
        match (&mut stat).await.and_then(Errno::check) {
            Err(errno) if errno == Errno::ENOENT => Ok(None),
            found => found.map(|_| Some(stat.version())),
        }
    }

    /// Where an object is, for a look-up of its OSDs.
    pub(crate) fn address(&self, object: u64) -> Address {
        Address::new(&self.pool, self.identity.names.name(object).as_c_str().to_owned())
    }

    /// Asks whether an object exists, for no request. A thread of the library calls `ended`, unless this
    /// fails.
    ///
    /// # Errors
    /// The library's.
    pub(crate) fn exists_detached(
        &self,
        object: u64,
        canceller: &Canceller,
        ended: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) -> Result<(), Errno> {
        self.pool.ask_detached(
            self.identity.names.name(object).as_c_str(),
            ReadOp::new()?.assert_exists(),
            canceller,
            ended,
        )
    }

    /// Encrypts bytes in place that begin at `offset` in an object. Does nothing without encryption.
    ///
    /// # Errors
    /// `EINVAL` for a part of a sector; `ENOMEM`.
    pub(crate) fn encrypt(&self, object: u64, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        self.crypto.as_ref().map_or(Ok(()), |crypto| crypto.encrypt(self.layout(), object, offset, bytes))
    }

    /// The opposite of [`DataObjects::encrypt`].
    ///
    /// # Errors
    /// `EINVAL` for a part of a sector; `ENOMEM`.
    pub(crate) fn decrypt(&self, object: u64, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        self.crypto.as_ref().map_or(Ok(()), |crypto| crypto.decrypt(self.layout(), object, offset, bytes))
    }

    /// An encrypted copy of bytes that begin at `offset` in an object, with zeroes up to the end of their
    /// last sector. `None` without encryption.
    ///
    /// # Errors
    /// `EINVAL` for an offset within a sector; `ENOMEM`.
    pub(crate) fn encrypted(&self, object: u64, offset: u64, bytes: &[u8]) -> Result<Option<Vec<u8>>, Errno> {
        if self.crypto.is_none() {
            return Ok(None);
        }
        let (mut copy, length) = (Vec::new(), bytes.len().next_multiple_of(as_len(self.sector_size())));
        copy.try_reserve_exact(length).map_err(|_| Errno::ENOMEM)?;
        copy.extend_from_slice(bytes);
        copy.resize(length, 0);
        self.encrypt(object, offset, &mut copy)?;
        Ok(Some(copy))
    }
}
