// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A lock on ranges of numbers. A request waits while another request holds an overlapping range.

use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::request::Request;
use super::token::Signal;
use crate::errno::Errno;

/// The locked ranges, and the requests that wait.
#[derive(Debug, Default)]
pub struct Claims(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    taken: Vec<Range<u64>>,
    /// Dropping a signal wakes its request, which then tries again.
    waiting: Vec<Signal>,
}

/// Holds a range until it is dropped.
#[derive(Debug)]
pub struct Claim<'a> {
    claims: &'a Claims,
    range: Range<u64>,
}

impl Claims {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks a range. Waits while another request holds an overlapping range.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn claim(&self, rq: &Request, range: Range<u64>) -> Result<Claim<'_>, Errno> {
        loop {
            let mut is_taken = false;
            let turn = rq.submit(|token| {
                let mut state = self.lock();
                let signal = token.signal();
                if state.is_taken(&range) {
                    state.waiting.push(signal);
                } else {
                    state.taken.push(range.clone());
                    is_taken = true;
                    drop(state);
                    drop(signal);
                }
                Ok(())
            });
            turn.await?;
            if is_taken {
                return Ok(Claim { claims: self, range });
            }
        }
    }

    /// Locks a range; `None` if another request holds an overlapping range.
    pub fn try_claim(&self, range: Range<u64>) -> Option<Claim<'_>> {
        let mut state = self.lock();
        if state.is_taken(&range) {
            return None;
        }
        state.taken.push(range.clone());
        Some(Claim { claims: self, range })
    }
}

impl State {
    fn is_taken(&self, range: &Range<u64>) -> bool {
        self.taken.iter().any(|other| other.start < range.end && range.start < other.end)
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut state = self.claims.lock();
        if let Some(index) = state.taken.iter().position(|range| *range == self.range) {
            state.taken.swap_remove(index);
        }
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        drop(waiting);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::block_on;
    use std::sync::mpsc;

    #[test]
    fn claim_of_a_taken_range_waits_and_others_do_not() {
        let claims = Claims::default();
        let (send, receive) = mpsc::channel();
        std::thread::scope(|scope| {
            block_on(async |rq| {
                let first = claims.claim(rq, 2..5).await.unwrap();
                drop(claims.claim(rq, 5..6).await.unwrap());
                let second = scope.spawn(|| {
                    block_on(async |rq| {
                        let _claim = claims.claim(rq, 4..9).await.unwrap();
                        send.send(()).unwrap();
                    })
                });
                while claims.lock().waiting.is_empty() {
                    std::thread::yield_now();
                }
                assert!(receive.try_recv().is_err());
                drop(first);
                assert!(receive.recv().is_ok());
                second.join().unwrap().unwrap();
            })
            .unwrap();
        });
    }
}
