// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The flight recorder: the last rare events of a node.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::layout::{EVENTS, EventRow, Layout, Line};
use crate::host::clock;
use crate::range::{as_len, as_u64};

/// The least time between two logs of events, so that a guest whose requests all fail doesn't fill the log.
const PAUSE: Duration = Duration::from_secs(60);

/// What the log has got of the events. Whoever records an event has exclusive access to this.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// The number of the first event that the log lacks.
    unlogged: u64,
    logged_at: Option<Instant>,
}

impl Recorder {
    /// Adds an event. A repetition of the last one is only counted, which keeps the older events.
    pub(super) fn record(&mut self, layout: &Layout, text: &Line) {
        let number = layout.recorded.get();
        let last = number.checked_sub(1).and_then(|last| row(layout, last));
        if let Some(last) = last.filter(|last| last.text.is(text)) {
            last.time.set(clock::now());
            last.count.add(1);
        } else if let Some(new) = row(layout, number) {
            new.time.set(clock::now());
            new.count.set(1);
            new.text.set(text);
            layout.recorded.add(1);
        }
    }

    /// The lines for the events that the log lacks, the oldest first. None soon after the last lines, unless
    /// the log `is_urgent`.
    pub(super) fn take_lines(&mut self, layout: &Layout, is_urgent: bool) -> Vec<String> {
        if !is_urgent && self.logged_at.is_some_and(|at| at.elapsed() < PAUSE) {
            return Vec::new();
        }
        let (end, now, node) = (layout.recorded.get(), clock::now(), layout.node.get());
        let numbers: Range<u64> = self.unlogged.max(end.saturating_sub(as_u64(EVENTS)))..end;
        (self.unlogged, self.logged_at) = (end, Some(Instant::now()));
        let line = |row: &EventRow| {
            let age = Duration::from_nanos(now.saturating_sub(row.time.get())).as_secs_f64();
            let times =
                if row.count.get() > 1 { format!(" ({} times)", row.count.get()) } else { String::new() };
            format!("{} node '{node}': {age:.3} s ago: {}{times}", layout.driver.get(), row.text.get())
        };
        numbers.filter_map(|number| row(layout, number)).map(line).collect()
    }
}

fn row(layout: &Layout, number: u64) -> Option<&EventRow> {
    layout.events.get(as_len(number) % EVENTS)
}

#[cfg(test)]
mod tests {
    use super::super::page::Page;
    use super::*;

    /// The texts that are logged after these events.
    fn logged(
        recorder: &mut Recorder,
        page: &Page,
        events: impl Iterator<Item = usize>,
        is_urgent: bool,
    ) -> Vec<String> {
        events.for_each(|event| recorder.record(page.layout(), &Line::new(event)));
        let lines = recorder.take_lines(page.layout(), is_urgent);
        lines.iter().map(|line| line.split_once("ago: ").unwrap().1.to_owned()).collect()
    }

    #[test]
    fn only_the_last_events_are_kept() {
        let lines = logged(&mut Recorder::default(), &Page::new().unwrap(), 0..1000, false);
        assert_eq!(lines, (744..1000).map(|event| event.to_string()).collect::<Vec<_>>());
    }

    #[test]
    fn repetitions_are_counted() {
        let lines =
            logged(&mut Recorder::default(), &Page::new().unwrap(), [1, 2, 2, 2, 1].into_iter(), false);
        assert_eq!(lines, ["1", "2 (3 times)", "1"]);
    }

    #[test]
    fn second_log_waits_unless_it_is_urgent_and_has_only_new_events() {
        let (mut recorder, page) = (Recorder::default(), Page::new().unwrap());
        assert_eq!(logged(&mut recorder, &page, 0..1, false), ["0"]);
        assert!(logged(&mut recorder, &page, 1..2, false).is_empty());
        assert_eq!(logged(&mut recorder, &page, 2..3, true), ["1", "2"]);
    }
}
