// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Read-modify-write of one encrypted sector.
//!
//! The node keeps its other writes out of the sector, and the exclusive lock keeps other clients out. Without
//! that lock the write asserts that the object still has the version from before the read.

use std::iter;

use super::change::{changes, Change, Condition, Mutation};
use super::journaled::Journaled;
use super::new_object::NewObject;
use super::request::{Objects, Options};
use crate::driver::rbd::config::{Config, ReadPolicy};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::image::state::{WhenFull, WriteContext};
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::restart::Changed;
use crate::errno::Errno;
use crate::host::{Buffer, Request};
use crate::iov::ReadMemory;
use crate::range::ByteRange;

/// Reads `sector` into `buffer`, calls `modify`, and writes the sector.
///
/// # Errors
/// The librados error; that of `modify`; a `Restart`, also if another client has changed the object.
pub(super) async fn write_sector(
    rq: &Request,
    objects: &Objects,
    context: &WriteContext,
    sector: ByteRange,
    buffer: &mut Buffer,
    modify: impl FnOnce(&mut Buffer) -> Result<(), Errno>,
) -> Result<(), Error> {
    let state = objects.state();
    let range = state.layout().objects(sector).next().ok_or(Errno::EINVAL)?;
    let is_shared = state.owner().lock.state() == Lock::Disabled;
    let condition = if is_shared { Some(unchanged(rq, objects, context, range.object).await?) } else { None };
    read(rq, objects, sector, buffer).await?;
    modify(buffer)?;
    state.data().encrypt(range.object, range.offset, buffer.bytes_mut(0, sector.len())?)?;
    let lent = buffer.lend();
    let write = async {
        let change = Change::Write(lent.span(0, sector.len()).ok_or(Errno::EINVAL)?);
        let Some(condition) = condition else {
            let changes = changes(|| iter::once(range), |_, _| Some(change));
            return Journaled { rq, objects, context }.write(&Options::WRITE, &changes).await;
        };
        let mutation = Mutation { range, condition, change: Some(change) };
        match objects.sender().send(rq, context, context.pool(WhenFull::Wait), mutation).await? {
            Err(errno) if [libc::ERANGE, libc::EOVERFLOW, libc::EEXIST].contains(&errno.code()) => {
                Err(Changed::Object.into())
            }
            result => Ok(result?),
        }
    };
    let result = write.await;
    lent.returned(rq).await;
    result
}

async fn read(rq: &Request, objects: &Objects, sector: ByteRange, buffer: &mut Buffer) -> Result<(), Error> {
    let lent = buffer.lend();
    // From the primary OSD, whose version the write asserts.
    let config = Config {
        read_policy: ReadPolicy::default(),
        reads_own_data_ahead: false,
        ..Config::clone(&objects.state().config())
    };
    let read = match lent.span(0, sector.len()) {
        Some(span) => objects.chain().read(rq, sector, ReadMemory::Buffer(span), &config).await,
        None => Err(Errno::EINVAL.into()),
    };
    lent.returned(rq).await;
    read?;
    // A writer learns of changes of the header, so this is all that its read has to be validated against.
    Ok(objects.state().check_not_removed()?)
}

/// The condition that an object stays as it is now. An object with parent data is copied up first.
async fn unchanged(
    rq: &Request,
    objects: &Objects,
    context: &WriteContext,
    object: u64,
) -> Result<Condition, Error> {
    objects.copyup().deep_copy().complete(rq, context, object).await?;
    let mut stat = objects.state().data().stat(rq, object);
    match (&mut stat).await.and_then(Errno::check) {
        Ok(_) => Ok(Condition::Version(stat.version())),
        Err(errno) if errno != Errno::ENOENT => Err(errno.into()),
        Err(_) if !objects.chain().has_parent_data(object) => Ok(Condition::Create(NewObject::new(0..0)?)),
        Err(_) => objects.copyup().create_missing(rq, context, object).await.and(Err(Changed::Object.into())),
    }
}
