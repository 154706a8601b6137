// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Structures that replies and arguments are made of. Source: RBD format document, sections 5.5, 18.1 and
//! 19.1.

use super::encoding::{DecodeError, Decoder, Encoder, Time};

/// The version of [`ChildSpec`] that has a namespace.
const CHILD_VERSION: u8 = 2;

/// An image's parent: a snapshot of another image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParentSpec {
    /// The pool's id.
    pub pool: i64,
    /// The namespace, empty for the default one.
    pub namespace: Vec<u8>,
    /// The image's id.
    pub image_id: Vec<u8>,
    /// The snapshot's id.
    pub snapshot: u64,
}

impl ParentSpec {
    /// Decodes a parent; `None` stands for no parent.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn decode(decoder: &mut Decoder<'_>) -> Result<Option<Self>, DecodeError> {
        decoder.versioned("ParentImageSpec", 1, |_, d| {
            let pool = d.i64("pool")?;
            let namespace = d.text("namespace")?.to_vec();
            let image_id = d.text("image_id")?.to_vec();
            let snapshot = d.u64("snap_id")?;
            Ok((pool >= 0).then_some(Self { pool, namespace, image_id, snapshot }))
        })
    }
}

/// A clone of an image's snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChildSpec {
    /// The pool's id.
    pub pool: i64,
    /// The image's id.
    pub image_id: Vec<u8>,
    /// The namespace, empty for the default one.
    pub namespace: Vec<u8>,
}

impl ChildSpec {
    /// Encodes the child.
    #[must_use]
    pub fn encode(&self, encoder: Encoder) -> Encoder {
        let members = |e: Encoder| e.i64(self.pool).bytes(&self.image_id).bytes(&self.namespace);
        encoder.versioned(CHILD_VERSION, 1, members)
    }

    /// Decodes a child.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn decode(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        decoder.versioned("ChildImageSpec", CHILD_VERSION, |version, d| {
            let (pool, image_id) = (d.i64("pool")?, d.text("image_id")?.to_vec());
            let namespace = if version >= CHILD_VERSION { d.text("namespace")?.to_vec() } else { Vec::new() };
            Ok(Self { pool, image_id, namespace })
        })
    }
}

/// The namespace of a snapshot, which says what the snapshot is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotKind {
    /// A user made it; only these are shown.
    User,
    /// Part of a snapshot of several images.
    Group {
        /// The pool of the group.
        pool: i64,
        /// The group's id.
        group_id: Vec<u8>,
        /// The id of the group's snapshot.
        snapshot_id: Vec<u8>,
    },
    /// A removed snapshot that still has clones.
    Trash {
        /// The name that it had.
        original_name: Vec<u8>,
        /// The namespace type before the removal; 0 is a user snapshot.
        original_type: u32,
    },
    /// Made by mirroring, with the encoded members.
    Mirror(Vec<u8>),
    /// A namespace that this driver does not know, with its number and its encoded members.
    Other(u32, Vec<u8>),
}

impl SnapshotKind {
    /// Whether both are the same namespace. The members of a mirror snapshot change while it is copied, so
    /// they don't count.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self == other || matches!((self, other), (Self::Mirror(_), Self::Mirror(_)))
    }

    /// Whether this is a mirror snapshot of the primary image, demoted or not.
    #[must_use]
    pub fn is_primary_mirror(&self) -> bool {
        matches!(self, Self::Mirror(members) if matches!(members.first(), Some(0 | 1)))
    }

    /// Whether this is a mirror snapshot whose data is all there: it is the primary's, or rbd-mirror has
    /// copied it.
    #[must_use]
    pub fn is_complete_mirror(&self) -> bool {
        self.is_primary_mirror() || matches!(self, Self::Mirror(members) if members.get(1) == Some(&1))
    }

    /// Encodes the namespace.
    #[must_use]
    pub fn encode(&self, encoder: Encoder) -> Encoder {
        encoder.versioned(1, 1, |e| match self {
            Self::User => e.u32(0),
            Self::Group { pool, group_id, snapshot_id } => {
                e.u32(1).i64(*pool).bytes(group_id).bytes(snapshot_id)
            }
            Self::Trash { original_name, original_type } => e.u32(2).bytes(original_name).u32(*original_type),
            Self::Mirror(members) => e.u32(3).raw(members),
            Self::Other(number, members) => e.u32(*number).raw(members),
        })
    }

    /// Decodes a snapshot namespace.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn decode(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        decoder.versioned("SnapshotNamespace", 1, |_, d| {
            Ok(match d.u32("type")? {
                0 => Self::User,
                1 => Self::Group {
                    pool: d.i64("pool")?,
                    group_id: d.text("group_id")?.to_vec(),
                    snapshot_id: d.text("group_snapshot_id")?.to_vec(),
                },
                2 => Self::Trash {
                    original_name: d.text("original_name")?.to_vec(),
                    original_type: d.u32("original_type")?,
                },
                3 => Self::Mirror(d.raw("members", d.left())?.to_vec()),
                other => Self::Other(other, d.raw("members", d.left())?.to_vec()),
            })
        })
    }
}

/// The record of a snapshot of a format 2 image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The snapshot id, which the data pool has allocated.
    pub id: u64,
    /// What it is for.
    pub kind: SnapshotKind,
    /// Its name, without a NUL.
    pub name: Vec<u8>,
    /// The size of the image then, in bytes.
    pub size: u64,
    /// When it was made.
    pub created: Time,
    /// How many v2 clones it has.
    pub child_count: u32,
}

impl SnapshotInfo {
    /// Whether the snapshot is in the trash, and has no clone for which it would have to stay.
    #[must_use]
    pub fn is_orphan(&self) -> bool {
        matches!(self.kind, SnapshotKind::Trash { .. }) && self.child_count == 0
    }

    /// Decodes the record.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn decode(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        decoder.versioned("SnapshotInfo", 1, |_, d| {
            Ok(Self {
                id: d.u64("id")?,
                kind: SnapshotKind::decode(d)?,
                name: d.text("name")?.to_vec(),
                size: d.u64("image_size")?,
                created: d.time("timestamp")?,
                child_count: d.u32("child_count")?,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::hex::hex;
    use super::*;

    fn all<T>(bytes: &[u8], read: impl FnOnce(&mut Decoder<'_>) -> Result<T, DecodeError>) -> T {
        let mut decoder = Decoder::new("test", bytes);
        let value = read(&mut decoder).unwrap();
        assert_eq!(decoder.left(), 0);
        value
    }

    #[test]
    fn snapshot_of_a_user() {
        let reply = "0101 2b000000 0a00000000000000 0101 04000000 00000000 01000000 61
            0000a00000000000 47f6ff6a 85095913
            00000000";
        let expected = SnapshotInfo {
            id: 10,
            kind: SnapshotKind::User,
            name: b"a".to_vec(),
            size: 10 << 20,
            created: Time { seconds: 0x6aff_f647, nanoseconds: 0x1359_0985 },
            child_count: 0,
        };
        assert_eq!(all(&hex(reply), SnapshotInfo::decode), expected);
    }

    #[test]
    fn snapshot_of_the_fresh_header() {
        let reply = "01012c000000090000000000000001010400000000000000020000007331\
         0000400100000000affcff6a6fd7542e00000000";
        let snapshot = all(&hex(reply), SnapshotInfo::decode);
        assert_eq!((snapshot.id, snapshot.name.as_slice(), snapshot.size), (9, b"s1".as_slice(), 20 << 20));
    }

    #[test]
    fn snapshot_in_the_trash_keeps_its_old_name() {
        let uuid = "31323334353637382d313233342d313233342d313233342d313233343536373839306162";
        let reply = format!(
            "0101 58000000 0500000000000000 0101 0e000000 02000000 02000000 6132 00000000 24000000 {uuid}
             0000a00000000000 47f6ff6a85095913 00000000"
        );
        let snapshot = all(&hex(&reply), SnapshotInfo::decode);
        let expected = SnapshotKind::Trash { original_name: b"a2".to_vec(), original_type: 0 };
        assert_eq!((snapshot.id, snapshot.kind), (5, expected));
    }

    #[test]
    fn snapshots_of_groups_mirrors_and_newer_kinds() {
        let group = "0101 2b000000 01000000 0200000000000000 0c000000 313233623233303339633137 0b000000 \
                     3132343964643839336139";
        let expected = SnapshotKind::Group {
            pool: 2,
            group_id: b"123b23039c17".to_vec(),
            snapshot_id: b"1249dd893a9".to_vec(),
        };
        assert_eq!(all(&hex(group), SnapshotKind::decode), expected);
        assert_eq!(expected.encode(Encoder::new()).finish(), hex(group));
        for state in ["00", "01"] {
            let mirror = format!(
                "0101 22000000 03000000 {state} 01 00000000 00000000 feffffffffffffff 0000000000000000 \
                 00000000"
            );
            let kind = all(&hex(&mirror), SnapshotKind::decode);
            assert!(kind.is_primary_mirror());
            assert_eq!(kind.encode(Encoder::new()).finish(), hex(&mirror));
        }
        assert_eq!(
            all(&hex("0101 06000000 09000000 aabb"), SnapshotKind::decode),
            SnapshotKind::Other(9, vec![0xaa, 0xbb])
        );
        assert_eq!(all(&hex("01010400000000000000"), SnapshotKind::decode), SnapshotKind::User);
    }
}
