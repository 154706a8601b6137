// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! What an operation works with.

use crate::driver::rbd::image::chain::Chain;
use crate::driver::rbd::image::exclusive_lock::ExclusiveLock;
use crate::driver::rbd::image::objects::{Discard, Objects};
use crate::driver::rbd::image::refresh::Refresh;
use crate::driver::rbd::image::state::{ImageState, WriteContext};
use crate::host::Request;

/// The request that runs an operation, and the layers below the operations.
#[derive(Clone, Copy)]
pub(crate) struct Layers<'a> {
    pub(crate) rq: &'a Request,
    pub(crate) state: &'a ImageState,
    pub(crate) chain: &'a Chain,
    pub(crate) objects: &'a Objects,
    pub(crate) refresh: &'a Refresh,
    pub(crate) lock: &'a ExclusiveLock,
}

impl<'a> Layers<'a> {
    /// Frees space under the caller's guard.
    pub(super) fn discard(self, context: &'a WriteContext) -> Discard<'a> {
        Discard { rq: self.rq, objects: self.objects, context }
    }
}
