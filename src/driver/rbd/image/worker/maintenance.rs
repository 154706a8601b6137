// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Serving the requests of other clients as the owner of the lock. Source: RBD format document, section 11.5.
//!
//! Each request gets a thread, as the worker has to write the cache back and to release the lock meanwhile.
//! The operation ends with `ERESTART` at its next step when the client gives up or loses the lock, the node
//! closes or the VM migrates. The requester then finds the new owner, or does the work itself. A flatten or a
//! resize of an encrypted image ends with `ECANCELED` instead, as the requester may have no key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::claim;
use crate::driver::rbd::cluster::run;
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::notify::{Message, Reply, RequestId};
use crate::driver::rbd::format::operation::Operation;
use crate::driver::rbd::image::Image;
use crate::driver::rbd::owner::requests::{Admission, Ticket};
use crate::driver::rbd::refusal::Access;
use crate::errno::{Errno, ToErrno};
use crate::host::{Mutex, qemu, spawn_thread};

/// How long the other clients have to acknowledge `AsyncComplete`, in milliseconds.
const COMPLETE_TIMEOUT: u64 = 5000;
/// How often that is sent while the requester's acknowledgement is missing. Later the requester asks again.
const COMPLETE_ATTEMPTS: u32 = 3;
/// The most lines about maintenance that a process logs in [`LOG_PERIOD`].
const MAX_LINES: u32 = 60;
const LOG_PERIOD: Duration = Duration::from_secs(60);

/// Begins to serve a request, and returns the result for its acknowledgement. Does not block.
pub(super) fn accept(image: Arc<Image>, id: RequestId, operation: Operation) -> Result<(), Errno> {
    if !image.state.is_serving() {
        return Err(Errno::ENOTSUP);
    }
    let needs_key = needs_key(&image, &operation);
    let mut ticket = match image.state.owner().requests.admit(id, needs_key) {
        Admission::Serve(ticket) => ticket,
        Admission::Answer(result) => return result,
    };
    let subject = describe(&image, id, &operation);
    let started = spawn_thread("qbr-rbd-request", move || {
        serve(&image, &mut ticket, &operation);
        // The worker waits for the ticket, and has to drop the last reference.
        drop(image);
        drop(ticket);
    });
    // After `ENOTSUP` the requester acquires the lock, and does the work itself. Any other error is final.
    started.map_err(|errno| {
        if !needs_key {
            return Errno::ENOTSUP;
        }
        log(&format!("{subject} is refused, as no thread can be started: {errno}"));
        errno
    })
}

/// Whether a requester without the key would damage the image if it did the work itself.
fn needs_key(image: &Image, operation: &Operation) -> bool {
    image.state.data().crypto.is_some()
        && match operation {
            Operation::Flatten | Operation::Resize { .. } => true,
            // Source and target have one key, but a parent may have another one.
            Operation::Migrate => !image.crypto().parents.is_empty(),
            _ => false,
        }
}

/// The errno that the requester of a failed operation gets.
// DIVERGES: a flatten or a migration that fails with `EINVAL` answers `EIO`; librbd passes it on. Ceph 16
// takes `EINVAL` for "done already", and would let the user commit a migration that lacks data.
// Test: `rbd_migration_that_fails_does_not_answer_as_if_it_was_done`.
fn answer_for(image: &Image, operation: &Operation, error: &Error) -> Errno {
    let (errno, ancestry) = (error.errno(), image.chain.ancestry());
    let is_unfinished = match operation {
        Operation::Migrate => ancestry.migration().is_some(),
        Operation::Flatten => ancestry.parents.is_some() && ancestry.migration().is_none(),
        _ => false,
    };
    if is_unfinished && errno == Errno::EINVAL { Errno::EIO } else { errno }
}

fn serve(image: &Image, ticket: &mut Ticket, operation: &Operation) {
    let (header, request) = (image.state.header(), ticket.id());
    let mut result = Ok(());
    if ticket.is_running() {
        let subject = describe(image, request, operation);
        let begun = Instant::now();
        log(&format!("{subject} begins"));
        let outcome = run(async |rq| {
            let declines = image.state.owner().policy().declines_without_key(operation);
            if declines && image.lacks_key(rq).await? {
                return Err(Errno::ENOTSUP.into());
            }
            // A reader may have fewer permissions than the requester.
            let is_reader = image.state.access() == Access::Read && image.state.data().crypto.is_none();
            // librbd can remove the snapshots of an image whose data pool is deleted, and then the image.
            let lacks_pool =
                || image.state.data().pool.check_not_deleted().is_err() && !needs_key(image, operation);
            match image.execute(rq, operation, Some(request)).await {
                Err(error) if is_reader && error.errno().is_denied() => Err(Errno::ENOTSUP.into()),
                Err(error) if error.errno() == Errno::ENODEV && lacks_pool() => Err(Errno::ENOTSUP.into()),
                outcome => outcome,
            }
        });
        // The operation may have changed the image's settings or features.
        claim::poll(image);
        result =
            ticket.finish(outcome.as_ref().map(drop).map_err(|error| answer_for(image, operation, error)));
        match outcome {
            Ok(orphan) => {
                if let Some(orphan) = orphan {
                    image.remove_orphan(orphan);
                }
                log(&format!("{subject} is done after {:.1} s", begun.elapsed().as_secs_f64()));
            }
            Err(_) if result.is_err_and(|errno| errno.code() == libc::ECANCELED) => {
                log(&format!("{subject} is canceled, as the lock goes and the requester may have no key"));
            }
            Err(error) if error.errno().code() == libc::ERESTART => {
                log(&format!("{subject} is left to the next owner of the lock"));
            }
            Err(Error::Errno(Errno::ENOTSUP)) => log(&format!("{subject} is left to the requester")),
            Err(error) => log(&format!("{subject} has failed: {error}")),
        }
    }
    let message = Message::AsyncComplete { request, result: result.map_or_else(Errno::to_ret, |()| 0) };
    let notified = run(async |rq| {
        for _ in 0..COMPLETE_ATTEMPTS {
            let answers = header.notify(rq, &message, COMPLETE_TIMEOUT).await;
            if !Reply::decode(answers.bytes())?.timeouts.contains(&request.client) {
                break;
            }
        }
        Ok(())
    });
    // The requester asks again.
    header.ignore("the notification of a request's result", notified);
}

/// The beginning of a line in the log about a request.
fn describe(image: &Image, request: RequestId, operation: &Operation) -> String {
    format!("rbd image '{}': {operation} for client.{}", image.state.header().text(), request.client.instance)
}

/// Logs a line, unless a script makes other clients send too many requests.
fn log(line: &str) {
    /// When the current period began, and how many lines it has had.
    static PERIOD: Mutex<Option<(Instant, u32)>> = Mutex::new(None);
    let mut period = PERIOD.lock();
    period.take_if(|(begun, _)| begun.elapsed() >= LOG_PERIOD);
    let (_, lines) = period.get_or_insert_with(|| (Instant::now(), 0));
    *lines = lines.saturating_add(1);
    if *lines < MAX_LINES {
        qemu::report_info(line);
    } else if *lines == MAX_LINES {
        qemu::report_info("rbd: further maintenance is not logged for up to a minute");
    }
}
