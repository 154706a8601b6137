// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Keeps the buffers of extents that have been written, for the next extents. No I/O.
//!
//! The system has to find and to clear each page of new memory. For large writes that takes longer than
//! copying their bytes.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::errno::Errno;
use crate::host::Mutex;

/// Smaller buffers are not worth keeping.
const MIN_KEPT: usize = 32 << 10;

/// Unused buffers.
#[derive(Debug, Default)]
pub(crate) struct BufferPool {
    buffers: Mutex<Vec<Vec<u8>>>,
    /// The capacity of all buffers in bytes. Changed under the mutex.
    bytes: AtomicUsize,
}

impl BufferPool {
    /// A buffer of `length` bytes, with arbitrary content, and a capacity of at least `room` bytes.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub(crate) fn take(&self, length: usize, room: usize) -> Result<Vec<u8>, Errno> {
        let room = room.max(length);
        // A much larger buffer would waste memory.
        let fits = |buffer: &Vec<u8>| (room..=room.saturating_mul(2)).contains(&buffer.capacity());
        let found = if room < MIN_KEPT {
            None
        } else {
            let mut buffers = self.buffers.lock();
            let index = buffers.iter().rposition(fits);
            index.map(|index| buffers.swap_remove(index)).inspect(|found| self.subtract(found))
        };
        let mut buffer = found.unwrap_or_default();
        buffer.try_reserve_exact(room.saturating_sub(buffer.len())).map_err(|_| Errno::ENOMEM)?;
        buffer.resize(length, 0);
        Ok(buffer)
    }

    fn subtract(&self, buffer: &Vec<u8>) {
        self.bytes.fetch_sub(buffer.capacity(), Ordering::Relaxed);
    }

    /// Keeps buffers, but not more than `limit` bytes.
    pub(crate) fn keep(&self, new: impl Iterator<Item = Vec<u8>>, limit: usize) {
        let mut buffers = self.buffers.lock();
        for buffer in new.filter(|buffer| buffer.capacity() >= MIN_KEPT) {
            if buffers.try_reserve(1).is_ok() {
                self.bytes.fetch_add(buffer.capacity(), Ordering::Relaxed);
                buffers.push(buffer);
            }
        }
        drop(buffers);
        self.trim(limit);
    }

    /// Frees buffers until at most `limit` bytes are left.
    pub(crate) fn trim(&self, limit: usize) {
        if self.bytes.load(Ordering::Relaxed) <= limit {
            return;
        }
        let mut surplus = Vec::new();
        let mut buffers = self.buffers.lock();
        while self.bytes.load(Ordering::Relaxed) > limit {
            let Some(buffer) = buffers.pop() else { break };
            self.subtract(&buffer);
            surplus.push(buffer);
        }
        drop(buffers);
        // Freeing takes time, so it happens outside of the mutex.
        drop(surplus);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_used_again_if_they_are_large_enough_and_not_much_larger() {
        let pool = BufferPool::default();
        let buffer = pool.take(MIN_KEPT, 4 * MIN_KEPT).unwrap();
        let place = buffer.as_ptr();
        pool.keep([buffer].into_iter(), usize::MAX);
        for length in [MIN_KEPT, 5 * MIN_KEPT] {
            let other = pool.take(length, 0).unwrap();
            assert_ne!(other.as_ptr(), place);
        }
        let again = pool.take(3 * MIN_KEPT, 0).unwrap();
        assert_eq!((again.as_ptr(), again.len()), (place, 3 * MIN_KEPT));
    }

    #[test]
    fn no_more_is_kept_than_allowed() {
        let pool = BufferPool::default();
        let buffers = || (0..3).map(|_| vec![0; MIN_KEPT]);
        pool.keep(buffers(), 2 * MIN_KEPT);
        assert_eq!(pool.buffers.lock().len(), 2);
        drop(pool.take(MIN_KEPT, 0).unwrap());
        pool.keep(buffers(), 3 * MIN_KEPT);
        assert_eq!(pool.buffers.lock().len(), 3);
        pool.trim(MIN_KEPT);
        assert_eq!(pool.buffers.lock().len(), 1);
        pool.trim(0);
        assert!(pool.buffers.lock().is_empty());
    }
}
