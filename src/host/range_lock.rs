// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A lock on ranges of numbers. A request waits while another request holds an overlapping range.

use std::ops::Range;

use super::mutex::Mutex;
use super::request::Request;
use super::token::Signal;
use crate::errno::Errno;

/// The locked ranges, and the requests that wait.
#[derive(Debug, Default)]
pub struct RangeLock(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    held: Vec<Range<u64>>,
    /// Dropping a signal wakes its request, which then tries again.
    waiting: Vec<Signal>,
}

/// Holds a range until it is dropped.
#[derive(Debug)]
pub struct RangeGuard<'a> {
    ranges: &'a RangeLock,
    range: Range<u64>,
}

impl RangeLock {
    /// Locks a range. Waits while another request holds an overlapping range.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn lock(&self, rq: &Request, range: Range<u64>) -> Result<RangeGuard<'_>, Errno> {
        loop {
            let mut is_acquired = false;
            let woken = rq.submit(|token| {
                let mut state = self.0.lock();
                let signal = token.signal();
                if state.is_held(&range) {
                    state.waiting.push(signal);
                } else {
                    state.held.push(range.clone());
                    is_acquired = true;
                    drop(state);
                    drop(signal);
                }
                Ok(())
            });
            woken.await?;
            if is_acquired {
                return Ok(RangeGuard { ranges: self, range });
            }
        }
    }

    /// Locks a range; `None` if another request holds an overlapping range.
    pub fn try_lock(&self, range: Range<u64>) -> Option<RangeGuard<'_>> {
        let mut state = self.0.lock();
        if state.is_held(&range) {
            return None;
        }
        state.held.push(range.clone());
        Some(RangeGuard { ranges: self, range })
    }
}

impl State {
    fn is_held(&self, range: &Range<u64>) -> bool {
        self.held.iter().any(|other| other.start < range.end && range.start < other.end)
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.ranges.0.lock();
        if let Some(index) = state.held.iter().position(|range| *range == self.range) {
            state.held.swap_remove(index);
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
    fn lock_of_a_held_range_waits_and_others_do_not() {
        let ranges = RangeLock::default();
        let (send, receive) = mpsc::channel();
        std::thread::scope(|scope| {
            block_on(async |rq| {
                let first = ranges.lock(rq, 2..5).await.unwrap();
                drop(ranges.lock(rq, 5..6).await.unwrap());
                let second = scope.spawn(|| {
                    block_on(async |rq| {
                        let _guard = ranges.lock(rq, 4..9).await.unwrap();
                        send.send(()).unwrap();
                    })
                });
                while ranges.0.lock().waiting.is_empty() {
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
