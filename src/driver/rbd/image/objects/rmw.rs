// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Read-modify-write of adjacent encrypted sectors in one object.
//!
//! The node keeps its other writes out of the sectors, and the exclusive lock keeps other clients out.
//! Without that lock the write asserts that the sectors still have the bytes that were read. So only another
//! client's change of these sectors repeats the write.

use std::iter;

use super::change::{Change, Condition, Mutation, changes};
use super::journaled::Journaled;
use super::request::{Objects, Options};
use crate::backend::rados::ReadMode;
use crate::driver::rbd::config::{Config, ReadPolicy};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::driver::rbd::image::state::{WhenFull, WriteContext};
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::restart::Changed;
use crate::errno::Errno;
use crate::host::{Buffer, Request};
use crate::invariant::OrBroken;
use crate::iov::ReadMemory;
use crate::range::{ByteRange, as_len};

/// Reads `sectors` into `buffer`, calls `modify`, and writes the sectors.
///
/// # Errors
/// The librados error; that of `modify`; a `Restart`, also if another client has changed a sector.
pub(super) async fn write_sectors(
    rq: &Request,
    objects: &Objects,
    context: &WriteContext,
    sectors: ByteRange,
    buffer: &mut Buffer,
    modify: impl FnOnce(&mut Buffer) -> Result<(), Errno>,
) -> Result<(), Error> {
    let state = objects.state();
    let range = state.layout().objects(sectors).next().or_broken()?;
    let condition = match state.owner().lock.state() {
        Lock::Disabled => Some(read_shared(rq, objects, context, &range, buffer).await?),
        _ => read(rq, objects, sectors, buffer).await.map(|()| None)?,
    };
    // A writer learns of changes of the header, so this is all that its read has to be validated against.
    state.check_not_removed()?;
    modify(buffer)?;
    state.data().encrypt(range.object, range.offset, buffer.bytes_mut(0, sectors.len())?)?;
    let lent = buffer.lend();
    let write = async {
        let change = Change::Write(lent.span(0, sectors.len())?);
        let Some(condition) = condition else {
            let changes = changes(|| iter::once(range), |_, _| Some(change));
            return Journaled { rq, objects, context }.write(&Options::WRITE, &changes).await;
        };
        let mutation = Mutation { range, condition, change: Some(change) };
        match objects.sender().send(rq, context, context.pool(WhenFull::Wait), mutation).await? {
            Err(errno) if [libc::EILSEQ, libc::ENOENT].contains(&errno.code()) => Err(Changed::Sector.into()),
            result => Ok(result?),
        }
    };
    let result = write.await;
    lent.returned(rq).await;
    result
}

async fn read(rq: &Request, objects: &Objects, sectors: ByteRange, buffer: &mut Buffer) -> Result<(), Error> {
    let lent = buffer.lend();
    // From the primary OSD, which has all completed writes.
    let config = Config {
        read_policy: ReadPolicy::default(),
        reads_own_data_ahead: false,
        ..Config::clone(&objects.state().config())
    };
    let read = match lent.span(0, sectors.len()) {
        Ok(span) => objects.chain().read(rq, sectors, ReadMemory::Buffer(span), &config).await,
        Err(errno) => Err(errno.into()),
    };
    lent.returned(rq).await;
    read.map(drop)
}

/// Reads sectors from the image's own object, and decrypts them. Returns the condition that they stay as
/// they are. An object with parent data is copied up first.
async fn read_shared(
    rq: &Request,
    objects: &Objects,
    context: &WriteContext,
    sectors: &ObjectRange,
    buffer: &mut Buffer,
) -> Result<Condition, Error> {
    let (data, copyup, length) = (objects.state().data(), objects.copyup(), as_len(sectors.length));
    copyup.deep_copy().complete(rq, context, sectors.object).await?;
    let (generation, is_guarded) = (copyup.generation(), objects.chain().has_parent_data(sectors.object));
    let lent = buffer.lend();
    let mode = ReadMode { is_compound: true, ..ReadMode::default() };
    let read = match lent.span(0, length) {
        Ok(span) => data.read(rq, mode, sectors, span).await.and_then(Errno::check),
        Err(errno) => Err(errno),
    };
    lent.returned(rq).await;
    let found = match read {
        Err(Errno::ENOENT) if is_guarded => {
            copyup.create_missing(rq, context, sectors.object, generation).await?;
            return Err(Changed::Sector.into());
        }
        Err(Errno::ENOENT) => 0,
        read => as_len(read?.unsigned_abs()),
    };
    let bytes = buffer.bytes_mut(0, length)?;
    bytes.iter_mut().skip(found).for_each(|byte| *byte = 0);
    let stored = bytes.to_vec();
    data.decrypt(sectors.object, sectors.offset, bytes)?;
    Ok(Condition::Bytes { stored, is_guarded })
}
