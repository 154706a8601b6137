// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The requests of a client that wait for the answers to a notification.

use std::sync::{Arc, Weak};

use crate::host::{Mutex, Signal};

/// One such request.
#[derive(Debug, Default)]
pub(super) struct Notifier(pub(super) Mutex<Option<Signal>>);

impl Notifier {
    /// Lets the request continue. Does not block.
    pub(super) fn wake(&self) {
        let signal = self.0.lock().take();
        drop(signal);
    }
}

/// All of them.
#[derive(Debug, Default)]
pub(super) struct Notifiers(Mutex<Vec<Weak<Notifier>>>);

impl Notifiers {
    pub(super) fn add(&self) -> Arc<Notifier> {
        let (notifier, mut all) = (Arc::default(), self.0.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&notifier));
        notifier
    }

    /// Lets them continue without answers. Does not block.
    pub(super) fn wake_all(&self) {
        let all: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        for notifier in all {
            notifier.wake();
        }
    }
}
