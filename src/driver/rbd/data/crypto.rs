// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The ciphers of an image and of its parents. Source: RBD format document, section 22.6.

use std::sync::Arc;

use crate::backend::crypto::Cipher;
use crate::driver::rbd::format::striping::Layout;
use crate::errno::Errno;
use crate::invariant::OrBroken;
use crate::range::as_u64;

/// The cipher of each image in a chain. The open finds them once, as the driver keeps no passphrase.
#[derive(Debug, Default)]
pub(crate) struct ChainCrypto {
    /// `None` if the driver decrypts nothing.
    pub(crate) own: Option<Arc<Crypto>>,
    /// The direct parent first; `None` for a plain parent.
    pub(crate) parents: Vec<Option<Arc<Crypto>>>,
}

impl ChainCrypto {
    /// The cipher of a generation: 0 for the image, 1 for its parent, and so on. A migration gives an image
    /// another id, but neither another generation nor another key.
    ///
    /// # Errors
    /// `ENOKEY` for a generation that the chain did not have at the open.
    pub(crate) fn of(&self, generation: usize) -> Result<Option<Arc<Crypto>>, Errno> {
        match generation.checked_sub(1).filter(|_| self.own.is_some()) {
            None => Ok(self.own.clone()),
            Some(index) => self.parents.get(index).cloned().ok_or(Errno::from_code(libc::ENOKEY)),
        }
    }
}

/// The encryption of one image.
#[derive(Debug)]
pub(crate) struct Crypto {
    /// The length of the LUKS header in bytes; a multiple of the size of an object set.
    pub(crate) data_offset: i64,
    pub(crate) cipher: Cipher,
    /// See [`key_id`](crate::driver::rbd::format::encryption::key_id).
    pub(crate) key_id: Vec<u8>,
}

impl Crypto {
    /// The size of a sector in bytes: a power of two that divides the stripe unit.
    pub(crate) fn sector_size(&self) -> usize {
        self.cipher.sector_size()
    }

    /// Encrypts bytes that begin at `offset` in an object.
    ///
    /// # Errors
    /// `EINVAL` unless they are whole sectors; `ENOMEM`.
    pub(super) fn encrypt(
        &self,
        layout: Layout,
        object: u64,
        offset: u64,
        bytes: &mut [u8],
    ) -> Result<(), Errno> {
        self.each_run(layout, object, offset, bytes, |at, run| self.cipher.encrypt(at, run))
    }

    /// Decrypts bytes that begin at `offset` in an object. Sectors that were never written are zeroes, and
    /// stay so: the cipher practically never gives a sector of zeroes.
    ///
    /// # Errors
    /// As [`Crypto::encrypt`].
    // DIVERGES: librbd decrypts such sectors, too, and reads garbage. This driver reads zeroes.
    // Test: `sectors_that_were_never_written_are_zeroes`.
    pub(super) fn decrypt(
        &self,
        layout: Layout,
        object: u64,
        offset: u64,
        bytes: &mut [u8],
    ) -> Result<(), Errno> {
        let size = self.sector_size();
        self.each_run(layout, object, offset, bytes, |at, run| {
            let (mut at, mut rest) = (at, run);
            while !rest.is_empty() {
                let is_hole = |sector: &&[u8]| sector.iter().all(|byte| *byte == 0);
                let holes = rest.chunks(size).take_while(is_hole).map(<[u8]>::len).sum();
                let (skipped, others) = rest.split_at_mut_checked(holes).or_broken()?;
                let written =
                    others.chunks(size).take_while(|sector| !is_hole(sector)).map(<[u8]>::len).sum();
                let (now, later) = others.split_at_mut_checked(written).or_broken()?;
                at = at.saturating_add(as_u64(skipped.len()));
                self.cipher.decrypt(at, now)?;
                at = at.saturating_add(as_u64(now.len()));
                rest = later;
            }
            Ok(())
        })
    }

    /// Calls `run` for each piece of `bytes` that is contiguous in the image, with its offset behind the LUKS
    /// header.
    fn each_run(
        &self,
        layout: Layout,
        object: u64,
        offset: u64,
        bytes: &mut [u8],
        mut run: impl FnMut(u64, &mut [u8]) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let mut rest = bytes;
        for range in layout.image_ranges(object, offset, as_u64(rest.len())) {
            let at =
                u64::try_from(range.offset().saturating_sub(self.data_offset)).map_err(|_| Errno::EINVAL)?;
            let (now, later) = rest.split_at_mut_checked(range.len()).or_broken()?;
            run(at, now)?;
            rest = later;
        }
        if rest.is_empty() { Ok(()) } else { Err(Errno::EINVAL) }
    }
}

#[cfg(luks)]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::crypto::Secret;

    /// Encryption of objects of 64 KiB, two of which share stripes of 4 KiB.
    fn crypto() -> (Crypto, Layout) {
        let cipher = Cipher::new(&Secret::new((0..64).collect()), 512).unwrap();
        (Crypto { data_offset: 4 << 20, cipher, key_id: Vec::new() }, Layout::striped(16, 4096, 2).unwrap())
    }

    #[test]
    fn sectors_that_were_never_written_are_zeroes() {
        let (crypto, layout) = crypto();
        let first = u64::try_from(crypto.data_offset).unwrap() >> 16;
        let plain = [vec![0; 512], vec![7; 4096], vec![0; 1024], vec![9; 2560]].concat();
        let mut bytes = plain.clone();
        crypto.encrypt(layout, first, 4096, &mut bytes).unwrap();
        assert!(bytes[..512].iter().any(|byte| *byte != 0), "zeroes are encrypted, too");
        // Two sectors are lost.
        bytes[4608..5632].fill(0);
        crypto.decrypt(layout, first, 4096, &mut bytes).unwrap();
        assert!(bytes == plain);
        // The second stripe of the first object is the third one of the image.
        let mut stripe = vec![7; 4096];
        crypto.cipher.encrypt(8192, &mut stripe).unwrap();
        let mut same = vec![7; 4096];
        crypto.encrypt(layout, first, 4096, &mut same).unwrap();
        assert!(same == stripe);
        assert_eq!(crypto.decrypt(layout, first, 0, &mut [1; 100]), Err(Errno::EINVAL));
        assert_eq!(crypto.encrypt(layout, 0, 0, &mut [1; 512]), Err(Errno::EINVAL), "within the header");
    }
}
