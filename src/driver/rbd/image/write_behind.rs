// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Writes that are acknowledged as soon as their bytes are copied. Runs in coroutines, on any thread.

use std::cell::Cell;

use super::dirty::Taken;
use super::Image;
use crate::driver::rbd::error::Error;
use crate::errno::Errno;
use crate::host::Request;
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// A write of so many bytes is only copied while the cluster has little to do. Otherwise the copy costs more than it gains.
pub(super) const LARGE: i64 = 1 << 20;

impl Image {
    /// Chooses whether writes may be acknowledged before they are durable. Nothing is dirty, and no write is in flight.
    pub(crate) fn use_cache(&self, is_wanted: bool) {
        self.cache.want(is_wanted);
    }

    /// Whether a write may be acknowledged before it is durable. Those of bytes that an early write has may not. Of an encrypted image only
    /// whole sectors may: a part of one can't be encrypted without the rest.
    fn may_cache(&self, range: ByteRange) -> bool {
        self.cache.is_active()
            && (range.bytes() < LARGE || self.cache.has_room_for_large(range.len()))
            && self.sector_to_share(range).is_none()
            && !self.cache.early.overlaps(self.data.identity.layout.objects(range))
    }

    /// See `Rbd::write_behind`.
    pub(crate) fn write_behind(&self, iov: &GuestIov<'_>, range: ByteRange) -> bool {
        if self.write_early(iov, range) {
            return true;
        }
        if !self.may_cache(range) || iov.bytes() != range.len() {
            return false;
        }
        let Some(_context) = self.try_enter() else { return false };
        range.end() <= self.size() && self.take(iov, range).is_ok_and(Taken::is_yes)
    }

    /// Copies the bytes of a write. The caller has the write context, so the lock is this client's, and the size can't change.
    ///
    /// # Errors
    /// `ENOMEM`; then a part of the bytes may be dirty.
    fn take(&self, iov: &GuestIov<'_>, range: ByteRange) -> Result<Taken, Errno> {
        let copy = |from, to: &mut [u8]| iov.copy_to(from, to);
        let taken = self.cache.take(self.pieces(range), copy)?;
        // A write without room may be written through. The next ones should find some.
        if taken == Taken::YesAndEnough || !taken.is_yes() && !self.cache.dirty.has_failed() {
            self.ask_for_room();
        }
        self.write_back_later();
        Ok(taken)
    }

    /// As [`Image::write_behind`], for a write that may have to wait for the lock, or for room. False if it has to be written now.
    ///
    /// # Errors
    /// Why nothing can be written.
    pub(super) async fn write_behind_in_turn(
        &self,
        rq: &Request,
        iov: &GuestIov<'_>,
        range: ByteRange,
    ) -> Result<bool, Error> {
        if !self.may_cache(range) {
            return Ok(false);
        }
        let has_taken = Cell::new(true);
        let attempt = async || loop {
            let context = self.enter_until(rq, range.end()).await?;
            match self.take(iov, range) {
                Ok(Taken::No) => {}
                taken => {
                    has_taken.set(taken.is_ok_and(Taken::is_yes));
                    return Ok(());
                }
            }
            drop(context);
            if self.cache.dirty.has_failed() {
                // Written now, it only waits for its own objects.
                has_taken.set(false);
                return Ok(());
            }
            let room = self.cache.dirty.wait_for_room(rq);
            self.ask_for_room();
            Errno::check(room.await?)?;
        };
        self.with_lock(rq, attempt).await?;
        Ok(has_taken.get())
    }
}
