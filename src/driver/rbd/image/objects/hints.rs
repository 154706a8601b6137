// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Decides which operations carry an allocation hint. No I/O. Source: RBD format document, section 16.1.
//!
//! An OSD keeps a hint with its object, and a write with a hint costs the client more than one without. So
//! the size goes only with the first write to each object. A compression hint goes with every write, as in
//! librbd: any other client's hint erases it.

use std::sync::atomic::{AtomicU64, Ordering};

use super::change::{Change, Condition, Mutation};
use crate::backend::rados::AllocHint;
use crate::driver::rbd::config::Config;
use crate::range::as_len;

/// How many objects are remembered at least, so that an image has room to grow.
const MIN_OBJECTS: u64 = 1 << 16;
/// How many objects are remembered at most, with 2 MiB of memory.
const MAX_OBJECTS: u64 = 1 << 24;

/// One bit for each object that has got a hint. An object without a bit gets a hint with each write.
#[derive(Debug)]
pub(super) struct Hints(Box<[AtomicU64]>);

impl Hints {
    /// For an image that has `objects` objects now.
    pub(super) fn new(objects: u64) -> Self {
        Self((0..objects.clamp(MIN_OBJECTS, MAX_OBJECTS).div_ceil(64)).map(|_| AtomicU64::new(0)).collect())
    }

    /// The hint for an operation that is about to be sent. A hint creates its object, so only operations that
    /// do so anyway get one.
    pub(super) fn next(
        &self,
        config: &Config,
        object_size: u64,
        mutation: &Mutation<'_>,
    ) -> Option<AllocHint> {
        let (object, creates) = (mutation.range.object, matches!(mutation.condition, Condition::Create(_)));
        match mutation.change {
            Some(Change::Remove) => {
                self.forget(object);
                return None;
            }
            _ if mutation.has_data() => {}
            _ => return None,
        }
        let hint = AllocHint {
            size: if config.enable_alloc_hint { object_size } else { 0 },
            compression: config.compression_hint,
        };
        (hint.compression.is_some() || config.enable_alloc_hint && (self.remember(object) || creates))
            .then_some(hint)
    }

    /// Sets the bit of an object. True unless it was set before.
    fn remember(&self, object: u64) -> bool {
        self.place(object).is_none_or(|(word, bit)| {
            word.load(Ordering::Relaxed) & bit == 0 && word.fetch_or(bit, Ordering::Relaxed) & bit == 0
        })
    }

    fn forget(&self, object: u64) {
        if let Some((word, bit)) = self.place(object) {
            word.fetch_and(!bit, Ordering::Relaxed);
        }
    }

    /// The word and the bit of an object.
    fn place(&self, object: u64) -> Option<(&AtomicU64, u64)> {
        Some((self.0.get(as_len(object / 64))?, 1 << (object % 64)))
    }
}
