// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Lets the nodes of a VM share the round trips of a migration's downtime. Main loop.
//!
//! QEMU inactivates its nodes one after the other, and the target activates them in the same way. So on the
//! source only the last node waits, for the releases of all locks. On the target the first node triggers the
//! reads of all headers, and all roll calls.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Weak};
use std::time::Instant;

use super::claim;
use super::wait::{ACTIVATION_WAIT, ACTIVATIONS, INACTIVATIONS};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::image::Image;
use crate::host::{Mutex, qemu};

/// The open image of a node.
struct Node {
    image: Weak<Image>,
    /// Disconnects when the lock is released. Nobody has waited for that yet.
    release: Option<Receiver<()>>,
    /// When another node's activation has asked for the header, and the result.
    refresh: Option<(Instant, Receiver<Result<(), Error>>)>,
}

static NODES: Mutex<Vec<Node>> = Mutex::new(Vec::new());

impl Node {
    fn is(&self, image: &Image) -> bool {
        std::ptr::eq(self.image.as_ptr(), image)
    }

    fn is_active(&self) -> bool {
        self.image.upgrade().is_some_and(|image| !image.state.owner().policy().is_inactive())
    }

    /// Starts the roll call, and has the worker read the header if the activation will need no more than
    /// that.
    fn start_refresh(&mut self) {
        self.image.upgrade().inspect(|image| claim::call_early(image));
        let needs_header = |image: &Arc<Image>| image.refresh.is_current() && !image.can_resume();
        let Some(image) = self.image.upgrade().filter(needs_header) else { return };
        let (done, refreshed) = channel();
        self.refresh = Some((Instant::now(), refreshed));
        image.state.require_refresh();
        image.state.owner().jobs.refresh(done);
    }
}

/// Adds the image of a node.
pub(super) fn add(image: &Arc<Image>) {
    NODES.lock().push(Node { image: Arc::downgrade(image), release: None, refresh: None });
}

/// Removes an image that is being closed.
pub(super) fn remove(image: &Image) {
    NODES.lock().retain(|node| !node.is(image));
}

/// The other nodes of the same image, or of the same snapshot.
pub(super) fn siblings(image: &Image) -> Vec<Arc<Image>> {
    let own = image.state.header();
    let is_it = |other: &Arc<Image>| {
        let header = other.state.header();
        (header.pool.id(), header.pool.namespace(), &header.object)
            == (own.pool.id(), own.pool.namespace(), &own.object)
            && other.state.data().snapshot == image.state.data().snapshot
            && header.pool.cluster().fsid() == own.pool.cluster().fsid()
    };
    let nodes = NODES.lock();
    nodes
        .iter()
        .filter(|node| !node.is(image))
        .filter_map(|node| node.image.upgrade())
        .filter(is_it)
        .collect()
}

/// Waits until an inactive image has released its lock, which disconnects `released`. At the end of a
/// migration this is left to the last node.
pub(super) fn wait_for_release(image: &Image, released: Receiver<()>) {
    let mut nodes = NODES.lock();
    let is_followed = nodes.iter().any(Node::is_active) && qemu::is_migration_ending();
    match nodes.iter_mut().find(|node| node.is(image)) {
        Some(node) if is_followed => node.release = Some(released),
        _ => {
            drop(nodes);
            INACTIVATIONS.recv(&released).unwrap_or_default();
            wait_for_earlier_releases();
        }
    }
}

/// Waits for the releases that earlier nodes have left.
pub(super) fn wait_for_earlier_releases() {
    let releases: Vec<_> = NODES.lock().iter_mut().filter_map(|node| node.release.take()).collect();
    for released in releases {
        INACTIVATIONS.recv(&released).unwrap_or_default();
    }
}

/// Checks that `image` is not fenced, nor at the end of a migration any node that was inactivated before it.
///
/// # Errors
/// As [`Image::check_not_fenced`].
pub(super) fn check_left(image: &Image) -> Result<(), Error> {
    image.check_may_leave()?;
    if !qemu::is_migration_ending() {
        return Ok(());
    }
    let nodes = NODES.lock();
    let mut left = nodes.iter().filter(|node| !node.is_active()).filter_map(|node| node.image.upgrade());
    left.try_for_each(|image| image.check_may_leave())
}

/// For an image that is being activated: whether its length is known, as the activation of another node has
/// just had its header read. Otherwise this node may be the first of several, and has the headers of the
/// inactive nodes read.
pub(super) fn is_length_known(image: &Image) -> bool {
    let mut nodes = NODES.lock();
    let refresh = nodes.iter_mut().find(|node| node.is(image)).and_then(|node| node.refresh.take());
    let Some((_, refreshed)) = refresh.filter(|(begun, _)| begun.elapsed() < ACTIVATION_WAIT) else {
        nodes.iter_mut().filter(|node| !node.is_active()).for_each(Node::start_refresh);
        return false;
    };
    drop(nodes);
    // As for any activation, a header that is unreachable matters only after a notification.
    matches!(ACTIVATIONS.recv(&refreshed), Ok(Ok(())) | Err(RecvTimeoutError::Timeout))
        && image.refresh.is_current()
}
