// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Changes of an image as a whole, as QEMU or another client asks for them.

use std::fmt;

use super::features::Features;
use super::records::SnapshotKind;

/// A change of an image as a whole. Sizes are in bytes, and don't count a LUKS header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Sets the size.
    Resize {
        /// The new size.
        size: u64,
        /// Whether the image may become smaller.
        allow_shrink: bool,
    },
    /// Sets the size, unless the image is that large already.
    Grow(u64),
    /// Creates a snapshot.
    SnapCreate(SnapshotName, Quiesce),
    /// Removes a snapshot, or moves it to the trash if it has clones.
    SnapRemove(SnapshotName),
    /// Removes the snapshot with this id from the trash, unless it has a clone or is gone.
    TrashRemove(u64),
    /// Gives the snapshot with this id another name.
    SnapRename {
        /// The snapshot's id.
        id: u64,
        /// The new name.
        name: Vec<u8>,
        /// The name so far, for the journal; may be empty.
        old: Vec<u8>,
    },
    /// Protects a snapshot from its removal.
    SnapProtect(SnapshotName),
    /// Ends that protection, unless the snapshot has clones of format 1.
    SnapUnprotect(SnapshotName),
    /// Sets how many snapshots the image may have.
    SnapLimit(u64),
    /// Gives the image the content and the size of a snapshot.
    Rollback(SnapshotName),
    /// Copies the parents' data into the image, and detaches the image from its parent.
    Flatten,
    /// Copies the objects that the target of a live migration still lacks.
    Migrate,
    /// Finds out which objects exist, and marks the object map as valid.
    RebuildObjectMap,
    /// Frees the blocks of this size that are zeroes.
    Sparsify(u64),
    /// Gives the image this name.
    Rename(Vec<u8>),
    /// Switches features on or off.
    UpdateFeatures {
        /// The features to switch.
        features: Features,
        /// Whether they are switched on.
        enable: bool,
    },
    /// Sets or removes a key of the image's metadata.
    Metadata {
        /// The key.
        key: Vec<u8>,
        /// The value; `None` removes the key.
        value: Option<Vec<u8>>,
    },
}

/// What identifies a snapshot for users. Snapshots of different namespaces may have the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotName {
    /// The namespace.
    pub kind: SnapshotKind,
    /// The name, without a NUL.
    pub name: Vec<u8>,
}

impl SnapshotName {
    /// The name of a user's snapshot.
    #[must_use]
    pub fn user(name: &[u8]) -> Self {
        Self { kind: SnapshotKind::User, name: name.to_vec() }
    }
}

/// Whether the other clients are asked to pause their writes for a snapshot. Source: RBD format document,
/// section 11.7.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quiesce {
    /// They are not asked.
    Skip,
    /// They are asked, and the snapshot is made whatever they answer.
    IgnoreError,
    /// The snapshot is only made if all of them agree.
    Required,
}

/// The operation in the words of the `rbd` command, for the log. Other clients choose the names, so these are
/// escaped.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |name: &[u8]| name.get(..200).unwrap_or(name).escape_ascii().to_string();
        match self {
            Self::Resize { size, .. } | Self::Grow(size) => write!(f, "resize to {size} bytes"),
            Self::SnapCreate(snapshot, _) => write!(f, "snap create '{}'", shown(&snapshot.name)),
            Self::SnapRemove(snapshot) => write!(f, "snap rm '{}'", shown(&snapshot.name)),
            Self::TrashRemove(id) => write!(f, "snap rm --snap-id {id}"),
            Self::SnapRename { name, .. } => write!(f, "snap rename to '{}'", shown(name)),
            Self::SnapProtect(snapshot) => write!(f, "snap protect '{}'", shown(&snapshot.name)),
            Self::SnapUnprotect(snapshot) => write!(f, "snap unprotect '{}'", shown(&snapshot.name)),
            Self::SnapLimit(limit) => write!(f, "snap limit set {limit}"),
            Self::Rollback(snapshot) => write!(f, "snap rollback '{}'", shown(&snapshot.name)),
            Self::Flatten => f.write_str("flatten"),
            Self::Migrate => f.write_str("migration execute"),
            Self::RebuildObjectMap => f.write_str("object-map rebuild"),
            Self::Sparsify(_) => f.write_str("sparsify"),
            Self::Rename(name) => write!(f, "rename to '{}'", shown(name)),
            Self::UpdateFeatures { features, enable: true } => write!(f, "feature enable {features}"),
            Self::UpdateFeatures { features, enable: false } => write!(f, "feature disable {features}"),
            Self::Metadata { key, value: Some(_) } => write!(f, "image-meta set '{}'", shown(key)),
            Self::Metadata { key, value: None } => write!(f, "image-meta remove '{}'", shown(key)),
        }
    }
}
