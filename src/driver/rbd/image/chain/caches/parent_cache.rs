// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The parent cache: Ceph's daemon `ceph-immutable-object-cache` keeps objects of parents in files, for all
//! VMs of a host.
//!
//! The protocol does not name the cluster, and the daemon keeps whatever an OSD answers for a snapshot that
//! was removed or does not exist yet. So before a file is used, its checksum is compared with one that the
//! OSD computes. Whatever goes wrong, the caller reads from the cluster.
//!
//! The disk below the files may hang. So every access has a deadline, and reads into private memory, as it
//! may continue after its request.

use std::collections::HashMap;
use std::fmt::Display;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::daemon;
use super::source::Source;
use crate::backend::local::LocalFile;
use crate::driver::ahead::ObjectId;
use crate::driver::rbd::format::object_cache::Object;
use crate::driver::rbd::format::striping::ObjectRange;
use crate::errno::Errno;
use crate::host::stats::Count;
use crate::host::{Mutex, RangeLock, Request, qemu, try_blocking};
use crate::iov::{ReadMemory, Span};

/// The most objects that are remembered. Then all are forgotten.
const MAX_OBJECTS: usize = 16_384;
/// The first pause before the daemon is asked again for an object that it had no file for.
const OBJECT_PAUSE: Duration = Duration::from_millis(100);
/// The deadline of each access to the daemon and its files.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The first pause after a failure of the daemon or its disk.
const DAEMON_PAUSE: Duration = Duration::from_secs(1);
/// Pauses double up to this one.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// What a node knows of the daemon and its files.
#[derive(Debug)]
pub(super) struct ParentCache {
    /// The name of the image, for messages.
    name: String,
    state: Mutex<State>,
    /// The numbers of the objects that are being asked for, so that concurrent reads ask once.
    asking: RangeLock,
    has_warned: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// A file that was verified, or the pause before the next question.
    objects: HashMap<ObjectId, Result<Arc<LocalFile>, Pause>>,
    /// Set from a failure of the daemon until its next answer.
    failure: Option<Pause>,
    /// Set from an access that has passed its deadline until one that has not. No file is read during this
    /// pause.
    hang: Option<Pause>,
}

#[derive(Debug, Clone, Copy)]
struct Pause {
    begun: Instant,
    length: Duration,
}

impl Pause {
    /// The pause that follows `last`; without one it has the length `first`.
    fn after(last: Option<Self>, first: Duration) -> Self {
        let length = last.map_or(first, |last| last.length.saturating_mul(2).max(first).min(MAX_PAUSE));
        Self { begun: Instant::now(), length }
    }

    /// Begins the next pause after a failure, unless a concurrent request has done so.
    fn renew(pause: &mut Option<Self>) {
        if pause.is_none_or(Self::is_over) {
            *pause = Some(Self::after(*pause, DAEMON_PAUSE));
        }
    }

    fn is_over(self) -> bool {
        self.begun.elapsed() >= self.length
    }
}

/// Where a read of an object goes.
enum Route {
    File(Arc<LocalFile>),
    Cluster,
    Daemon,
}

impl State {
    fn route(&self, id: ObjectId) -> Route {
        match self.objects.get(&id) {
            _ if self.hang.is_some_and(|pause| !pause.is_over()) => Route::Cluster,
            Some(Ok(file)) => Route::File(Arc::clone(file)),
            Some(Err(pause)) if !pause.is_over() => Route::Cluster,
            _ if self.failure.is_some_and(|pause| !pause.is_over()) => Route::Cluster,
            _ => Route::Daemon,
        }
    }

    /// Remembers the verified file of an object; or that there is none, with the length of the first pause.
    fn set(&mut self, id: ObjectId, file: Result<Arc<LocalFile>, Duration>) {
        let last = self.objects.remove(&id).and_then(Result::err);
        if self.objects.len() >= MAX_OBJECTS {
            self.objects.clear();
        }
        if self.objects.try_reserve(1).is_ok() {
            self.objects.insert(id, file.map_err(|first| Pause::after(last, first)));
        }
    }
}

impl ParentCache {
    pub(super) fn new(name: String) -> Self {
        Self {
            name,
            state: Mutex::default(),
            asking: RangeLock::default(),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Reads a range of an object from its file. Returns the number of bytes; `None` if the caller has to ask
    /// the cluster.
    pub(super) async fn read(
        &self,
        rq: &Request,
        source: Source<'_>,
        range: &ObjectRange,
        to: Span<'_>,
    ) -> Option<i64> {
        let socket = source.config.parent_cache.as_ref()?;
        let id = source.final_object(range.object)?;
        let route = self.state.lock().route(id);
        let file = match route {
            Route::File(file) => file,
            Route::Cluster => return None,
            Route::Daemon => Box::pin(self.find(rq, source, socket, id)).await?,
        };
        let (offset, length) = (range.offset, to.length());
        let Some(bytes) = self.access(rq, move || file.read(offset, length)).await? else {
            self.state.lock().set(id, Err(OBJECT_PAUSE));
            return None;
        };
        ReadMemory::Buffer(to).copy_in(0, &bytes, bytes.len()).ok()?;
        source.state.stats().add(Count::ParentCacheHitBytes, range.length);
        i64::try_from(bytes.len()).ok()
    }

    /// Starts a blocking call to the daemon or its files. `None` if the call has no thread, or passes its
    /// deadline.
    fn access<'a, T, F>(&'a self, rq: &Request, call: F) -> impl Future<Output = Option<T>> + use<'a, T, F>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let result = try_blocking(rq, TIMEOUT, call);
        async move {
            let result = result.await;
            match result {
                Ok(_) => {
                    self.state.lock().hang.take_if(|pause| pause.is_over());
                }
                Err(Errno::ETIMEDOUT) => {
                    Pause::renew(&mut self.state.lock().hang);
                    self.warn(format_args!("has not read a file within {} s", TIMEOUT.as_secs()));
                }
                Err(_) => {}
            }
            result.ok()
        }
    }

    /// Asks the daemon for the file of an object, verifies the file, and remembers the result.
    async fn find(
        &self,
        rq: &Request,
        source: Source<'_>,
        socket: &Arc<Path>,
        id: ObjectId,
    ) -> Option<Arc<LocalFile>> {
        let _range_guard = self.asking.lock(rq, id.number..id.number.saturating_add(1)).await.ok()?;
        let route = self.state.lock().route(id);
        match route {
            Route::File(file) => return Some(file),
            Route::Cluster => return None,
            Route::Daemon => {}
        }
        let file = match self.ask(rq, source, socket, id).await {
            Some(file) => self.verify(rq, source, id, &file).await.map(|()| file),
            None => Err(OBJECT_PAUSE),
        };
        self.state.lock().set(id, file.clone());
        file.ok()
    }

    async fn ask(
        &self,
        rq: &Request,
        source: Source<'_>,
        socket: &Arc<Path>,
        id: ObjectId,
    ) -> Option<Arc<LocalFile>> {
        let object = Object {
            pool: id.pool,
            namespace: source.data.pool.namespace().to_owned(),
            snapshot: id.snapshot,
            name: source.data.object_name(id.number),
            size: source.data.layout().object_size(),
        };
        let path = Arc::clone(socket);
        let answer = self.access(rq, move || {
            let Some(file) = daemon::lookup(&path, &object)? else { return Ok(None) };
            match LocalFile::open(file, object.size) {
                // The daemon has evicted the file since.
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                opened => opened.map(Some),
            }
        });
        let answer = answer.await?;
        let mut state = self.state.lock();
        match answer {
            Ok(file) => {
                state.failure = None;
                file.map(Arc::new)
            }
            Err(error) => {
                Pause::renew(&mut state.failure);
                drop(state);
                self.warn(format_args!("at {} fails: {error}", socket.display()));
                None
            }
        }
    }

    /// Checks that a file has the bytes of its object. The error is the pause before the next attempt.
    async fn verify(
        &self,
        rq: &Request,
        source: Source<'_>,
        id: ObjectId,
        file: &Arc<LocalFile>,
    ) -> Result<(), Duration> {
        let file = Arc::clone(file);
        let of_file = self.access(rq, move || file.checksum());
        match (source.data.checksum(rq, id.number).await, of_file.await.flatten()) {
            (Ok(Some(of_object)), Some(of_file)) if of_object == of_file => Ok(()),
            (Ok(Some(_)), Some(_)) => {
                let name = source.data.object_name(id.number);
                self.warn(format_args!("has a wrong copy of {name:?}; its daemon may serve another cluster"));
                Err(MAX_PAUSE)
            }
            _ => Err(OBJECT_PAUSE),
        }
    }

    /// Only the first call logs a line.
    fn warn(&self, what: impl Display) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            let name = &self.name;
            qemu::report_warning(&format!(
                "rbd image '{name}': the parent cache {what}; the cluster serves its reads meanwhile"
            ));
        }
    }
}
