// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What a node knows about the health and the role of one child. The ranges that a child lacks are in `missed.rs`.

use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use crate::errno::Errno;
use crate::host::graph::Child;

/// The state of one child, from attach to detach. Any thread.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) child: Child,
    /// The errno of the child's last failed change or flush; 0 if the child has worked since.
    error: AtomicI32,
    /// Whether COLO has started with this child as a secondary's disk. It stays set after a stop.
    is_secondary: AtomicBool,
}

impl Member {
    /// A child that works.
    pub(super) fn new(child: Child) -> Self {
        Self { child, error: AtomicI32::new(0), is_secondary: AtomicBool::new(false) }
    }

    /// How messages name the child.
    pub(super) fn label(&self) -> String {
        format!("{} (node '{}')", self.child.name(), self.child.node_name())
    }

    /// Why the child counts as failed; `None` if it works.
    pub(super) fn error(&self) -> Option<Errno> {
        let code = self.error.load(Ordering::Acquire);
        (code != 0).then(|| Errno::from_code(code))
    }

    /// Records that a change or a flush has failed, or with `None` that the child works again.
    pub(super) fn set_error(&self, error: Option<Errno>) {
        self.error.store(error.map_or(0, Errno::code), Ordering::Release);
    }

    /// Whether COLO has started with this child as a secondary's disk.
    pub(super) fn is_secondary(&self) -> bool {
        self.is_secondary.load(Ordering::Acquire)
    }

    /// Makes the child a secondary's disk for as long as it is attached.
    pub(super) fn become_secondary(&self) {
        self.is_secondary.store(true, Ordering::Release);
    }

    /// The error with which operations fail without reaching the child; `None` if they reach it.
    // DIVERGES: a secondary that has failed once gets no further request; the C driver goes on writing when the connection is back,
    // although the secondary may have failed over meanwhile.
    #[inline]
    pub(super) fn refusal(&self) -> Option<Errno> {
        self.is_secondary().then(|| self.error()).flatten()
    }
}
