// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One writer: with the map option `exclusive` a node *claims* the exclusive lock as soon as it has a writer.
//!
//! The node's access mode does not show that it has a writer: libvirt opens backing images and read-only
//! disks for writing, too. QEMU's permission to write does, and QEMU locks files by it. The target of a
//! migration gets that permission only when it becomes active.

use std::sync::mpsc::channel;
use std::time::Duration;

use super::wait::{ACTIVATIONS, TIMEOUT};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::image::Image;
use crate::driver::rbd::jobs::Job;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::host::qemu;

/// How long a hot-plug waits for the claim. The VM stands still meanwhile.
const HOT_PLUG_TIMEOUT: Duration = Duration::from_millis(500);

/// Prepares QEMU's permission to write. Main loop; for the node's first writer this blocks as [`wait`].
///
/// # Errors
/// As [`wait`]; then nothing is changed.
pub(super) fn prepare(image: &Image) -> Result<(), Error> {
    let owner = image.state.owner();
    let is_due = owner.policy().prepare_writer();
    warn_if_unprotected(image);
    if is_due && !owner.policy().has_had_writer() {
        return wait(image).inspect_err(|_| owner.policy().abort_writer());
    }
    if is_due {
        owner.jobs.add(Job::Claim);
    }
    Ok(())
}

/// Claims the lock in the background if that has become due. Does not block.
pub(super) fn poll(image: &Image) {
    warn_if_unprotected(image);
    if image.state.owner().policy().begin_claim() {
        image.state.owner().jobs.add(Job::Claim);
    }
}

/// Has the settings warn if the image is to have one writer, and has no lock.
fn warn_if_unprotected(image: &Image) {
    let (owner, writes) = (image.state.owner(), image.state.owner().policy().writes());
    owner.settings.set_writes_without_lock(writes && owner.lock.state() == Lock::Disabled);
}

/// Has the worker claim the lock, and waits as long as a live owner needs to refuse. After that the claim
/// continues in the background, and the node's writes wait for it, as in any outage.
///
/// # Errors
/// Another client was there first, or its lock can't be broken.
fn wait(image: &Image) -> Result<(), Error> {
    let (Image { state, lock, .. }, (done, claimed)) = (image, channel());
    state.owner().jobs.claim(done);
    // Then a VM is stopped while the node gets its writer.
    let has_migrated = state.owner().policy().has_been_inactive();
    let result = if has_migrated {
        ACTIVATIONS.recv(&claimed)
    } else {
        claimed.recv_timeout(if qemu::is_vm_running() { HOT_PLUG_TIMEOUT } else { TIMEOUT })
    };
    let Ok(result) = result else { return Ok(()) };
    match result {
        Err(Error::LockRefused { .. }) => result,
        // The first write tries again.
        Err(error) if has_migrated => {
            lock.report(&error);
            Ok(())
        }
        Err(Error::Errno(errno)) => {
            Err(Error::Open { image: state.header().text(), what: "acquiring its exclusive lock", errno })
        }
        result => result,
    }
}
