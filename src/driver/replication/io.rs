// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Reads, writes and write-zeroes, and the length.
//!
//! Runs in coroutines, on any thread.

use super::machine::{DiskAccess, Mode};
use super::state::Replication;
use crate::errno::Errno;
use crate::host::block_on;
use crate::host::graph::Child;
use crate::host::qemu::Bs;
use crate::iov::GuestPart;
use crate::range::ByteRange;

/// Whether the block layer handles `ENOTSUP` from a change, by a fallback. Then the change doesn't count as
/// lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fallback {
    Yes,
    No,
}

impl Replication {
    /// Reads a range. A primary is write-only.
    ///
    /// # Errors
    /// The disk's; `EIO` on a primary, and on a secondary that was not started.
    #[inline]
    pub fn read(&self, to: GuestPart<'_>, range: ByteRange) -> Result<(), Errno> {
        if self.mode() == Mode::Primary || self.status.disk_access() == DiskAccess::Refused {
            return Err(Errno::EIO);
        }
        // DIVERGES: requests reach the disks as they are; the C driver widens them to whole sectors, which
        // needs a read that a primary refuses.
        // Test: `replication_changes_of_a_primary_reach_its_disk_only_while_it_runs`.
        self.file.read(to, range)
    }

    /// Writes a range.
    ///
    /// # Errors
    /// The disk's error; `EIO` if the replication is not running. A primary also records the error, as its
    /// secondary is out of sync then.
    #[inline]
    pub fn write(&self, from: GuestPart<'_>, range: ByteRange, flags: u32) -> Result<(), Errno> {
        self.change(range, Fallback::No, move |child, piece, skip| {
            child.write(from.after(skip), piece, flags)
        })
    }

    /// Writes zeroes.
    ///
    /// # Errors
    /// As for [`Replication::write`]; `ENOTSUP` if fast zeroes were requested and the disk has none.
    // DIVERGES: zeroes are passed on as zeroes; the C driver writes them as data.
    // Test: `replication_changes_of_a_primary_reach_its_disk_only_while_it_runs`.
    pub fn write_zeroes(&self, range: ByteRange, flags: u32) -> Result<(), Errno> {
        self.change(range, Fallback::Yes, move |child, piece, _| child.write_zeroes(piece, flags))
    }

    /// Makes what was written durable.
    ///
    /// # Errors
    /// The error of a disk. A primary also records the error, as writes that the secondary has acknowledged
    /// may be lost.
    // DIVERGES: a failed flush of a primary is remembered; the C driver only passes the error on, which the
    // quorum ignores. Test: `replication_flush_of_a_primary_that_fails_is_told_and_remembered`.
    pub fn flush(&self, bs: Bs) -> Result<(), Errno> {
        bs.flush_filter().inspect_err(|errno| self.lost_change(*errno))
    }

    /// The length in bytes.
    ///
    /// # Errors
    /// The disk's.
    pub fn length(&self) -> Result<i64, Errno> {
        self.file.length()
    }

    /// Applies a change to the disks that the stage selects. `change` gets a disk, a piece of the range, and
    /// the piece's offset in the range.
    #[inline]
    fn change(
        &self,
        range: ByteRange,
        fallback: Fallback,
        change: impl Fn(Child, ByteRange, usize) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let result = match self.status.begin_change() {
            DiskAccess::Allowed => change(self.file, range, 0),
            DiskAccess::Refused => return Err(self.refused()),
            DiskAccess::Split => self.change_pieces(self.file, range, change),
        };
        // DIVERGES: a change that a primary can't pass on fails; the C driver reports success. A quorum
        // counts that as a vote, so the guest may see success although no disk has the change.
        // Test: `replication_change_of_a_primary_that_fails_is_told_and_remembered`.
        result.inspect_err(|errno| {
            if (*errno, fallback) != (Errno::ENOTSUP, Fallback::Yes) {
                self.lost_change(*errno);
            }
        })
    }

    /// Records a change that the stage doesn't allow as lost, and returns its errno.
    #[cold]
    fn refused(&self) -> Errno {
        self.lost_change(Errno::EIO);
        Errno::EIO
    }

    /// Records a failed change. On a primary, `get_error` then reports that the secondary is out of sync.
    #[cold]
    fn lost_change(&self, errno: Errno) {
        self.status.step(|now| now.lost_change(errno));
    }

    /// Applies a change after a failed failover. Pieces that are allocated in the active or the hidden disk
    /// go to the active disk, all others to the secondary disk.
    ///
    /// Changes are serialised. A change of the active disk may copy the surrounding data into that disk,
    /// which would hide a concurrent write to the secondary disk.
    // DIVERGES: in the C driver such changes run beside one another, and an acknowledged write can be lost.
    // Test: `writes_beside_one_another_after_a_failed_failover_are_all_kept`.
    #[cold]
    fn change_pieces(
        &self,
        file: Child,
        range: ByteRange,
        change: impl Fn(Child, ByteRange, usize) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let secondary = self.held().secondary.ok_or(Errno::EIO)?;
        let _alone = block_on(async |rq| self.splitting.write(rq).await).unwrap_or(Err(Errno::EIO))?;
        let mut rest = range;
        while !rest.is_empty() {
            let (is_above, reach) = file.allocated_above(secondary, rest)?;
            if !(1..=rest.bytes()).contains(&reach) {
                return Err(Errno::EIO);
            }
            let skip = rest.offset().saturating_sub(range.offset());
            let piece = ByteRange::new(rest.offset(), reach)?;
            change(
                if is_above { file } else { secondary },
                piece,
                usize::try_from(skip).map_err(|_| Errno::EINVAL)?,
            )?;
            rest = ByteRange::new(piece.end(), rest.bytes().saturating_sub(reach))?;
        }
        Ok(())
    }
}
