// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The state of an image that goes with a primary mirror snapshot: what `rbd-mirror` copies beside the data.
//! And the list of a pool's mirrored images. Source: RBD format document, section 22.3.

use std::ffi::{CStr, CString};

use super::calls::Call;
use super::encoding::{DecodeError, Decoder, Encoder};
use super::features::Features;
use super::header::Snapshot;
use super::names::ImageId;
use super::replies::{Pairs, Protection};

/// The most bytes in one object of a state. Readers take objects of any size.
const OBJECT_SIZE: usize = 4 << 20;
/// The length of the record that counts the objects.
const HEADER_SIZE: usize = 10;
/// Metadata with this prefix is internal, and is not mirrored.
const INTERNAL: &[u8] = b".rbd";

/// The state of an image.
#[derive(Debug)]
pub struct ImageState<'a> {
    /// The name of the image.
    pub name: &'a [u8],
    /// All its features.
    pub features: Features,
    /// How many snapshots it may have.
    pub snapshot_limit: u64,
    /// All its snapshots, the oldest first.
    pub snapshots: &'a [Snapshot],
    /// All its metadata, in the order of the keys.
    pub metadata: &'a Pairs,
}

impl ImageState<'_> {
    /// The contents of the objects that store the state.
    #[must_use]
    pub fn encode(&self) -> Vec<Vec<u8>> {
        let snapshots: Vec<_> = self.snapshots.iter().filter(|snapshot| snapshot.is_users()).collect();
        let metadata: Vec<_> = self.metadata.iter().filter(|(key, _)| !key.starts_with(INTERNAL)).collect();
        let put_snapshot = |e: Encoder, snapshot: &&Snapshot| {
            let protection = match snapshot.protection {
                Protection::Unprotected => 0,
                Protection::Unprotecting => 1,
                Protection::Protected => 2,
            };
            e.u64(snapshot.info.id)
                .versioned(1, 1, |e| snapshot.info.kind.encode(e).bytes(&snapshot.info.name).u8(protection))
        };
        let members = |e: Encoder| {
            let e = e
                .bytes(self.name)
                .u64(self.features.without(Features::IMPLICIT).bits())
                .u64(self.snapshot_limit);
            let e = snapshots.iter().fold(e.count(snapshots.len()), put_snapshot);
            metadata.iter().fold(e.count(metadata.len()), |e, (key, value)| e.bytes(key).bytes(value))
        };
        let state = Encoder::new().versioned(1, 1, members).finish();
        let count = state.len().saturating_add(HEADER_SIZE).div_ceil(OBJECT_SIZE);
        let all = Encoder::new().versioned(1, 1, |e| e.count(count)).raw(&state).finish();
        all.chunks(OBJECT_SIZE).map(<[u8]>::to_vec).collect()
    }
}

/// The name of one object of the state that goes with a snapshot.
#[must_use]
pub fn state_object(image: &ImageId, snapshot: u64, index: usize) -> CString {
    CString::new(format!("rbd_mirror_snapshot.{}.{snapshot}.{index}", image.as_str())).unwrap_or_default()
}

/// Marks a mirror snapshot as complete, so that peers copy it.
#[must_use]
pub fn set_complete(snapshot: u64) -> Call {
    Call::rbd(c"mirror_image_snapshot_set_copy_progress", Encoder::new().u64(snapshot).bool(true).u64(0))
}

/// The object in which a pool, or a namespace, lists its mirrored images.
pub const DIRECTORY: &CStr = c"rbd_mirroring";

/// For [`DIRECTORY`]: the mode of mirroring.
#[must_use]
pub fn mode_get() -> Call {
    Call::rbd(c"mirror_mode_get", Encoder::new())
}

/// Whether the reply to [`mode_get`] says that every image with a journal is mirrored.
#[must_use]
pub fn is_pool_mode(reply: &[u8]) -> bool {
    reply == 2_u32.to_le_bytes()
}

/// For [`DIRECTORY`]: the record of an image; `ENOENT` if the image is not mirrored.
#[must_use]
pub fn image_get(image: &ImageId) -> Call {
    Call::rbd(c"mirror_image_get", Encoder::new().bytes(image.as_str().as_bytes()))
}

/// Whether the reply to [`image_get`] says that mirroring by journal is enabled.
///
/// # Errors
/// If the reply is damaged.
pub fn is_by_journal(reply: &[u8]) -> Result<bool, DecodeError> {
    Decoder::new("mirror_image_get", reply).versioned("MirrorImage", 2, |version, d| {
        d.bytes("global_image_id")?;
        Ok(d.u8("state")? == 1 && (version < 2 || d.u8("mode")? == 0))
    })
}

/// For [`DIRECTORY`]: the call that has an image mirrored by its journal, and the notification that tells
/// `rbd-mirror`.
#[must_use]
pub fn enable(image: &ImageId, global_id: &str) -> (Call, Vec<u8>) {
    let (image, global_id) = (image.as_str().as_bytes(), global_id.as_bytes());
    let record = Encoder::new().bytes(image).versioned(2, 1, |e| e.bytes(global_id).u8(1).u8(0));
    let message = Encoder::new().versioned(1, 1, |e| e.u32(1).u32(1).bytes(image).bytes(global_id));
    (Call::rbd(c"mirror_image_set", record), message.finish())
}
