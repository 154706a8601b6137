// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! A table of operations in flight, in which another thread finds the stalled ones. Adding and removing read
//! no clock, and allocate only while the table grows.

use std::ops::Deref;
use std::time::{Duration, Instant};

use super::mutex::Mutex;

/// The table.
#[derive(Debug)]
pub struct InFlight<T>(Mutex<Slots<T>>);

#[derive(Debug)]
struct Slots<T> {
    slots: Vec<Slot<T>>,
    /// The first free slot; the length of `slots` if there is none.
    free: usize,
}

#[derive(Debug)]
enum Slot<T> {
    /// Has the index of the next free slot.
    Free(usize),
    /// Has the time at which [`InFlight::oldest`] first saw the item.
    Used(T, Option<Instant>),
}

/// Keeps an item in a table. `R` is a reference to the table, or an `Arc` of it.
#[derive(Debug)]
pub struct InFlightEntry<T, R: Deref<Target = InFlight<T>>> {
    table: R,
    index: usize,
}

impl<T> Default for InFlight<T> {
    fn default() -> Self {
        Self(Mutex::new(Slots { slots: Vec::new(), free: 0 }))
    }
}

impl<T> InFlight<T> {
    /// Adds an item to `table`. Without memory the item is left out.
    pub fn add<R: Deref<Target = Self>>(table: R, item: T) -> InFlightEntry<T, R> {
        let mut state = table.0.lock();
        let Slots { slots, free } = &mut *state;
        if *free == slots.len() && slots.try_reserve(1).is_ok() {
            slots.push(Slot::Free(free.saturating_add(1)));
        }
        let mut index = usize::MAX;
        if let Some(slot) = slots.get_mut(*free)
            && let Slot::Free(next) = *slot
        {
            *slot = Slot::Used(item, None);
            index = std::mem::replace(free, next);
        }
        drop(state);
        InFlightEntry { table, index }
    }

    /// The oldest item for which `select` returns something, and its age. An age counts from the first call
    /// that saw the item. No item leaves the table while `select` runs.
    pub fn oldest<S>(&self, now: Instant, select: impl Fn(&T) -> Option<S>) -> Option<(S, Duration)> {
        let mut state = self.0.lock();
        let selected = state.slots.iter_mut().filter_map(|slot| {
            let Slot::Used(item, since) = slot else { return None };
            let age = now.saturating_duration_since(*since.get_or_insert(now));
            Some((select(item)?, age))
        });
        selected.max_by_key(|(_, age)| *age)
    }

    /// Calls `look` with each item. No item leaves the table meanwhile.
    pub fn for_each(&self, mut look: impl FnMut(&T)) {
        for slot in &self.0.lock().slots {
            if let Slot::Used(item, _) = slot {
                look(item);
            }
        }
    }
}

impl<T, R: Deref<Target = InFlight<T>>> InFlightEntry<T, R> {
    /// The reference to the table.
    pub fn table(&self) -> &R {
        &self.table
    }

    /// Changes the item, which keeps its age.
    pub fn update(&self, change: impl FnOnce(&mut T)) {
        let mut state = self.table.0.lock();
        if let Some(Slot::Used(item, _)) = state.slots.get_mut(self.index) {
            change(item);
        }
    }
}

impl<T, R: Deref<Target = InFlight<T>>> Drop for InFlightEntry<T, R> {
    fn drop(&mut self) {
        let mut state = self.table.0.lock();
        let Slots { slots, free } = &mut *state;
        if let Some(slot) = slots.get_mut(self.index) {
            *slot = Slot::Free(std::mem::replace(free, self.index));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn oldest_is_the_selected_item_that_was_seen_first() {
        let (table, begin) = (InFlight::default(), Instant::now());
        let first = InFlight::add(&table, 1);
        assert_eq!(table.oldest(begin, |_| None::<()>), None);
        let _second = InFlight::add(&table, 2);
        first.update(|item| *item = 3);
        assert_eq!(table.oldest(begin + SECOND, |item| Some(*item)), Some((3, SECOND)));
        assert_eq!(table.oldest(begin + 2 * SECOND, |item| (*item == 2).then_some(2)), Some((2, SECOND)));
    }

    #[test]
    fn slots_are_used_again_without_their_age() {
        let (table, begin) = (InFlight::default(), Instant::now());
        for round in 0..3 {
            let entries: Vec<_> = (0..5).map(|item| InFlight::add(&table, item)).collect();
            assert_eq!(table.oldest(begin + round * SECOND, |_| Some(())), Some(((), Duration::ZERO)));
            drop(entries);
            assert_eq!(table.oldest(begin, |_| Some(())), None);
        }
        assert_eq!(table.0.lock().slots.len(), 5);
    }
}
