// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A node wants the exclusive lock as soon as it has a writer. It takes a free lock in the background. With
//! the map option `exclusive` it *claims* the lock.
//!
//! The node's access mode does not show that it has a writer: libvirt opens backing images and read-only
//! disks for writing, too. QEMU's permission to write does, and QEMU locks files by it. The target of a
//! migration gets that permission only when it becomes active.

use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use super::wait::{ACTIVATIONS, TIMEOUT};
use crate::driver::rbd::error::{Error, Rival, is_full};
use crate::driver::rbd::image::Image;
use crate::driver::rbd::jobs::Job;
use crate::driver::rbd::owner::lock::State as Lock;
use crate::driver::rbd::owner::policy::Motive;
use crate::driver::rbd::refusal::Users;
use crate::errno::{Errno, ToErrno};
use crate::host::{Request, qemu};

/// How long a hot-plug waits for the claim. The VM stands still meanwhile.
const HOT_PLUG_TIMEOUT: Duration = Duration::from_millis(500);
/// The same for the start of a VM or a backup. A roll call waits 1 s for a silent client.
const START_TIMEOUT: Duration = Duration::from_millis(1500);
/// The same if a roll call has shown a dead owner. That gets 3 s to renew its watch.
const BREAK_TIMEOUT: Duration = Duration::from_secs(6);
/// The roll calls that a dead owner costs: before its time to renew, before the break, and after it.
const BREAK_CALLS: usize = 3;
/// The pause before another attempt that no request waits for.
const RETRY: Duration = Duration::from_secs(5);
/// The time between two looks at another owner. Nobody notifies the death of a client.
const OWNER_CHECK: Duration = Duration::from_secs(60);

/// Prepares QEMU's permission to write. Main loop; for a new writer this blocks as [`wait_for_roll_call`],
/// [`wait`] and [`admit_backup`].
///
/// # Errors
/// As those; then nothing is changed.
pub(super) fn prepare(image: &Image, users: Users) -> Result<(), Error> {
    if qemu::is_vm_running() {
        image.state.owner().policy().run();
    }
    prepare_writer(image, users)?;
    if image.state.owner().policy().is_backup_starting() {
        admit_backup(image).inspect_err(|_| image.state.owner().policy().abort_writer())?;
    }
    Ok(())
}

/// A backup starts only when its target is admitted. A later refusal would fail the guest's own write,
/// together with the copy that precedes it.
///
/// # Errors
/// The node is refused; or the roll call has not decided in time.
fn admit_backup(image: &Image) -> Result<(), Error> {
    let (owner, begun) = (image.state.owner(), Instant::now());
    let mut timeout = if qemu::is_vm_running() { START_TIMEOUT } else { TIMEOUT };
    for _ in 0..BREAK_CALLS {
        if !owner.policy().is_in_doubt() {
            break;
        }
        // A roll call that was under way already doesn't end this wait when it finds a dead owner.
        start_roll_call(image).recv_timeout(timeout.saturating_sub(begun.elapsed())).unwrap_or_default();
        if !owner.policy().awaits_dead_owner() {
            break;
        }
        timeout = BREAK_TIMEOUT;
    }
    let policy = owner.policy();
    let (rival, is_in_doubt) = (policy.last_rival(), policy.is_in_doubt());
    drop(policy);
    match rival {
        Some(rival) => Err(rival.into()),
        None if is_in_doubt => image.check_not_fenced().and(Err(Error::MayBeInUse(owner.header.text()))),
        None => Ok(()),
    }
}

/// Has a background job look for other writers. The result disconnects when the live ones have answered.
fn start_roll_call(image: &Image) -> Receiver<()> {
    let (done, called) = channel();
    *image.node.arrival.lock() = Some(done);
    image.state.owner().jobs.add(Job::Arrive);
    called
}

fn prepare_writer(image: &Image, users: Users) -> Result<(), Error> {
    let owner = image.state.owner();
    let may_fail = owner.policy().prepare_writer(users) && !users.is_resuming;
    owner.policy().prepare_backup(users);
    // A backup has its own wait.
    let may_fail = may_fail && !users.is_loose_backup;
    let begun = owner.policy().begin_for_writer();
    let is_first_claim = begun == Some(Motive::Claim) && !owner.policy().has_had_writer();
    let is_call_due = owner.policy().schedule_call(false);
    warn_if_unprotected(image);
    // A first claim makes its own roll call, but fails no activation.
    if may_fail && (!is_first_claim || owner.policy().has_been_inactive()) {
        wait_for_roll_call(image, qemu::is_vm_running())?;
        if begun != Some(Motive::Claim) {
            return Ok(());
        }
    }
    if is_first_claim {
        return wait(image).inspect_err(|_| owner.policy().abort_writer());
    }
    start(image, begun, is_call_due);
    Ok(())
}

/// Starts a roll call, and waits as long as a live writer needs to answer. After that the node's writes wait
/// for the result.
fn wait_for_roll_call(image: &Image, is_vm_running: bool) -> Result<(), Error> {
    let (owner, called) = (image.state.owner(), start_roll_call(image));
    if is_vm_running {
        called.recv_timeout(HOT_PLUG_TIMEOUT)
    } else {
        ACTIVATIONS.recv_for(&called, START_TIMEOUT)
    }
    .unwrap_or_default();
    let mut policy = owner.policy();
    policy.check_admission().map(drop).inspect_err(|_| policy.abort_writer())
}

/// Starts the roll call of a node that is about to be activated, so that it shares the time of the other
/// round trips. Does not block.
pub(super) fn call_early(image: &Image) {
    let owner = image.state.owner();
    if owner.policy().is_inactive() && owner.policy().schedule_early_call() {
        owner.jobs.add(Job::Arrive);
    }
}

/// Has the roll call made, and the lock claimed or tried, in the background if that has become due. Does not
/// block.
// DIVERGES: a node with a writer takes the lock before any request. With librbd, a VM that has only read is
// neither protected from a rollback, nor blocklisted by its successor.
// Test: `rbd_writer_takes_a_free_lock_before_any_request`.
pub(super) fn poll(image: &Image) {
    warn_if_unprotected(image);
    let mut policy = image.state.owner().policy();
    if qemu::is_vm_running() {
        policy.run();
    }
    let (begun, is_call_due) = (policy.begin_for_writer(), policy.schedule_call(image.cache.is_active()));
    drop(policy);
    start(image, begun, is_call_due);
}

fn start(image: &Image, begun: Option<Motive>, is_call_due: bool) {
    if begun == Some(Motive::Claim) {
        image.state.owner().jobs.add(Job::Claim);
    } else if begun.is_some() || is_call_due {
        image.state.owner().jobs.add(Job::Arrive);
    }
}

/// Runs [`Job::Arrive`].
///
/// # Errors
/// As [`Owner::call_roll`](crate::driver::rbd::owner::Owner::call_roll).
pub(super) async fn arrive(rq: &Request, image: &Image) -> Result<(), Error> {
    let (owner, waiter) = (image.state.owner(), image.node.arrival.lock().take());
    // An earlier run may have decided.
    let waiter = waiter.filter(|_| owner.policy().is_pending());
    if !owner.policy().calls_roll() {
        return Ok(());
    }
    if let Some(pause) = image.lock.arrive(rq, waiter).await? {
        owner.jobs.add_after(Job::Arrive, pause);
        return Ok(());
    }
    let mut policy = owner.policy();
    let wants_lock = policy.takes_back() && policy.wants_for_writer() || policy.is_former_writers_base();
    if wants_lock && policy.want_if_free() {
        owner.jobs.add(Job::AcquireOptional);
    }
    Ok(())
}

/// Runs [`Job::AcquireOptional`].
///
/// # Errors
/// The librados error.
pub(super) async fn acquire_optional(rq: &Request, image: &Image) -> Result<(), Error> {
    let owner = image.state.owner();
    image.lock.acquire_optional(rq).await.inspect_err(|error| retry(image, Job::AcquireOptional, error))?;
    if owner.policy().watches_owner() {
        owner.jobs.add_after(Job::Arrive, OWNER_CHECK);
    }
    Ok(())
}

/// Has a node with a writer try the lock after a delay, as it may be free by then. Any thread; does not
/// block.
pub(super) fn take_back(image: &Image, delay: Duration) {
    if image.state.owner().policy().ends_loan() {
        image.state.owner().jobs.add_after(Job::AcquireOptional, delay);
    }
}

/// Repeats a job for the lock that an outage or a full pool has failed. An idle VM has no request that would.
pub(super) fn retry(image: &Image, job: Job, error: &Error) {
    if (error.errno() == Errno::ETIMEDOUT || is_full(error.errno())) && image.state.owner().policy().writes()
    {
        image.state.owner().jobs.add_after(job, RETRY);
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
        Err(Error::Rival(Rival::Keeper { .. })) => result,
        // QEMU may abort if a guest can't move. Its writes fail.
        Err(Error::Rival(Rival::Successor { .. })) => Ok(()),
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
