// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The header object of one image: this client reads it, changes it, and notifies the image's other clients
//! through it.
//!
//! The handle also notices that the cluster has blocklisted this client.

use std::ffi::{CStr, CString};
use std::fmt::Display;
use std::sync::Arc;

use super::lookup::{Kind, Lookup};
use super::readiness::{Readiness, Reason};
use crate::backend::rados::{Answers, Cluster, PoolHandle, Replies, Space, WriteOp};
use crate::driver::rbd::error::{Error, cancelled_as_full, is_full};
use crate::driver::rbd::format::calls::Call;
use crate::driver::rbd::format::features::{Features, OpFeatures};
use crate::driver::rbd::format::header::{Identity, Snapshot, State};
use crate::driver::rbd::format::lock::{self, Info};
use crate::driver::rbd::format::migration::Source;
use crate::driver::rbd::format::names::ImageId;
use crate::driver::rbd::format::notify::{ClientId, Message};
use crate::driver::rbd::format::records::ParentSpec;
use crate::driver::rbd::format::replies::Pairs;
use crate::errno::Errno;
use crate::host::Request;
use crate::host::stats::Stats;

/// The handle of a header.
#[derive(Debug)]
pub(crate) struct Header {
    /// The name of the image, for messages.
    name: CString,
    /// The format of the image, and its id.
    pub(crate) kind: Kind,
    /// The name of the header object.
    pub(crate) object: CString,
    /// The pool with the header, the object maps, and the image's other metadata.
    pub(crate) pool: Arc<PoolHandle>,
    /// Which pools of the image are full.
    pub(crate) space: Arc<Space>,
    /// Whether writes may go out.
    pub(crate) readiness: Readiness,
    /// Those of the node, if this is the image that it has open.
    pub(crate) stats: Stats,
}

impl Header {
    /// The header of an image that was found in `pool`.
    ///
    /// # Errors
    /// If the image's name makes no valid object name.
    pub(crate) fn new(name: CString, kind: Kind, pool: PoolHandle) -> Result<Self, Error> {
        let object = kind.header()?;
        Ok(Self {
            name,
            kind,
            object,
            pool: Arc::new(pool),
            space: Arc::default(),
            readiness: Readiness::default(),
            stats: Stats::default(),
        })
    }

    /// Makes this the header of the image that a node has open.
    pub(crate) fn with_stats(self, stats: &Stats) -> Self {
        Self { stats: stats.clone(), ..self }
    }

    /// Drops the result of a best-effort step, whose failure changes nothing for the caller. The flight
    /// recorder gets a failure.
    pub(crate) fn ignore<T>(&self, step: impl Display, result: Result<T, impl Display>) {
        if let Err(error) = result {
            self.stats.event(format_args!("{step} has failed, which is ignored: {error}"));
        }
    }

    /// The header of the image that a clone names as its parent. Blocks on a monitor if the pool isn't known.
    ///
    /// # Errors
    /// `ENOENT` without the pool; an invalid id or namespace.
    pub(crate) fn of_parent(cluster: &Arc<Cluster>, spec: &ParentSpec) -> Result<Self, Error> {
        let id = ImageId::parse(&spec.image_id)?;
        Self::new(CString::new(id.as_str()).unwrap_or_default(), Kind::Format2(id), pool_of(cluster, spec)?)
    }

    /// As [`Header::of_parent`], for the source of a migration, which may have format 1.
    ///
    /// # Errors
    /// As [`Header::of_parent`].
    pub(crate) fn of_source(cluster: &Arc<Cluster>, source: &Source) -> Result<Self, Error> {
        if !source.image_id.is_empty() {
            return Self::of_parent(cluster, &source.spec(None));
        }
        let name = CString::new(source.name.clone()).map_err(|_| Errno::EINVAL)?;
        Self::new(name.clone(), Kind::Format1 { name }, pool_of(cluster, &source.spec(None))?)
    }

    /// The name of the image, for messages.
    pub(crate) fn text(&self) -> String {
        self.name.to_string_lossy().into_owned()
    }

    /// A [`Lookup`] in the header's pool.
    pub(crate) fn lookup<'a>(&'a self, rq: &'a Request) -> Lookup<'a> {
        Lookup { rq, pool: &self.pool }
    }

    /// Calls several read-only class methods on the header in one operation.
    pub(crate) async fn ask(&self, rq: &Request, calls: &[Call]) -> Result<Replies, Errno> {
        self.ask_object(rq, &self.object, calls).await
    }

    /// As [`Self::ask`], on another metadata object of the image.
    pub(crate) async fn ask_object(
        &self,
        rq: &Request,
        object: &CStr,
        calls: &[Call],
    ) -> Result<Replies, Errno> {
        self.lookup(rq).ask(object, calls).await.map_err(|errno| self.check(errno))
    }

    /// Calls a class method that changes the header.
    pub(crate) async fn call(&self, rq: &Request, call: &Call) -> Result<(), Errno> {
        self.call_object(rq, &self.object, call).await
    }

    /// As [`Self::call`], but fails in a full pool unless it `may_wait` for space.
    pub(crate) async fn try_call(&self, rq: &Request, call: &Call, may_wait: bool) -> Result<(), Errno> {
        if may_wait {
            return self.call(rq, call).await;
        }
        self.send(rq, &self.pool, &self.object, |op| op.exec(call.class, call.method, &call.input)).await
    }

    /// As [`Self::call`], on another metadata object of the image.
    pub(crate) async fn call_object(&self, rq: &Request, object: &CStr, call: &Call) -> Result<(), Errno> {
        self.change_object(rq, object, |op| op.exec(call.class, call.method, &call.input)).await
    }

    /// Changes the header. See [`Self::change_object`].
    pub(crate) async fn change(&self, rq: &Request, steps: impl Fn(WriteOp) -> WriteOp) -> Result<(), Errno> {
        self.change_object(rq, &self.object, steps).await
    }

    /// Changes another object with metadata of the image; `steps` adds the changes to an empty operation.
    ///
    /// In a full pool a change that needs no space is made at once, so that a discard can free space. Any
    /// other change waits for space, or fails with `abort_on_full`, as a write does.
    pub(crate) async fn change_object(
        &self,
        rq: &Request,
        object: &CStr,
        steps: impl Fn(WriteOp) -> WriteOp,
    ) -> Result<(), Errno> {
        match self.send(rq, &self.pool, object, &steps).await {
            Err(errno) if is_full(errno) && !self.pool.never_waits() => {
                self.change_object_with_space(rq, object, steps).await
            }
            changed => changed,
        }
    }

    /// As [`Self::change_object`], for a change that is only of use if data can be written afterwards. It
    /// always waits for space, except with `abort_on_full`.
    pub(crate) async fn change_object_with_space(
        &self,
        rq: &Request,
        object: &CStr,
        steps: impl Fn(WriteOp) -> WriteOp,
    ) -> Result<(), Errno> {
        // A new handle waits for space.
        let waiting =
            (!self.pool.never_waits()).then(|| self.pool.in_namespace(self.pool.namespace())).transpose()?;
        self.send(rq, waiting.as_ref().unwrap_or(&self.pool), object, steps).await
    }

    /// Checks that the header's pool takes changes without `FULL_TRY`, as librbd sends them.
    ///
    /// # Errors
    /// `ENOSPC` if the pool is full, at first after about two seconds; the librados error.
    pub(crate) async fn check_space(&self, rq: &Request) -> Result<(), Errno> {
        let pool = self.pool.in_namespace(self.pool.namespace())?.never_waiting(&self.space);
        pool.check_space()?;
        // This changes nothing, but is a write for the OSD, too. An OSD answers a mere assertion of a client
        // that has not heard of the full pool yet.
        match self.send(rq, &pool, &self.object, |op| op.assert_exists().create_exclusive()).await {
            Err(errno) if errno != Errno::EEXIST => Err(cancelled_as_full(errno)),
            _ => Ok(()),
        }
    }

    async fn send(
        &self,
        rq: &Request,
        pool: &PoolHandle,
        object: &CStr,
        steps: impl Fn(WriteOp) -> WriteOp,
    ) -> Result<(), Errno> {
        let changed = pool.change(rq, object, steps(WriteOp::new()?)).await.and_then(Errno::check);
        changed.map(drop).map_err(|errno| self.check(errno))
    }

    /// Removes another object with metadata of the image.
    pub(crate) async fn remove_object(&self, rq: &Request, object: &CStr) -> Result<(), Errno> {
        let removed = self.pool.remove(rq, object).await.and_then(Errno::check);
        removed.map(drop).map_err(|errno| self.check(errno))
    }

    /// Reads the mutable metadata: size, features, snapshots.
    /// If `overrides` is given, it gets the image's settings.
    pub(crate) async fn state(
        &self,
        rq: &Request,
        identity: &Identity,
        read_only: bool,
        overrides: Option<&mut Pairs>,
    ) -> Result<(State, Vec<Snapshot>), Error> {
        let state =
            self.lookup(rq).state(&self.kind, &self.object, identity, read_only, overrides, |_| true).await;
        state.map_err(|error| self.check_error(error))
    }

    /// As [`Self::state`], for a reader who only needs the snapshots whose ids `is_wanted` accepts.
    pub(crate) async fn state_with(
        &self,
        rq: &Request,
        identity: &Identity,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Result<(State, Vec<Snapshot>), Error> {
        let state = self.lookup(rq).state(&self.kind, &self.object, identity, true, None, is_wanted).await;
        state.map_err(|error| self.check_error(error))
    }

    /// The op features of an image with these features.
    pub(crate) async fn op_features(&self, rq: &Request, features: Features) -> Result<OpFeatures, Error> {
        if !features.contains(Features::OPERATIONS) {
            return Ok(OpFeatures::default());
        }
        self.lookup(rq).operations(&self.object).await.map_err(|error| self.check_error(error))
    }

    /// Who holds the exclusive lock.
    pub(crate) async fn lock_info(&self, rq: &Request) -> Result<Info, Error> {
        Ok(Info::decode(self.ask(rq, &[lock::get_info()]).await?.bytes(0))?)
    }

    /// Notifies all watchers of the image, and waits until each has acknowledged, at most for `timeout`
    /// milliseconds. Returns their answers, also after a timeout.
    pub(crate) async fn notify(&self, rq: &Request, message: &Message, timeout: u64) -> Answers {
        self.pool.notify(rq, &self.object, message.encode(), timeout).await
    }

    /// The id by which the image's other clients know this client; `watch` is the handle of its watch.
    pub(crate) fn client(&self, watch: u64) -> ClientId {
        ClientId { instance: self.pool.cluster().instance_id(), handle: watch }
    }

    /// Whether `instance` is the instance id of this client's connection.
    pub(crate) fn is_own(&self, instance: u64) -> bool {
        instance == self.pool.cluster().instance_id()
    }

    /// Passes an error of the cluster on. `ESHUTDOWN` is also recorded and reported: this client was
    /// blocklisted, and the cluster rejects all its further operations.
    pub(crate) fn check(&self, errno: Errno) -> Errno {
        if errno.code() == libc::ESHUTDOWN {
            self.pool.cluster().mark_blocklisted();
            if self.pool.cluster().is_severed() {
                self.stay_down(
                    "has ended its connection, and stays down: a lock was broken during an outage",
                );
            } else if !self.readiness.set(Reason::Blocklisted, true) {
                self.stats.error(&Error::Blocklisted(self.text()).to_string());
            }
        }
        errno
    }

    /// Refuses all further changes, as during a blocklisting.
    pub(crate) fn stay_down(&self, cause: &'static str) {
        let was_down = self.readiness.set(Reason::Down, true);
        self.readiness.set(Reason::Blocklisted, true);
        if !was_down {
            self.stats.error(&Error::Fenced { image: self.text(), cause }.to_string());
        }
    }

    /// As [`Self::check`], for an [`Error`].
    pub(crate) fn check_error(&self, error: Error) -> Error {
        use crate::errno::ToErrno;
        self.check(error.errno());
        error
    }

    /// Fails if this client is known to be blocklisted.
    pub(crate) fn check_not_blocklisted(&self) -> Result<(), Error> {
        if self.readiness.has(Reason::Blocklisted) {
            return Err(Error::Blocklisted(self.text()));
        }
        Ok(())
    }
}

/// The pool and the namespace with the header of a parent.
fn pool_of(cluster: &Arc<Cluster>, spec: &ParentSpec) -> Result<PoolHandle, Errno> {
    let namespace = CString::new(spec.namespace.clone()).map_err(|_| Errno::EINVAL)?;
    Ok(PoolHandle::open_by_id(cluster, spec.pool)?.in_namespace(&namespace)?.also_when_full())
}
