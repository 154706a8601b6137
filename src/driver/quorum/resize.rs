// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changing the length of all children, or of none.

use super::error::Error;
use super::io::event_of;
use super::state::Quorum;
use crate::errno::Errno;
use crate::host::qemu::{Bs, QuorumOp};
use crate::host::{Child, Length, Request};
use crate::range::ByteRange;

impl Quorum {
    /// Sets the length of all children that have an image. Where one can't, the others get their old length back.
    ///
    /// # Errors
    /// What the child answered that can't, with its name.
    // DIVERGES: a quorum can be resized; the C driver can't.
    pub async fn truncate(&self, rq: &Request, bs: Bs, length: Length) -> Result<(), Error> {
        // A write that has failed may have made single children longer.
        let old = bs.known_length();
        let is_shrink = length.bytes < old;
        let begin = length.bytes.min(old);
        let changed = ByteRange::new(begin, i64::MAX.saturating_sub(begin))?;
        // A repair would bring back on one child what is cut off here.
        let _write = self.begin_write(rq, bs, changed).await?;

        // What a shrink cuts off can't be brought back. So find out first whether all children can be resized.
        let (mut children, mut lost) = (Vec::new(), Vec::new());
        for child in self.list() {
            match prepare(*child, old, is_shrink) {
                Ok(()) => children.push(*child),
                Err(failure) if failure.errno == Errno::ENOMEDIUM => lost.push(failure),
                Err(failure) => return Err(failure.of(length, "no data was lost".to_owned())),
            }
        }
        // A child that fails to shrink now stays longer. It has missed the change then.
        let needed =
            if is_shrink { self.options.threshold } else { children.len().max(self.options.threshold) };
        let (done, failures) = resize_each(&children, length, needed);
        if done.len() < needed {
            if is_shrink {
                // Those that have failed may have been shrunk all the same.
                let cut = done.iter().copied().chain(failures.iter().map(|failure| failure.child));
                self.missed.note(self.list(), changed, cut.map(|child| (child, false)));
            }
            let outcome = put_back(&done, &failures, length, old);
            let failure = failures.into_iter().chain(lost).next();
            return Err(failure.map_or(Errno::EIO.into(), |failure| failure.of(length, outcome)));
        }

        let event = event_of(QuorumOp::Write, ByteRange::EMPTY);
        for failure in failures.iter().chain(&lost) {
            event.bad(failure.child, Some(failure.errno));
        }
        if done.len() < self.list().len() || !self.missed.is_empty() {
            self.missed.note(
                self.list(),
                changed,
                self.list().iter().map(|child| (*child, done.contains(child))),
            );
        }
        Ok(())
    }
}

/// A length without preallocation and flags.
fn exactly(bytes: i64) -> Length {
    Length { bytes, exact: true, preallocation: 0, flags: 0 }
}

/// Gives a child the length of the quorum, if something has gone wrong before. If it is to shrink, finds out whether it can be resized:
/// a device, or an image that a server keeps, agrees to the length that it has, and to no other.
fn prepare(child: Child, old: i64, is_shrink: bool) -> Result<(), Failure> {
    if child.length() == Ok(old) {
        if !is_shrink {
            return Ok(());
        }
        let block = i64::from(child.zero_alignment().max(512));
        let more = old.saturating_sub(old.rem_euclid(block)).saturating_add(block);
        match resize(child, exactly(more)) {
            // It can be resized, and has no space.
            Err(failure) if [Errno::ENOSPC, Errno::EDQUOT, Errno::EFBIG].contains(&failure.errno) => {}
            result => result?,
        }
    }
    resize(child, exactly(old))
}

/// Resizes a child, or says why it can't be.
fn resize(child: Child, length: Length) -> Result<(), Failure> {
    child.truncate(length).map_err(|(errno, error)| Failure {
        child,
        errno,
        reason: format!("{} (node '{}'): {error}", child.name(), child.node_name()),
    })
}

/// A child that could not be resized.
struct Failure {
    child: Child,
    errno: Errno,
    reason: String,
}

impl Failure {
    /// The error of the whole resize; `outcome` says what became of the children.
    fn of(self, length: Length, outcome: String) -> Error {
        Error::Resize { bytes: length.bytes, reason: self.reason, outcome, errno: self.errno }
    }
}

/// Resizes the children one after the other, as long as `needed` of them may succeed; those that have, and the failures.
fn resize_each(children: &[Child], length: Length, needed: usize) -> (Vec<Child>, Vec<Failure>) {
    // All children must have the same length, so none may be longer than asked for.
    let length = Length { exact: true, ..length };
    let (mut done, mut failures) = (Vec::new(), Vec::new());
    for child in children {
        if children.len().saturating_sub(failures.len()) < needed {
            break;
        }
        match resize(*child, length) {
            Ok(()) => done.push(*child),
            Err(failure) => failures.push(failure),
        }
    }
    (done, failures)
}

/// Gives those that were resized their old length back, and those that failed, which may have got there all the same; what to say about
/// that.
fn put_back(done: &[Child], failures: &[Failure], length: Length, old: i64) -> String {
    let changed = || done.iter().copied().chain(failures.iter().map(|failure| failure.child));
    let stuck: Vec<String> = changed()
        .filter_map(|child| resize(child, exactly(old)).err())
        // One that takes no length at all has kept its own.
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
