// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A writer's claim on its image: two locks and a token. All calls block on the network.
//!
//! The locks are the bytes of QEMU's file driver, so they also hold against QEMU on a mount. They end with
//! their connection. The token stays on the bricks, and shows whether another writer has been there since.
//!
//! A writer at work has read locks. A write lock is that of a writer which begins or recovers, or was cut off
//! while it did, and may be the node's own. It says nothing about the image, so the node waits for its end.

use std::ffi::CStr;
use std::time::{Duration, Instant};

use super::ledger::{Obstacle, Writing};
use crate::backend::gfapi::{Error, File, Found, Holder, Lock};
use crate::errno::Errno;
use crate::host::{random, run_both};

/// Each writer has a read lock on this byte.
const WRITES: i64 = 101;
/// And on this one, if it allows no other writer.
const EXCLUDES: i64 = 201;

/// Its value is `alone:` or `shared:`, a number for the node, and one for this time that it was stored.
const TOKEN: &CStr = c"user.qbr.owner";
const ALONE: &str = "alone:";

/// How long a conflict has to last. A writer that is closing, or that is being refused, has locks for a
/// moment.
const PATIENCE: Duration = Duration::from_secs(2);

const RIVAL: Error = Error { op: "glfs_posix_lock", errno: Errno::EAGAIN };
const WRITE_LOCK: Error = Error { errno: Errno::EBUSY, ..RIVAL };

/// The least holder of a node's locks, beyond the IDs of processes.
const BEYOND: i32 = 1 << 30;

const THREAD: &str = "qbr-gluster-lock";

/// Who has had the image since the claim was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Others {
    None,
    /// Writers that the claim allows.
    Sharers,
    /// A writer that the claim doesn't allow, or that doesn't allow this one.
    Rival,
}

/// What identifies a node's claim on the bricks.
#[derive(Debug, Clone, Default)]
pub(super) struct Claim {
    number: u128,
    /// How often the token was stored.
    signatures: u64,
    /// Whether the last of these attempts has failed. The replicas may then have any earlier writers' tokens.
    is_unsigned: bool,
    /// Those of them that the node has seen while it had its locks.
    older: Vec<Option<Vec<u8>>>,
    /// The last token of a sharer that a renewal has seen. It is no news for a wider claim.
    sharer: Option<Vec<u8>>,
    /// The token of the writer that this one has replaced. A power cut can bring it back, and a brick that
    /// was cut off with that writer can return with its locks.
    previous: Option<Vec<u8>>,
    /// Whether a write lock has outlasted the last renewal. The requests behind it then don't each wait too.
    is_blocked: bool,
}

impl Claim {
    /// Widens the claim from `held` to `wanted`, in one call's time if the image is free. Returns whether
    /// other writers share the image. [`Claim::hold`] has to follow.
    ///
    /// The locks begin as write locks. Those fail if any brick has another lock, while without our hooks a
    /// search for locks asks only one replica, which may just have restarted.
    ///
    /// # Errors
    /// `EAGAIN` if another writer is in the way; the server's.
    // DIVERGES: a second writer is refused unless both share. The C driver lets it destroy the image.
    // Test: `second_writer_is_refused_unless_both_share`.
    pub(super) fn take(
        &mut self,
        file: &File,
        held: Writing,
        wanted: Writing,
        had_company: bool,
    ) -> Result<Others, Error> {
        if self.number == 0 {
            self.number = random().map_err(|errno| Error { op: "getentropy", errno })?;
        }
        let attempt = || {
            let lock = |byte, lock| file.lock(byte, lock, self.holder());
            let both = || run_both(THREAD, || lock(WRITES, Lock::Write), || lock(EXCLUDES, Lock::Write));
            let ((writes, excludes), token) = run_both(THREAD, both, || file.optional_attribute(TOKEN));
            let others = excludes.and_then(|()| match writes {
                Err(error) if error.errno == Errno::EAGAIN && wanted == Writing::Shared => {
                    lock(WRITES, Lock::Read).map(|()| Others::Sharers)
                }
                writes => writes.map(|()| Others::None),
            });
            others.and_then(|others| Ok((others, token?))).inspect_err(|_| drop(self.hold(file, held)))
        };
        let (mut others, token) = self.patiently(attempt)?;
        let is_own_token = number_in(token.as_deref()) == Some(self.number);
        if others == Others::Sharers && is_own_token && !had_company {
            // A brick may have kept the lock of the node's earlier connection.
            let is_other = |found: Found| found.holder != self.holder();
            others = self.search(file, wanted, is_other).unwrap_or(Others::Sharers);
        }
        if !is_own_token {
            let replaced = std::mem::replace(&mut self.previous, token);
            if self.is_unsigned && replaced != self.previous && !self.older.contains(&replaced) {
                self.older.push(replaced);
            }
        }
        Ok(others)
    }

    /// Gives the locks the form that QEMU's file driver has for `writing`.
    pub(super) fn hold(&self, file: &File, writing: Writing) -> Result<(), Error> {
        let lock = |byte, least| {
            file.lock(byte, if writing >= least { Lock::Read } else { Lock::None }, self.holder())
        };
        let (writes, excludes) =
            run_both(THREAD, || lock(WRITES, Writing::Shared), || lock(EXCLUDES, Writing::Alone));
        writes.and(excludes)?;
        if writing == Writing::None { Ok(()) } else { file.hide_locks() }
    }

    /// Stores a token that the file has never had.
    pub(super) fn sign(&mut self, file: &File, writing: Writing) -> Result<(), Error> {
        self.signatures = self.signatures.saturating_add(1);
        let kind = if writing == Writing::Alone { ALONE } else { "shared:" };
        let stored =
            file.set_attribute(TOKEN, format!("{kind}{:032x}:{}", self.number, self.signatures).as_bytes());
        self.is_unsigned = stored.is_err();
        stored
    }

    /// Takes the locks again, unless a rival has been there. The flag says that the bricks lack the token.
    /// `is_after_outage` is false if a quorum has kept the locks, so that a rival can't have any on a
    /// minority.
    ///
    /// # Errors
    /// `EBUSY` while a write lock is in the way; the server's.
    // DIVERGES: a node whose image another writer has taken during an outage never writes again. With the C
    // driver it overwrites its successor. Test: `host_that_returns_leaves_its_successor_alone`.
    pub(super) fn renew(
        &mut self,
        file: &File,
        writing: Writing,
        is_after_outage: bool,
    ) -> Result<(Others, bool), Error> {
        let judge = |token: Option<&[u8]>| {
            if is_after_outage { self.judge(token, writing) } else { self.judge_with_locks(token, writing) }
        };
        let attempt = || {
            // The token and the search come first, as a rival that renews its own claim would end at our
            // locks.
            let token = file.attribute(TOKEN)?;
            if judge(token.as_deref()) == Others::Rival {
                return Ok((Others::Rival, token));
            }
            let ended = self.ended(token.as_deref());
            // A brick keeps the node's own lock from an earlier connection until it notices that one's end.
            let is_other = |found: Found| found.holder != self.holder() && Some(found.holder) != ended;
            let is_rival = |found: Found| is_other(found) && (is_after_outage || !found.is_on_minority);
            let check_rival = || self.check_rival(file, writing, is_rival);
            let by_locks = self.search(file, writing, is_other)?;
            if writing == Writing::Alone || by_locks == Others::Sharers {
                check_rival()?;
            }
            let held = if by_locks == Others::Sharers { self.relock(file) } else { self.hold(file, writing) };
            held.map_err(|error| if error.errno == Errno::EAGAIN { WRITE_LOCK } else { error })?;
            check_rival()?;
            let token = file.attribute(TOKEN)?;
            Ok((judge(token.as_deref()).max(by_locks), token))
        };
        let renewed = self.patiently(attempt);
        self.is_blocked = renewed.as_ref().is_err_and(|error| error.errno == Errno::EBUSY);
        match renewed {
            Err(error) if error.errno == Errno::EAGAIN => Ok((Others::Rival, false)),
            Err(error) => Err(error),
            Ok((others, token)) => {
                let lacks_token = token == self.previous;
                match (others, self.judge(token.as_deref(), writing)) {
                    (Others::Rival, _) | (_, Others::None) => {}
                    (_, Others::Rival) => self.older.push(token),
                    (_, Others::Sharers) => self.sharer = token,
                }
                Ok((others, lacks_token))
            }
        }
    }

    /// As [`Claim::hold`], beside sharers. Behind another holder's read lock, a brick would add ours to its
    /// list once more. So ours ends first, while a write lock keeps the sharers from widening their claims.
    fn relock(&self, file: &File) -> Result<(), Error> {
        let lock = |byte, lock| file.lock(byte, lock, self.holder());
        match lock(EXCLUDES, Lock::Write) {
            Err(error) if error.errno == Errno::EAGAIN => return self.hold(file, Writing::Shared),
            guarded => guarded?,
        }
        // A sharer that tries to widen its claim meanwhile gives this byte back.
        let locked = lock(WRITES, Lock::None).and_then(|()| self.patiently(|| lock(WRITES, Lock::Read)));
        locked.and(lock(EXCLUDES, Lock::None))?;
        file.hide_locks()
    }

    /// Keeps new writers out of a shared image until the next [`Claim::hold`], and returns who has had it.
    ///
    /// # Errors
    /// `EAGAIN` if another lock is in the way, and then [`Claim::renew`] has to follow; the server's.
    pub(super) fn exclude_sharers(&self, file: &File) -> Result<Others, Error> {
        file.lock(WRITES, Lock::Write, self.holder())?;
        file.hide_locks()?;
        Ok(self.judge_with_locks(file.attribute(TOKEN)?.as_deref(), Writing::Shared))
    }

    /// What has refused a claim. The bricks report one lock of a byte, so only the token
    /// shows a writer behind it.
    pub(super) fn obstacle(&self, file: &File) -> Result<Obstacle, Error> {
        let token = file.attribute(TOKEN)?;
        if self.judge(token.as_deref(), Writing::Shared) != Others::None {
            return Ok(Obstacle::Writer);
        }
        let kind = |found: Found| match found.holder {
            holder if holder == self.holder() && !found.is_write => Obstacle::OldLocks,
            holder if holder == self.holder() || Some(holder) == self.ended(token.as_deref()) => {
                Obstacle::Outage
            }
            _ => Obstacle::Writer,
        };
        let found = [file.holder(WRITES, self.holder())?, file.holder(EXCLUDES, self.holder())?];
        Ok(found.into_iter().flatten().map(kind).max().unwrap_or(Obstacle::Outage))
    }

    /// Who the token stands for.
    fn judge(&self, token: Option<&[u8]>, writing: Writing) -> Others {
        let is_earlier = self.older.iter().chain([&self.previous]).any(|earlier| earlier.as_deref() == token);
        let is_seen = writing == Writing::Alone && token.is_some() && token == self.sharer.as_deref();
        if is_earlier || is_seen || number_in(token) == Some(self.number) {
            Others::None
        } else if writing == Writing::Alone || is_alone(token) {
            Others::Rival
        } else {
            Others::Sharers
        }
    }

    /// The same for a node that has kept its locks since it last judged the token.
    fn judge_with_locks(&self, token: Option<&[u8]>, writing: Writing) -> Others {
        match self.judge(token, writing) {
            Others::Rival if self.is_unsigned => Others::None,
            others => others,
        }
    }

    /// The predecessor, if the token is one at which it ends before it writes.
    fn ended(&self, token: Option<&[u8]>) -> Option<Holder> {
        let theirs = self.previous.as_deref();
        let ends = number_in(token) == Some(self.number) && (is_alone(token) || is_alone(theirs));
        number_in(theirs).filter(|_| ends).map(holder_of)
    }

    /// Searches for the locks of sharers.
    fn search(&self, file: &File, writing: Writing, counts: impl Fn(Found) -> bool) -> Result<Others, Error> {
        let is_shared = writing == Writing::Shared
            && match self.find(file, WRITES) {
                // Without our hooks a dispersed set fails so if its bricks list several holders in different
                // orders.
                Err(error) if error.errno == Errno::EIO => true,
                found => found?.is_some_and(counts),
            };
        Ok(if is_shared { Others::Sharers } else { Others::None })
    }

    /// Fails with `EAGAIN` if a rival has a lock.
    fn check_rival(
        &self,
        file: &File,
        writing: Writing,
        counts: impl Fn(Found) -> bool,
    ) -> Result<(), Error> {
        let find = |byte| Ok::<_, Error>(self.find(file, byte)?.filter(|found| counts(*found)));
        // A reader on a mount has only the second lock, and is no reason to stop a writer that runs.
        let is_there = match writing {
            Writing::Alone => find(WRITES)?.is_some(),
            _ if let Some(excluder) = find(EXCLUDES)? => find(WRITES)?.is_some_and(|writer| {
                // Of the locks that the bricks report, our hooks pass that of a mount on first.
                is_of_node(excluder.holder) || !is_of_node(writer.holder)
            }),
            _ => false,
        };
        if is_there { Err(RIVAL) } else { Ok(()) }
    }

    /// The read lock of another owner.
    fn find(&self, file: &File, byte: i64) -> Result<Option<Found>, Error> {
        match file.holder(byte, self.holder())? {
            Some(found) if found.is_write => Err(WRITE_LOCK),
            found => Ok(found),
        }
    }

    fn holder(&self) -> Holder {
        holder_of(self.number)
    }

    /// Repeats `attempt` while a lock is in its way, for up to [`PATIENCE`].
    fn patiently<T>(&self, attempt: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        const MAX_PAUSE: Duration = Duration::from_millis(250);
        // Two writers that start together would otherwise refuse each other in each attempt.
        let jitter = Duration::from_micros(u64::try_from(self.number % 2000).unwrap_or(0));
        let (began, mut pause) = (Instant::now(), jitter.saturating_add(Duration::from_millis(1)));
        loop {
            let result = attempt();
            let may_pass = |error: &Error| {
                error.errno == Errno::EAGAIN || error.errno == Errno::EBUSY && !self.is_blocked
            };
            if !result.as_ref().is_err_and(may_pass) || began.elapsed() >= PATIENCE {
                return result;
            }
            #[expect(clippy::disallowed_methods, reason = "a lock that waits could not be cancelled")]
            std::thread::sleep(pause);
            pause = pause.saturating_mul(2).min(MAX_PAUSE.saturating_add(jitter.saturating_mul(16)));
        }
    }
}

fn is_alone(token: Option<&[u8]>) -> bool {
    token.is_some_and(|token| token.starts_with(ALONE.as_bytes()))
}

/// The number of the node that has stored a token.
fn number_in(token: Option<&[u8]>) -> Option<u128> {
    u128::from_str_radix(str::from_utf8(token?).ok()?.split(':').nth(1)?, 16).ok()
}

fn holder_of(number: u128) -> Holder {
    Holder(i32::try_from(number >> 98).unwrap_or(0) | BEYOND)
}

/// Whether a holder has our driver, and is no process on a mount.
fn is_of_node(holder: Holder) -> bool {
    holder.0 >= BEYOND
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_of_another_claim_is_a_rival_unless_both_share() {
        let claim = Claim { number: 7, previous: Some(b"alone:old".to_vec()), ..Claim::default() };
        let own = format!("alone:{:032x}:1", 7);
        for (token, if_alone, if_shared) in [
            (Some(own.as_str()), Others::None, Others::None),
            (Some("alone:old"), Others::None, Others::None),
            (Some("alone:new"), Others::Rival, Others::Rival),
            (Some("shared:new"), Others::Rival, Others::Sharers),
            (None, Others::Rival, Others::Sharers),
        ] {
            let found =
                [Writing::Alone, Writing::Shared].map(|own| claim.judge(token.map(str::as_bytes), own));
            assert_eq!(found, [if_alone, if_shared], "{token:?}");
        }
    }
}
