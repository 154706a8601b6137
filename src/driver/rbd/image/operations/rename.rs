// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Renaming an image. Source: RBD format document, section 9.4.

use super::task::Task;
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::Kind;
use crate::driver::rbd::error::{Error, is_refusal, unless_gone};
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::format::{directory, names};
use crate::driver::rbd::image::state::WriteContext;
use crate::errno::Errno;
use crate::host::Request;

/// Gives the image another name.
pub(super) async fn run(task: Task<'_>, context: &WriteContext, new: &[u8]) -> Result<(), Error> {
    let (rq, header) = (task.rq, task.state.header());
    if unless_gone(header.pool.exists(rq, &names::id_object(new)?).await.and_then(Errno::check))?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    let record = task.record(context, Operation::Rename(new.to_vec())).await?;
    record.finish(rq, rename(rq, header, new).await).await
}

/// At every step one of the two names finds the image.
async fn rename(rq: &Request, header: &Header, new: &[u8]) -> Result<(), Error> {
    let Kind::Format2(id) = &header.kind else { return Err(Errno::EINVAL.into()) };
    let (id, object) = (id.as_str().as_bytes(), names::id_object(new)?);
    let old = header.lookup(rq).name_of(id).await?;
    let call = directory::set_id(id);
    header
        .change_object(rq, &object, |op| op.create_exclusive().exec(call.class, call.method, &call.input))
        .await?;
    if let Err(errno) =
        header.call_object(rq, names::DIRECTORY, &directory::dir_rename_image(&old, new, id)).await
    {
        if is_refusal(errno) {
            header.ignore("the removal of the new name", header.remove_object(rq, &object).await);
        }
        return Err(errno.into());
    }
    // The image has its new name, so the journal and the requester must hear of a success.
    let stale = names::id_object(&old)?;
    if let Err(errno) = unless_gone(header.remove_object(rq, &stale).await) {
        header.stats.warning(&format!(
            "rbd image '{}': it is renamed, but the old name stays taken until the object '{}' is removed: \
             {errno}",
            header.text(),
            stale.to_bytes().escape_ascii()
        ));
    }
    Ok(())
}
