// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The header of a journal: who reads the journal and how far, which sets of objects exist, and whether the
//! image is primary.

use std::ffi::{CStr, CString};
use std::ops::Range;
use std::sync::Arc;

use crate::backend::rados::{Operation, PoolHandle};
use crate::driver::rbd::cluster::header::Header;
use crate::driver::rbd::cluster::lookup::{Kind, Lookup};
use crate::driver::rbd::cluster::window::for_each;
use crate::driver::rbd::error::{Error, ignore, unless_gone, unless_object_or_pool_gone};
use crate::driver::rbd::format::allowance::Allowance;
use crate::driver::rbd::format::calls::Call;
use crate::driver::rbd::format::journal::header::{self, Client, Layout, PAGE, Position};
use crate::driver::rbd::format::names::ImageId;
use crate::driver::rbd::refusal::FeatureError;
use crate::errno::Errno;
use crate::host::Request;
use crate::host::stats::Stats;
use crate::range::as_u64;

/// How long the readers of the journal have to acknowledge a notification, in milliseconds. They get it also
/// if they are slower.
const NOTIFY_TIMEOUT: u64 = 1000;
/// How many objects are removed at a time; those of several sets, however wide these are.
const REMOVED_AT_A_TIME: u64 = 1024;

/// The handle of a journal's header.
#[derive(Debug)]
pub(crate) struct JournalHeader {
    /// The name of the image, for messages.
    name: String,
    stats: Stats,
    image: ImageId,
    object: CString,
    pool: Arc<PoolHandle>,
}

/// What the header says at one moment.
#[derive(Debug)]
pub(crate) struct Metadata {
    pub(super) layout: Layout,
    /// The oldest set of objects that exists.
    pub(super) minimum_set: u64,
    /// The set that takes new entries.
    pub(super) active_set: u64,
    pub(super) next_tag: u64,
    pub(super) tag_class: u64,
    /// The commit position of the image.
    pub(super) position: Position,
    clients: Vec<Client>,
}

impl JournalHeader {
    /// The header of an image's journal.
    ///
    /// # Errors
    /// `EINVAL` for format 1.
    pub(crate) fn of(header: &Header) -> Result<Self, Errno> {
        let Kind::Format2(image) = &header.kind else { return Err(Errno::EINVAL) };
        let (object, pool) = (header::object(image), Arc::clone(&header.pool));
        Ok(Self { name: header.text(), stats: header.stats.clone(), image: image.clone(), object, pool })
    }

    fn lookup<'a>(&'a self, rq: &'a Request) -> Lookup<'a> {
        Lookup { rq, pool: &self.pool }
    }

    /// The error for a journal that can't be replayed.
    pub(crate) fn damaged(&self, what: impl ToString) -> Error {
        Error::Journal {
            image: self.name.clone(),
            what: what.to_string(),
            remedy: "'rbd journal reset' or 'rbd feature disable IMAGE journaling' discards the entries; a \
                     mirror needs 'rbd mirror image resync' then",
        }
    }

    /// Reads the header.
    ///
    /// # Errors
    /// [`Error::Journal`] if it is missing or damaged; the librados error.
    pub(crate) async fn read(&self, rq: &Request) -> Result<Metadata, Error> {
        self.read_all(rq).await.map_err(|error| match error {
            Error::Errno(errno) if errno == Errno::ENOENT => {
                self.damaged("its header is missing or incomplete")
            }
            Error::Format(error) => self.damaged(error),
            error => error,
        })
    }

    async fn read_all(&self, rq: &Request) -> Result<Metadata, Error> {
        let calls: Vec<Call> = header::get_all().into_iter().chain([header::client_list(b"")]).collect();
        let replies = self.lookup(rq).ask(&self.object, &calls).await?;
        let mut allowance = Allowance::new("clients of the journal");
        let mut decode = |page: &[u8]| {
            let clients = header::clients(page)?;
            allowance.take(clients.len(), page.len()).map(|()| clients)
        };
        let mut clients = decode(replies.last())?;
        let mut listed = clients.len();
        while let Some(last) = clients.last().filter(|_| listed >= PAGE) {
            let page =
                decode(self.lookup(rq).ask(&self.object, &[header::client_list(&last.id)]).await?.last())?;
            listed = page.len();
            clients.extend(page);
        }
        let image = clients.iter().find_map(|client| Some((client.tag_class?, client.position.clone())));
        let (tag_class, position) = image.ok_or(Errno::ENOENT)?;
        Ok(Metadata {
            layout: header::layout([0, 1, 2].map(|member| replies.bytes(member)))?,
            minimum_set: header::number(replies.bytes(3))?,
            active_set: header::number(replies.bytes(4))?,
            next_tag: header::number(replies.bytes(5))?,
            tag_class,
            position,
            clients,
        })
    }

    /// Checks that the newest tag is this cluster's. Otherwise the image is demoted, or a mirror's copy.
    ///
    /// # Errors
    /// [`FeatureError::NonPrimary`]; the librados error.
    pub(crate) async fn check_primary(&self, rq: &Request, metadata: &Metadata) -> Result<(), Error> {
        // The ids of tags are consecutive, so the last page has the newest one.
        let call = header::tag_list(metadata.next_tag.saturating_sub(as_u64(PAGE)), metadata.tag_class);
        let tags = header::tags(self.lookup(rq).ask(&self.object, &[call]).await?.last());
        match tags.map_err(|error| self.damaged(error))?.last() {
            Some((_, true)) => Ok(()),
            Some((_, false)) => Err(FeatureError::NonPrimary.into()),
            None => {
                Err(self.damaged(format_args!("it has no tag before the next one, {}", metadata.next_tag)))
            }
        }
    }

    /// Calls a class method that changes the header.
    pub(super) async fn call(&self, rq: &Request, call: &Call) -> Result<(), Errno> {
        self.lookup(rq).call(&self.object, call).await
    }

    /// Stores the commit position of the image. The caller owns the exclusive lock.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn commit(&self, rq: &Request, position: &Position) -> Result<(), Errno> {
        self.call(rq, &header::commit(position)).await
    }

    /// Has the other readers of the journal read the header again. One that misses this does so when its
    /// watch is back.
    pub(super) async fn notify(&self, rq: &Request) {
        drop(self.pool.notify(rq, &self.object, Vec::new(), NOTIFY_TIMEOUT).await);
    }

    /// The pool of the objects with the entries. Blocks on a monitor if the pool isn't known.
    ///
    /// # Errors
    /// [`Error::Journal`] without that pool.
    pub(super) fn data_pool(&self, layout: Layout) -> Result<PoolHandle, Error> {
        let pool = match layout.pool.filter(|id| *id != self.pool.id()) {
            // librbd keeps the objects in the default namespace of such a pool.
            Some(id) => self.pool.in_pool(id, c""),
            None => self.pool.in_namespace(self.pool.namespace()),
        };
        unless_object_or_pool_gone(pool)?.ok_or_else(|| Error::Journal {
            image: self.name.clone(),
            what: "the pool with its entries is gone".to_owned(),
            // Without that pool, Ceph's `rbd` crashes if it resets or disables the journal.
            remedy: "Stop the VM; 'rbd cp --image-feature layering,exclusive-lock IMAGE COPY' then makes a \
                     writable copy",
        })
    }

    /// The name of an object with entries.
    pub(super) fn data_object(&self, number: u64) -> CString {
        header::data_object(self.pool.id(), &self.image, number)
    }

    /// Disconnects the mirrors that are more than `max_sets` sets behind, unless that is 0, and removes the
    /// sets that all connected clients have applied. Then notifies the clients.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(super) async fn trim(&self, rq: &Request, max_sets: u64) -> Result<(), Error> {
        let Metadata { layout, minimum_set, active_set, clients, .. } = self.read(rq).await?;
        let mut needed = active_set;
        for client in clients.iter().filter(|client| client.is_connected) {
            let sets = || client.position.0.iter().map(|(object, _)| layout.set_of(*object));
            if max_sets > 0
                && !client.id.is_empty()
                && active_set.saturating_sub(sets().next().unwrap_or(0)) > max_sets
            {
                self.call(rq, &header::disconnect(&client.id)).await?;
                self.stats.warning(&format!(
                    "rbd image '{}': the mirror '{}' is disconnected from the journal, as it lags by more \
                     than rbd_journal_max_concurrent_object_sets",
                    self.name,
                    client.id.escape_ascii()
                ));
            } else {
                needed = needed.min(sets().min().unwrap_or(minimum_set));
            }
        }
        let mut first = minimum_set;
        while first < needed {
            let end = needed.min(first.saturating_add(batch_of(layout)));
            let has_removed = self.remove_sets(rq, layout, first..end).await?;
            match self.call(rq, &header::set_minimum_set(end)).await {
                // A mirror trims, too.
                Err(errno) if errno.code() != libc::ESTALE => return Err(errno.into()),
                // The header may name any number of sets that don't exist. The next trim continues.
                _ if !has_removed => break,
                _ => first = end,
            }
        }
        self.notify(rq).await;
        Ok(())
    }

    /// Removes the objects of some sets. Returns whether there was any.
    async fn remove_sets(&self, rq: &Request, layout: Layout, sets: Range<u64>) -> Result<bool, Error> {
        let pool = self.data_pool(layout)?.also_when_full();
        Ok(self.is_any_found(rq, layout, sets, |name| pool.remove(rq, name)).await?)
    }

    /// Runs an operation on each object of some sets. Returns whether any of them has found its object.
    pub(super) async fn is_any_found(
        &self,
        rq: &Request,
        layout: Layout,
        sets: Range<u64>,
        start: impl Fn(&CStr) -> Operation,
    ) -> Result<bool, Errno> {
        let (objects, mut is_found) = (layout.object(sets.start, 0)..layout.object(sets.end, 0), false);
        let completed =
            |_: &u64, ret| unless_gone(Errno::check(ret)).map(|found| is_found |= found.is_some());
        for_each(rq, objects, |number| Ok(start(&self.data_object(*number))), completed).await?;
        Ok(is_found)
    }

    /// Removes the entries, the newest first and as far as there are any, and then the header.
    pub(super) async fn remove(&self, rq: &Request) -> Result<(), Error> {
        let Metadata { layout, minimum_set, active_set, .. } = self.read(rq).await?;
        let mut end = active_set.saturating_add(1);
        while end > minimum_set {
            let first = minimum_set.max(end.saturating_sub(batch_of(layout)));
            if !self.remove_sets(rq, layout, first..end).await? {
                break;
            }
            end = first;
        }
        unless_gone(self.pool.remove(rq, &self.object).await.and_then(Errno::check))?;
        Ok(())
    }

    /// Waits until no change of the header that has timed out is on its way.
    ///
    /// # Errors
    /// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
    /// blocklisting.
    pub(crate) async fn settle(&self, rq: &Request) -> Result<(), Errno> {
        unless_object_or_pool_gone(self.pool.exists_in_order(rq, &self.object)?.await.and_then(Errno::check))
            .map(drop)
    }
}

/// How many sets are removed at a time.
fn batch_of(layout: Layout) -> u64 {
    layout.set_of(REMOVED_AT_A_TIME)
}

/// Refuses an image whose journal says that it is not primary. Any other trouble with the journal shows at
/// its replay.
///
/// # Errors
/// [`FeatureError::NonPrimary`].
pub(crate) async fn check_primary(rq: &Request, image: &Header) -> Result<(), Error> {
    let journal = JournalHeader::of(image)?;
    match async { journal.check_primary(rq, &journal.read(rq).await?).await }.await {
        Err(error @ Error::Feature(_)) => Err(error),
        _ => Ok(()),
    }
}

/// Creates the journal of a new image.
///
/// # Errors
/// The errno of an operation that has failed in the cluster, such as `ETIMEDOUT`, or `ESHUTDOWN` after a
/// blocklisting.
pub(crate) async fn create(lookup: Lookup<'_>, image: &ImageId, layout: Layout) -> Result<(), Errno> {
    for call in header::create(layout) {
        lookup.call(&header::object(image), &call).await?;
    }
    Ok(())
}

/// Removes a journal that has never had an entry. An error only leaks its header.
pub(crate) async fn remove_new(lookup: Lookup<'_>, image: &ImageId) {
    ignore(lookup.pool.remove(lookup.rq, &header::object(image)).await.map(drop));
}
