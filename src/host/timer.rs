// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! One thread for the timers of all nodes. It runs as long as a [`Ticker`] exists, and never waits for a
//! server.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use super::mutex::{Condvar, Mutex};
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

/// The tickers: number, time of the next call, function. Locked during the calls. Lock order: first this,
/// then [`STATE`].
static TICKERS: Mutex<Vec<(u64, Instant, Tick)>> = Mutex::new(Vec::new());
static STATE: Mutex<State> =
    Mutex::new(State { sleepers: Vec::new(), next: None, last_number: 0, is_running: false });
static CHANGED: Condvar = Condvar::new();

struct State {
    /// Requests that sleep, with their deadlines and numbers; each continues when its signal is dropped.
    sleepers: Vec<(Instant, u64, Signal)>,
    /// When the next round is due; `None` if nothing has been scheduled since the last one began.
    next: Option<Instant>,
    /// The number of the newest ticker or sleeper.
    last_number: u64,
    is_running: bool,
}

impl State {
    fn new_number(&mut self) -> u64 {
        self.last_number = self.last_number.wrapping_add(1);
        self.last_number
    }

    fn schedule(&mut self, at: Instant) {
        if self.next.is_none_or(|next| at < next) {
            self.next = Some(at);
            CHANGED.notify_one();
        }
    }
}

/// A function that the thread calls again and again. Dropping this waits for a call that is running, and
/// drops the function.
#[derive(Debug)]
pub struct Ticker(u64);

impl Ticker {
    /// Calls `tick` at once, and then after each pause that it returns. `tick` gets the time, and must not
    /// block.
    ///
    /// # Errors
    /// The system's if it has no threads.
    pub fn start(tick: impl FnMut(Instant) -> Duration + Send + 'static) -> Result<Self, Errno> {
        let (mut tickers, mut state, now) = (TICKERS.lock(), STATE.lock(), Instant::now());
        if !state.is_running {
            thread::spawn("qbr-timer", run)?;
            state.is_running = true;
        }
        let number = state.new_number();
        tickers.push((number, now, Box::new(tick)));
        state.schedule(now);
        Ok(Self(number))
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        TICKERS.lock().retain(|(number, ..)| *number != self.0);
        STATE.lock().schedule(Instant::now());
    }
}

/// Ends a sleep of [`Request::sleep_with_alarm`] when it is dropped, on any thread.
#[derive(Debug)]
pub struct Alarm {
    number: u64,
    deadline: Instant,
}

impl Alarm {
    /// Whether the sleep ends without the alarm, as its deadline has passed.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.deadline <= Instant::now()
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        let mut state = STATE.lock();
        let index = state.sleepers.iter().position(|(_, number, _)| *number == self.number);
        let sleeper = index.map(|index| state.sleepers.swap_remove(index));
        drop(state);
        drop(sleeper);
    }
}

impl Request {
    /// Sleeps for `time` or a little longer.
    ///
    /// # Errors
    /// As [`Request::sleep_with_alarm`].
    pub async fn sleep(&self, time: Duration) -> Result<(), Errno> {
        let (woken, _alarm) = self.sleep_with_alarm(time);
        woken.await.map(drop)
    }

    /// Waits for `work`; `None` after `time`. The caller may continue waiting then.
    ///
    /// # Errors
    /// As [`Request::sleep_with_alarm`], if `work` is not ready at once.
    pub async fn timeout<F: Future>(
        &self,
        time: Duration,
        mut work: Pin<&mut F>,
    ) -> Result<Option<F::Output>, Errno> {
        let (mut woken, _alarm) = self.sleep_with_alarm(time);
        poll_fn(|context| match work.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Ok(Some(output))),
            Poll::Pending => Pin::new(&mut woken).poll(context).map_ok(|_| None),
        })
        .await
    }

    /// Completes after `time` or a little later, or as soon as the alarm is dropped. Fails with `ENOMEM`, or
    /// with `ENOMEDIUM` unless a [`Ticker`] exists.
    pub fn sleep_with_alarm(&self, time: Duration) -> (Completion, Alarm) {
        let (mut state, now) = (STATE.lock(), Instant::now());
        let (number, deadline) = (state.new_number(), now.checked_add(time).unwrap_or(now));
        let woken = self.submit(|token| {
            if !state.is_running {
                return Err(Errno::ENOMEDIUM);
            }
            state.sleepers.try_reserve(1).map_err(|_| Errno::ENOMEM)?;
            state.sleepers.push((deadline, number, token.signal()));
            state.schedule(deadline);
            Ok(())
        });
        (woken, Alarm { number, deadline })
    }
}

/// The life of the thread.
fn run() {
    let mut due = Vec::new();
    loop {
        let (mut tickers, now) = (TICKERS.lock(), Instant::now());
        let after = |pause| now.checked_add(pause).unwrap_or(now);
        for (_, at, tick) in tickers.iter_mut().filter(|(_, at, _)| *at <= now) {
            *at = after(unwind::catch(|| tick(now)).unwrap_or(IDLE));
        }
        let mut state = STATE.lock();
        if tickers.is_empty() {
            state.is_running = false;
            state.sleepers.clear();
            return;
        }
        state.sleepers.sort_unstable_by_key(|(at, ..)| *at);
        let count = state.sleepers.partition_point(|(at, ..)| *at <= now);
        due.extend(state.sleepers.drain(..count));
        state.next =
            tickers.iter().map(|(_, at, _)| *at).chain(state.sleepers.first().map(|(at, ..)| *at)).min();
        drop((state, tickers));
        due.clear();
        wait_for_next_round(after(RESOLUTION));
    }
}

fn wait_for_next_round(earliest: Instant) {
    let mut state = STATE.lock();
    loop {
        let left =
            state.next.map_or(IDLE, |next| next.max(earliest).saturating_duration_since(Instant::now()));
        if left.is_zero() {
            return;
        }
        state = CHANGED.wait_timeout(state, left).0;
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
        let (begun, time) = (Instant::now(), Duration::from_millis(5));
        assert_eq!(block_on(async |rq| rq.sleep(time).await), Ok(Ok(())));
        assert!((time..IDLE / 2).contains(&begun.elapsed()));
    }

    #[test]
    fn alarm_ends_a_sleep_before_its_deadline() {
        let (_ticker, begun) = (Ticker::start(|_| IDLE).unwrap(), Instant::now());
        let woken = block_on(async |rq| {
            let (woken, alarm) = rq.sleep_with_alarm(IDLE);
            std::thread::spawn(move || drop(alarm));
            woken.await
        });
        assert_eq!(woken, Ok(Ok(0)));
        assert!(begun.elapsed() < IDLE / 2);
    }
}
