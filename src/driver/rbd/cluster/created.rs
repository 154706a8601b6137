// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Passes the connection that has created an image on to the open that follows, in `qemu-img convert`. A new
//! connection takes a fifth of the round trips of a whole import.

use std::ffi::CString;
use std::sync::Arc;

use super::connect::Key;
use crate::backend::rados::Cluster;
use crate::driver::rbd::options::Options;
use crate::host::{ExitHandler, Mutex, Registration, at_exit, with_thread_locals};

/// A connection that waits for the open, and how it was made.
struct Created {
    cluster: Arc<Cluster>,
    options: Options,
    key: Option<CString>,
}

static CREATED: Mutex<Option<Created>> = Mutex::new(None);

/// Keeps a connection for the next open. Blocks if that ends an earlier connection.
// DIVERGES: `qemu-img convert` creates and opens its target with one connection. The C driver makes two.
// Test: `convert_creates_and_opens_its_target_with_one_connection`.
pub(crate) fn keep(cluster: Arc<Cluster>, options: Options, key: Option<CString>) {
    at_exit::<Created>();
    let earlier = CREATED.lock().replace(Created { cluster, options, key });
    drop(earlier);
}

/// The connection that was kept, if an open with these options would make the same one. Otherwise this ends
/// that connection, which blocks.
pub(crate) fn take(options: &Options, key: Option<&Key>) -> Option<Arc<Cluster>> {
    let created = CREATED.lock().take()?;
    let is_same = (&created.options.conf, &created.options.user) == (&options.conf, &options.user)
        && created.options.settings(created.key.as_ref()).eq(options.settings(key.map(|key| &key.0)));
    is_same.then_some(created.cluster)
}

impl ExitHandler for Created {
    fn registration() -> &'static Registration {
        static REGISTRATION: Registration = Registration::new();
        &REGISTRATION
    }

    /// The library's threads must not run while the exit destroys it.
    fn run() {
        let unused = CREATED.lock().take();
        if let Some(unused) = unused {
            with_thread_locals(|| drop(unused));
        }
    }
}
