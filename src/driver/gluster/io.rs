// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads, writes, write-zeroes, discards and flushes. Runs in coroutines, on any thread.

use std::sync::atomic::Ordering;

use super::copies::Kind;
use super::error::Error;
use super::ledger::{Actor, Step};
use super::state::Gluster;
use crate::backend::gfapi::File;
use crate::errno::Errno;
use crate::host::Request;
use crate::iov::GuestIov;
use crate::range::ByteRange;

/// Up to this many bytes of zeroes may be written as data.
const FEW_ZEROES: i64 = 64 << 10;
/// How often a read may meet a false end of the file.
const REFRESHES: u8 = 8;

impl Gluster {
    /// Reads a range. Bytes beyond the end of the file read as zeroes.
    ///
    /// # Errors
    /// The server's; `ENOMEDIUM` once the node has ended.
    pub async fn read(&self, rq: &Request, iov: &GuestIov<'_>, range: ByteRange) -> Result<(), Error> {
        self.check_usable()?;
        range.check_memory(iov.bytes())?;
        let _reading = self.writer.ahead().begin_read(range);
        self.writer.read(rq, async || self.read_once(rq, iov, range).await).await
    }

    async fn read_once(&self, rq: &Request, iov: &GuestIov<'_>, range: ByteRange) -> Result<(), Error> {
        if self.writer.ahead().read(rq, || self.writer.ledger(), iov, range).await {
            return Ok(());
        }
        let (mut rest, mut refreshes) = (range, 0..REFRESHES);
        // DIVERGES: a short read goes on, and the end of the file is zero-padded. The C driver fails the last
        // partial sector and takes a read of nothing for a success that leaves old data in the buffer.
        // Test: `odd_size_is_read_to_the_last_byte_and_padded_with_zeroes`.
        while !rest.is_empty() {
            let skip = range.len().saturating_sub(rest.len());
            let done = checked(self.file.preadv(rq, iov, skip, rest.offset()).await?, rest)?;
            rest = rest.advance(done);
            // With O_DIRECT an unaligned short read means the end of the file, and the rest of that block
            // can't be read.
            if done == 0 || (self.access.direct && !self.is_aligned(rest.offset())) {
                if self.writer.is_false_end(rq, rest.offset()).await? {
                    refreshes.next().ok_or(Errno::EIO)?;
                    continue;
                }
                iov.zero_from(range.len().saturating_sub(rest.len()));
                break;
            }
        }
        Ok(())
    }

    /// Writes a range; with `fua` it is durable when this returns.
    ///
    /// # Errors
    /// The server's; `ENOMEDIUM` once the node has ended.
    pub async fn write(
        &self,
        rq: &Request,
        iov: &GuestIov<'_>,
        range: ByteRange,
        fua: bool,
    ) -> Result<(), Error> {
        self.check_usable()?;
        range.check_memory(iov.bytes())?;
        if range.is_empty() {
            return Ok(());
        }
        self.writer.change(rq, Kind::Data, range, Some(iov), self.record_fua(fua)).await
    }

    /// Writes zeroes; with `fua` they are durable when this returns. With `may_unmap` they need no space.
    ///
    /// # Errors
    /// The server's; `ENOMEDIUM` once the node has ended. `ENOTSUP` if a brick can't write
    /// zeroes, or if a write is faster: the block layer then writes a buffer.
    pub async fn write_zeroes(
        &self,
        rq: &Request,
        range: ByteRange,
        fua: bool,
        may_unmap: bool,
    ) -> Result<(), Error> {
        self.check_usable()?;
        if range.is_empty() {
            return Ok(());
        }
        self.zero_requests.fetch_add(1, Ordering::Relaxed);
        let result = if range.bytes() <= FEW_ZEROES && self.is_data_faster(rq).await {
            Err(Errno::ENOTSUP.into())
        } else {
            // DIVERGES: the C driver allocates all zeroes. Test: `zeroes_that_may_unmap_are_a_discard`.
            let is_hole = may_unmap && range.end() <= self.file.known_length();
            let kind = if is_hole { Kind::Hole } else { Kind::Zeroes };
            self.writer.change(rq, kind, range, None, self.record_fua(fua)).await
        };
        self.zero_requests.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// Whether a request for few zeroes should write them as data. The client acknowledges a write at once.
    /// But concurrent requests hide the wait for a zerofill, which is less work for the bricks.
    // DIVERGES: the C driver always sends a zerofill. Test: `few_zeroes_are_written_as_data`.
    async fn is_data_faster(&self, rq: &Request) -> bool {
        let is_alone = || self.zero_requests.load(Ordering::Relaxed) == 1;
        if !File::has_concurrent_zerofills() {
            return true;
        }
        if is_alone() {
            // Requests that have arrived together begin meanwhile.
            rq.yield_now().await;
        }
        is_alone()
    }

    /// Deallocates a range, which then reads as zeroes. With `O_DIRECT`, parts of a sector stay as they are.
    ///
    /// # Errors
    /// The server's; `ENOMEDIUM` once the node has ended.
    pub async fn discard(&self, rq: &Request, range: ByteRange) -> Result<(), Error> {
        self.check_usable()?;
        // DIVERGES: the C driver zeroes parts of sectors too. Here they would cut a copy in a place where the
        // bricks can't read it back. Test: `direct_node_recovers_after_a_discard_that_ends_in_a_sector`.
        let range = if self.access.direct { range.shrink_to(self.alignment.into()) } else { range };
        if range.is_empty() {
            return Ok(());
        }
        let is_durable = self.is_write_through.load(Ordering::Relaxed);
        self.writer.change(rq, Kind::Discard, range, None, is_durable).await
    }

    /// Records whether a write has the flag FUA, and returns whether the flag applies: `cache.no-flush`
    /// overrides it.
    /// QEMU 7.2 leaves this to the driver, and so do later versions for writes of zeroes.
    fn record_fua(&self, fua: bool) -> bool {
        let fua = fua && !self.access.no_flush;
        self.is_write_through.store(fua, Ordering::Relaxed);
        fua
    }

    /// Makes everything that was acknowledged durable.
    ///
    /// If acknowledged changes are lost and can't be sent again, or another writer has taken the image, the
    /// node ends: it fails all later flushes and other requests. Any other failure concerns only this flush.
    ///
    /// # Errors
    /// The server's. Once the node has ended, always the error that has ended it. `ENOMEM` if
    /// memory ran out before libgfapi was called; then nothing is lost.
    pub async fn flush(&self, rq: &Request, name: impl FnOnce() -> String) -> Result<(), Error> {
        // DIVERGES: the C driver takes the node away after a failed fsync, so later flushes succeed, and it
        // closes the file under requests in flight. Here the file stays open until the node is closed, when
        // nothing is in flight any more. Test: `flush_after_a_failed_fsync_never_succeeds`.
        self.writer.flush(rq).await.map_err(|errno| {
            self.report_loss(name, "fsync of");
            errno.into()
        })
    }

    /// Fails if the node has ended. Does not contact a server.
    ///
    /// # Errors
    /// The error that has ended it.
    // DIVERGES: QEMU leaves out the flushes of a node with cache.no-flush, and flushes with no write since
    // the previous flush. QEMU calls this function first, so even those flushes fail after a loss. With the C
    // driver they succeed. Test: `after_a_reopen_that_has_lost_writes_the_question_before_a_flush_fails_too`.
    pub fn check_writes(&self, name: impl FnOnce() -> String) -> Result<(), Error> {
        let Step::Fail(errno) = self.writer.ledger().step(Actor::Flush) else { return Ok(()) };
        self.report_loss(name, "writing back");
        Err(errno.into())
    }
}

/// Checks the byte count of a transfer: `EIO` if the library reports more bytes than were requested.
fn checked(done: i64, rest: ByteRange) -> Result<i64, Error> {
    if done > rest.bytes() {
        return Err(Errno::EIO.into());
    }
    Ok(done)
}
