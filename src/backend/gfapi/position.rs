// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The lock for the position of a file's descriptor on the bricks.
//!
//! If a brick's file system can't zero a range, the brick seeks on its descriptor and then writes. A
//! concurrent zerofill or search on that descriptor would move the position in between.

use crate::errno::Errno;
use crate::host::{ReadGuard, Request, RwLock, WriteGuard};

/// Admits searches, or zerofills that the bricks perform one at a time, or one other call.
#[derive(Debug)]
pub(super) struct Position {
    /// Searches hold it shared. The zerofills of `zerofills` only pass through it.
    gate: RwLock<()>,
    zerofills: RwLock<()>,
}

impl Position {
    pub(super) fn new() -> Self {
        Self { gate: RwLock::new(()), zerofills: RwLock::new(()) }
    }

    /// Takes the lock for one call.
    pub(super) async fn lock(&self, request: &Request) -> Result<WriteGuard<'_, ()>, Errno> {
        let guard = self.gate.write(request).await?;
        self.wait_for_zerofills(request).await.map(|()| guard)
    }

    /// Takes the lock for a search.
    pub(super) async fn share_with_searches(&self, request: &Request) -> Result<ReadGuard<'_, ()>, Errno> {
        let guard = self.gate.read(request).await?;
        self.wait_for_zerofills(request).await.map(|()| guard)
    }

    /// Takes the lock for a zerofill, if the bricks perform them one at a time.
    pub(super) async fn share_with_zerofills(&self, request: &Request) -> Result<ReadGuard<'_, ()>, Errno> {
        let _gate = match self.gate.try_write() {
            Some(gate) => gate,
            None => self.gate.write(request).await?,
        };
        self.zerofills.read(request).await
    }

    async fn wait_for_zerofills(&self, request: &Request) -> Result<(), Errno> {
        if self.zerofills.try_write().is_none() {
            drop(self.zerofills.write(request).await?);
        }
        Ok(())
    }
}
