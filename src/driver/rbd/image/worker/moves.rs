// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A guest that moves to another node of its image, by a reopen or at the end of a mirror job. Main loop.
//!
//! QEMU takes it for granted that the disk stays the same. It doesn't ask for the length, and doesn't flush a
//! node that has not written. So the new node takes the length and the fence over from the previous one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;

use super::switchover::siblings;
use super::wait::TIMEOUT;
use crate::driver::rbd::error::{Error, Rival};
use crate::driver::rbd::image::Image;
use crate::driver::rbd::jobs::Job;
use crate::driver::rbd::owner::policy::Guest;
use crate::driver::rbd::refusal::Users;
use crate::errno::Errno;

/// Keeps track of the nodes that a guest may move from, after a change of the permissions.
pub(super) fn follow_guest(image: &Image) {
    let siblings = siblings(image);
    let nodes = || siblings.iter().map(|node| &**node).chain([image]);
    if nodes().any(|node| node.state.owner().policy().guest() == Guest::Present) {
        nodes().for_each(|node| node.state.owner().policy().forget_guest());
    }
}

/// Asks the cluster whether `users` are fenced on the node that they come from; blocks for [`TIMEOUT`] at
/// most. If they have already left that node, as at the end of a mirror job, QEMU would abort after an error.
/// Then the result says who refuses their writes.
///
/// # Errors
/// The previous node is fenced, or may be.
// DIVERGES: a fenced guest can't write through a second node. With the C driver it overwrites its successor.
// Test: `rbd_fenced_vm_does_not_move_to_a_second_node`.
pub(super) fn check_previous(image: &Image, users: Users) -> Result<Option<Rival>, Error> {
    if !image.state.owner().policy().may_be_moving(users) {
        return Ok(None);
    }
    let guest = |node: &Image| node.state.owner().policy().guest();
    let Some(previous) = siblings(image).into_iter().find(|node| guest(node) != Guest::None) else {
        return Ok(None);
    };
    let (owner, name) = (previous.state.owner(), image.state.header().text());
    // A blocklisted client can't read the header. If its entry has expired, so has its trust. The worker runs
    // the two jobs in this order.
    owner.jobs.add(Job::RenewTrust);
    let is_confirmed =
        read_header(&previous).is_ok() && owner.trust.is_valid() && !owner.policy().is_pending();
    let may_fail = guest(&previous) == Guest::Present;
    if previous.check_not_fenced().is_err() {
        let rival = Rival::Successor { image: name };
        return if may_fail { Err(rival.into()) } else { Ok(Some(rival)) };
    }
    if may_fail && !is_confirmed { Err(Error::MayBeInUse(name)) } else { Ok(None) }
}

/// Has the worker read the header; blocks for [`TIMEOUT`] at most.
fn read_header(image: &Image) -> Result<(), Error> {
    let (done, refreshed) = channel();
    image.refresh.doubt_header();
    image.state.owner().jobs.refresh(done);
    refreshed.recv_timeout(TIMEOUT).map_err(|_| Errno::ETIMEDOUT)?
}

impl Image {
    /// For a guest or an overlay that moves here from another node of the image: the raw size that QEMU has
    /// for that node, if it differs. QEMU takes all behind the length for zeroes. Blocks for [`TIMEOUT`] at
    /// most.
    ///
    /// # Errors
    /// `ETIMEDOUT` if the header can't be read now. Never for a base, as QEMU might abort.
    // DIVERGES: with the C driver, a qcow2 image that has grown through the other node reads zeroes.
    // Test: `rbd_guest_that_moves_to_a_second_node_keeps_its_length`.
    pub(crate) fn take_size_over(&self, users: Users) -> Result<Option<i64>, Error> {
        let reported = |image: &Self| image.node.reported_size.load(Ordering::Acquire);
        let writes = |image: &Self| image.state.owner().policy().writes();
        let size = if writes(self) {
            None
        } else if users.has_guest {
            siblings(self).iter().find(|node| writes(node)).map(|node| reported(node))
        } else if users.is_base && !self.state.owner().policy().is_base() {
            // A base has no writer whose length would be the right one. But none of its data is hidden by the
            // longest one that the image still has.
            let size = |node: &Arc<Self>| reported(node).min(node.state.size());
            siblings(self).iter().map(size).max().filter(|size| *size > reported(self))
        } else {
            None
        };
        let Some(size) = size.filter(|size| *size != reported(self)) else { return Ok(None) };
        if self.state.size() < size {
            read_header(self).or_else(|error| if users.has_guest { Err(error) } else { Ok(()) })?;
        }
        self.node.reported_size.store(size, Ordering::Release);
        Ok(Some(size))
    }
}
