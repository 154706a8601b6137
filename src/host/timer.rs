// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One thread for the timers of all nodes. It runs as long as a [`Ticker`] exists, and never waits for a server.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::request::Request;
use super::token::{Completion, Signal};
use super::{thread, unwind};
use crate::errno::Errno;

/// The shortest time between two rounds of the thread, so that it wakes many requests at once.
const RESOLUTION: Duration = Duration::from_millis(1);
/// The longest time between two rounds, and the pause of a ticker that has panicked.
const IDLE: Duration = Duration::from_secs(60);

/// Gets the time, and returns the pause until its next call.
type Tick = Box<dyn FnMut(Instant) -> Duration + Send>;

/// The tickers: number, time of the next call, function. Locked during the calls. Lock order: first this, then [`STATE`].
static TICKERS: Mutex<Vec<(u64, Instant, Tick)>> = Mutex::new(Vec::new());
static STATE: Mutex<State> =
    Mutex::new(State { sleepers: Vec::new(), next: None, last_ticker: 0, is_running: false });
static CHANGED: Condvar = Condvar::new();

struct State {
    /// Requests that sleep; each goes on when its signal is dropped.
    sleepers: Vec<(Instant, Signal)>,
    /// When the next round is due; `None` if nothing has been scheduled since the last one began.
    next: Option<Instant>,
    last_ticker: u64,
    is_running: bool,
}

impl State {
    fn schedule(&mut self, at: Instant) {
        if self.next.is_none_or(|next| at < next) {
            self.next = Some(at);
            CHANGED.notify_one();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A function that the thread calls again and again. Dropping this waits for a call that is running, and drops the function.
#[derive(Debug)]
pub struct Ticker(u64);

impl Ticker {
    /// Calls `tick` at once, and then after each pause that it returns. `tick` gets the time, and must not block.
    ///
    /// # Errors
    /// The system's if it has no threads.
    pub fn start(tick: impl FnMut(Instant) -> Duration + Send + 'static) -> Result<Self, Errno> {
        let (mut tickers, mut state, now) = (lock(&TICKERS), lock(&STATE), Instant::now());
        if !state.is_running {
            thread::spawn("qbr-timer", run)?;
            state.is_running = true;
        }
        state.last_ticker = state.last_ticker.wrapping_add(1);
        tickers.push((state.last_ticker, now, Box::new(tick)));
        state.schedule(now);
        Ok(Self(state.last_ticker))
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        lock(&TICKERS).retain(|(number, ..)| *number != self.0);
        lock(&STATE).schedule(Instant::now());
    }
}

impl Request {
    /// Completes at `deadline` or a little later. Fails with `ENOMEM`, or with `ENOMEDIUM` unless a [`Ticker`] exists.
    pub fn sleep_until(&self, deadline: Instant) -> Completion {
        self.submit(|token| {
            let mut state = lock(&STATE);
            if !state.is_running {
                return Err(Errno::ENOMEDIUM);
            }
            state.sleepers.try_reserve(1).map_err(|_| Errno::ENOMEM)?;
            state.sleepers.push((deadline, token.signal()));
            state.schedule(deadline);
            Ok(())
        })
    }
}

/// The life of the thread.
fn run() {
    let mut due = Vec::new();
    loop {
        let (mut tickers, now) = (lock(&TICKERS), Instant::now());
        let after = |pause| now.checked_add(pause).unwrap_or(now);
        for (_, at, tick) in tickers.iter_mut().filter(|(_, at, _)| *at <= now) {
            *at = after(unwind::catch(|| tick(now)).unwrap_or(IDLE));
        }
        let mut state = lock(&STATE);
        if tickers.is_empty() {
            state.is_running = false;
            state.sleepers.clear();
            return;
        }
        state.sleepers.sort_unstable_by_key(|(at, _)| *at);
        let count = state.sleepers.partition_point(|(at, _)| *at <= now);
        due.extend(state.sleepers.drain(..count));
        state.next =
            tickers.iter().map(|(_, at, _)| *at).chain(state.sleepers.first().map(|(at, _)| *at)).min();
        drop((state, tickers));
        due.clear();
        wait_for_next_round(after(RESOLUTION));
    }
}

fn wait_for_next_round(earliest: Instant) {
    let mut state = lock(&STATE);
    loop {
        let left =
            state.next.map_or(IDLE, |next| next.max(earliest).saturating_duration_since(Instant::now()));
        if left.is_zero() {
            return;
        }
        state = CHANGED.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::host::block_on;

    #[test]
    fn ticker_is_called_after_its_pauses_until_it_is_dropped() {
        let (send, times) = channel();
        let pause = Duration::from_millis(5);
        let ticker = Ticker::start(move |now| send.send(now).map_or(IDLE, |()| pause)).unwrap();
        let (first, second) = (times.recv().unwrap(), times.recv().unwrap());
        assert!(second >= first + pause);
        drop(ticker);
        // The channel ends, as the function is gone.
        times.iter().for_each(drop);
    }

    #[test]
    fn short_sleep_does_not_wait_for_a_long_pause() {
        let _ticker = Ticker::start(|_| IDLE).unwrap();
        let deadline = Instant::now() + Duration::from_millis(5);
        assert_eq!(block_on(async |rq| rq.sleep_until(deadline).await), Ok(Ok(0)));
        assert!((deadline..deadline + IDLE / 2).contains(&Instant::now()));
    }
}
