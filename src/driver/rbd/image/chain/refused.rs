// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The last open of parents that has failed after many steps. No I/O.
//!
//! Every write needs a refresh after one has failed, and every refresh opens the parents; every deep copy
//! opens the snapshots of its source. So without this record each request, and each object of a write-back,
//! would go through a forged chain again.

use std::time::{Duration, Instant};

use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::records::ParentSpec;
use crate::errno::Errno;
use crate::host::Mutex;

/// An open that has tried no more parents than this is repeated at once.
const FEW: usize = 16;
/// How long the error of any other open is the answer.
const PAUSE: Duration = Duration::from_secs(10);

/// The record.
#[derive(Debug, Default)]
pub(super) struct Refused(Mutex<Option<Refusal>>);

#[derive(Debug)]
struct Refusal {
    /// The beginning of the chain.
    first: ParentSpec,
    at: Instant,
    /// The members of [`Error::Parent`].
    error: (String, String, Errno),
}

impl Refused {
    /// Runs `open` for the chain that begins with `first`, unless that has failed a moment ago. `open` counts
    /// the parents that it tries.
    ///
    /// # Errors
    /// Those of `open`, now or before.
    pub(super) fn open<T>(
        &self,
        first: &ParentSpec,
        open: impl FnOnce(&mut usize) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let is_recent = |last: &&Refusal| last.first == *first && last.at.elapsed() < PAUSE;
        let last = self.0.lock().as_ref().filter(is_recent).map(|last| last.error.clone());
        if let Some((parent, reason, errno)) = last {
            return Err(Error::Parent { parent, reason, errno });
        }
        let mut opens = 0;
        open(&mut opens).inspect_err(|error| match error {
            Error::Parent { parent, reason, errno } if opens > FEW && !is_passing(*errno) => {
                let error = (parent.clone(), reason.clone(), *errno);
                *self.0.lock() = Some(Refusal { first: first.clone(), at: Instant::now(), error });
            }
            _ => {}
        })
    }
}

/// Whether an error may end by itself: it is that of an outage, of the host, or of a parent in the middle of
/// its flatten.
fn is_passing(errno: Errno) -> bool {
    [libc::ETIMEDOUT, libc::ENOMEM, libc::ENOENT].contains(&errno.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(snapshot: u64) -> ParentSpec {
        ParentSpec { pool: 2, namespace: Vec::new(), image_id: b"p".to_vec(), snapshot }
    }

    /// Whether the open of `next` runs after an open of snapshot 1 has failed.
    fn is_repeated(parents: usize, code: i32, next: u64) -> bool {
        let refused = Refused::default();
        let fail = |opens: &mut usize| {
            *opens = parents;
            Err::<(), _>(Error::Parent {
                parent: String::new(),
                reason: String::new(),
                errno: Errno::from_code(code),
            })
        };
        assert!(refused.open(&spec(1), fail).is_err());
        refused.open(&spec(next), |_| Ok(())).is_ok()
    }

    #[test]
    fn short_chain_outage_and_other_chain_are_opened_at_once() {
        assert!(is_repeated(FEW, libc::EIO, 1));
        assert!(is_repeated(200, libc::ETIMEDOUT, 1));
        assert!(is_repeated(200, libc::ENOENT, 1));
        assert!(is_repeated(200, libc::EIO, 2));
    }
}
