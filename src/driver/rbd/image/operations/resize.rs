// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changing the size. Source: RBD format document, sections 3.3 and 17.

use super::layers::Layers;
use crate::backend::rados::WriteOp;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::features::Features;
use crate::driver::rbd::format::object_map::MAX_OBJECTS;
use crate::driver::rbd::format::striping::{check_size, ObjectRange};
use crate::driver::rbd::format::{calls, format1};
use crate::driver::rbd::image::state::{ImageState, WriteContext};
use crate::driver::rbd::owner::object_map::is_full;
use crate::errno::Errno;
use crate::range::ByteRange;

/// Refuses a raw size that no image can have, and a shrink into an encrypted sector, which would destroy the rest of that sector.
pub(super) fn check(state: &ImageState, size: u64) -> Result<(), Error> {
    let new = check_size(size)?;
    if new < state.size() && !state.data().is_aligned(ByteRange::new(0, new)?) {
        return Err(Error::Resize { size, errno: Errno::EINVAL });
    }
    Ok(())
}

/// Sets the raw size, in bytes.
pub(super) async fn run(layers: Layers<'_>, context: &mut WriteContext, size: u64) -> Result<(), Error> {
    // After an error only the header knows the size: a step whose answer was lost may have succeeded.
    resize(layers, context, size).await.inspect_err(|_| layers.state.require_refresh())
}

async fn resize(layers: Layers<'_>, context: &WriteContext, size: u64) -> Result<(), Error> {
    let Layers { rq, state, .. } = layers;
    let (new, old) = (check_size(size)?, state.size().unsigned_abs());
    let count = state.layout().object_count(size);
    if size > old && count > MAX_OBJECTS && context.features.contains(Features::OBJECT_MAP) {
        return Err(Errno::EFBIG.into());
    }
    if size < old {
        // The data goes before the header changes. A crash in between leaves holes, and never old data in an image that grows again.
        trim(layers, context, size, old).await?;
    }
    if let Some(map) = context.map.as_ref().filter(|_| size > old) {
        map.resize(state.owner(), rq, count).await?;
    }
    if size != old {
        let op = match &state.header().kind {
            Kind::Format1 { .. } => {
                WriteOp::new()?.assert_exists().write(&size.to_le_bytes(), format1::SIZE_OFFSET)
            }
            Kind::Format2(_) => set_size(WriteOp::new()?, size),
        };
        state.header().change(rq, op).await?;
        state.set_size(new);
        layers.chain.limit_overlap(new);
    }
    // Also if an earlier attempt has set the size: the kernel's client refuses a map that is too long.
    let Some(map) = &context.map else { return Ok(()) };
    match map.resize(state.owner(), rq, count).await {
        // For all other clients such a map is valid.
        Err(Error::Errno(errno)) if is_full(errno) => Ok(()),
        result => result,
    }
}

/// Removes the data between the new `size` and the `old` one.
async fn trim(layers: Layers<'_>, context: &WriteContext, size: u64, old: u64) -> Result<(), Error> {
    let Layers { rq, state, chain, .. } = layers;
    let (layout, discard) = (state.layout(), layers.discard(context));
    // The objects from the beginning of the object set that has the new end.
    let last = layout.locate(size).0;
    let objects =
        last.saturating_sub(last.checked_rem(layout.stripe_count()).unwrap_or(0))..layout.object_count(old);
    let tail = |object: u64| {
        let keep = layout.object_length(object, size);
        // The last sector of an encrypted image is whole in its object, also behind the end.
        let had = layout.object_length(object, old).next_multiple_of(state.data().sector_size());
        (0 < keep && keep < had).then(|| ObjectRange::of(object, keep, had.saturating_sub(keep)))
    };
    let set_end = objects.end.min(objects.start.saturating_add(layout.stripe_count()));
    discard.zero(|| (objects.start..set_end).filter_map(tail)).await?;
    let gone = objects.filter(|object| layout.object_length(*object, size) == 0);
    if context.has_snapshots() {
        let shown = gone.clone().filter(|object| chain.has_parent_data(*object));
        layers.objects.copyup().for_snapshots(rq, context, shown).await?;
    }
    if chain.overlap() > size {
        // Without its objects the range would show the parent again. Setting a smaller size for a moment lowers the overlap for good.
        state.header().change(rq, set_size(set_size(WriteOp::new()?, size), old)).await?;
        chain.limit_overlap(check_size(size)?);
    }
    discard.remove(gone).await
}

fn set_size(op: WriteOp, size: u64) -> WriteOp {
    let call = calls::set_size(size);
    op.exec(call.class, call.method, &call.input)
}
