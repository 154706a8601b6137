// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Creating an image. Runs in a coroutine; what blocks runs on other threads. Source: RBD format document,
//! sections 3.3 and 9.1.
//!
//! Every step creates its object or entry exclusively, so two clients never create the same image. After a
//! failure the earlier steps are undone, and also the failed step if its outcome is unknown.

use std::ffi::{CStr, CString};
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use super::cluster::connect::{HEADER_SIZE, connect, pool, pool_named, text};
use super::cluster::created;
use super::cluster::lookup::Lookup;
use super::config::value;
use super::create_options::CreateOptions;
use super::defaults::Defaults;
use super::encryption::EncryptionError;
use super::error::{Error, ignore, is_refusal, unless_gone};
use super::format::calls::{self, Call};
use super::format::directory::{self, Directory1};
use super::format::features::Features;
use super::format::format1;
use super::format::header::NewHeader;
use super::format::journal::header::{Layout as JournalLayout, ORDERS};
use super::format::mirror;
use super::format::names::{self, ImageId};
use super::format::object_map;
use super::format::replies;
use super::format::striping::{DEFAULT_ORDER, Layout, check_size};
use super::journal;
use super::new_encryption::NewEncryption;
use super::open::enter_namespace;
use super::options::Options;
use crate::backend::crypto::Secret;
use crate::backend::rados::{Cluster, PoolHandle, ReadOp, WriteOp};
use crate::errno::{Errno, ToErrno};
use crate::host::{Request, qemu, spawn_blocking};

/// How often the directory of format 1 images is read again because another client has changed it.
const MAX_TRIES: u32 = 100;
/// How long `rbd-mirror` has to acknowledge a new image, in milliseconds.
const NOTIFY_TIMEOUT: u64 = 5000;

/// Creates an image. Never replaces an existing image, and leaves nothing behind on failure.
///
/// # Errors
/// `EEXIST`; wrong options or configuration; no connection; the librados error.
pub async fn create(
    rq: &Request,
    options: CreateOptions,
    secret: impl Fn(&CStr) -> Result<CString, Error>,
) -> Result<(), Error> {
    let failed = |source| encryption_error(&options, source);
    let passphrase = match &options.encryption {
        Some(encryption) => {
            let passphrase = Secret::from_base64(secret(&encryption.key_secret)?);
            Some(passphrase.map_err(|error| failed(error.into()))?)
        }
        None => None,
    };
    let key = options.location.key_secret.as_deref().map(&secret).transpose()?;
    let (cluster, pool) = open_pool(rq, options.location.clone(), key.clone()).await?;
    let made = create_in(rq, &cluster, &pool, &options, passphrase).await;
    let is_opened_next = made.is_ok() && qemu::is_convert();
    // Ending a connection blocks, too.
    let leave = move || {
        drop(pool);
        if is_opened_next { created::keep(cluster, options.location, key) } else { drop(cluster) }
    };
    spawn_blocking(rq, leave).await?;
    made
}

fn encryption_error(options: &CreateOptions, source: EncryptionError) -> Error {
    Error::Encryption { image: text(&options.location.image), source }
}

/// Connects, and opens the pool; on a thread, as both block.
async fn open_pool(
    rq: &Request,
    location: Options,
    secret: Option<CString>,
) -> Result<(Arc<Cluster>, PoolHandle), Error> {
    let opened = spawn_blocking(rq, move || {
        let cluster = Arc::new(connect(&location, secret.as_ref())?);
        let pool = pool(&cluster, &location)?;
        Ok((cluster, pool))
    });
    opened.await?
}

/// Creates an image in a pool.
async fn create_in(
    rq: &Request,
    cluster: &Arc<Cluster>,
    pool: &PoolHandle,
    options: &CreateOptions,
    passphrase: Option<Secret>,
) -> Result<(), Error> {
    let failed = |source| encryption_error(options, source);
    // A new handle waits for space in a full pool.
    let meta =
        enter_namespace(rq, pool, &options.location).await?.in_namespace(&options.location.namespace)?;
    let name = &options.location.image;
    let creator = Creator { lookup: Lookup { rq, pool: &meta }, cluster, name };
    for object in [names::id_object(name.to_bytes())?, names::header1(name.to_bytes())?] {
        match meta.exists(rq, &object).await.and_then(Errno::check) {
            Ok(_) => return Err(creator.failed("the pool has an image of that name")(Errno::EEXIST)),
            Err(errno) if errno == Errno::ENOENT => {}
            Err(errno) => return Err(creator.failed("looking for one of that name")(errno)),
        }
    }
    let defaults =
        Defaults::read(rq, cluster, &options.location, pool).await.map_err(|error| match error {
            Error::Errno(errno) => creator.failed("asking what is configured for its pool")(errno),
            other => other,
        })?;
    let order =
        options.order.or_else(|| defaults.number(c"rbd_default_order", value::uint)).unwrap_or(DEFAULT_ORDER);
    // DIVERGES: format 1 is made if it is configured; the C driver wants RBD_FORCE_ALLOW_V1 in the
    // environment, too. Test: `rbd_create_of_format1_as_configured`.
    if defaults.number(c"rbd_default_format", value::uint) == Some(1) {
        // As with `rbd create`: format 1 has neither namespaces nor encryption.
        if !options.location.namespace.is_empty() {
            return Err(creator.failed("format 1 has no namespaces")(Errno::EINVAL));
        }
        if passphrase.is_some() {
            return Err(failed(EncryptionError::Format1));
        }
        return creator.create1(order, options.size).await;
    }
    let data =
        other_pool(rq, cluster, defaults.text(c"rbd_default_data_pool"), &options.location.pool).await?;
    let data = data.as_ref();
    let unit = defaults.number(c"rbd_default_stripe_unit", value::size).unwrap_or(0);
    let count = defaults.number(c"rbd_default_stripe_count", value::uint).unwrap_or(0);
    let features = match defaults.text(c"rbd_default_features") {
        Some(features) => Features::parse(features.to_bytes())?,
        None => Features::DEFAULT,
    };
    let layout = Layout::for_create(order, unit, count)?;
    let mut journal = None;
    if features.contains(Features::JOURNALING) {
        let order = defaults.number(c"rbd_journal_order", value::uint).filter(|order| ORDERS.contains(order));
        let splay_width = defaults.number(c"rbd_journal_splay_width", value::positive);
        let (order, splay_width) = order.zip(splay_width).ok_or_else(|| {
            creator.failed(
                "rbd_journal_order has to be from 12 to 26, and rbd_journal_splay_width from 1 to 255",
            )(Errno::from_code(libc::EDOM))
        })?;
        let pool =
            other_pool(rq, cluster, defaults.text(c"rbd_journal_pool"), &options.location.pool).await?;
        journal = Some(JournalLayout { order, splay_width, pool: pool.map(|pool| pool.id()) });
    }
    let encryption = match (&options.encryption, passphrase) {
        (Some(_), Some(_)) if features.contains(Features::JOURNALING) => {
            return Err(failed(EncryptionError::Journal));
        }
        (Some(encryption), Some(passphrase)) => {
            Some(NewEncryption::new(rq, encryption, layout, passphrase).await.map_err(failed)?)
        }
        _ => None,
    };
    let size = options.size.saturating_add(encryption.as_ref().map_or(0, |encryption| encryption.start));
    check_size(size)?;
    let new = NewHeader {
        id: ImageId::generate(cluster.instance_id(), random()),
        size,
        layout,
        features,
        pools: data.map(|data| (meta.id(), data.id())),
    };
    if cluster.get(c"rbd_validate_pool").is_none_or(|value| value.as_c_str() == c"true") {
        creator
            .validate(data.unwrap_or(pool))
            .await
            .map_err(creator.failed("checking that the pool can hold it"))?;
    }
    let in_namespace = !options.location.namespace.is_empty();
    let Some(encryption) = encryption else { return creator.create2(&new, journal, in_namespace, 0).await };
    let data = data.unwrap_or(pool).in_namespace(&options.location.namespace)?;
    let names = new.names()?;
    encryption.write(rq, &data, &names).await.map_err(creator.failed("writing its encryption header"))?;
    let made = creator.create2(&new, None, in_namespace, encryption.object_count()).await;
    if made.is_err() {
        encryption.remove(rq, &data, &names).await;
    }
    made
}

/// The pool that a setting names, if it differs from the image's pool.
async fn other_pool(
    rq: &Request,
    cluster: &Arc<Cluster>,
    name: Option<CString>,
    pool: &CStr,
) -> Result<Option<PoolHandle>, Error> {
    let Some(name) = name.filter(|name| !name.is_empty() && name.as_c_str() != pool) else { return Ok(None) };
    let cluster = Arc::clone(cluster);
    spawn_blocking(rq, move || pool_named(&cluster, &name).map(Some)).await?
}

/// The context for creating one image.
struct Creator<'a> {
    lookup: Lookup<'a>,
    cluster: &'a Cluster,
    name: &'a CStr,
}

impl Creator<'_> {
    /// Turns the errno of the failed step `what` into an error.
    fn failed(&self, what: &'static str) -> impl FnOnce(Errno) -> Error + '_ {
        move |errno| Error::Create { image: text(self.name), what, errno }
    }

    /// Creates a format 2 image, of which the first `written` objects are there already.
    async fn create2(
        &self,
        new: &NewHeader,
        journal: Option<JournalLayout>,
        in_namespace: bool,
        written: u64,
    ) -> Result<(), Error> {
        let (create, stripes) = new.calls()?;
        let features = new.features.for_create(!new.layout.is_plain(), new.pools.is_some())?;
        let objects = new.layout.object_count(new.size);
        let has_map = features.contains(Features::OBJECT_MAP);
        let map = has_map.then_some((objects, written));
        if has_map && objects > object_map::MAX_OBJECTS {
            return Err(self.failed("it has too many objects for an object map")(Errno::EFBIG));
        }
        let (name, id) = (self.name.to_bytes(), new.id.as_str().as_bytes());
        let mut add = WriteOp::new()?;
        if in_namespace {
            add = exec(add, &directory::dir_assert_ready());
        }
        add = exec(add, &directory::dir_add_image(name, id));
        let done = match self.change(names::DIRECTORY, add).await {
            Ok(()) => self.create2_objects(new, &create, stripes.as_ref(), features, map).await,
            Err(errno) => {
                let failed = self.failed("adding it to the directory");
                Err((failed(errno), reached(errno, Made::Nothing, Made::Entry)))
            }
        };
        let done = match (done, journal) {
            (Ok(()), Some(layout)) => {
                self.create_journal(&new.id, layout).await.map_err(|error| (error, Made::Journal))
            }
            (done, _) => done,
        };
        if let Err((error, made)) = done {
            self.undo_create2(&new.id, made).await;
            return Err(error);
        }
        Ok(())
    }

    /// Creates the journal of a new image, and has the image mirrored if its pool mirrors all such images.
    async fn create_journal(&self, id: &ImageId, layout: JournalLayout) -> Result<(), Error> {
        let Lookup { rq, pool } = self.lookup;
        let mode = unless_gone(self.lookup.ask(mirror::DIRECTORY, &[mirror::mode_get()]).await);
        let mode = mode.map_err(self.failed("asking whether its pool is mirrored"))?;
        journal::create(self.lookup, id, layout).await.map_err(self.failed("creating its journal"))?;
        if mode.is_some_and(|mode| mirror::is_pool_mode(mode.last())) {
            let (call, message) = mirror::enable(id, &random_uuid());
            self.lookup.call(mirror::DIRECTORY, &call).await.map_err(self.failed("having it mirrored"))?;
            // An `rbd-mirror` that misses this lists the images again when its watch is back.
            drop(pool.notify(rq, mirror::DIRECTORY, message, NOTIFY_TIMEOUT).await);
        }
        Ok(())
    }

    /// Undoes the creation of a format 2 image up to `made`, in the order in which images are removed. Errors
    /// are ignored.
    async fn undo_create2(&self, id: &ImageId, made: Made) {
        let (name, id_bytes) = (self.name.to_bytes(), id.as_str().as_bytes());
        if made >= Made::Journal {
            journal::remove_new(self.lookup, id).await;
        }
        if made >= Made::Header {
            ignore(self.remove(&id.header()).await);
        }
        if made >= Made::Map {
            ignore(self.remove(&id.object_map(None)).await);
        }
        if let Some(object) = names::id_object(name).ok().filter(|_| made >= Made::Id) {
            // The content of the id object equals the input of `set_id`.
            ignore(self.remove_own(&object, &directory::set_id(id_bytes).input).await);
        }
        if made >= Made::Entry {
            // The OSD removes the entry only if it has this id.
            ignore(self.lookup.call(names::DIRECTORY, &directory::dir_remove_image(name, id_bytes)).await);
        }
    }

    /// Creates the metadata objects of a format 2 image; an error comes with how far the creation may have
    /// got. `map` is the number of data objects in the object map, and the number of those that exist.
    async fn create2_objects(
        &self,
        new: &NewHeader,
        create: &Call,
        stripes: Option<&Call>,
        features: Features,
        map: Option<(u64, u64)>,
    ) -> Result<(), (Error, Made)> {
        let at = |made| move |error| (error, made);
        let no_memory = |errno: Errno| Error::from(errno);
        let failed =
            |what, before, this| move |errno| (self.failed(what)(errno), reached(errno, before, this));
        let id_object = names::id_object(self.name.to_bytes());
        let id_object = id_object.map_err(Error::from).map_err(at(Made::Entry))?;
        let op = WriteOp::new().map_err(no_memory).map_err(at(Made::Entry))?.create_exclusive();
        let set_id = self.change(&id_object, exec(op, &directory::set_id(new.id.as_str().as_bytes()))).await;
        set_id.map_err(failed("creating its id", Made::Entry, Made::Id))?;

        let all = self.lookup.ask(names::DIRECTORY, &[calls::get_all_features()]).await;
        let all = all.map_err(self.failed("asking which features the cluster has")).map_err(at(Made::Id))?;
        let all = replies::all_features(all.bytes(0)).map_err(Error::from).map_err(at(Made::Id))?;
        if !features.without(all).is_empty() {
            let failed = self.failed("the cluster does not know all features of 'rbd_default_features'");
            return Err((failed(Errno::ENOTSUP), Made::Id));
        }

        let header = new.id.header();
        let op = WriteOp::new().map_err(no_memory).map_err(at(Made::Id))?.create_exclusive();
        let created = self.change(&header, exec(op, create)).await;
        created.map_err(failed("creating its header", Made::Id, Made::Header))?;
        if let Some(call) = stripes {
            let set = self.lookup.call(&header, call).await;
            set.map_err(self.failed("setting its striping pattern")).map_err(at(Made::Header))?;
        }
        if let Some((objects, written)) = map {
            let resize = object_map::resize(objects, object_map::State::Absent);
            let update = object_map::update(0, written, object_map::State::Exists, None);
            for call in [Some(resize), (written > 0).then_some(update)].into_iter().flatten() {
                let made = self.lookup.call(&new.id.object_map(None), &call).await;
                made.map_err(self.failed("creating its object map")).map_err(at(Made::Map))?;
            }
        }
        Ok(())
    }

    /// Creates a format 1 image.
    async fn create1(&self, order: u8, size: u64) -> Result<(), Error> {
        let layout = Layout::for_create(order, 0, 0)?;
        let header = format1::Header {
            prefix: names::new_block_name(self.cluster.instance_id(), random()).into_bytes(),
            order: layout.order(),
            size,
            snap_seq: 0,
            snapshots: Vec::new(),
            is_migrating: false,
        };
        let (object, header) = (names::header1(self.name.to_bytes())?, header.encode());
        let insert = |names: &mut Directory1, name: &[u8]| {
            if names.insert(name) { Ok(()) } else { Err(Errno::EEXIST) }
        };
        let remove = |names: &mut Directory1, name: &[u8]| {
            names.remove(name);
            Ok(())
        };
        if let Err(errno) = self.change_directory1(insert).await {
            // An entry doesn't say which client has added it, so it stays if the image exists.
            if !is_refusal(errno) && self.is_missing(&object).await {
                ignore(self.change_directory1(remove).await);
            }
            return Err(self.failed("adding it to the directory")(errno));
        }
        let op = WriteOp::new()?.create_exclusive().write(&header, 0);
        if let Err(errno) = self.change(&object, op).await {
            if !is_refusal(errno) {
                ignore(self.remove_own(&object, &header).await);
            }
            ignore(self.change_directory1(remove).await);
            return Err(self.failed("creating its header")(errno));
        }
        Ok(())
    }

    /// Changes the directory of format 1 images, which other clients may be changing, too.
    async fn change_directory1(
        &self,
        change: impl Fn(&mut Directory1, &[u8]) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let mut tries: u32 = 0;
        loop {
            let op = ReadOp::new()?.in_order().read(HEADER_SIZE);
            let (mut names, op) = match self.lookup.pool.ask(self.lookup.rq, names::DIRECTORY, op).await {
                Ok(replies) => {
                    let bytes = replies.bytes(0);
                    let names =
                        if bytes.is_empty() { Ok(Directory1::default()) } else { Directory1::decode(bytes) };
                    let op = WriteOp::new()?.assert_version(replies.version());
                    (names.map_err(|error| error.errno())?, op)
                }
                Err(errno) if errno == Errno::ENOENT => {
                    (Directory1::default(), WriteOp::new()?.create_exclusive())
                }
                Err(errno) => return Err(errno),
            };
            change(&mut names, self.name.to_bytes())?;
            match self.change(names::DIRECTORY, op.write_full(&names.encode())).await {
                Err(errno) if is_race(errno) && tries < MAX_TRIES => tries = tries.saturating_add(1),
                done => return done,
            }
        }
    }

    /// Validates, once for each pool, that the pool supports overwrites and self-managed snapshots. `data` is
    /// in the default namespace.
    async fn validate(&self, data: &PoolHandle) -> Result<(), Errno> {
        let rq = self.lookup.rq;
        let op = ReadOp::new()?.read(names::VALIDATED.len().saturating_add(1));
        match data.ask(rq, names::INFO, op).await {
            Ok(replies) if replies.bytes(0) == names::VALIDATED => return Ok(()),
            Ok(_) => {}
            Err(errno) if errno == Errno::ENOENT => {}
            Err(errno) => return Err(errno),
        }
        let id = data.create_snapshot_id(rq).await?;
        let op = WriteOp::new()?.create_exclusive().write(b"validate", 0);
        let first = data.change(rq, names::INFO, op).await.and_then(Errno::check);
        let removed = data.remove_snapshot_id(rq, id).await;
        match first {
            // The object may exist from a validation that has not finished.
            Err(errno) if errno != Errno::EEXIST => return Err(errno),
            _ => removed?,
        }
        let op = WriteOp::new()?.write(names::VALIDATED, 0);
        data.change(rq, names::INFO, op).await.and_then(Errno::check).map(drop)
    }

    /// Changes an object.
    async fn change(&self, object: &CStr, op: WriteOp) -> Result<(), Errno> {
        self.lookup.pool.change(self.lookup.rq, object, op).await.and_then(Errno::check).map(drop)
    }

    /// Whether an object is surely not there.
    async fn is_missing(&self, object: &CStr) -> bool {
        let Ok(asked) = self.lookup.pool.exists_in_order(self.lookup.rq, object) else { return false };
        asked.await.and_then(Errno::check).is_err_and(|errno| errno == Errno::ENOENT)
    }

    /// Removes an object only if it has this content: an object of the same name may be another client's.
    async fn remove_own(&self, object: &CStr, content: &[u8]) -> Result<(), Errno> {
        let op = ReadOp::new()?.in_order().read(HEADER_SIZE);
        let there = self.lookup.pool.ask(self.lookup.rq, object, op).await?;
        if there.bytes(0) != content {
            return Ok(());
        }
        self.change(object, WriteOp::new()?.assert_version(there.version()).remove()).await
    }

    /// Removes an object.
    async fn remove(&self, object: &CStr) -> Result<(), Errno> {
        self.lookup.pool.remove(self.lookup.rq, object).await.and_then(Errno::check).map(drop)
    }
}

/// How far the creation of an image has come, or may have come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Made {
    /// Nothing was created.
    Nothing,
    /// The directory entry was added.
    Entry,
    /// The id object was created.
    Id,
    /// The header was created.
    Header,
    /// The object map may have been created.
    Map,
    /// The journal may have been created.
    Journal,
}

/// How far the creation may have got when a step fails: a step whose reply was lost may have been applied.
fn reached(errno: Errno, before: Made, this: Made) -> Made {
    if is_refusal(errno) { before } else { this }
}

/// Adds a call to a change.
fn exec(op: WriteOp, call: &Call) -> WriteOp {
    op.exec(call.class, call.method, &call.input)
}

/// Whether another client was faster.
fn is_race(errno: Errno) -> bool {
    [libc::ERANGE, libc::EOVERFLOW, libc::EEXIST].contains(&errno.code())
}

/// A random number, from the seed that the standard library makes for a hash map.
fn random() -> u32 {
    let number = std::collections::hash_map::RandomState::new().build_hasher().finish();
    u32::try_from(number & u64::from(u32::MAX)).unwrap_or(0)
}

/// A random UUID of version 4, as text.
fn random_uuid() -> String {
    let [a, b, c, d] = [(); 4].map(|()| random());
    format!("{a:08x}-{:04x}-4{:03x}-{:04x}-{:04x}{d:08x}", b >> 16, b & 0xfff, (c >> 18) | 0x8000, c & 0xffff)
}
