// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changing the size. Source: RBD format document, sections 3.3 and 17.

use std::sync::atomic::Ordering;

use super::context::Purpose;
use super::{Image, WriteContext};
use crate::backend::rados::WriteOp;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::cluster::window::join_each;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::calls;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::format1;
use crate::driver::rbd::format::object_map::MAX_OBJECTS;
use crate::driver::rbd::format::striping::{check_size, Layout, ObjectRange};
use crate::driver::rbd::owner::object_map::is_full;
use crate::errno::{Errno, ToErrno};
use crate::host::Request;
use crate::range::ByteRange;

impl Image {
    /// See `Rbd::truncate`.
    pub(crate) async fn truncate(&self, rq: &Request, size: u64) -> Result<(), Error> {
        let new = check_size(size)?;
        if new < self.size() && self.data.whole_sectors(ByteRange::new(0, new)?).end() != new {
            // The rest of the last sector would be lost with what is cut off.
            return Err(Error::Resize { size, errno: Errno::EINVAL });
        }
        let resize = async |context: &mut WriteContext| {
            self.resize(rq, context, size).await.map_err(|error| match error {
                // It begins again.
                Error::LockLost | Error::ParentMoved => error,
                error => Error::Resize { size, errno: error.errno() },
            })
        };
        self.with_lock(rq, async || self.change_header(rq, &resize).await).await
    }

    /// Makes the image end at `end`, if it ends before.
    pub(super) async fn grow(&self, rq: &Request, end: i64) -> Result<(), Error> {
        let mut context = self.enter_alone(rq).await?;
        // Another request may have been faster.
        if end <= self.size() {
            return Ok(());
        }
        let grown = self.resize(rq, &mut context, u64::try_from(end).unwrap_or(0)).await;
        drop(context);
        self.announce(rq).await;
        grown
    }

    /// Sets the size, with the context of a change that is alone.
    pub(super) async fn resize(
        &self,
        rq: &Request,
        context: &mut WriteContext,
        size: u64,
    ) -> Result<(), Error> {
        let done = self.try_resize(rq, context, size).await;
        // An answer that was lost may have been a yes; what the size is only the header knows.
        done.inspect_err(|_| self.need_refresh())
    }

    /// Sets the size, or fails half-way.
    async fn try_resize(&self, rq: &Request, context: &mut WriteContext, size: u64) -> Result<(), Error> {
        let new = check_size(size)?;
        let old = u64::try_from(context.state.size).unwrap_or(0);
        let count = self.data.identity.layout.object_count(size);
        if size > old && count > MAX_OBJECTS && context.state.features.contains(Features::OBJECT_MAP) {
            return Err(Errno::EFBIG.into());
        }
        if size < old {
            // The data is cut off before the header says so: a crash in between leaves holes, and never old data in an image that
            // grows again.
            self.trim(rq, context, size, old).await?;
        }
        if let Some(map) = context.map.as_ref().filter(|_| size > old) {
            map.resize(&self.owner, rq, count).await?;
        }
        if size != old {
            let op = match &self.header().kind {
                Kind::Format1 { .. } => {
                    WriteOp::new()?.assert_exists().write(&size.to_le_bytes(), format1::SIZE_OFFSET)
                }
                Kind::Format2(_) => {
                    let call = calls::set_size(size);
                    WriteOp::new()?.exec(call.class, call.method, &call.input)
                }
            };
            self.header().change(rq, op).await?;
            context.state.size = new;
            self.size.store(new, Ordering::Release);
            self.lower_overlap(context, size);
            self.announced_size.store(new, Ordering::Release);
        }
        // Also if the size was set already, before the lock was lost or an answer: the kernel's client refuses a map that is too long.
        if let Some(map) = &context.map {
            match map.resize(&self.owner, rq, count).await {
                // One that is too long is right, too.
                Err(Error::Errno(errno)) if is_full(errno) => {}
                done => done?,
            }
        }
        Ok(())
    }

    /// Removes what an image of `old` bytes has and one of `size` bytes has not.
    async fn trim(&self, rq: &Request, context: &mut WriteContext, size: u64, old: u64) -> Result<(), Error> {
        let layout = self.data.identity.layout;
        let all = first_cut(layout, size)..layout.object_count(old);
        let cut = |object: u64| {
            let keep = layout.object_length(object, size);
            // The last sector of an encrypted image is whole in its object, also behind the end.
            let had = layout.object_length(object, old).next_multiple_of(self.data.sector_size());
            (0 < keep && keep < had).then(|| ObjectRange::of(object, keep, had.saturating_sub(keep)))
        };
        let last = all.end.min(all.start.saturating_add(layout.stripe_count()));
        self.unmap_objects(rq, context, Purpose::Write, || (all.start..last).filter_map(cut)).await?;
        let gone = all.filter(|object| layout.object_length(*object, size) == 0);
        if !context.snapshots.is_empty() {
            // The snapshots keep what they see of the parent.
            let seen: Vec<u64> = gone.clone().filter(|object| self.has_parent_data(*object)).collect();
            let copy = async |rq: &Request, object| self.copy_up_missing(rq, context, object).await;
            join_each(rq, self.most_copies(), seen.into_iter(), copy).await?;
        }
        if self.shown() > size {
            // Without its objects the range would show the parent again. A smaller size lowers the overlap for good.
            let op = [size, old]
                .map(calls::set_size)
                .iter()
                .fold(WriteOp::new()?, |op, call| op.exec(call.class, call.method, &call.input));
            self.header().change(rq, op).await?;
            self.lower_overlap(context, size);
        }
        self.remove_objects(rq, context, gone).await
    }

    /// Follows the header, in which `set_size` has lowered the overlap to `size` bytes.
    fn lower_overlap(&self, context: &mut WriteContext, size: u64) {
        self.overlap.fetch_min(i64::try_from(size).unwrap_or(i64::MAX), Ordering::AcqRel);
        context.state.parent_overlap = context.state.parent_overlap.map(|overlap| overlap.min(size));
    }
}

/// The first object that an image of that size may not have whole: the first one of the set with its end.
fn first_cut(layout: Layout, size: u64) -> u64 {
    let (object, _) = layout.locate(size);
    object.saturating_sub(object.checked_rem(layout.stripe_count()).unwrap_or(0))
}
