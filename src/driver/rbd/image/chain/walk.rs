// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The walk down a chain: the one place that knows which range of a parent shows where its child has no
//! object. No I/O.

use std::sync::Arc;

use super::migration::MigrationTarget;
use super::parent::{Parent, ParentLink, Parents};
use crate::driver::rbd::config::Origin;
use crate::driver::rbd::data::DataObjects;
use crate::driver::rbd::error::Error;
use crate::errno::Errno;
use crate::range::ByteRange;

/// The parents of an image and its overlap, as they were at one moment. A request takes this before it asks
/// the cluster: a flatten may copy an object and detach the parent at any time afterwards.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ancestry {
    /// How many bytes of the image, from its beginning, show the direct parent where the image has no object.
    pub(crate) overlap: i64,
    pub(crate) parents: Option<Arc<Parents>>,
}

impl Ancestry {
    /// The ancestry of `image`, whose header has `link`.
    pub(crate) fn new(image: &DataObjects, link: &ParentLink, parents: Arc<Parents>) -> Self {
        Self { overlap: parents.overlap(link, image), parents: Some(parents) }
    }

    /// Whether both have the same overlap and the same open chain.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.overlap == other.overlap
            && self.parents.as_ref().map(Arc::as_ptr) == other.parents.as_ref().map(Arc::as_ptr)
    }

    /// How many images are below this one.
    pub(crate) fn depth(&self) -> usize {
        (1..).map_while(|depth| self.parents.as_ref()?.get(depth)).count()
    }

    /// The objects of the last image of the chain that begins with `image`.
    pub(crate) fn last<'a>(&'a self, image: &'a DataObjects) -> &'a DataObjects {
        self.walk(image).data(self.depth())
    }

    /// The image as the target of a migration, if its direct parent is the source.
    pub(crate) fn migration(&self) -> Option<&MigrationTarget> {
        self.parents.as_ref()?.get(1)?.target()
    }

    /// Whether this is the ancestry of `image` if its header has `link`.
    pub(crate) fn has_link(&self, image: &DataObjects, link: Option<&ParentLink>) -> bool {
        match (link, &self.parents) {
            (Some(link), Some(parents)) => {
                link.spec == *parents.spec() && parents.overlap(link, image) == self.overlap
            }
            (link, parents) => link.is_none() && parents.is_none(),
        }
    }

    /// A walk that begins at `image`.
    pub(crate) fn walk<'a>(&'a self, image: &'a DataObjects) -> Walk<'a> {
        Walk::new(image, self.overlap, self.parents.as_deref())
    }
}

/// A range of one image in the chain.
#[derive(Debug, Clone, Copy)]
pub(super) struct Part {
    /// 0 for the image itself, 1 for its parent, and so on.
    pub(super) depth: usize,
    /// In raw offsets of that image.
    pub(super) range: ByteRange,
    /// Where the bytes belong in the request's memory.
    pub(super) at: usize,
}

/// The parts that a request still has to look at: a stack, which allocates only for more than one part.
#[derive(Debug)]
pub(crate) struct Walk<'a> {
    image: &'a DataObjects,
    overlap: i64,
    parents: Option<&'a Parents>,
    /// The request wants the bytes as they are stored, without regard to encryption.
    is_raw: bool,
    top: Option<Part>,
    below: Vec<Part>,
}

impl<'a> Walk<'a> {
    /// A walk without a part.
    pub(crate) fn new(image: &'a DataObjects, overlap: i64, parents: Option<&'a Parents>) -> Self {
        Self { image, overlap, parents, is_raw: false, top: None, below: Vec::new() }
    }

    /// The same walk for the bytes as they are stored, as of a LUKS header.
    pub(super) fn raw(self) -> Self {
        Self { is_raw: true, ..self }
    }

    pub(super) fn parents(&self) -> Option<&'a Parents> {
        self.parents
    }

    /// See [`Parents::failed`].
    pub(super) fn failed(&self, errno: Errno) -> Error {
        self.parents.map_or(errno.into(), |parents| parents.failed(errno))
    }

    /// The parent at a depth; `None` for depth 0.
    pub(super) fn parent(&self, depth: usize) -> Option<&'a Parent> {
        self.parents?.get(depth)
    }

    /// The image at a depth as the target of a migration, if the next parent is its source.
    pub(super) fn migration(&self, depth: usize) -> Option<&'a MigrationTarget> {
        self.parent(depth.saturating_add(1))?.target()
    }

    pub(super) fn data(&self, depth: usize) -> &'a DataObjects {
        self.parent(depth).map_or(self.image, Parent::data)
    }

    pub(super) fn origin(&self, depth: usize) -> Origin {
        match (depth, self.image.snapshot) {
            (0, None) => Origin::Head,
            (0, Some(_)) => Origin::Snapshot,
            _ => Origin::Parent,
        }
    }

    /// Whether the bytes of the image at a depth have to be decrypted.
    pub(super) fn decrypts(&self, depth: usize) -> bool {
        !self.is_raw && self.data(depth).crypto.is_some()
    }

    pub(super) fn push(&mut self, part: Part) {
        if let Some(below) = self.top.replace(part) {
            self.below.push(below);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Part> {
        self.top.take().or_else(|| self.below.pop())
    }

    /// Continues in the next parent, as the image of `part` has no object there. Returns how many bytes at
    /// the beginning of the part show that parent; the rest is zeroes.
    pub(super) fn descend(&mut self, part: Part) -> usize {
        let depth = part.depth.saturating_add(1);
        let Some(next) = self.parent(depth) else { return 0 };
        let overlap = self.parent(part.depth).map_or(self.overlap, |child| child.overlap(next));
        let shown = part.range.truncate(overlap.saturating_sub(part.range.offset()).max(0));
        if !shown.is_empty() {
            let shift = if self.is_raw { 0 } else { self.data(part.depth).shift_to(next.data()) };
            self.push(Part { depth, range: shown.shift(shift), at: part.at });
        }
        shown.len()
    }
}
