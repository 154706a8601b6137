// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Whether a client without a watch is gone. Source: RBD format document, section 12.4.
//!
//! A watch is a change of the header object. So librbd can't renew a watch while the header's pool is full,
//! although this client can. Nothing tells a client that the pool was full a moment ago, either. So a missing
//! watch counts only after this client has seen the pool with space for some seconds.

use std::mem;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::acquire::client_of;
use super::{Owner, Renewal};
use crate::driver::rbd::error::{Error, is_full};
use crate::driver::rbd::format::notify::ClientId;
use crate::driver::rbd::jobs::RETRY;
use crate::errno::Errno;
use crate::host::Request;

/// For how many seconds the pool must have space, so that each live client has renewed its watch.
const RENEWAL_SECONDS: u32 = 3;
/// How long those watches last at least. An OSD keeps a watch for 30 s after its last ping.
const WATCH_LIFE: Duration = Duration::from_secs(20);

impl Owner {
    /// Judges a list of watchers that the caller has `requested` at that time, and has just got. `None` if
    /// each live client is in the list; otherwise the pause before the caller gets a new list. Waits for
    /// renewals if the pool was full, or if the lock still belongs to the owner that is `absent` from the
    /// list. Concurrent callers share one wait.
    ///
    /// # Errors
    /// `ENOSPC` in a full pool, unless the caller `waits_for_space`; the librados error.
    // DIVERGES: a lock is broken only after its owner has had 3 s to renew its watch. librbd breaks the lock
    // of an owner without a watch at once. Test: `live_owner_keeps_its_lock`.
    pub(super) async fn doubt_watchers(
        &self,
        rq: &Request,
        requested: Instant,
        absent: Option<ClientId>,
        waits_for_space: bool,
    ) -> Result<Option<Duration>, Error> {
        // The OSD has made the list at some time in between. The request alone won't do: it can be held up
        // while the pool fills, and watches expire.
        let listed = requested..Instant::now();
        let mut renewal = self.renewal.write(rq).await?;
        match self.wait_for_renewals(rq, &mut renewal, listed, absent).await {
            Err(Error::Errno(errno)) if is_full(errno) => {
                if mem::replace(&mut *renewal, Renewal::Blocked) != Renewal::Blocked {
                    self.header.stats.warning(&format!(
                        "rbd image '{}': its pool is full, so a client without a watch may be alive. \
                         Nothing that could harm that client is done before the pool has space",
                        self.header.text()
                    ));
                }
                waits_for_space.then_some(Some(RETRY)).ok_or_else(|| errno.into())
            }
            is_outdated => Ok(is_outdated?.then_some(Duration::ZERO)),
        }
    }

    /// Pauses as [`Owner::doubt_watchers`] has said, for a command that has `begun` to wait.
    ///
    /// # Errors
    /// `ETIMEDOUT` in a full pool after the user's timeout for operations, if there is one.
    pub(super) async fn pause(&self, rq: &Request, pause: Duration, begun: Instant) -> Result<(), Errno> {
        let timeout = self.header.pool.cluster().op_timeout();
        if !pause.is_zero() && timeout.is_some_and(|timeout| begun.elapsed() >= timeout) {
            return Err(Errno::from_code(libc::ETIMEDOUT));
        }
        rq.sleep(pause).await
    }

    /// True if the caller needs a new list. Fails as soon as the pool is full.
    async fn wait_for_renewals(
        &self,
        rq: &Request,
        renewal: &mut Renewal,
        listed: Range<Instant>,
        absent: Option<ClientId>,
    ) -> Result<bool, Error> {
        self.header.check_space(rq).await?;
        match *renewal {
            // The list may be from before the renewals.
            Renewal::Done(at) if listed.start < at => return Ok(true),
            Renewal::Done(at) if listed.end.duration_since(at) < WATCH_LIFE => return Ok(false),
            Renewal::Done(_) | Renewal::Unknown if absent.is_none() => return Ok(false),
            _ => {}
        }
        // An owner that closes the image releases the lock, and then ends its watch.
        if absent.is_some() && self.header.lock_info(rq).await?.auto_owner().map(client_of) != absent {
            return Ok(true);
        }
        self.header.stats.event("other clients get time to renew their watches");
        for _ in 0..RENEWAL_SECONDS {
            rq.sleep(Duration::from_secs(1)).await?;
            self.watcher.check_open()?;
            self.header.check_space(rq).await?;
        }
        *renewal = Renewal::Done(Instant::now());
        Ok(true)
    }
}
