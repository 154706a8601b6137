// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The features for which an image is refused, or refused for writing; each with its name and advice for the
//! user.
//!
//! Nothing is guessed: a feature that isn't named in a table here is refused. Source: RBD format document,
//! sections 4 and 22.

use super::format::features::{Features, OpFeatures};
use super::format::header::{Snapshot, State};
use super::format::migration::{Migration, Stage};
use crate::errno::{Errno, ToErrno};

/// What an image is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Reading, of the image or of a snapshot.
    Read,
    /// Reading and writing.
    Write,
}

/// QEMU's permission to write to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Writing {
    /// Nothing may write.
    #[default]
    None,
    /// An export, a block job or a tool tolerates other writers, as it does on a raw image.
    Shared,
    /// A guest's device tolerates others: it has `share-rw=on`.
    Device,
    /// A writer tolerates no other.
    Alone,
}

/// Who uses a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Users {
    /// The strictest writer.
    pub writing: Writing,
    /// A device is getting the disk right now, and fails if it is refused.
    pub is_plugged: bool,
    /// A backup writes to the node, also through a format.
    pub is_backup: bool,
    /// That backup is starting or ending.
    pub is_loose_backup: bool,
    /// A device that already has its disk writes to the node, also through a format.
    pub has_guest: bool,
    /// A guest or a format relies on what it has seen of the disk. A block job starts afresh.
    pub remembers: bool,
    /// Nothing but a backup or `qemu-img` uses the node.
    pub is_copied: bool,
    /// A guest writes to an overlay of the node, so the node's data must not change.
    pub is_base: bool,
    /// A format with tables writes to the node.
    pub is_format: bool,
    /// A guest or an export is above the node, also while the end of a job withholds its permission.
    pub wants_write: bool,
    /// A migration is ending. If it has failed, QEMU starts the VM even if a user is refused.
    pub is_resuming: bool,
}

/// Why an image is not opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FeatureError {
    /// Unknown feature bits that a client must understand for this kind of access.
    #[error("the image has features that this driver does not know: {0}")]
    Unknown(Features),
    /// The newest data is in librbd's persistent cache.
    #[error(
        "the image has the feature 'dirty-cache': a cache on another host holds newer data, write it back \
         with 'rbd persistent-cache flush'"
    )]
    DirtyCache,
    /// The data is in a stream or in another cluster.
    #[error(
        "the image is being imported, and this driver does not read the source of an import: copy the data \
         with 'rbd migration execute'"
    )]
    Import,
    /// The image is the target of a migration that is not prepared.
    #[error(
        "the migration to this image is not prepared: wait for 'rbd migration prepare', or undo it with 'rbd \
         migration abort'"
    )]
    MigrationNotPrepared,
    /// The image is the source of a migration, or the target of one that is being aborted.
    #[error(
        "the image is being migrated away and is read-only: use the target, or complete 'rbd migration abort'"
    )]
    MigratingAway,
    /// An operation that needs all objects in the image itself.
    #[error("the image is being migrated: run 'rbd migration execute' first")]
    MigrationNotExecuted,
    /// A non-primary mirror image, which no client may write.
    #[error(
        "the image is not primary, as it is demoted or a mirror's copy, and is read-only: promote it with \
         'rbd mirror image promote'"
    )]
    NonPrimary,
    /// An operation that removes objects, or makes them shorter.
    #[error(
        "the image is mirrored by snapshots, and rbd-mirror would miss {0}, so that its copy keeps old \
         data: run 'rbd mirror image disable' first"
    )]
    Mirrored(&'static str),
    /// A snapshot that rbd-mirror is still filling.
    #[error(
        "rbd-mirror has not completed the snapshot, so it lacks data: wait until 'rbd snap ls --all' shows a \
         later mirror snapshot as copied"
    )]
    IncompleteSnapshot,
    /// The image has unknown op features: I/O is allowed, maintenance operations are not.
    #[error(
        "the image has operations that this driver does not know ({0:#x}): resize and snapshots need a newer \
         one"
    )]
    UnknownOperation(u64),
}

impl ToErrno for FeatureError {
    fn errno(&self) -> Errno {
        match self {
            Self::MigrationNotPrepared
            | Self::MigrationNotExecuted
            | Self::Mirrored(_)
            | Self::IncompleteSnapshot => Errno::EBUSY,
            Self::Unknown(_) | Self::DirtyCache | Self::Import => Errno::ENOTSUP,
            Self::NonPrimary | Self::MigratingAway | Self::UnknownOperation(_) => Errno::EROFS,
        }
    }
}

/// Whether an image can be opened whose header was read for this kind of access.
///
/// # Errors
/// The first thing that rules out `access`.
pub fn check_open(access: Access, header: &State) -> Result<(), FeatureError> {
    check_features(access, header.features, header.incompatible)?;
    header.migration.as_ref().map_or(Ok(()), |migration| check_migration(access, migration))
}

/// Whether the snapshot with this id has all its data. On a mirror's copy, rbd-mirror creates a snapshot
/// first, and fills it while it copies the next mirror snapshot.
///
/// # Errors
/// [`FeatureError::IncompleteSnapshot`].
// DIVERGES: librbd reads such a snapshot, and returns wrong data.
// Test: `rbd_snapshot_of_a_copy_is_refused_until_a_later_mirror_snapshot_is_complete`.
pub fn check_snapshot(features: Features, snapshots: &[Snapshot], id: u64) -> Result<(), FeatureError> {
    let is_copy = features.contains(Features::NON_PRIMARY) && !features.contains(Features::JOURNALING);
    if is_copy && !snapshots.iter().any(|later| later.info.id > id && later.info.kind.is_complete_mirror()) {
        return Err(FeatureError::IncompleteSnapshot);
    }
    Ok(())
}

fn check_migration(access: Access, migration: &Migration) -> Result<(), FeatureError> {
    match migration {
        Migration::Import(stage) if *stage != Stage::Executed => Err(FeatureError::Import),
        Migration::Target(Stage::Preparing, _) => Err(FeatureError::MigrationNotPrepared),
        Migration::Source | Migration::Target(Stage::Aborting, _) if access == Access::Write => {
            Err(FeatureError::MigratingAway)
        }
        _ => Ok(()),
    }
}

/// `incompatible` is the second word that `get_features` answered for this kind of access: the features that
/// must be understood.
fn check_features(access: Access, features: Features, incompatible: Features) -> Result<(), FeatureError> {
    if features.contains(Features::DIRTY_CACHE) {
        return Err(FeatureError::DirtyCache);
    }
    if access == Access::Write && features.contains(Features::NON_PRIMARY) {
        return Err(FeatureError::NonPrimary);
    }
    // Unknown bits are refused: for reading those in `incompatible`, for writing those in either mask.
    let must_know = match access {
        Access::Read => incompatible,
        Access::Write => incompatible.union(features),
    };
    let unknown = must_know.without(Features::KNOWN);
    if unknown.is_empty() { Ok(()) } else { Err(FeatureError::Unknown(unknown)) }
}

/// Whether an image with these features can be reopened for writing.
///
/// # Errors
/// The feature that rules it out.
pub fn check_writable(features: Features) -> Result<(), FeatureError> {
    check_features(Access::Write, features, features)
}

/// Whether an image can be resized, and its snapshots be changed.
///
/// # Errors
/// If the image has unknown op features.
pub fn check_maintenance(operations: OpFeatures) -> Result<(), FeatureError> {
    match operations.unknown() {
        0 => Ok(()),
        unknown => Err(FeatureError::UnknownOperation(unknown)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::rbd::format::migration::Source;
    use proptest::prelude::*;

    /// Checks an open with the incompatible features that a current cluster would report.
    fn open(access: Access, features: u64) -> Result<(), FeatureError> {
        let features = Features::from_bits(features);
        let mask = match access {
            Access::Read => Features::READ_INCOMPATIBLE,
            Access::Write => Features::KNOWN,
        };
        check_features(access, features, Features::from_bits(features.bits() & mask.bits()))
    }

    #[test]
    fn plain_striped_and_data_pool_images_can_be_written() {
        for features in [0, 0x1, 0x3, 0x81, 0x83, 0x21, 0x101] {
            assert_eq!(open(Access::Write, features), Ok(()), "{features:#x}");
        }
    }

    #[test]
    fn default_image_can_be_read_and_written() {
        assert_eq!(open(Access::Read, 0x3d), Ok(()));
        assert_eq!(open(Access::Write, 0x3d), Ok(()));
    }

    #[test]
    fn image_with_a_journal_can_be_written() {
        assert_eq!(open(Access::Write, 0x7d), Ok(()));
    }

    #[test]
    fn dirty_cache_is_refused_for_reading_too() {
        for access in [Access::Read, Access::Write] {
            assert_eq!(open(access, 0x801), Err(FeatureError::DirtyCache));
        }
    }

    #[test]
    fn import_is_refused_until_it_is_executed() {
        assert_eq!(
            check_migration(Access::Read, &Migration::Import(Stage::Copying)),
            Err(FeatureError::Import)
        );
        assert_eq!(check_migration(Access::Write, &Migration::Import(Stage::Executed)), Ok(()));
    }

    #[test]
    fn source_of_a_migration_is_read_only() {
        assert_eq!(check_migration(Access::Read, &Migration::Source), Ok(()));
        assert_eq!(check_migration(Access::Write, &Migration::Source), Err(FeatureError::MigratingAway));
    }

    #[test]
    fn target_of_a_migration_is_refused_while_it_is_prepared() {
        let (namespace, name, image_id, snapshots) = Default::default();
        let source = Source { pool: 1, namespace, name, image_id, snapshots, overlap: 0, flatten: false };
        let open = |stage| check_migration(Access::Write, &Migration::Target(stage, source.clone().into()));
        assert_eq!(open(Stage::Preparing), Err(FeatureError::MigrationNotPrepared));
        assert_eq!(open(Stage::Copying), Ok(()));
    }

    #[test]
    fn non_primary_image_is_read_only() {
        assert_eq!(open(Access::Read, 0x401), Ok(()));
        let error = open(Access::Write, 0x43d).unwrap_err();
        assert_eq!((error.errno(), &error), (Errno::EROFS, &FeatureError::NonPrimary));
    }

    #[test]
    fn unknown_feature_is_refused_for_writing_and_where_the_cluster_says_so() {
        assert_eq!(open(Access::Write, 0x1001), Err(FeatureError::Unknown(Features::from_bits(0x1000))));
        assert_eq!(open(Access::Read, 0x1001), Ok(()));
        let bits = Features::from_bits(0x1000);
        assert_eq!(check_features(Access::Read, bits, bits), Err(FeatureError::Unknown(bits)));
    }

    #[test]
    fn unknown_operations_forbid_maintenance_only() {
        assert_eq!(check_maintenance(OpFeatures(0xf)), Ok(()));
        let error = check_maintenance(OpFeatures(0x30)).unwrap_err();
        assert_eq!((error.errno(), &error), (Errno::EROFS, &FeatureError::UnknownOperation(0x30)));
    }

    proptest! {
        #[test]
        fn what_may_be_written_may_be_read(features: u64) {
            if open(Access::Write, features).is_ok() {
                prop_assert_eq!(open(Access::Read, features), Ok(()));
            }
        }

        #[test]
        fn nothing_unknown_or_unsupported_is_ever_written(features: u64) {
            if open(Access::Write, features).is_ok() {
                prop_assert_eq!(features & !0x3ff, 0);
            }
        }
    }
}
