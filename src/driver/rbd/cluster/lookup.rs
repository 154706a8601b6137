// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Finding an image by its name, and reading what its header says. Source: RBD format document, sections 3.3
//! and 8.1.

use std::ffi::{CStr, CString};

use super::connect::{HEADER_SIZE, text};
use crate::backend::rados::{PoolHandle, ReadOp, Replies, WriteOp};
use crate::driver::rbd::error::Error;
use crate::driver::rbd::format::allowance::Allowance;
use crate::driver::rbd::format::calls::{self, Call, SnapContext, Version};
use crate::driver::rbd::format::directory;
use crate::driver::rbd::format::encoding::Time;
use crate::driver::rbd::format::features::{Features, Flags, OpFeatures};
use crate::driver::rbd::format::format1;
use crate::driver::rbd::format::header::{Identity, IdentityReplies, Snapshot, State, StateReplies};
use crate::driver::rbd::format::migration::{self, Migration};
use crate::driver::rbd::format::names::{self, ImageId};
use crate::driver::rbd::format::records::{ParentSpec, SnapshotInfo, SnapshotKind};
use crate::driver::rbd::format::replies::{self, Pairs, Protection};
use crate::errno::{Errno, ToErrno};
use crate::host::Request;
use crate::range::as_u64;

/// How many snapshots one operation queries.
const SNAPSHOTS_AT_A_TIME: usize = 64;
/// How many of these operations are in flight. librbd has one operation for all snapshots, and so one round
/// trip.
const QUERIES_AT_A_TIME: usize = 16;

/// How often the header is read again because a snapshot was removed meanwhile.
const MAX_TRIES: u32 = 10;

/// The prefix of the settings in the metadata of an image or a pool.
const OVERRIDE: &[u8] = b"conf_";
/// How many entries of metadata one call lists.
const OVERRIDES_AT_A_TIME: u64 = 32;
/// How many settings of an image or a pool are read; many more than Ceph has.
const MAX_OVERRIDES: usize = 1024;

/// Which of the two formats an image has, and what its objects are named after.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Format 1, named after the image itself.
    Format1 {
        /// The name of the image.
        name: CString,
    },
    /// Format 2, named after an id.
    Format2(ImageId),
}

impl Kind {
    /// The object with the header.
    pub(crate) fn header(&self) -> Result<CString, Error> {
        match self {
            Self::Format1 { name } => Ok(names::header1(name.to_bytes())?),
            Self::Format2(id) => Ok(id.header()),
        }
    }
}

/// Finds images in a pool, and reads their headers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lookup<'a> {
    /// The request that waits.
    pub(crate) rq: &'a Request,
    /// Pool and namespace of the headers.
    pub(crate) pool: &'a PoolHandle,
}

impl Lookup<'_> {
    /// Calls several read-only class methods on one object in one operation. The read is ordered after this
    /// client's writes: a write that has timed out may still be applied, and a read that overtook it would
    /// return stale metadata.
    pub(crate) async fn ask(&self, object: &CStr, calls: &[Call]) -> Result<Replies, Errno> {
        let mut op = ReadOp::new()?.in_order();
        for call in calls {
            op = op.exec(call.class, call.method, &call.input);
        }
        self.pool.ask(self.rq, object, op).await
    }

    /// Calls a class method that changes an object.
    pub(crate) async fn call(&self, object: &CStr, call: &Call) -> Result<(), Errno> {
        let op = WriteOp::new()?.exec(call.class, call.method, &call.input);
        Errno::check(self.pool.change(self.rq, object, op).await?).map(drop)
    }

    /// Whether the pool, given in its default namespace, has a namespace of that name.
    pub(crate) async fn has_namespace(&self, name: &CStr) -> Result<bool, Error> {
        const AT_A_TIME: u64 = 64;
        // The list is sorted, so it begins shortly before the name.
        let mut after = name.to_bytes().split_last().map_or(Vec::new(), |(_, start)| start.to_vec());
        let mut allowance = Allowance::new("namespaces with a similar name");
        loop {
            let call = [directory::namespace_list(&after, AT_A_TIME)];
            let replies = match self.ask(names::NAMESPACES, &call).await {
                Err(errno) if errno == Errno::ENOENT => return Ok(false),
                replies => replies?,
            };
            let found = directory::namespaces_reply(replies.bytes(0))?;
            if found.contains(&name.to_bytes()) {
                return Ok(true);
            }
            allowance.take(found.len(), replies.bytes(0).len())?;
            match found.last() {
                Some(last) if u64::try_from(found.len()).unwrap_or(0) >= AT_A_TIME => after = last.to_vec(),
                _ => return Ok(false),
            }
        }
    }

    /// The image of that name; `ENOENT` if there is none.
    pub(crate) async fn find(&self, name: &CStr) -> Result<Kind, Error> {
        let failed = |errno| Error::Open { image: text(name), what: "looking for it", errno };
        match self.ask(&names::id_object(name.to_bytes())?, &[directory::get_id()]).await {
            Ok(replies) => Ok(Kind::Format2(ImageId::parse(directory::id_reply(replies.bytes(0))?)?)),
            Err(errno) if errno == Errno::ENOENT => {
                let op = ReadOp::new()?.read(1);
                self.pool.ask(self.rq, &names::header1(name.to_bytes())?, op).await.map_err(failed)?;
                Ok(Kind::Format1 { name: name.to_owned() })
            }
            Err(errno) => Err(failed(errno)),
        }
    }

    /// The name of the format 2 image with that id; `ENOENT` if there is none.
    pub(crate) async fn name_of(&self, id: &[u8]) -> Result<Vec<u8>, Error> {
        let replies = self.ask(names::DIRECTORY, &[directory::dir_get_name(id)]).await?;
        Ok(directory::name_reply(replies.bytes(0))?.to_vec())
    }

    /// Whether the format 2 image with that id was removed. One that was moved to the trash keeps its data.
    ///
    /// # Errors
    /// The librados error; `EBUSY` if the image is being removed, as the removal may still be refused.
    pub(crate) async fn is_removed(&self, id: &[u8]) -> Result<bool, Error> {
        if self.is_listed(id).await? {
            return Ok(false);
        }
        let replies = match self.ask(names::TRASH, &[directory::trash_get(id)]).await {
            // The image may have been restored from the trash between the two reads.
            Err(errno) if errno == Errno::ENOENT => return Ok(!self.is_listed(id).await?),
            replies => replies?,
        };
        if directory::is_being_removed(replies.bytes(0))? {
            return Err(Errno::EBUSY.into());
        }
        Ok(false)
    }

    /// Whether the pool's directory has the image with that id.
    async fn is_listed(&self, id: &[u8]) -> Result<bool, Error> {
        match self.name_of(id).await {
            Err(error) if error.errno() == Errno::ENOENT => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Reads the immutable metadata.
    pub(crate) async fn identity(&self, kind: &Kind, header: &CStr) -> Result<Identity, Error> {
        let Kind::Format2(_) = kind else {
            return Ok(Identity::format1(&self.header1(header).await?)?);
        };
        let first = [calls::get_size(Version::Head), calls::get_object_prefix(), calls::get_features(true)];
        let first = self.ask(header, &first).await?;
        let (features, _) = replies::features(first.bytes(2))?;
        let mut stripes = None;
        if features.contains(Features::STRIPING) {
            stripes = Some(self.ask(header, &[calls::get_stripe_unit_count()]).await?);
        }
        let mut data_pool = None;
        if features.contains(Features::DATA_POOL) {
            data_pool = Some(self.ask(header, &[calls::get_data_pool()]).await?);
        }
        Ok(Identity::format2(IdentityReplies {
            size: first.bytes(0),
            prefix: first.bytes(1),
            features,
            stripes: stripes.as_ref().map(|replies| replies.bytes(0)),
            data_pool: data_pool.as_ref().map(|replies| replies.bytes(0)),
        })?)
    }

    /// Reads the mutable metadata: size, features, and at least the snapshots whose ids `is_wanted` accepts.
    /// If `overrides` is given, the same operation reads the image's settings into it.
    pub(crate) async fn state(
        &self,
        kind: &Kind,
        header: &CStr,
        identity: &Identity,
        read_only: bool,
        mut overrides: Option<&mut Pairs>,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Result<(State, Vec<Snapshot>), Error> {
        let Kind::Format2(_) = kind else {
            let header = self.header1(header).await?;
            let snapshots = header.snapshots.iter().rev().map(snapshot_of_format1).collect();
            return Ok((State::format1(identity, &header)?, snapshots));
        };
        let mut tries: u32 = 0;
        loop {
            let list = overrides.is_some().then(|| list_overrides(OVERRIDE));
            let (replies, parent) = self.ask_state(header, read_only, list).await?;
            if let Some(overrides) = &mut overrides {
                **overrides = self.overrides(header, replies.last()).await?;
            }
            let replies = StateReplies {
                size: replies.bytes(0),
                features: replies.bytes(1),
                flags: replies.bytes(2),
                snapcontext: replies.bytes(3),
                parent,
            };
            let mut state = State::format2(identity, replies)?;
            if state.features.contains(Features::MIGRATING) {
                state.migration = self.migration(header).await?;
            }
            match self.snapshots(header, &state.snap_context, &is_wanted).await {
                // A snapshot was removed meanwhile. So the header has changed, and is read again.
                Err(Error::Errno(errno)) if errno == Errno::ENOENT && tries < MAX_TRIES => {
                    tries = tries.saturating_add(1);
                }
                snapshots => return Ok((state, snapshots?)),
            }
        }
    }

    /// Queries the mutable metadata of a format 2 image, with its parent and the parent overlap. `last` is
    /// one more call.
    async fn ask_state(
        &self,
        header: &CStr,
        read_only: bool,
        last: Option<Call>,
    ) -> Result<(Replies, (Option<ParentSpec>, Option<u64>)), Error> {
        let parent = [calls::parent_get(), calls::parent_overlap_get(Version::Head)];
        match self.ask(header, &State::calls(read_only, parent.into_iter().chain(last.clone()))).await {
            Ok(replies) => {
                let parent = (replies::parent(replies.bytes(4))?, replies::parent_overlap(replies.bytes(5))?);
                Ok((replies, parent))
            }
            Err(errno) if errno == Errno::ENOTSUP => {
                // An OSD from before Nautilus, whose method can't report a parent's namespace.
                let rest = [calls::get_parent(Version::Head)].into_iter().chain(last);
                let replies = self.ask(header, &State::calls(read_only, rest)).await?;
                let parent = replies::legacy_parent(replies.bytes(4))?.unzip();
                Ok((replies, parent))
            }
            Err(errno) => Err(errno.into()),
        }
    }

    /// Reads the parent of a format 2 image and one of its snapshots, in one operation.
    ///
    /// # Errors
    /// `ENOENT` if the image or the snapshot is gone.
    pub(crate) async fn parent_and_snapshot(
        &self,
        header: &CStr,
        id: u64,
    ) -> Result<(Option<ParentSpec>, Snapshot), Error> {
        let calls: Vec<Call> = Snapshot::calls(id).into_iter().chain([calls::parent_get()]).collect();
        let replies = self.ask(header, &calls).await?;
        Ok((
            replies::parent(replies.bytes(4))?,
            Snapshot::decode(id, [0, 1, 2, 3].map(|member| replies.bytes(member)))?,
        ))
    }

    /// Reads the parent of a format 2 image as it is now, and the overlap in bytes.
    ///
    /// # Errors
    /// `ENOENT` if the image is gone.
    pub(crate) async fn parent(&self, header: &CStr) -> Result<(Option<ParentSpec>, Option<u64>), Error> {
        Ok(self.ask_state(header, true, None).await?.1)
    }

    /// Reads the record of a live migration; `None` if the image has none any more, or is gone.
    pub(crate) async fn migration(&self, header: &CStr) -> Result<Option<Migration>, Error> {
        match self.ask(header, &[migration::get()]).await {
            Err(errno) if errno == Errno::EINVAL || errno == Errno::ENOENT => Ok(None),
            replies => Ok(Some(Migration::decode(replies?.bytes(0))?)),
        }
    }

    /// The settings of the pool, which is given in its default namespace.
    pub(crate) async fn pool_overrides(&self) -> Result<Pairs, Error> {
        match self.ask(names::INFO, &[list_overrides(OVERRIDE)]).await {
            Err(errno) if errno == Errno::ENOENT || errno == Errno::ENOTSUP => Ok(Pairs::new()),
            first => self.overrides(names::INFO, first?.last()).await,
        }
    }

    /// The settings in the metadata of an object, without their prefix. `first` is the reply with the first
    /// page.
    async fn overrides(&self, object: &CStr, first: &[u8]) -> Result<Pairs, Error> {
        let (mut page, mut overrides) = (replies::metadata(first)?, Pairs::new());
        let mut allowance = Allowance::new("settings in the metadata");
        loop {
            let is_full = as_u64(page.len()) >= OVERRIDES_AT_A_TIME;
            let next = page.last().filter(|(key, _)| is_full && key.starts_with(OVERRIDE));
            let next = next.map(|(key, _)| list_overrides(key));
            let strip =
                |(key, value): (Vec<u8>, Vec<u8>)| Some((key.strip_prefix(OVERRIDE)?.to_vec(), value));
            for (key, value) in page.into_iter().filter_map(strip) {
                allowance.take(1, key.len().saturating_add(value.len()))?;
                overrides.push((key, value));
            }
            let Some(next) = next.filter(|_| overrides.len() < MAX_OVERRIDES) else { return Ok(overrides) };
            page = replies::metadata(self.ask(object, &[next]).await?.last())?;
        }
    }

    /// The snapshots of a format 2 image whose ids `is_wanted` accepts, the oldest first.
    async fn snapshots(
        &self,
        header: &CStr,
        context: &SnapContext,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Result<Vec<Snapshot>, Error> {
        let (mut snapshots, mut allowance) = (Vec::new(), Allowance::new("snapshots of the image"));
        allowance.take(context.ids().len(), 0)?;
        let wanted: Vec<u64> = context.ids().iter().copied().filter(|id| is_wanted(*id)).collect();
        let query = async |rq: &Request, ids: &[u64]| {
            let calls: Vec<Call> = ids.iter().flat_map(|id| Snapshot::calls(*id)).collect();
            Lookup { rq, pool: self.pool }.ask(header, &calls).await
        };
        for some in wanted.chunks(SNAPSHOTS_AT_A_TIME * QUERIES_AT_A_TIME) {
            let queries = some.chunks(SNAPSHOTS_AT_A_TIME);
            for (ids, replies) in queries.clone().zip(self.rq.join_all(queries, query).await) {
                let replies = replies?;
                for (index, id) in ids.iter().enumerate() {
                    let first = index.saturating_mul(4);
                    let member = |number| replies.bytes(first.saturating_add(number));
                    allowance.take(0, member(0).len())?;
                    snapshots.push(Snapshot::decode(*id, [member(0), member(1), member(2), member(3)])?);
                }
            }
        }
        snapshots.reverse();
        Ok(snapshots)
    }

    /// Reads the op features of a format 2 image.
    pub(crate) async fn operations(&self, header: &CStr) -> Result<OpFeatures, Error> {
        let replies = self.ask(header, &[calls::op_features_get()]).await?;
        Ok(replies::op_features(replies.bytes(0))?)
    }

    /// The header of a format 1 image.
    async fn header1(&self, header: &CStr) -> Result<format1::Header, Error> {
        let op = ReadOp::new()?.in_order().read(HEADER_SIZE);
        let replies = self.pool.ask(self.rq, header, op).await?;
        Ok(format1::Header::decode(replies.bytes(0))?)
    }
}

/// Converts a snapshot of a format 1 image to the record of format 2.
fn snapshot_of_format1(snapshot: &format1::Snapshot) -> Snapshot {
    Snapshot {
        info: SnapshotInfo {
            id: snapshot.id,
            kind: SnapshotKind::User,
            name: snapshot.name.clone(),
            size: snapshot.size,
            created: Time::default(),
            child_count: 0,
        },
        parent_overlap: None,
        flags: Flags::default(),
        protection: Protection::Unprotected,
    }
}

/// The call that lists the metadata after the key `after`.
fn list_overrides(after: &[u8]) -> Call {
    calls::metadata_list(after, OVERRIDES_AT_A_TIME)
}
