// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Bounded memory for copies of guest data that outlive their request.
//!
//! The copies lie one after the other in large blocks, so a copy costs no allocation. A block is used again
//! when its last copy is dropped.

use std::sync::Arc;

use super::memory::Memory;
use crate::errno::Errno;
use crate::iov::GuestIov;

/// Blocks of memory, and the place of the next extent.
///
/// # Invariants
/// No extent reaches beyond `used` in the block `current`. `used` is only lowered, and `current` only
/// changed, for a block without extents.
#[derive(Debug)]
pub struct Arena {
    blocks: Vec<Arc<Block>>,
    max_blocks: usize,
    current: usize,
    used: usize,
}

/// Extents share the block. A [`Pin`] shares only the memory, which the block then replaces.
#[derive(Debug, Default)]
struct Block(Arc<Memory>);

/// Bytes of an arena that don't change. The default has no bytes, and belongs to no arena.
#[derive(Debug, Clone, Default)]
pub struct Extent {
    block: Arc<Block>,
    at: usize,
    bytes: usize,
}

/// An extent that nobody else has seen yet.
#[derive(Debug)]
pub struct Vacant(Extent);

/// Keeps the bytes of an extent valid and unchanged, outside of the arena's limit.
#[derive(Debug)]
pub(super) struct Pin(#[expect(dead_code, reason = "a guard")] Arc<Memory>);

impl Arena {
    /// The size of the largest extent.
    pub const BLOCK: usize = 4 << 20;
    /// Each extent is aligned to this many bytes, as direct I/O needs it, and takes at least as many.
    pub const PAGE: usize = 4096;

    /// An arena of up to `limit` bytes, which has no memory yet.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { blocks: Vec::new(), max_blocks: limit / Self::BLOCK, current: 0, used: 0 }
    }

    /// Changes the limit. Memory beyond a lower one stays until [`Arena::trim`].
    pub fn set_limit(&mut self, limit: usize) {
        self.max_blocks = limit / Self::BLOCK;
    }

    /// How much of the limit an extent of `bytes` bytes takes.
    #[inline]
    #[must_use]
    pub fn footprint(bytes: usize) -> usize {
        bytes.max(1).next_multiple_of(Self::PAGE)
    }

    /// Takes `bytes` bytes; `None` until other extents are dropped.
    ///
    /// # Errors
    /// `ENOMEM`; `EINVAL` for more than [`Arena::BLOCK`].
    #[inline]
    pub fn take(&mut self, bytes: usize) -> Result<Option<Vacant>, Errno> {
        if bytes > Self::BLOCK {
            return Err(Errno::EINVAL);
        }
        // A block that is free starts again, as its beginning is in the CPU's cache.
        let goes_on = self.blocks.get_mut(self.current).is_some_and(|block| !is_free(block));
        if !(goes_on && self.used.saturating_add(bytes.max(1)) <= Self::BLOCK || self.begin_block()?) {
            return Ok(None);
        }
        let at = self.used;
        self.used = at.saturating_add(Self::footprint(bytes));
        Ok(self.blocks.get(self.current).map(|block| Vacant(Extent { block: Arc::clone(block), at, bytes })))
    }

    /// Makes the first free block the current one. Returns whether there is one.
    fn begin_block(&mut self) -> Result<bool, Errno> {
        if self.blocks.len() < self.max_blocks && !self.blocks.iter_mut().any(is_free) {
            self.blocks.push(Arc::default());
        }
        let free =
            self.blocks.iter_mut().enumerate().find_map(|(at, block)| Some((at, Arc::get_mut(block)?)));
        let Some((index, Block(memory))) = free else { return Ok(false) };
        if Arc::get_mut(memory).is_none_or(|memory| memory.bytes() == 0) {
            *memory = Arc::new(Memory::new(Self::BLOCK)?);
            // A node that writes little uses only the beginning of the first block.
            if index > 0 {
                memory.prefer_huge_pages();
            }
        }
        // INVARIANT: the block has no extent.
        (self.current, self.used) = (index, 0);
        Ok(true)
    }

    /// Whether an extent of any size can be taken.
    pub fn has_room(&mut self) -> bool {
        self.blocks.len() < self.max_blocks || self.blocks.iter_mut().any(is_free)
    }

    /// Whether the arena has no memory.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Returns the memory to the kernel, if there is no extent.
    pub fn trim(&mut self) {
        if self.blocks.iter_mut().all(is_free) {
            self.blocks.clear();
        }
    }
}

#[inline]
fn is_free(block: &mut Arc<Block>) -> bool {
    Arc::get_mut(block).is_some()
}

impl Vacant {
    /// Fills the extent with the guest's bytes from byte `at` on. Without a `source` its content is
    /// arbitrary.
    ///
    /// # Errors
    /// `EIO` if the guest's memory ends first.
    #[inline]
    #[track_caller]
    pub fn fill(self, source: Option<(&GuestIov<'_>, usize)>) -> Result<Extent, Errno> {
        if let Some((iov, at)) = source {
            // SAFETY: the extent lies within its block. No other extent overlaps it (invariant of `Arena`),
            // and it has no clone yet.
            unsafe { iov.copy_out(at, self.0.as_ptr(), self.0.bytes) }?;
        }
        Ok(self.0)
    }
}

impl Extent {
    /// The extent without its first `bytes` bytes.
    #[must_use]
    pub fn after(&self, bytes: usize) -> Self {
        let skipped = bytes.min(self.bytes);
        Self {
            block: Arc::clone(&self.block),
            at: self.at.saturating_add(skipped),
            bytes: self.bytes.saturating_sub(skipped),
        }
    }

    /// The bytes.
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: the extent lies within its block, whose memory is initialised. It doesn't change any more.
        unsafe { &*std::ptr::slice_from_raw_parts(self.as_ptr(), self.bytes) }
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub(super) fn as_ptr(&self) -> *mut u8 {
        self.block.0.base().as_ptr().wrapping_add(self.at)
    }

    pub(super) fn pin(&self) -> Pin {
        Pin(Arc::clone(&self.block.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(arena: &mut Arena, bytes: usize) -> Option<Extent> {
        arena.take(bytes).unwrap().map(|vacant| vacant.fill(None).unwrap())
    }

    #[test]
    fn extents_follow_one_another_in_whole_pages() {
        let mut arena = Arena::new(Arena::BLOCK);
        let extents = [0, 1, 4097, 512].map(|bytes| take(&mut arena, bytes).unwrap());
        assert_eq!(extents.map(|extent| extent.at), [0, 4096, 8192, 16384]);
    }

    #[test]
    fn full_arena_has_room_again_when_all_extents_of_a_block_are_dropped() {
        let mut arena = Arena::new(2 * Arena::BLOCK);
        let [first, second, _third, _fourth] = [(); 4].map(|()| take(&mut arena, Arena::BLOCK / 2).unwrap());
        let address = first.as_ptr();
        drop(first);
        assert!(take(&mut arena, 0).is_none() && !arena.has_room());
        drop(second);
        assert!(arena.has_room());
        assert_eq!(take(&mut arena, Arena::BLOCK).unwrap().as_ptr(), address);
    }

    #[test]
    fn pinned_memory_is_replaced_and_not_used_again() {
        let mut arena = Arena::new(Arena::BLOCK);
        let extent = take(&mut arena, 512).unwrap();
        let (address, _pin) = (extent.as_ptr(), extent.pin());
        drop(extent);
        assert_ne!(take(&mut arena, 512).unwrap().as_ptr(), address);
    }

    #[test]
    fn trim_waits_for_the_last_extent() {
        let mut arena = Arena::new(Arena::BLOCK);
        let extent = take(&mut arena, 512);
        arena.trim();
        assert!(!arena.is_empty());
        drop(extent);
        arena.trim();
        assert!(arena.is_empty() && take(&mut arena, 512).is_some());
    }
}
