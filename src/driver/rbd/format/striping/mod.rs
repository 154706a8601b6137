// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Where the bytes of an image are: from a range of the image to ranges of objects and back.
//!
//! An image is cut into blocks of the stripe unit. A stripe is one block in each of `stripe_count` objects;
//! when these objects are full, the next set of objects follows. Without striping a block is an object, and a
//! set is one object. Nothing here allocates or panics. Source: RBD format document, sections 4.4 and 10.

mod objects;

use std::num::NonZeroU64;
use std::ops::Range;

pub use objects::{ObjectRange, Objects, Piece, Pieces};

use crate::errno::{Errno, ToErrno};
use crate::range::{ByteRange, Exact};

/// The largest order that exists: objects of 32 MiB.
pub const MAX_ORDER: u8 = 25;
/// The smallest order that a new image can have: objects of 4 KiB.
pub const MIN_NEW_ORDER: u8 = 12;
/// The smallest stripe unit that a new image can have, in bytes.
pub const MIN_NEW_STRIPE_UNIT: u64 = 512;
/// The default order of a new image: objects of 4 MiB.
pub const DEFAULT_ORDER: u8 = 22;

/// What is wrong with a layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// Objects larger than any client can read.
    #[error("the image has objects of 2^{0} bytes, more than 2^{MAX_ORDER}")]
    Order(u8),
    /// A stripe unit that doesn't divide the object size, a stripe count of 0, or an object set whose size
    /// overflows.
    #[error(
        "the image has an impossible striping pattern: unit {unit}, count {count}, objects of 2^{order} bytes"
    )]
    Stripes {
        /// The stripe unit in bytes.
        unit: u64,
        /// The objects in a set.
        count: u64,
        /// The size of the objects.
        order: u8,
    },
    /// Objects or a stripe unit that a new image can't have.
    #[error(
        "a new image needs objects of at least 2^{MIN_NEW_ORDER} bytes and a stripe unit of at least \
         {MIN_NEW_STRIPE_UNIT}"
    )]
    BelowCreateMinimum,
    /// Objects or stripe units that librbd never makes. A request would need time and memory for each of
    /// them.
    #[error("the image has objects of 2^{order} bytes and a stripe unit of {unit}, which is too small")]
    BelowOpenMinimum {
        /// The stripe unit in bytes.
        unit: u64,
        /// The size of the objects.
        order: u8,
    },
    /// Stripes that spread a sector over many objects. A request would need an operation for each of them.
    #[error("the image has a stripe unit of {unit}, which is too small for a stripe count of {count}")]
    Scattered {
        /// The stripe unit in bytes.
        unit: u64,
        /// The objects in a set.
        count: u64,
    },
    /// A size that no image can have.
    #[error("the image size {0} is too large")]
    Size(u64),
}

impl ToErrno for LayoutError {
    fn errno(&self) -> Errno {
        match self {
            Self::Order(_)
            | Self::Stripes { .. }
            | Self::BelowCreateMinimum
            | Self::BelowOpenMinimum { .. }
            | Self::Scattered { .. } => Errno::EINVAL,
            Self::Size(_) => Errno::EFBIG,
        }
    }
}

/// A size that an image can have, in bytes.
///
/// # Errors
/// If the size does not fit in an `i64`.
pub fn check_size(size: u64) -> Result<i64, LayoutError> {
    i64::try_from(size).map_err(|_| LayoutError::Size(size))
}

/// How an image is laid out over objects.
///
/// # Invariants
/// `order <= MAX_ORDER`, `unit_shift <= order`, and the bytes of a set of objects fit in an `i64`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    order: u8,
    unit_shift: u8,
    count: NonZeroU64,
}

impl Layout {
    /// One block per object; an object has `1 << order` bytes.
    ///
    /// # Errors
    /// If the objects are too large.
    pub fn plain(order: u8) -> Result<Self, LayoutError> {
        if order > MAX_ORDER {
            return Err(LayoutError::Order(order));
        }
        // INVARIANT: the order was just checked, and a set is one object.
        Ok(Self { order, unit_shift: order, count: NonZeroU64::MIN })
    }

    /// Blocks of `unit` bytes over sets of `count` objects.
    ///
    /// # Errors
    /// If the objects are too large, or the pattern makes no sense.
    pub fn striped(order: u8, unit: u64, count: u64) -> Result<Self, LayoutError> {
        let plain = Self::plain(order)?;
        let invalid = LayoutError::Stripes { unit, count, order };
        // The object size is a power of two, so what divides it is one, too.
        let divides = unit.is_power_of_two() && unit <= plain.object_size();
        let set = plain.object_size().checked_mul(count).and_then(|bytes| i64::try_from(bytes).ok());
        let unit_shift = u8::try_from(unit.trailing_zeros()).ok();
        match (unit_shift, NonZeroU64::new(count)) {
            // INVARIANT: the unit is at most an object, and the bytes of a set were just counted.
            (Some(unit_shift), Some(count)) if divides && set.is_some() => {
                Ok(Self { order, unit_shift, count })
            }
            _ => Err(invalid),
        }
    }

    /// The layout of a new image. A `unit` and `count` of 0 stand for no striping, and so does one
    /// object-sized block per stripe.
    ///
    /// # Errors
    /// If no new image can have it.
    pub fn for_create(order: u8, unit: u64, count: u64) -> Result<Self, LayoutError> {
        let layout =
            if unit == 0 && count == 0 { Self::plain(order)? } else { Self::striped(order, unit, count)? };
        if layout.order < MIN_NEW_ORDER || layout.stripe_unit() < MIN_NEW_STRIPE_UNIT {
            return Err(LayoutError::BelowCreateMinimum);
        }
        Ok(layout)
    }

    /// Checks the layout of an image that exists. Before Ceph 16, librbd took a stripe unit below
    /// [`MIN_NEW_STRIPE_UNIT`]. So only the number of units in an object is limited, to the most that a new
    /// image can have; and the number of objects that share a sector, to the most that the first limit allows
    /// with objects of the default size.
    ///
    /// # Errors
    /// If the objects or the units are too small.
    // DIVERGES: layouts with tiny pieces are refused. One request would take an operation for every few
    // bytes. librbd opens such an image. Test: `rbd_layout_with_tiny_pieces_is_refused`.
    pub fn for_open(self) -> Result<Self, LayoutError> {
        const MAX_UNITS: u64 = (1 << MAX_ORDER) / MIN_NEW_STRIPE_UNIT;
        const MAX_OBJECTS_OF_SECTOR: u64 = 1 << (MAX_ORDER - DEFAULT_ORDER);
        if self.order < MIN_NEW_ORDER || self.object_size() >> self.unit_shift > MAX_UNITS {
            return Err(LayoutError::BelowOpenMinimum { unit: self.stripe_unit(), order: self.order });
        }
        if self.stripe_count().min(MIN_NEW_STRIPE_UNIT >> self.unit_shift) > MAX_OBJECTS_OF_SECTOR {
            return Err(LayoutError::Scattered { unit: self.stripe_unit(), count: self.stripe_count() });
        }
        Ok(self)
    }

    /// The size of an object as a power of two.
    #[must_use]
    pub fn order(self) -> u8 {
        self.order
    }

    /// The size of an object in bytes.
    #[must_use]
    pub fn object_size(self) -> u64 {
        1 << self.order.min(MAX_ORDER)
    }

    /// The size of a block in bytes.
    #[must_use]
    pub fn stripe_unit(self) -> u64 {
        1 << self.unit_shift.min(MAX_ORDER)
    }

    /// How many objects are in a set.
    #[must_use]
    pub fn stripe_count(self) -> u64 {
        self.count.get()
    }

    /// Whether this is the layout that every image has without the striping feature.
    #[must_use]
    pub fn is_plain(self) -> bool {
        self.unit_shift == self.order && self.count == NonZeroU64::MIN
    }

    /// The bytes of a set of objects; at most `i64::MAX`.
    #[must_use]
    pub fn set_size(self) -> u64 {
        self.object_size().saturating_mul(self.stripe_count())
    }

    /// The numbers of all objects of the object sets that a range touches.
    #[must_use]
    pub fn objects_of_sets(self, range: ByteRange) -> Range<u64> {
        let first = range.offset().unsigned_abs() / self.set_divisor();
        let end = range.end().unsigned_abs().div_ceil(self.set_divisor().get());
        first.saturating_mul(self.stripe_count())..end.saturating_mul(self.stripe_count())
    }

    /// The range of the image that the object set of an object holds.
    #[must_use]
    pub fn set_of(self, object: u64) -> ByteRange {
        let start = |set: u64| i64::try_from(set.saturating_mul(self.set_size())).unwrap_or(i64::MAX);
        let set = object / self.count;
        ByteRange::between(start(set), start(set.saturating_add(1)))
    }

    /// [`Self::set_size`] as a divisor.
    fn set_divisor(self) -> NonZeroU64 {
        NonZeroU64::new(self.set_size()).unwrap_or(NonZeroU64::MIN)
    }

    /// Where a byte of the image is: the number of the object, and the offset in it.
    #[must_use]
    pub fn locate(self, offset: u64) -> (u64, u64) {
        let set = offset / self.set_divisor();
        let in_set = offset % self.set_divisor();
        let block = in_set >> self.unit_shift;
        let object = set.saturating_mul(self.stripe_count()).saturating_add(block % self.count);
        (object, self.in_object(block / self.count, self.in_block(in_set)))
    }

    /// The image offset of a byte of an object; `None` if `in_object` is beyond the object, or the offset
    /// does not fit in an `i64`.
    #[must_use]
    pub fn offset(self, object: u64, in_object: u64) -> Option<u64> {
        if in_object >= self.object_size() {
            return None;
        }
        let set_start = (object / self.count).checked_mul(self.set_size())?;
        let stripe = in_object >> self.unit_shift;
        let block = stripe.checked_mul(self.stripe_count())?.checked_add(object % self.count)?;
        let offset =
            set_start.checked_add(block << self.unit_shift)?.checked_add(self.in_block(in_object))?;
        i64::try_from(offset).is_ok().then_some(offset)
    }

    /// The offset within its block of the byte at `offset`.
    fn in_block(self, offset: u64) -> u64 {
        offset & self.stripe_unit().saturating_sub(1)
    }

    /// The offset in an object of a byte in the object's block number `stripe`.
    fn in_object(self, stripe: u64, in_block: u64) -> u64 {
        (stripe << self.unit_shift).plus(in_block)
    }

    /// How many objects an image of that size can have.
    #[must_use]
    pub fn object_count(self, size: u64) -> u64 {
        let full = size / self.set_divisor();
        let rest = size % self.set_divisor();
        // The last set uses one object for each block, up to the stripe count.
        let blocks = (rest >> self.unit_shift).plus(u64::from(self.in_block(rest) != 0));
        full.saturating_mul(self.stripe_count()).saturating_add(blocks.min(self.stripe_count()))
    }

    /// How many bytes of an object belong to an image of that size.
    #[must_use]
    pub fn object_length(self, object: u64, size: u64) -> u64 {
        let set = object / self.count;
        let full = size / self.set_divisor();
        if set != full {
            return if set < full { self.object_size() } else { 0 };
        }
        let rest = size % self.set_divisor();
        let block = rest >> self.unit_shift;
        let (stripe, column) = (block / self.count, block % self.count);
        let own = object % self.count;
        let stripes = if own < column { stripe.saturating_add(1) } else { stripe };
        self.in_object(stripes, if own == column { self.in_block(rest) } else { 0 })
    }

    /// The ranges of the image that a range of an object holds, in ascending order. Bytes beyond the object's
    /// end or beyond the largest image offset are left out. Adjacent ranges are merged.
    pub fn image_ranges(self, object: u64, offset: u64, length: u64) -> impl Iterator<Item = ByteRange> {
        let mut at = offset;
        let end = offset.saturating_add(length).min(self.object_size());
        let whole = self.stripe_count() == 1;
        std::iter::from_fn(move || {
            if at >= end {
                return None;
            }
            let to_block_end = self.stripe_unit().minus(self.in_block(at));
            let left = end.minus(at);
            let run = if whole { left } else { left.min(to_block_end) };
            let start = i64::try_from(self.offset(object, at)?).ok()?;
            at = at.plus(run);
            // The last block may extend beyond the largest image offset.
            let run = i64::try_from(run).ok()?.min(i64::MAX.saturating_sub(start));
            ByteRange::new(start, run).ok().filter(|range| !range.is_empty())
        })
    }
}

#[cfg(test)]
#[expect(clippy::arithmetic_side_effects, reason = "an overflow fails the test")]
mod tests;
