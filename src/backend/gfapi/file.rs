// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! An open file: synchronous calls, and asynchronous transfers.
//!
//! The synchronous calls block on the network; a driver runs them through `host::spawn_blocking` wherever the
//! caller may be a coroutine.

use std::ffi::{CStr, c_int};
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use libc::off_t;
use once_cell::sync::OnceCell;

use super::calls::Call;
use super::connection::Connection;
use super::descriptor::{close, close_unrecorded, fstat, open_again};
use super::error::{Error, is_disconnected};
use super::held_back::Mark;
use super::last_hole::{LastHole, Moment};
use super::locks::{self, Found, Holder, Lock};
use super::missed::{self, Missed};
use super::owner::Owner;
use super::position::Position;
use super::seekers::Seekers;
use super::state::{State, SyncFailures, Unblock};
use super::transfer::{Operation, Transfer, Vector};
use super::translator;
use super::watch::{begin_call, spawn_helper};
use crate::errno::Errno;
use crate::host::{Mutex, ReadGuard, Request, WriteGuard, spawn_blocking};
use crate::invariant::OrBroken;
use crate::iov::GuestIov;
use crate::range::ByteRange;
use crate::sys::gfapi::{
    glfs_discard, glfs_fallocate, glfs_fd, glfs_fgetxattr, glfs_flistxattr, glfs_fsetxattr, glfs_ftruncate,
    glfs_lseek, glfs_pread, glfs_pwritev, glfs_zerofill,
};

/// The name of the seek call in errors.
const LSEEK: &str = "glfs_lseek";

/// How long a monitor query or a close waits for the attributes of a file.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// What [`File::seek`] looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The next data.
    Data,
    /// The next hole, which may be the end of the file.
    Hole,
}

/// The data of a write.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a> {
    /// The guest's memory.
    Guest(&'a GuestIov<'a>),
    /// The same, for a write that the bricks are to sync. See [`File::doubts`].
    Stable(&'a GuestIov<'a>),
    /// Begins with the data.
    Copy(&'a [u8]),
}

/// The descriptors for a file's requests.
#[derive(Debug)]
struct Descriptors {
    current: NonNull<glfs_fd>,
    /// The earlier values of `current`, which calls in flight may still use.
    retired: Vec<NonNull<glfs_fd>>,
}

/// An open file.
///
/// # Invariants
/// The descriptors are valid until `close` or drop. Operations in flight hold their own reference to their
/// descriptor inside the library.
#[derive(Debug)]
pub struct File {
    descriptors: Mutex<Descriptors>,
    /// The owner of the file's byte locks.
    owner: Owner,
    seekers: Seekers,
    /// The flags of `open(2)` for another descriptor.
    flags: i32,
    /// The bytes in a shard of this file, if it is writable and the client can tell.
    shard_size: Option<i64>,
    position: Position,
    /// A lower bound of the length, in bytes: the last length that the bricks reported, lowered by truncates
    /// since then.
    known_length: AtomicI64,
    /// Bytes that the file occupied on its bricks at the last [`File::length`], and when that call began.
    allocated: Mutex<Option<(i64, Moment)>>,
    /// The last hole that was confirmed.
    last_hole: Mutex<Option<LastHole>>,
    /// Whether [`File::close`] waits for the result.
    is_awaited: AtomicBool,
    missed: Missed,
    state: Arc<State>,
    /// The result of closing the file. `Drop` sets it, and [`File::close`] waits for it.
    closed: Arc<OnceCell<SyncFailures>>,
    /// Dropped after the file is closed, because `Drop` runs before the fields go.
    connection: Connection,
}

// SAFETY: libgfapi serialises on its own locks; its asynchronous calls hand a glfs_fd_t from thread to thread
// themselves.
unsafe impl Send for File {}
// SAFETY: as above.
unsafe impl Sync for File {}

impl File {
    /// Opens an existing file with the flags of `open(2)`. Blocks on the network.
    ///
    /// # Errors
    /// The server's; `ENOMEM`; `ESTALE` if the connection was idle, and another client has changed the file
    /// since this client last saw it.
    pub fn open(connection: &Connection, path: &CStr, flags: i32) -> Result<Arc<Self>, Error> {
        if flags & libc::O_ACCMODE != libc::O_RDONLY {
            connection.mark_changed()?;
            // The log gets its warning now, and not with the first flush.
            missed::needs_record(connection.volume()?);
        }
        let file = Self::new(connection.volume()?.open(path, flags)?, connection, path, flags);
        if connection.was_idle() {
            file.check_unchanged()?;
        }
        Ok(file.with_shard_size()?.listed())
    }

    /// Asks `shard-hooks.c`, which answers without the bricks.
    fn with_shard_size(mut self) -> Result<Self, Error> {
        if self.flags & libc::O_ACCMODE != libc::O_RDONLY
            && translator::has_hooks()
            && self.shard_size().is_some()
        {
            let answer = self.attribute(c"user.qbr.shard-size")?.unwrap_or_default();
            let size = String::from_utf8_lossy(&answer).trim_end_matches('\0').parse();
            self.shard_size = size.ok().filter(|size| *size > 0);
        }
        Ok(self)
    }

    /// Fails if the client has seen another version of the file. The client never forgets a shard, and can't
    /// read one that another client has removed and created again.
    fn check_unchanged(&self) -> Result<(), Error> {
        let volume = self.connection.volume()?;
        let version = || volume.versions.lock().get(&self.state.path).copied();
        let Some(seen) = version() else { return Ok(()) };
        self.length()?;
        if version() != Some(seen) {
            return Err(Error { op: "glfs_open", errno: Errno::from_code(libc::ESTALE) });
        }
        Ok(())
    }

    /// Creates a file with the flags of `open(2)` and mode 0600. Blocks on the network.
    ///
    /// # Errors
    /// The server's.
    pub fn create(connection: &Connection, path: &CStr, flags: i32) -> Result<Arc<Self>, Error> {
        connection.mark_changed()?;
        let volume = connection.volume()?;
        let fd = volume.create(path, flags)?;
        path.clone_into(&mut volume.last_created.lock());
        Ok(Self::new(fd, connection, path, flags).with_shard_size()?.listed())
    }

    /// Whether this file is the last one that its client has created.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.connection.volume().is_ok_and(|volume| *volume.last_created.lock() == self.state.path)
    }

    /// Wraps a new descriptor of `connection`'s.
    fn new(fd: NonNull<glfs_fd>, connection: &Connection, path: &CStr, flags: i32) -> Self {
        let state = Arc::new(State::new(connection.name(), path));
        let owner = Owner::new();
        // SAFETY: the caller has just opened `fd`.
        unsafe { owner.assign(fd) };
        // INVARIANT: as above.
        Self {
            descriptors: Mutex::new(Descriptors { current: fd, retired: Vec::new() }),
            owner,
            seekers: Seekers::default(),
            flags: flags & (libc::O_ACCMODE | libc::O_DIRECT),
            shard_size: None,
            position: Position::new(),
            known_length: AtomicI64::new(0),
            allocated: Mutex::new(None),
            last_hole: Mutex::new(None),
            is_awaited: AtomicBool::new(false),
            // SAFETY: `fd` is valid as long as this file (type invariant).
            missed: unsafe { Missed::new(fd) },
            state,
            closed: Arc::default(),
            connection: connection.share(),
        }
    }

    pub(super) fn fd(&self) -> NonNull<glfs_fd> {
        self.descriptors.lock().current
    }

    /// Replaces the descriptor, if the file can be opened again. Once the client of a dispersed volume has
    /// failed to record a write, it fails each call on an older descriptor with `EBADF`. Blocks.
    fn renew(&self) {
        let Some(fd) = open_again(&self.connection, &self.state, self.flags) else { return };
        // SAFETY: the descriptor is new.
        unsafe { self.owner.assign(fd) };
        let mut descriptors = self.descriptors.lock();
        // INVARIANT: the descriptor is new, and the old one stays open.
        let old = std::mem::replace(&mut descriptors.current, fd);
        descriptors.retired.push(old);
    }

    /// Puts the file into an `Arc`, and adds it to the list of open files.
    fn listed(self) -> Arc<Self> {
        let file = Arc::new(self);
        let listed: Arc<dyn Unblock> = Arc::<Self>::clone(&file);
        State::list(&file.state, Arc::downgrade(&listed));
        file
    }

    /// The connection that the file belongs to.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// The failed fsyncs and closes so far. Does not contact a brick.
    #[inline]
    #[must_use]
    pub fn sync_failures(&self) -> SyncFailures {
        self.state.sync_failures()
    }

    /// Takes, changes or removes the file's lock of one byte, in the name of `holder`. Blocks on the network.
    ///
    /// # Errors
    /// `EAGAIN` if another owner's lock on any brick conflicts; the byte may then be unlocked. Else the
    /// server's.
    pub fn lock(&self, byte: i64, lock: Lock, holder: Holder) -> Result<(), Error> {
        let volume = self.connection.volume()?;
        // SAFETY: the descriptor is valid (type invariant).
        self.on_all_bricks(&[libc::EIO], || unsafe { locks::set(volume, self.fd(), byte, lock, holder) })
    }

    /// Another owner's lock of one byte. Our hooks ask all bricks, and count a lock of `asker` least;
    /// otherwise only the last replica that is connected counts. Blocks on the network.
    ///
    /// # Errors
    /// The server's. Without our hooks `EIO` if the bricks of a dispersed set disagree, and the byte may then
    /// be unlocked.
    pub fn holder(&self, byte: i64, asker: Holder) -> Result<Option<Found>, Error> {
        let volume = self.connection.volume()?;
        // SAFETY: the descriptor is valid (type invariant).
        self.on_all_bricks(&[], || unsafe { locks::get(volume, self.fd(), byte, asker) })
    }

    /// Repeats `call` with a new descriptor if a dispersed set has failed it with `EBADFD` or one of `codes`.
    /// Only a change opens the file on a brick that was down at the open.
    fn on_all_bricks<T>(&self, codes: &[i32], call: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        let graph = self.connection.volume()?.graph();
        call().or_else(|error| {
            let code = error.errno.code();
            let is_unopened = code == libc::EBADFD || graph.is_dispersed() && codes.contains(&code);
            if code != libc::EBADF && !(is_unopened && graph.replica_sets().next().is_none()) {
                return Err(error);
            }
            self.renew();
            call()
        })
    }

    /// Makes the client forget the file's locks, which stay on the bricks (see `locks.rs`). No other call for
    /// locks may be in flight. Blocks on the network.
    ///
    /// # Errors
    /// The server's.
    pub fn hide_locks(&self) -> Result<(), Error> {
        // SAFETY: the descriptor is valid (type invariant).
        unsafe { locks::hide(self.connection.volume()?, self.fd(), self.owner) }
    }

    /// The value of an extended attribute, of up to 256 bytes; `None` if the file has no such attribute.
    /// Blocks on the network.
    ///
    /// # Errors
    /// The server's.
    pub fn attribute(&self, name: &CStr) -> Result<Option<Vec<u8>>, Error> {
        let (volume, mut value) = (self.connection.volume()?, [0_u8; 256]);
        let (start, bytes) = (value.as_mut_ptr().cast(), value.len());
        // SAFETY: the descriptor is valid (type invariant), and the buffer has room for `bytes` bytes.
        let get = || unsafe { glfs_fgetxattr(self.fd().as_ptr(), name.as_ptr(), start, bytes) };
        match self.on_all_bricks(&[], || volume.call("glfs_fgetxattr", get)) {
            Ok(length) => Ok(value.get(..usize::try_from(length).unwrap_or(0)).map(<[u8]>::to_vec)),
            Err(error) if [libc::ENODATA, libc::ENOTSUP].contains(&error.errno.code()) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// As [`File::attribute`], for one that may well be missing: the client would log that as an error.
    ///
    /// # Errors
    /// The server's.
    pub fn optional_attribute(&self, name: &CStr) -> Result<Option<Vec<u8>>, Error> {
        let mut names = [0_u8; 4096];
        let (start, bytes) = (names.as_mut_ptr().cast(), names.len());
        // SAFETY: the descriptor is valid (type invariant), and the buffer has room for `bytes` bytes.
        let listed = self.call("glfs_flistxattr", |fd| unsafe { glfs_flistxattr(fd, start, bytes) });
        if listed.is_ok() && !names.split(|byte| *byte == 0).any(|listed| listed == name.to_bytes()) {
            return Ok(None);
        }
        self.attribute(name)
    }

    /// Sets an extended attribute. Blocks on the network.
    ///
    /// # Errors
    /// The server's.
    pub fn set_attribute(&self, name: &CStr, value: &[u8]) -> Result<(), Error> {
        // It changes the file's version.
        self.state.count_change();
        // SAFETY: `fd` is valid (type invariant), and the library copies the name and the value.
        self.call("glfs_fsetxattr", |fd| unsafe {
            glfs_fsetxattr(fd, name.as_ptr(), value.as_ptr().cast(), value.len(), 0)
        })
    }

    /// Whether another client has the file open; `None` without our hooks. Blocks on the network.
    ///
    /// # Errors
    /// The server's.
    pub fn has_other_clients(&self) -> Result<Option<bool>, Error> {
        // No brick has this attribute: `client-hooks.c` answers in their place.
        Ok(self.attribute(c"user.qbr.other-clients")?.map(|answer| answer.starts_with(b"1")))
    }

    /// A count that stays the same if each [stable write](Source::Stable) meanwhile was synced on all its
    /// replicas; `None` if the client can't tell. The length of a file with shards is not synced.
    #[must_use]
    pub fn doubts(&self) -> Option<u64> {
        // Without the hooks the flag would get no further than the first shard.
        let doubts = translator::doubts().filter(|_| translator::has_hooks())?;
        self.connection.volume().ok()?.graph().replica_sets().next().map(|_| doubts)
    }

    /// Counts as a call in flight until the result is dropped, so that the watchdog unblocks a fetch that
    /// somebody waits for.
    #[must_use]
    pub fn begin_wait(&self) -> impl Sized + '_ {
        begin_call(&self.state)
    }

    /// The bytes in a shard, if the volume has shards.
    #[must_use]
    pub fn shard_size(&self) -> Option<i64> {
        self.shard_size.or_else(|| self.connection.volume().ok()?.graph().shard_size())
    }

    /// Whether a truncate down to `length` keeps all data below it. Without `shard-hooks.c`, one to the end
    /// of a shard empties that shard. The volume's option may have changed since the file was created.
    #[must_use]
    pub fn can_shrink_to(&self, length: i64) -> bool {
        const SMALLEST_SHARD: i64 = 4 << 20;
        let is_end =
            |size: i64| [size, SMALLEST_SHARD].iter().any(|size| length.checked_rem(*size) == Some(0));
        translator::has_hooks() || length == 0 || !self.shard_size().is_some_and(is_end)
    }

    /// Takes the lock that [`File::zero`] and [`File::truncate`] need on a file with concurrent requests.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn lock_position(&self, request: &Request) -> Result<WriteGuard<'_, ()>, Errno> {
        self.position.lock(request).await
    }

    /// Takes that lock for [`File::seek`]. Searches don't disturb each other.
    ///
    /// # Errors
    /// `ENOMEM`.
    pub async fn share_position(&self, request: &Request) -> Result<ReadGuard<'_, ()>, Errno> {
        self.position.share_with_searches(request).await
    }

    /// A counter that grows when this process begins to change the file, and when it has written.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.state.changes_by_all()
    }

    /// Searches for data or a hole from `offset` on, and returns its offset in bytes.
    ///
    /// # Errors
    /// `ENXIO` if there is no data from `offset` on; `ESTALE` if the client searches the old copy of a file
    /// that a rebalance has moved; else the server's.
    // DIVERGES: on a descriptor of its own. The C driver seeks on the descriptor that it reads and writes
    // with, so a request that completes meanwhile replaces the result with its own end offset.
    // Test: `block_status_of_a_hole_ends_where_data_begins_whatever_ends_meanwhile`.
    pub fn seek(&self, offset: i64, target: Target) -> Result<i64, Error> {
        self.check_before_end(offset)?;
        match target {
            Target::Data => self.search_data(offset),
            Target::Hole => self.search(offset, target),
        }
    }

    /// As [`File::seek`], for a caller that relies on no hole. So no hole is confirmed: at the end of a file
    /// that takes a round trip for each replica.
    ///
    /// # Errors
    /// As for [`File::seek`], but `ENXIO` may be wrong.
    pub fn seek_unconfirmed(&self, offset: i64, target: Target) -> Result<i64, Error> {
        self.check_before_end(offset)?;
        self.search(offset, target)
    }

    fn check_before_end(&self, offset: i64) -> Result<(), Error> {
        // DIVERGES: no search begins at the end of a file. On a dispersed volume such a search makes the
        // client forget which bricks are good, and a concurrent write is lost. The C driver searches there
        // when it opens an image. Test: `block_status_behind_the_end_is_zero_and_searches_nothing`.
        if offset >= self.known_length() && offset >= self.length()? {
            return Err(Error { op: LSEEK, errno: Errno::ENXIO });
        }
        Ok(())
    }

    /// Searches for data from `offset` on, which is before the end of the file. The result "no data" is
    /// confirmed by a second search.
    fn search_data(&self, offset: i64) -> Result<i64, Error> {
        let is_hole =
            |result: &Result<i64, Error>| result.as_ref().is_err_and(|error| error.errno == Errno::ENXIO);
        // Read both before the search, and in this order: then every completed write that `now` counts is on
        // the bricks or in `held_back`.
        let now = self.now();
        let held_back = self.state.first_held_back(offset);
        let mut first = self.search(offset, Target::Data);
        // DIVERGES: a hole with a recent write is searched again after an fstat. A search misses writes that
        // the client has acknowledged but still holds back, and the C driver reports them as a hole.
        // Test: `block_status_of_a_write_that_is_held_back_is_data`.
        if held_back.is_some_and(|at| is_hole(&first) || first.as_ref().is_ok_and(|data| at < *data)) {
            self.length()?;
            first = self.search(offset, Target::Data);
        }
        let last_hole = || self.last_hole.lock();
        // A recently confirmed hole needs no second search: a rebalance doesn't turn a hole into data.
        if !is_hole(&first) || last_hole().is_some_and(|hole| hole.reaches(offset, now)) {
            return first;
        }
        let result = self.search_again(offset);
        if is_hole(&result) {
            *last_hole() = Some(LastHole { start: offset, found: now });
        }
        result
    }

    /// Repeats a search that has found no data from `offset` on, which is before the end of the file.
    ///
    /// A rebalance moves a file to another brick, and empties the old copy. The client keeps searching the
    /// old copy until another call reveals the move. Requests run concurrently, so any of the searches may be
    /// the first to reach the new copy.
    // DIVERGES: data is looked for again once the file is known to have a byte at the offset. The C driver
    // searches the emptied copy, and so reports data as a hole.
    // Test: `block_status_of_a_file_that_has_moved_finds_its_data`.
    fn search_again(&self, offset: i64) -> Result<i64, Error> {
        if self.search(offset, Target::Hole).is_err() {
            // The fstat reveals the move to the client.
            self.length()?;
            let stale = |_| Error { op: LSEEK, errno: Errno::from_code(libc::ESTALE) };
            self.search(offset, Target::Hole).map_err(stale)?;
        }
        // If the search for a hole still reached the old copy, that copy was not empty yet, and the first
        // result was right. Otherwise this search reaches the new copy.
        self.search(offset, Target::Data)
    }

    /// Calls `glfs_lseek` on a descriptor for seeks.
    fn search(&self, offset: i64, target: Target) -> Result<i64, Error> {
        let whence = match target {
            Target::Data => libc::SEEK_DATA,
            Target::Hole => libc::SEEK_HOLE,
        };
        let volume = self.connection.volume()?;
        // DIVERGES: all fragments are searched, which needs our hooks. The C driver takes a hole of one
        // fragment for a hole of the file. Test: `hole_of_one_fragment_is_data`.
        if !translator::has_hooks() && volume.graph().is_dispersed() {
            return Err(Error { op: LSEEK, errno: Errno::ENOTSUP });
        }
        // SAFETY: `Seekers::with` lends a valid descriptor.
        let seek = |fd: NonNull<_>| volume.call(LSEEK, || unsafe { glfs_lseek(fd.as_ptr(), offset, whence) });
        // SAFETY: `fd` is valid (type invariant).
        unsafe { self.seekers.with(volume, self.fd(), seek) }
    }

    /// The current time and count of changes.
    fn now(&self) -> Moment {
        Moment { time: Instant::now(), changes: self.state.changes_by_all() }
    }

    /// Bytes that the file occupies on its bricks; the last known value if the bricks don't answer in time.
    #[must_use]
    pub fn allocated(self: &Arc<Self>) -> i64 {
        self.refresh();
        self.allocated.lock().map_or(0, |(bytes, _)| bytes)
    }

    /// Records the version of a changed file before it is closed, for the next open on this connection. If
    /// that fails, the next open takes a new connection.
    pub fn record_version(self: &Arc<Self>) {
        if self.state.has_changes() {
            self.refresh();
        }
    }

    /// Fetches the attributes on another thread, unless they are recent. Waits at most [`REFRESH_TIMEOUT`],
    /// and not at all while an earlier refresh is in flight.
    fn refresh(self: &Arc<Self>) {
        if self.recent_length().is_none() {
            // After an error the old values stay, and the next call tries again.
            let stat = |file: &Self| drop(file.length());
            let done = spawn_helper(&self.state, &Arc::downgrade(self), |state| &state.is_refreshed, stat);
            done.recv_timeout(REFRESH_TIMEOUT).unwrap_or_default();
        }
    }

    /// The length that the bricks have reported within the last second, unless this process has changed the
    /// file since then. Does not contact a brick.
    #[must_use]
    pub fn recent_length(&self) -> Option<i64> {
        let (_, began) = (*self.allocated.lock())?;
        began.is_recent(self.now()).then(|| self.known_length())
    }

    /// The length in bytes. Waits for the writes that the client holds back, and replaces the length that the
    /// client has cached for a file with shards. Also refreshes [`File::allocated`].
    ///
    /// # Errors
    /// The server's.
    pub fn length(&self) -> Result<i64, Error> {
        /// The unit of `st_blocks`, in bytes.
        const BLOCK: i64 = 512;
        let _call = begin_call(&self.state);
        let (began, mark) = (self.now(), Mark::now());
        // SAFETY: `fd` is valid (type invariant).
        let stat = unsafe { fstat(&self.connection, self.fd()) }?;
        self.known_length.store(stat.st_size, Ordering::Relaxed);
        self.state.number.store(stat.st_ino, Ordering::Relaxed);
        self.state.clear_held_back(mark);
        let version = (stat.st_size, stat.st_ctime, stat.st_ctime_nsec);
        self.connection.volume()?.versions.lock().insert(self.state.path.clone(), version);
        let allocated = stat.st_blocks.saturating_mul(BLOCK);
        *self.allocated.lock() = Some((allocated, began));
        Ok(stat.st_size)
    }

    /// Forgets what is known of the file's content, as another client may have written to it. Blocks on the
    /// network.
    ///
    /// # Errors
    /// A lost connection. Other errors concern the path, which may have changed since the open.
    // DIVERGES: an activation looks the file up. Only a lookup tells the client that a brick has missed
    // another client's writes, and the C driver continues to read from that brick.
    // Test: `activated_node_does_not_read_from_a_brick_that_the_source_could_not_reach`.
    pub fn invalidate(&self) -> Result<(), Error> {
        *self.last_hole.lock() = None;
        let _call = begin_call(&self.state);
        match self.connection.volume()?.look_up(&self.state.path) {
            Err(error) if !is_disconnected(error.errno) => Ok(()),
            result => result,
        }
    }

    /// A lower bound of the length, in bytes. Does not contact a brick.
    #[must_use]
    pub fn known_length(&self) -> i64 {
        self.known_length.load(Ordering::Relaxed)
    }

    /// Tests whether the bricks accept a request, by reading from `offset` on into `buffer`.
    ///
    /// # Errors
    /// `EINVAL` if the bricks demand a larger alignment (`O_DIRECT`), else the server's.
    pub fn try_read(&self, buffer: &mut [u8], offset: i64) -> Result<(), Error> {
        let (start, bytes) = (buffer.as_mut_ptr().cast(), buffer.len());
        // SAFETY: `fd` is valid (type invariant), and the buffer has room for `bytes` bytes.
        self.call("glfs_pread", |fd| unsafe { glfs_pread(fd, start, bytes, offset, 0, ptr::null_mut()) })
    }

    /// Writes `data` to the start of a temporary file, for [`File::try_read`].
    ///
    /// # Errors
    /// The server's.
    pub fn try_write(&self, data: &[u8]) -> Result<(), Error> {
        let element = libc::iovec { iov_base: data.as_ptr().cast_mut().cast(), iov_len: data.len() };
        // SAFETY: `fd` is valid (type invariant), and the library only reads the element's bytes.
        self.call("glfs_pwritev", |fd| unsafe { glfs_pwritev(fd, &raw const element, 1, 0, 0) })
    }

    /// Registers a call that changes the file but is not a write. The call counts as in flight until the
    /// guard is dropped.
    fn begin_changing_call(&self) -> Call<'_> {
        self.state.count_change();
        begin_call(&self.state)
    }

    /// Sets the length; new bytes read as zeroes.
    ///
    /// # Errors
    /// The server's.
    pub fn truncate(&self, length: i64) -> Result<(), Error> {
        let _call = self.begin_changing_call();
        self.known_length.fetch_min(length, Ordering::Relaxed);
        self.missed.truncate(length);
        // SAFETY: `fd` is valid (type invariant); the attributes are not wanted.
        self.call("glfs_ftruncate", |fd| unsafe {
            glfs_ftruncate(fd, length, ptr::null_mut(), ptr::null_mut())
        })
    }

    /// Reserves space for a range, and grows the file to its end.
    ///
    /// # Errors
    /// The server's; `ENOTSUP` where a brick can't.
    pub fn allocate(&self, range: ByteRange) -> Result<(), Error> {
        let _call = self.begin_changing_call();
        // SAFETY: `fd` is valid (type invariant).
        self.call("glfs_fallocate", |fd| unsafe { glfs_fallocate(fd, 0, range.offset(), range.len()) })
    }

    /// Deallocates a range. Blocks.
    ///
    /// # Errors
    /// The server's; `ENOTSUP` where a brick can't.
    pub fn punch(&self, range: ByteRange) -> Result<(), Error> {
        let _call = self.begin_changing_call();
        // SAFETY: `fd` is valid (type invariant).
        self.call("glfs_discard", |fd| unsafe { glfs_discard(fd, range.offset(), range.len()) })
    }

    /// Writes zeroes to a range. Blocks.
    ///
    /// # Errors
    /// The server's.
    pub fn zero(&self, range: ByteRange) -> Result<(), Error> {
        let _call = self.begin_changing_call();
        // SAFETY: `fd` is valid (type invariant).
        self.call("glfs_zerofill", |fd| unsafe { glfs_zerofill(fd, range.offset(), range.bytes()) })
    }

    /// Drops this reference, and blocks until the last reference is gone and the file is closed. Closing
    /// writes what the client held back. The result includes a failure of the close.
    #[must_use]
    pub fn close(self: Arc<Self>) -> SyncFailures {
        let closed = Arc::clone(&self.closed);
        self.is_awaited.store(true, Ordering::Relaxed);
        drop(self);
        *closed.wait()
    }

    /// Reads from `offset` on into `iov`, skipping the first `skip` bytes of `iov`. Returns the number of
    /// bytes read.
    ///
    /// # Errors
    /// The server's.
    pub async fn preadv(
        &self,
        request: &Request,
        iov: &GuestIov<'_>,
        skip: usize,
        offset: i64,
    ) -> Result<i64, Errno> {
        let _call = begin_call(&self.state);
        self.vectored(request, iov, skip, offset, |vector| Operation::Read(vector, 0)).await
    }

    /// Reads from `offset` on into `buffer`. Returns the number of bytes read.
    ///
    /// # Errors
    /// The server's.
    pub async fn pread(&self, request: &Request, buffer: &mut [u8], offset: i64) -> Result<i64, Errno> {
        self.read_with_flags(request, buffer, offset, 0).await
    }

    /// Whether the connected replicas have different bytes in a range; false without our hooks.
    ///
    /// # Errors
    /// The server's.
    pub async fn do_replicas_differ(&self, request: &Request, range: ByteRange) -> Result<bool, Errno> {
        // `client-hooks.c` knows this flag.
        match self.read_with_flags(request, &mut vec![0; range.len()], range.offset(), libc::O_RSYNC).await {
            Err(errno) if errno.code() == libc::EILSEQ => Ok(true),
            read => read.map(|_| false),
        }
    }

    async fn read_with_flags(
        &self,
        request: &Request,
        buffer: &mut [u8],
        offset: i64,
        flags: c_int,
    ) -> Result<i64, Errno> {
        let _call = begin_call(&self.state);
        let element = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        let operation = Operation::Read(Vector { elements: &raw const element, count: 1, offset }, flags);
        // SAFETY: this future has the element and borrows the buffer, and `block_on` keeps the future until
        // the operation has ended.
        unsafe { self.transfer(request, operation) }.await
    }

    /// Writes `source`, without its first `skip` bytes, to `range`, which is not empty. Returns the number of
    /// bytes written.
    ///
    /// # Errors
    /// The server's.
    pub async fn pwritev(
        &self,
        request: &Request,
        source: Source<'_>,
        skip: usize,
        range: ByteRange,
    ) -> Result<i64, Errno> {
        let (_call, offset) = (self.begin_changing_call(), range.offset());
        let write = async {
            match source {
                Source::Guest(iov) | Source::Stable(iov) => {
                    let flags = if matches!(source, Source::Stable(_)) { libc::O_DSYNC } else { 0 };
                    self.vectored(request, iov, skip, offset, |vector| Operation::Write(vector, flags)).await
                }
                Source::Copy(bytes) => {
                    let bytes = bytes.get(skip..).and_then(|rest| rest.get(..range.len())).or_broken()?;
                    let element =
                        libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
                    let operation =
                        Operation::Write(Vector { elements: &raw const element, count: 1, offset }, 0);
                    // SAFETY: as in `pread`; the library only reads the bytes.
                    unsafe { self.transfer(request, operation) }.await
                }
            }
        };
        let result = self.missed.write(request, &self.connection, range, self.shard_size, write).await;
        self.state.held_back.add(range);
        self.state.count_change();
        if result.is_ok() && matches!(source, Source::Stable(_)) {
            self.wait_for_syncs(request).await?;
        }
        result
    }

    /// Syncs the writes that the client has acknowledged. It drops those that it can't send. So a success
    /// says nothing about the writes from before a [failure](File::sync_failures) or a change of the
    /// sessions.
    ///
    /// # Errors
    /// The server's; `ENOMEM` if memory ran out before libgfapi was called.
    pub async fn fsync(self: &Arc<Self>, request: &Request) -> Result<(), Errno> {
        let _call = begin_call(&self.state);
        self.missed.record(request, &self.connection).await?;
        // DIVERGES: an fsync that overlaps an earlier one is repeated. Gluster skips the shards that the
        // earlier fsync is syncing, even if they were written since it began. When the second call begins,
        // every fsync in flight began after the changes in `covered`. The C driver calls fsync once, so its
        // flush can succeed without such a shard.
        // Test: `a_flush_that_overlaps_an_earlier_one_syncs_again_after_it`.
        let overlaps = self.state.is_sync_in_flight();
        let mut synced = self.sync_once(request).await;
        if overlaps && synced.is_ok() {
            synced = self.sync_once(request).await;
        }
        if synced == Err(Errno::from_code(libc::EBADF)) {
            let file = Arc::clone(self);
            spawn_blocking(request, move || file.renew()).await?;
        }
        synced
    }

    /// Calls fsync once, and then waits for the other sync calls of the same image that are in flight.
    async fn sync_once(&self, request: &Request) -> Result<(), Errno> {
        // SAFETY: the operation has no memory.
        unsafe { self.transfer(request, Operation::Sync) }.await?;
        self.wait_for_syncs(request).await
    }

    /// Waits for the sync calls of the same image that are in flight. A lost write is reported to only one.
    async fn wait_for_syncs(&self, request: &Request) -> Result<(), Errno> {
        let others_ended = request.submit(|token| {
            State::wake_after_syncs(&self.state, token.signal());
            Ok(())
        });
        others_ended.await.map(drop)
    }

    /// Deallocates a range.
    ///
    /// # Errors
    /// The server's.
    pub async fn discard(&self, request: &Request, range: ByteRange) -> Result<(), Errno> {
        let _call = self.begin_changing_call();
        // SAFETY: the operation has no memory.
        unsafe { self.transfer(request, Operation::Discard(range)) }.await.map(drop)
    }

    /// Writes zeroes to a range, if that still `is_wanted` after the wait for searches.
    ///
    /// # Errors
    /// The server's; `ENOTSUP` where a brick can't.
    // DIVERGES: the bricks perform one zerofill at a time. With the C driver, zeroes land on top of data on
    // some file systems. Test: `concurrent_zeroes_leave_the_right_bytes_on_tmpfs`.
    pub async fn zerofill(
        &self,
        request: &Request,
        range: ByteRange,
        is_wanted: impl Fn() -> bool,
    ) -> Result<(), Errno> {
        let _call = self.begin_changing_call();
        let _position = if Self::has_concurrent_zerofills() {
            (Some(self.position.share_with_zerofills(request).await?), None)
        } else {
            (None, Some(self.lock_position(request).await?))
        };
        if !is_wanted() {
            return Ok(());
        }
        // SAFETY: the operation has no memory.
        unsafe { self.transfer(request, Operation::Zero(range)) }.await.map(drop)
    }

    /// Whether several zerofills can be in flight.
    #[must_use]
    pub fn has_concurrent_zerofills() -> bool {
        translator::has_hooks()
    }

    /// Runs a request's synchronous call with the file's descriptor.
    fn call<T: TryInto<i64>>(
        &self,
        op: &'static str,
        call: impl FnOnce(*mut glfs_fd) -> T,
    ) -> Result<(), Error> {
        self.connection.volume()?.call(op, || call(self.fd().as_ptr())).map(drop)
    }

    /// Transfers `iov` without its first `skip` bytes, from `offset` on.
    async fn vectored(
        &self,
        request: &Request,
        iov: &GuestIov<'_>,
        skip: usize,
        offset: i64,
        operation: impl FnOnce(Vector) -> Operation,
    ) -> Result<i64, Errno> {
        let rest = if skip == 0 { Vec::new() } else { iov.remainder(skip).ok_or(Errno::ENOMEM)? };
        let (elements, count) =
            if skip == 0 { (iov.as_ptr(), iov.count()) } else { (rest.as_ptr(), rest.len()) };
        let vector = Vector { elements, count: c_int::try_from(count).map_err(|_| Errno::EINVAL)?, offset };
        // SAFETY: this future has the array, and `block_on` keeps the future and the guest's memory until the
        // operation has ended.
        unsafe { self.transfer(request, operation(vector)) }.await
    }

    /// Runs an operation on the file's descriptor.
    ///
    /// # Safety
    /// The operation's memory is valid until the operation has ended.
    async unsafe fn transfer(&self, request: &Request, operation: Operation) -> Result<i64, Errno> {
        // SAFETY: `fd` is valid (type invariant), and the caller promises the rest.
        unsafe { Transfer::new(self.fd(), operation) }.run(request, &self.connection, &self.state).await
    }
}

impl Unblock for File {
    fn retry_writes(&self) {
        // Any call makes the client retry, and the result is not needed. If this call hangs too, the watchdog
        // has to unblock it like any other, because `File::close` waits for it.
        drop(self.length());
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let mut seekers = std::mem::take(&mut self.seekers).into_descriptors();
        let mut retired = std::mem::take(&mut self.descriptors.lock().retired);
        if !retired.is_empty() {
            retired.append(&mut seekers);
        }
        // SAFETY: no descriptor is used again. An error is recorded in the state.
        drop(unsafe { close(&self.connection, &self.state, seekers.into_iter().chain([self.fd()])) });
        // These come last, as only the first close of a file reports its lost writes.
        // SAFETY: as above. Their error is the one that has retired them.
        drop(unsafe { close_unrecorded(&self.connection, retired.into_iter()) });
        if self.is_awaited.load(Ordering::Relaxed) {
            // The client may have reported a lost write to another node's fsync.
            State::wait_for_syncs(&self.state);
        }
        self.state.unlist();
        self.closed.get_or_init(|| self.state.sync_failures());
    }
}

const _: () = assert!(size_of::<off_t>() == size_of::<i64>(), "offsets are 64 bits wide");
