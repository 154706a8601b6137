// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What all kinds of requests share.

use super::backlog::Backlog;
use super::patience::Patience;
use super::thinness::Thinness;
use crate::driver::quorum::error::Error;
use crate::driver::quorum::fanout::Fanout;
use crate::driver::quorum::metadata::Metadata;
use crate::driver::quorum::mirror::Mirror;
use crate::errno::Errno;
use crate::host::RangeLock;
use crate::host::graph::QuorumEvent;

/// Carries out the requests to a node.
#[derive(Debug)]
pub(crate) struct Requests {
    /// Each change of the guest takes its range, and shares it on plain children. A read whose children
    /// differ takes its range alone, as a write in flight would explain the difference.
    pub(super) changes: RangeLock,
    pub(super) backlog: Backlog,
    pub(super) patience: Patience,
    pub(super) thinness: Thinness,
    pub(super) metadata: Metadata,
}

impl Requests {
    pub(crate) fn new(metadata: Metadata) -> Self {
        Self {
            changes: RangeLock::default(),
            backlog: Backlog::default(),
            patience: Patience::default(),
            thinness: Thinness::default(),
            metadata,
        }
    }

    #[inline]
    pub(crate) fn fanout(&self) -> &Fanout {
        self.metadata.fanout()
    }

    pub(crate) fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    #[inline]
    pub(crate) fn mirror(&self) -> &Mirror {
        self.metadata.mirror()
    }

    /// Whether this node or one above it is drained. QEMU doesn't report the end of such a drain, so each
    /// discard and each periodic probe looks.
    pub(crate) fn look_for_drain(&self) -> bool {
        let is_drained = self.mirror().node().is_below_drain();
        if !is_drained {
            self.patience.renew();
        }
        is_drained
    }

    /// Sends `QUORUM_FAILURE`, and returns the error.
    #[cold]
    pub(super) fn fail(&self, errno: Errno, event: QuorumEvent) -> Error {
        event.failure(self.mirror().bs());
        errno.into()
    }
}
