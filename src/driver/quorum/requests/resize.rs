// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changing the length of all children, or of none.

use super::shared::Requests;
use crate::driver::quorum::error::Error;
use crate::driver::quorum::ledger::{ChildId, Event};
use crate::driver::quorum::metadata;
use crate::driver::quorum::mirror::{Mirror, Replica};
use crate::errno::Errno;
use crate::host::Request;
use crate::host::graph::{self, Child, FailedOp, NewLength, QuorumEvent, QuorumOp};
use crate::range::ByteRange;

impl Requests {
    /// Resizes all children that have an image. If the resize fails, the children get their old length back.
    ///
    /// # Errors
    /// The error of the first child that failed, with the child's name.
    // DIVERGES: a quorum can be resized; the C driver can't.
    // Test: `truncate_resizes_all_children_as_it_was_asked`.
    pub(crate) async fn truncate(&self, rq: &Request, length: NewLength) -> Result<(), Error> {
        // Use the node's length: a failed write may have grown some children.
        let (mirror, old) = (self.mirror(), self.mirror().bs().known_length());
        let is_shrink = length.bytes < old;
        let begin = length.bytes.min(old);
        let changed = ByteRange::new(begin, i64::MAX.saturating_sub(begin))?;
        // Exclude repairs, which could bring truncated data back on one child.
        let _write = self.fanout().repairs().exclude(rq, changed).await?;
        if mirror.has_superblocks() {
            return metadata::resize(&self.metadata, rq, length).await;
        }

        // A shrink can't be undone. So check first that all children can be resized.
        let (mut children, mut lost) = (Vec::new(), Vec::new());
        for replica in mirror.replicas() {
            match prepare(mirror, replica, old, is_shrink) {
                Ok(()) => children.push(replica.child),
                Err(failure) if failure.errno == Errno::ENOMEDIUM => lost.push(failure),
                Err(failure) => return Err(failure.of(length, "no data was lost".to_owned())),
            }
        }
        // A child that fails to shrink now stays longer, and is recorded as having missed the change.
        let needed = if is_shrink {
            mirror.options().threshold
        } else {
            children.len().max(mirror.options().threshold)
        };
        let (done, failures) = resize_each(mirror, &children, length, needed);
        if done.len() < needed {
            if is_shrink {
                // A child that reported an error may have shrunk nevertheless.
                let doubtful =
                    failures.iter().map(|failure| failure.child).filter(|child| child.length() != Ok(old));
                for replica in done.iter().copied().chain(doubtful).filter_map(|child| mirror.replica(child))
                {
                    mirror.note_lack(replica.id, changed);
                }
            }
            let outcome = put_back(mirror, &done, &failures, length, old);
            let failure = failures.into_iter().chain(lost).next();
            return Err(failure.map_or(Errno::EIO.into(), |failure| failure.of(length, outcome)));
        }

        let missing = mirror.replicas().iter().filter(|replica| !done.contains(&replica.child));
        let failed: Vec<ChildId> = missing.map(|replica| replica.id).collect();
        mirror.apply(Event::Resized { length: length.bytes, changed, failed: &failed });
        let event = QuorumEvent::new(QuorumOp::Write, ByteRange::EMPTY);
        for failure in failures.iter().chain(&lost) {
            event.bad(failure.child, Some(failure.errno));
        }
        Ok(())
    }
}

/// A length without preallocation and flags.
fn exactly(bytes: i64) -> NewLength {
    NewLength { bytes, exact: true, preallocation: 0, flags: 0 }
}

/// Restores a child to the quorum's length `old`, if an earlier failure has left it with another. Before a
/// shrink, tests whether the child is resizable by growing it briefly: a device, or an image on a server,
/// accepts only its current length.
fn prepare(mirror: &Mirror, replica: &Replica, old: i64, is_shrink: bool) -> Result<(), Failure> {
    let child = replica.child;
    if let Some(errno) = replica.refusal() {
        return Err(Failure { child, errno, reason: format!("{}: {errno}", replica.label()) });
    }
    if child.length() == Ok(old) {
        if !is_shrink {
            return Ok(());
        }
        let block = i64::from(child.zero_alignment().max(512));
        let more = old.saturating_sub(old.rem_euclid(block)).saturating_add(block);
        match resize(mirror, child, exactly(more)) {
            // The child is resizable, but has no space to grow.
            Err(failure) if [Errno::ENOSPC, Errno::EDQUOT, Errno::EFBIG].contains(&failure.errno) => {}
            result => result?,
        }
    }
    resize(mirror, child, exactly(old))
}

/// Resizes one child.
fn resize(mirror: &Mirror, child: Child, length: NewLength) -> Result<(), Failure> {
    child.truncate(length).map_err(|(errno, error)| {
        mirror.failures().push(graph::Failure {
            child,
            op: FailedOp::Resize,
            range: ByteRange::EMPTY,
            flags: 0,
            errno,
        });
        mirror.catch_up();
        Failure { child, errno, reason: format!("{} (node '{}'): {error}", child.name(), child.node_name()) }
    })
}

/// A child that could not be resized.
struct Failure {
    child: Child,
    errno: Errno,
    reason: String,
}

impl Failure {
    /// Converts this to the error of the whole resize. `outcome` describes the state of the children.
    fn of(self, length: NewLength, outcome: String) -> Error {
        Error::Resize { bytes: length.bytes, reason: self.reason, outcome, errno: self.errno }
    }
}

/// Resizes the children in order, and stops when fewer than `needed` can still succeed. Returns the resized
/// children and the failures.
fn resize_each(
    mirror: &Mirror,
    children: &[Child],
    length: NewLength,
    needed: usize,
) -> (Vec<Child>, Vec<Failure>) {
    // All children must have the same length, so none may be longer than asked for.
    let length = NewLength { exact: true, ..length };
    let (mut done, mut failures) = (Vec::new(), Vec::new());
    for child in children {
        if children.len().saturating_sub(failures.len()) < needed {
            break;
        }
        match resize(mirror, *child, length) {
            Ok(()) => done.push(*child),
            Err(failure) => failures.push(failure),
        }
    }
    (done, failures)
}

/// Restores the old length of the resized children, and of the failed children, which may have been resized
/// nevertheless. Returns a description of the outcome for the error message.
fn put_back(mirror: &Mirror, done: &[Child], failures: &[Failure], length: NewLength, old: i64) -> String {
    let changed = || done.iter().copied().chain(failures.iter().map(|failure| failure.child));
    let stuck: Vec<String> = changed()
        .filter_map(|child| resize(mirror, child, exactly(old)).err())
        // A child that refuses every resize still has its old length.
        .filter(|failure| failure.child.length() != Ok(old))
        .map(|failure| failure.reason)
        .collect();
    if !stuck.is_empty() {
        return format!(
            "the children have different lengths now, as these could not be put back to {old} bytes: {}",
            stuck.join("; ")
        );
    }
    let names: Vec<String> = changed().map(Child::node_name).collect();
    if length.bytes >= old || names.is_empty() {
        return format!("all children have {old} bytes as before");
    }
    format!("all children have {old} bytes again, but what was cut off may be lost on: {}", names.join(", "))
}
