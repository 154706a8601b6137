// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The rules of the I/O scheduler: which small writes go out at once, and which form a batch. No I/O;
//! model-checked with loom.
//!
//! An OSD executes the operations on an object one after the other, and each costs much more than its bytes.
//! So while [`MAX_IN_FLIGHT`] writes of an object are in flight, further ones are collected in a batch. When
//! writes complete, one waiting request becomes the leader: it writes the batch, and completes the other
//! requests. There is no timer.
//!
//! The requests of a batch complete together, so their successors arrive together. The first successor lets
//! the event loop run once, and then leads all writes that have arrived meanwhile.

use std::collections::TryReserveError;
use std::mem;
use std::sync::PoisonError;

#[cfg(loom)]
use loom::sync::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
#[cfg(not(loom))]
use std::sync::{Mutex, MutexGuard};

/// How many writes of an object are in flight before further ones wait.
const MAX_IN_FLIGHT: u32 = 2;
/// A batch waits until no write of its object is in flight, or until it has this many bytes: then another
/// operation costs little.
const ENOUGH: usize = 256 << 10;

/// The small writes of all objects. `C` is the content of a batch, and `W` wakes a waiting request.
#[derive(Debug)]
pub(super) struct Batches<C, W>(Mutex<Writes<C, W>>);

#[derive(Debug)]
struct Writes<C, W> {
    /// Has at most one entry for each write in flight, so it needs no keyed hash.
    objects: FxHashMap<u64, Object<C, W>>,
    /// The object whose last write was a batch, until its next write arrives.
    batched: Option<u64>,
}

/// The writes of one object.
#[derive(Debug)]
struct Object<C, W> {
    /// How many writes are in flight, or about to be sent.
    in_flight: u32,
    /// The batch that waits.
    next: Batch<C, W>,
    /// A request has been chosen to write `next`.
    has_leader: bool,
}

/// The merged writes of several requests.
#[derive(Debug, Default)]
pub(super) struct Batch<C, W> {
    pub(super) content: C,
    /// How many bytes the requests have, together.
    bytes: usize,
    /// The requests that wait for their results: all but the leader.
    pub(super) waiting: Vec<W>,
}

/// What a request has to do with its write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Write its own bytes.
    Begin,
    /// Let the event loop run, and then call [`Batches::lead`].
    Gather,
    /// Call [`Batches::lead`].
    Lead,
    /// Wait for the result of the batch, or to become its leader.
    Wait,
}

impl<C: Default, W> Object<C, W> {
    fn new() -> Self {
        let next = Batch { content: C::default(), bytes: 0, waiting: Vec::new() };
        Self { in_flight: 0, next, has_leader: false }
    }

    /// Whether a write may begin, and does not have to wait.
    fn is_open(&self) -> bool {
        self.in_flight < MAX_IN_FLIGHT && self.next.bytes == 0
    }

    /// Whether the batch may go out if it has this many bytes.
    fn may_lead(&self, bytes: usize) -> bool {
        let is_enough = self.in_flight == 0 || self.in_flight < MAX_IN_FLIGHT && bytes >= ENOUGH;
        !self.has_leader && is_enough
    }

    fn begin(&mut self) {
        self.in_flight = self.in_flight.saturating_add(1);
    }

    /// See [`Batches::enter`]. `follows_batch` says that the last write of the object was a batch.
    fn enter<E: From<TryReserveError>>(
        &mut self,
        follows_batch: bool,
        bytes: usize,
        collect: impl FnOnce(&mut C) -> Result<(), E>,
        waiter: impl FnOnce() -> W,
    ) -> Result<Step, E> {
        let all = self.next.bytes.saturating_add(bytes);
        let step = match () {
            () if self.is_open() && !follows_batch => Step::Begin,
            () if self.is_open() => Step::Gather,
            () if self.may_lead(all) => Step::Lead,
            () => Step::Wait,
        };
        if step == Step::Wait {
            self.next.waiting.try_reserve(1)?;
        }
        if step != Step::Begin {
            collect(&mut self.next.content)?;
            self.next.bytes = all;
            self.has_leader |= step != Step::Wait;
        }
        if step == Step::Wait {
            self.next.waiting.push(waiter());
        } else {
            self.begin();
        }
        Ok(step)
    }
}

impl<C: Default, W> Default for Batches<C, W> {
    fn default() -> Self {
        Self(Mutex::new(Writes { objects: FxHashMap::default(), batched: None }))
    }
}

impl<C: Default, W> Batches<C, W> {
    fn lock(&self) -> MutexGuard<'_, Writes<C, W>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a write of an object; false if the request has to call [`Batches::enter`].
    pub(super) fn begin(&self, object: u64) -> bool {
        let mut writes = self.lock();
        if writes.batched == Some(object) {
            return false;
        }
        let writes = writes.objects.entry(object).or_insert_with(Object::new);
        let begins = writes.is_open();
        if begins {
            writes.begin();
        }
        begins
    }

    /// Decides on a write of `bytes` bytes of an object. Except for [`Step::Begin`], `collect` adds the write
    /// to the batch, or fails and changes nothing. For [`Step::Wait`], `waiter` makes the handle that wakes
    /// the request.
    ///
    /// # Errors
    /// Those of `collect`, and a lack of memory. Then the write may go out without being counted.
    pub(super) fn enter<E: From<TryReserveError>>(
        &self,
        object: u64,
        bytes: usize,
        collect: impl FnOnce(&mut C) -> Result<(), E>,
        waiter: impl FnOnce() -> W,
    ) -> Result<Step, E> {
        let mut all = self.lock();
        let follows_batch = all.batched.take_if(|batched| *batched == object).is_some();
        let writes = all.objects.entry(object).or_insert_with(Object::new);
        let step = writes.enter(follows_batch, bytes, collect, waiter);
        // The write could not be collected, and no other write will end and remove the entry.
        if writes.in_flight == 0 {
            all.objects.remove(&object);
        }
        step
    }

    /// Takes the batch of an object, for its leader.
    pub(super) fn lead(&self, object: u64) -> Batch<C, W> {
        let mut writes = self.lock();
        let writes = writes.objects.entry(object).or_insert_with(Object::new);
        writes.has_leader = false;
        mem::replace(&mut writes.next, Object::new().next)
    }

    /// Ends a write of an object. Returns the handle of the request that becomes the leader now, if there is
    /// one.
    pub(super) fn end(&self, object: u64, is_batch: bool) -> Option<W> {
        let mut all = self.lock();
        if is_batch {
            all.batched = Some(object);
        }
        let writes = all.objects.get_mut(&object)?;
        writes.in_flight = writes.in_flight.saturating_sub(1);
        let leader = if writes.may_lead(writes.next.bytes) { writes.next.waiting.pop() } else { None };
        if leader.is_some() {
            writes.has_leader = true;
            writes.begin();
        }
        if writes.in_flight == 0 {
            all.objects.remove(&object);
        }
        leader
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    const BLOCK: usize = 4096;

    /// Enters a write of object 7, which has a number.
    fn enter(batches: &Batches<Vec<u32>, u32>, number: u32, bytes: usize) -> Option<Step> {
        let collect = |content: &mut Vec<u32>| {
            content.push(number);
            Ok::<_, TryReserveError>(())
        };
        batches.enter(7, bytes, collect, || number).ok()
    }

    /// Object 7 has two writes in flight, and three wait.
    fn busy() -> Batches<Vec<u32>, u32> {
        let batches = Batches::default();
        let steps = [0, 1, 2, 3, 4].map(|number| enter(&batches, number, BLOCK));
        assert_eq!(steps, [Step::Begin, Step::Begin, Step::Wait, Step::Wait, Step::Wait].map(Some));
        batches
    }

    #[test]
    fn what_waits_goes_out_when_the_last_write_has_ended() {
        let batches = busy();
        assert_eq!(batches.end(7, false), None);
        assert_eq!(batches.end(7, false), Some(4));
        let batch = batches.lead(7);
        assert_eq!((batch.content, batch.waiting), (vec![2, 3, 4], vec![2, 3]));
    }

    #[test]
    fn much_that_waits_goes_out_when_one_write_has_ended() {
        let batches = busy();
        assert_eq!(enter(&batches, 5, ENOUGH), Some(Step::Wait));
        assert_eq!(batches.end(7, false), Some(5));
    }

    #[test]
    fn much_that_comes_goes_out_beside_one_write() {
        let batches = busy();
        assert_eq!(batches.end(7, false), None);
        assert_eq!(enter(&batches, 5, ENOUGH), Some(Step::Lead));
    }

    #[test]
    fn nothing_overtakes_what_waits() {
        let batches = busy();
        assert_eq!(batches.end(7, false), None);
        assert!(!batches.begin(7));
        assert_eq!(enter(&batches, 5, BLOCK), Some(Step::Wait));
        assert_eq!(batches.end(7, false), Some(5));
        // It is woken, and has not looked yet.
        assert_eq!(enter(&batches, 6, ENOUGH), Some(Step::Wait));
        assert_eq!(batches.lead(7).content, [2, 3, 4, 5, 6]);
    }

    #[test]
    fn first_write_after_those_of_several_requests_gathers_others() {
        let batches = busy();
        batches.end(7, false);
        batches.end(7, false);
        assert!(!batches.lead(7).waiting.is_empty());
        assert_eq!(batches.end(7, true), None);
        assert!(!batches.begin(7) && batches.begin(8));
        assert_eq!(enter(&batches, 5, BLOCK), Some(Step::Gather));
        assert_eq!(enter(&batches, 6, BLOCK), Some(Step::Wait));
        let batch = batches.lead(7);
        assert_eq!((batch.content, batch.waiting), (vec![5, 6], vec![6]));
        assert!(batches.begin(7));
    }

    #[test]
    fn object_without_writes_is_forgotten() {
        let batches = Batches::<Vec<u32>, u32>::default();
        assert!(batches.begin(7) && batches.begin(7) && !batches.begin(7));
        assert_eq!((batches.end(7, false), batches.end(7, false)), (None, None));
        assert!(batches.lock().objects.is_empty());
    }

    #[test]
    fn write_that_can_not_be_collected_leaves_nothing() {
        let batches = Batches::<Vec<u32>, u32>::default();
        assert_eq!(batches.end(7, true), None);
        let no_memory = Vec::<u8>::new().try_reserve(usize::MAX);
        assert!(batches.enter(7, BLOCK, |_| no_memory, || 0).is_err());
        assert!(batches.lock().objects.is_empty() && batches.begin(7));
    }
}

#[cfg(all(test, loom))]
mod models {
    use super::*;
    use loom::sync::atomic::{AtomicU32, Ordering};
    use loom::sync::{Arc, Condvar};
    use loom::thread;

    /// The message to a waiting request: it must write, or its data was written.
    const LEAD: u32 = 1;
    const WRITTEN: u32 = 2;

    /// A request that waits.
    #[derive(Clone)]
    struct Sleeper(Arc<(Mutex<u32>, Condvar)>);

    impl Sleeper {
        fn new() -> Self {
            Self(Arc::new((Mutex::new(0), Condvar::new())))
        }

        fn tell(&self, what: u32) {
            let before = mem::replace(&mut *self.0.0.lock().unwrap(), what);
            assert_eq!(before, 0, "told twice");
            self.0.1.notify_one();
        }

        fn sleep(&self) -> u32 {
            let mut told = self.0.0.lock().unwrap();
            while *told == 0 {
                told = self.0.1.wait(told).unwrap();
            }
            *told
        }
    }

    struct Model {
        batches: Batches<Vec<usize>, Sleeper>,
        in_flight: AtomicU32,
        written: Vec<AtomicU32>,
    }

    impl Model {
        fn write(&self, requests: &[usize]) {
            assert!(self.in_flight.fetch_add(1, Ordering::Relaxed) < MAX_IN_FLIGHT);
            for request in requests {
                self.written[*request].fetch_add(1, Ordering::Relaxed);
            }
            self.in_flight.fetch_sub(1, Ordering::Relaxed);
        }

        fn end(&self, is_batch: bool) {
            if let Some(leader) = self.batches.end(0, is_batch) {
                leader.tell(LEAD);
            }
        }

        fn lead(&self) {
            let batch = self.batches.lead(0);
            self.write(&batch.content);
            self.end(!batch.waiting.is_empty());
            batch.waiting.iter().for_each(|waiting| waiting.tell(WRITTEN));
        }

        fn request(&self, number: usize) {
            if self.batches.begin(0) {
                self.write(&[number]);
                self.end(false);
                return;
            }
            let sleeper = Sleeper::new();
            let collect = |content: &mut Vec<usize>| {
                content.push(number);
                Ok::<_, TryReserveError>(())
            };
            match self.batches.enter(0, 1, collect, || sleeper.clone()).unwrap() {
                Step::Begin => {
                    self.write(&[number]);
                    self.end(false);
                }
                Step::Gather | Step::Lead => self.lead(),
                Step::Wait if sleeper.sleep() == LEAD => self.lead(),
                Step::Wait => {}
            }
            assert_eq!(self.written[number].load(Ordering::Relaxed), 1);
        }
    }

    /// Some threads write once each, after a write of several requests if `follows_batch`.
    fn run(threads: usize, follows_batch: bool) {
        let mut builder = loom::model::Builder::new();
        builder.preemption_bound = Some(2);
        builder.check(move || {
            let written = (0..threads).map(|_| AtomicU32::new(0)).collect();
            let model =
                Arc::new(Model { batches: Batches::default(), in_flight: AtomicU32::new(0), written });
            model.end(follows_batch);
            let others: Vec<_> = (1..threads)
                .map(|number| {
                    let model = Arc::clone(&model);
                    thread::spawn(move || model.request(number))
                })
                .collect();
            model.request(0);
            others.into_iter().for_each(|thread| thread.join().unwrap());
            assert!(model.batches.lock().objects.is_empty());
        });
    }

    #[test]
    fn every_write_goes_out_once_and_its_request_is_told() {
        run(4, false);
    }

    #[test]
    fn every_write_after_those_of_several_requests_goes_out_once() {
        run(3, true);
    }
}
