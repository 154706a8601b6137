// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The record that both images of a live migration have. Source: RBD format document, sections 5.5 and 22.1.

use std::sync::Arc;

use super::allowance::MAX_ENTRIES;
use super::calls::{Call, NO_SNAPSHOT};
use super::encoding::{DecodeError, Decoder, Encoder, Reason};
use super::records::ParentSpec;
use crate::range::as_u64;

/// How far a migration has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// `rbd migration prepare` runs, or has failed.
    Preparing,
    /// The target lacks objects that only the source has: the states `prepared` and `executing`.
    Copying,
    /// The target has all data.
    Executed,
    /// `rbd migration abort` runs, or was interrupted.
    Aborting,
}

/// The part that an image has in a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Migration {
    /// The image is the source, and may only be read.
    Source,
    /// The image is the target of a migration within the cluster.
    Target(Stage, Arc<Source>),
    /// The image is the target of an import from a stream or from another cluster.
    Import(Stage),
}

/// What a target knows of its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// The pool's id.
    pub pool: i64,
    /// The namespace, empty for the default one.
    pub namespace: Vec<u8>,
    /// The name, by which a source of format 1 is found.
    pub name: Vec<u8>,
    /// The id; empty for format 1.
    pub image_id: Vec<u8>,
    /// The id of each snapshot of the source with the id that it has in the target, the oldest first. Both
    /// kinds of ids ascend.
    pub snapshots: Vec<(u64, u64)>,
    /// The size of the source in bytes.
    pub overlap: u64,
    /// Whether the target also gets the data of the source's parents.
    pub flatten: bool,
}

impl Migration {
    /// Decodes the reply to [`get`].
    ///
    /// # Errors
    /// If it is damaged, or has an unknown role or state.
    pub fn decode(reply: &[u8]) -> Result<Self, DecodeError> {
        Decoder::new("migration_get", reply).versioned("MigrationSpec", 3, |version, d| {
            let role = d.u8("header_type")?;
            let (pool, namespace) = (d.i64("pool")?, d.text("namespace")?.to_vec());
            let (name, image_id) = (d.text("image_name")?.to_vec(), d.text("image_id")?.to_vec());
            let mut snapshots =
                d.list("snap_seqs", 16, |d| Ok((d.u64("source id")?, d.u64("target id")?)))?;
            snapshots.retain(|(id, _)| *id != NO_SNAPSHOT);
            if snapshots.len() > MAX_ENTRIES {
                return Err(d.error("count of snap_seqs", Reason::Value(as_u64(snapshots.len()))));
            }
            if !snapshots.is_sorted_by(|older, newer| older.0 < newer.0 && older.1 < newer.1) {
                return Err(d.error("snap_seqs", Reason::Text("the ids do not ascend")));
            }
            let (overlap, flatten) = (d.u64("overlap")?, d.bool("flatten")?);
            d.bool("mirroring")?;
            let stage = match d.u8("state")? {
                0 | 1 => Stage::Preparing,
                2 | 3 => Stage::Copying,
                4 => Stage::Executed,
                5 => Stage::Aborting,
                other => return Err(d.error("state", Reason::Value(other.into()))),
            };
            d.bytes("state_description")?;
            let is_import = version >= 3 && {
                d.u8("mirror_image_mode")?;
                !d.bytes("source_spec")?.is_empty()
            };
            let source = Source { pool, namespace, name, image_id, snapshots, overlap, flatten };
            match role {
                1 => Ok(Self::Source),
                2 if is_import => Ok(Self::Import(stage)),
                2 => Ok(Self::Target(stage, Arc::new(source))),
                other => Err(d.error("header_type", Reason::Value(other.into()))),
            }
        })
    }

    /// The source, as long as the image needs it.
    #[must_use]
    pub fn source(&self) -> Option<&Arc<Source>> {
        match self {
            Self::Target(Stage::Copying | Stage::Aborting, source) => Some(source),
            _ => None,
        }
    }
}

impl Source {
    /// The source at one of its snapshots; without an id, as it is now.
    #[must_use]
    pub fn spec(&self, snapshot: Option<u64>) -> ParentSpec {
        let (namespace, image_id) = (self.namespace.clone(), self.image_id.clone());
        ParentSpec { pool: self.pool, namespace, image_id, snapshot: snapshot.unwrap_or(NO_SNAPSHOT) }
    }

    /// The id that a snapshot of the target has in the source; `None` for one that was made after
    /// `rbd migration prepare`.
    #[must_use]
    pub fn original_of(&self, snapshot: u64) -> Option<u64> {
        let index = self.snapshots.binary_search_by_key(&snapshot, |(_, target)| *target).ok()?;
        self.snapshots.get(index).map(|(source, _)| *source)
    }

    /// The id that the source's newest snapshot has in the target.
    #[must_use]
    pub fn newest_snapshot(&self) -> Option<u64> {
        self.snapshots.last().map(|(_, target)| *target)
    }
}

/// The record of a header; `EINVAL` or `ENOENT` if the image has none.
#[must_use]
pub fn get() -> Call {
    Call::rbd(c"migration_get", Encoder::new())
}

/// For a data object: `ERANGE` if the object exists, and a change with a snapshot context of `seq` or more
/// has reached it.
#[must_use]
pub fn assert_older_than(seq: u64) -> Call {
    Call::rbd(c"assert_snapc_seq", Encoder::new().u64(seq).u8(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(role: u8, state: u8, snapshots: &[(u64, u64)], source_spec: &[u8]) -> Vec<u8> {
        let members = |e: Encoder| {
            let e = e.u8(role).i64(7).bytes(b"").bytes(b"old").bytes(b"abc").count(snapshots.len());
            let e = snapshots.iter().fold(e, |e, (source, target)| e.u64(*source).u64(*target));
            e.u64(4096).bool(true).bool(false).u8(state).bytes(b"").u8(0).bytes(source_spec)
        };
        Encoder::new().versioned(3, 1, members).finish()
    }

    #[test]
    fn target_needs_its_source_until_it_is_executed() {
        let needs = |state| Migration::decode(&record(2, state, &[], b"")).unwrap().source().is_some();
        assert_eq!([0, 1, 2, 3, 4, 5].map(needs), [false, false, true, true, false, true]);
    }

    #[test]
    fn snapshots_of_the_target_are_mapped_to_those_of_the_source() {
        let migration = Migration::decode(&record(2, 2, &[(4, 10), (6, 11)], b"")).unwrap();
        let source = migration.source().unwrap();
        assert_eq!([10, 11, 12].map(|id| source.original_of(id)), [Some(4), Some(6), None]);
        assert_eq!((source.newest_snapshot(), source.overlap, source.flatten), (Some(11), 4096, true));
    }

    #[test]
    fn import_is_told_by_its_source_spec() {
        assert_eq!(Migration::decode(&record(2, 3, &[], b"{}")), Ok(Migration::Import(Stage::Copying)));
    }

    #[test]
    fn unknown_role_or_state_and_ids_out_of_order_are_refused() {
        for bytes in [record(3, 2, &[], b""), record(2, 6, &[], b""), record(2, 2, &[(4, 11), (6, 10)], b"")]
        {
            assert!(Migration::decode(&bytes).is_err());
        }
    }
}
