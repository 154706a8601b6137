// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What all kinds of requests share.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::driver::quorum::error::Error;
use crate::driver::quorum::fanout::Fanout;
use crate::driver::quorum::metadata::Metadata;
use crate::driver::quorum::mirror::Mirror;
use crate::errno::Errno;
use crate::host::graph::QuorumEvent;

/// Carries out the requests to a node.
#[derive(Debug)]
pub(crate) struct Requests {
    /// The number of reads that wait for overlapping requests, in order to read their range again
    /// exclusively.
    pub(super) waiting_reads: AtomicUsize,
    pub(super) metadata: Metadata,
}

impl Requests {
    pub(crate) fn new(metadata: Metadata) -> Self {
        Self { waiting_reads: AtomicUsize::new(0), metadata }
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

    /// Makes the current request wait for overlapping reads that are waiting for exclusive access to their
    /// range.
    #[inline]
    pub(super) fn let_waiting_reads_go_first(&self) {
        if self.waiting_reads.load(Ordering::Relaxed) > 0 {
            self.mirror().bs().wait_for_serialising();
        }
    }

    /// Sends `QUORUM_FAILURE`, and returns the error.
    #[cold]
    pub(super) fn fail(&self, errno: Errno, event: QuorumEvent) -> Error {
        event.failure(self.mirror().bs());
        errno.into()
    }
}
